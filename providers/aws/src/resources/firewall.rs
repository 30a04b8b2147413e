//! Firewalls: one security group for each role and for each load balancer. A digest of a group's rules in a tag reveals
//! manual changes.

mod rules;

use std::collections::BTreeMap;

use aws_sdk_ec2::operation::create_security_group::builders::CreateSecurityGroupFluentBuilder;
use aws_sdk_ec2::types::{Filter, ResourceType, SecurityGroup};
use castrum_kit::failure::{name_conflict, require_unused};
use castrum_kit::status::{StatusBuilder, change_of};
use castrum_model::names::{Digest, ResourcePath, Role};
use castrum_provider::{
    Change, EnsureRequest, Failure, FirewallRule, FirewallSpec, ObservedResource, TrafficSource,
};
use futures_util::future::join_all;

use crate::cloud::Aws;
use crate::create::{all_ok, choose};
use crate::failure::{NOT_FOUND, SdkResult};
use crate::labels::{pending, with_state};
use crate::list::{OwnedObject, Scope};
use crate::resources::firewall::rules::{Rule, Rules, Source};
use crate::resources::network::ANY_IPV4;

/// The members of a security group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Members {
    Machines(Role),
    Balancer(Role),
}

/// The group that holds the firewall's spec tag.
const MAIN: Members = Members::Machines(Role::Master);
const OTHERS: [Members; 4] = [
    Members::Machines(Role::Agent),
    Members::Machines(Role::PublicAgent),
    Members::Balancer(Role::Master),
    Members::Balancer(Role::PublicAgent),
];

type Groups = BTreeMap<Members, OwnedObject<SecurityGroup>>;

impl Members {
    pub(crate) fn part(self) -> String {
        match self {
            Self::Machines(role) => format!("{role}-group"),
            Self::Balancer(role) => format!("{role}-balancer-group"),
        }
    }

    fn find(self, groups: &[OwnedObject<SecurityGroup>]) -> Option<&OwnedObject<SecurityGroup>> {
        choose(groups.iter().filter(|group| group.label.part() == self.part()), |_| false)
    }
}

fn ingress(group: &SecurityGroup) -> Rules {
    rules::present(group.ip_permissions()).into_iter().map(|(rule, _)| rule).collect()
}

fn all_egress() -> Rule {
    Rule::everything(Source::V4(ANY_IPV4.to_owned()))
}

fn allows_all_egress(group: &SecurityGroup) -> bool {
    rules::present(group.ip_permissions_egress()).iter().any(|(rule, _)| *rule == all_egress())
}

/// The value of the state tag: digests of the rules and of the site's `admin` ranges.
fn state(aws: &Aws, rules: &Rules) -> String {
    let admin: Vec<_> = aws.site.settings.admin.iter().map(ToString::to_string).collect();
    format!("{} {}", rules::digest(rules), Digest::of_json(&admin).short())
}

pub(crate) fn status_of(aws: &Aws, groups: &[OwnedObject<SecurityGroup>]) -> Option<ObservedResource> {
    let Some(main) = MAIN.find(groups) else {
        let OwnedObject { label, id, .. } = groups.first()?;
        return Some(StatusBuilder::remnant(&label.path, id, label.part()).build());
    };
    if main.label.spec().is_none() {
        return Some(aws.status(main).build());
    }

    let mut status = aws.status(main);
    let mut has_current_admin = true;
    for members in [MAIN].into_iter().chain(OTHERS) {
        let part = members.part();
        let Some(group) = members.find(groups) else {
            status.add_problem(format!("its {part} is missing"));
            continue;
        };
        aws.cache_id(&group.label.path, &part, &group.id);
        if members != MAIN {
            aws.check_tags(&group.label, &mut status);
        }

        let recorded = group.label.state().unwrap_or_default();
        let existing = ingress(&group.inner);
        if recorded.starts_with(&rules::digest(&existing)) {
            has_current_admin &= recorded == state(aws, &existing);
        } else if let Some((rule, _)) =
            rules::present(group.inner.ip_permissions()).iter().find(|(_, ours)| !ours)
        {
            status.add_problem(format!("its {part} allows {rule}, which is not declared"));
        } else {
            status.add_problem(format!("the rules of its {part} differ from the declared ones"));
        }
        status.require(
            allows_all_egress(&group.inner),
            &format!("its {part} no longer allows all outbound traffic"),
        );
    }

    status.require(has_current_admin, "its source ranges differ from the site's `admin` setting");
    Some(status.build())
}

