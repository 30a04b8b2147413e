//! Subnets: public ones route to the internet gateway and may host a NAT gateway; private ones route to a NAT gateway.

pub(crate) mod nat;

mod cidr;

use aws_sdk_ec2::types::{AttributeBooleanValue, ResourceType, RouteTable, Subnet, SubnetState};
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_model::network::parse_cidr;
use castrum_provider::{Change, Egress, EnsureRequest, Failure, ObservedResource, SubnetSpec};

use crate::failure::{NOT_FOUND, SdkResult, invalid, not_listed, not_ready};
use crate::labels::{Tags, pending, with_state};
use crate::list::{OwnedObject, Scope, filter};
use crate::resources::network::{
    PUBLIC, VPC, choose_table, default_route, ensure_route, ensure_route_table, remove_table,
};
use crate::resources::subnet::nat::Gateways;
use crate::site::AwsProvider;
use crate::status::{StatusBuilder, change_of, split_duplicates};
use crate::wait::relist_while;

pub(crate) const SUBNET: &str = "subnet";
const TABLE: &str = "route-table";
/// The state tag begins with `DIRECT` for a public subnet, and with `THROUGH` for one behind NAT.
const DIRECT: &str = "direct";
const THROUGH: &str = "through";
/// The state tag suffix of a subnet that hosts a NAT gateway.
const GATEWAY: &str = "+gateway";

/// The AWS objects that make up a subnet.
#[derive(Debug, Default)]
pub(crate) struct Parts {
    pub(crate) subnets: Vec<OwnedObject<Subnet>>,
    pub(crate) tables: Vec<OwnedObject<RouteTable>>,
    pub(crate) gateways: Gateways,
}

pub(crate) async fn parts(aws: &AwsProvider, path: &ResourcePath) -> Result<Parts, Failure> {
    let scope = Scope::One(path);
    let (subnets, tables, gateways) =
        tokio::try_join!(aws.subnets(scope), aws.route_tables(scope), aws.nat_gateways(scope))?;
    Ok(Parts { subnets, tables, gateways: nat::live(gateways) })
}

fn state(spec: &SubnetSpec) -> String {
    let egress = if spec.egress == Egress::Direct { DIRECT } else { THROUGH };
    format!("{egress}{}", if spec.gateway.is_some() { GATEWAY } else { "" })
}

fn used(subnet: &Subnet) -> bool {
    // AWS reserves five addresses per subnet. If more are taken, something uses the subnet.
    subnet.available_ip_address_count().is_some_and(|left| {
        let size = subnet.cidr_block().and_then(parse_cidr).map(|range| 1_i64 << (32 - range.prefix_len()));
        size.is_some_and(|size| i64::from(left) + 5 < size)
    })
}

/// The route table in `tables` that is associated with the subnet.
fn table_of<'a>(subnet: &str, tables: &'a [OwnedObject<RouteTable>]) -> Option<&'a OwnedObject<RouteTable>> {
    let is_associated = |table: &&OwnedObject<RouteTable>| {
        table.inner.associations().iter().any(|link| link.subnet_id() == Some(subnet))
    };
    tables.iter().find(is_associated)
}

/// The status of a subnet. It names every part that [`ensure`] will delete. `tables` are all route tables of the site.
pub(crate) fn status_of(
    aws: &AwsProvider,
    path: &ResourcePath,
    parts: &Parts,
    tables: &[OwnedObject<RouteTable>],
) -> Option<ObservedResource> {
    let (table, other_tables) = choose_table(parts.tables.clone());
    let (Some(subnet), others) = split_duplicates(parts.subnets.clone(), used) else {
        let left = parts.gateways.first().map(|gateway| (&gateway.id, "gateway"));
        let (id, kind) = left.or(table.as_ref().map(|table| (&table.id, "route table")))?;
        let mut status = StatusBuilder::remnant(path, id, kind);
        status.duplicates(&other_tables);
        nat::note_surplus(&parts.gateways, &mut status);
        return Some(status.build());
    };
    aws.cache_id(path, SUBNET, &subnet.id);
    let mut status = StatusBuilder::new(aws, &subnet);
    status.duplicates(&others);
    status.duplicates(&other_tables);
    status.require(subnet.inner.state() != Some(&SubnetState::Pending), "it is being created");
    let state = subnet.label.state.as_deref().unwrap_or_default();
    let direct = state.starts_with(DIRECT);
    let public = subnet.inner.map_public_ip_on_launch() == Some(true);
    match (direct, public) {
        (true, false) => status.add_problem("it no longer assigns public addresses"),
        (false, true) => status.add_problem("it assigns public addresses, although it is declared private"),
        _ => {}
    }
    match table_of(&subnet.id, tables) {
        None => status.add_problem("it is not associated with any route table of this cluster"),
        Some(table) if (table.label.path.kind == ResourceKind::Network) != direct => {
            status.add_problem("its outbound route differs from the declared one");
        }
        Some(table) => {
            let active = default_route(&table.inner).is_some_and(|(_, active)| active);
            status.require(active, "its default route is missing or inactive");
        }
    }
    if direct && let Some(table) = table {
        status.surplus("route table", &table.id);
    }
    if state.ends_with(GATEWAY) {
        nat::status_of(aws, path, &subnet.id, &parts.gateways, &mut status);
    } else {
        nat::note_surplus(&parts.gateways, &mut status);
    }
    Some(status.build())
}

