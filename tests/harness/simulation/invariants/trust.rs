//! Trust invariants. Tracks each node's certificate and trusted keys, and checks that peers never reject each
//! other.

use std::collections::BTreeMap;

use castrum_model::keys::{Credentials, PublicKeys, RotationStage};
use castrum_model::names::NodeName;

use super::{InvariantChecker, StepContext, masters};

/// The credentials of all nodes.
#[derive(Debug, Default)]
pub(super) struct TrustState {
    /// The current keys.
    keys: PublicKeys,
    nodes: BTreeMap<NodeName, NodeTrust>,
    /// The generation and signing key of each node's newest manifest.
    signed: BTreeMap<NodeName, (u64, String)>,
}

/// The certificate issuer and the trusted keys of one node.
#[derive(Debug, Default)]
struct NodeTrust {
    /// The CA that issued the node's certificate. `None` until the node has joined.
    issuer: Option<String>,
    trusted_cas: Vec<String>,
    verify_keys: Vec<String>,
    /// The authorized SSH keys.
    logins: Vec<String>,
}

const MUTUAL_TRUST: &str = "cluster peers always trust each other";

impl TrustState {
    /// Records that a new machine trusts the current keys, which it received in its user data.
    pub(super) fn on_created(&mut self, node: &NodeName) {
        let trusted_cas = self.keys.authorities.clone();
        let verify_keys = self.keys.verify_keys.clone();
        let logins = self.keys.login_keys.clone();
        self.nodes.insert(node.clone(), NodeTrust { issuer: None, trusted_cas, verify_keys, logins });
    }

    pub(super) fn on_joined(&mut self, node: &NodeName) {
        let trust = self.nodes.entry(node.clone()).or_default();
        trust.issuer = self.keys.authorities.first().cloned();
    }

    pub(super) fn on_deleted(&mut self, node: &NodeName) {
        self.nodes.remove(node);
    }

    pub(super) fn on_signed(&mut self, node: &NodeName, generation: u64) {
        let signer = self.keys.verify_keys.first().cloned().unwrap_or_default();
        self.signed.insert(node.clone(), (generation, signer));
    }

    /// Finds a node in `others` that rejects the certificate of `node`, or whose certificate `node` rejects.
    fn untrusted_peer<'a>(
        &self,
        node: &NodeName,
        mut others: impl Iterator<Item = &'a NodeName>,
    ) -> Option<&'a NodeName> {
        let own = self.nodes.get(node)?;
        let accepts = |trust: &NodeTrust, other: &NodeTrust| {
            other.issuer.as_ref().is_none_or(|authority| trust.trusted_cas.contains(authority))
        };
        others.find(|other| {
            let other = self.nodes.get(*other);
            other.is_some_and(|other| !accepts(own, other) || !accepts(other, own))
        })
    }
}

impl InvariantChecker {
    /// Checks that every node is ready for the rotation stage that just began.
    pub(in crate::simulation) fn on_rotation_stage(&mut self, context: &StepContext<'_>, keys: &PublicKeys) {
        self.trust.keys = keys.clone();
        let authority = keys.authorities.first();
        let key = keys.verify_keys.first();
        let is_unready = |trust: &NodeTrust| match keys.stage {
            RotationStage::Overlap => false,
            RotationStage::Reissue => {
                !trust.trusted_cas.iter().any(|trusted| Some(trusted) == authority)
                    || !trust.verify_keys.iter().any(|checked| Some(checked) == key)
            }
            RotationStage::Steady => trust.issuer.is_some() && trust.issuer.as_ref() != authority,
        };
        // In the last stage, the old SSH key can no longer be used.
        let is_locked_out = |trust: &NodeTrust| {
            keys.stage == RotationStage::Steady
                && keys.login_keys.first().is_some_and(|login| !trust.logins.contains(login))
        };
        let declared = |node: &NodeName| context.desired.nodes.contains_key(node);
        let behind = self
            .trust
            .nodes
            .iter()
            .find(|(node, trust)| declared(node) && (is_unready(trust) || is_locked_out(trust)));
        if let Some((node, trust)) = behind {
            let detail = format!("{node} in stage `{}`: {trust:?}", keys.stage);
            self.violation(MUTUAL_TRUST, detail);
        }
    }

    /// Records a node's new credentials, and checks that it and every master still trust each other's CA.
    pub(super) fn on_credentials_installed(
        &mut self,
        context: &StepContext<'_>,
        node: &NodeName,
        credentials: &Credentials,
    ) {
        let trust = self.trust.nodes.entry(node.clone()).or_default();
        trust.trusted_cas.clone_from(&credentials.authorities);
        trust.verify_keys.clone_from(&credentials.verify_keys);
        if !credentials.login_keys.is_empty() {
            trust.logins.clone_from(&credentials.login_keys);
        }
        if let Some(certificate) = &credentials.certificate {
            trust.issuer = signer_of(certificate);
        }
        if let Some(master) = self.trust.untrusted_peer(node, masters(context.desired)) {
            self.violation(MUTUAL_TRUST, format!("{node} and {master}: {:?}", self.trust.nodes));
        }
    }

    /// Checks that a node trusts the key that signed the manifest it accepted.
    pub(super) fn check_signature(&mut self, node: &NodeName, generation: u64) {
        let newest =
            self.trust.signed.get(node).filter(|(signed_generation, _)| *signed_generation == generation);
        let (Some((_, signer)), Some(trust)) = (newest, self.trust.nodes.get(node)) else { return };
        if !trust.verify_keys.contains(signer) {
            self.violation(MUTUAL_TRUST, format!("{node} received a manifest signed by {signer}: {trust:?}"));
        }
    }
}

/// Parses the issuing CA from a certificate of the in-memory keyring.
fn signer_of(certificate: &str) -> Option<String> {
    let (_, rest) = certificate.split_once(" by ")?;
    rest.split_once(" at ").map(|(authority, _)| authority.to_owned())
}
