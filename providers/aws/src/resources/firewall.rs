//! Firewalls: security groups, whose rules are compared with the spec on every run.

mod rules;

use aws_sdk_ec2::types::{ResourceType, SecurityGroup};
use castrum_model::names::{Digest, ResourceKind, ResourcePath};
use castrum_provider::{
    Change, EnsureRequest, Failure, FirewallSpec, ObservedResource, RemoveOutcome, TrafficSource,
};
use ipnet::IpNet;

use crate::failure::{api_error, ignore_not_found, name_conflict, not_ready};
use crate::labels::{pending, with_state};
use crate::list::{OwnedObject, Scope, filter};
use crate::resources::firewall::rules::{Rule, Rules, Source};
use crate::resources::network::{ANY_IPV4, VPC};
use crate::site::AwsProvider;
use crate::status::{StatusBuilder, change_of, split_duplicates};
use crate::wait::{Backoff, until_ready};

pub(crate) const GROUP: &str = "security-group";

fn ingress(group: &SecurityGroup) -> Rules {
    rules::present(group.ip_permissions()).into_iter().map(|(rule, _)| rule).collect()
}

/// Whether the group allows all outbound IPv4 traffic.
fn allows_all_egress(group: &SecurityGroup) -> bool {
    group.ip_permissions_egress().iter().any(|permission| {
        permission.ip_protocol() == Some("-1")
            && permission.ip_ranges().iter().any(|range| range.cidr_ip() == Some(ANY_IPV4))
    })
}

/// The value of the state tag: digests of the rules and, if a rule uses them, of the site's `admin` ranges.
fn state(aws: &AwsProvider, rules: &Rules, admin: bool) -> String {
    let ranges = aws.settings.admin.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
    let ranges = Digest::of(ranges.as_bytes());
    format!("{} {}", rules::digest(rules), if admin { ranges.short() } else { "-" })
}

/// Derives the firewall's status from the listed security groups.
pub(crate) fn status_of(
    aws: &AwsProvider,
    path: &ResourcePath,
    parts: &[OwnedObject<SecurityGroup>],
) -> Option<ObservedResource> {
    let (group, others) = split_duplicates(parts.to_vec(), |_| false);
    let group = group?;
    aws.cache_id(path, GROUP, &group.id);
    let mut found = StatusBuilder::new(aws, &group);
    for other in others {
        found.add_problem(format!("it has the duplicate {}", other.id));
    }
    let (recorded, existing) = (group.label.state.as_deref().unwrap_or_default(), ingress(&group.inner));
    let (rules, _) = recorded.split_once(' ').unwrap_or((recorded, ""));
    if rules != rules::digest(&existing) {
        let foreign = rules::present(group.inner.ip_permissions()).into_iter().find(|(_, ours)| !ours);
        match foreign {
            Some((rule, _)) => found.add_problem(format!("allows {rule}, which is not declared")),
            None => found.add_problem("its rules differ from the declared ones"),
        }
    } else if ![true, false].map(|admin| state(aws, &existing, admin)).iter().any(|state| state == recorded) {
        found.add_problem("its source ranges differ from the site's `admin` setting");
    }
    found.require(allows_all_egress(&group.inner), "it no longer allows all outbound traffic");
    Some(found.build())
}

/// Reads the current state of the resource.
pub(crate) async fn observe(
    aws: &AwsProvider,
    path: &ResourcePath,
) -> Result<Option<ObservedResource>, Failure> {
    Ok(status_of(aws, path, &aws.groups(Scope::One(path)).await?))
}

/// Resolves the source of each rule to address ranges or security groups, in rule order.
async fn sources(aws: &AwsProvider, spec: &FirewallSpec, own: &str) -> Result<Vec<Vec<Source>>, Failure> {
    let mut all = Vec::with_capacity(spec.rules.len());
    for rule in &spec.rules {
        all.push(match &rule.from {
            TrafficSource::SameFirewall => vec![Source::Group(own.to_owned())],
            TrafficSource::Firewall(name) => {
                let path = aws.path(ResourceKind::Firewall, name);
                vec![Source::Group(aws.resolve(&path, GROUP).await?)]
            }
            TrafficSource::Admin => {
                let ranges = aws.settings.admin.iter();
                ranges
                    .map(|range| match range {
                        IpNet::V4(_) => Source::V4(range.to_string()),
                        IpNet::V6(_) => Source::V6(range.to_string()),
                    })
                    .collect()
            }
            TrafficSource::Anywhere => vec![Source::V4(ANY_IPV4.to_owned()), Source::V6("::/0".to_owned())],
        });
    }
    Ok(all)
}

