//! Rediscovers a cluster by comparing the providers' labels with the identity that each machine reports.
//!
//! ```text
//! label ────┐                         certain: both agree         missing: declared, but not found
//!           ├──▶ assess ──▶ Finding   likely: the label only      surplus: found, but not declared
//! identity ─┘                         ambiguous: they disagree
//! ```
//!
//! A CA is accepted only if most machines report it, so that one compromised machine cannot choose whom the
//! others trust.

mod readmit;

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ClusterId, ComponentName, Digest, NodeName, ResourceKind, ResourcePath};
use castrum_model::resource::{ObservedResource, PowerState};
use serde::{Deserialize, Serialize};

use crate::desired::Desired;
use crate::observed::Observed;

pub use readmit::{forecast_recover, plan_recover};

/// How certain it is that a resource is what its label says.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Confidence {
    /// The label and the agent agree.
    Certain,
    /// Only the label identifies the resource: it has no agent, or the agent did not answer.
    Likely,
    /// Other evidence contradicts the label.
    Ambiguous,
    /// The resource is declared, but was not found.
    Missing,
    /// The resource is declared, but its site could not be observed.
    Unobserved,
    /// The resource was found, but is not declared.
    Surplus,
}

impl Confidence {
    /// The lower-case name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Certain => "certain",
            Self::Likely => "likely",
            Self::Ambiguous => "ambiguous",
            Self::Missing => "missing",
            Self::Unobserved => "unobserved",
            Self::Surplus => "surplus",
        }
    }
}

/// The result of identifying one resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The resource.
    pub resource: ResourcePath,
    /// How certain the identification is.
    pub confidence: Confidence,
    /// The evidence for or against the identification.
    pub evidence: String,
    /// The next step for the operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

/// The identity that a machine reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportedIdentity {
    /// The cluster that the machine is configured for.
    pub cluster: ClusterId,
    /// The node name that the machine is configured with.
    pub node: NodeName,
    /// The generation of the agent's manifest.
    pub generation: u64,
    /// The fingerprint of the CA that the agent trusts, if any.
    pub authority: Option<Digest>,
    /// The fingerprints of the CAs that the agent trusted earlier.
    pub former: BTreeSet<Digest>,
    /// The components that were unhealthy at the time of the query.
    pub unhealthy: BTreeSet<ComponentName>,
}

/// The result of querying a machine over SSH.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeResult {
    /// The machine reported its identity.
    Identified(ReportedIdentity),
    /// The machine has no agent, or its agent is not configured yet.
    NoAgent,
    /// The machine's host key differs from the recorded one.
    HostKeyMismatch(String),
    /// The machine's host key, which has this fingerprint, is not known.
    UnknownHostKey(String),
    /// The machine did not answer or refused the login.
    Unreachable(String),
}

/// The results of querying all machines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProbeResults {
    /// The result for each machine. Machines that are powered off are not queried.
    pub answers: BTreeMap<ResourcePath, ProbeResult>,
    /// The fingerprint of the CA in the local keyring, if there is one.
    pub authority: Option<Digest>,
}

/// The nodes that still use an old CA and need the new keyring.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OldCaNodes {
    /// The nodes that can be re-enrolled, each with the components that were already unhealthy.
    pub reachable: BTreeMap<NodeName, BTreeSet<ComponentName>>,
    /// The nodes that could not be queried, with the reason.
    pub unreachable: BTreeMap<NodeName, String>,
}

impl ProbeResults {
    /// The identity that a machine reported.
    pub fn identity_of(&self, machine: &ResourcePath) -> Option<&ReportedIdentity> {
        match self.answers.get(machine)? {
            ProbeResult::Identified(identity) => Some(identity),
            _ => None,
        }
    }

    /// The CAs that a majority of the answering machines know, plus the local keyring's CA.
    pub fn accepted_cas(&self, cluster: &ClusterId) -> BTreeSet<Digest> {
        let identities = || {
            self.answers.values().filter_map(|answer| match answer {
                ProbeResult::Identified(identity) if identity.cluster == *cluster => Some(identity),
                _ => None,
            })
        };
        let mut counts: BTreeMap<&Digest, usize> = BTreeMap::new();
        for identity in identities() {
            for known in identity.former.iter().chain(&identity.authority).collect::<BTreeSet<_>>() {
                *counts.entry(known).or_default() += 1;
            }
        }
        let most = identities().count() / 2 + 1;
        let agreed = counts.into_iter().filter(|(_, count)| *count >= most).map(|(known, _)| known.clone());
        agreed.chain(self.authority.clone()).collect()
    }
}

/// Returns a finding for every resource that is declared or was found.
pub fn assess(desired: &Desired, observed: &Observed, probes: &ProbeResults) -> Vec<Finding> {
    let agreed = probes.accepted_cas(&desired.cluster);
    let paths: BTreeSet<&ResourcePath> = desired.resources.keys().chain(observed.resources.keys()).collect();
    let one =
        |path: &&ResourcePath| match (observed.resources.get(*path), desired.resources.contains_key(*path)) {
            (Some(existing), true) => assess_existing(desired, existing, probes, &agreed),
            (Some(existing), false) => surplus(existing),
            (None, _) => absent(observed, path),
        };
    paths.iter().map(one).collect()
}

/// Whether a declared resource is ambiguous, in which case recovery changes nothing.
pub fn is_refused(desired: &Desired, findings: &[Finding]) -> bool {
    let declared = |finding: &&Finding| desired.resources.contains_key(&finding.resource);
    findings.iter().filter(declared).any(|finding| finding.confidence == Confidence::Ambiguous)
}

