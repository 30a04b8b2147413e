//! Firewalls as security groups. A digest of the applied rules in a tag reveals manual changes.

mod rules;

use aws_sdk_ec2::types::{ResourceType, SecurityGroup};
use castrum_model::names::{Digest, ResourceKind, ResourcePath};
use castrum_provider::{Change, EnsureRequest, Failure, FirewallSpec, ObservedResource, TrafficSource};
use ipnet::IpNet;

use crate::failure::{NOT_FOUND, SdkResult, name_conflict, not_ready};
use crate::labels::{pending, with_state};
use crate::list::{OwnedObject, Scope, filter};
use crate::resources::firewall::rules::{Rule, Rules, Source};
use crate::resources::network::{ANY_IPV4, VPC};
use crate::site::AwsProvider;
use crate::status::{StatusBuilder, change_of, split_duplicates};
use crate::wait::relist_while;

pub(crate) const GROUP: &str = "security-group";
const RULE_EXISTS: &[&str] = &["InvalidPermission.Duplicate"];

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

pub(crate) fn status_of(
    aws: &AwsProvider,
    path: &ResourcePath,
    parts: &[OwnedObject<SecurityGroup>],
) -> Option<ObservedResource> {
    let (Some(group), others) = split_duplicates(parts.to_vec(), |_| false) else { return None };
    aws.cache_id(path, GROUP, &group.id);
    let mut status = StatusBuilder::new(aws, &group);
    for other in others {
        status.add_problem(format!("it has the duplicate {}", other.id));
    }
    let (recorded, existing) = (group.label.state.as_deref().unwrap_or_default(), ingress(&group.inner));
    let (rules, _) = recorded.split_once(' ').unwrap_or((recorded, ""));
    if rules != rules::digest(&existing) {
        let foreign = rules::present(group.inner.ip_permissions()).into_iter().find(|(_, ours)| !ours);
        match foreign {
            Some((rule, _)) => status.add_problem(format!("allows {rule}, which is not declared")),
            None => status.add_problem("its rules differ from the declared ones"),
        }
    } else if ![true, false].map(|admin| state(aws, &existing, admin)).iter().any(|state| state == recorded) {
        status.add_problem("its source ranges differ from the site's `admin` setting");
    }
    status.require(allows_all_egress(&group.inner), "it no longer allows all outbound traffic");
    Some(status.build())
}

/// The rules of the spec, with their sources resolved to address ranges or security groups.
async fn desired_rules(aws: &AwsProvider, spec: &FirewallSpec, own_id: &str) -> Result<Rules, Failure> {
    let range_source = |range: &IpNet| match range {
        IpNet::V4(_) => Source::V4(range.to_string()),
        IpNet::V6(_) => Source::V6(range.to_string()),
    };
    let mut rules = Rules::new();
    for rule in &spec.rules {
        let sources = match &rule.from {
            TrafficSource::SameFirewall => vec![Source::Group(own_id.to_owned())],
            TrafficSource::Firewall(name) => {
                vec![Source::Group(aws.resolve(&aws.path(ResourceKind::Firewall, name), GROUP).await?)]
            }
            TrafficSource::Admin => aws.settings.admin.iter().map(range_source).collect(),
            TrafficSource::Cidr(range) => vec![Source::V4(range.clone())],
            TrafficSource::Anywhere => vec![Source::V4(ANY_IPV4.to_owned()), Source::V6("::/0".to_owned())],
        };
        rules.extend(sources.into_iter().map(|source| Rule::for_port(rule.port, source)));
    }
    Ok(rules)
}

