//! Failures: work that the current run no longer retries or waits for.

use std::fmt;
use std::net::IpAddr;

use castrum_model::availability::Availability;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, Role, SiteName, Timestamp};
use castrum_model::preflight::PreflightFailure;
use serde::{Deserialize, Serialize};

use super::{StepId, Subject, WaitReason, with_text};

/// Explains why an agent with an expired certificate is unreachable.
pub(crate) const CERTIFICATE_EXPIRED: &str =
    "its certificate has expired, so it cannot connect: run `castrum apply` to install a new one";

/// A node, step or resource that has failed and needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanFailure {
    /// The object that has failed.
    #[serde(serialize_with = "with_text")]
    pub subject: Subject,
    /// Why the subject has failed.
    #[serde(serialize_with = "with_text")]
    pub reason: FailureReason,
    /// When the problem began.
    pub since: Timestamp,
    /// The phase of the work in which the failure occurred.
    pub area: FailureArea,
}

/// The phase of the work that a failure belongs to. It determines the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FailureArea {
    /// A change was refused because it could lose the quorum.
    Safety,
    /// A machine does not meet the stack's requirements.
    Preflight,
    /// Creating machines and networks.
    Infrastructure,
    /// Booting machines and enrolling agents.
    Boot,
    /// An upgrade gate did not pass.
    Health,
    /// Installing and starting components.
    Platform,
}

/// Why a node or a resource has failed or is skipped.
///
/// The `message` and `last_seen` fields are for display only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum FailureReason {
    // Steps and waits.
    StepFailed { step: StepId, message: String, attempts: u32 },
    RemovalFailed { path: ResourcePath, message: String, attempts: u32 },
    Blocked { waits_for: WaitReason, last_seen: String },

    // Sites and resources.
    Unobserved { message: String },
    SiteUnobserved { message: String },
    FormerSiteUnobserved { site: SiteName, message: String },
    MachinesUnobserved { message: String },
    MissingId,
    MissingResource { path: ResourcePath, last_seen: String },

    // Machines and agents.
    MachinePaused,
    MachineNotListed,
    AddressConflict { address: IpAddr, range: String, hint: String },
    Preflight { failure: Box<PreflightFailure>, others: usize },
    BootTimeout { message: Option<String> },
    AgentUnreachable { generation: u64, certificate_expired: bool },
    AgentProblem { node: NodeName, message: String },
    AgentRolledBack { node: NodeName, agent: Digest, message: String },

    // Masters and members.
    RoleConflict { store: ComponentName, is_member: bool, role: Role },
    UndeclaredMaster,
    IrreplaceableMaster,
    StoreRunsElsewhere { store: ComponentName, node: NodeName },
    StoreMayRunElsewhere { node: NodeName },
    AllMastersLost,
    NoMajority { node: NodeName, machine_gone: bool, healthy: usize, total: usize },
    MemberChangeTimeout { waits_for: WaitReason, last_seen: String, unhealthy: Option<String> },

    // Rollouts.
    ManifestTimeout { node: NodeName, generation: u64, message: Option<String> },
    Unhealthy { component: ComponentName, node: NodeName, last_seen: String },
    RolledBack { components: Vec<ComponentName>, message: String },
    UnreachableAfterChange,
    AvailabilityTimeout { node: NodeName, want: Availability, last_seen: String },

    // Keys.
    KeysTimeout { last_seen: String },
    LostKeyring { message: String },
    LostKeyringCertificates,
    UnhealthyAfterRecovery { node: NodeName, last_seen: String },
}

impl fmt::Display for FailureReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
Self::StepFailed { step, message, attempts } => format!("{step}: {message} (tried {attempts} times)"),
Self::RemovalFailed { path, message, attempts } => format!("{message} (tried {attempts} times); check the provider for a resource labelled `castrum-resource={path}`"),
Self::Blocked { waits_for, last_seen } => format!("blocked waiting for {waits_for}: {last_seen}"),
Self::Unobserved { message } => message.clone(),
Self::SiteUnobserved { message } => format!("could not be observed: {message}"),
Self::FormerSiteUnobserved { site, message } => format!("the site is no longer declared and may still hold resources, but could not be observed: {message}; if \
     it is permanently gone, run `castrum forget {site}`"),
