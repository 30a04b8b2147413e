//! EBS data volumes, which outlive the instance that they are attached to.

use aws_sdk_ec2::types::{ResourceType, Volume, VolumeAttachment, VolumeState, VolumeType};
use castrum_model::names::ResourcePath;
use castrum_provider::{Change, EnsureRequest, Failure, ObservedResource, VolumeSpec};

use crate::failure::{NOT_FOUND, SdkResult, TOKEN_MISMATCH, invalid, not_owned, not_ready};
use crate::labels::pending;
use crate::list::{OwnedObject, Scope};
use crate::site::{AwsProvider, MAX_TOKEN_ATTEMPTS};
use crate::status::{StatusBuilder, change_of, require_disposable, split_duplicates};
use crate::wait::{Backoff, relist_while};

pub(crate) const VOLUME: &str = "volume";

fn used(volume: &Volume) -> bool {
    !volume.attachments().is_empty()
}

fn is_gone(volume: &Volume) -> bool {
    matches!(volume.state(), Some(VolumeState::Deleting | VolumeState::Deleted))
}

async fn list_live(aws: &AwsProvider, path: &ResourcePath) -> Result<Vec<OwnedObject<Volume>>, Failure> {
    let mut all = aws.volumes(Scope::One(path)).await?;
    all.retain(|volume| !is_gone(&volume.inner));
    Ok(all)
}

pub(crate) fn status_of(
    aws: &AwsProvider,
    path: &ResourcePath,
    parts: &[OwnedObject<Volume>],
) -> Option<ObservedResource> {
    let parts = parts.iter().filter(|volume| !is_gone(&volume.inner)).cloned().collect();
    let (Some(volume), others) = split_duplicates(parts, used) else { return None };
    aws.cache_id(path, VOLUME, &volume.id);
    let mut status = StatusBuilder::new(aws, &volume);
    for other in others {
        status.stateful_duplicate(&other);
    }
    match volume.inner.state() {
        Some(VolumeState::Available | VolumeState::InUse) => {}
        Some(VolumeState::Creating) => status.add_problem("it is being created"),
        _ => status.add_problem("AWS reports that it has failed"),
    }
    Some(status.build())
}

/// Creates the volume or grows it. Fails if the spec would shrink it or move it to another zone.
pub(crate) async fn ensure(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &VolumeSpec,
) -> Result<Change, Failure> {
    let path = &request.path;
    let (primary, duplicates) = split_duplicates(list_live(aws, path).await?, used);
    let created = primary.is_none();
    let volume = match primary {
        Some(volume) => volume,
        None => create(aws, request, spec).await?,
    };
    for other in &duplicates {
        require_disposable(other)?;
        delete(aws, &other.id).await?;
    }
    let mut changed = ensure_size(aws, path, &volume, spec).await?;
    changed |= aws.retag(&volume.id, &volume.label, &aws.tags(request, VOLUME)).await?;
    Ok(change_of(created, changed))
}

async fn ensure_size(
    aws: &AwsProvider,
    path: &ResourcePath,
    volume: &OwnedObject<Volume>,
    spec: &VolumeSpec,
) -> Result<bool, Failure> {
    let (size, zone) =
        (volume.inner.size().unwrap_or_default(), volume.inner.availability_zone().unwrap_or_default());
    if zone != spec.zone {
        let text = format!("`{path}` is in the zone {zone}, and cannot move to {}", spec.zone);
        return Err(
            invalid(text).with_hint("restore the site's previous `zones`, and add new zones at the end")
        );
    }
    match gib(spec.size_gib) {
        desired if desired == size => Ok(false),
        desired if desired < size => {
            let text = format!("`{path}` has {size} GiB and cannot shrink");
            Err(invalid(text).with_hint("restore its size in the blueprint"))
        }
        desired => {
            let call = aws.ec2.modify_volume().volume_id(&volume.id).size(desired);
            call.send().await.classify("ModifyVolume")?;
            Ok(true)
        }
    }
}

/// Converts a size in GiB to the API's integer type.
pub(crate) fn gib(size: u64) -> i32 {
    i32::try_from(size).unwrap_or(i32::MAX)
}

async fn create(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &VolumeSpec,
) -> Result<OwnedObject<Volume>, Failure> {
    let path = &request.path;
    for attempt in 0..MAX_TOKEN_ATTEMPTS {
        let call = aws.ec2.create_volume().availability_zone(&spec.zone).size(gib(spec.size_gib));
        let call = call.volume_type(VolumeType::Gp3).encrypted(true);
        let call = call.tag_specifications(pending(ResourceType::Volume, &aws.tags(request, VOLUME)));
        let call = call.client_token(aws.token(request, VOLUME, attempt));
        // Try the next client token if this one was used for another size, or its volume never appears.
        if call.send().await.tolerate("CreateVolume", TOKEN_MISMATCH)?.is_some() {
            let listed = relist_while(aws, Vec::is_empty, || list_live(aws, path)).await?;
            if let Some(volume) = split_duplicates(listed, used).0 {
                return Ok(volume);
            }
        }
    }
    Err(not_ready(format!("`{path}` is not yet listed by AWS")))
}

async fn delete(aws: &AwsProvider, id: &str) -> Result<(), Failure> {
    aws.ec2.delete_volume().volume_id(id).send().await.tolerate("DeleteVolume", NOT_FOUND)?;
    aws.mark_deleted(id);
    Ok(())
}

/// The id of the instance that the volume is attached to.
pub(crate) fn attached_instance(volume: &Volume) -> Option<&str> {
    volume.attachments().iter().find_map(VolumeAttachment::instance_id).filter(|id| !id.is_empty())
}

/// Detaches the volume from an instance and waits up to 10 minutes until it has no attachment.
pub(crate) async fn detach(aws: &AwsProvider, id: &str, machine: &str) -> Result<(), Failure> {
    // These errors mean that the volume is already detached, detaching or deleted.
    let detached = [NOT_FOUND, &["IncorrectState"]].concat();
    let call = aws.ec2.detach_volume().volume_id(id).instance_id(machine);
    call.send().await.tolerate("DetachVolume", &detached)?;
    let mut backoff = Backoff::new();
    loop {
        let call = aws.ec2.describe_volumes().volume_ids(id);
        let found = call.send().await.tolerate("DescribeVolumes", NOT_FOUND)?;
        if found.is_none_or(|found| !found.volumes().iter().any(used)) {
            return Ok(());
        }
        backoff.wait(|| format!("the volume {id} is being detached")).await?;
    }
}

/// Deletes the volume, detaching it first. Fails if it is attached to an instance outside this cluster.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<bool, Failure> {
    let all = list_live(aws, path).await?;
    for volume in &all {
        if let Some(machine) = attached_instance(&volume.inner) {
            let ours = aws.instances(Scope::All).await?.iter().any(|instance| instance.id == machine);
            if !ours {
                let text =
                    format!("`{path}` is attached to {machine}, which does not belong to this cluster");
                return Err(not_owned(text).with_hint("detach the volume manually if it is no longer needed"));
            }
            detach(aws, &volume.id, machine).await?;
        }
        delete(aws, &volume.id).await?;
    }
    let mut backoff = Backoff::new();
    while !list_live(aws, path).await?.is_empty() {
        backoff.wait(|| format!("`{path}` is still being deleted")).await?;
    }
    Ok(!all.is_empty())
}
