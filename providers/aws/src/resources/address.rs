//! Elastic IP addresses.

use aws_sdk_ec2::types::{Address, DomainType, ResourceType};
use castrum_model::names::ResourcePath;
use castrum_provider::{Change, EnsureRequest, Failure, ObservedResource};

use crate::failure::{NOT_FOUND, SdkResult, not_ready};
use crate::labels::pending;
use crate::list::{OwnedObject, Scope};
use crate::site::AwsProvider;
use crate::status::{StatusBuilder, change_of, split_duplicates};
use crate::wait::relist_while;

pub(crate) const ADDRESS: &str = "address";

fn used(address: &Address) -> bool {
    address.association_id().is_some()
}

pub(crate) fn status_of(
    aws: &AwsProvider,
    path: &ResourcePath,
    parts: &[OwnedObject<Address>],
) -> Option<ObservedResource> {
    let (Some(primary), others) = split_duplicates(parts.to_vec(), used) else { return None };
    aws.cache_id(path, ADDRESS, &primary.id);
    let mut status = StatusBuilder::new(aws, &primary);
    status.duplicates(&others);
    Some(status.build())
}

/// Allocates the Elastic IP if it does not exist, releases unused duplicates and updates its tags.
pub(crate) async fn ensure(aws: &AwsProvider, request: &EnsureRequest) -> Result<Change, Failure> {
    let path = &request.path;
    let tags = aws.tags(request, ADDRESS);
    let mut listed = aws.addresses(Scope::One(path)).await?;
    let created = listed.is_empty();
    if created {
        aws.require_not_recently_created(path, ADDRESS)?;
        let call = aws.ec2.allocate_address().domain(DomainType::Vpc);
        let response = call.tag_specifications(pending(ResourceType::ElasticIp, &tags)).send().await;
        aws.record_created(
            path,
            ADDRESS,
            response.classify("AllocateAddress")?.allocation_id().unwrap_or_default(),
        );
        // List again, because a concurrent call may have allocated one too.
        listed = relist_while(aws, Vec::is_empty, || aws.addresses(Scope::One(path))).await?;
    }
    let (primary, duplicates) = split_duplicates(listed, used);
    let address = primary.ok_or_else(|| not_ready(format!("`{path}` is not yet listed by AWS")))?;
    for other in duplicates.iter().filter(|other| !used(&other.inner)) {
        release(aws, &other.id).await?;
    }
    Ok(change_of(created, aws.retag(&address.id, &address.label, &tags).await?))
}

async fn release(aws: &AwsProvider, id: &str) -> Result<(), Failure> {
    let call = aws.ec2.release_address().allocation_id(id);
    call.send().await.tolerate("ReleaseAddress", NOT_FOUND)?;
    aws.mark_deleted(id);
    Ok(())
}

/// Disassociates the Elastic IP from its instance, if it has one. The address stays allocated.
pub(crate) async fn disassociate(aws: &AwsProvider, address: &Address) -> Result<(), Failure> {
    let Some(association) = address.association_id() else { return Ok(()) };
    let call = aws.ec2.disassociate_address().association_id(association);
    call.send().await.tolerate("DisassociateAddress", NOT_FOUND).map(drop)
}

/// Releases the address. Disassociates it from an instance first, but fails if a NAT gateway uses it.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<bool, Failure> {
    let all = aws.addresses(Scope::One(path)).await?;
    for address in &all {
        let on_instance = address.inner.instance_id().is_some_and(|id| !id.is_empty());
        if used(&address.inner) && !on_instance {
            let by = address.inner.network_interface_id().unwrap_or("unknown");
            return Err(not_ready(format!("`{path}` is in use by a NAT gateway (network interface {by})")));
        }
        disassociate(aws, &address.inner).await?;
        release(aws, &address.id).await?;
    }
    Ok(!all.is_empty())
}