/// The rules for one group. A load balancer admits the same clients as its machines, on the ports that it uses.
fn desired_rules(aws: &Aws, spec: &FirewallSpec, members: Members, groups: &Groups) -> Rules {
    let is_balanced = |rule: &FirewallRule| {
        spec.rules.iter().any(|other| {
            let ports = other.ports;
            let overlaps = ports.protocol == rule.ports.protocol
                && ports.first <= rule.ports.last
                && rule.ports.first <= ports.last;
            other.from == TrafficSource::LoadBalancer && other.to == rule.to && overlaps
        })
    };
    let applies = |rule: &&FirewallRule| match members {
        Members::Machines(role) => rule.to == role,
        Members::Balancer(role) => {
            rule.to == role && rule.from != TrafficSource::LoadBalancer && is_balanced(rule)
        }
    };

    let group = |members: Members| groups.get(&members).map(|group| Source::Group(group.id.clone()));
    let mut rules = Rules::new();
    for rule in spec.rules.iter().filter(applies) {
        let sources: Vec<_> = match &rule.from {
            TrafficSource::Nodes => Role::ALL.into_iter().map(Members::Machines).filter_map(group).collect(),
            TrafficSource::Role(role) => group(Members::Machines(*role)).into_iter().collect(),
            TrafficSource::LoadBalancer => group(Members::Balancer(rule.to)).into_iter().collect(),
            TrafficSource::Admin => {
                aws.site.settings.admin.iter().map(|range| Source::V4(range.to_string())).collect()
            }
            TrafficSource::Cidr(range) => vec![Source::V4(range.clone())],
            TrafficSource::Anywhere => vec![Source::V4(ANY_IPV4.to_owned()), Source::V6("::/0".to_owned())],
        };
        rules.extend(sources.into_iter().map(|source| Rule::new(rule.ports, source)));
    }
    rules
}

/// Creates the security groups if needed and reconciles their rules with the spec.
pub(crate) async fn ensure(
    aws: &Aws,
    request: &EnsureRequest,
    spec: &FirewallSpec,
) -> Result<Change, Failure> {
    let path = &request.path;
    let vpc = aws.vpc_id(spec.network.as_deref()).await?;
    let mut before = aws.groups_without_controller_rules(Scope::One(path)).await?;
    before.retain(|group| group.inner.vpc_id() == Some(&vpc));

    let groups = join_all(
        [MAIN].into_iter().chain(OTHERS).map(|members| ensure_group(aws, path, members, &vpc, &before)),
    );
    let groups: Groups = all_ok(groups.await)?.into_iter().collect();

    let update = |members: Members, tags| {
        let group = &groups[&members];
        let rules = desired_rules(aws, spec, members, &groups);
        Box::pin(async move {
            let has_changed = ensure_rules(aws, group, &rules).await?;
            Ok(aws.retag(group, with_state(tags, &state(aws, &rules))).await? || has_changed)
        })
    };
    let mut changes =
        all_ok(join_all(OTHERS.map(|members| update(members, aws.tags(path, &members.part())))).await)?;
    changes.push(update(MAIN, aws.final_tags(request, &MAIN.part())).await?);
    Ok(change_of(MAIN.find(&before).is_none(), changes.contains(&true)))
}

async fn ensure_group(
    aws: &Aws,
    path: &ResourcePath,
    members: Members,
    vpc: &str,
    before: &[OwnedObject<SecurityGroup>],
) -> Result<(Members, OwnedObject<SecurityGroup>), Failure> {
    if let Some(group) = members.find(before) {
        return Ok((members, group.clone()));
    }

    let part = members.part();
    let name = group_name(aws, path, &part);
    let list = || async {
        let groups = aws.groups(Scope::Part(path, &part)).await?.into_iter();
        Ok(groups.filter(|group| group.inner.vpc_id() == Some(vpc)).collect::<Vec<_>>())
    };

    let call = create_call(aws, path, &part).vpc_id(vpc);
    let create = Box::pin(async {
        let is_taken =
            call.send().await.tolerate("CreateSecurityGroup", &["InvalidGroup.Duplicate"])?.is_none();
        if is_taken && aws.relist_while(Vec::is_empty, list).await?.is_empty() {
            return Err(name_conflict("security group", &name));
        }
        Ok(())
    });
    Ok((members, aws.create_once(path, &part, create, list).await?))
}

