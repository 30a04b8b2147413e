//! Failures: work that the current run no longer retries or waits for.

use std::net::IpAddr;

use castrum_model::availability::Availability;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, Role, SiteName, Timestamp};
use castrum_model::preflight::PreflightFailure;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{StepId, Subject, WaitReason, WithText, with_text};

/// A node, step or resource that has failed and needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlanFailure {
    #[serde(serialize_with = "with_text")]
    #[schemars(with = "WithText<'static, Subject>")]
    pub subject: Subject,
    #[serde(serialize_with = "with_text")]
    #[schemars(with = "WithText<'static, FailureReason>")]
    pub reason: FailureReason,
    /// When the problem began.
    pub since: Timestamp,
    pub area: FailureArea,
}

/// The phase of the work that a failure belongs to. It determines the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FailureArea {
    /// A change was refused because it could lose or split the quorum.
    Safety,
    /// A machine does not meet the stack's requirements.
    Preflight,
    /// Creating machines and networks.
    Infrastructure,
    /// Booting machines and enrolling their node agents.
    Boot,
    /// A change was rolled back, or a check that guards the rollout did not pass.
    Health,
    /// Installing and starting components.
    Platform,
    /// Installing, upgrading and uninstalling releases.
    Software,
}

/// Why a node or a resource has failed or is skipped.
///
/// The text follows the name of the failed subject, which it calls "it". The `message` and `last_seen`
/// fields are for display only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum FailureReason {
    // Steps and waits.
    #[error("{step}: {message} (attempts: {attempts})")]
    StepFailed { step: StepId, message: String, attempts: u32 },
    #[error(
        "{message} (attempts: {attempts}); check the provider for a resource labelled `castrum-resource={path}`"
    )]
    RemovalFailed { path: ResourcePath, message: String, attempts: u32 },
    #[error("blocked waiting for {waits_for}: {last_seen}")]
    Blocked { waits_for: WaitReason, last_seen: String },

    // Sites and resources.
    #[error("{message}")]
    Unobserved { message: String },
    #[error("could not be observed: {message}")]
    SiteUnobserved { message: String },
    #[error(
        "the site is no longer declared and may still hold resources, but could not be observed: {message}; if \
        it is permanently gone, run `castrum state forget {site}`"
    )]
    FormerSiteUnobserved { site: SiteName, message: String },
    #[error("a machine may still use the resource, and the machines could not be observed: {message}")]
    MachinesUnobserved { message: String },
    #[error("the provider lists the resource without an id, so it is left untouched")]
    MissingId,
    #[error("its machine needs the {} `{}`: {last_seen}", .path.kind, .path.name)]
    MissingResource { path: ResourcePath, last_seen: String },

    // Machines and agents.
    #[error("its machine is paused")]
    MachinePaused,
    #[error("it is confirmed as lost; bring its machine back or delete it, and run `castrum apply`")]
    ConfirmedLost,
    #[error("the provider does not list its machine, but its agent still sends heartbeats")]
    MachineNotListed,
    #[error("its address {address} is in {range}: {hint}")]
    AddressConflict { address: IpAddr, range: String, hint: String },
    #[error(
        "it reports the address {address}, but was installed with {installed}; if you made that change, run \
         `castrum node replace {node}`, and otherwise remove the host"
    )]
    AddressChanged { node: NodeName, address: IpAddr, installed: IpAddr },
    #[error("preflight: {}: {}: {}{}", .failure.category, .failure.message, .failure.hint, and_more(*.others))]
    Preflight { failure: Box<PreflightFailure>, others: usize },
    #[error("its agent did not connect within the boot timeout: {}",
        .message.as_deref().unwrap_or("no heartbeat was received"))]
    BootTimeout { message: Option<String> },
    #[error("its agent is unreachable; its last heartbeat was at generation {generation}")]
    AgentUnreachable { generation: u64 },
    #[error("{node}: {message}")]
    AgentProblem { node: NodeName, message: String },
    #[error("the update to agent {} failed on {node} and was rolled back: {message}", .agent.short())]
    AgentRolledBack { node: NodeName, agent: Digest, message: String },

    // Masters and members.
    #[error("the node {} {store}, but is declared as {role}: a node cannot change between master and agent; \
        declare a new group with that role instead", if *.is_member { "is a member of" } else { "joined without" })]
    RoleConflict { store: ComponentName, is_member: bool, role: Role },
    #[error(
        "the blueprint no longer declares this master, but masters cannot be removed without a recorded member list"
    )]
    UndeclaredMaster,
    #[error("this master cannot be replaced, because no new machine could take over its membership")]
    IrreplaceableMaster,
    #[error(
        "its machine is gone and is not re-created: {store} already runs on {node}, and a new machine would \
        not be a member of that quorum store"
    )]
    StoreRunsElsewhere { store: ComponentName, node: NodeName },
    #[error(
        "its machine is gone and is not re-created: the cluster is already bootstrapped and {node} still \
        exists, so a new machine would not be a member of the quorum store"
    )]
    StoreMayRunElsewhere { node: NodeName },
    #[error(
        "the machines of all masters are gone, and the quorum store's data with them: run `castrum backup restore` to \
        recover from a backup, or `castrum destroy` to start over"
    )]
    AllMastersLost,
    #[error("{}, and only {healthy} of {total} members are healthy",
        if *.machine_gone { format!("the machine of {node} is gone") } else { format!("{node} is unreachable or unhealthy") })]
    NoMajority { node: NodeName, machine_gone: bool, healthy: usize, total: usize },
    #[error("timed out waiting for {waits_for}: {last_seen}{}",
        suffix("; ", .unhealthy.as_deref(), ", so there may be no majority"))]
    MemberChangeTimeout { waits_for: WaitReason, last_seen: String, unhealthy: Option<String> },

    // Rollouts.
    #[error("{node} has not applied manifest generation {generation}{}", suffix(": ", .message.as_deref(), ""))]
    ManifestTimeout { node: NodeName, generation: u64, message: Option<String> },
    #[error("it has not become healthy: {last_seen}")]
    Unhealthy { component: ComponentName, node: NodeName, last_seen: String },
    #[error("the node rolled back the change of {}: {message}", .components.join(", "))]
    RolledBack { components: Vec<ComponentName>, message: String },
    #[error("its agent has been unreachable since it received the change, so no other node gets that change")]
    UnreachableAfterChange,
    #[error("{node} is not {want} yet: {last_seen}")]
    AvailabilityTimeout { node: NodeName, want: Availability, last_seen: String },
    #[error("{workloads} of its workloads did not stop within `timeouts.drain`, so it is not removed")]
    DrainTimeout { workloads: u32 },

    // Keys.
    #[error("the node has not applied the new keys: {last_seen}")]
    KeysTimeout { last_seen: String },
    #[error("the node still uses the lost keyring: {message}")]
    LostKeyring { message: String },
    #[error(
        "components still use certificates from a lost keyring, which cannot be renewed individually: run \
        `castrum keys rotate` to replace them all"
    )]
    LostKeyringCertificates,
    #[error("{node} is not healthy after the change: {last_seen}")]
    UnhealthyAfterRecovery { node: NodeName, last_seen: String },

    // Software.
    #[error("{message}")]
    Software { message: String, causes: Vec<String> },
}

fn and_more(count: usize) -> String {
    if count == 0 { String::new() } else { format!(" (and {count} more)") }
}

/// The optional end of a message: `detail` between `before` and `after`, or nothing.
fn suffix(before: &str, detail: Option<&str>, after: &str) -> String {
    detail.map_or_else(String::new, |detail| format!("{before}{detail}{after}"))
}
