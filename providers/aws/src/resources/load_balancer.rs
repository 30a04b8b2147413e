//! Network Load Balancers, with one listener and one target group per port number. A machine registers itself as a target.

pub(crate) mod list;
mod target_group;

use std::collections::{BTreeMap, BTreeSet};

use aws_sdk_elasticloadbalancingv2::types::{
    Action, ActionTypeEnum, Listener, LoadBalancerAttribute, LoadBalancerSchemeEnum, LoadBalancerStateEnum,
    LoadBalancerTypeEnum, ProtocolEnum,
};
use castrum_kit::failure::{Dependent, name_conflict, require_unused};
use castrum_kit::labels::Labels;
use castrum_kit::status::{StatusBuilder, change_of};
use castrum_kit::wait::Backoff;
use castrum_model::names::{Digest, ResourceKind, ResourcePath};
use castrum_model::network::{Port, Protocol};
use castrum_provider::{Change, EnsureRequest, Failure, HealthCheck, LoadBalancerSpec, ObservedResource};
use futures_util::future::join_all;

use crate::client::Aws;
use crate::create::all_ok;
use crate::failure::{NOT_FOUND, SdkResult, not_listed};
use crate::labels::with_state;
use crate::list::{OwnedObject, Scope};
use crate::resources::firewall::Members;
use crate::resources::load_balancer::list::{Balancer, Balancers, elb_tags, list, name, port_suffix};

const BALANCER: &str = "load-balancer";
const LISTENER: &str = "listener";
/// The part name of a target group. The ID cache has the ARNs of all of them, separated by spaces.
pub(crate) const TARGETS: &str = "target-group";
const CROSS_ZONE: &str = "load_balancing.cross_zone.enabled";

/// The forwarding of one port number.
#[derive(Debug, Clone, PartialEq)]
struct Forwarding {
    protocol: ProtocolEnum,
    number: i32,
    check: HealthCheck,
}

/// AWS allows only one listener per port number, so TCP and UDP on the same number share one.
fn forwardings(spec: &LoadBalancerSpec) -> Vec<Forwarding> {
    let by_number = spec.ports.chunk_by(|one, other| one.number == other.number);
    let forwarding = |ports: &[Port]| {
        let protocol = match ports {
            [Port { protocol: Protocol::Tcp, .. }] => ProtocolEnum::Tcp,
            [Port { protocol: Protocol::Udp, .. }] => ProtocolEnum::Udp,
            _ => ProtocolEnum::TcpUdp,
        };
        // TCP sorts first.
        Forwarding { protocol, number: ports[0].number.into(), check: spec.health_check(ports[0]) }
    };
    by_number.map(forwarding).collect()
}

/// The number of listeners, each of which has one target group.
pub(crate) fn listener_count(spec: &LoadBalancerSpec) -> usize {
    forwardings(spec).len()
}

/// A short digest of a set of port suffixes, for the state tag.
fn ports_digest(suffixes: impl Iterator<Item = String>) -> String {
    Digest::of_json(&suffixes.collect::<BTreeSet<_>>()).short().to_owned()
}

/// A short digest of the health checks by port number, which follows that of the ports in the state tag.
fn checks_digest(checks: impl Iterator<Item = (i32, HealthCheck)>) -> String {
    Digest::of_json(&checks.collect::<BTreeSet<_>>()).short().to_owned()
}

fn listener_suffix(listener: &Listener) -> String {
    port_suffix(listener.protocol(), listener.port())
}

fn forwards_to(listener: &Listener) -> Option<&str> {
    listener.default_actions().iter().find_map(|action| action.target_group_arn.as_deref())
}

pub(crate) fn statuses(aws: &Aws, listed: &Balancers) -> Vec<ObservedResource> {
    let balancers = listed.balancers.iter().map(|balancer| &balancer.label.path);
    let paths: BTreeSet<_> = balancers.chain(listed.targets.iter().map(|group| &group.label.path)).collect();
    paths.into_iter().filter_map(|path| status_of(aws, path, listed)).collect()
}

