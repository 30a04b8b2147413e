//! Blocked work and the conditions that it waits for.

use std::fmt;

use castrum_model::availability::Availability;
use castrum_model::keys::RotationStage;
use castrum_model::membership::MemberChange;
use castrum_model::names::{ComponentName, GroupName, NodeName, ResourcePath, SiteName, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{NodeList, Subject, WithText, with_text};

/// Work that cannot start or finish yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Blocked {
    #[serde(serialize_with = "with_text")]
    #[schemars(with = "WithText<'static, Subject>")]
    pub subject: Subject,
    #[serde(serialize_with = "with_text")]
    #[schemars(with = "WithText<'static, WaitReason>")]
    pub waits_for: WaitReason,
    /// The [`WaitReason::condition`] of `waits_for`.
    pub condition: Condition,
    pub since: Timestamp,
    /// The last observation of the awaited object, for display only.
    pub last_seen: String,
    pub node: Option<NodeName>,
    /// Whether the wait cannot end in this run, usually because it depends on something that has failed.
    pub stalled: bool,
}

/// The category of a [`WaitReason`]. Each variant describes what the blocked work waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Condition {
    /// The retry of a failed step.
    Retry { at: Timestamp },
    /// An operator to fix a permanent failure.
    OperatorAction,
    /// A site to become observable again.
    Site { site: SiteName },
    /// Another resource to become ready or to be deleted.
    Resource { path: ResourcePath },
    /// Machines to get their addresses.
    Addresses,
    /// A machine that is paused, or that is missing and cannot be re-created.
    Machine,
    /// A heartbeat from a node's agent. `reconnect` is set if the agent has connected before.
    Agent { reconnect: bool },
    /// A machine to pass its preflight checks.
    Preflight,
    /// The fix of a problem that the node's agent reports.
    NodeProblem,
    /// A bundle to be uploaded to the artifact store.
    Bundle { component: ComponentName },
    /// The desired agent binary to be uploaded to the artifact store.
    AgentBinary,
    /// Another component to be healthy.
    Component { component: ComponentName },
    /// The members of a component to be added, removed or healthy.
    Members { component: ComponentName },
    /// The node's turn in the rollout, while other nodes are updating or unhealthy.
    Turn,
    /// The canary, or a node on which the change failed, to stay healthy with the change for long enough.
    Canary { node: NodeName },
    /// An upgrade gate: a check that must pass on one master before another is changed.
    UpgradeGate { node: NodeName, component: ComponentName, check: String },
    /// A new change, after the node rolled back the manifest with this generation.
    RolledBack { generation: u64 },
    /// A node's agent to apply its manifest.
    Manifest { generation: u64 },
    /// A component's own health checks to pass.
    Checks { component: ComponentName },
    /// A node to be cordoned, drained or uncordoned.
    Availability {
        /// How many workloads still run on the node, if it is being drained and they were counted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        workload: Option<u32>,
    },
    /// A change of the blueprint.
    Blueprint,
}

impl Condition {
    /// Whether the node can meet the condition on its own and then continue without the CLI.
    pub fn is_met_by_node(&self) -> bool {
        matches!(
            self,
            Self::Checks { .. } | Self::Manifest { .. } | Self::Availability { .. } | Self::NodeProblem
        )
    }

    /// Whether the condition can only be met by a step of the CLI or by the end of another wait.
    pub(crate) fn needs_step(&self) -> bool {
        matches!(
            self,
            Self::Addresses
                | Self::Bundle { .. }
                | Self::Component { .. }
                | Self::AgentBinary
                | Self::Resource { .. }
                | Self::Turn
        )
    }
}

