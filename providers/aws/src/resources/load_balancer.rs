//! Network load balancers, with one listener and one target group per port. Creating a machine registers it as a target.

pub(crate) mod list;

use std::collections::BTreeSet;

use aws_sdk_elasticloadbalancingv2::types::{
    Action, ActionTypeEnum, Listener, LoadBalancerAttribute, LoadBalancerSchemeEnum, LoadBalancerStateEnum,
    LoadBalancerTypeEnum, ProtocolEnum, TargetGroup, TargetTypeEnum,
};
use castrum_model::names::{Digest, ResourceKind, ResourcePath};
use castrum_model::network::{Port, Protocol};
use castrum_provider::{Change, EnsureRequest, Failure, LoadBalancerSpec, ObservedResource};

use crate::failure::{NOT_FOUND, SdkResult, name_conflict, not_ready};
use crate::labels::{OwnerTags, Tags, with_state};
use crate::list::{OwnedObject, Scope};
use crate::resources::firewall::GROUP;
use crate::resources::load_balancer::list::{Balancer, Balancers, TARGETS, elb_tags, list, name};
use crate::resources::network::VPC;
use crate::resources::subnet::SUBNET;
use crate::site::AwsProvider;
use crate::status::{StatusBuilder, change_of, split_duplicates};
use crate::wait::{Backoff, relist_while};

const BALANCER: &str = "load-balancer";
const LISTENER: &str = "listener";
const CROSS_ZONE: &str = "load_balancing.cross_zone.enabled";

struct Ids {
    vpc: String,
    subnets: BTreeSet<String>,
    groups: BTreeSet<String>,
}

fn protocol(port: Port) -> ProtocolEnum {
    match port.protocol {
        Protocol::Tcp => ProtocolEnum::Tcp,
        Protocol::Udp => ProtocolEnum::Udp,
    }
}

/// The name suffix for a port, such as `t443`.
fn port_suffix(port: Port) -> String {
    format!("{}{}", &port.protocol.as_str()[..1], port.number)
}

/// A short digest of a set of ports.
fn ports_digest(ports: impl Iterator<Item = String>) -> String {
    let ports: BTreeSet<String> = ports.collect();
    Digest::of(ports.into_iter().collect::<Vec<_>>().join(" ").as_bytes()).short().to_owned()
}

fn listener_suffix(listener: &Listener) -> String {
    let protocol = listener.protocol().map(|name| name.as_str().to_lowercase()).unwrap_or_default();
    format!("{}{}", protocol.get(..1).unwrap_or_default(), listener.port().unwrap_or_default())
}

fn forwards_to(listener: &Listener) -> Option<&str> {
    listener.default_actions().iter().find_map(|action| action.target_group_arn.as_deref())
}

pub(crate) fn status_of(
    aws: &AwsProvider,
    path: &ResourcePath,
    parts: &Balancers,
) -> Option<ObservedResource> {
    let targets: Vec<&str> = parts.targets.iter().map(|targets| targets.id.as_str()).collect();
    let Some(balancer) = parts.balancers.first() else {
        return targets.first().map(|id| StatusBuilder::remnant(path, id, "target group").build());
    };
    let mut status = StatusBuilder::new(aws, balancer);
    match balancer.inner.inner.state().and_then(|state| state.code()) {
        Some(LoadBalancerStateEnum::Active) => {}
        Some(LoadBalancerStateEnum::Provisioning) => status.add_problem("it is being created"),
        _ => status.add_problem("AWS reports that it is not working"),
    }
    let listeners = &balancer.inner.listeners;
    let declared =
        balancer.label.state.as_deref() == Some(&ports_digest(listeners.iter().map(listener_suffix)));
    status.require(declared, "its ports differ from the declared ones");
    let forwards_to_owned =
        |listener: &Listener| forwards_to(listener).is_some_and(|to| targets.contains(&to));
    let all_owned = listeners.iter().all(forwards_to_owned);
    status.require(all_owned, "it forwards to an undeclared target");
    // Cache only a complete list. With a stale, partial one, a new machine would never be registered with the
    // missing target groups.
    if declared && all_owned {
        aws.cache_id(path, TARGETS, &targets.join(" "));
    }
    Some(status.build())
}