pub(crate) fn status_of(aws: &Aws, path: &ResourcePath, listed: &Balancers) -> Option<ObservedResource> {
    let targets: Vec<_> = listed.targets.iter().filter(|group| group.label.path == *path).collect();
    let Some(balancer) = listed.balancers.iter().find(|balancer| balancer.label.path == *path) else {
        return targets.first().map(|group| StatusBuilder::remnant(path, &group.id, "target group").build());
    };
    let Balancer { inner, listeners } = &balancer.inner;
    let mut status = aws.status(balancer);
    match inner.state().and_then(|state| state.code()) {
        Some(LoadBalancerStateEnum::Active) => {}
        Some(LoadBalancerStateEnum::Provisioning) => status.add_problem("it is being created"),
        _ => status.add_problem("AWS reports that it is not working"),
    }
    for group in &targets {
        aws.check_tags(&group.label, &mut status);
    }

    let state = balancer.label.state().unwrap_or_default();
    let has_ports = state.starts_with(&ports_digest(listeners.iter().map(listener_suffix)));
    status.require(has_ports, "its ports differ from the declared ones");
    if has_ports {
        let checks = listeners.iter().filter_map(|listener| {
            let group = targets.iter().find(|group| forwards_to(listener) == Some(&group.id))?;
            listener.port().zip(target_group::check_of(&group.inner.inner))
        });
        status.require(
            state.ends_with(&checks_digest(checks)),
            "its health checks differ from the declared ones",
        );
    }

    let own_target =
        |listener| forwards_to(listener).filter(|arn| targets.iter().any(|group| group.id == *arn));
    match listeners.iter().map(own_target).collect::<Option<Vec<_>>>() {
        // Cache only a complete list. With a stale, partial one, a new machine would never be registered with the missing
        // target groups.
        Some(arns) if has_ports => aws.cache_id(path, TARGETS, &arns.join(" ")),
        Some(_) => {}
        None => status.add_problem("it forwards to an undeclared target"),
    }
    Some(ObservedResource { address: inner.dns_name.clone(), ..status.build() })
}

/// Creates the load balancer if needed, and reconciles its subnets, security group and ports with the spec.
pub(crate) async fn ensure(
    aws: &Aws,
    request: &EnsureRequest,
    spec: &LoadBalancerSpec,
) -> Result<Change, Failure> {
    let path = &request.path;
    let network = spec.network.as_deref();
    let firewall =
        spec.firewall.as_deref().ok_or_else(|| Failure::invalid(format!("`{path}` has no firewall")))?;
    let group = aws.resolve(ResourceKind::Firewall, firewall, &Members::Balancer(spec.role).part()).await?;
    let vpc = aws.vpc_id(network).await?;
    let mut subnets = BTreeSet::new();
    for zone in &spec.zones {
        subnets.insert(aws.subnet_id(network, zone, !aws.site.settings.private).await?);
    }

    let before = Box::pin(list(aws, Scope::One(path))).await?;
    let balancer = match before.balancers.first() {
        Some(balancer) => balancer.clone(),
        None => Box::pin(create(aws, path, &subnets, &group)).await?,
    };
    if let Some(state) =
        balancer.inner.inner.state().filter(|state| state.code() == Some(&LoadBalancerStateEnum::Failed))
    {
        return Err(Failure::invalid(format!(
            "`{path}` has failed: {}",
            state.reason().unwrap_or("AWS gives no reason")
        ))
        .with_hint("delete the load balancer, so that Castrum creates it again"));
    }

    let mut has_changed = ensure_networking(aws, &balancer, subnets, group).await?;
    has_changed |= ensure_cross_zone(aws, &balancer.id).await?;

    let forwardings = forwardings(spec);
    let ports = join_all(forwardings.iter().map(|port| ensure_port(aws, &balancer, &before, &vpc, port)));
    let ports: BTreeMap<_, _> = all_ok(ports.await)?.into_iter().collect();
    has_changed |= ports.values().any(|has_changed| *has_changed);

    for listener in &balancer.inner.listeners {
        if forwardings.iter().all(|port| listener.port() != Some(port.number)) {
            delete_listener(aws, listener).await?;
            has_changed = true;
        }
    }
    for targets in &before.targets {
        if !ports.contains_key(&targets.id) {
            delete_targets(aws, &targets.id).await?;
            has_changed = true;
        }
    }

    let suffixes = forwardings.iter().map(|port| port_suffix(Some(&port.protocol), Some(port.number)));
    let checks = forwardings.iter().map(|port| (port.number, port.check.clone()));
    let state = format!("{} {}", ports_digest(suffixes), checks_digest(checks));
    has_changed |= retag(aws, &balancer, &with_state(aws.final_tags(request, BALANCER), &state)).await?;
    Ok(change_of(before.balancers.is_empty(), has_changed))
}