/// Makes the inbound rules match `desired` and allows all outbound traffic. Returns whether anything changed.
async fn ensure_rules(
    aws: &Aws,
    group: &OwnedObject<SecurityGroup>,
    desired: &Rules,
) -> Result<bool, Failure> {
    let existing = ingress(&group.inner);
    if !desired.is_subset(&existing) {
        let call = aws.ec2.authorize_security_group_ingress().group_id(&group.id);
        let call = call.set_ip_permissions(Some(rules::to_authorize(&(desired - &existing))));
        call.send().await.classify("AuthorizeSecurityGroupIngress")?;
    }
    revoke(aws, &group.id, &(&existing - desired)).await?;
    if !allows_all_egress(&group.inner) {
        let call = aws.ec2.authorize_security_group_egress().group_id(&group.id);
        let call = call.set_ip_permissions(Some(rules::to_authorize(&[all_egress()].into())));
        call.send().await.classify("AuthorizeSecurityGroupEgress")?;
    }
    Ok(existing != *desired || !allows_all_egress(&group.inner))
}

async fn revoke(aws: &Aws, group: &str, rules: &Rules) -> Result<(), Failure> {
    if !rules.is_empty() {
        let call = aws.ec2.revoke_security_group_ingress().group_id(group);
        let call = call.set_ip_permissions(Some(rules::to_revoke(rules)));
        call.send().await.tolerate("RevokeSecurityGroupIngress", &["InvalidGroup.NotFound"])?;
    }
    Ok(())
}

/// Deletes the security groups, unless an interface or a rule of another group uses one.
pub(crate) async fn remove(aws: &Aws, path: &ResourcePath) -> Result<bool, Failure> {
    let groups = aws.groups(Scope::One(path)).await?;
    if groups.is_empty() {
        return Ok(false);
    }
    let ids: Vec<_> = groups.iter().map(|group| group.id.clone()).collect();
    let any_group = |name: &str| Filter::builder().name(name).set_values(Some(ids.clone())).build();
    let (interfaces, referring) = tokio::try_join!(
        aws.interfaces(any_group("group-id")),
        aws.describe_security_groups(vec![any_group("ip-permission.group-id")]),
    )?;
    let referring =
        referring.iter().map(|group| aws.dependent("security group", group.group_id(), group.tags()));
    let users = interfaces.iter().map(|interface| aws.interface_dependent(interface));
    require_unused(path, users.chain(referring.filter(|group| !group.is_owned)))?;
    // The groups refer to each other, and AWS refuses to delete a group that a rule refers to.
    let rules: Vec<_> = groups.iter().map(|group| ingress(&group.inner)).collect();
    all_ok(join_all(groups.iter().zip(&rules).map(|(group, rules)| revoke(aws, &group.id, rules))).await)?;
    all_ok(join_all(groups.iter().map(|group| delete(aws, &group.id))).await)?;
    Ok(true)
}

async fn delete(aws: &Aws, id: &str) -> Result<(), Failure> {
    aws.ec2.delete_security_group().group_id(id).send().await.tolerate("DeleteSecurityGroup", NOT_FOUND)?;
    aws.mark_deleted(id);
    Ok(())
}

fn group_name(aws: &Aws, path: &ResourcePath, part: &str) -> String {
    aws.site.object_name(&format!("{}-{part}", path.name))
}

/// Builds the `CreateSecurityGroup` call, without its VPC.
pub(crate) fn create_call(aws: &Aws, path: &ResourcePath, part: &str) -> CreateSecurityGroupFluentBuilder {
    aws.ec2
        .create_security_group()
        .group_name(group_name(aws, path, part))
        .description("Managed by Castrum")
        .tag_specifications(pending(ResourceType::SecurityGroup, aws.tags(path, part)))
}
