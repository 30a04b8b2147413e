//! Steps: the actions that the engine executes.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use castrum_model::availability::{Availability, Leave};
use castrum_model::keys::{Renewal, Stage};
use castrum_model::manifest::{Blob, Manifest};
use castrum_model::membership::{Charter, MemberChange};
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, Role};
use castrum_model::resource::ResourceSpec;
use serde::{Deserialize, Serialize};

use super::{Area, StepId};
use crate::lock::StateChange;

/// One thing to do. It is plain data: nothing is left to choose when it is done.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Step {
    /// The [`Action::id`] of the action.
    pub id: StepId,
    /// What is done.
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
    /// Make a resource, or change it.
    Ensure(EnsureStep),
    /// Remove a resource.
    Remove {
        /// Which.
        path: ResourcePath,
    },
    /// Bring the agent to a machine over SSH and admit it.
    Enroll {
        /// The node.
        node: NodeName,
        /// Where its machine is reached.
        address: IpAddr,
    },
    /// Admit a node anew that joined with a keyring which was lost.
    Readmit {
        /// The node.
        node: NodeName,
        /// Where its machine is reached.
        address: IpAddr,
    },
    /// Put bundles into the depot of a master.
    Fill {
        /// The master.
        node: NodeName,
        /// What it lacks, in boot order.
        blobs: Vec<Blob>,
    },
    /// Pin the node that founds a component's membership, before it is asked to.
    Found {
        /// The component.
        component: ComponentName,
        /// The node.
        node: NodeName,
        /// The founder through which nobody joins any more, in whose place it is from now on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        instead_of: Option<NodeName>,
    },
    /// Write down who the members of a component are, and what one of them is asked to change of that.
    Charter {
        /// The component.
        component: ComponentName,
        /// The members and the change.
        charter: Charter,
    },
    /// Forget a restore that is laid down on every node.
    EndRestore {
        /// The component.
        component: ComponentName,
        /// Which restore.
        id: String,
    },
    /// Begin a restore anew, since whoever has founded from it is away, and with it what it has founded.
    RestoreAgain {
        /// The component.
        component: ComponentName,
        /// Which restore.
        id: String,
    },
    /// Sign another certificate for a node's key. The node gets it with its next manifest.
    Renew {
        /// The node.
        node: NodeName,
        /// The address that others reach it at.
        address: IpAddr,
    },
    /// Take the rotation of the cluster's keys one stage further.
    TurnKeys {
        /// The stage that everybody has reached.
        from: Stage,
    },
    /// Forget that a node's machine is to be replaced: it is gone.
    EndReplacement {
        /// The node.
        node: NodeName,
    },
    /// Let a master see off a node that leaves for good.
    Leave {
        /// The node.
        node: NodeName,
        /// How far.
        leave: Leave,
    },
    /// Give a node its next manifest.
    Publish {
        /// The manifest, whole.
        manifest: Arc<Manifest>,
        /// Its content.
        content: Digest,
    },
}

