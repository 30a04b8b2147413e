//! Blocked work and the conditions that it waits for.

use std::fmt;

use castrum_model::availability::Availability;
use castrum_model::keys::Stage;
use castrum_model::membership::MemberChange;
use castrum_model::names::{ComponentName, GroupName, NodeName, ResourcePath, SiteName, Timestamp};
use serde::{Deserialize, Serialize};

use super::{NodeList, Subject, with_text};

/// Something that cannot be done yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocked {
    /// What waits.
    #[serde(serialize_with = "with_text")]
    pub subject: Subject,
    /// What it waits for.
    #[serde(serialize_with = "with_text")]
    pub waits_for: WaitReason,
    /// The [`WaitReason::gate`] of `waits_for`.
    pub gate: Gate,
    /// Since when.
    pub since: Timestamp,
    /// The last observation of the awaited object, for display only.
    pub last_seen: String,
    /// The node concerned, if it is one.
    pub node: Option<NodeName>,
    /// Whether it waits for something that is set aside, so that waiting is no use in this run.
    pub by_debt: bool,
}

/// What something waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Gate {
    /// The next try of a step that failed.
    NextTry {
        /// When it is due.
        at: Timestamp,
    },
    /// Somebody who looks at what has failed for good.
    Somebody,
    /// A place that does not answer.
    Site {
        /// Which.
        site: SiteName,
    },
    /// Another resource: to be ready, or to be gone.
    Resource {
        /// Which.
        path: ResourcePath,
    },
    /// Addresses of machines.
    Addresses,
    /// A machine that somebody has paused, or that is gone and cannot be made anew.
    Machine,
    /// A node's agent to be heard.
    Agent {
        /// Whether it was heard before.
        again: bool,
    },
    /// A machine to have what is asked for before anything is laid down on it.
    Preflight,
    /// What a node itself says that keeps it from going on.
    Node,
    /// A bundle to be in the depot.
    Bundle {
        /// Of which component.
        component: ComponentName,
    },
    /// The agent that a node shall run to be in a depot.
    Program,
    /// Another component to be healthy.
    Component {
        /// Which.
        component: ComponentName,
    },
    /// A membership to be founded.
    Founding {
        /// Of which component.
        component: ComponentName,
    },
    /// Members of a component to come, to go, or to be well first.
    Members {
        /// Of which component.
        component: ComponentName,
    },
    /// Its turn: others of its kind are being changed, or are not well.
    Turn,
    /// The first node of its kind, or one that failed, to be well with the same change for long enough.
    Canary {
        /// Which.
        node: NodeName,
    },
    /// A check on a master that must be ok before one is changed.
    Replication {
        /// The master.
        node: NodeName,
        /// Of which component.
        component: ComponentName,
        /// Which check.
        check: String,
    },
    /// Something else than what the node went back from.
    FellBack {
        /// The generation that it went back from.
        generation: u64,
    },
    /// A node's agent to take up its manifest.
    Manifest {
        /// The generation.
        generation: u64,
    },
    /// Its own checks to be ok.
    Checks {
        /// Of which component.
        component: ComponentName,
    },
    /// A node to have the availability that is wanted of it.
    Availability {
        /// How much workload runs on it, where that matters and was counted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        workload: Option<u32>,
    },
    /// The blueprint to say otherwise.
    Blueprint,
}

impl Gate {
    /// Whether it opens by the node's own doing, and the node goes on then with nobody to tell it.
    pub fn is_of_node(&self) -> bool {
        matches!(self, Self::Checks { .. } | Self::Manifest { .. } | Self::Availability { .. } | Self::Node)
    }

    /// Whether only steps of an installer open it, or another wait that ends.
    pub(crate) fn is_of_steps(&self) -> bool {
        use Gate::{Addresses, Bundle, Component, Founding, Program, Resource, Turn};
        matches!(
            self,
            Addresses | Bundle { .. } | Component { .. } | Founding { .. } | Program | Resource { .. } | Turn
        )
    }
}

