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
use serde::{Deserialize, Serialize};

use super::{FailureArea, StepId};
use crate::lock::StateChange;

/// One step of a plan. It is plain data and leaves no decisions to the executor.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Step {
    /// The [`Action::id`] of the action.
    pub id: StepId,
    /// The action to execute.
    pub action: Action,
    /// Why the step is planned.
    pub reason: StepReason,
}

impl Step {
    /// The step that executes `action`.
    pub fn new(action: Action, reason: StepReason) -> Self {
        Self { id: action.id(), action, reason }
    }
}

/// What a step does.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum Action {
    /// Create or update a resource.
    Ensure(EnsureStep),
    /// Remove a resource.
    Remove {
        /// The resource.
        path: ResourcePath,
    },
    /// Install the agent on a machine over SSH and issue its certificate.
    Enroll {
        /// The node.
        node: NodeName,
        /// The machine's SSH address.
        address: IpAddr,
    },
    /// Enroll a node again whose keyring was lost.
    Reenroll {
        /// The node.
        node: NodeName,
        /// The machine's SSH address.
        address: IpAddr,
    },
    /// Upload bundles to a master's artifact store.
    Upload {
        /// The master.
        node: NodeName,
        /// The missing blobs, in boot order.
        blobs: Vec<Blob>,
    },
    /// Record a component's bootstrap node, before the node is told to bootstrap.
    SetBootstrapNode {
        /// The component.
        component: ComponentName,
        /// The node.
        node: NodeName,
        /// The previous bootstrap node that this one replaces.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        replaces: Option<NodeName>,
    },
    /// Record a component's member list and its pending member operation.
    SetMembers {
        /// The component.
        component: ComponentName,
        /// The members and the change.
        member_list: MemberList,
    },
    /// End a restore that every node has applied.
    EndRestore {
        /// The component.
        component: ComponentName,
        /// The id of the restore.
        id: String,
    },
    /// Restart a restore whose bootstrap node was lost, together with the restored data.
    RestartRestore {
        /// The component.
        component: ComponentName,
        /// The id of the restore.
        id: String,
    },
    /// Issue a new certificate for a node's key. The node receives it with its next manifest.
    Renew {
        /// The node.
        node: NodeName,
        /// The node's cluster address.
        address: IpAddr,
    },
    /// Advance the key rotation to its next stage.
    AdvanceKeyRotation {
        /// The stage that every node has reached.
        from: RotationStage,
    },
    /// Clear a node's replacement mark after its old machine was deleted.
    EndReplacement {
        /// The node.
        node: NodeName,
    },
    /// Have a master run one stage of decommissioning a node.
    Decommission {
        /// The node.
        node: NodeName,
        /// The stage to run.
        stage: DecommissionStep,
    },
    /// Publish a node's next manifest.
    Publish {
        /// The complete manifest.
        manifest: Arc<Manifest>,
        /// The manifest's content digest.
        content: Digest,
    },
}

impl Action {
    /// The transition of the cluster state that the action makes, if any. Both a forecast and a run apply it.
    pub fn state_change(&self) -> Option<StateChange> {
        Some(match self {
            Self::SetBootstrapNode { component, node, replaces } => StateChange::SetBootstrapNode {
                component: component.clone(),
                node: node.clone(),
                replaces: replaces.clone(),
            },
            Self::SetMembers { component, member_list } => {
                StateChange::SetMembers { component: component.clone(), members: member_list.clone() }
            }
            Self::EndRestore { component, id } => {
                StateChange::EndRestore { component: component.clone(), id: id.clone() }
            }
            Self::RestartRestore { component, id } => {
                StateChange::RestartRestore { component: component.clone(), id: id.clone() }
            }
            Self::EndReplacement { node } | Self::Decommission { node, stage: DecommissionStep::Cancel } => {
                StateChange::ClearLifecycle(node.clone())
            }
            _ => return None,
        })
    }