/// Why work is blocked. [`Condition`] is the category of the reason.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum WaitReason {
    // Failed steps and refused changes.
    Retry { at: Timestamp },
    Operator,
    WorkingAgent,
    DifferentChange { components: Vec<ComponentName>, generation: u64 },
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

    // Node agents.
    PausedAgent,
    Agent { reconnect: bool },
    AgentReconnect,
    Reboot,
    AgentOrTimeout { node: NodeName },
    Preflight,
    AgentProblem,
    AgentRestart,
    AgentBinary,
    Manifest { generation: u64 },
    Availability { node: NodeName, want: Availability, workload: Option<u32> },
    KeyRotation { node: NodeName, stage: RotationStage, reachable: bool },

    // Components and restores.
    Bundle { component: ComponentName },
    Checks { component: ComponentName },
    LocalDependency { component: ComponentName, node: NodeName },
    RemoteDependency(DependencyHealth),
    RestoreSnapshot { component: ComponentName },
    RestoreOnNodes { component: ComponentName, nodes: NodeList },

    // Membership.
    InitialMembers { component: ComponentName },
    MemberAddition { component: ComponentName },
    MemberChange { component: ComponentName, executor: NodeName, change: MemberChange, node: NodeName },
    BeforeMemberChange(BlockedMemberChange),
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
    UpgradeOrder { component: ComponentName, after: ComponentName, nodes: NodeList },
    ZoneCapacity { group: GroupName, zone: String },
    GroupCapacity { group: GroupName, minimum: usize },
    PublicCapacity { minimum: usize, serving: usize },
    NewNodes { nodes: NodeList },
    DrainTurn,

    // `castrum state recover`.
    RecoveredComponents,
    RecoveredNode { node: NodeName },
    RecoveredMasters,
    RecoveredAgents,
    RecoveryAddress,
}

impl WaitReason {
    pub fn condition(&self) -> Condition {
        match self {
            Self::Retry { at } => Condition::Retry { at: *at },
            Self::Operator | Self::WorkingAgent => Condition::OperatorAction,
            Self::DifferentChange { generation, .. } => Condition::RolledBack { generation: *generation },
            Self::DeclaredRole | Self::Declaration | Self::NoReplacement => Condition::Blueprint,
            Self::Site { site } | Self::OtherSite { site } => Condition::Site { site: site.clone() },
            Self::Resource { path }
            | Self::ReplacementResource { path }
            | Self::ResourceRemoval { path }
            | Self::ResourceUser { path }
            | Self::HostRelease { path } => Condition::Resource { path: path.clone() },
            Self::MachineAddress | Self::MasterAddresses | Self::NodeAddresses { .. } => Condition::Addresses,
            Self::LostMachine | Self::MachineListing { .. } | Self::PausedAgent => Condition::Machine,
            Self::Agent { reconnect } => Condition::Agent { reconnect: *reconnect },
            Self::AgentReconnect
            | Self::Reboot
            | Self::AgentOrTimeout { .. }
            | Self::KeyRotation { reachable: false, .. } => Condition::Agent { reconnect: true },
            Self::Preflight => Condition::Preflight,
            Self::AgentProblem | Self::AgentRestart => Condition::NodeProblem,
            Self::AgentBinary => Condition::AgentBinary,
            Self::Manifest { generation } => Condition::Manifest { generation: *generation },
            Self::Availability { workload, .. } => Condition::Availability { workload: *workload },
            Self::Bundle { component } => Condition::Bundle { component: component.clone() },
            Self::Checks { component } => Condition::Checks { component: component.clone() },
            Self::LocalDependency { component, .. }
            | Self::RemoteDependency(DependencyHealth { component, .. })
            | Self::RestoreSnapshot { component }
            | Self::RestoreOnNodes { component, .. } => Condition::Component { component: component.clone() },
            Self::InitialMembers { component }
            | Self::MemberAddition { component }
            | Self::MemberChange { component, .. }
            | Self::BeforeMemberChange(BlockedMemberChange { component, .. }) => {
                Condition::Members { component: component.clone() }
            }
            Self::KeyRotation { reachable: true, .. }
            | Self::FullMembership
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
            | Self::UpgradeOrder { .. }
            | Self::ZoneCapacity { .. }
            | Self::GroupCapacity { .. }
            | Self::PublicCapacity { .. }
            | Self::NewNodes { .. }
            | Self::DrainTurn
            | Self::RecoveredComponents
            | Self::RecoveredNode { .. }
            | Self::RecoveredMasters
            | Self::RecoveredAgents
            | Self::RecoveryAddress => Condition::Turn,
            Self::Canary { node, .. } | Self::FailedCanary { node, .. } | Self::FinalBake { node, .. } => {
                Condition::Canary { node: node.clone() }
            }
            Self::UpgradeGate { gate } => Condition::UpgradeGate {
                node: gate.node.clone(),
                component: gate.component.clone(),
                check: gate.check.clone(),
            },
        }
    }