/// What blocked work waits for. [`Gate`] is the category of it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the message of each variant describes it")]
#[rustfmt::skip]
pub enum WaitReason {
    // Failed steps and refused changes.
    NextTry { at: Timestamp },
    Operator,
    WorkingAgent,
    OtherChange { components: Vec<ComponentName>, generation: u64 },
    DeclaredRole,
    Declaration,
    NoReplacement,

    // Sites, resources and machines.
    Site { site: SiteName },
    OtherSite { site: SiteName },
    Resource { path: ResourcePath },
    ReplacementResource { path: ResourcePath },
    ResourceRemoval { path: ResourcePath },
    ResourceUser { path: ResourcePath },
    HostRelease { path: ResourcePath },
    MachineAddress,
    MasterAddresses,
    NodeAddresses { missing: usize },
    LostMachine,
    MachineListing { seconds: u64 },

    // Agents.
    PausedAgent,
    Agent { again: bool },
    AgentReconnect,
    AgentOrTimeout { node: NodeName },
    Preflight,
    AgentProblem,
    AgentRestart,
    AgentBinary,
    Manifest { generation: u64 },
    Availability { node: NodeName, want: Availability, workload: Option<u32> },
    KeyRotation { node: NodeName, stage: Stage, reachable: bool },

    // Components and restores.
    Bundle { component: ComponentName },
    Checks { component: ComponentName },
    LocalDependency { component: ComponentName, node: NodeName },
    RemoteDependency { component: ComponentName, on_masters: bool, healthy: usize, total: usize, needed: usize },
    RestoredData { component: ComponentName, restored: ComponentName },
    RestoreSnapshot { component: ComponentName },
    RestoreOnNodes { component: ComponentName, nodes: NodeList },
    RestoreJoin { component: ComponentName, nodes: NodeList },
    RestoreBootstrapNode { component: ComponentName },
    RestoreBootstrap { component: ComponentName, node: NodeName },
    BootstrapNode { component: ComponentName },
    Bootstrap { component: ComponentName, node: NodeName },

    // Membership.
    InitialMembers { component: ComponentName },
    Admission { component: ComponentName },
    MemberChange { component: ComponentName, executor: NodeName, change: MemberChange, node: NodeName },
    BeforeMemberChange { component: ComponentName, condition: MemberCondition, change: MemberChange, node: NodeName },
    FullMembership,
    MemberList,
    MemberRemoval { node: NodeName },
    DeadMemberRemoval { node: NodeName },

    // The rollout schedule.
    Canary { node: NodeName, seconds: u32 },
    FailedCanary { node: NodeName, failure: CanaryFailure },
    FinalBake { node: NodeName, seconds: u32, last: NodeName },
    UpgradeGate { gate: Box<UpgradeGate> },
    OtherNodes,
    MembershipChange,
    LeavingMember { node: NodeName },
    JoiningMembers { nodes: NodeList },
    HealthyMasters { nodes: NodeList },
    MasterRollout { nodes: NodeList },
    MasterRolloutHealth { nodes: NodeList },
    ZoneCapacity { group: GroupName, zone: String },
    GroupCapacity { group: GroupName, minimum: usize },
    PublicCapacity { minimum: usize, serving: usize },
    NewNodes { nodes: NodeList },
    DrainTurn,

    // `castrum recover`.
    RecoveredComponents,
    RecoveredNode { node: NodeName },
    RecoveredMasters,
    RecoveredAgents,
    RecoveryAddress,
}

