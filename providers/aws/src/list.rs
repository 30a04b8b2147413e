//! Lists the AWS objects that have the cluster's tags, and the objects of any owner that depend on them.

use aws_sdk_ec2::types::{
    Address, Filter, Instance, InstanceState, InstanceStateName, InternetGateway, NatGateway,
    NatGatewayState, NetworkInterface, RouteTable, SecurityGroup, Subnet, Tag, Volume, VolumeState, Vpc,
};
use castrum_kit::failure::Dependent;
use castrum_model::names::{ClusterId, ResourcePath};
use castrum_provider::{CLUSTER_LABEL, Failure, RESOURCE_LABEL};

use crate::client::Aws;
use crate::failure::SdkResult;
use crate::labels::{INSTANCE, OwnerTags, PART, from_ec2_tags};

/// The result of listing one type of AWS object.
pub(crate) type Listing<T> = Result<Vec<OwnedObject<T>>, Failure>;

/// An AWS object that belongs to this cluster. One resource may consist of several.
#[derive(Debug, Clone)]
pub(crate) struct OwnedObject<T> {
    pub(crate) label: OwnerTags,
    pub(crate) id: String,
    /// The object as the API returned it.
    pub(crate) inner: T,
}

/// The objects that a listing covers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// All of the cluster's resources at this site.
    All,
    One(&'a ResourcePath),
    Part(&'a ResourcePath, &'a str),
}

impl Scope<'_> {
    pub(crate) fn includes(self, aws: &Aws, label: &OwnerTags) -> bool {
        match self {
            Self::All => label.path.site == aws.site.name,
            Self::One(path) => label.path == *path,
            Self::Part(path, part) => label.path == *path && label.part() == part,
        }
    }
}

/// A filter on one value of one property.
pub(crate) fn filter(name: &str, value: &str) -> Filter {
    Filter::builder().name(name).values(value).build()
}

/// The start of the names of the cluster's load balancers and target groups.
pub(crate) fn name_prefix(cluster: &ClusterId) -> String {
    format!("c{cluster}-")
}

/// Defines `$all`, which lists the matching objects of any owner, and `$owned`, which lists the cluster's.
macro_rules! listings {
    ($($owned:ident, $all:ident, $set_filters:ident, $operation:literal, $type:ty, $id:ident;)*) => {
        impl Aws {
            $(
                pub(crate) async fn $all(&self, filters: Vec<Filter>) -> Result<Vec<$type>, Failure> {
                    let pages = self.ec2.$all().$set_filters(Some(filters)).into_paginator().items().send();
                    Ok(pages.try_collect().await.classify($operation)?)
                }

                pub(crate) async fn $owned(&self, scope: Scope<'_>) -> Listing<$type> {
                    let found = self.$all(self.filters(scope)).await?;
                    Ok(self.owned(scope, found, |object| (object.tags(), object.$id())))
                }
            )*
        }
    };
}

listings! {
    vpcs, describe_vpcs, set_filters, "DescribeVpcs", Vpc, vpc_id;
    gateways, describe_internet_gateways, set_filters, "DescribeInternetGateways", InternetGateway, internet_gateway_id;
    route_tables, describe_route_tables, set_filters, "DescribeRouteTables", RouteTable, route_table_id;
    subnets, describe_subnets, set_filters, "DescribeSubnets", Subnet, subnet_id;
    groups, describe_security_groups, set_filters, "DescribeSecurityGroups", SecurityGroup, group_id;
    tagged_volumes, describe_volumes, set_filters, "DescribeVolumes", Volume, volume_id;
    tagged_nat_gateways, describe_nat_gateways, set_filter, "DescribeNatGateways", NatGateway, nat_gateway_id;
}

impl Aws {
    fn filters(&self, scope: Scope<'_>) -> Vec<Filter> {
        let tag = |key: &str, value: &str| filter(&format!("tag:{key}"), value);
        let mut filters = vec![tag(CLUSTER_LABEL, self.site.cluster.as_str())];
        if let Scope::One(path) | Scope::Part(path, _) = scope {
            filters.push(tag(RESOURCE_LABEL, &path.to_string()));
        }
        if let Scope::Part(_, part) = scope {
            filters.push(tag(PART, part));
        }
        filters
    }

    /// The objects that Castrum created, without copies that merely have the same tags.
    pub(crate) fn owned<T>(
        &self,
        scope: Scope<'_>,
        objects: Vec<T>,
        tags_and_id: impl Fn(&T) -> (&[Tag], Option<&str>),
    ) -> Vec<OwnedObject<T>> {
        let parse = |inner: T| {
            let (tags, id) = tags_and_id(&inner);
            // Verify the tags instead of trusting the server-side filter.
            let label = OwnerTags::read(&self.site.cluster, from_ec2_tags(tags))?;
            let id = id.filter(|id| !self.cache().deleted_ids.contains(*id))?.to_owned();
            (scope.includes(self, &label) && label.belongs_to(&id)).then_some(OwnedObject {
                label,
                id,
                inner,
            })
        };
        objects.into_iter().filter_map(parse).collect()
    }

