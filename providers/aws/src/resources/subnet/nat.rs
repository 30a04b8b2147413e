//! The NAT gateway of a public subnet.

use aws_sdk_ec2::types::{NatGateway, NatGatewayState, ResourceType};
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::{EnsureRequest, Failure};

use crate::failure::{NOT_FOUND, SdkResult, TOKEN_MISMATCH, not_listed, not_ready};
use crate::labels::pending;
use crate::list::{OwnedObject, Scope};
use crate::resources::address::ADDRESS;
use crate::site::{AwsProvider, MAX_TOKEN_ATTEMPTS};
use crate::status::{StatusBuilder, split_duplicates};
use crate::wait::{Backoff, relist_while};

pub(crate) const GATEWAY: &str = "nat-gateway";

/// NAT gateways, excluding those that are deleted or being deleted.
pub(crate) type Gateways = Vec<OwnedObject<NatGateway>>;

fn is_gone(gateway: &NatGateway) -> bool {
    matches!(gateway.state(), Some(NatGatewayState::Deleted | NatGatewayState::Deleting))
}

/// Filters out gateways that are deleted or being deleted.
pub(crate) fn live(all: Vec<OwnedObject<NatGateway>>) -> Gateways {
    all.into_iter().filter(|gateway| !is_gone(&gateway.inner)).collect()
}

fn available(gateway: &NatGateway) -> bool {
    gateway.state() == Some(&NatGatewayState::Available)
}

fn allocation(gateway: &NatGateway) -> Option<&str> {
    gateway.nat_gateway_addresses().iter().find_map(|address| address.allocation_id())
}

fn has_failed(gateway: &NatGateway) -> bool {
    gateway.state() == Some(&NatGatewayState::Failed)
}

/// Splits gateways into the one to keep for `subnet` and those to delete.
fn choose(gateways: Gateways, subnet: &str) -> (Option<OwnedObject<NatGateway>>, Gateways) {
    let (usable, unusable): (Gateways, Gateways) = gateways
        .into_iter()
        .partition(|gateway| !has_failed(&gateway.inner) && gateway.inner.subnet_id() == Some(subnet));
    let (primary, mut others) = split_duplicates(usable, available);
    others.extend(unusable);
    (primary, others)
}

/// Adds to `status` that each of `gateways` is not needed and will be deleted.
pub(crate) fn note_surplus(gateways: &Gateways, status: &mut StatusBuilder) {
    for gateway in gateways {
        status.surplus("NAT gateway", &gateway.id);
    }
}

/// Adds the status of the gateway that `subnet` needs, and names every gateway that [`ensure`] will delete.
pub(crate) fn status_of(
    aws: &AwsProvider,
    path: &ResourcePath,
    subnet: &str,
    gateways: &Gateways,
    status: &mut StatusBuilder,
) {
    let (primary, others) = choose(gateways.clone(), subnet);
    match primary {
        Some(gateway) if available(&gateway.inner) => aws.cache_id(path, GATEWAY, &gateway.id),
        Some(_) => status.add_problem("its NAT gateway is being created"),
        None => match others.iter().find(|gateway| has_failed(&gateway.inner)) {
            Some(failed) => {
                let reason = failed.inner.failure_message().unwrap_or("no reason given");
                status.add_problem(format!("its gateway failed: {reason}"));
            }
            None => status.add_problem("its gateway is missing"),
        },
    }
    note_surplus(&others, status);
}

