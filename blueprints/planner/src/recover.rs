//! Plans `castrum state recover`: compares each machine's provider label with the identity that its agent reports.
//!
//! ```text
//! label ────┐                         certain: both agree         missing: declared, but not found
//!           ├──▶ assess ──▶ Finding   likely: the label only      surplus: found, but not declared
//! identity ─┘                         ambiguous: they disagree
//! ```
//!
//! A CA is accepted if it is the local keyring's, or if a majority of this cluster's answering machines trust
//! it or once did. A machine that trusts any other CA is ambiguous, and recovery then changes nothing.

mod readmit;

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ClusterId, ComponentName, Digest, NodeName, ResourceKind, ResourcePath};
use castrum_model::resource::{ObservedResource, PowerState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::desired::Desired;
use crate::observed::Observed;

pub use readmit::{forecast_recover, plan_recover};

/// How certain it is that a resource is what its label says.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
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

/// The result of identifying one resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Finding {
    pub resource: ResourcePath,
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
    /// The CAs that a majority of the cluster's answering machines trust or once did, plus the local CA.
    pub fn accepted_cas(&self, cluster: &ClusterId) -> BTreeSet<Digest> {
        let identities = self.answers.values().filter_map(|answer| match answer {
            ProbeResult::Identified(identity) if identity.cluster == *cluster => Some(identity),
            _ => None,
        });
        let mut counts: BTreeMap<&Digest, usize> = BTreeMap::new();
        for identity in identities.clone() {
            for known in identity.former.iter().chain(&identity.authority).collect::<BTreeSet<_>>() {
                *counts.entry(known).or_default() += 1;
            }
        }
        let majority = identities.count() / 2 + 1;
        counts.retain(|_, count| *count >= majority);
        counts.into_keys().chain(&self.authority).cloned().collect()
    }
}

/// Returns a finding for every resource that is declared or was found.
pub fn assess(desired: &Desired, observed: &Observed, probes: &ProbeResults) -> Vec<Finding> {
    let accepted_cas = probes.accepted_cas(&desired.cluster);
    let paths: BTreeSet<&ResourcePath> = desired.resources.keys().chain(observed.resources.keys()).collect();
    let finding = |path: &ResourcePath| {
        let (confidence, evidence, hint) =
            match (observed.resources.get(path), observed.observation_failure(path)) {
                (Some(existing), _) if desired.resources.contains_key(path) => {
                    assess_existing(desired, existing, probes, &accepted_cas)
                }
                (Some(_), _) => {
                    let evidence = "its label; the blueprint does not declare it".to_owned();
                    (Confidence::Surplus, evidence, Some("`castrum apply` deletes undeclared resources"))
                }
                (None, Some(unobserved)) => (Confidence::Unobserved, unobserved.reason.clone(), None),
                (None, None) => {
                    let evidence = "no resource has this label".to_owned();
                    (Confidence::Missing, evidence, Some("`castrum apply` creates missing resources"))
                }
            };
        Finding { resource: path.clone(), confidence, evidence, hint: hint.map(str::to_owned) }
    };
    paths.into_iter().map(finding).collect()
}

/// Whether a declared resource is ambiguous, in which case recovery changes nothing.
pub fn is_refused(desired: &Desired, findings: &[Finding]) -> bool {
    let declared = |finding: &&Finding| desired.resources.contains_key(&finding.resource);
    findings.iter().filter(declared).any(|finding| finding.confidence == Confidence::Ambiguous)
}

