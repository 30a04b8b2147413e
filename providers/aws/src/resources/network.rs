//! Networks: a VPC with an internet gateway and a public route table.

use aws_sdk_ec2::types::{
    AttributeBooleanValue, InternetGateway, ResourceType, RouteState, RouteTable, Vpc, VpcAttributeName,
    VpcState,
};
use castrum_model::names::{ClusterId, ResourcePath};
use castrum_provider::{Change, EnsureRequest, Failure, NetworkSpec, ObservedResource};

use crate::failure::{NOT_FOUND, SdkResult, TOKEN_MISMATCH, invalid, not_listed, not_ready};
use crate::labels::pending;
use crate::list::{OwnedObject, Scope, filter};
use crate::site::{AwsProvider, MAX_TOKEN_ATTEMPTS};
use crate::status::{StatusBuilder, change_of, split_duplicates};
use crate::wait::relist_while;

pub(crate) const VPC: &str = "vpc";
pub(crate) const PUBLIC: &str = "public-route-table";
const GATEWAY: &str = "internet-gateway";
/// The range of all IPv4 addresses.
pub(crate) const ANY_IPV4: &str = "0.0.0.0/0";

/// The AWS objects that make up a network.
#[derive(Debug, Default)]
pub(crate) struct Parts {
    pub(crate) vpcs: Vec<OwnedObject<Vpc>>,
    pub(crate) gateways: Vec<OwnedObject<InternetGateway>>,
    pub(crate) tables: Vec<OwnedObject<RouteTable>>,
}

/// The default range of a network without `cidr`. The second octet is derived from the cluster id.
pub(crate) fn default_cidr(cluster: &ClusterId) -> String {
    let number = u8::from_str_radix(&cluster.as_str()[..2], 16).unwrap_or_default();
    format!("10.{number}.0.0/16")
}

pub(crate) async fn parts(aws: &AwsProvider, path: &ResourcePath) -> Result<Parts, Failure> {
    let scope = Scope::One(path);
    let (vpcs, gateways, tables) =
        tokio::try_join!(aws.vpcs(scope), aws.internet_gateways(scope), aws.route_tables(scope))?;
    Ok(Parts { vpcs, gateways, tables })
}

fn attached(gateway: &InternetGateway) -> Option<&str> {
    gateway.attachments().iter().find_map(|attachment| attachment.vpc_id())
}

/// The target of the table's default route, and whether the route is active (not a blackhole).
pub(crate) fn default_route(table: &RouteTable) -> Option<(&str, bool)> {
    let route = table.routes().iter().find(|route| route.destination_cidr_block() == Some(ANY_IPV4))?;
    let target = route.gateway_id().or(route.nat_gateway_id()).unwrap_or_default();
    Some((target, route.state() != Some(&RouteState::Blackhole)))
}

/// Splits VPCs into the one to keep, preferably one with an attached gateway, and its duplicates.
fn choose(parts: &Parts) -> (Option<OwnedObject<Vpc>>, Vec<OwnedObject<Vpc>>) {
    let used = |vpc: &Vpc| parts.gateways.iter().any(|gateway| attached(&gateway.inner) == vpc.vpc_id());
    split_duplicates(parts.vpcs.clone(), used)
}

/// Splits route tables into the one to keep and its duplicates.
pub(crate) fn choose_table(
    tables: Vec<OwnedObject<RouteTable>>,
) -> (Option<OwnedObject<RouteTable>>, Vec<OwnedObject<RouteTable>>) {
    split_duplicates(tables, |table| !table.associations().is_empty())
}

