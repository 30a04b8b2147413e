//! Networks: a VPC with an internet gateway and a public route table.

use aws_sdk_ec2::types::{
    AttributeBooleanValue, InternetGateway, ResourceType, RouteState, RouteTable, Vpc, VpcAttributeName,
    VpcState,
};
use castrum_model::names::{ClusterId, ResourcePath};
use castrum_provider::{Change, EnsureRequest, Failure, NetworkSpec, ObservedResource, RemoveOutcome};

use crate::failure::{api_error, ignore_not_found, invalid, not_ready};
use crate::labels::pending;
use crate::list::{OwnedObject, Scope, filter};
use crate::site::{AwsProvider, MAX_TOKEN_ATTEMPTS};
use crate::status::{StatusBuilder, split_duplicates};
use crate::wait::{Backoff, until_ready};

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

async fn parts(aws: &AwsProvider, path: &ResourcePath) -> Result<Parts, Failure> {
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
    let mut found = match (&vpc, &gateway, &table) {
        (Some(vpc), ..) => StatusBuilder::new(aws, vpc),
        (None, Some(gateway), _) => StatusBuilder::remnant(path, &gateway.id, "internet gateway"),
        (None, None, Some(table)) => StatusBuilder::remnant(path, &table.id, "route table"),
        (None, None, None) => return None,
    };
    found.duplicates(&other_vpcs);
    found.duplicates(&other_gateways);
    found.duplicates(&other_tables);
    let Some(vpc) = &vpc else { return Some(found.build()) };
    aws.cache_id(path, VPC, &vpc.id);
    found.require(vpc.inner.state() != Some(&VpcState::Pending), "it is being created");
    let gateway = gateway.filter(|gateway| is_attached(&gateway.inner));
    found.require(gateway.is_some(), "its internet gateway is missing");
    if let Some(table) = table.filter(|table| table.inner.vpc_id() == Some(&vpc.id)) {
        aws.cache_id(path, PUBLIC, &table.id);
        let routed = gateway.is_some_and(|gateway| default_route(&table.inner) == Some((&gateway.id, true)));
        found.require(routed, "its route table has no route to its internet gateway");
    } else {
        found.add_problem("its route table is missing");
    }
    Some(found.build())
}

/// Reads the current state of the network.
pub(crate) async fn observe(
    aws: &AwsProvider,
    path: &ResourcePath,
) -> Result<Option<ObservedResource>, Failure> {
    Ok(status_of(aws, path, &parts(aws, path).await?))
}

/// Creates the network or its missing parts.
pub(crate) async fn ensure(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &NetworkSpec,
) -> Result<(Change, ObservedResource), Failure> {
    let before = parts(aws, &request.path).await?;
    let mut change = if before.vpcs.is_empty() { Change::Created } else { Change::Unchanged };
    let vpc = ensure_vpc(aws, request, spec, &before).await?;
    let mut changed = ensure_dns_hostnames(aws, &vpc.id).await?;
    let gateway = ensure_gateway(aws, request, &vpc.id, &mut changed).await?;
    let (table, created) = ensure_route_table(aws, request, &vpc.id, PUBLIC).await?;
    changed |= created;
    changed |= ensure_route(aws, &table, &gateway.id).await?;
    // Tag the VPC last: its tag marks the whole network as up to date, so an interruption after it would
    // never be repaired.
    for (id, label, part) in [
        (&gateway.id, &gateway.label, GATEWAY),
        (&table.id, &table.label, PUBLIC),
        (&vpc.id, &vpc.label, VPC),
    ] {
        changed |= aws.retag(id, label, &aws.tags(request, part)).await?;
    }
    if changed && change == Change::Unchanged {
        change = Change::Changed;
    }
    Ok((change, until_ready(&request.path, || observe(aws, &request.path)).await?))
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
        let response = response.map_err(api_error("CreateVpc"))?;
        aws.record_created(path, VPC, response.vpc().and_then(Vpc::vpc_id).unwrap_or_default());
        // List again, because a concurrent call may have created one too.
        let mut backoff = Backoff::new();
        loop {
            (primary, duplicates) = choose(&parts(aws, path).await?);
            if primary.is_some() || !backoff.wait_for_listing(aws).await {
                break;
            }
        }
    }
    let vpc = primary.ok_or_else(|| not_ready(format!("the VPC of `{path}` is not yet listed by AWS")))?;
    for other in duplicates {
        let deleted = aws.ec2.delete_vpc().vpc_id(&other.id).send().await.map_err(api_error("DeleteVpc"));
        ignore_not_found(deleted.map(drop))?;
    }
    if vpc.inner.cidr_block() != Some(&cidr) {
        let text = format!(
            "cannot change the range of `{path}` from {} to {cidr}",
            vpc.inner.cidr_block().unwrap_or("?")
        );
        return Err(
            invalid(text).with_hint("restore the site's previous `cidr`, or destroy the cluster first")
        );
    }
    Ok(vpc)
}

