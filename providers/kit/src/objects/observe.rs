//! Derives the status of resources from their objects, and detects drift.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{Digest, ResourceKind, ResourcePath};
use castrum_provider::{Failure, ObservedResource};
use futures_util::future::join_all;

use super::{Object, ObjectApi, ObjectType, Phase, objects_of, sort};
use crate::cloud::{Cloud, KindListing};
use crate::labels::Record;
use crate::site::Site;
use crate::status::StatusBuilder;

/// The kinds that consist of cloud objects.
const KINDS: [ResourceKind; 6] = [
    ResourceKind::Network,
    ResourceKind::Address,
    ResourceKind::Firewall,
    ResourceKind::Volume,
    ResourceKind::LoadBalancer,
    ResourceKind::Machine,
];

/// Lists each object type once, concurrently. If a listing fails, only the kinds that need it fail.
pub(super) async fn all<A: ObjectApi + Cloud>(api: &A) -> Vec<KindListing> {
    let types: BTreeSet<A::Type> = KINDS.into_iter().flat_map(A::Type::of).copied().collect();
    let listings = join_all(types.iter().map(|object_type| api.list(*object_type, None))).await;
    let listings: BTreeMap<_, _> = types.into_iter().zip(listings).collect();
    let statuses = |kind| {
        let mut by_path: BTreeMap<ResourcePath, Vec<_>> = BTreeMap::new();
        for object_type in A::Type::of(kind) {
            let mut objects = listings[object_type].clone()?;
            sort(&mut objects);
            for object in objects {
                if let Some(path) =
                    api.site().owner(&object.name, &object.labels).filter(|path| path.kind == kind)
                {
                    by_path.entry(path).or_default().push(object);
                }
            }
        }
        by_path.iter().filter_map(|(path, objects)| status(api, path, objects).transpose()).collect()
    };
    KINDS.map(|kind| (kind, statuses(kind))).into()
}

pub(super) async fn one<A: ObjectApi + Cloud>(
    api: &A,
    path: &ResourcePath,
) -> Result<Option<ObservedResource>, Failure> {
    Ok(status(api, path, &objects_of(api, path).await?)?.filter(|status| status.path == *path))
}

/// The status of the resource with these sorted objects; `None` if there are none.
fn status<A: ObjectApi + Cloud>(
    api: &A,
    path: &ResourcePath,
    objects: &[Object<A::Type>],
) -> Result<Option<ObservedResource>, Failure> {
    let Some(main) = objects.iter().find(|object| object.object_type == A::Type::main(path.kind)) else {
        // The planner must see that a machine is gone, because a new one is a different member of the cluster.
        let kind = if path.kind == ResourceKind::Machine { ResourceKind::Leftover } else { path.kind };
        let path = ResourcePath { kind, ..path.clone() };
        let Some(first) = objects.first() else { return Ok(None) };
        return Ok(Some(StatusBuilder::remnant(&path, &first.id, first.object_type).build()));
    };

    let site = api.site();
    let record = Record::read(&main.labels);
    let mut status = StatusBuilder::new(path, &main.id, record.as_ref().map(|record| record.spec.clone()));

    let mut seen = BTreeSet::new();
    for Object { object_type, id, name, labels, phase, .. } in objects {
        let is_duplicate = !seen.insert((object_type, name));
        match phase {
            _ if is_duplicate && Record::read(labels).is_none() => status.duplicate(id),
            _ if is_duplicate => {
                status.add_problem(format!("it has the duplicate {id}, which may be in use"));
            }
            Phase::Ready => {}
            Phase::Busy => status.add_problem(format!("an operation on its {object_type} is in progress")),
            Phase::Failed(failure) => status.add_problem(format!("its {object_type} has failed: {failure}")),
        }
    }

    let lacks_tags = |object: &Object<A::Type>| {
        object.object_type.has_mutable_labels()
            && site.settings.tags.iter().any(|(key, value)| object.labels.get(key) != Some(value))
    };
    status.require(!objects.iter().any(lacks_tags), "its tags differ from the site's `tags` setting");

    match record {
        None => status.add_problem("its creation is not complete"),
        Some(record) => {
            let actual = state(site, path.kind, objects)?;
            let subjects = A::Type::of(path.kind).iter().map(|object_type| {
                format!("a change to its {object_type} configuration was made outside Castrum and will be reverted")
            });
            let subjects =
                subjects.chain(["its source ranges differ from the site's `admin` setting".to_owned()]);
            let mut recorded = record.state.split('-');
            for (digest, problem) in actual.split('-').zip(subjects) {
                status.require(recorded.next() == Some(digest), &problem);
            }
        }
    }

    let mut status = status.build();
    api.describe(&mut status, objects)?;
    Ok(Some(status))
}

/// The recorded state: a short digest of the configuration of each object type, then one of the site's `admin` ranges.
pub(super) fn state<T: ObjectType>(
    site: &Site,
    kind: ResourceKind,
    objects: &[Object<T>],
) -> Result<String, Failure> {
    let mut digests = Vec::new();
    for object_type in T::of(kind) {
        let mut configs = BTreeMap::new();
        for object in objects.iter().rev().filter(|object| object.object_type == *object_type) {
            configs.insert(&object.name, object.config()?);
        }
        digests.push(Digest::of_json(&configs));
    }

    let uses_admin = matches!(kind, ResourceKind::Firewall | ResourceKind::LoadBalancer);
    let admin =
        if uses_admin { site.settings.admin.iter().map(ToString::to_string).collect() } else { Vec::new() };
    digests.push(Digest::of_json(&admin));

    Ok(digests.iter().map(|digest| &digest.as_str()[..6]).collect::<Vec<_>>().join("-"))
}