impl WaitReason {
    /// The category of this reason.
    pub fn gate(&self) -> Gate {
        match self {
            Self::NextTry { at } => Gate::NextTry { at: *at },
            Self::Operator | Self::WorkingAgent => Gate::Somebody,
            Self::OtherChange { generation, .. } => Gate::FellBack { generation: *generation },
            Self::DeclaredRole | Self::Declaration | Self::NoReplacement => Gate::Blueprint,
            Self::Site { site } | Self::OtherSite { site } => Gate::Site { site: site.clone() },
            Self::Resource { path }
            | Self::ReplacementResource { path }
            | Self::ResourceRemoval { path }
            | Self::ResourceUser { path }
            | Self::HostRelease { path } => Gate::Resource { path: path.clone() },
            Self::MachineAddress | Self::MasterAddresses | Self::NodeAddresses { .. } => Gate::Addresses,
            Self::LostMachine | Self::MachineListing { .. } | Self::PausedAgent => Gate::Machine,
            Self::Agent { again } => Gate::Agent { again: *again },
            Self::AgentReconnect | Self::AgentOrTimeout { .. } => Gate::Agent { again: true },
            Self::Preflight => Gate::Preflight,
            Self::AgentProblem | Self::AgentRestart => Gate::Node,
            Self::AgentBinary => Gate::Program,
            Self::Manifest { generation } => Gate::Manifest { generation: *generation },
            Self::Availability { workload, .. } => Gate::Availability { workload: *workload },
            Self::KeyRotation { reachable, .. } => {
                if *reachable {
                    Gate::Turn
                } else {
                    Gate::Agent { again: true }
                }
            }
            Self::Bundle { component } => Gate::Bundle { component: component.clone() },
            Self::Checks { component } => Gate::Checks { component: component.clone() },
            Self::LocalDependency { component, .. }
            | Self::RemoteDependency { component, .. }
            | Self::RestoredData { component, .. }
            | Self::RestoreSnapshot { component }
            | Self::RestoreOnNodes { component, .. }
            | Self::RestoreJoin { component, .. }
            | Self::RestoreBootstrapNode { component }
            | Self::RestoreBootstrap { component, .. } => Gate::Component { component: component.clone() },
            Self::BootstrapNode { component } | Self::Bootstrap { component, .. } => {
                Gate::Founding { component: component.clone() }
            }
            Self::InitialMembers { component }
            | Self::Admission { component }
            | Self::MemberChange { component, .. }
            | Self::BeforeMemberChange { component, .. } => Gate::Members { component: component.clone() },
            Self::FullMembership
            | Self::MemberList
            | Self::MemberRemoval { .. }
            | Self::DeadMemberRemoval { .. }
            | Self::OtherNodes
            | Self::MembershipChange
            | Self::LeavingMember { .. }
            | Self::JoiningMembers { .. }
            | Self::HealthyMasters { .. }
            | Self::MasterRollout { .. }
            | Self::MasterRolloutHealth { .. }
            | Self::ZoneCapacity { .. }
            | Self::GroupCapacity { .. }
            | Self::PublicCapacity { .. }
            | Self::NewNodes { .. }
            | Self::DrainTurn
            | Self::RecoveredComponents
            | Self::RecoveredNode { .. }
            | Self::RecoveredMasters
            | Self::RecoveredAgents
            | Self::RecoveryAddress => Gate::Turn,
            Self::Canary { node, .. } | Self::FailedCanary { node, .. } | Self::FinalBake { node, .. } => {
                Gate::Canary { node: node.clone() }
            }
            Self::UpgradeGate { gate } => Gate::Replication {
                node: gate.node.clone(),
                component: gate.component.clone(),
                check: gate.check.clone(),
            },
        }
    }