/// Enables DNS hostnames in the VPC.
async fn ensure_dns_hostnames(aws: &AwsProvider, vpc: &str) -> Result<bool, Failure> {
    let attribute =
        aws.ec2.describe_vpc_attribute().vpc_id(vpc).attribute(VpcAttributeName::EnableDnsHostnames);
    let attribute = attribute.send().await.map_err(api_error("DescribeVpcAttribute"))?;
    if attribute.enable_dns_hostnames().and_then(AttributeBooleanValue::value) == Some(true) {
        return Ok(false);
    }
    let on = AttributeBooleanValue::builder().value(true).build();
    let call = aws.ec2.modify_vpc_attribute().vpc_id(vpc).enable_dns_hostnames(on);
    call.send().await.map_err(api_error("ModifyVpcAttribute"))?;
    Ok(true)
}

async fn ensure_gateway(
    aws: &AwsProvider,
    request: &EnsureRequest,
    vpc: &str,
    changed: &mut bool,
) -> Result<OwnedObject<InternetGateway>, Failure> {
    let (path, here) = (&request.path, |gateway: &InternetGateway| attached(gateway) == Some(vpc));
    let (mut primary, mut duplicates) =
        split_duplicates(aws.internet_gateways(Scope::One(path)).await?, here);
    if primary.is_none() {
        aws.require_not_recently_created(path, GATEWAY)?;
        let tags = pending(ResourceType::InternetGateway, &aws.tags(request, GATEWAY));
        let response = aws.ec2.create_internet_gateway().tag_specifications(tags).send().await;
        let response = response.map_err(api_error("CreateInternetGateway"))?;
        let id =
            response.internet_gateway().and_then(InternetGateway::internet_gateway_id).unwrap_or_default();
        aws.record_created(path, GATEWAY, id);
        *changed = true;
        let mut backoff = Backoff::new();
        loop {
            (primary, duplicates) = split_duplicates(aws.internet_gateways(Scope::One(path)).await?, here);
            if primary.is_some() || !backoff.wait_for_listing(aws).await {
                break;
            }
        }
    }
    let gateway = primary
        .ok_or_else(|| not_ready(format!("the internet gateway of `{path}` is not yet listed by AWS")))?;
    for other in duplicates {
        remove_gateway(aws, &other).await?;
    }
    if attached(&gateway.inner) != Some(vpc) {
        if let Some(elsewhere) = attached(&gateway.inner) {
            detach(aws, &gateway.id, elsewhere).await?;
        }
        let call = aws.ec2.attach_internet_gateway().internet_gateway_id(&gateway.id).vpc_id(vpc);
        match call.send().await.map_err(api_error("AttachInternetGateway")) {
            Err(fault) if fault.has_code(&["Resource.AlreadyAssociated"]) => {}
            attached => drop(attached?),
        }
        *changed = true;
    }
    Ok(gateway)
}

async fn detach(aws: &AwsProvider, gateway: &str, vpc: &str) -> Result<(), Failure> {
    let call = aws.ec2.detach_internet_gateway().internet_gateway_id(gateway).vpc_id(vpc);
    match call.send().await.map_err(api_error("DetachInternetGateway")) {
        Err(fault) if fault.has_code(&["Gateway.NotAttached"]) => Ok(()),
        detached => ignore_not_found(detached.map(drop)),
    }
}

