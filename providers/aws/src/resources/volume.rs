//! EBS data volumes, which outlive the instance that they are attached to.

use aws_sdk_ec2::types::{ResourceType, Volume, VolumeAttachment, VolumeState, VolumeType};
use castrum_model::names::ResourcePath;
use castrum_provider::{Change, EnsureRequest, Failure, ObservedResource, RemoveOutcome, VolumeSpec};

use crate::failure::{NOT_FOUND, api_error, ignore_not_found, invalid, not_owned, not_ready};
use crate::labels::pending;
use crate::list::{OwnedObject, Scope};
use crate::site::{AwsProvider, MAX_TOKEN_ATTEMPTS};
use crate::status::{StatusBuilder, change_of, require_disposable, split_duplicates};
use crate::wait::{Backoff, until_ready};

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

/// Derives the volume's status from the listed objects.
pub(crate) fn status_of(
    aws: &AwsProvider,
    path: &ResourcePath,
    parts: &[OwnedObject<Volume>],
) -> Option<ObservedResource> {
    let parts = parts.iter().filter(|volume| !is_gone(&volume.inner)).cloned().collect();
    let (volume, others) = split_duplicates(parts, used);
    let volume = volume?;
    aws.cache_id(path, VOLUME, &volume.id);
    let mut found = StatusBuilder::new(aws, &volume);
    for other in others {
        found.stateful_duplicate(&other);
    }
    match volume.inner.state() {
        Some(VolumeState::Available | VolumeState::InUse) => {}
        Some(VolumeState::Creating) => found.add_problem("it is being created"),
        _ => found.add_problem("AWS reports that it has failed"),
    }
    Some(found.build())
}

/// Reads the current state of the resource.
pub(crate) async fn observe(
    aws: &AwsProvider,
    path: &ResourcePath,
) -> Result<Option<ObservedResource>, Failure> {
    Ok(status_of(aws, path, &aws.volumes(Scope::One(path)).await?))
}

/// Creates the volume or grows it.
pub(crate) async fn ensure(
    aws: &AwsProvider,
    request: &EnsureRequest,
    spec: &VolumeSpec,
) -> Result<(Change, ObservedResource), Failure> {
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
    let change = change_of(created, changed);
    Ok((change, until_ready(path, || observe(aws, path)).await?))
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
            call.send().await.map_err(api_error("ModifyVolume"))?;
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
        match call
            .client_token(aws.token(request, VOLUME, attempt))
            .send()
            .await
            .map_err(api_error("CreateVolume"))
        {
            // The token was used for an earlier volume of another size.
            Err(fault) if fault.has_code(&["IdempotentParameterMismatch"]) => continue,
            response => drop(response?),
        }
        // If no volume appears, the token belongs to a deleted volume, so try the next token.
        let mut backoff = Backoff::new();
        loop {
            if let Some(volume) = split_duplicates(list_live(aws, path).await?, used).0 {
                return Ok(volume);
            }
            if !backoff.wait_for_listing(aws).await {
                break;
            }
        }
    }
    Err(not_ready(format!("`{path}` is not yet listed by AWS")))
}

async fn delete(aws: &AwsProvider, id: &str) -> Result<(), Failure> {
    ignore_not_found(
        aws.ec2.delete_volume().volume_id(id).send().await.map_err(api_error("DeleteVolume")).map(drop),
    )?;
    aws.mark_deleted(id);
    Ok(())
}

/// The id of the instance that the volume is attached to.
pub(crate) fn attached_instance(volume: &Volume) -> Option<&str> {
    volume.attachments().iter().find_map(VolumeAttachment::instance_id).filter(|id| !id.is_empty())
}

/// Detaches the volume from an instance and waits until it is free.
pub(crate) async fn detach(aws: &AwsProvider, id: &str, machine: &str) -> Result<(), Failure> {
    let detached = aws
        .ec2
        .detach_volume()
        .volume_id(id)
        .instance_id(machine)
        .send()
        .await
        .map_err(api_error("DetachVolume"));
    match detached {
        // The volume is already detached or detaching.
        Err(fault) if fault.has_code(&["IncorrectState", "InvalidAttachment.NotFound"]) => {}
        detached => ignore_not_found(detached.map(drop))?,
    }
    let mut backoff = Backoff::new();
    loop {
        let found =
            aws.ec2.describe_volumes().volume_ids(id).send().await.map_err(api_error("DescribeVolumes"));
        let free = match found {
            Err(fault) if fault.has_code(NOT_FOUND) => true,
            found => found?.volumes().iter().all(|volume| !used(volume)),
        };
        if free {
            return Ok(());
        }
        backoff.wait(|| format!("the volume {id} is being detached")).await?;
    }
}

/// Deletes the volume, detaching it first. Fails if it is attached to an instance outside this cluster.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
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
    aws.record_removed(path);
    Ok(if all.is_empty() { RemoveOutcome::Absent } else { RemoveOutcome::Removed })
}