    /// The text of the reason. With `one_of_many`, it is worded for a line about that node and others that wait in the same way.
    pub fn describe(&self, one_of_many: Option<&NodeName>) -> String {
        let its = if one_of_many.is_some() { "their" } else { "its" };
        let name = |node: &NodeName| {
            if Some(node) == one_of_many { "the same node".to_owned() } else { node.to_string() }
        };
        match self {
            Self::NextTry { .. } => format!("{its} next try"),
            Self::Operator => "somebody to look at it".to_owned(),
            Self::WorkingAgent => "an agent that comes up there".to_owned(),
            Self::OtherChange { components, .. } => {
                format!("another change of {}, or to be told to try the same again", components.join(", "))
            }
            Self::DeclaredRole => "the blueprint to declare it in its role".to_owned(),
            Self::Declaration => "the blueprint to declare it again".to_owned(),
            Self::NoReplacement => "it not to be replaced".to_owned(),
            Self::Site { site } => format!("the site `{site}` to be seen again"),
            Self::OtherSite { site } => {
                format!("the site `{site}` to be seen again, where its machine may be")
            }
            Self::Resource { path } => format!("the {} `{}`", path.kind, path.name),
            Self::ReplacementResource { path } => {
                format!("the {} `{}`, which the new machine needs", path.kind, path.name)
            }
            Self::ResourceRemoval { path } => format!("{path} to be removed"),
            Self::ResourceUser { path } => format!("`{path}`, which may still use it"),
            Self::HostRelease { path } => format!("{} to leave the machine that it is to have", path.name),
            Self::MachineAddress => "the address of its machine".to_owned(),
            Self::MasterAddresses => "the addresses of all masters, which its boot data names".to_owned(),
            Self::NodeAddresses { missing } => {
                format!("the addresses of {missing} more nodes, which its config names")
            }
            Self::LostMachine => format!("{its} machine to be there again"),
            Self::MachineListing { seconds } => {
                format!("{its} place to show its machine, which may take {seconds} s")
            }
            Self::PausedAgent | Self::Agent { .. } => format!("{its} agent to be heard"),
            Self::AgentReconnect => format!("{its} agent to be heard again"),
            Self::AgentOrTimeout { node } => format!("{} to be heard again, or to be silent", name(node)),
            Self::Preflight => format!("{its} machine to have what is asked for"),
            Self::AgentProblem => format!("{its} agent to go on"),
            Self::AgentRestart => format!("{its} agent to be started with them"),
            Self::AgentBinary => "the agent that it shall run to be in the depot".to_owned(),
            Self::Manifest { generation } => format!("{its} agent to take up generation {generation}"),
            Self::Availability { node, want, workload } => match workload {
                Some(0) | None => format!("a master to make it {want}"),
                Some(1) => format!("1 task to end on {}", name(node)),
                Some(count) => format!("{count} tasks to end on {}", name(node)),
            },
            Self::KeyRotation { node, stage, .. } => match stage {
                Stage::Overlap => format!("{node} to trust the new keys beside the old ones"),
                Stage::Steady | Stage::Reissue => {
                    format!("{node} to be well with a certificate of the new CA")
                }
            },
            Self::Bundle { component } => format!("the bundle of {component} to be in the depot"),
            Self::Checks { .. } => format!("{its} checks to be ok"),
            Self::LocalDependency { component, node } => format!("{component} on {}", name(node)),
            Self::RemoteDependency { component, on_masters, healthy, total, needed } => format!(
                "{component} is healthy on {healthy} of {total} {}, and {needed} are needed",
                if *on_masters { "masters" } else { "agents" }
            ),
            Self::RestoredData { restored, .. } => format!("{restored} to be restored from its backup"),
            Self::RestoreSnapshot { .. } => format!("{its} snapshot to be in the depot of a master"),
            Self::RestoreOnNodes { nodes, .. } => format!("{nodes} to lay it down and be healthy"),
            Self::RestoreJoin { nodes, .. } => format!("{nodes} to join it"),
            Self::RestoreBootstrapNode { .. } => "a master that can found it".to_owned(),
            Self::RestoreBootstrap { node, .. } => format!("{node} to found it from the backup"),
            Self::BootstrapNode { component } => format!("a master to be chosen that founds {component}"),
            Self::Bootstrap { component, node } => format!("{component} to be founded on {node}"),
            Self::InitialMembers { component } => {
                format!("the first members of {component} to be written down")
            }
            Self::Admission { component } => format!("{its} admission to the members of {component}"),
            Self::MemberChange { executor, change, node, .. } => {
                format!("{executor} to {} {node}", change.as_str())
            }
            Self::BeforeMemberChange { condition, change, node, .. } => format!(
                "{condition}, before {node} {}",
                match change {
                    MemberChange::Admit => "is admitted",
                    MemberChange::Promote => "is given a vote",
                    MemberChange::Expel => "is expelled",
                }
            ),
            Self::FullMembership => "it to be a member of all that masters are members of".to_owned(),
            Self::MemberList => "the members to be written down, of which it may be one".to_owned(),
            Self::MemberRemoval { node } => format!("{node} to be expelled from all that it is a member of"),
            Self::DeadMemberRemoval { node } => {
                format!("the member that {} was to be expelled, whose machine is gone", name(node))
            }
            Self::Canary { node, seconds } => {
                format!("{node}, which has the change first, to be healthy with it for {seconds} s")
            }
            Self::FailedCanary { node, failure } => {
                format!("{node} to be well with the same change: it {failure}")
            }
            Self::FinalBake { node, seconds, last } => format!(
                "{node} to be healthy with its change for {seconds} s: after {}, nobody goes back",
                name(last)
            ),
            Self::UpgradeGate { gate } => gate.describe(&name(&gate.node)),
            Self::OtherNodes => "other nodes of its kind to be healthy after their change".to_owned(),
            Self::MembershipChange => "the members of what masters run to be changed".to_owned(),
            Self::LeavingMember { node } => format!("{node} to be expelled first"),
            Self::JoiningMembers { nodes } => format!("{nodes} to become a member first"),
            Self::HealthyMasters { nodes } => format!("masters to be well first: {nodes}"),
            Self::MasterRollout { nodes } => format!("masters to be changed first: {nodes}"),
            Self::MasterRolloutHealth { nodes } => {
                format!("masters to be healthy with the same change: {nodes}")
            }
            Self::ZoneCapacity { group, zone } => {
                format!("another node of {group} in the zone {zone} to serve")
            }
            Self::GroupCapacity { group, minimum } => format!("{minimum} of {group} to serve beside it"),
            Self::PublicCapacity { minimum, serving } => {
                format!("{minimum} public agents to serve beside it, and {serving} do")
            }
            Self::NewNodes { nodes } => format!("others to serve in its place: {nodes}"),
            Self::DrainTurn => format!("{its} turn to be drained"),
            Self::RecoveredComponents => format!("{its} components to be healthy after the change"),
            Self::RecoveredNode { node } => format!("{node} to be well"),
            Self::RecoveredMasters => "the masters to be well".to_owned(),
            Self::RecoveredAgents => "other agents to be well".to_owned(),
            Self::RecoveryAddress => "the address of its machine to be well".to_owned(),
        }
    }
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.describe(None))
    }
}