/// Creates the load balancer. A repeated call with the same name and settings has no effect.
async fn create(
    aws: &Aws,
    path: &ResourcePath,
    subnets: &BTreeSet<String>,
    group: &str,
) -> Result<OwnedObject<Balancer>, Failure> {
    let name = name(&aws.site.cluster, path);
    let scheme = if aws.site.settings.private {
        LoadBalancerSchemeEnum::Internal
    } else {
        LoadBalancerSchemeEnum::InternetFacing
    };
    let call =
        aws.elb.create_load_balancer().name(&name).r#type(LoadBalancerTypeEnum::Network).scheme(scheme);
    let call = call.set_subnets(Some(subnets.iter().cloned().collect())).security_groups(group);
    let response = call.set_tags(Some(elb_tags(&aws.tags(path, BALANCER)))).send().await;
    if response.tolerate("CreateLoadBalancer", &["DuplicateLoadBalancerName*"])?.is_none() {
        return Err(name_conflict("load balancer", &name));
    }
    let is_missing = |listed: &Balancers| listed.balancers.is_empty();
    let listed = aws.relist_while(is_missing, || Box::pin(list(aws, Scope::One(path)))).await?;
    listed.balancers.into_iter().next().ok_or_else(|| not_listed(BALANCER, path))
}

/// Reconciles the load balancer's subnets and security group. Returns whether anything changed.
async fn ensure_networking(
    aws: &Aws,
    balancer: &OwnedObject<Balancer>,
    subnets: BTreeSet<String>,
    group: String,
) -> Result<bool, Failure> {
    let current = &balancer.inner.inner;
    let has_subnets =
        subnets == current.availability_zones().iter().filter_map(|zone| zone.subnet_id.clone()).collect();
    if !has_subnets {
        let call = aws.elb.set_subnets().load_balancer_arn(&balancer.id);
        call.set_subnets(Some(subnets.into_iter().collect())).send().await.classify("SetSubnets")?;
    }
    let has_group = current.security_groups() == std::slice::from_ref(&group);
    if !has_group {
        let call = aws.elb.set_security_groups().load_balancer_arn(&balancer.id).security_groups(group);
        call.send().await.classify("SetSecurityGroups")?;
    }
    Ok(!(has_subnets && has_group))
}

/// Enables cross-zone load balancing, so that traffic is spread evenly over the machines of all zones.
async fn ensure_cross_zone(aws: &Aws, arn: &str) -> Result<bool, Failure> {
    let attributes = aws.elb.describe_load_balancer_attributes().load_balancer_arn(arn).send().await;
    let on = LoadBalancerAttribute::builder().key(CROSS_ZONE).value("true").build();
    if attributes.classify("DescribeLoadBalancerAttributes")?.attributes().contains(&on) {
        return Ok(false);
    }
    let call = aws.elb.modify_load_balancer_attributes().load_balancer_arn(arn).attributes(on);
    call.send().await.classify("ModifyLoadBalancerAttributes")?;
    Ok(true)
}

/// Ensures the target group and the listener of one port. Returns the group's ARN, and whether anything changed.
async fn ensure_port(
    aws: &Aws,
    balancer: &OwnedObject<Balancer>,
    before: &Balancers,
    vpc: &str,
    port: &Forwarding,
) -> Result<(String, bool), Failure> {
    let path = &balancer.label.path;
    let suffix = port_suffix(Some(&port.protocol), Some(port.number));
    let name = format!("{}-{suffix}", name(&aws.site.cluster, path));
    let tags = aws.tags(path, TARGETS);
    let existing = before.targets.iter().find(|group| group.inner.inner.target_group_name() == Some(&name));
    let mut has_changed = existing.is_none();
    let targets = if let Some(group) = existing {
        has_changed |= retag(aws, group, &tags).await?;
        has_changed |= target_group::ensure_check(aws, &group.inner.inner, &port.check).await?;
        group.id.clone()
    } else {
        target_group::create(aws, &name, port, vpc, &tags).await?
    };
    has_changed |= target_group::ensure_draining(aws, &targets, &port.protocol).await?;

    let tags = aws.tags(path, LISTENER);
    if let Some(listener) =
        balancer.inner.listeners.iter().find(|listener| listener.port() == Some(port.number))
    {
        if listener_suffix(listener) == suffix && forwards_to(listener) == Some(&targets) {
            // The tags of listeners are not listed, so they follow those of the load balancer.
            if balancer.label.lacks(&aws.site.settings.tags).is_some() {
                add_tags(aws, listener.listener_arn().unwrap_or_default(), &tags).await?;
            }
            return Ok((targets, has_changed));
        }
        delete_listener(aws, listener).await?;
    }
    let action = Action::builder().r#type(ActionTypeEnum::Forward).target_group_arn(&targets).build();
    let call = aws.elb.create_listener().load_balancer_arn(&balancer.id).protocol(port.protocol.clone());
    let call = call.port(port.number).default_actions(action).set_tags(Some(elb_tags(&tags)));
    call.send().await.classify("CreateListener")?;
    Ok((targets, true))
}

