//! Steps: the actions that the engine executes.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use castrum_model::availability::{Availability, DecommissionStep};
use castrum_model::keys::{Renewal, RotationStage};
use castrum_model::manifest::{Blob, Manifest};
use castrum_model::membership::{MemberChange, MemberList};
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, Role};
use castrum_model::resource::ResourceSpec;
use castrum_model::wireguard::PeerList;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{FailureArea, StepId};
use crate::record::StateChange;

/// One step of a plan. It is plain data and leaves no decisions to the executor.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Step {
    /// The [`Action::id`] of the action.
    pub id: StepId,
    pub action: Action,
    pub reason: StepReason,
    /// A destructive side effect that the provider or the stack declares, such as `overwrites the data on the root disk`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl Step {
    pub fn new(action: Action, reason: StepReason) -> Self {
        Self { id: action.id(), action, reason, warning: None }
    }
}

/// What a step does.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum Action {
    /// Create or update a resource at its provider.
    Ensure(EnsureStep),
    /// Delete a resource at its provider.
    Remove { path: ResourcePath },
    /// Install the node agent over SSH at `address`, and issue its certificate.
    Enroll { node: NodeName, address: IpAddr },
    /// Enroll a node again over SSH, after the operator lost the cluster's keyring.
    Reenroll { node: NodeName, address: IpAddr },
    /// Upload the missing blobs to a master's artifact store, in boot order.
    Upload { node: NodeName, blobs: Vec<Blob> },
    /// Record a component's member list and its pending member operation.
    SetMembers { component: ComponentName, member_list: MemberList },
    /// Record the WireGuard peers, in place of the list with the serial `previous`.
    SetPeers { previous: u64, list: PeerList },
    /// End a restore that every node has applied.
    EndRestore { component: ComponentName, id: String },
    /// Issue a new certificate for a node's key and cluster address. The node receives it with its next manifest.
    Renew { node: NodeName, address: IpAddr },
    /// Advance the key rotation to the stage after `from`, which every node has reached.
    AdvanceKeyRotation { from: RotationStage },
    /// Clear a node's replacement mark after its old machine was deleted.
    EndReplacement { node: NodeName },
    /// Have a master run one stage of decommissioning a node.
    Decommission { node: NodeName, stage: DecommissionStep },
    /// Publish a node's next manifest. `content` is the manifest's content digest.
    Publish { manifest: Arc<Manifest>, content: Digest },
}

impl Action {
    /// The transition of the cluster state that the action makes, if any. Both a forecast and a run apply it.
    pub fn state_change(&self) -> Option<StateChange> {
        Some(match self {
            Self::SetMembers { component, member_list } => {
                StateChange::SetMembers { component: component.clone(), members: member_list.clone() }
            }
            Self::SetPeers { list, .. } => StateChange::SetPeers(list.clone()),
            Self::EndRestore { component, id } => {
                StateChange::EndRestore { component: component.clone(), id: id.clone() }
            }
            Self::EndReplacement { node } | Self::Decommission { node, stage: DecommissionStep::Cancel } => {
                StateChange::ClearLifecycle(node.clone())
            }
            _ => return None,
        })
    }

    pub fn id(&self) -> StepId {
        match self {
            Self::Ensure(EnsureStep { path, .. }) => StepId::Ensure { path: path.clone() },
            Self::Remove { path } => StepId::Remove { path: path.clone() },
            Self::Enroll { node, .. } => StepId::Enroll { node: node.clone() },
            Self::Reenroll { node, .. } => StepId::Reenroll { node: node.clone() },
            Self::Upload { node, .. } => StepId::Upload { node: node.clone() },
            Self::SetMembers { component, member_list } => {
                StepId::SetMembers { component: component.clone(), serial: member_list.serial }
            }
            Self::SetPeers { previous, .. } => StepId::SetPeers { previous: *previous },
            Self::EndRestore { component, .. } => StepId::EndRestore { component: component.clone() },
            Self::Renew { node, .. } => StepId::Renew { node: node.clone() },
            Self::AdvanceKeyRotation { from } => StepId::AdvanceKeyRotation { from: *from },
            Self::EndReplacement { node } => StepId::EndReplacement { node: node.clone() },
            Self::Decommission { node, stage } => StepId::Decommission { node: node.clone(), stage: *stage },
            Self::Publish { manifest, .. } => {
                StepId::Publish { node: manifest.node.clone(), generation: manifest.generation }
            }
        }
    }

    pub fn node(&self) -> Option<NodeName> {
        self.id().node()
    }

    /// The node whose machine the step creates.
    pub(crate) fn created_node(&self) -> Option<NodeName> {
        match self {
            Self::Ensure(EnsureStep { path, create: true, .. }) => path.node(),
            _ => None,
        }
    }

    /// The phase of the work that the step belongs to.
    pub fn area(&self) -> FailureArea {
        match self {
            Self::Ensure(_) | Self::Remove { .. } | Self::EndReplacement { .. } => {
                FailureArea::Infrastructure
            }
            Self::Enroll { .. } | Self::Reenroll { .. } => FailureArea::Boot,
            _ => FailureArea::Platform,
        }
    }
}

/// Creates or updates a resource.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EnsureStep {
    pub path: ResourcePath,
    pub spec: ResourceSpec,
    /// Whether the resource does not exist yet.
    pub create: bool,
    /// Whether a new machine joins the cluster through its user data.
    pub joins: bool,
}