/// Creates the load balancer if needed, and reconciles its subnets, security groups and ports with the spec.
pub(crate) async fn ensure(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &LoadBalancerSpec,
) -> Result<Change, Failure> {
    let ids = Ids {
        vpc: aws.resolve(&aws.path(ResourceKind::Network, &spec.network), VPC).await?,
        subnets: aws.resolve_all(ResourceKind::Subnet, SUBNET, &spec.subnets).await?.into_iter().collect(),
        groups: aws.resolve_all(ResourceKind::Firewall, GROUP, &spec.firewalls).await?.into_iter().collect(),
    };
    let before = list(aws, Scope::One(&request.path)).await?;
    let created = before.balancers.is_empty();
    let tags =
        with_state(aws.tags(request, BALANCER), &ports_digest(spec.ports.iter().copied().map(port_suffix)));
    let balancer = match split_duplicates(before.balancers.clone(), |_| false).0 {
        Some(balancer) => balancer,
        None => create(aws, &request.path, &ids, &tags).await?,
    };
    let mut changed = ensure_networking(aws, &balancer, &ids).await?;
    changed |= ensure_cross_zone(aws, &balancer.id).await?;
    changed |= ensure_ports(aws, request, spec, &balancer, &before, &ids.vpc).await?;
    changed |= retag(aws, &balancer.id, &balancer.label, &tags).await?;
    Ok(change_of(created, changed))
}

async fn create(
    aws: &AwsProvider,
    path: &ResourcePath,
    ids: &Ids,
    tags: &Tags,
) -> Result<OwnedObject<Balancer>, Failure> {
    let name = name(&aws.cluster, path);
    let call = aws.elb.create_load_balancer().name(&name).r#type(LoadBalancerTypeEnum::Network);
    let call = call.scheme(LoadBalancerSchemeEnum::InternetFacing).set_tags(Some(elb_tags(tags)));
    let call = call.set_subnets(Some(ids.subnets.iter().cloned().collect()));
    let groups = (!ids.groups.is_empty()).then(|| ids.groups.iter().cloned().collect());
    let response = call.set_security_groups(groups).send().await;
    if response.tolerate("CreateLoadBalancer", &["DuplicateLoadBalancerName*"])?.is_none() {
        return Err(name_conflict("load balancer", &name));
    }
    let is_missing = |listed: &Balancers| listed.balancers.is_empty();
    let listed = relist_while(aws, is_missing, || list(aws, Scope::One(path))).await?;
    let missing = || not_ready(format!("`{path}` is not yet listed by AWS, or its tags were removed"));
    listed.balancers.into_iter().next().ok_or_else(missing)
}

/// Reconciles the load balancer's subnets and security groups. Returns whether anything changed.
async fn ensure_networking(
    aws: &AwsProvider,
    balancer: &OwnedObject<Balancer>,
    ids: &Ids,
) -> Result<bool, Failure> {
    let mut changed = false;
    let zones = balancer.inner.inner.availability_zones().iter();
    let subnets: BTreeSet<String> = zones.filter_map(|zone| zone.subnet_id.clone()).collect();
    if subnets != ids.subnets {
        let call = aws.elb.set_subnets().load_balancer_arn(&balancer.id);
        let call = call.set_subnets(Some(ids.subnets.iter().cloned().collect()));
        call.send().await.classify("SetSubnets")?;
        changed = true;
    }
    let groups: BTreeSet<String> = balancer.inner.inner.security_groups().iter().cloned().collect();
    if groups != ids.groups {
        let call = aws.elb.set_security_groups().load_balancer_arn(&balancer.id);
        let call = call.set_security_groups(Some(ids.groups.iter().cloned().collect()));
        call.send().await.classify("SetSecurityGroups")?;
        changed = true;
    }
    Ok(changed)
}