/// The nodes that trust a CA other than the local keyring's, and those that could not be queried.
pub fn old_ca_nodes(desired: &Desired, observed: &Observed, probes: &ProbeResults) -> OldCaNodes {
    let mut nodes = OldCaNodes::default();
    for (name, node) in desired.nodes.iter() {
        let Some(existing) = observed.resources.get(&node.machine) else { continue };
        let reason = match probes.answers.get(&node.machine) {
            Some(ProbeResult::Identified(identity)) => {
                if identity.authority.is_some() && identity.authority != probes.authority {
                    nodes.reachable.insert(name.clone(), identity.unhealthy.clone());
                }
                continue;
            }
            Some(ProbeResult::NoAgent) => continue,
            Some(ProbeResult::Unreachable(reason)) => reason.clone(),
            Some(ProbeResult::HostKeyMismatch(key) | ProbeResult::UnknownHostKey(key)) => {
                format!("its host key {key} was not accepted")
            }
            None => unqueried_reason(existing),
        };
        nodes.unreachable.insert(name.clone(), reason);
    }
    nodes
}

/// The confidence, the evidence and the hint of a [`Finding`].
type Assessment = (Confidence, String, Option<&'static str>);

fn assess_existing(
    desired: &Desired,
    existing: &ObservedResource,
    probes: &ProbeResults,
    accepted_cas: &BTreeSet<Digest>,
) -> Assessment {
    let path = &existing.path;
    if existing.ready
        && let Some(note) = &existing.note
    {
        let hint = "remove the label from the wrong resource, or delete that resource";
        return (Confidence::Ambiguous, format!("two resources have this label: {note}"), Some(hint));
    }

    let label_only = |reason: &str, hint| (Confidence::Likely, format!("its label; {reason}"), hint);
    match probes.answers.get(path) {
        _ if path.kind != ResourceKind::Machine => label_only("it has no agent to confirm it", None),
        Some(ProbeResult::Identified(identity)) => assess_identity(desired, path, identity, accepted_cas),
        Some(ProbeResult::NoAgent) => label_only("there is no agent on it yet", None),
        Some(ProbeResult::HostKeyMismatch(reason)) => {
            let hint = "if the machine was reinstalled, remove its line from `known_hosts`; otherwise this may be \
                 a man-in-the-middle attack";
            (Confidence::Ambiguous, reason.clone(), Some(hint))
        }
        Some(ProbeResult::UnknownHostKey(key)) => {
            let hint = "compare the fingerprint with the machine's own, then pass `--accept-host-keys`";
            label_only(&format!("its host key {key} is not known"), Some(hint))
        }
        Some(ProbeResult::Unreachable(reason)) => label_only(reason, None),
        None => label_only(&unqueried_reason(existing), None),
    }
}

fn assess_identity(
    desired: &Desired,
    path: &ResourcePath,
    identity: &ReportedIdentity,
    accepted_cas: &BTreeSet<Digest>,
) -> Assessment {
    let hint = "check `/var/lib/castrum/boot.json` on the machine; either that file or the label belongs to another machine";
    if identity.cluster != desired.cluster {
        let message =
            format!("it has this cluster's label, but its agent belongs to cluster {}", identity.cluster);
        return (Confidence::Ambiguous, message, Some(hint));
    }

    if identity.node.as_str() != path.name {
        let message = format!("its label says {}, but its agent says {}", path.name, identity.node);
        return (Confidence::Ambiguous, message, Some(hint));
    }

    if let Some(authority) = identity.authority.as_ref().filter(|authority| !accepted_cas.contains(authority))
    {
        let message =
            format!("its agent trusts the CA {}, which most other nodes do not know", authority.short());
        let hint = "compare `/var/lib/castrum/boot.json` with that of other nodes";
        return (Confidence::Ambiguous, message, Some(hint));
    }

    (Confidence::Certain, format!("its label and its agent, at generation {}", identity.generation), None)
}

fn unqueried_reason(existing: &ObservedResource) -> String {
    let state = existing.machine.as_ref().map(|machine| machine.power);
    match state {
        Some(PowerState::Off) => "its machine is off".to_owned(),
        Some(PowerState::Paused) => "its machine is paused".to_owned(),
        _ => existing.note.clone().unwrap_or_else(|| "it could not be queried".to_owned()),
    }
}