/// Creates the subnet if needed, and reconciles its public addressing, NAT gateway and outbound route.
pub(crate) async fn ensure(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &SubnetSpec,
) -> Result<Change, Failure> {
    let network = aws.path(ResourceKind::Network, &spec.network);
    let vpc = aws.resolve(&network, VPC).await?;
    let before = parts(aws, &request.path).await?;
    let created = before.subnets.is_empty();
    let tags = with_state(aws.tags(request, SUBNET), &state(spec));
    let subnet = ensure_subnet(aws, request, spec, before, &vpc, &tags).await?;
    let mut changed = ensure_addresses(aws, &subnet, spec.egress == Egress::Direct).await?;
    changed |= nat::ensure(aws, request, &subnet.id, spec.gateway.as_deref()).await?;
    changed |= ensure_egress(aws, request, spec, &vpc, &subnet.id).await?;
    changed |= aws.retag(&subnet.id, &subnet.label, &tags).await?;
    Ok(change_of(created, changed))
}

async fn ensure_subnet(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &SubnetSpec,
    before: Parts,
    vpc: &str,
    tags: &Tags,
) -> Result<OwnedObject<Subnet>, Failure> {
    let path = &request.path;
    let mut listed = before.subnets;
    if listed.is_empty() {
        aws.require_not_recently_created(path, SUBNET)?;
        let cidr = free_block(aws, path, vpc).await?;
        let call = aws.ec2.create_subnet().vpc_id(vpc).availability_zone(&spec.zone).cidr_block(cidr);
        let response = call.tag_specifications(pending(ResourceType::Subnet, tags)).send().await;
        let response = response.classify("CreateSubnet")?;
        aws.record_created(path, SUBNET, response.subnet().and_then(Subnet::subnet_id).unwrap_or_default());
        listed = relist_while(aws, Vec::is_empty, || aws.subnets(Scope::One(path))).await?;
    }
    let (primary, duplicates) = split_duplicates(listed, used);
    let subnet = primary.ok_or_else(|| not_listed("subnet", path))?;
    for other in duplicates {
        let call = aws.ec2.delete_subnet().subnet_id(&other.id);
        call.send().await.tolerate("DeleteSubnet", NOT_FOUND)?;
    }
    if subnet.inner.vpc_id() != Some(vpc) {
        return Err(not_ready(format!("`{path}` ({}) is not in the VPC of its network", subnet.id)));
    }
    match subnet.inner.availability_zone() {
        Some(zone) if zone != spec.zone => {
            let text = format!("`{path}` is in the zone {zone}, and cannot move to {}", spec.zone);
            Err(invalid(text).with_hint("restore the site's previous `zones`, and add new zones at the end"))
        }
        _ => Ok(subnet),
    }
}

