//! Lists the AWS objects that have the cluster's tags, for the whole site or for one resource.

use aws_sdk_ec2::types::{
    Address, Filter, Instance, InstanceState, InstanceStateName, InternetGateway, KeyPairInfo, NatGateway,
    PlacementGroup, RouteTable, SecurityGroup, Subnet, Tag, Volume, Vpc,
};
use castrum_model::names::ResourcePath;
use castrum_provider::{CLUSTER_LABEL, Failure, RESOURCE_LABEL};

use crate::failure::{SdkResult, not_ready};
use crate::labels::OwnerTags;
use crate::site::AwsProvider;

/// The part name of a machine's instance, used in its tags and its client token.
pub(crate) const INSTANCE: &str = "instance";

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

/// The resources that a listing covers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// All of the cluster's resources at this site.
    All,
    One(&'a ResourcePath),
}

impl Scope<'_> {
    pub(crate) fn includes(self, aws: &AwsProvider, path: &ResourcePath) -> bool {
        match self {
            Self::All => path.site == aws.site,
            Self::One(one) => path == one,
        }
    }
}

/// A filter on one value of one property.
pub(crate) fn filter(name: &str, value: &str) -> Filter {
    Filter::builder().name(name).values(value).build()
}

/// The objects that Castrum created, without copies that merely have the same tags.
fn owned<T>(
    aws: &AwsProvider,
    scope: Scope<'_>,
    objects: Vec<T>,
    tags_and_id: impl Fn(&T) -> (&[Tag], Option<&str>),
) -> Vec<OwnedObject<T>> {
    let mut parts = labelled(aws, scope, objects, tags_and_id);
    parts.retain(|part| part.label.belongs_to(&part.id));
    parts
}

/// The objects that have the cluster's tags, including copies.
fn labelled<T>(
    aws: &AwsProvider,
    scope: Scope<'_>,
    objects: Vec<T>,
    tags_and_id: impl Fn(&T) -> (&[Tag], Option<&str>),
) -> Vec<OwnedObject<T>> {
    let parse = |inner: T| {
        let (tags, id) = tags_and_id(&inner);
        let pairs = tags.iter().filter_map(|tag| Some((tag.key()?, tag.value()?)));
        // Verify the tags instead of trusting the server-side filter.
        let label = OwnerTags::read(&aws.cluster, pairs).filter(|label| scope.includes(aws, &label.path))?;
        let id = id.filter(|id| !id.is_empty() && !aws.cache().deleted_ids.contains(*id))?.to_owned();
        Some(OwnedObject { label, id, inner })
    };
    let mut parts: Vec<_> = objects.into_iter().filter_map(parse).collect();
    parts.sort_by(|one, other| one.id.cmp(&other.id));
    parts
}

macro_rules! paged {
    ($($list:ident, $call:ident, $operation:literal, $type:ty, $id:ident;)*) => {
        impl AwsProvider {
            $(
                #[doc = concat!("The cluster's objects that ", $operation, " returns.")]
                pub(crate) async fn $list(&self, scope: Scope<'_>) -> Listing<$type> {
                    let call = self.ec2.$call().set_filters(Some(self.filters(scope)));
                    let found = call.into_paginator().items().send().try_collect().await.classify($operation)?;
                    Ok(owned(self, scope, found, |object| (object.tags(), object.$id())))
                }
            )*
        }
    };
}

paged! {
    vpcs, describe_vpcs, "DescribeVpcs", Vpc, vpc_id;
    internet_gateways, describe_internet_gateways, "DescribeInternetGateways", InternetGateway, internet_gateway_id;
    route_tables, describe_route_tables, "DescribeRouteTables", RouteTable, route_table_id;
    subnets, describe_subnets, "DescribeSubnets", Subnet, subnet_id;
    groups, describe_security_groups, "DescribeSecurityGroups", SecurityGroup, group_id;
    tagged_volumes, describe_volumes, "DescribeVolumes", Volume, volume_id;
}

impl AwsProvider {
    fn filters(&self, scope: Scope<'_>) -> Vec<Filter> {
        let mut filters = vec![filter(&format!("tag:{CLUSTER_LABEL}"), self.cluster.as_str())];
        if let Scope::One(path) = scope {
            filters.push(filter(&format!("tag:{RESOURCE_LABEL}"), &path.to_string()));
        }
        filters
    }

    /// Data volumes. Castrum creates them empty, so one with a source is a copy even if its ID tag is still pending.
    pub(crate) async fn volumes(&self, scope: Scope<'_>) -> Listing<Volume> {
        let has_source = |item: &Volume| {
            [item.snapshot_id(), item.source_volume_id()].iter().flatten().any(|id| !id.is_empty())
        };
        let mut volumes = self.tagged_volumes(scope).await?;
        volumes.retain(|volume| !(volume.label.is_pending() && has_source(&volume.inner)));
        Ok(volumes)
    }