Self::MachinesUnobserved { message } => format!("a machine may still use the resource, and the machines could not be observed: {message}"),
Self::MissingId => "the provider lists the resource without an id, so it is left untouched".to_owned(),
Self::MissingResource { path, last_seen } => format!("its machine needs the {} `{}`: {last_seen}", path.kind, path.name),
Self::MachinePaused => "its machine is paused".to_owned(),
Self::MachineNotListed => "the provider does not list its machine, but its agent still sends heartbeats".to_owned(),
Self::AddressConflict { address, range, hint } => format!("its address {address} is in {range}: {hint}"),
Self::Preflight { failure, others } => format!("preflight: {}: {}: {}{}", failure.category, failure.message, failure.hint, if *others == 0 { String::new() } else { format!(" (and {others} more)") }),
Self::BootTimeout { message } => format!("its agent did not connect within the boot timeout: {}", message.as_deref().unwrap_or("no heartbeat was received")),
Self::AgentUnreachable { generation, certificate_expired } => format!("its agent is unreachable; its last heartbeat was at generation {generation}{}", if *certificate_expired { format!("; {CERTIFICATE_EXPIRED}") } else { String::new() }),
Self::AgentProblem { node, message } => format!("{node}: {message}"),
Self::AgentRolledBack { node, agent, message } => format!("the update to agent {} failed on {node} and was rolled back: {message}", agent.short()),
Self::RoleConflict { store, is_member, role } => format!("the node {} {store}, but is declared as {role}: a node cannot change between master and agent; \
     declare a new group with that role instead", if *is_member { "is a member of" } else { "joined without" }),
Self::UndeclaredMaster => "the blueprint no longer declares this master, but masters cannot be removed without a recorded member list".to_owned(),
Self::IrreplaceableMaster => "this master cannot be replaced, because no new machine could take over its membership".to_owned(),
Self::StoreRunsElsewhere { store, node } => format!("its machine is gone and is not re-created: {store} already runs on {node}, and a new machine would \
     not be a member of that quorum store"),
Self::StoreMayRunElsewhere { node } => format!("its machine is gone and is not re-created: the cluster is already bootstrapped and {node} still \
     exists, so a new machine would not be a member of the quorum store"),
Self::AllMastersLost => "the machines of all masters are gone, and the quorum store's data with them: run `castrum restore` to \
     recover from a backup, or `castrum destroy` to start over".to_owned(),
Self::NoMajority { node, machine_gone, healthy, total } => format!("{}, and only {healthy} of {total} members are healthy", if *machine_gone { format!("the machine of {node} is gone") } else { format!("{node} is unreachable or unhealthy") }),
Self::MemberChangeTimeout { waits_for, last_seen, unhealthy } => format!("timed out waiting for {waits_for}: {last_seen}{}", unhealthy.as_ref().map_or_else(String::new, |why| format!("; {why}, so there may be no majority"))),
Self::ManifestTimeout { node, generation, message } => format!("{node} has not applied manifest generation {generation}{}", message.as_ref().map_or_else(String::new, |text| format!(": {text}"))),
Self::Unhealthy { component, node, last_seen } => format!("{component} on {node} has not become healthy: {last_seen}"),
Self::RolledBack { components, message } => format!("the node rolled back the change of {}: {message}", components.join(", ")),
Self::UnreachableAfterChange => "its agent has been unreachable since it received the change, so no other node gets that change".to_owned(),
Self::AvailabilityTimeout { node, want, last_seen } => format!("{node} is not {want} yet: {last_seen}"),
Self::KeysTimeout { last_seen } => format!("the node has not applied the new keys: {last_seen}"),
Self::LostKeyring { message } => format!("the node still uses the lost keyring: {message}"),
Self::LostKeyringCertificates => "components still use certificates from a lost keyring, which cannot be renewed individually: run \
     `castrum keys rotate` to replace them all".to_owned(),
Self::UnhealthyAfterRecovery { node, last_seen } => format!("{node} is not healthy after the change: {last_seen}"),
};
        f.pad(&text)
    }
}