/// Enables cross-zone load balancing, so that traffic is spread evenly over the machines of all zones.
async fn ensure_cross_zone(aws: &AwsProvider, arn: &str) -> Result<bool, Failure> {
    let attributes = aws.elb.describe_load_balancer_attributes().load_balancer_arn(arn).send().await;
    let attributes = attributes.classify("DescribeLoadBalancerAttributes")?;
    let mut set = attributes.attributes().iter().filter(|attribute| attribute.key() == Some(CROSS_ZONE));
    if set.any(|attribute| attribute.value() == Some("true")) {
        return Ok(false);
    }
    let on = LoadBalancerAttribute::builder().key(CROSS_ZONE).value("true").build();
    let call = aws.elb.modify_load_balancer_attributes().load_balancer_arn(arn).attributes(on);
    call.send().await.classify("ModifyLoadBalancerAttributes")?;
    Ok(true)
}

/// Ensures one listener and one target group per port, and deletes all others.
async fn ensure_ports(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &LoadBalancerSpec,
    balancer: &OwnedObject<Balancer>,
    before: &Balancers,
    vpc: &str,
) -> Result<bool, Failure> {
    let mut changed = false;
    let mut in_use = BTreeSet::new();
    for port in spec.ports.iter().copied() {
        let name = format!("{}-{}", name(&aws.cluster, &request.path), port_suffix(port));
        let tags = aws.tags(request, TARGETS);
        let existing =
            before.targets.iter().find(|group| group.inner.inner.target_group_name() == Some(&name));
        let targets = if let Some(targets) = existing {
            changed |= retag(aws, &targets.id, &targets.label, &tags).await?;
            targets.id.clone()
        } else {
            changed = true;
            create_targets(aws, &name, port, vpc, &tags).await?
        };
        changed |= ensure_listener(aws, request, balancer, port, &targets).await?;
        in_use.insert(targets);
    }
    for listener in &balancer.inner.listeners {
        if !spec.ports.iter().any(|port| port_suffix(*port) == listener_suffix(listener)) {
            delete_listener(aws, listener).await?;
            changed = true;
        }
    }
    for targets in before.targets.iter().filter(|targets| !in_use.contains(&targets.id)) {
        delete_targets(aws, &targets.id).await?;
        changed = true;
    }
    Ok(changed)
}

async fn create_targets(
    aws: &AwsProvider,
    name: &str,
    port: Port,
    vpc: &str,
    tags: &Tags,
) -> Result<String, Failure> {
    let call = aws.elb.create_target_group().name(name).protocol(protocol(port)).port(port.number.into());
    let call =
        call.vpc_id(vpc).target_type(TargetTypeEnum::Instance).health_check_protocol(ProtocolEnum::Tcp);
    let response = call.set_tags(Some(elb_tags(tags))).send().await;
    let response = response.tolerate("CreateTargetGroup", &["DuplicateTargetGroupName*"])?;
    let response = response.ok_or_else(|| name_conflict("target group", name))?;
    let arn = response.target_groups().first().and_then(TargetGroup::target_group_arn);
    Ok(arn.unwrap_or_default().to_owned())
}

async fn ensure_listener(
    aws: &AwsProvider,
    request: &EnsureRequest,
    balancer: &OwnedObject<Balancer>,
    port: Port,
    targets: &str,
) -> Result<bool, Failure> {
    let existing =
        balancer.inner.listeners.iter().find(|listener| listener.port() == Some(port.number.into()));
    if let Some(listener) = existing {
        if listener_suffix(listener) == port_suffix(port) && forwards_to(listener) == Some(targets) {
            return Ok(false);
        }
        delete_listener(aws, listener).await?;
    }
    let action = Action::builder().r#type(ActionTypeEnum::Forward).target_group_arn(targets).build();
    let call = aws.elb.create_listener().load_balancer_arn(&balancer.id).protocol(protocol(port));
    let call = call.port(port.number.into()).default_actions(action);
    let call = call.set_tags(Some(elb_tags(&aws.tags(request, LISTENER))));
    call.send().await.tolerate("CreateListener", &["DuplicateListener*"])?;
    Ok(true)
}

async fn retag(aws: &AwsProvider, arn: &str, label: &OwnerTags, tags: &Tags) -> Result<bool, Failure> {
    if label.matches(tags) {
        return Ok(false);
    }
    let call = aws.elb.add_tags().resource_arns(arn).set_tags(Some(elb_tags(tags)));
    call.send().await.classify("AddTags")?;
    Ok(true)
}