/// The status of a network. It names every duplicate that [`ensure`] will delete.
pub(crate) fn status_of(aws: &AwsProvider, path: &ResourcePath, parts: &Parts) -> Option<ObservedResource> {
    let (vpc, other_vpcs) = choose(parts);
    let is_attached =
        |gateway: &InternetGateway| vpc.as_ref().is_some_and(|vpc| attached(gateway) == Some(&vpc.id));
    let (gateway, other_gateways) = split_duplicates(parts.gateways.clone(), is_attached);
    let (table, other_tables) = choose_table(parts.tables.clone());
    let mut status = match (&vpc, &gateway, &table) {
        (Some(vpc), ..) => StatusBuilder::new(aws, vpc),
        (None, Some(gateway), _) => StatusBuilder::remnant(path, &gateway.id, "internet gateway"),
        (None, None, Some(table)) => StatusBuilder::remnant(path, &table.id, "route table"),
        (None, None, None) => return None,
    };
    status.duplicates(&other_vpcs);
    status.duplicates(&other_gateways);
    status.duplicates(&other_tables);
    let Some(vpc) = &vpc else { return Some(status.build()) };
    aws.cache_id(path, VPC, &vpc.id);
    status.require(vpc.inner.state() != Some(&VpcState::Pending), "it is being created");
    let gateway = gateway.filter(|gateway| is_attached(&gateway.inner));
    status.require(gateway.is_some(), "its internet gateway is missing");
    if let Some(table) = table.filter(|table| table.inner.vpc_id() == Some(&vpc.id)) {
        aws.cache_id(path, PUBLIC, &table.id);
        let routed = gateway.is_some_and(|gateway| default_route(&table.inner) == Some((&gateway.id, true)));
        status.require(routed, "its route table has no route to its internet gateway");
    } else {
        status.add_problem("its route table is missing");
    }
    Some(status.build())
}

/// Creates whichever of the VPC, internet gateway and public route table is missing, and deletes duplicates.
pub(crate) async fn ensure(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &NetworkSpec,
) -> Result<Change, Failure> {
    let before = parts(aws, &request.path).await?;
    let vpc = ensure_vpc(aws, request, spec, &before).await?;
    let mut changed = ensure_dns_hostnames(aws, &vpc.id).await?;
    let gateway = ensure_gateway(aws, request, &vpc.id, &mut changed).await?;
    let (table, created) = ensure_route_table(aws, request, &vpc.id, PUBLIC).await?;
    changed |= created;
    changed |= ensure_route(aws, &table, &gateway.id).await?;
    // Tag the VPC last: its tag marks the whole network as up to date, so any work that came after it would
    // not be resumed after an interruption.
    for (id, label, part) in [
        (&gateway.id, &gateway.label, GATEWAY),
        (&table.id, &table.label, PUBLIC),
        (&vpc.id, &vpc.label, VPC),
    ] {
        changed |= aws.retag(id, label, &aws.tags(request, part)).await?;
    }
    Ok(change_of(before.vpcs.is_empty(), changed))
}

async fn ensure_vpc(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &NetworkSpec,
    before: &Parts,
) -> Result<OwnedObject<Vpc>, Failure> {
    let path = &request.path;
    let cidr = spec.cidr.clone().unwrap_or_else(|| default_cidr(&aws.cluster));
    let (mut primary, mut duplicates) = choose(before);
    if primary.is_none() {
        aws.require_not_recently_created(path, VPC)?;
        let tags = pending(ResourceType::Vpc, &aws.tags(request, VPC));
        let response = aws.ec2.create_vpc().cidr_block(&cidr).tag_specifications(tags).send().await;
        let response = response.classify("CreateVpc")?;
        aws.record_created(path, VPC, response.vpc().and_then(Vpc::vpc_id).unwrap_or_default());
        // List again, because a concurrent call may have created one too.
        let is_missing = |parts: &Parts| parts.vpcs.is_empty();
        (primary, duplicates) = choose(&relist_while(aws, is_missing, || parts(aws, path)).await?);
    }
    let vpc = primary.ok_or_else(|| not_listed("VPC", path))?;
    for other in duplicates {
        aws.ec2.delete_vpc().vpc_id(&other.id).send().await.tolerate("DeleteVpc", NOT_FOUND)?;
    }
    let current = vpc.inner.cidr_block().unwrap_or("?");
    if current != cidr {
        let text = format!("cannot change the range of `{path}` from {current} to {cidr}");
        let hint = "restore the site's previous `cidr`, or destroy the cluster first";
        return Err(invalid(text).with_hint(hint));
    }
    Ok(vpc)
}

