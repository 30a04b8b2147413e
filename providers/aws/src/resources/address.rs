//! Elastic IP addresses.

use aws_sdk_ec2::operation::allocate_address::builders::AllocateAddressFluentBuilder;
use aws_sdk_ec2::types::{Address, DomainType, ResourceType};
use castrum_kit::failure::{Dependent, require_unused};
use castrum_kit::status::change_of;
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::{Change, EnsureRequest, Failure, ObservedResource};

use crate::client::Aws;
use crate::create::choose;
use crate::failure::{NOT_FOUND, SdkResult};
use crate::labels::pending;
use crate::list::{OwnedObject, Scope};

pub(crate) const ADDRESS: &str = "address";

pub(crate) fn is_used(address: &Address) -> bool {
    address.association_id().is_some_and(|id| !id.is_empty())
}

/// The instance that the address is associated with.
pub(crate) fn holder(address: &Address) -> Option<&str> {
    address.instance_id().filter(|id| !id.is_empty())
}

pub(crate) fn status_of(aws: &Aws, addresses: &[OwnedObject<Address>]) -> Option<ObservedResource> {
    let address = choose(addresses, is_used)?;
    aws.cache_id(&address.label.path, ADDRESS, &address.id);
    let mut status = aws.status(address);
    for other in addresses.iter().filter(|other| other.id != address.id) {
        if is_used(&other.inner) {
            let one = &address.id;
            let other = &other.id;
            status.add_problem(format!(
                "it exists as {one} and {other}, and the one that its machine lacks will be deleted"
            ));
        } else {
            status.duplicate(&other.id);
        }
    }
    Some(ObservedResource { address: address.inner.public_ip.clone(), ..status.build() })
}

/// Allocates the Elastic IP if it does not exist, releases duplicates and updates its tags.
pub(crate) async fn ensure(aws: &Aws, request: &EnsureRequest) -> Result<Change, Failure> {
    let path = &request.path;
    let listed = aws.addresses(Scope::One(path)).await?;
    let mut chosen = choose(&listed, is_used);
    if listed.len() > 1 {
        // Several may be in use. Keep the one of the machine, which has the same name.
        let instances = aws.instances(Scope::One(&aws.site.path(ResourceKind::Machine, &path.name))).await?;
        let is_machine = |id: &str| instances.iter().any(|instance| instance.id == id);
        chosen = listed.iter().find(|address| holder(&address.inner).is_some_and(is_machine)).or(chosen);
    }
    let address = match chosen {
        Some(address) => address.clone(),
        None => allocate(aws, path, ADDRESS).await?,
    };
    for other in &listed {
        if other.id != address.id {
            delete(aws, other).await?;
        }
    }
    let is_retagged = aws.retag(&address, aws.final_tags(request, ADDRESS)).await?;
    Ok(change_of(listed.is_empty(), is_retagged || listed.len() > 1))
}

pub(crate) fn create_call(aws: &Aws, path: &ResourcePath, part: &str) -> AllocateAddressFluentBuilder {
    let tags = pending(ResourceType::ElasticIp, aws.tags(path, part));
    aws.ec2.allocate_address().domain(DomainType::Vpc).tag_specifications(tags)
}

pub(crate) async fn allocate(
    aws: &Aws,
    path: &ResourcePath,
    part: &str,
) -> Result<OwnedObject<Address>, Failure> {
    let call = create_call(aws, path, part);
    let create = Box::pin(async { Ok(call.send().await.classify("AllocateAddress").map(drop)?) });
    aws.create_once(path, part, create, || aws.addresses(Scope::Part(path, part))).await
}

pub(crate) async fn release(aws: &Aws, id: &str) -> Result<(), Failure> {
    aws.ec2.release_address().allocation_id(id).send().await.tolerate("ReleaseAddress", NOT_FOUND)?;
    aws.mark_deleted(id);
    Ok(())
}

/// Disassociates the Elastic IP from its instance, if it has one. The address stays allocated.
pub(crate) async fn disassociate(aws: &Aws, address: &Address) -> Result<(), Failure> {
    if is_used(address) {
        let call = aws.ec2.disassociate_address().set_association_id(address.association_id.clone());
        call.send().await.tolerate("DisassociateAddress", NOT_FOUND)?;
    }
    Ok(())
}

/// Disassociates and releases the address. Fails if anything but an instance of the site uses it.
async fn delete(aws: &Aws, address: &OwnedObject<Address>) -> Result<(), Failure> {
    let user = match holder(&address.inner) {
        Some(instance) => aws.foreign_instance(instance).await?,
        None => is_used(&address.inner).then(|| {
            let interface = address.inner.network_interface_id().unwrap_or_default();
            Dependent::foreign(format!("network interface {interface}"))
        }),
    };
    require_unused(&address.label.path, user)?;
    disassociate(aws, &address.inner).await?;
    release(aws, &address.id).await
}

pub(crate) async fn remove(aws: &Aws, path: &ResourcePath) -> Result<bool, Failure> {
    let addresses = aws.addresses(Scope::One(path)).await?;
    for address in &addresses {
        delete(aws, address).await?;
    }
    Ok(!addresses.is_empty())
}
