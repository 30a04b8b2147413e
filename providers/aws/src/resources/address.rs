//! Elastic IP addresses.

use aws_sdk_ec2::types::{Address, DomainType, ResourceType};
use castrum_model::names::ResourcePath;
use castrum_provider::{Change, EnsureRequest, Failure, ObservedResource, RemoveOutcome};

use crate::failure::{api_error, ignore_not_found, not_ready};
use crate::labels::pending;
use crate::list::{OwnedObject, Scope};
use crate::site::AwsProvider;
use crate::status::{StatusBuilder, split_duplicates};
use crate::wait::{Backoff, until_ready};

pub(crate) const ADDRESS: &str = "address";

fn used(address: &Address) -> bool {
    address.association_id().is_some()
}

/// Derives the address's status from the listed objects.
pub(crate) fn status_of(
    aws: &AwsProvider,
    path: &ResourcePath,
    parts: &[OwnedObject<Address>],
) -> Option<ObservedResource> {
    let (primary, others) = split_duplicates(parts.to_vec(), used);
    let primary = primary?;
    aws.cache_id(path, ADDRESS, &primary.id);
    let mut found = StatusBuilder::new(aws, &primary);
    found.duplicates(&others);
    Some(found.build())
}

/// Reads the current state of the resource.
pub(crate) async fn observe(
    aws: &AwsProvider,
    path: &ResourcePath,
) -> Result<Option<ObservedResource>, Failure> {
    Ok(status_of(aws, path, &aws.addresses(Scope::One(path)).await?))
}

/// Allocates the address if it does not exist.
pub(crate) async fn ensure(
    aws: &AwsProvider,
    request: &EnsureRequest,
) -> Result<(Change, ObservedResource), Failure> {
    let path = &request.path;
    let tags = aws.tags(request, ADDRESS);
    let (mut primary, mut duplicates) = split_duplicates(aws.addresses(Scope::One(path)).await?, used);
    let mut change = Change::Unchanged;
    if primary.is_none() {
        aws.require_not_recently_created(path, ADDRESS)?;
        let call = aws.ec2.allocate_address().domain(DomainType::Vpc);
        let response = call.tag_specifications(pending(ResourceType::ElasticIp, &tags)).send().await;
        let response = response.map_err(api_error("AllocateAddress"))?;
        aws.record_created(path, ADDRESS, response.allocation_id().unwrap_or_default());
        change = Change::Created;
        // List again, because a concurrent call may have allocated one too.
        let mut backoff = Backoff::new();
        loop {
            (primary, duplicates) = split_duplicates(aws.addresses(Scope::One(path)).await?, used);
            if primary.is_some() || !backoff.wait_for_listing(aws).await {
                break;
            }
        }
    }
    let address = primary.ok_or_else(|| not_ready(format!("`{path}` is not yet listed by AWS")))?;
    for other in duplicates.iter().filter(|other| !used(&other.inner)) {
        release(aws, &other.id).await?;
    }
    if aws.retag(&address.id, &address.label, &tags).await? && change == Change::Unchanged {
        change = Change::Changed;
    }
    Ok((change, until_ready(path, || observe(aws, path)).await?))
}

async fn release(aws: &AwsProvider, id: &str) -> Result<(), Failure> {
    let call = aws.ec2.release_address().allocation_id(id);
    ignore_not_found(call.send().await.map_err(api_error("ReleaseAddress")).map(drop))?;
    aws.mark_deleted(id);
    Ok(())
}

/// Disassociates the address from its instance.
pub(crate) async fn disassociate(aws: &AwsProvider, address: &Address) -> Result<(), Failure> {
    let Some(association) = address.association_id() else { return Ok(()) };
    let call = aws.ec2.disassociate_address().association_id(association);
    ignore_not_found(call.send().await.map_err(api_error("DisassociateAddress")).map(drop))
}

/// Releases the address. Disassociates it from an instance first, but fails if a NAT gateway uses it.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
    let all = aws.addresses(Scope::One(path)).await?;
    for address in &all {
        let machine = address.inner.instance_id().is_some_and(|id| !id.is_empty());
        if used(&address.inner) && !machine {
            let by = address.inner.network_interface_id().unwrap_or("unknown");
            return Err(not_ready(format!("`{path}` is in use by a NAT gateway (network interface {by})")));
        }
        disassociate(aws, &address.inner).await?;
        release(aws, &address.id).await?;
    }
    aws.record_removed(path);
    Ok(if all.is_empty() { RemoveOutcome::Absent } else { RemoveOutcome::Removed })
}
