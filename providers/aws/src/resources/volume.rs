//! EBS data volumes, which outlive the instance that they are attached to.

use aws_sdk_ec2::operation::create_volume::builders::CreateVolumeFluentBuilder;
use aws_sdk_ec2::types::{ResourceType, Volume, VolumeAttachment, VolumeState, VolumeType};
use castrum_kit::failure::require_unused;
use castrum_kit::status::change_of;
use castrum_kit::wait::Backoff;
use castrum_model::names::ResourcePath;
use castrum_provider::{Change, EnsureRequest, Failure, ObservedResource, VolumeSpec};

use crate::client::Aws;
use crate::create::{choose, note_stateful_duplicate, require_disposable};
use crate::failure::{NOT_FOUND, SdkResult, TOKEN_MISMATCH};
use crate::labels::pending;
use crate::list::{OwnedObject, Scope};

pub(crate) const VOLUME: &str = "volume";

fn is_used(volume: &Volume) -> bool {
    !volume.attachments().is_empty()
}

/// The instance that the volume is attached to.
fn holder(volume: &Volume) -> Option<&str> {
    volume.attachments().iter().find_map(VolumeAttachment::instance_id).filter(|id| !id.is_empty())
}

/// Converts a size in GiB to the API's integer type.
pub(crate) fn gib(size: u64) -> i32 {
    i32::try_from(size).unwrap_or(i32::MAX)
}

pub(crate) fn status_of(aws: &Aws, volumes: &[OwnedObject<Volume>]) -> Option<ObservedResource> {
    let volume = choose(volumes, is_used)?;
    aws.cache_id(&volume.label.path, VOLUME, &volume.id);
    let mut status = aws.status(volume);
    for other in volumes.iter().filter(|other| other.id != volume.id) {
        note_stateful_duplicate(&mut status, other);
    }
    match volume.inner.state() {
        Some(VolumeState::Available | VolumeState::InUse) => {}
        Some(VolumeState::Creating) => status.add_problem("it is being created"),
        _ => status.add_problem("AWS reports that it has failed"),
    }
    Some(status.build())
}

pub(crate) fn create_call(aws: &Aws, path: &ResourcePath, spec: &VolumeSpec) -> CreateVolumeFluentBuilder {
    aws.ec2
        .create_volume()
        .availability_zone(&spec.zone)
        .size(gib(spec.size_gib))
        .volume_type(VolumeType::Gp3)
        .encrypted(true)
        .tag_specifications(pending(ResourceType::Volume, aws.tags(path, VOLUME)))
}

/// Creates the volume or grows it. Fails if the spec would shrink it or move it to another zone.
pub(crate) async fn ensure(aws: &Aws, request: &EnsureRequest, spec: &VolumeSpec) -> Result<Change, Failure> {
    let path = &request.path;
    let before = aws.volumes(Scope::One(path)).await?;

    let create = |token: String| {
        let call = create_call(aws, path, spec).client_token(token);
        Box::pin(async { Ok(call.send().await.tolerate("CreateVolume", TOKEN_MISMATCH)?.is_some()) })
    };
    let volume = match choose(&before, is_used) {
        Some(volume) => volume.clone(),
        None => aws.create_with_token(path, VOLUME, create, || aws.volumes(Scope::One(path))).await?,
    };

    for other in &before {
        if other.id != volume.id {
            require_disposable(other)?;
            delete(aws, &other.id).await?;
        }
    }

    let size = volume.inner.size().unwrap_or_default();
    let zone = volume.inner.availability_zone().unwrap_or_default();
    if volume.inner.state() == Some(&VolumeState::Error) {
        return Err(Failure::invalid(format!("AWS reports that `{path}` ({}) has failed", volume.id))
            .with_hint(
                "restore the volume from a snapshot, or delete it so that Castrum creates an empty one",
            ));
    }
    if zone != spec.zone {
        return Err(Failure::invalid(format!(
            "`{path}` is in the zone {zone}, and cannot move to {}",
            spec.zone
        ))
        .with_hint("restore the site's previous `zones`, and add new zones at the end"));
    }
    if gib(spec.size_gib) < size {
        return Err(Failure::invalid(format!("`{path}` has {size} GiB and cannot shrink"))
            .with_hint("restore its size in the blueprint"));
    }

    let has_grown = grow(aws, &volume.id, size, spec.size_gib).await?;
    let is_retagged = aws.retag(&volume, aws.final_tags(request, VOLUME)).await?;
    Ok(change_of(before.is_empty(), has_grown || is_retagged || before.len() > 1))
}

/// Grows a volume if it is smaller than desired. Returns whether it was.
pub(crate) async fn grow(aws: &Aws, id: &str, current_gib: i32, desired_gib: u64) -> Result<bool, Failure> {
    let is_smaller = current_gib < gib(desired_gib);
    if is_smaller {
        aws.ec2.modify_volume().volume_id(id).size(gib(desired_gib)).send().await.classify("ModifyVolume")?;
    }
    Ok(is_smaller)
}

pub(crate) async fn read(aws: &Aws, id: &str) -> Result<Option<Volume>, Failure> {
    let found =
        aws.ec2.describe_volumes().volume_ids(id).send().await.tolerate("DescribeVolumes", NOT_FOUND)?;
    Ok(found.and_then(|found| found.volumes?.into_iter().next()))
}

/// Attaches the volume to an instance, and waits until the attachment is listed.
pub(crate) async fn attach(aws: &Aws, id: &str, instance: &str, device: &str) -> Result<(), Failure> {
    let call = aws.ec2.attach_volume().volume_id(id).instance_id(instance).device(device);
    call.send().await.tolerate("AttachVolume", &["VolumeInUse"])?;
    let mut backoff = Backoff::new();
    loop {
        match read(aws, id).await?.as_ref().and_then(holder) {
            Some(holder) if holder == instance => return Ok(()),
            Some(holder) => {
                return Err(Failure::not_ready(format!("the volume {id} is still attached to {holder}")));
            }
            None => {}
        }
        backoff.wait(|| format!("the volume {id} is being attached")).await?;
    }
}

/// Detaches the volume from an instance, and waits until it has no attachment.
pub(crate) async fn detach(aws: &Aws, id: &str, instance: &str) -> Result<(), Failure> {
    // These errors mean that the volume is already detached, detaching or deleted.
    let detached = [NOT_FOUND, &["IncorrectState"]].concat();
    let call = aws.ec2.detach_volume().volume_id(id).instance_id(instance);
    call.send().await.tolerate("DetachVolume", &detached)?;
    let mut backoff = Backoff::new();
    while read(aws, id).await?.as_ref().is_some_and(is_used) {
        backoff.wait(|| format!("the volume {id} is being detached")).await?;
    }
    Ok(())
}

async fn delete(aws: &Aws, id: &str) -> Result<(), Failure> {
    aws.ec2.delete_volume().volume_id(id).send().await.tolerate("DeleteVolume", NOT_FOUND)?;
    aws.mark_deleted(id);
    Ok(())
}

/// Deletes the volume, detaching it first. Fails if it is attached to an instance of another owner.
pub(crate) async fn remove(aws: &Aws, path: &ResourcePath) -> Result<bool, Failure> {
    let volumes = aws.volumes(Scope::One(path)).await?;
    for volume in &volumes {
        if let Some(instance) = holder(&volume.inner) {
            require_unused(path, aws.foreign_instance(instance).await?)?;
            detach(aws, &volume.id, instance).await?;
        }
        delete(aws, &volume.id).await?;
    }
    Ok(!volumes.is_empty())
}