/// A condition that must hold before a membership change starts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum MemberCondition {
    Majority,
    OtherMembers,
    MasterRollout,
    Executor,
    UpgradeGate { gate: Box<UpgradeGate> },
}

impl fmt::Display for MemberCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Self::Majority => "a majority of its members to be well".to_owned(),
            Self::OtherMembers => "every other member to be well".to_owned(),
            Self::MasterRollout => "the changes of masters to end".to_owned(),
            Self::Executor => "a member that has not just gone back from a change".to_owned(),
            Self::UpgradeGate { gate } => gate.describe(gate.node.as_str()),
        };
        f.pad(&text)
    }
}

/// A check that must pass on a master before another master is changed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UpgradeGate {
    /// The master that runs the check.
    pub node: NodeName,
    /// The component that declares the check.
    pub component: ComponentName,
    /// The name of the check.
    pub check: String,
    /// The description of the check in the stack.
    pub description: String,
}

impl UpgradeGate {
    fn describe(&self, node: &str) -> String {
        format!("check {} of {} to be ok on {node}: {}", self.check, self.component, self.description)
    }
}

/// How a change failed on the node that got it first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CanaryFailure {
    /// The node rolled its components back.
    RolledBack,
    /// The node rolled its agent back.
    AgentRolledBack,
    /// The node became unreachable.
    Unreachable,
}

impl fmt::Display for CanaryFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RolledBack => "went back from it; mend the change, or try the same again with `--retry`",
            Self::AgentRolledBack => "went back from it; bring another agent",
            Self::Unreachable => "fell silent with it; bring the node back, or replace it",
        })
    }
}