    /// The id of the step that executes this action.
    pub fn id(&self) -> StepId {
        match self {
            Self::Ensure(EnsureStep { path, .. }) => StepId::Ensure { path: path.clone() },
            Self::Remove { path } => StepId::Remove { path: path.clone() },
            Self::Enroll { node, .. } => StepId::Enroll { node: node.clone() },
            Self::Reenroll { node, .. } => StepId::Reenroll { node: node.clone() },
            Self::Upload { node, .. } => StepId::Upload { node: node.clone() },
            Self::SetBootstrapNode { component, .. } => {
                StepId::SetBootstrapNode { component: component.clone() }
            }
            Self::SetMembers { component, member_list } => {
                StepId::SetMembers { component: component.clone(), serial: member_list.serial }
            }
            Self::EndRestore { component, .. } => StepId::EndRestore { component: component.clone() },
            Self::RestartRestore { component, .. } => StepId::RestartRestore { component: component.clone() },
            Self::Renew { node, .. } => StepId::Renew { node: node.clone() },
            Self::AdvanceKeyRotation { from } => StepId::AdvanceKeyRotation { from: *from },
            Self::EndReplacement { node } => StepId::EndReplacement { node: node.clone() },
            Self::Decommission { node, stage } => StepId::Decommission { node: node.clone(), stage: *stage },
            Self::Publish { manifest, .. } => {
                StepId::Publish { node: manifest.node.clone(), generation: manifest.generation }
            }
        }
    }

    /// The node that the action concerns.
    pub fn node(&self) -> Option<NodeName> {
        match self {
            Self::SetBootstrapNode { node, .. } => Some(node.clone()),
            _ => self.id().node(),
        }
    }

    /// The phase of the work that the step belongs to.
    pub fn area(&self) -> FailureArea {
        match self {
            Self::Ensure(_) | Self::Remove { .. } | Self::EndReplacement { .. } => {
                FailureArea::Infrastructure
            }
            Self::Enroll { .. } | Self::Reenroll { .. } => FailureArea::Boot,
            Self::Upload { .. }
            | Self::SetBootstrapNode { .. }
            | Self::SetMembers { .. }
            | Self::EndRestore { .. }
            | Self::RestartRestore { .. }
            | Self::Renew { .. }
            | Self::AdvanceKeyRotation { .. }
            | Self::Decommission { .. }
            | Self::Publish { .. } => FailureArea::Platform,
        }
    }
}

/// Creates or updates a resource.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EnsureStep {
    /// The resource.
    pub path: ResourcePath,
    /// The desired properties.
    pub spec: ResourceSpec,
    /// Whether the resource does not exist yet.
    pub create: bool,
    /// Whether a new machine joins the cluster through its user data.
    pub joins: bool,
}

/// Why a step is planned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum StepReason {
    // Resources and machines.
    Missing,
    Drifted,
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

    // Bootstrap nodes and restores.
    FirstCandidate { node: NodeName },
    BootstrapNodeRemoved { former: NodeName, node: NodeName },
    BootstrapNodeLost { former: NodeName, node: NodeName },
    DependentBootstrapNodeLost { former: NodeName, node: NodeName, component: ComponentName },
    RestoreWithoutMajority { former: NodeName },
    RestoreComplete,

    // Membership. The executor is the member that carries out a change.
    InitialMembers,
    MemberJoins { node: NodeName },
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
    NoRestart,
    Restore,
    BatchRollback { cause: NodeName },
    ManifestRevoked,

    // Artifacts.
    MissingArtifacts { missing: usize, total: usize },
    PackagedComponents { count: usize },
    UnpinnedComponents { count: usize },
    MissingBundles { count: usize },
}