/// The nodes whose agents trust a CA other than the local keyring's.
pub fn old_ca_nodes(desired: &Desired, observed: &Observed, probes: &ProbeResults) -> OldCaNodes {
    let mut nodes = OldCaNodes::default();
    for (name, node) in desired.nodes.iter() {
        let Some(existing) = observed.resources.get(&node.machine) else { continue };
        match probes.answers.get(&node.machine) {
            Some(ProbeResult::Identified(identity))
                if identity.authority.is_some() && identity.authority != probes.authority =>
            {
                nodes.reachable.insert(name.clone(), identity.unhealthy.clone());
            }
            Some(ProbeResult::Identified(_) | ProbeResult::NoAgent) => {}
            Some(ProbeResult::Unreachable(reason)) => {
                nodes.unreachable.insert(name.clone(), reason.clone());
            }
            Some(ProbeResult::HostKeyMismatch(key) | ProbeResult::UnknownHostKey(key)) => {
                nodes.unreachable.insert(name.clone(), format!("its host key {key} was not accepted"));
            }
            None => {
                nodes.unreachable.insert(name.clone(), unqueried_reason(existing));
            }
        }
    }
    nodes
}

fn assess_existing(
    desired: &Desired,
    existing: &ObservedResource,
    probes: &ProbeResults,
    agreed: &BTreeSet<Digest>,
) -> Finding {
    let path = &existing.path;
    if let (true, Some(note)) = (existing.ready, &existing.note) {
        let hint = "remove the label from the wrong resource, or delete that resource";
        return ambiguous(path, format!("two resources have this label: {note}"), hint);
    }
    if path.kind != ResourceKind::Machine {
        return likely(path, "its label; it has no agent to confirm it".to_owned(), None);
    }
    match probes.answers.get(path) {
        Some(ProbeResult::Identified(identity)) => assess_identity(desired, path, identity, agreed),
        Some(ProbeResult::NoAgent) => likely(path, "its label; there is no agent on it yet".to_owned(), None),
        Some(ProbeResult::HostKeyMismatch(why)) => {
            let hint = "if the machine was reinstalled, remove its line from `known_hosts`; otherwise this may be \
                 a man-in-the-middle attack";
            ambiguous(path, why.clone(), hint)
        }
        Some(ProbeResult::UnknownHostKey(key)) => {
            let hint = "compare the fingerprint with the machine's own, then pass `--accept-host-keys`";
            likely(path, format!("its label; its host key {key} is not known"), Some(hint))
        }
        Some(ProbeResult::Unreachable(reason)) => likely(path, format!("its label; {reason}"), None),
        None => likely(path, format!("its label; {}", unqueried_reason(existing)), None),
    }
}

fn assess_identity(
    desired: &Desired,
    path: &ResourcePath,
    identity: &ReportedIdentity,
    agreed: &BTreeSet<Digest>,
) -> Finding {
    let hint = "check `/var/lib/castrum/boot.json` on the machine; either that file or the label belongs to another machine";
    if identity.cluster != desired.cluster {
        let message =
            format!("it has this cluster's label, but its agent belongs to cluster {}", identity.cluster);
        return ambiguous(path, message, hint);
    }
    if identity.node.as_str() != path.name {
        return ambiguous(
            path,
            format!("its label says {}, but its agent says {}", path.name, identity.node),
            hint,
        );
    }
    if let Some(authority) = identity.authority.as_ref().filter(|authority| !agreed.contains(authority)) {
        let message =
            format!("its agent trusts the CA {}, which most other nodes do not know", authority.short());
        return ambiguous(path, message, "compare `/var/lib/castrum/boot.json` with that of other nodes");
    }
    let evidence = format!("its label and its agent, at generation {}", identity.generation);
    Finding { resource: path.clone(), confidence: Confidence::Certain, evidence, hint: None }
}

fn unqueried_reason(existing: &ObservedResource) -> String {
    let state = existing.machine.as_ref().map(|machine| machine.power);
    match state {
        Some(PowerState::Off) => "its machine is off".to_owned(),
        Some(PowerState::Paused) => "its machine is paused".to_owned(),
        _ => existing.note.clone().unwrap_or_else(|| "it could not be queried".to_owned()),
    }
}

fn surplus(existing: &ObservedResource) -> Finding {
    let (resource, confidence) = (existing.path.clone(), Confidence::Surplus);
    let hint = Some("`castrum apply` deletes undeclared resources".to_owned());
    Finding {
        resource,
        confidence,
        evidence: "its label; the blueprint does not declare it".to_owned(),
        hint,
    }
}

fn absent(observed: &Observed, path: &ResourcePath) -> Finding {
    let (confidence, evidence, hint) = if let Some(unobserved) = observed.observation_failure(path) {
        (Confidence::Unobserved, unobserved.reason.clone(), None)
    } else {
        let hint = "`castrum apply` creates missing resources";
        (Confidence::Missing, "no resource has this label".to_owned(), Some(hint.to_owned()))
    };
    Finding { resource: path.clone(), confidence, evidence, hint }
}

fn likely(path: &ResourcePath, evidence: String, hint: Option<&str>) -> Finding {
    let (resource, confidence) = (path.clone(), Confidence::Likely);
    Finding { resource, confidence, evidence, hint: hint.map(str::to_owned) }
}

fn ambiguous(path: &ResourcePath, evidence: String, hint: &str) -> Finding {
    let (resource, confidence) = (path.clone(), Confidence::Ambiguous);
    Finding { resource, confidence, evidence, hint: Some(hint.to_owned()) }
}
