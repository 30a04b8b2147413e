//! Finds the data that a plan would delete. Such a plan needs its own consent.

use std::collections::BTreeSet;
use std::fmt;

use castrum_model::names::{NodeName, ReleaseName, ResourceKind, ResourcePath};
use castrum_model::volumes::ClaimName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::claim_backups::{ClaimPlan, PlannedBackup};
use crate::desired::Desired;
use crate::observed::Observed;

/// A claim that the change of a release deletes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct DeletedClaim {
    pub claim: ClaimName,
    pub release: ReleaseName,
    pub cause: String,
}

/// A `PersistentVolume` whose data is still wanted, or a directory of a node in which a pod keeps data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedVolume {
    pub name: String,
    /// `None` if the volume has outlived its claim.
    pub claim: Option<ClaimName>,
    /// The node whose disks hold the data. `None` for network storage.
    pub node: Option<NodeName>,
    pub disk: Disk,
    /// The CSI driver that spreads the data over the disks of the nodes, such as `driver.longhorn.io`.
    pub replicated_by: Option<String>,
    /// Whether the data stays when the claim is deleted.
    pub is_retained: bool,
    /// If the claim is deleted, the nodes whose pods still use it. The claim disappears when these pods stop.
    #[serde(default)]
    pub deleted_claim_users: BTreeSet<NodeName>,
    /// The path of such a directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_path: Option<String>,
}

impl ObservedVolume {
    pub fn host_path(node: NodeName, path: &str) -> Self {
        Self {
            name: format!("{node}:{path}"),
            claim: None,
            node: Some(node),
            disk: Disk::Unknown,
            replicated_by: None,
            is_retained: true,
            deleted_claim_users: BTreeSet::new(),
            host_path: Some(path.to_owned()),
        }
    }

    /// The name under which a plan lists the volume.
    pub fn data(&self) -> Data {
        if let Some((node, path)) = self.node.clone().zip(self.host_path.clone()) {
            return Data::HostPath { node, path };
        }
        self.claim.clone().map_or_else(|| Data::Volume { name: self.name.clone() }, Data::Claim)
    }
}

/// Which of its node's disks a volume is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Disk {
    Root,
    Data,
    /// Another provisioner created the volume.
    Unknown,
}

/// Something that holds a user's data.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema, derive_more::Display)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Data {
    #[display("the claim {_0}")]
    Claim(ClaimName),
    /// A `PersistentVolume` without a claim.
    #[display("the retained volume {name}")]
    Volume { name: String },
    /// A directory of a node, which a pod or a `PersistentVolume` names.
    #[display("the hostPath {path} on {node}")]
    HostPath { node: NodeName, path: String },
    #[display("the data disk {}", resource.name)]
    DataDisk { resource: ResourcePath },
    /// A field, such as `.spec.size`, of the custom resources with the CRD `resource`.
    #[display("the field {path} of {resource}")]
    Field { resource: String, path: String },
    /// The share of a node in the volumes of a storage system that runs in the cluster.
    #[display("any replicas of {driver} on {node}")]
    Replicas { node: NodeName, driver: String },
    /// Any workload data on a node whose volumes cannot be listed.
    #[display("any data on {node}")]
    Node { node: NodeName },
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
pub struct DataLoss {
    #[serde(flatten)]
    pub data: Data,
    /// The release that the data belongs to.
    pub release: Option<String>,
    pub cause: String,
}

impl fmt::Display for DataLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let release = self.release.as_ref().map(|name| format!(" of the release `{name}`"));
        write!(f, "{}{}: {}", self.data, release.unwrap_or_default(), self.cause)
    }
}

/// All data that a plan deletes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct DataLossPlan {
    pub losses: Vec<DataLoss>,
    /// The backups of the claims in `losses`, and of those that are already lost. Empty for a simulated cluster.
    pub claims: Vec<ClaimPlan>,
    /// Whether `--skip-backup` is set.
    pub skips_backup: bool,
    /// The names of the volumes that the claims in `losses` are bound to.
    #[serde(skip)]
    pub claimed_volumes: BTreeSet<String>,
}

impl DataLossPlan {
    pub fn deletes_claims(&self) -> bool {
        self.losses.iter().any(|loss| matches!(loss.data, Data::Claim(_)))
    }

    pub fn restores_claims(&self) -> bool {
        self.claims.iter().any(ClaimPlan::is_restored)
    }

    pub fn claims_to_back_up(&self) -> impl Iterator<Item = &ClaimName> {
        let due = self.claims.iter().filter(|planned| planned.backup == PlannedBackup::New);
        due.map(|planned| &planned.claim)
    }

