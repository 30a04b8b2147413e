//! Firewalls: one security group for each role and for each load balancer, and one that all machines share. A digest of a
//! group's rules in a tag reveals manual changes.
//!
//! AWS limits the rules of a group, and a rule has one source. The shared group lets one rule admit all nodes.

mod members;
mod rules;
mod transition;

use std::collections::BTreeMap;

use aws_sdk_ec2::operation::create_security_group::builders::CreateSecurityGroupFluentBuilder;
use aws_sdk_ec2::types::{Filter, ResourceType, SecurityGroup};
use castrum_kit::failure::{name_conflict, require_unused};
use castrum_kit::quotas::Usage;
use castrum_kit::settings::CloudSettings;
use castrum_kit::status::{StatusBuilder, change_of};
use castrum_model::names::{Digest, ResourcePath, Role};
use castrum_model::network::{AGENT_PORT, Ipv4Net, PortRange, Protocol};
use castrum_provider::{
    Change, EnsureRequest, Failure, FirewallRule, FirewallSpec, ObservedResource, SiteLayout, TrafficSource,
};
use futures_util::future::join_all;

pub(crate) use self::members::Members;
use crate::client::Aws;
use crate::create::{all_ok, choose};
use crate::failure::{NOT_FOUND, SdkResult};
use crate::labels::{pending, with_state};
use crate::list::{OwnedObject, Scope};
use crate::resources::firewall::rules::{Rule, Rules, Source};
use crate::resources::firewall::transition::{Step, Transition};
use crate::resources::machine::attachments::join_group;
use crate::resources::network::ANY_IPV4;

/// The default quota for the inbound rules of a security group.
pub(crate) const RULES_PER_GROUP: usize = 60;