async fn retag<T>(aws: &Aws, object: &OwnedObject<T>, tags: &Labels) -> Result<bool, Failure> {
    let differs = object.label.lacks(tags).is_some();
    if differs {
        add_tags(aws, &object.id, tags).await?;
    }
    Ok(differs)
}

async fn add_tags(aws: &Aws, arn: &str, tags: &Labels) -> Result<(), Failure> {
    aws.elb.add_tags().resource_arns(arn).set_tags(Some(elb_tags(tags))).send().await.classify("AddTags")?;
    Ok(())
}

async fn delete_listener(aws: &Aws, listener: &Listener) -> Result<(), Failure> {
    let call = aws.elb.delete_listener().set_listener_arn(listener.listener_arn.clone());
    call.send().await.tolerate("DeleteListener", NOT_FOUND).map(drop)
}

async fn delete_targets(aws: &Aws, arn: &str) -> Result<(), Failure> {
    let call = aws.elb.delete_target_group().target_group_arn(arn);
    call.send().await.tolerate("DeleteTargetGroup", NOT_FOUND).map(drop)
}

/// Deletes the load balancer, its listeners and its target groups, and waits until it is no longer listed.
pub(crate) async fn remove(aws: &Aws, path: &ResourcePath) -> Result<bool, Failure> {
    let all = Box::pin(list(aws, Scope::One(path))).await?;
    if all.balancers.is_empty() && all.targets.is_empty() {
        return Ok(false);
    }

    let own_name = format!("/{}/", name(&aws.site.cluster, path));
    let users = all.targets.iter().flat_map(|group| group.inner.inner.load_balancer_arns());
    let foreign = users.filter(|arn| !arn.contains(&own_name));
    require_unused(path, foreign.map(|arn| Dependent::foreign(format!("load balancer {arn}"))))?;

    for balancer in &all.balancers {
        for listener in &balancer.inner.listeners {
            delete_listener(aws, listener).await?;
        }
        let call = aws.elb.delete_load_balancer().load_balancer_arn(&balancer.id);
        call.send().await.tolerate("DeleteLoadBalancer", NOT_FOUND)?;
    }
    for targets in &all.targets {
        delete_targets(aws, &targets.id).await?;
    }

    let mut backoff = Backoff::new();
    while !Box::pin(list(aws, Scope::One(path))).await?.balancers.is_empty() {
        backoff.wait(|| format!("`{path}` is still being deleted")).await?;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use aws_sdk_elasticloadbalancingv2::types::{LoadBalancer, TargetGroup};
    use castrum_kit::settings::CloudSettings;
    use castrum_kit::{Cloud as _, Site};
    use castrum_model::names::ClusterId;

    use super::*;
    use crate::labels::OwnerTags;
    use crate::resources::load_balancer::list::Targets;

    #[tokio::test]
    async fn target_groups_are_cached_only_from_a_complete_listing() {
        let settings = CloudSettings { region: Some("eu-central-1".to_owned()), ..CloudSettings::default() };
        let site = Site::new(ClusterId::from_bytes([7; 6]), "here".parse().expect("a name"), settings);
        let aws =
            Aws::open(site, crate::settings::AwsSettings::default()).await.expect("opening needs no network");
        let path = aws.site.path(ResourceKind::LoadBalancer, "public");
        let tags = with_state(aws.tags(&path, BALANCER), &ports_digest(["t443".to_owned()].into_iter()));
        let label = OwnerTags::read(&aws.site.cluster, tags).expect("ours");
        let action = Action::builder().r#type(ActionTypeEnum::Forward).target_group_arn("arn-1").build();
        let listener = Listener::builder().protocol(ProtocolEnum::Tcp).port(443).default_actions(action);
        let inner = Balancer { inner: LoadBalancer::builder().build(), listeners: vec![listener.build()] };
        let balancers = vec![OwnedObject { label: label.clone(), id: "arn-0".to_owned(), inner }];
        let inner = Targets { inner: TargetGroup::builder().build(), machines: BTreeMap::new() };
        let targets = vec![OwnedObject { label, id: "arn-1".to_owned(), inner }];
        let early = Balancers { balancers: balancers.clone(), targets: Vec::new() };
        status_of(&aws, &path, &early);
        assert_eq!(aws.cached_id(&path, TARGETS), None, "an incomplete list must not be cached");
        status_of(&aws, &path, &Balancers { balancers, targets });
        status_of(&aws, &path, &early);
        assert_eq!(aws.cached_id(&path, TARGETS).as_deref(), Some("arn-1"));
    }
}
