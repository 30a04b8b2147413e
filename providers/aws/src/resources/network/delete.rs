//! Deletes the objects of a network.

use aws_sdk_ec2::types::{InternetGateway, NatGateway, NatGatewayState, NetworkInterfaceType, RouteTable};
use castrum_kit::failure::{Dependent, require_unused};
use castrum_kit::wait::Backoff;
use castrum_model::names::ResourcePath;
use castrum_provider::Failure;
use futures_util::future::join_all;

use super::{Parts, attached_vpc};
use crate::client::Aws;
use crate::create::all_ok;
use crate::failure::{NOT_FOUND, SdkResult};
use crate::list::{OwnedObject, Scope, filter};
use crate::resources::address;

/// Deletes the network, unless its VPC contains anything else. If it does, deletes only unused NAT gateways, which
/// are billed by the hour.
pub(crate) async fn remove(aws: &Aws, path: &ResourcePath) -> Result<bool, Failure> {
    let parts = Box::pin(Parts::list(aws, Scope::One(path))).await?;
    for vpc in &parts.vpcs {
        let Dependents { objects, may_use_nat } = Box::pin(dependents(aws, path, &vpc.id)).await?;
        if !may_use_nat && parts.vpcs.len() == 1 && objects.iter().any(|object| !object.is_owned) {
            Box::pin(delete_nats(aws, &parts)).await?;
        }
        require_unused(path, objects)?;
    }
    Box::pin(delete(aws, &parts)).await?;
    Ok(!parts.objects().is_empty())
}

/// The objects in the VPC that neither belong to the network nor are deleted with the VPC.
struct Dependents {
    objects: Vec<Dependent>,
    may_use_nat: bool,
}

async fn dependents(aws: &Aws, path: &ResourcePath, vpc: &str) -> Result<Dependents, Failure> {
    let in_vpc = || filter("vpc-id", vpc);
    let (mut interfaces, mut groups, subnets, mut tables, nats) = tokio::try_join!(
        aws.interfaces(in_vpc()),
        aws.describe_security_groups(vec![in_vpc()]),
        aws.describe_subnets(vec![in_vpc()]),
        aws.describe_route_tables(vec![in_vpc()]),
        aws.tagged_nat_gateways(Scope::One(path)),
    )?;

    // The interface of a NAT gateway has no tags, but its description ends with the gateway's ID.
    let mut own_ids: Vec<_> = nats.into_iter().map(|nat| nat.id).collect();
    own_ids.extend(aws.cache().deleted_ids.clone());
    interfaces.retain(|interface| {
        !own_ids.iter().any(|id| interface.description().unwrap_or_default().ends_with(id))
    });
    groups.retain(|group| group.group_name() != Some("default"));
    tables.retain(|table| table.associations().iter().all(|link| link.main() != Some(true)));

    let subnets = subnets.iter().map(|subnet| aws.dependent("subnet", subnet.subnet_id(), subnet.tags()));
    let tables =
        tables.iter().map(|table| aws.dependent("route table", table.route_table_id(), table.tags()));
    let groups = groups.iter().map(|group| aws.dependent("security group", group.group_id(), group.tags()));
    let users = interfaces.iter().map(|interface| aws.interface_dependent(interface));
    Ok(Dependents {
        objects: users.chain(groups).chain(subnets.chain(tables).filter(|object| !object.is_owned)).collect(),
        // A VPC endpoint, such as the one that GuardDuty adds, opens no connections.
        may_use_nat: interfaces
            .iter()
            .any(|interface| interface.interface_type() != Some(&NetworkInterfaceType::VpcEndpoint)),
    })
}