    /// The text that follows "waits for". `one_of_many` is the waiting node if the line also covers other
    /// nodes that wait for the same reason. The text is then plural and omits that node's name.
    pub fn describe(&self, one_of_many: Option<&NodeName>) -> String {
        let its = if one_of_many.is_some() { "their" } else { "its" };
        let name = |node: &NodeName| {
            if Some(node) == one_of_many { "the same node".to_owned() } else { node.to_string() }
        };
        let text = match self {
            Self::Retry { .. } => &format!("{its} next retry"),
            Self::Operator => "an operator to fix the failure",
            Self::WorkingAgent => "an agent version that starts on the node",
            Self::DifferentChange { components, .. } => &format!(
                "a different change of {}, or `--retry` to try the same one again",
                components.join(", ")
            ),
            Self::DeclaredRole => "the blueprint to declare the node with its current role",
            Self::Declaration => "the blueprint to declare the node again",
            Self::NoReplacement => "the replacement to be cancelled",
            Self::Site { site } => &format!("site `{site}` to be reachable again"),
            Self::OtherSite { site } => {
                &format!("site `{site}`, which may hold the node's machine, to be reachable again")
            }
            Self::Resource { path } => &format!("the {} `{}`", path.kind, path.name),
            Self::ReplacementResource { path } => {
                &format!("the {} `{}`, which the new machine needs", path.kind, path.name)
            }
            Self::ResourceRemoval { path } => &format!("{path} to be removed"),
            Self::ResourceUser { path } => &format!("`{path}`, which may still use the resource"),
            Self::HostRelease { path } => &format!("{} to release the host", path.name),
            Self::MachineAddress => "the address of its machine",
            Self::MasterAddresses => "the addresses of all masters, which its user data needs",
            Self::NodeAddresses { missing: 1 } => "the address of 1 more node, which its config needs",
            Self::NodeAddresses { missing } => {
                &format!("the addresses of {missing} more nodes, which its config needs")
            }
            Self::LostMachine => &format!("{its} machine to come back"),
            Self::MachineListing { seconds } => {
                &format!("{its} provider to list the machine, which may take {seconds} s")
            }
            Self::PausedAgent | Self::Agent { .. } => &format!("{its} agent to connect"),
            Self::AgentReconnect => &format!("{its} agent to reconnect"),
            Self::Reboot => &format!("{its} reboot in the maintenance window"),
            Self::AgentOrTimeout { node } => &format!("{} to send another heartbeat or time out", name(node)),
            Self::Preflight => &format!("{its} machine to pass the preflight checks"),
            Self::AgentProblem => &format!("{its} agent to recover from an error"),
            Self::AgentRestart => &format!("{its} agent to restart with the new keys"),
            Self::AgentBinary => "the new agent binary to be uploaded",
            Self::Manifest { generation } => &format!("{its} agent to apply generation {generation}"),
            Self::Availability { node, want, workload } => match workload {
                Some(0) | None => &format!("a master to mark the node as {want}"),
                Some(1) => &format!("1 workload to stop on {}", name(node)),
                Some(count) => &format!("{count} workloads to stop on {}", name(node)),
            },
            Self::KeyRotation { node, stage, .. } => match stage {
                RotationStage::Overlap => &format!("{node} to trust both the old and the new keys"),
                RotationStage::Steady | RotationStage::Reissue => {
                    &format!("{node} to be healthy with a certificate from the new CA")
                }
            },
            Self::Bundle { component } => &format!("the bundle of {component} to be uploaded"),
            Self::Checks { .. } => &format!("{its} checks to pass"),
            Self::LocalDependency { component, node } => &format!("{component} on {}", name(node)),
            Self::RemoteDependency(DependencyHealth { component, on_masters, healthy, total, needed }) => {
                &format!(
                    "{component} to be healthy on enough nodes ({healthy} of {total} {} are, {needed} needed)",
                    if *on_masters { "masters" } else { "agents" }
                )
            }
            Self::RestoreSnapshot { .. } => &format!("{its} snapshot to be uploaded to a master"),
            Self::RestoreOnNodes { nodes, .. } => {
                &format!("{nodes} to restore the snapshot and become healthy")
            }
            Self::InitialMembers { component } => {
                &format!("the initial members of {component} to be recorded")
            }
            Self::MemberAddition { component } => &format!("{its} addition to the members of {component}"),
            Self::MemberChange { executor, change, node, .. } => &format!("{executor} to {change} {node}"),
            Self::BeforeMemberChange(BlockedMemberChange { condition, change, node, .. }) => &format!(
                "{condition}, before {node} {}",
                match change {
                    MemberChange::Add => "is added",
                    MemberChange::Promote => "is promoted to a voting member",
                    MemberChange::Remove => "is removed",
                }
            ),
            Self::FullMembership => "the master to become a member of every clustered component",
            Self::MemberList => "the member list to be recorded, since the node may be a member",
            Self::MemberRemoval { node } => &format!("{node} to be removed from all member lists"),
            Self::DeadMemberRemoval { node } => {
                &format!("{} to be removed as a member, since its machine is gone", name(node))
            }
            Self::Canary { node, seconds } => {
                &format!("canary {node} to stay healthy with the change for {seconds} s")
            }
            Self::FailedCanary { node, failure } => {
                &format!("{node} to be healthy with the same change: it {failure}")
            }
            Self::FinalBake { node, seconds, last } => &format!(
                "{node} to stay healthy with its change for {seconds} s, because no rollback is possible \
                 after {} changes",
                name(last)
            ),
            Self::UpgradeGate { gate } => &gate.describe(&name(&gate.node)),
            Self::OtherNodes => "other nodes to be healthy after their change",
            Self::MembershipChange => "the membership change on the masters to finish",
            Self::LeavingMember { node } => &format!("{node} to be removed as a member first"),
            Self::JoiningMembers { nodes } => &format!("{nodes} to become a member first"),
            Self::HealthyMasters { nodes } => &format!("masters to be healthy first: {nodes}"),
            Self::MasterRollout { nodes } => &format!("masters to be updated first: {nodes}"),
            Self::MasterRolloutHealth { nodes } => {
                &format!("masters to be healthy with the same change: {nodes}")
            }
            Self::UpgradeOrder { component, after, nodes } => &format!(
                "{after} to be healthy with its new version on {nodes}, before {component} is upgraded"
            ),
            Self::ZoneCapacity { group, zone } => {
                &format!("another node of {group} in zone {zone} to be available")
            }
            Self::GroupCapacity { group, minimum } => {
                &format!("{minimum} other nodes of {group} to be available")
            }
            Self::PublicCapacity { minimum, serving } => {
                &format!("{minimum} other public agents to be available (currently {serving})")
            }
            Self::NewNodes { nodes } => &format!("new nodes to be ready to take over: {nodes}"),
            Self::DrainTurn => &format!("{its} turn to be drained"),
            Self::RecoveredComponents => &format!("{its} components to be healthy after the change"),
            Self::RecoveredNode { node } => &format!("{node} to be healthy"),
            Self::RecoveredMasters => "the masters to be healthy",
            Self::RecoveredAgents => "other agents to be healthy",
            Self::RecoveryAddress => "its machine to have an address",
        };
        text.to_owned()
    }
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.describe(None))
    }
}