/// Creates the security group if needed and reconciles its rules with the spec.
pub(crate) async fn ensure(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &FirewallSpec,
) -> Result<Change, Failure> {
    let path = &request.path;
    let vpc = aws.resolve(&aws.path(ResourceKind::Network, &spec.network), VPC).await?;
    let (primary, _) =
        split_duplicates(aws.groups(Scope::One(path)).await?, |group| group.vpc_id() == Some(&vpc));
    let created = primary.is_none();
    let group = match primary {
        Some(group) => group,
        None => create(aws, request, &vpc).await?,
    };
    if group.inner.vpc_id() != Some(&vpc) {
        return Err(not_ready(format!("`{path}` ({}) is not in the VPC of its network", group.id)));
    }
    let rules = desired_rules(aws, spec, &group.id).await?;
    let admin = spec.rules.iter().any(|rule| rule.from == TrafficSource::Admin);
    let mut changed = ensure_rules(aws, &group, &rules).await?;
    let tags = with_state(aws.tags(request, GROUP), &state(aws, &rules, admin));
    changed |= aws.retag(&group.id, &group.label, &tags).await?;
    Ok(change_of(created, changed))
}

async fn create(
    aws: &AwsProvider,
    request: &EnsureRequest,
    vpc: &str,
) -> Result<OwnedObject<SecurityGroup>, Failure> {
    let (path, name) = (&request.path, aws.name(&request.path));
    let call = aws.ec2.create_security_group().group_name(&name).vpc_id(vpc);
    let call = call.description(format!("Managed by Castrum: {name}"));
    let call = call.tag_specifications(pending(ResourceType::SecurityGroup, &aws.tags(request, GROUP)));
    let response = call.send().await.tolerate("CreateSecurityGroup", &["InvalidGroup.Duplicate"])?;
    if let Some(response) = &response {
        aws.record_created(path, GROUP, response.group_id().unwrap_or_default());
    }
    let listed = relist_while(aws, Vec::is_empty, || aws.groups(Scope::One(path))).await?;
    listed.into_iter().next().ok_or_else(|| match response {
        Some(_) => not_ready(format!("`{path}` is not yet listed by AWS")),
        None => name_conflict("security group", &name),
    })
}

/// Makes the inbound rules match `desired` and allows all outbound traffic. Returns whether anything changed.
async fn ensure_rules(
    aws: &AwsProvider,
    group: &OwnedObject<SecurityGroup>,
    desired: &Rules,
) -> Result<bool, Failure> {
    let existing = ingress(&group.inner);
    let foreign: Vec<Rule> = existing.difference(desired).cloned().collect();
    let missing: Vec<Rule> = desired.difference(&existing).cloned().collect();
    let changed = existing != *desired || !allows_all_egress(&group.inner);
    if !missing.is_empty() {
        let call = aws.ec2.authorize_security_group_ingress().group_id(&group.id);
        let call = call.set_ip_permissions(Some(rules::permissions(missing.into_iter())));
        if call.send().await.tolerate("AuthorizeSecurityGroupIngress", RULE_EXISTS)?.is_none() {
            return Err(not_ready(format!("the rules of {} were modified concurrently", group.id)));
        }
    }
    if !foreign.is_empty() {
        let call = aws.ec2.revoke_security_group_ingress().group_id(&group.id);
        let call = call.set_ip_permissions(Some(rules::permissions(foreign.into_iter())));
        call.send().await.tolerate("RevokeSecurityGroupIngress", NOT_FOUND)?;
    }
    if !allows_all_egress(&group.inner) {
        let egress = rules::permissions(std::iter::once(Rule::everything(Source::V4(ANY_IPV4.to_owned()))));
        let call = aws.ec2.authorize_security_group_egress().group_id(&group.id);
        call.set_ip_permissions(Some(egress))
            .send()
            .await
            .tolerate("AuthorizeSecurityGroupEgress", RULE_EXISTS)?;
    }
    Ok(changed)
}

/// Deletes the security group. Fails with `NotReady` while an instance uses it.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<bool, Failure> {
    let all = aws.groups(Scope::One(path)).await?;
    for group in &all {
        aws.require_no_instance(path, filter("instance.group-id", &group.id)).await?;
        let call = aws.ec2.delete_security_group().group_id(&group.id);
        call.send().await.tolerate("DeleteSecurityGroup", NOT_FOUND)?;
        aws.mark_deleted(&group.id);
    }
    Ok(!all.is_empty())
}