impl Action {
    /// The transition of the cluster state that the action makes, if any. Both a forecast and a run apply it.
    pub fn state_change(&self) -> Option<StateChange> {
        Some(match self {
            Self::Found { component, node, instead_of } => StateChange::SetBootstrapNode {
                component: component.clone(),
                node: node.clone(),
                replaces: instead_of.clone(),
            },
            Self::Charter { component, charter } => {
                StateChange::SetMembers { component: component.clone(), members: charter.clone() }
            }
            Self::EndRestore { component, id } => {
                StateChange::EndRestore { component: component.clone(), id: id.clone() }
            }
            Self::RestoreAgain { component, id } => {
                StateChange::RestartRestore { component: component.clone(), id: id.clone() }
            }
            Self::EndReplacement { node } | Self::Leave { node, leave: Leave::Stay } => {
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
            Self::Readmit { node, .. } => StepId::Readmit { node: node.clone() },
            Self::Fill { node, .. } => StepId::Fill { node: node.clone() },
            Self::Found { component, .. } => StepId::Found { component: component.clone() },
            Self::Charter { component, charter } => {
                StepId::Charter { component: component.clone(), serial: charter.serial }
            }
            Self::EndRestore { component, .. } => StepId::EndRestore { component: component.clone() },
            Self::RestoreAgain { component, .. } => StepId::RestoreAgain { component: component.clone() },
            Self::Renew { node, .. } => StepId::Renew { node: node.clone() },
            Self::TurnKeys { from } => StepId::TurnKeys { from: *from },
            Self::EndReplacement { node } => StepId::EndReplacement { node: node.clone() },
            Self::Leave { node, leave } => StepId::Leave { node: node.clone(), leave: *leave },
            Self::Publish { manifest, .. } => {
                StepId::Publish { node: manifest.node.clone(), generation: manifest.generation }
            }
        }
    }

    /// The node that the action concerns.
    pub fn node(&self) -> Option<NodeName> {
        match self {
            Self::Found { node, .. } => Some(node.clone()),
            _ => self.id().node(),
        }
    }

    /// The part of the work that the step belongs to.
    pub fn area(&self) -> Area {
        match self {
            Self::Ensure(_) | Self::Remove { .. } | Self::EndReplacement { .. } => Area::Infrastructure,
            Self::Enroll { .. } | Self::Readmit { .. } => Area::Boot,
            Self::Fill { .. }
            | Self::Found { .. }
            | Self::Charter { .. }
            | Self::EndRestore { .. }
            | Self::RestoreAgain { .. }
            | Self::Renew { .. }
            | Self::TurnKeys { .. }
            | Self::Leave { .. }
            | Self::Publish { .. } => Area::Platform,
        }
    }
}

/// Make a resource, or change it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EnsureStep {
    /// Which.
    pub path: ResourcePath,
    /// As what.
    pub spec: ResourceSpec,
    /// Whether it is new.
    pub create: bool,
    /// Whether a new machine is told by boot data how to join.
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
    MemberOrder { change: MemberChange, node: NodeName },
    MemberOrderReassigned,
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
            Self::PoweredOff => "is off".to_owned(),
            Self::NotReady { note } => note.clone().unwrap_or_else(|| "is not ready".to_owned()),
            Self::Undeclared => "is not declared any more".to_owned(),
            Self::Redeclared => "had begun to leave, and is declared again".to_owned(),
            Self::Replaced => "is replaced".to_owned(),
            Self::RoleChanged { from, to } => format!("is replaced: its role was {from}, and is {to} by now"),
            Self::MachineGone => "its machine is gone".to_owned(),
            Self::DrainTimeout { workload } => format!("of its workload {workload} did not end in time"),
            Self::Destroy => "destroy".to_owned(),
            Self::AgentUnreachable => "its agent is not heard".to_owned(),
            Self::CertificateExpired => "its agent is to get another certificate".to_owned(),
            Self::LostKeyring => "it holds to the keyring that was lost".to_owned(),
            Self::Renewal { cause } => match cause {
                Renewal::Rotation => "the new CA is to vouch for it",
                Renewal::Expired => "its certificate has ended",
                Renewal::Age => "two thirds of its certificate's life are over",
            }
            .to_owned(),
            Self::NewKeysTrusted => "every node trusts the new keys: they sign from now on".to_owned(),
            Self::CertificatesReissued => {
                "every node shows a certificate of the new CA: the old one is not trusted any more".to_owned()
            }
            Self::FirstCandidate { node } => format!("{} is the first that can", name(node)),
            Self::BootstrapNodeRemoved { former, node } => format!(
                "nobody joins through {former} any more, and {} is the first member that is well",
                name(node)
            ),
            Self::BootstrapNodeLost { former, node } => {
                format!("{former} is away, and {} has joined what it has founded", name(node))
            }
            Self::DependentBootstrapNodeLost { former, node, component } => {
                format!("{former} is away, and {} has its part in {component}", name(node))
            }
            Self::RestoreWithoutMajority { former } => {
                format!("{former} is away, and too few have joined what it was to found")
            }
            Self::RestoreComplete => "it is laid down on every node".to_owned(),
            Self::InitialMembers => "all masters found it together".to_owned(),
            Self::MemberJoins { node } => format!("{node} becomes a member by itself"),
            Self::MemberChangeRequested { executor, change, node } => {
                format!("{executor} is asked to {} {node}", change.as_str())
            }
            Self::MemberChangeDone { executor } => format!("{executor} has done it"),
            Self::MemberChangeSubstituted { executor, change, node, removed } => {
                format!("nobody can {} {node} now, and {executor} is to expel {removed}", change.as_str())
            }
            Self::ExecutorReplaced { former, executor } => {
                format!("{former} cannot be asked any more, and {executor} is")
            }
            Self::MemberOrder { change, node } => format!("it is to {} {node}", change.as_str()),
            Self::MemberOrderReassigned => "another one is asked for what it was".to_owned(),
            Self::ComponentsStarted => "components have opened".to_owned(),
            Self::ComponentsChanged => "its components change".to_owned(),
            Self::AgentChanged => "its agent changes".to_owned(),
            Self::AgentAndComponentsChanged => "its agent and its components change".to_owned(),
            Self::KeysChanged => "its keys change".to_owned(),
            Self::KeysChangedWithRestart => "its keys change, and what reads them is restarted".to_owned(),
            Self::Availability { want } => format!("it is to be {want}"),
            Self::NoRestart => "nothing of what it runs is restarted".to_owned(),
            Self::Restore => "its data is replaced by that of a backup".to_owned(),
            Self::BatchRollback { cause } => {
                format!("it goes back to what it ran before, as {cause} of its batch did")
            }
            Self::ManifestRevoked => "it fell silent in its turn, and is to come back as it was".to_owned(),
            Self::MissingArtifacts { missing, total } => {
                format!("{missing} of {total} bundles are in no depot")
            }
            Self::PackagedComponents { count } => format!("{count} components have packages"),
            Self::UnpinnedComponents { count } => format!("{count} components are not pinned"),
            Self::MissingBundles { count } => format!("{count} bundles are not here"),
        }
    }
}

impl fmt::Display for StepReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.describe(None))
    }
}