/// The first CIDR range for a new subnet that no subnet in the VPC overlaps. Fails if there is none.
async fn free_block(aws: &AwsProvider, path: &ResourcePath, vpc: &str) -> Result<String, Failure> {
    let (vpcs, subnets) = (aws.ec2.describe_vpcs().vpc_ids(vpc), aws.ec2.describe_subnets());
    let vpcs = vpcs.send().await.classify("DescribeVpcs")?;
    let range = vpcs.vpcs().first().and_then(|vpc| parse_cidr(vpc.cidr_block()?));
    let subnets = subnets.filters(filter("vpc-id", vpc)).into_paginator().items().send().try_collect().await;
    let subnets = subnets.classify("DescribeSubnets")?;
    let taken: Vec<_> = subnets.iter().filter_map(|subnet| parse_cidr(subnet.cidr_block()?)).collect();
    let range = range.ok_or_else(|| not_listed("VPC", path))?;
    cidr::first_free(range, &taken).map(|range| range.to_string()).ok_or_else(|| {
        let text = format!("the network has no free address range for `{path}`");
        invalid(text).with_hint("set a larger `cidr` for the site, or fewer `zones`")
    })
}

async fn ensure_addresses(
    aws: &AwsProvider,
    subnet: &OwnedObject<Subnet>,
    public: bool,
) -> Result<bool, Failure> {
    if subnet.inner.map_public_ip_on_launch() == Some(public) {
        return Ok(false);
    }
    let value = AttributeBooleanValue::builder().value(public).build();
    let call = aws.ec2.modify_subnet_attribute().subnet_id(&subnet.id).map_public_ip_on_launch(value);
    call.send().await.classify("ModifySubnetAttribute")?;
    Ok(true)
}

/// Reconciles the subnet's outbound route. Returns whether anything changed.
async fn ensure_egress(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &SubnetSpec,
    vpc: &str,
    subnet: &str,
) -> Result<bool, Failure> {
    let (table, mut changed) = match &spec.egress {
        Egress::Direct => {
            let network = aws.path(ResourceKind::Network, &spec.network);
            (aws.resolve(&network, PUBLIC).await?, false)
        }
        Egress::Nat(name) => {
            let gateway = aws.path(ResourceKind::Subnet, name);
            let gateway = aws.resolve(&gateway, nat::GATEWAY).await?;
            let (table, created) = ensure_route_table(aws, request, vpc, TABLE).await?;
            let routed = ensure_route(aws, &table, &gateway).await?;
            let tagged = aws.retag(&table.id, &table.label, &aws.tags(request, TABLE)).await?;
            (table.id, created || routed || tagged)
        }
    };
    changed |= associate(aws, subnet, &table).await?;
    if spec.egress == Egress::Direct {
        for left in aws.route_tables(Scope::One(&request.path)).await? {
            remove_table(aws, &left).await?;
            changed = true;
        }
    }
    Ok(changed)
}

async fn associate(aws: &AwsProvider, subnet: &str, table: &str) -> Result<bool, Failure> {
    let call = aws.ec2.describe_route_tables().filters(filter("association.subnet-id", subnet));
    let found = call.send().await.classify("DescribeRouteTables")?;
    let associations = found.route_tables().iter().flat_map(RouteTable::associations);
    let mut own = associations.filter(|link| link.subnet_id() == Some(subnet));
    match own.find_map(|link| link.route_table_association_id().zip(link.route_table_id())) {
        Some((_, current)) if current == table => return Ok(false),
        Some((id, _)) => {
            let call = aws.ec2.replace_route_table_association().association_id(id).route_table_id(table);
            call.send().await.classify("ReplaceRouteTableAssociation")?;
        }
        None => {
            let call = aws.ec2.associate_route_table().subnet_id(subnet).route_table_id(table);
            call.send().await.classify("AssociateRouteTable")?;
        }
    }
    Ok(true)
}

/// Deletes the subnet with its NAT gateway and route table. Fails with `NotReady` while it has instances.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<bool, Failure> {
    let parts = parts(aws, path).await?;
    for subnet in &parts.subnets {
        aws.require_no_instance(path, filter("subnet-id", &subnet.id)).await?;
    }
    nat::remove(aws, &parts.gateways).await?;
    for table in &parts.tables {
        remove_table(aws, table).await?;
    }
    for subnet in &parts.subnets {
        // Deleting the subnet also removes its association with the network's route table.
        let call = aws.ec2.delete_subnet().subnet_id(&subnet.id);
        call.send().await.tolerate("DeleteSubnet", NOT_FOUND)?;
        aws.mark_deleted(&subnet.id);
    }
    Ok(!(parts.subnets.is_empty() && parts.tables.is_empty() && parts.gateways.is_empty()))
}
