//! Steps: the actions that the engine executes.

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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, derive_more::Display)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum StepReason {
    // Resources and machines.
    #[display("does not exist")]
    Missing,
    #[display("differs from the blueprint")]
    Drifted,
    #[display("must fit the site's node count, which changes from {from} to {to}")]
    NodeCountChanged { from: u32, to: u32 },
    #[display("is powered off")]
    PoweredOff,
    #[display("{}", note.as_deref().unwrap_or("is not ready"))]
    NotReady { note: Option<String> },
    #[display("is no longer declared")]
    Undeclared,
    #[display("was being decommissioned, but is declared again")]
    Redeclared,
    #[display("is being replaced")]
    Replaced,
    #[display("is being replaced: its role changed from {from} to {to}")]
    RoleChanged { from: Role, to: Role },
    #[display("its machine is gone")]
    MachineGone,
    #[display("the drain timed out with {workload} of its workloads still running")]
    DrainTimeout { workload: u32 },
    #[display("destroy")]
    Destroy,

    // Enrollment and keys.
    #[display("its agent has not connected")]
    AgentUnreachable,
    #[display("its agent needs a new certificate")]
    CertificateExpired,
    #[display("it still uses the lost keyring")]
    LostKeyring,
    #[display("{}", describe_renewal(*cause))]
    Renewal { cause: Renewal },
    #[display("every node trusts the new keys, so they are used for signing from now on")]
    NewKeysTrusted,
    #[display("every node has a certificate from the new CA, so the old CA is no longer trusted")]
    CertificatesReissued,

    // WireGuard.
    #[display("the nodes, their addresses or their keys have changed")]
    PeersChanged,
    #[display("the tunnel works on every node, so all traffic moves into it")]
    TunnelTested,

    // Restores.
    #[display("every node has restored the backup")]
    RestoreComplete,

    // Membership. The executor is the member that carries out a change.
    #[display("all masters are initial members")]
    InitialMembers,
    #[display("{executor} will {change} {node}")]
    MemberChangeRequested { executor: NodeName, change: MemberChange, node: NodeName },
    #[display("{executor} has finished changing the member list")]
    MemberChangeDone { executor: NodeName },
    #[display("no member can {change} {node} now, so {executor} will remove {removed}")]
    MemberChangeSubstituted { executor: NodeName, change: MemberChange, node: NodeName, removed: NodeName },
    #[display("{former} can no longer run the member operation, so {executor} takes over")]
    ExecutorReplaced { former: NodeName, executor: NodeName },

    // Manifests.
    #[display("it will {change} {node}")]
    MemberOperation { change: MemberChange, node: NodeName },
    #[display("its member operation was reassigned to another master")]
    MemberOperationReassigned,
    #[display("components are ready to start")]
    ComponentsStarted,
    #[display("its components change")]
    ComponentsChanged,
    #[display("its agent changes")]
    AgentChanged,
    #[display("its agent and its components change")]
    AgentAndComponentsChanged,
    #[display("its keys change")]
    KeysChanged,
    #[display("its keys change, which restarts the components that use them")]
    KeysChangedWithRestart,
    #[display("it will be {want}")]
    Availability { want: Availability },
    #[display("its live config changes, which restarts nothing")]
    LiveConfigChanged,
    #[display("its manifest changes without restarting anything")]
    NoRestart,
    #[display("its data is restored from a backup")]
    Restore,
    #[display("it rolls back because {cause} in the same batch rolled back")]
    BatchRollback { cause: NodeName },
    #[display("it became unreachable during its update, so the update is revoked")]
    ManifestRevoked,

    // Artifacts.
    #[display("{missing} of {total} bundles are not uploaded yet")]
    MissingArtifacts { missing: usize, total: usize },
    #[display("{count} components have packages")]
    PackagedComponents { count: usize },
    #[display("{count} components are not pinned")]
    UnpinnedComponents { count: usize },
    #[display("{count} bundles are not in the local cache")]
    MissingBundles { count: usize },

    // Software.
    #[display("{count} layers")]
    ImageLayers { count: usize },
    #[display("it is not in the local cache")]
    UncachedImage,
    #[display("a registry does not have it")]
    ImageNotInRegistry,
    #[display("{name} {version}")]
    Chart { name: String, version: String },
}

fn describe_renewal(cause: Renewal) -> &'static str {
    match cause {
        Renewal::Rotation => "it needs a certificate from the new CA",
        Renewal::Expired => "its certificate has expired",
        Renewal::ShortLived => "its certificate would expire before the CA",
    }
}