async fn delete_listener(aws: &AwsProvider, listener: &Listener) -> Result<(), Failure> {
    let call = aws.elb.delete_listener().set_listener_arn(listener.listener_arn.clone());
    call.send().await.tolerate("DeleteListener", NOT_FOUND).map(drop)
}

async fn delete_targets(aws: &AwsProvider, arn: &str) -> Result<(), Failure> {
    let call = aws.elb.delete_target_group().target_group_arn(arn);
    call.send().await.tolerate("DeleteTargetGroup", NOT_FOUND).map(drop)
}

/// Deletes the load balancer, its listeners and its target groups, and waits until it is no longer listed.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<bool, Failure> {
    let all = list(aws, Scope::One(path)).await?;
    if all.balancers.is_empty() && all.targets.is_empty() {
        return Ok(false);
    }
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
    while !list(aws, Scope::One(path)).await?.balancers.is_empty() {
        backoff.wait(|| format!("`{path}` is still being deleted")).await?;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use aws_sdk_elasticloadbalancingv2::types::LoadBalancer;
    use castrum_model::names::ClusterId;

    use super::*;
    use crate::labels;
    use crate::resources::load_balancer::list::Targets;

    fn listener(protocol: ProtocolEnum, port: i32) -> Listener {
        Listener::builder().protocol(protocol).port(port).build()
    }

    #[test]
    fn listeners_and_ports_have_the_same_digest() {
        let ports =
            [(443, Protocol::Tcp), (53, Protocol::Udp)].map(|(number, protocol)| Port { number, protocol });
        let listeners = [listener(ProtocolEnum::Udp, 53), listener(ProtocolEnum::Tcp, 443)];
        assert_eq!(ports.map(port_suffix), ["t443", "u53"]);
        assert_eq!(
            ports_digest(ports.into_iter().map(port_suffix)),
            ports_digest(listeners.iter().map(listener_suffix))
        );
        assert_ne!(
            ports_digest(ports[..1].iter().copied().map(port_suffix)),
            ports_digest(listeners.iter().map(listener_suffix))
        );
    }

    #[tokio::test]
    async fn target_groups_are_cached_only_from_a_complete_listing() {
        let settings = serde_json::json!({ "admin": ["203.0.113.0/24"], "region": "eu-central-1" });
        let (cluster, settings) =
            (ClusterId::from_bytes([7; 6]), serde_json::from_value(settings).expect("an object"));
        let hello = castrum_provider::Hello::new(cluster.clone(), "here".parse().expect("a name"), settings);
        let aws = AwsProvider::open(hello).await.expect("opening needs no network");
        let path: ResourcePath = "here/load-balancer/edge".parse().expect("a path");
        let tags = labels::tags(&cluster, &path, &Digest::of(b"spec"), BALANCER);
        let tags = with_state(tags, &ports_digest(["t443".to_owned()].into_iter()));
        let label = OwnerTags::read(&cluster, tags.iter().map(|(key, value)| (*key, value.as_str())));
        let label = label.expect("ours");
        let action = Action::builder().r#type(ActionTypeEnum::Forward).target_group_arn("arn-1").build();
        let listener = Listener::builder().protocol(ProtocolEnum::Tcp).port(443).default_actions(action);
        let inner = Balancer { inner: LoadBalancer::builder().build(), listeners: vec![listener.build()] };
        let balancers = vec![OwnedObject { label: label.clone(), id: "arn-0".to_owned(), inner }];
        let inner = Targets { inner: TargetGroup::builder().build(), machines: BTreeSet::new() };
        let targets = vec![OwnedObject { label, id: "arn-1".to_owned(), inner }];
        let early = Balancers { balancers: balancers.clone(), targets: Vec::new() };
        assert!(!status_of(&aws, &path, &early).expect("the load balancer exists").ready);
        assert_eq!(aws.cached_id(&path, TARGETS), None, "an incomplete list must not be cached");
        status_of(&aws, &path, &Balancers { balancers, targets });
        assert_eq!(aws.cached_id(&path, TARGETS).as_deref(), Some("arn-1"));
        status_of(&aws, &path, &early);
        assert_eq!(
            aws.cached_id(&path, TARGETS).as_deref(),
            Some("arn-1"),
            "a stale listing must not clear the cache"
        );
    }
}
