//! Lists load balancers and target groups, and registers targets.
//!
//! The ELB API cannot filter by tag, so listings are narrowed by a name prefix and ownership is then checked by tag.

use std::collections::BTreeMap;

use aws_sdk_elasticloadbalancingv2::types::{
    Listener, LoadBalancer, ProtocolEnum, Tag, TargetDescription, TargetGroup, TargetHealthStateEnum,
};
use castrum_kit::labels::Labels;
use castrum_model::names::{ClusterId, Digest, ResourcePath};
use castrum_provider::Failure;
use futures_util::future::try_join_all;

use crate::client::Aws;
use crate::failure::{NOT_FOUND, SdkResult};
use crate::labels::OwnerTags;
use crate::list::{OwnedObject, Scope, name_prefix};

/// The maximum number of ARNs in one `DescribeTags` call.
const BATCH: usize = 20;

/// A load balancer with its listeners.
#[derive(Debug, Clone)]
pub(crate) struct Balancer {
    pub(crate) inner: LoadBalancer,
    pub(crate) listeners: Vec<Listener>,
}

/// A target group with its instances.
#[derive(Debug, Clone)]
pub(crate) struct Targets {
    pub(crate) inner: TargetGroup,
    pub(crate) machines: BTreeMap<String, Membership>,
}

/// The state of an instance in a target group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Membership {
    /// Healthy or not.
    Registered,
    Draining,
}

/// Listed load balancers and target groups.
#[derive(Debug, Clone, Default)]
pub(crate) struct Balancers {
    pub(crate) balancers: Vec<OwnedObject<Balancer>>,
    pub(crate) targets: Vec<OwnedObject<Targets>>,
}

pub(crate) fn elb_tags(tags: &Labels) -> Vec<Tag> {
    tags.iter().map(|(key, value)| Tag::builder().key(key).value(value).build()).collect()
}

/// The name of a load balancer. It is short enough that target groups can add a port suffix within the limit
/// of 32 characters.
pub(crate) fn name(cluster: &ClusterId, path: &ResourcePath) -> String {
    format!("{}{}", name_prefix(cluster), &Digest::of(path.to_string().as_bytes()).as_str()[..10])
}

/// Identifies a protocol and port in the name of a target group, as in `t443`.
pub(crate) fn port_suffix(protocol: Option<&ProtocolEnum>, port: Option<i32>) -> String {
    let letter = match protocol {
        Some(ProtocolEnum::Tcp) => 't',
        Some(ProtocolEnum::Udp) => 'u',
        Some(ProtocolEnum::TcpUdp) => 'b',
        _ => 'x',
    };
    format!("{letter}{}", port.unwrap_or_default())
}

/// Lists the cluster's load balancers and target groups.
pub(crate) async fn list(aws: &Aws, scope: Scope<'_>) -> Result<Balancers, Failure> {
    let prefix = match scope {
        Scope::All => name_prefix(&aws.site.cluster),
        Scope::One(path) | Scope::Part(path, _) => name(&aws.site.cluster, path),
    };
    let (mut balancers, mut targets) = tokio::try_join!(
        async {
            let pages = aws.elb.describe_load_balancers().into_paginator().items().send();
            pages.try_collect().await.classify("DescribeLoadBalancers")
        },
        async {
            let pages = aws.elb.describe_target_groups().into_paginator().items().send();
            pages.try_collect().await.classify("DescribeTargetGroups")
        },
    )?;

    let has_prefix = |name: Option<&str>| name.is_some_and(|name| name.starts_with(&prefix));
    balancers.retain(|balancer| has_prefix(balancer.load_balancer_name()));
    targets.retain(|group| has_prefix(group.target_group_name()));

    let arns = balancers.iter().filter_map(LoadBalancer::load_balancer_arn);
    let arns: Vec<String> =
        arns.chain(targets.iter().filter_map(TargetGroup::target_group_arn)).map(str::to_owned).collect();
    let mut labels = labels(aws, &arns).await?;
    labels.retain(|_, label| scope.includes(aws, label));
    // Require the name that derives from the path, which excludes copies that merely have our tags.
    let ours = |arn: Option<String>, found: Option<&str>, suffix: &str| {
        let id = arn?;
        let label = labels.get(&id)?;
        (found?.strip_suffix(suffix)? == name(&aws.site.cluster, &label.path)).then(|| (label.clone(), id))
    };

    let balancers = balancers.into_iter().filter_map(|inner| {
        Some((ours(inner.load_balancer_arn.clone(), inner.load_balancer_name(), "")?, inner))
    });
    let balancers = balancers.map(|((label, id), inner)| async move {
        let listeners = listeners(aws, &id).await?;
        Ok::<_, Failure>(OwnedObject { label, id, inner: Balancer { inner, listeners } })
    });

    let targets = targets.into_iter().filter_map(|inner| {
        let suffix = format!("-{}", port_suffix(inner.protocol(), inner.port()));
        Some((ours(inner.target_group_arn.clone(), inner.target_group_name(), &suffix)?, inner))
    });
    let targets = targets.map(|((label, id), inner)| async move {
        let machines = members(aws, &id).await?;
        Ok::<_, Failure>(OwnedObject { label, id, inner: Targets { inner, machines } })
    });

    let (balancers, targets) = tokio::try_join!(try_join_all(balancers), try_join_all(targets))?;
    Ok(Balancers { balancers, targets })
}