    /// Data volumes that are not being deleted.
    pub(crate) async fn volumes(&self, scope: Scope<'_>) -> Listing<Volume> {
        let mut volumes = self.tagged_volumes(scope).await?;
        volumes.retain(|OwnedObject { label, inner, .. }| {
            // Castrum creates volumes empty, so one with a source is a copy even if its ID tag is still pending.
            let has_source =
                [inner.snapshot_id(), inner.source_volume_id()].iter().flatten().any(|id| !id.is_empty());
            let is_copy = label.is_pending() && has_source;
            !is_copy && !matches!(inner.state(), Some(VolumeState::Deleting | VolumeState::Deleted))
        });
        Ok(volumes)
    }

    /// NAT gateways that hold an address. AWS also lists deleted and failed ones for about an hour.
    pub(crate) async fn nat_gateways(&self, scope: Scope<'_>) -> Listing<NatGateway> {
        let mut gateways = self.tagged_nat_gateways(scope).await?;
        gateways.retain(|nat| {
            !matches!(nat.inner.state(), Some(NatGatewayState::Deleted | NatGatewayState::Failed))
        });
        Ok(gateways)
    }

    /// Instances, including terminated ones, which AWS lists for about an hour.
    pub(crate) async fn instances(&self, scope: Scope<'_>) -> Listing<Instance> {
        let call = self.ec2.describe_instances().set_filters(Some(self.filters(scope)));
        let found = call.into_paginator().items().send().try_collect().await.classify("DescribeInstances")?;
        let found = found.into_iter().flat_map(|reservation| reservation.instances.unwrap_or_default());
        let mut instances = self.owned(scope, found.collect(), |item| (item.tags(), item.instance_id()));
        // While the ID tag is pending, only the launch's client token tells our instance from a clone.
        instances.retain(|OwnedObject { label, inner, .. }| {
            let prefix = self.token_prefix(&label.path, INSTANCE);
            !label.is_pending() || inner.client_token().is_some_and(|token| token.starts_with(&prefix))
        });
        // Override a stale state. Keep the instance listed, so that its client token is not reused.
        for instance in instances.iter_mut().filter(|instance| self.cache().terminated.contains(&instance.id))
        {
            instance.inner.state = Some(InstanceState::builder().name(InstanceStateName::Terminated).build());
        }
        Ok(instances)
    }

    pub(crate) async fn addresses(&self, scope: Scope<'_>) -> Listing<Address> {
        let call = self.ec2.describe_addresses().set_filters(Some(self.filters(scope)));
        let found = Box::pin(call.send()).await.classify("DescribeAddresses")?.addresses.unwrap_or_default();
        Ok(self.owned(scope, found, |item| (item.tags(), item.allocation_id())))
    }

    /// The network interfaces of any owner that match. Everything that runs in a VPC has one.
    pub(crate) async fn interfaces(&self, condition: Filter) -> Result<Vec<NetworkInterface>, Failure> {
        let pages = self.ec2.describe_network_interfaces().filters(condition).into_paginator().items().send();
        Ok(pages.try_collect().await.classify("DescribeNetworkInterfaces")?)
    }

    /// Describes an object that is in the way of a removal.
    pub(crate) fn dependent(&self, noun: &str, id: Option<&str>, tags: &[Tag]) -> Dependent {
        let label = OwnerTags::read(&self.site.cluster, from_ec2_tags(tags));
        let id = id.unwrap_or_default();
        Dependent {
            description: format!("{noun} {id}"),
            is_owned: label.is_some_and(|label| label.belongs_to(id)),
        }
    }

    /// Describes the instance, load balancer or other service that has the interface.
    pub(crate) fn interface_dependent(&self, interface: &NetworkInterface) -> Dependent {
        let purpose = interface.description().unwrap_or_default();
        let description = match interface.attachment().and_then(|attachment| attachment.instance_id()) {
            Some(instance) => format!("instance {instance}"),
            None => format!(
                "network interface {} ({purpose})",
                interface.network_interface_id().unwrap_or_default()
            ),
        };
        // The interfaces of a load balancer have no tags.
        let is_owned = purpose.starts_with(&format!("ELB net/{}", name_prefix(&self.site.cluster)))
            || OwnerTags::read(&self.site.cluster, from_ec2_tags(interface.tag_set())).is_some();
        Dependent { description, is_owned }
    }

    /// Describes the instance `id` unless it is one of the site's.
    pub(crate) async fn foreign_instance(&self, id: &str) -> Result<Option<Dependent>, Failure> {
        let is_owned = self.instances(Scope::All).await?.iter().any(|instance| instance.id == id);
        Ok((!is_owned).then(|| Dependent::foreign(format!("instance {id}"))))
    }
}