impl StepReason {
    /// The text of the reason. For a line that already names the node `known`, that node is called "it".
    pub fn describe(&self, known: Option<&NodeName>) -> String {
        let name = |node: &NodeName| if Some(node) == known { "it".to_owned() } else { node.to_string() };
        match self {
            Self::Missing => "does not exist".to_owned(),
            Self::Drifted => "differs from the blueprint".to_owned(),
            Self::PoweredOff => "is powered off".to_owned(),
            Self::NotReady { note } => note.clone().unwrap_or_else(|| "is not ready".to_owned()),
            Self::Undeclared => "is no longer declared".to_owned(),
            Self::Redeclared => "was being decommissioned, but is declared again".to_owned(),
            Self::Replaced => "is being replaced".to_owned(),
            Self::RoleChanged { from, to } => {
                format!("is being replaced: its role changed from {from} to {to}")
            }
            Self::MachineGone => "its machine is gone".to_owned(),
            Self::DrainTimeout { workload } => {
                format!("the drain timed out with {workload} of its tasks still running")
            }
            Self::Destroy => "destroy".to_owned(),
            Self::AgentUnreachable => "its agent has not connected".to_owned(),
            Self::CertificateExpired => "its agent needs a new certificate".to_owned(),
            Self::LostKeyring => "it still uses the lost keyring".to_owned(),
            Self::Renewal { cause } => match cause {
                Renewal::Rotation => "it needs a certificate from the new CA",
                Renewal::Expired => "its certificate has expired",
                Renewal::Age => "two thirds of its certificate's lifetime have passed",
            }
            .to_owned(),
            Self::NewKeysTrusted => {
                "every node trusts the new keys, so they are used for signing from now on".to_owned()
            }
            Self::CertificatesReissued => {
                "every node has a certificate from the new CA, so the old CA is no longer trusted".to_owned()
            }
            Self::FirstCandidate { node } => {
                format!("{} is the first master that is ready to bootstrap", name(node))
            }
            Self::BootstrapNodeRemoved { former, node } => format!(
                "new nodes can no longer join through {former}, and {} is the first healthy member",
                name(node)
            ),
            Self::BootstrapNodeLost { former, node } => {
                format!("bootstrap node {former} is unavailable, and {} has already joined", name(node))
            }
            Self::DependentBootstrapNodeLost { former, node, component } => {
                format!(
                    "bootstrap node {former} is unavailable, and {} is a member of {component}",
                    name(node)
                )
            }
            Self::RestoreWithoutMajority { former } => {
                format!("bootstrap node {former} is unavailable, and too few masters had joined it")
            }
            Self::RestoreComplete => "every node has restored the backup".to_owned(),
            Self::InitialMembers => "all masters are initial members".to_owned(),
            Self::MemberJoins { node } => format!("{node} joins by itself"),
            Self::MemberChangeRequested { executor, change, node } => {
                format!("{executor} will {} {node}", change.as_str())
            }
            Self::MemberChangeDone { executor } => format!("{executor} has completed the member operation"),
            Self::MemberChangeSubstituted { executor, change, node, removed } => {
                format!("no member can {} {node} now, so {executor} will remove {removed}", change.as_str())
            }
            Self::ExecutorReplaced { former, executor } => {
                format!("{former} can no longer run the member operation, so {executor} takes over")
            }
            Self::MemberOperation { change, node } => format!("it will {} {node}", change.as_str()),
            Self::MemberOperationReassigned => {
                "its member operation was reassigned to another master".to_owned()
            }
            Self::ComponentsStarted => "components are ready to start".to_owned(),
            Self::ComponentsChanged => "its components change".to_owned(),
            Self::AgentChanged => "its agent changes".to_owned(),
            Self::AgentAndComponentsChanged => "its agent and its components change".to_owned(),
            Self::KeysChanged => "its keys change".to_owned(),
            Self::KeysChangedWithRestart => {
                "its keys change, which restarts the components that use them".to_owned()
            }
            Self::Availability { want } => format!("it will be {want}"),
            Self::NoRestart => "its manifest changes without restarting anything".to_owned(),
            Self::Restore => "its data is restored from a backup".to_owned(),
            Self::BatchRollback { cause } => {
                format!("it rolls back because {cause} in the same batch rolled back")
            }
            Self::ManifestRevoked => {
                "it became unreachable during its update, so the update is revoked".to_owned()
            }
            Self::MissingArtifacts { missing, total } => {
                format!("{missing} of {total} bundles are not uploaded yet")
            }
            Self::PackagedComponents { count } => format!("{count} components have packages"),
            Self::UnpinnedComponents { count } => format!("{count} components are not pinned"),
            Self::MissingBundles { count } => format!("{count} bundles are not in the local cache"),
        }
    }
}

impl fmt::Display for StepReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.describe(None))
    }
}