/// Creates the gateway if `address` is set, and deletes undeclared gateways. Returns whether anything
/// changed.
pub(crate) async fn ensure(
    aws: &AwsProvider,
    request: &EnsureRequest,
    subnet: &str,
    address: Option<&str>,
) -> Result<bool, Failure> {
    let existing = live(aws.nat_gateways(Scope::One(&request.path)).await?);
    let Some(address) = address else {
        remove(aws, &existing).await?;
        return Ok(!existing.is_empty());
    };
    let allocation_id = aws.resolve(&aws.path(ResourceKind::Address, address), ADDRESS).await?;
    let (mut primary, mut others) = choose(existing, subnet);
    // The address of a gateway cannot change, so a new address in the spec replaces the gateway.
    others
        .extend(primary.take_if(|gateway| allocation(&gateway.inner).is_some_and(|id| id != allocation_id)));
    remove(aws, &others).await?;
    let created = primary.is_none();
    let gateway = match primary {
        Some(gateway) => gateway,
        None => create(aws, request, subnet, &allocation_id).await?,
    };
    let tagged = aws.retag(&gateway.id, &gateway.label, &aws.tags(request, GATEWAY)).await?;
    wait_available(aws, &request.path, &gateway.id).await?;
    aws.cache_id(&request.path, GATEWAY, &gateway.id);
    Ok(created || tagged || !others.is_empty())
}

async fn create(
    aws: &AwsProvider,
    request: &EnsureRequest,
    subnet: &str,
    allocation_id: &str,
) -> Result<OwnedObject<NatGateway>, Failure> {
    let path = &request.path;
    for attempt in 0..MAX_TOKEN_ATTEMPTS {
        let tags = pending(ResourceType::Natgateway, &aws.tags(request, GATEWAY));
        let call = aws.ec2.create_nat_gateway().subnet_id(subnet).allocation_id(allocation_id);
        let call = call.tag_specifications(tags).client_token(aws.token(request, GATEWAY, attempt));
        // Try the next client token if this one was used with other parameters, or its gateway is gone.
        let Some(response) = call.send().await.tolerate("CreateNatGateway", TOKEN_MISMATCH)? else {
            continue;
        };
        let id = response.nat_gateway.and_then(|gateway| gateway.nat_gateway_id).unwrap_or_default();
        let is_missing =
            |all: &Gateways| all.iter().all(|gateway| gateway.id != id && is_gone(&gateway.inner));
        let listed = relist_while(aws, is_missing, || aws.nat_gateways(Scope::One(path))).await?;
        if let Some(gateway) = split_duplicates(live(listed), available).0 {
            return Ok(gateway);
        }
    }
    Err(not_listed("NAT gateway", path))
}

async fn state(aws: &AwsProvider, id: &str) -> Result<Option<NatGateway>, Failure> {
    let call = aws.ec2.describe_nat_gateways().nat_gateway_ids(id);
    let found = call.send().await.tolerate("DescribeNatGateways", NOT_FOUND)?;
    Ok(found.and_then(|found| found.nat_gateways?.into_iter().next()))
}

async fn wait_available(aws: &AwsProvider, path: &ResourcePath, id: &str) -> Result<(), Failure> {
    let mut backoff = Backoff::new();
    loop {
        match state(aws, id).await? {
            Some(gateway) if available(&gateway) => return Ok(()),
            Some(gateway) if has_failed(&gateway) => {
                let reason = gateway.failure_message().unwrap_or("no reason given");
                return Err(not_ready(format!("the gateway of `{path}` failed: {reason}")));
            }
            _ => backoff.wait(|| format!("the NAT gateway of `{path}` is still being created")).await?,
        }
    }
}

/// Deletes gateways and waits for the deletion, because until then they hold their subnet and address.
pub(crate) async fn remove(aws: &AwsProvider, gateways: &Gateways) -> Result<(), Failure> {
    for gateway in gateways {
        let call = aws.ec2.delete_nat_gateway().nat_gateway_id(&gateway.id);
        call.send().await.tolerate("DeleteNatGateway", NOT_FOUND)?;
    }
    for gateway in gateways {
        let mut backoff = Backoff::new();
        while state(aws, &gateway.id).await?.is_some_and(|nat| nat.state() != Some(&NatGatewayState::Deleted))
        {
            backoff.wait(|| format!("NAT gateway {} is still being deleted", gateway.id)).await?;
        }
        aws.mark_deleted(&gateway.id);
    }
    Ok(())
}