/// Deletes objects in dependency order. Subnets go first where possible: AWS refuses to delete one that is in use, so its
/// machines keep their outbound route.
pub(super) async fn delete(aws: &Aws, parts: &Parts) -> Result<(), Failure> {
    let has_nat = |subnet: &&str| parts.nats.iter().any(|nat| nat.inner.subnet_id() == Some(*subnet));
    let (with_nat, others): (Vec<_>, Vec<_>) =
        parts.subnets.iter().map(|subnet| subnet.id.as_str()).partition(has_nat);
    all_ok(join_all(others.iter().map(|subnet| delete_subnet(aws, subnet))).await)?;
    all_ok(join_all(parts.tables.iter().map(|table| delete_table(aws, table))).await)?;
    delete_nats(aws, parts).await?;
    all_ok(join_all(with_nat.iter().map(|subnet| delete_subnet(aws, subnet))).await)?;
    for gateway in &parts.gateways {
        detach(aws, gateway).await?;
        let call = aws.ec2.delete_internet_gateway().internet_gateway_id(&gateway.id);
        call.send().await.tolerate("DeleteInternetGateway", NOT_FOUND)?;
        aws.mark_deleted(&gateway.id);
    }
    for vpc in &parts.vpcs {
        aws.ec2.delete_vpc().vpc_id(&vpc.id).send().await.tolerate("DeleteVpc", NOT_FOUND)?;
        aws.mark_deleted(&vpc.id);
    }
    Ok(())
}

async fn delete_nats(aws: &Aws, parts: &Parts) -> Result<(), Failure> {
    all_ok(join_all(parts.nats.iter().map(|nat| delete_nat(aws, &nat.id))).await)?;
    all_ok(join_all(parts.addresses.iter().map(|address| address::release(aws, &address.id))).await)?;
    Ok(())
}

async fn delete_subnet(aws: &Aws, id: &str) -> Result<(), Failure> {
    aws.ec2.delete_subnet().subnet_id(id).send().await.tolerate("DeleteSubnet", NOT_FOUND)?;
    aws.mark_deleted(id);
    Ok(())
}

async fn delete_table(aws: &Aws, table: &OwnedObject<RouteTable>) -> Result<(), Failure> {
    for link in table.inner.associations() {
        // Deleting a subnet also removes its association.
        if link.subnet_id().is_some_and(|subnet| !aws.cache().deleted_ids.contains(subnet)) {
            let call = aws
                .ec2
                .disassociate_route_table()
                .set_association_id(link.route_table_association_id.clone());
            call.send().await.tolerate("DisassociateRouteTable", NOT_FOUND)?;
        }
    }
    let call = aws.ec2.delete_route_table().route_table_id(&table.id);
    call.send().await.tolerate("DeleteRouteTable", NOT_FOUND)?;
    aws.mark_deleted(&table.id);
    Ok(())
}

pub(super) async fn read_nat(aws: &Aws, id: &str) -> Result<Option<NatGateway>, Failure> {
    let call = aws.ec2.describe_nat_gateways().nat_gateway_ids(id);
    let found = call.send().await.tolerate("DescribeNatGateways", NOT_FOUND)?;
    Ok(found.and_then(|found| found.nat_gateways?.into_iter().next()))
}

/// Deletes a NAT gateway and waits for the deletion, because until then it holds its subnet and address.
async fn delete_nat(aws: &Aws, id: &str) -> Result<(), Failure> {
    aws.ec2.delete_nat_gateway().nat_gateway_id(id).send().await.tolerate("DeleteNatGateway", NOT_FOUND)?;
    let mut backoff = Backoff::new();
    while read_nat(aws, id).await?.is_some_and(|nat| nat.state() != Some(&NatGatewayState::Deleted)) {
        backoff.wait(|| format!("the NAT gateway {id} is still being deleted")).await?;
    }
    aws.mark_deleted(id);
    Ok(())
}

/// Detaches an internet gateway from its VPC, if it has one.
pub(super) async fn detach(aws: &Aws, gateway: &OwnedObject<InternetGateway>) -> Result<(), Failure> {
    if let Some(vpc) = attached_vpc(&gateway.inner) {
        let call = aws.ec2.detach_internet_gateway().internet_gateway_id(&gateway.id).vpc_id(vpc);
        call.send()
            .await
            .tolerate("DetachInternetGateway", &[NOT_FOUND, &["Gateway.NotAttached"]].concat())?;
    }
    Ok(())
}