async fn remove_gateway(aws: &AwsProvider, gateway: &OwnedObject<InternetGateway>) -> Result<(), Failure> {
    if let Some(vpc) = attached(&gateway.inner) {
        detach(aws, &gateway.id, vpc).await?;
    }
    let call = aws.ec2.delete_internet_gateway().internet_gateway_id(&gateway.id);
    ignore_not_found(call.send().await.map_err(api_error("DeleteInternetGateway")).map(drop))?;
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
    let (mut primary, mut duplicates) = choose_table(aws.route_tables(Scope::One(path)).await?);
    let created = primary.is_none();
    for attempt in 0..MAX_TOKEN_ATTEMPTS {
        if primary.is_some() {
            break;
        }
        let tags = pending(ResourceType::RouteTable, &aws.tags(request, part));
        let call = aws.ec2.create_route_table().vpc_id(vpc).tag_specifications(tags);
        match call
            .client_token(aws.token(request, part, attempt))
            .send()
            .await
            .map_err(api_error("CreateRouteTable"))
        {
            // The token was used for an earlier table in another VPC.
            Err(fault) if fault.has_code(&["IdempotentParameterMismatch"]) => continue,
            created => drop(created?),
        }
        // If no table appears, the token belongs to a deleted table, so try the next token.
        let mut backoff = Backoff::new();
        loop {
            (primary, duplicates) = choose_table(aws.route_tables(Scope::One(path)).await?);
            if primary.is_some() || !backoff.wait_for_listing(aws).await {
                break;
            }
        }
    }
    let table =
        primary.ok_or_else(|| not_ready(format!("the route table of `{path}` is not yet listed by AWS")))?;
    aws.cache_id(path, part, &table.id);
    for other in duplicates {
        remove_table(aws, &other).await?;
    }
    Ok((table, created))
}

/// Disassociates a route table from its subnets and deletes it.
pub(crate) async fn remove_table(aws: &AwsProvider, table: &OwnedObject<RouteTable>) -> Result<(), Failure> {
    for association in
        table.inner.associations().iter().filter(|association| association.main() != Some(true))
    {
        let Some(id) = association.route_table_association_id() else { continue };
        let call = aws.ec2.disassociate_route_table().association_id(id);
        ignore_not_found(call.send().await.map_err(api_error("DisassociateRouteTable")).map(drop))?;
    }
    let call = aws.ec2.delete_route_table().route_table_id(&table.id);
    ignore_not_found(call.send().await.map_err(api_error("DeleteRouteTable")).map(drop))?;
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
        Some((now, true)) if now == to => return Ok(false),
        Some(_) => {
            let call = aws.ec2.replace_route().route_table_id(&table.id).destination_cidr_block(ANY_IPV4);
            let call = call.set_gateway_id(internet).set_nat_gateway_id(nat);
            call.send().await.map_err(api_error("ReplaceRoute"))?;
        }
        None => {
            let call = aws.ec2.create_route().route_table_id(&table.id).destination_cidr_block(ANY_IPV4);
            let call = call.set_gateway_id(internet).set_nat_gateway_id(nat);
            match call.send().await.map_err(api_error("CreateRoute")) {
                Err(fault) if fault.has_code(&["RouteAlreadyExists"]) => {}
                response => drop(response?),
            }
        }
    }
    Ok(true)
}

/// Deletes the network. Fails with `NotReady` while it has instances or subnets.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
    let parts = parts(aws, path).await?;
    if parts.vpcs.is_empty() && parts.gateways.is_empty() && parts.tables.is_empty() {
        aws.record_removed(path);
        return Ok(RemoveOutcome::Absent);
    }
    for vpc in &parts.vpcs {
        if let Some(instance) = aws.find_any_instance(filter("vpc-id", &vpc.id)).await? {
            return Err(not_ready(format!("`{path}` is in use by instance {instance}")));
        }
        let call = aws.ec2.describe_subnets().filters(filter("vpc-id", &vpc.id));
        let subnets = call.send().await.map_err(api_error("DescribeSubnets"))?;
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
        ignore_not_found(
            aws.ec2.delete_vpc().vpc_id(&vpc.id).send().await.map_err(api_error("DeleteVpc")).map(drop),
        )?;
        aws.mark_deleted(&vpc.id);
    }
    aws.record_removed(path);
    Ok(RemoveOutcome::Removed)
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