    /// NAT gateways, including deleted ones, which AWS lists for about an hour.
    pub(crate) async fn nat_gateways(&self, scope: Scope<'_>) -> Listing<NatGateway> {
        let call = self.ec2.describe_nat_gateways().set_filter(Some(self.filters(scope)));
        let found =
            call.into_paginator().items().send().try_collect().await.classify("DescribeNatGateways")?;
        Ok(owned(self, scope, found, |item| (item.tags(), item.nat_gateway_id())))
    }

    /// Instances, including terminated ones, which AWS lists for about an hour.
    pub(crate) async fn instances(&self, scope: Scope<'_>) -> Listing<Instance> {
        let mut found = self.describe_instances(self.filters(scope)).await?;
        for instance in &mut found {
            // Override a stale state. Keep the instance listed, so that its idempotency token is not reused.
            if instance.instance_id().is_some_and(|id| self.cache().terminated.contains(id)) {
                instance.state = Some(InstanceState::builder().name(InstanceStateName::Terminated).build());
            }
        }
        let mut instances = owned(self, scope, found, |item| (item.tags(), item.instance_id()));
        // While the ID tag is pending, only the launch's idempotency token tells our instance from a clone.
        let has_our_token = |item: &Instance| {
            item.client_token().is_some_and(|token| token.contains(&format!("-{INSTANCE}-")))
        };
        instances.retain(|instance| !instance.label.is_pending() || has_our_token(&instance.inner));
        Ok(instances)
    }

    /// Fails with `NotReady` ("`path` is in use") if any owner's running or stopped instance matches.
    pub(crate) async fn require_no_instance(
        &self,
        path: &ResourcePath,
        condition: Filter,
    ) -> Result<(), Failure> {
        let states = ["pending", "running", "stopping", "stopped"].map(str::to_owned).to_vec();
        let is_live = Filter::builder().name("instance-state-name").set_values(Some(states)).build();
        let found = self.describe_instances(vec![condition, is_live]).await?;
        let user = found.into_iter().find_map(|instance| instance.instance_id);
        user.map_or(Ok(()), |id| Err(not_ready(format!("`{path}` is in use by instance {id}"))))
    }

    async fn describe_instances(&self, filters: Vec<Filter>) -> Result<Vec<Instance>, Failure> {
        let call = self.ec2.describe_instances().set_filters(Some(filters));
        let found = call.into_paginator().items().send().try_collect().await.classify("DescribeInstances")?;
        Ok(found.into_iter().flat_map(|reservation| reservation.instances.unwrap_or_default()).collect())
    }

    pub(crate) async fn addresses(&self, scope: Scope<'_>) -> Listing<Address> {
        let call = self.ec2.describe_addresses().set_filters(Some(self.filters(scope)));
        let found = call.send().await.classify("DescribeAddresses")?;
        let found = found.addresses.unwrap_or_default();
        Ok(owned(self, scope, found, |item| (item.tags(), item.allocation_id())))
    }

    pub(crate) async fn keys(&self, scope: Scope<'_>) -> Listing<KeyPairInfo> {
        let call = self.ec2.describe_key_pairs().set_filters(Some(self.filters(scope)));
        let found = call.include_public_key(true).send().await.classify("DescribeKeyPairs")?;
        let found = found.key_pairs.unwrap_or_default();
        let mut keys = labelled(self, scope, found, |item| (item.tags(), item.key_pair_id()));
        // Drop copies: names are unique in a region, so a copy has a different name.
        keys.retain(|key| key.inner.key_name() == Some(&self.name(&key.label.path)));
        Ok(keys)
    }

    /// Placement groups that are not being deleted.
    pub(crate) async fn placements(&self, scope: Scope<'_>) -> Listing<PlacementGroup> {
        let call = self.ec2.describe_placement_groups().set_filters(Some(self.filters(scope)));
        let found = call.send().await.classify("DescribePlacementGroups")?;
        let mut found = found.placement_groups.unwrap_or_default();
        found.retain(|group| group.state().is_none_or(|state| !state.as_str().starts_with("delet")));
        // Instances refer to a placement group by name, so the name serves as its id.
        let mut groups = labelled(self, scope, found, |item| (item.tags(), item.group_name()));
        // Drop copies: names are unique in a region, so a copy has a different name.
        groups.retain(|group| group.id == self.name(&group.label.path));
        Ok(groups)
    }
}
