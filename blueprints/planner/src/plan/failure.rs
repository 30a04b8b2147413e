//! Failures: work that the current run has given up on.

use std::fmt;
use std::net::IpAddr;

use castrum_model::availability::Availability;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, Role, SiteName, Timestamp};
use castrum_model::preflight::Lack;
use serde::{Deserialize, Serialize};

use super::{StepId, Subject, WaitReason, with_text};

/// Explains why an agent with an expired certificate is unreachable.
pub(crate) const CERTIFICATE_EXPIRED: &str =
    "its certificate has ended, so that nobody hears it: `castrum apply` brings it another";

/// Something that is set aside until somebody looks at it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Debt {
    /// The object that has failed.
    #[serde(serialize_with = "with_text")]
    pub subject: Subject,
    /// Why.
    #[serde(serialize_with = "with_text")]
    pub reason: FailureReason,
    /// Since when the trouble has lasted.
    pub since: Timestamp,
    /// What part of the work it is in.
    pub area: Area,
}

/// A part of the work, for exit codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Area {
    /// What is refused because it could cost the quorum.
    Safety,
    /// What machines must have before anything is laid down on them.
    Preflight,
    /// Making machines and networks.
    Infrastructure,
    /// Booting machines and admitting agents.
    Boot,
    /// Changing what runs: a check that must be ok for that is not.
    Health,
    /// Laying down components.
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
    Preflight { failure: Box<Lack>, others: usize },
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
Self::RemovalFailed { path, message, attempts } => format!("{message} (tried {attempts} times); look there for what is labelled `castrum-resource={path}`"),
Self::Blocked { waits_for, last_seen } => format!("it waits for {waits_for}: {last_seen}"),
Self::Unobserved { message } => message.clone(),
Self::SiteUnobserved { message } => format!("could not be looked at: {message}"),
Self::FormerSiteUnobserved { site, message } => format!("it is declared no more, may hold something still, and could not be looked at: {message}; if it is gone for good: `castrum forget {site}`"),
Self::MachinesUnobserved { message } => format!("a machine may still use it, and those could not be looked at: {message}"),
Self::MissingId => "the place shows it without an id of its own, so it is not touched".to_owned(),
Self::MissingResource { path, last_seen } => format!("its machine needs the {} `{}`: {last_seen}", path.kind, path.name),
Self::MachinePaused => "its machine is paused".to_owned(),
Self::MachineNotListed => "its place does not show its machine, and its agent is heard".to_owned(),
Self::AddressConflict { address, range, hint } => format!("its address {address} is in {range}: {hint}"),
Self::Preflight { failure, others } => format!("preflight: {}: {}: {}{}", failure.subject, failure.said, failure.remedy, if *others == 0 { String::new() } else { format!(" (and {others} more)") }),
Self::BootTimeout { message } => format!("its agent did not come: {}", message.as_deref().unwrap_or("nothing was heard of it")),
Self::AgentUnreachable { generation, certificate_expired } => format!("its agent has been silent; last heard at generation {generation}{}", if *certificate_expired { format!("; {CERTIFICATE_EXPIRED}") } else { String::new() }),
Self::AgentProblem { node, message } => format!("{node}: {message}"),
Self::AgentRolledBack { node, agent, message } => format!("{} is given up on {node}: {message}", agent.short()),
Self::RoleConflict { store, is_member, role } => format!("it {} {store}, and is declared as {role}: no master becomes an agent, and no agent a master; declare another group in that role instead", if *is_member { "is a member of" } else { "joined without" }),
Self::UndeclaredMaster => "it is a master that the blueprint no longer declares; removing masters is refused".to_owned(),
Self::IrreplaceableMaster => "it is a master, whose place among the members no other machine could take".to_owned(),
Self::StoreRunsElsewhere { store, node } => format!("its machine is gone; {store} runs on {node} already, and a new machine would be no member of the quorum store, so none is made"),
Self::StoreMayRunElsewhere { node } => format!("its machine is gone; the platform was founded, and {node} is there, and a new machine would be no member of the quorum store, so none is made"),
Self::AllMastersLost => "its machine is gone, as those of all masters are, and with them what the quorum store held: `castrum restore` brings it back, and a cluster without it begins with `castrum destroy`".to_owned(),
Self::NoMajority { node, machine_gone, healthy, total } => format!("{}, and {healthy} of {total} members are well", if *machine_gone { format!("the machine of {node} is gone") } else { format!("nothing well is heard of {node}") }),
Self::MemberChangeTimeout { waits_for, last_seen, unhealthy } => format!("{waits_for} was waited for in vain: {last_seen}{}", unhealthy.as_ref().map_or_else(String::new, |why| format!("; {why}, and without it there may be no majority"))),
Self::ManifestTimeout { node, generation, message } => format!("{node} has not taken up generation {generation}{}", message.as_ref().map_or_else(String::new, |text| format!(": {text}"))),
Self::Unhealthy { component, node, last_seen } => format!("{component} on {node} has not become healthy: {last_seen}"),
Self::RolledBack { components, message } => format!("it went back to what it ran before the change of {}: {message}", components.join(", ")),
Self::UnreachableAfterChange => "its agent has been silent since it was given the change, and nobody else gets that".to_owned(),
Self::AvailabilityTimeout { node, want, last_seen } => format!("{node} is not {want} yet: {last_seen}"),
Self::KeysTimeout { last_seen } => format!("it has not taken up other keys: {last_seen}"),
Self::LostKeyring { message } => format!("it still holds to the keyring that was lost: {message}"),
Self::LostKeyringCertificates => "those of a lost keyring are shown still, and not renewed one by one: `castrum keys rotate` renews all".to_owned(),
Self::UnhealthyAfterRecovery { node, last_seen } => format!("{node} is not healthy after the change: {last_seen}"),
};
        f.pad(&text)
    }
}