async fn labels(aws: &Aws, arns: &[String]) -> Result<BTreeMap<String, OwnerTags>, Failure> {
    let mut labels = BTreeMap::new();
    for batch in arns.chunks(BATCH) {
        let call = aws.elb.describe_tags().set_resource_arns(Some(batch.to_vec()));
        let Some(found) = call.send().await.tolerate("DescribeTags", NOT_FOUND)? else {
            // An object was deleted after it was listed, so the caller must list again.
            return Err(Failure::not_ready("load balancers changed while they were being listed"));
        };
        for described in found.tag_descriptions() {
            let tags =
                described.tags().iter().filter_map(|tag| tag.key.clone().zip(tag.value.clone())).collect();
            let label = OwnerTags::read(&aws.site.cluster, tags);
            labels.extend(described.resource_arn.clone().zip(label));
        }
    }
    Ok(labels)
}

async fn listeners(aws: &Aws, balancer: &str) -> Result<Vec<Listener>, Failure> {
    let call = aws.elb.describe_listeners().load_balancer_arn(balancer).into_paginator().items().send();
    Ok(call.try_collect().await.tolerate("DescribeListeners", NOT_FOUND)?.unwrap_or_default())
}

/// The instances in a target group.
pub(crate) async fn members(aws: &Aws, targets: &str) -> Result<BTreeMap<String, Membership>, Failure> {
    let call = aws.elb.describe_target_health().target_group_arn(targets);
    let found = call.send().await.tolerate("DescribeTargetHealth", NOT_FOUND)?;
    let found = found.and_then(|found| found.target_health_descriptions).unwrap_or_default();
    let members = found.into_iter().filter_map(|described| {
        let membership = match described.target_health.and_then(|health| health.state) {
            Some(TargetHealthStateEnum::Draining) => Membership::Draining,
            // A target in the state `unhealthy.draining` is still registered.
            _ => Membership::Registered,
        };
        Some((described.target?.id?, membership))
    });
    Ok(members.collect())
}

pub(crate) async fn register(aws: &Aws, targets: &str, machine: &str) -> Result<(), Failure> {
    let target = TargetDescription::builder().id(machine).build();
    let call = aws.elb.register_targets().target_group_arn(targets).targets(target);
    call.send().await.classify("RegisterTargets")?;
    Ok(())
}

pub(crate) async fn deregister(aws: &Aws, targets: &str, machine: &str) -> Result<(), Failure> {
    let target = TargetDescription::builder().id(machine).build();
    let call = aws.elb.deregister_targets().target_group_arn(targets).targets(target);
    call.send().await.tolerate("DeregisterTargets", &[NOT_FOUND, &["InvalidTarget*"]].concat()).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_balancer_name_with_port_suffix_fits_the_length_limit() {
        let cluster = ClusterId::from_bytes([7; 6]);
        let path = |text: &str| text.parse::<ResourcePath>().expect("a path");
        let (edge, other) = (path("here/load-balancer/edge"), path("there/load-balancer/edge"));
        assert!(format!("{}-u65535", name(&cluster, &edge)).len() <= 32);
        assert_ne!(name(&cluster, &edge), name(&cluster, &other));
        assert!(name(&cluster, &edge).starts_with(&name_prefix(&cluster)));
    }
}