/// How many instances of a dependency are healthy on other nodes, and how many must be.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct DependencyHealth {
    pub component: ComponentName,
    /// Whether the instances run on masters rather than on agent nodes.
    pub on_masters: bool,
    pub healthy: usize,
    pub total: usize,
    pub needed: usize,
}

/// A membership change that cannot begin until `condition` holds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct BlockedMemberChange {
    pub component: ComponentName,
    pub condition: MemberCondition,
    pub change: MemberChange,
    pub node: NodeName,
}

/// A condition that must hold before a membership change starts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
#[derive(derive_more::Display)]
pub enum MemberCondition {
    #[display("a majority of the members to be healthy")]
    Majority,
    #[display("every other member to be healthy")]
    OtherMembers,
    #[display("the rollout on the masters to finish")]
    MasterRollout,
    #[display("every node to receive its live config")]
    LiveConfig,
    #[display("a healthy member that has not just rolled back")]
    Executor,
    #[display("{}", gate.describe(gate.node.as_str()))]
    UpgradeGate { gate: Box<UpgradeGate> },
}

/// A check that must pass on a master before another master is changed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct UpgradeGate {
    /// The master that runs the check.
    pub node: NodeName,
    pub component: ComponentName,
    pub check: String,
    /// The description of the check in the stack.
    pub description: String,
}

impl UpgradeGate {
    pub(crate) fn new(node: &NodeName, component: &ComponentName, check: &str, description: &str) -> Self {
        Self {
            node: node.clone(),
            component: component.clone(),
            check: check.to_owned(),
            description: description.to_owned(),
        }
    }

    fn describe(&self, node: &str) -> String {
        format!("check {} of {} to pass on {node}: {}", self.check, self.component, self.description)
    }
}

/// How a change failed on an agent node that already received it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(derive_more::Display)]
pub enum CanaryFailure {
    #[display("rolled the change back; fix the change, or try it again with `--retry`")]
    RolledBack,
    #[display("rolled the agent update back; use a different agent version")]
    AgentRolledBack,
    #[display("became unreachable after the change; bring the node back or replace it")]
    Unreachable,
}
