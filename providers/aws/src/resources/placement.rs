//! Spread placement groups, which put each instance on separate hardware (at most seven per zone).

use aws_sdk_ec2::types::{PlacementGroup, PlacementGroupState, PlacementStrategy, ResourceType};
use castrum_model::names::ResourcePath;
use castrum_provider::{Change, EnsureRequest, Failure, ObservedResource};

use crate::failure::{NOT_FOUND, SdkResult, name_conflict};
use crate::labels::tagged;
use crate::list::{OwnedObject, Scope};
use crate::site::AwsProvider;
use crate::status::{StatusBuilder, change_of, split_duplicates};
use crate::wait::relist_while;

pub(crate) const PLACEMENT: &str = "placement-group";

pub(crate) fn status_of(
    aws: &AwsProvider,
    path: &ResourcePath,
    parts: &[OwnedObject<PlacementGroup>],
) -> Option<ObservedResource> {
    let group = split_duplicates(parts.to_vec(), |_| false).0?;
    aws.cache_id(path, PLACEMENT, &group.id);
    let mut status = StatusBuilder::new(aws, &group);
    status.require(group.inner.state() == Some(&PlacementGroupState::Available), "it is being created");
    Some(status.build())
}

/// Creates the placement group if it does not exist.
pub(crate) async fn ensure(aws: &AwsProvider, request: &EnsureRequest) -> Result<Change, Failure> {
    let (name, tags) = (aws.name(&request.path), aws.tags(request, PLACEMENT));
    let list = || aws.placements(Scope::One(&request.path));
    if let (Some(group), _) = split_duplicates(list().await?, |_| false) {
        let id = group.inner.group_id().unwrap_or_default();
        return Ok(change_of(false, aws.retag(id, &group.label, &tags).await?));
    }
    let call = aws.ec2.create_placement_group().group_name(&name).strategy(PlacementStrategy::Spread);
    let call = call.tag_specifications(tagged(ResourceType::PlacementGroup, &tags));
    let response =
        call.send().await.tolerate("CreatePlacementGroup", &["InvalidPlacementGroup.Duplicate"])?;
    if response.is_none() && relist_while(aws, Vec::is_empty, list).await?.is_empty() {
        return Err(name_conflict("placement group", &name));
    }
    Ok(Change::Created)
}

/// Deletes the placement group. EC2 refuses while it has instances.
pub(crate) async fn remove(aws: &AwsProvider, path: &ResourcePath) -> Result<bool, Failure> {
    let all = aws.placements(Scope::One(path)).await?;
    for group in &all {
        let call = aws.ec2.delete_placement_group().group_name(&group.id);
        call.send().await.tolerate("DeletePlacementGroup", NOT_FOUND)?;
    }
    Ok(!all.is_empty())
}