/// Creates the security group if needed and reconciles its rules with the spec.
pub(crate) async fn ensure(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &FirewallSpec,
) -> Result<(Change, ObservedResource), Failure> {
    let path = &request.path;
    let vpc = aws.resolve(&aws.path(ResourceKind::Network, &spec.network), VPC).await?;
    let (primary, _) =
        split_duplicates(aws.groups(Scope::One(path)).await?, |group| group.vpc_id() != Some(&vpc));
    let created = primary.is_none();
    let group = match primary {
        Some(group) => group,
        None => create(aws, request, &vpc).await?,
    };
    if group.inner.vpc_id() != Some(&vpc) {
        return Err(not_ready(format!("`{path}` ({}) is not in the VPC of its network", group.id)));
    }
    let sources = sources(aws, spec, &group.id).await?;
    let rules = rules::desired(spec, |number| sources.get(number).cloned().unwrap_or_default());
    let admin = spec.rules.iter().any(|rule| rule.from == TrafficSource::Admin);
    let mut changed = ensure_rules(aws, &group, &rules).await?;
    let tags = with_state(aws.tags(request, GROUP), &state(aws, &rules, admin));
    changed |= aws.retag(&group.id, &group.label, &tags).await?;
    let change = change_of(created, changed);
    Ok((change, until_ready(path, || observe(aws, path)).await?))
}

async fn create(
    aws: &AwsProvider,
    request: &EnsureRequest,
    vpc: &str,
) -> Result<OwnedObject<SecurityGroup>, Failure> {
    let (path, name) = (&request.path, aws.name(&request.path));
    let call = aws
        .ec2
        .create_security_group()
        .group_name(&name)
        .description(format!("Managed by Castrum: {name}"))
        .vpc_id(vpc);
    let call = call.tag_specifications(pending(ResourceType::SecurityGroup, &aws.tags(request, GROUP)));
    let response = call.send().await.map_err(api_error("CreateSecurityGroup"));
    let name_exists = matches!(&response, Err(fault) if fault.has_code(&["InvalidGroup.Duplicate"]));
    if !name_exists {
        aws.record_created(path, GROUP, response?.group_id().unwrap_or_default());
    }
    let mut backoff = Backoff::new();
    loop {
        if let Some(group) = aws.groups(Scope::One(path)).await?.into_iter().next() {
            return Ok(group);
        }
        if !backoff.wait_for_listing(aws).await {
            let late = || not_ready(format!("`{path}` is not yet listed by AWS"));
            return Err(if name_exists { name_conflict("security group", &name) } else { late() });
        }
    }
}

/// Adds missing rules and revokes undeclared ones. Returns whether anything changed.
async fn ensure_rules(
    aws: &AwsProvider,
    group: &OwnedObject<SecurityGroup>,
    desired: &Rules,
) -> Result<bool, Failure> {
    let existing = ingress(&group.inner);
    let foreign: Vec<Rule> = existing.difference(desired).cloned().collect();
    let missing: Vec<Rule> = desired.difference(&existing).cloned().collect();
    let mut changed = false;
    if !missing.is_empty() {
        let call = aws.ec2.authorize_security_group_ingress().group_id(&group.id);
        let call = call.set_ip_permissions(Some(rules::permissions(missing.into_iter())));
        match call.send().await.map_err(api_error("AuthorizeSecurityGroupIngress")) {
            Err(fault) if fault.has_code(&["InvalidPermission.Duplicate"]) => {
                return Err(not_ready(format!("the rules of {} were modified concurrently", group.id)));
            }
            added => drop(added?),
        }
        changed = true;
    }
    if !foreign.is_empty() {
        let call = aws.ec2.revoke_security_group_ingress().group_id(&group.id);
        let call = call.set_ip_permissions(Some(rules::permissions(foreign.into_iter())));
        ignore_not_found(call.send().await.map_err(api_error("RevokeSecurityGroupIngress")).map(drop))?;
        changed = true;
    }
    if !allows_all_egress(&group.inner) {
        let out = rules::permissions(std::iter::once(Rule::everything(Source::V4(ANY_IPV4.to_owned()))));
        let call =
            aws.ec2.authorize_security_group_egress().group_id(&group.id).set_ip_permissions(Some(out));
        match call.send().await.map_err(api_error("AuthorizeSecurityGroupEgress")) {
            Err(fault) if fault.has_code(&["InvalidPermission.Duplicate"]) => {}
            added => drop(added?),
        }
        changed = true;
    }
    Ok(changed)
}

/// Deletes the security group. Fails with `NotReady` while an instance uses it.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
    let all = aws.groups(Scope::One(path)).await?;
    for group in &all {
        if let Some(instance) = aws.find_any_instance(filter("instance.group-id", &group.id)).await? {
            return Err(not_ready(format!("`{path}` is in use by instance {instance}")));
        }
        let call = aws.ec2.delete_security_group().group_id(&group.id);
        ignore_not_found(call.send().await.map_err(api_error("DeleteSecurityGroup")).map(drop))?;
        aws.mark_deleted(&group.id);
    }
    aws.record_removed(path);
    Ok(if all.is_empty() { RemoveOutcome::Absent } else { RemoveOutcome::Removed })
}
