//! Discovers a cluster's resources from the state of the host.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::Path;

use castrum_image::host_identity;
use castrum_model::names::{ClusterId, ResourceKind, ResourcePath};
use castrum_provider::{
    Failure, Observation, ObservedMachine, ObservedResource, PowerState, UnobservedSite, resource_status,
};

use crate::cgroup::{self, Cgroup};
use crate::error::Result;
use crate::ip::{self, Link};
use crate::store::{Record, ResourceDetails, Store, cluster_dir};
use crate::{LocalOptions, network, power};

/// The resource kinds that this provider supports.
pub(crate) const KINDS: [ResourceKind; 3] =
    [ResourceKind::Image, ResourceKind::Network, ResourceKind::Machine];

pub(crate) fn observe(store: &Store) -> Observation {
    let mut observation = Observation {
        identity: Some(host_identity()),
        taken_at: castrum_provider::now(),
        ..Observation::default()
    };

    let links = match ip::links() {
        Ok(links) => links,
        Err(error) => {
            observation.unobserved.push(unobserved(store, Some(ResourceKind::Network), error));
            return observation;
        }
    };

    for kind in KINDS {
        let paths = paths_of(store, kind, &links).unwrap_or_else(|error| {
            observation.unobserved.push(unobserved(store, Some(kind), error));
            BTreeSet::new()
        });
        for path in paths {
            match observe_resource(store, &path, &links) {
                Ok(found) => observation.resources.extend(found.map(|resource| (path, resource))),
                Err(error) => observation.unobserved.push(unobserved(store, Some(kind), error)),
            }
        }
    }
    observation
}

pub(crate) fn status_of(store: &Store, record: &Record, links: &[Link]) -> Result<ObservedResource> {
    let (id, intact, machine) = match &record.details {
        ResourceDetails::Image { digest } => {
            (digest.to_string(), store.options.images().locate(digest).exists(), None)
        }
        ResourceDetails::Network { bridge, .. } => {
            (bridge.clone(), network::bridge_matches_record(store, record, links), None)
        }
        ResourceDetails::Machine(details) => {
            let cgroup = Cgroup::of(&store.cluster, &record.path)?;
            let machine = ObservedMachine {
                address: Some(IpAddr::V4(details.address)),
                public_address: None,
                power: power::state(&cgroup, &store.dir(&record.path)?),
                created_at: record.created_at,
                incarnation: details.incarnation.clone(),
                instance: None,
            };
            (details.incarnation.clone(), true, Some(machine))
        }
    };

    let ready = intact && record.complete;
    let problem =
        (!ready).then(|| "the resource is incomplete or out of date; apply again to repair it".to_owned());
    let status = resource_status(record.path.clone(), id, Some(record.spec.digest()), problem);
    let address = match &record.details {
        ResourceDetails::Network { range, .. } => Some(crate::cidr::bridge_address(*range).to_string()),
        _ => None,
    };
    Ok(ObservedResource { machine, address, ..status })
}

/// Describes each remaining trace of `cluster` on the host. Empty after a complete removal.
pub fn leftovers(cluster: &ClusterId, options: &LocalOptions) -> Vec<String> {
    let mut left = Vec::new();
    let state = cluster_dir(&options.state_root, cluster);
    if state.exists() {
        left.push(format!("directory `{}`", state.display()));
    }

    match ip::links() {
        Ok(links) => {
            let labelled = links.iter().filter(|link| link.resource_of(cluster).is_some());
            left.extend(labelled.map(|link| format!("link `{}`", link.ifname)));
        }
        Err(failure) => left.push(format!("links could not be listed ({})", failure.message)),
    }

    match cgroup::cluster_dir(cluster) {
        Ok(dir) if dir.exists() => {
            left.push(format!("cgroup `{}`", dir.display()));
            let processes = cgroup::processes_below(&dir);
            left.extend(processes.iter().map(|process| format!("process {}", process.pid)));
        }
        Ok(_) => {}
        Err(failure) => left.push(format!("cgroups could not be listed ({})", failure.message)),
    }

    left.extend(mounts_below(&state).into_iter().map(|mount_point| format!("mount `{mount_point}`")));
    left
}

fn mounts_below(dir: &Path) -> Vec<String> {
    let Ok(mounts) = fs::read_to_string("/proc/self/mountinfo") else { return vec!["(unknown)".to_owned()] };
    let mount_points = mounts.lines().filter_map(|line| line.split(' ').nth(4));
    mount_points.filter(|mount_point| Path::new(mount_point).starts_with(dir)).map(str::to_owned).collect()
}

/// The paths of this site's resources of `kind`. Any one trace counts: a directory, a labelled network link
/// or a cgroup.
fn paths_of(store: &Store, kind: ResourceKind, links: &[Link]) -> Result<BTreeSet<ResourcePath>> {
    let path = |name: String| ResourcePath { site: store.site.clone(), kind, name };
    let mut paths: BTreeSet<ResourcePath> = store.names(kind)?.into_iter().map(path).collect();
    let labelled = links.iter().filter_map(|link| link.resource_of(&store.cluster));
    paths.extend(labelled.filter(|path| path.site == store.site && path.kind == kind));
    if kind == ResourceKind::Machine {
        paths.extend(cgroup::nodes_with_cgroup(&store.cluster, &store.site)?.into_iter().map(path));
    }
    Ok(paths)
}

fn observe_resource(store: &Store, path: &ResourcePath, links: &[Link]) -> Result<Option<ObservedResource>> {
    if let Some(record) = store.read(path)? {
        return status_of(store, &record, links).map(Some);
    }

    let has_link = links.iter().any(|link| link.belongs_to(&store.cluster, path));
    let has_cgroup = path.kind == ResourceKind::Machine && Cgroup::of(&store.cluster, path)?.dir().exists();
    if !has_link && !has_cgroup {
        // The resource was just removed, or its creation was interrupted before anything existed.
        return Ok(None);
    }

    let machine = (path.kind == ResourceKind::Machine).then(|| ObservedMachine {
        address: None,
        public_address: None,
        power: PowerState::Unknown,
        created_at: castrum_provider::now(),
        incarnation: "unknown".to_owned(),
        instance: None,
    });
    let note = "the provider's record of the resource is missing; remove the resource and create it again";
    let status = resource_status(path.clone(), path.to_string(), None, Some(note.to_owned()));
    Ok(Some(ObservedResource { machine, ..status }))
}

fn unobserved(store: &Store, kind: Option<ResourceKind>, failure: Failure) -> UnobservedSite {
    UnobservedSite { site: store.site.clone(), kind, reason: failure.message }
}