/// Enables DNS hostnames in the VPC. Returns `false` if they were enabled already.
async fn ensure_dns_hostnames(aws: &AwsProvider, vpc: &str) -> Result<bool, Failure> {
    let attribute =
        aws.ec2.describe_vpc_attribute().vpc_id(vpc).attribute(VpcAttributeName::EnableDnsHostnames);
    let attribute = attribute.send().await.classify("DescribeVpcAttribute")?;
    if attribute.enable_dns_hostnames().and_then(AttributeBooleanValue::value) == Some(true) {
        return Ok(false);
    }
    let on = AttributeBooleanValue::builder().value(true).build();
    let call = aws.ec2.modify_vpc_attribute().vpc_id(vpc).enable_dns_hostnames(on);
    call.send().await.classify("ModifyVpcAttribute")?;
    Ok(true)
}

async fn ensure_gateway(
    aws: &AwsProvider,
    request: &EnsureRequest,
    vpc: &str,
    changed: &mut bool,
) -> Result<OwnedObject<InternetGateway>, Failure> {
    let path = &request.path;
    let mut listed = aws.internet_gateways(Scope::One(path)).await?;
    if listed.is_empty() {
        aws.require_not_recently_created(path, GATEWAY)?;
        let tags = pending(ResourceType::InternetGateway, &aws.tags(request, GATEWAY));
        let response = aws.ec2.create_internet_gateway().tag_specifications(tags).send().await;
        let response = response.classify("CreateInternetGateway")?;
        let id =
            response.internet_gateway().and_then(InternetGateway::internet_gateway_id).unwrap_or_default();
        aws.record_created(path, GATEWAY, id);
        *changed = true;
        listed = relist_while(aws, Vec::is_empty, || aws.internet_gateways(Scope::One(path))).await?;
    }
    let (primary, duplicates) = split_duplicates(listed, |gateway| attached(gateway) == Some(vpc));
    let gateway = primary.ok_or_else(|| not_listed("internet gateway", path))?;
    for other in duplicates {
        remove_gateway(aws, &other).await?;
    }
    if attached(&gateway.inner) != Some(vpc) {
        if let Some(elsewhere) = attached(&gateway.inner) {
            detach(aws, &gateway.id, elsewhere).await?;
        }
        let call = aws.ec2.attach_internet_gateway().internet_gateway_id(&gateway.id).vpc_id(vpc);
        call.send().await.tolerate("AttachInternetGateway", &["Resource.AlreadyAssociated"])?;
        *changed = true;
    }
    Ok(gateway)
}

async fn detach(aws: &AwsProvider, gateway: &str, vpc: &str) -> Result<(), Failure> {
    let call = aws.ec2.detach_internet_gateway().internet_gateway_id(gateway).vpc_id(vpc);
    call.send()
        .await
        .tolerate("DetachInternetGateway", &[NOT_FOUND, &["Gateway.NotAttached"]].concat())
        .map(drop)
}

async fn remove_gateway(aws: &AwsProvider, gateway: &OwnedObject<InternetGateway>) -> Result<(), Failure> {
    if let Some(vpc) = attached(&gateway.inner) {
        detach(aws, &gateway.id, vpc).await?;
    }
    let call = aws.ec2.delete_internet_gateway().internet_gateway_id(&gateway.id);
    call.send().await.tolerate("DeleteInternetGateway", NOT_FOUND)?;
    aws.mark_deleted(&gateway.id);
    Ok(())
}