/// Why a step is planned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum StepReason {
    // Resources and machines.
    Missing,
    Drifted,
    NodeCountChanged { from: u32, to: u32 },
    PoweredOff,
    NotReady { note: Option<String> },
    Undeclared,
    Redeclared,
    Replaced,
    RoleChanged { from: Role, to: Role },
    MachineGone,
    DrainTimeout { workload: u32 },
    Destroy,

    // Enrollment and keys.
    AgentUnreachable,
    CertificateExpired,
    LostKeyring,
    Renewal { cause: Renewal },
    NewKeysTrusted,
    CertificatesReissued,

    // WireGuard.
    PeersChanged,
    TunnelTested,

    // Restores.
    RestoreComplete,

    // Membership. The executor is the member that carries out a change.
    InitialMembers,
    MemberChangeRequested { executor: NodeName, change: MemberChange, node: NodeName },
    MemberChangeDone { executor: NodeName },
    MemberChangeSubstituted { executor: NodeName, change: MemberChange, node: NodeName, removed: NodeName },
    ExecutorReplaced { former: NodeName, executor: NodeName },

    // Manifests.
    MemberOperation { change: MemberChange, node: NodeName },
    MemberOperationReassigned,
    ComponentsStarted,
    ComponentsChanged,
    AgentChanged,
    AgentAndComponentsChanged,
    KeysChanged,
    KeysChangedWithRestart,
    Availability { want: Availability },
    LiveConfigChanged,
    NoRestart,
    Restore,
    BatchRollback { cause: NodeName },
    ManifestRevoked,

    // Artifacts.
    MissingArtifacts { missing: usize, total: usize },
    PackagedComponents { count: usize },
    UnpinnedComponents { count: usize },
    MissingBundles { count: usize },

    // Software.
    ImageLayers { count: usize },
    UncachedImage,
    ImageNotInRegistry,
    Chart { name: String, version: String },
}

impl fmt::Display for StepReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Self::Missing => "does not exist",
            Self::Drifted => "differs from the blueprint",
            Self::NodeCountChanged { from, to } => {
                &format!("must fit the site's node count, which changes from {from} to {to}")
            }
            Self::PoweredOff => "is powered off",
            Self::NotReady { note } => note.as_deref().unwrap_or("is not ready"),
            Self::Undeclared => "is no longer declared",
            Self::Redeclared => "was being decommissioned, but is declared again",
            Self::Replaced => "is being replaced",
            Self::RoleChanged { from, to } => {
                &format!("is being replaced: its role changed from {from} to {to}")
            }
            Self::MachineGone => "its machine is gone",
            Self::DrainTimeout { workload } => {
                &format!("the drain timed out with {workload} of its workloads still running")
            }
            Self::Destroy => "destroy",
            Self::AgentUnreachable => "its agent has not connected",
            Self::CertificateExpired => "its agent needs a new certificate",
            Self::LostKeyring => "it still uses the lost keyring",
            Self::Renewal { cause: Renewal::Rotation } => "it needs a certificate from the new CA",
            Self::Renewal { cause: Renewal::Expired } => "its certificate has expired",
            Self::Renewal { cause: Renewal::ShortLived } => "its certificate would expire before the CA",
            Self::NewKeysTrusted => {
                "every node trusts the new keys, so they are used for signing from now on"
            }
            Self::CertificatesReissued => {
                "every node has a certificate from the new CA, so the old CA is no longer trusted"
            }
            Self::PeersChanged => "the nodes, their addresses or their keys have changed",
            Self::TunnelTested => "the tunnel works on every node, so all traffic moves into it",
            Self::RestoreComplete => "every node has restored the backup",
            Self::InitialMembers => "all masters are initial members",
            Self::MemberChangeRequested { executor, change, node } => {
                &format!("{executor} will {change} {node}")
            }
            Self::MemberChangeDone { executor } => {
                &format!("{executor} has finished changing the member list")
            }
            Self::MemberChangeSubstituted { executor, change, node, removed } => {
                &format!("no member can {change} {node} now, so {executor} will remove {removed}")
            }
            Self::ExecutorReplaced { former, executor } => {
                &format!("{former} can no longer run the member operation, so {executor} takes over")
            }
            Self::MemberOperation { change, node } => &format!("it will {change} {node}"),
            Self::MemberOperationReassigned => "its member operation was reassigned to another master",
            Self::ComponentsStarted => "components are ready to start",
            Self::ComponentsChanged => "its components change",
            Self::AgentChanged => "its agent changes",
            Self::AgentAndComponentsChanged => "its agent and its components change",
            Self::KeysChanged => "its keys change",
            Self::KeysChangedWithRestart => "its keys change, which restarts the components that use them",
            Self::Availability { want } => &format!("it will be {want}"),
            Self::LiveConfigChanged => "its live config changes, which restarts nothing",
            Self::NoRestart => "its manifest changes without restarting anything",
            Self::Restore => "its data is restored from a backup",
            Self::BatchRollback { cause } => {
                &format!("it rolls back because {cause} in the same batch rolled back")
            }
            Self::ManifestRevoked => "it became unreachable during its update, so the update is revoked",
            Self::MissingArtifacts { missing, total } => {
                &format!("{missing} of {total} bundles are not uploaded yet")
            }
            Self::PackagedComponents { count } => &format!("{count} components have packages"),
            Self::UnpinnedComponents { count } => &format!("{count} components are not pinned"),
            Self::MissingBundles { count } => &format!("{count} bundles are not in the local cache"),
            Self::ImageLayers { count } => &format!("{count} layers"),
            Self::UncachedImage => "it is not in the local cache",
            Self::ImageNotInRegistry => "a registry does not have it",
            Self::Chart { name, version } => &format!("{name} {version}"),
        };
        f.pad(text)
    }
}
