//! Spread placement groups, which put each instance on separate hardware (at most seven per zone).

use aws_sdk_ec2::types::{PlacementGroup, PlacementGroupState, PlacementStrategy, ResourceType};
use castrum_model::names::ResourcePath;
use castrum_provider::{Change, EnsureRequest, Failure, ObservedResource, RemoveOutcome};

use crate::failure::{api_error, ignore_not_found, name_conflict};
use crate::labels::tagged;
use crate::list::{OwnedObject, Scope};
use crate::site::AwsProvider;
use crate::status::{StatusBuilder, split_duplicates};
use crate::wait::{Backoff, until_ready};

pub(crate) const PLACEMENT: &str = "placement-group";

/// Derives the placement group's status from the listed objects.
pub(crate) fn status_of(
    aws: &AwsProvider,
    path: &ResourcePath,
    parts: &[OwnedObject<PlacementGroup>],
) -> Option<ObservedResource> {
    let (group, _) = split_duplicates(parts.to_vec(), |_| false);
    let group = group?;
    aws.cache_id(path, PLACEMENT, &group.id);
    let mut found = StatusBuilder::new(aws, &group);
    found.require(group.inner.state() == Some(&PlacementGroupState::Available), "it is being created");
    Some(found.build())
}

/// Reads the current state of the resource.
pub(crate) async fn observe(
    aws: &AwsProvider,
    path: &ResourcePath,
) -> Result<Option<ObservedResource>, Failure> {
    Ok(status_of(aws, path, &aws.placements(Scope::One(path)).await?))
}

/// Creates the placement group if it does not exist.
pub(crate) async fn ensure(
    aws: &AwsProvider,
    request: &EnsureRequest,
) -> Result<(Change, ObservedResource), Failure> {
    let path = &request.path;
    let tags = aws.tags(request, PLACEMENT);
    let (primary, _) = split_duplicates(aws.placements(Scope::One(path)).await?, |_| false);
    let change = if let Some(group) = &primary {
        let id = group.inner.group_id().unwrap_or_default();
        if aws.retag(id, &group.label, &tags).await? { Change::Changed } else { Change::Unchanged }
    } else {
        create(aws, request).await?;
        Change::Created
    };
    Ok((change, until_ready(path, || observe(aws, path)).await?))
}

async fn create(aws: &AwsProvider, request: &EnsureRequest) -> Result<(), Failure> {
    let (path, name) = (&request.path, aws.name(&request.path));
    let tags = tagged(ResourceType::PlacementGroup, &aws.tags(request, PLACEMENT));
    let call = aws.ec2.create_placement_group().group_name(&name).strategy(PlacementStrategy::Spread);
    match call.tag_specifications(tags).send().await.map_err(api_error("CreatePlacementGroup")) {
        Err(fault) if fault.has_code(&["InvalidPlacementGroup.Duplicate"]) => {
            let mut backoff = Backoff::new();
            while aws.placements(Scope::One(path)).await?.is_empty() {
                if !backoff.wait_for_listing(aws).await {
                    return Err(name_conflict("placement group", &name));
                }
            }
            Ok(())
        }
        response => response.map(drop).map_err(Failure::from),
    }
}

/// Deletes the placement group, which must have no instances.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
    let all = aws.placements(Scope::One(path)).await?;
    for group in &all {
        let call = aws.ec2.delete_placement_group().group_name(&group.id);
        ignore_not_found(call.send().await.map_err(api_error("DeletePlacementGroup")).map(drop))?;
    }
    aws.record_removed(path);
    Ok(if all.is_empty() { RemoveOutcome::Absent } else { RemoveOutcome::Removed })
}