/// Finds or creates a resource's route table. Also returns whether the table was created.
pub(crate) async fn ensure_route_table(
    aws: &AwsProvider,
    request: &EnsureRequest,
    vpc: &str,
    part: &'static str,
) -> Result<(OwnedObject<RouteTable>, bool), Failure> {
    let path = &request.path;
    let list = || aws.route_tables(Scope::One(path));
    let mut listed = list().await?;
    let created = listed.is_empty();
    // Try idempotency tokens in turn: one that was used in another VPC or for a deleted table is spent.
    for attempt in 0..MAX_TOKEN_ATTEMPTS {
        if !listed.is_empty() {
            break;
        }
        let tags = pending(ResourceType::RouteTable, &aws.tags(request, part));
        let call = aws.ec2.create_route_table().vpc_id(vpc).tag_specifications(tags);
        let call = call.client_token(aws.token(request, part, attempt));
        if call.send().await.tolerate("CreateRouteTable", TOKEN_MISMATCH)?.is_some() {
            listed = relist_while(aws, Vec::is_empty, list).await?;
        }
    }
    let (primary, duplicates) = choose_table(listed);
    let table = primary.ok_or_else(|| not_listed("route table", path))?;
    aws.cache_id(path, part, &table.id);
    for other in duplicates {
        remove_table(aws, &other).await?;
    }
    Ok((table, created))
}

/// Disassociates a route table from its subnets and deletes it.
pub(crate) async fn remove_table(aws: &AwsProvider, table: &OwnedObject<RouteTable>) -> Result<(), Failure> {
    for association in table.inner.associations().iter().filter(|link| link.main() != Some(true)) {
        let Some(id) = association.route_table_association_id() else { continue };
        let call = aws.ec2.disassociate_route_table().association_id(id);
        call.send().await.tolerate("DisassociateRouteTable", NOT_FOUND)?;
    }
    let call = aws.ec2.delete_route_table().route_table_id(&table.id);
    call.send().await.tolerate("DeleteRouteTable", NOT_FOUND)?;
    aws.mark_deleted(&table.id);
    Ok(())
}

/// Points the default route at an internet or NAT gateway. Returns whether the route changed.
pub(crate) async fn ensure_route(
    aws: &AwsProvider,
    table: &OwnedObject<RouteTable>,
    to: &str,
) -> Result<bool, Failure> {
    let nat = to.starts_with("nat-").then(|| to.to_owned());
    let internet = nat.is_none().then(|| to.to_owned());
    match default_route(&table.inner) {
        Some((current, true)) if current == to => return Ok(false),
        Some(_) => {
            let call = aws.ec2.replace_route().route_table_id(&table.id).destination_cidr_block(ANY_IPV4);
            let call = call.set_gateway_id(internet).set_nat_gateway_id(nat);
            call.send().await.classify("ReplaceRoute")?;
        }
        None => {
            let call = aws.ec2.create_route().route_table_id(&table.id).destination_cidr_block(ANY_IPV4);
            let call = call.set_gateway_id(internet).set_nat_gateway_id(nat);
            call.send().await.tolerate("CreateRoute", &["RouteAlreadyExists"])?;
        }
    }
    Ok(true)
}

/// Deletes the network. Fails with `NotReady` while it has instances or subnets.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<bool, Failure> {
    let parts = parts(aws, path).await?;

    for vpc in &parts.vpcs {
        aws.require_no_instance(path, filter("vpc-id", &vpc.id)).await?;
        let call = aws.ec2.describe_subnets().filters(filter("vpc-id", &vpc.id));
        let subnets = call.send().await.classify("DescribeSubnets")?;
        if let Some(subnet) = subnets.subnets().first().and_then(|subnet| subnet.subnet_id()) {
            return Err(not_ready(format!("`{path}` is in use by subnet {subnet}")));
        }
    }
    for table in &parts.tables {
        remove_table(aws, table).await?;
    }
    for gateway in &parts.gateways {
        remove_gateway(aws, gateway).await?;
    }
    for vpc in &parts.vpcs {
        aws.ec2.delete_vpc().vpc_id(&vpc.id).send().await.tolerate("DeleteVpc", NOT_FOUND)?;
        aws.mark_deleted(&vpc.id);
    }
    Ok(!(parts.vpcs.is_empty() && parts.gateways.is_empty() && parts.tables.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_cidr_is_derived_from_the_cluster_id() {
        assert_eq!(default_cidr(&ClusterId::from_bytes([7; 6])), "10.7.0.0/16");
        assert_eq!(default_cidr(&ClusterId::from_bytes([255, 0, 0, 0, 0, 0])), "10.255.0.0/16");
    }
}