    /// A claim also stands for its volume, which a run that deletes the claim may leave behind. A `hostPath` stands for that
    /// path on all nodes, because a drain sends its pod to the next one.
    pub fn names(&self, data: &Data) -> bool {
        let covers = |loss: &DataLoss| match (&loss.data, data) {
            (Data::HostPath { path, .. }, Data::HostPath { path: other, .. }) => path == other,
            (named, _) => named == data,
        };
        self.losses.iter().any(covers)
            || matches!(data, Data::Volume { name } if self.claimed_volumes.contains(name))
    }
}

/// The data that is lost with the resources in `removals`. `volumes` is `None` if they cannot be listed.
pub fn lost_with_resources(
    desired: &Desired,
    observed: &Observed,
    removals: &BTreeSet<ResourcePath>,
    volumes: Option<&[ObservedVolume]>,
) -> Vec<DataLoss> {
    let mut losses = Vec::new();
    let mut lose = |data, cause| losses.push(DataLoss { data, release: None, cause });

    for path in removals {
        if path.kind == ResourceKind::Volume {
            let cause = "it is no longer declared, or its node changes its zone".to_owned();
            lose(Data::DataDisk { resource: path.clone() }, cause);
        } else if volumes.is_none()
            && let Some((node, loss)) = path.node().zip(desired.data_loss(path))
        {
            let cause = format!("its volumes cannot be listed, and deleting its machine {loss}");
            lose(Data::Node { node }, cause);
        }
    }

    let removed_nodes: BTreeSet<_> = removals.iter().filter_map(ResourcePath::node).collect();
    let drivers: BTreeSet<_> =
        volumes.into_iter().flatten().filter_map(|volume| volume.replicated_by.as_ref()).collect();
    for driver in drivers {
        for node in &removed_nodes {
            let cause = "Castrum does not wait for other nodes to rebuild them".to_owned();
            lose(Data::Replicas { node: node.clone(), driver: driver.clone() }, cause);
        }
    }

    for volume in volumes.unwrap_or_default() {
        let Some(node) = &volume.node else { continue };
        let cause = if removed_nodes.contains(node) && !outlives_machine(volume, node, observed) {
            format!("the machine of {node} is deleted")
        } else if volume.disk != Disk::Root && removals.iter().any(|path| is_data_disk_of(path, node)) {
            format!("a data disk of {node} is deleted")
        } else {
            continue;
        };
        lose(volume.data(), cause);
    }
    losses
}

/// The data that is lost with `claims`. An unbound claim has none, and a retained volume keeps its data.
pub fn lost_with_claims(claims: &[DeletedClaim], volumes: Option<&[ObservedVolume]>) -> Vec<DataLoss> {
    let has_data = |deleted: &&DeletedClaim| {
        volumes.is_none_or(|volumes| {
            volumes.iter().any(|volume| volume.claim.as_ref() == Some(&deleted.claim) && !volume.is_retained)
        })
    };
    let losses = claims.iter().filter(has_data).map(|DeletedClaim { claim, release, cause }| DataLoss {
        data: Data::Claim(claim.clone()),
        release: Some(release.to_string()),
        cause: cause.clone(),
    });
    losses.collect()
}

/// The data of the deleted claims that disappear once the `drained` nodes have stopped their pods.
pub fn lost_with_drains(drained: &BTreeSet<NodeName>, volumes: &[ObservedVolume]) -> Vec<DataLoss> {
    let losses = volumes.iter().filter(|volume| !volume.is_retained).filter_map(|volume| {
        let node = volume.deleted_claim_users.intersection(drained).next()?;
        let cause = format!("it was deleted, and disappears with its pod when {node} is drained");
        Some(DataLoss { data: volume.data(), release: None, cause })
    });
    losses.collect()
}

/// Whether the providers have neither the machine nor the data disk that held a local volume.
pub fn has_vanished(volume: &ObservedVolume, observed: &Observed) -> bool {
    let Some(node) = &volume.node else { return false };
    let has_machine = observed.machine_path(node).is_some();
    observed.unobserved.is_empty() && !has_machine && !outlives_machine(volume, node, observed)
}

/// Some providers keep data disks inside the machine, and not as resources.
fn outlives_machine(volume: &ObservedVolume, node: &NodeName, observed: &Observed) -> bool {
    volume.disk == Disk::Data && observed.resources.keys().any(|path| is_data_disk_of(path, node))
}

/// A data disk is named `NODE-NUMBER`, followed by its zone.
fn is_data_disk_of(path: &ResourcePath, node: &NodeName) -> bool {
    path.kind == ResourceKind::Volume
        && path.name.strip_prefix(node.as_str()).is_some_and(|rest| rest.starts_with('-'))
}