/// Every node admits all others to its node agent, so the shared group holds that rule. This also frees the room that a
/// full group needs to change its other rules.
const NODE_AGENT: PortRange = PortRange { protocol: Protocol::Tcp, first: AGENT_PORT, last: AGENT_PORT };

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
    fn all() -> impl Iterator<Item = Self> {
        [MAIN, Self::AllMachines].into_iter().chain(OTHERS)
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
    for members in Members::all() {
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
fn desired_rules(
    admin: &[Ipv4Net],
    spec: &FirewallSpec,
    members: Members,
    id_of: impl Fn(Members) -> String,
) -> Rules {
    let group = |members| Source::Group(id_of(members));
    if members == Members::AllMachines {
        let admits_nodes = spec
            .rules
            .iter()
            .any(|rule| rule.from == TrafficSource::Nodes && overlap(rule.ports, NODE_AGENT));
        return admits_nodes.then(|| Rule::new(NODE_AGENT, group(members))).into_iter().collect();
    }

    let is_balanced = |rule: &FirewallRule| {
        spec.rules.iter().any(|other| {
            other.from == TrafficSource::LoadBalancer
                && other.to == rule.to
                && overlap(other.ports, rule.ports)
        })
    };
    let applies = |rule: &&FirewallRule| {
        if members == Members::Balancer(rule.to) {
            return rule.from != TrafficSource::LoadBalancer && is_balanced(rule);
        }
        let is_shared = rule.from == TrafficSource::Nodes && rule.ports == NODE_AGENT;
        members == Members::Machines(rule.to) && !is_shared
    };

    let mut rules = Rules::new();
    for rule in spec.rules.iter().filter(applies) {
        let sources = match &rule.from {
            TrafficSource::Nodes => vec![group(Members::AllMachines)],
            TrafficSource::Role(role) => vec![group(Members::Machines(*role))],
            TrafficSource::LoadBalancer if rule.to == Role::Agent => Vec::new(),
            TrafficSource::LoadBalancer => vec![group(Members::Balancer(rule.to))],
            TrafficSource::Admin => admin.iter().map(|range| Source::V4(range.to_string())).collect(),
            TrafficSource::Cidr(range) => vec![Source::V4(range.clone())],
            TrafficSource::Anywhere => vec![Source::V4(ANY_IPV4.to_owned()), Source::V6("::/0".to_owned())],
        };
        rules.extend(sources.into_iter().map(|source| Rule::new(rule.ports, source)));
    }
    rules
}

fn overlap(one: PortRange, other: PortRange) -> bool {
    one.protocol == other.protocol && one.first <= other.last && other.first <= one.last
}

/// The inbound rules that each group needs. AWS counts those for IPv6 separately, and they are never more.
pub(crate) fn rule_usage(settings: &CloudSettings, layout: &SiteLayout) -> Vec<Usage> {
    let usage = |members| {
        let subject = match members {
            Members::AllMachines => "the shared security group".to_owned(),
            Members::Machines(role) => format!("the security group of the {role}s"),
            Members::Balancer(role) => format!("the security group of the {role}s' load balancer"),
        };
        let rules = desired_rules(&settings.admin, &layout.firewall, members, Members::part);
        Usage { subject, count: rules.iter().filter(|rule| !rule.is_ipv6()).count() }
    };
    Members::all().map(usage).collect()
}

/// Creates the security groups if needed and reconciles their rules with the spec.
pub(crate) async fn ensure(
    aws: &Aws,
    request: &EnsureRequest,
    spec: &FirewallSpec,
) -> Result<Change, Failure> {
    let path = &request.path;
    let vpc = aws.vpc_id(spec.network.as_deref()).await?;
    let mut listed = aws.groups(Scope::One(path)).await?;
    listed.retain(|group| group.inner.vpc_id() == Some(&vpc));
    let before = aws.without_controller_rules(listed.clone()).await?;

    let groups = join_all(Members::all().map(|members| ensure_group(aws, path, members, &vpc, &before)));
    let groups: Groups = all_ok(groups.await)?.into_iter().collect();
    let rules_of =
        |members| desired_rules(&aws.site.settings.admin, spec, members, |source| groups[&source].id.clone());
    let shared = &groups[&Members::AllMachines];
    let shared_rules = rules_of(Members::AllMachines);

    let update_rules = |members: Members| {
        let group = &groups[&members];
        // The cloud controller manager's rules count against the quota too.
        let used = members.find(&listed).map_or(0, |group| ingress(&group.inner).len());
        let transition = Transition {
            existing: &ingress(&group.inner),
            desired: &rules_of(members),
            shared_group: &shared.id,
            shared_rules: &shared_rules,
            room: RULES_PER_GROUP.saturating_sub(used),
        };
        Box::pin(change_rules(aws, group, transition.steps()))
    };
    let record = |members: Members, tags| {
        Box::pin(aws.retag(&groups[&members], with_state(tags, &state(aws, &rules_of(members)))))
    };
    let record_part = |members: Members| record(members, aws.tags(path, &members.part()));

    // The machines must be in the shared group before the other groups rely on it.
    let mut changes = vec![update_rules(Members::AllMachines).await?];
    if shared.label.is_pending() && !before.is_empty() {
        Box::pin(join_group(aws, &shared.id, &vpc)).await?;
    }

    changes.extend(all_ok(join_all([MAIN].into_iter().chain(OTHERS).map(update_rules)).await)?);
    changes.extend(all_ok(join_all(OTHERS.map(record_part)).await)?);
    changes.push(record_part(Members::AllMachines).await?);
    changes.push(record(MAIN, aws.final_tags(request, &MAIN.part())).await?);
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

/// Changes the inbound rules and allows all outbound traffic. Returns whether anything changed.
async fn change_rules(
    aws: &Aws,
    group: &OwnedObject<SecurityGroup>,
    steps: Vec<Step>,
) -> Result<bool, Failure> {
    for step in &steps {
        if !step.authorize.is_empty() {
            let call = aws.ec2.authorize_security_group_ingress().group_id(&group.id);
            let call = call.set_ip_permissions(Some(rules::to_authorize(&step.authorize)));
            call.send().await.classify("AuthorizeSecurityGroupIngress")?;
        }
        revoke(aws, &group.id, &step.revoke).await?;
    }

    if !allows_all_egress(&group.inner) {
        let call = aws.ec2.authorize_security_group_egress().group_id(&group.id);
        let call = call.set_ip_permissions(Some(rules::to_authorize(&[all_egress()].into())));
        call.send().await.classify("AuthorizeSecurityGroupEgress")?;
    }
    Ok(!steps.is_empty() || !allows_all_egress(&group.inner))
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
