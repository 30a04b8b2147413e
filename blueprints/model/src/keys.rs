//! The public part of the cluster's keys: the CAs that nodes trust, the node certificates, and when those are
//! due for renewal.
//!
//! ```text
//! Steady ──rotate──▶ Overlap ──all nodes trust both CAs──▶ Reissue ──all certificates reissued──▶ Steady
//! one CA             old CA signs, both trusted            new CA signs, both trusted             new CA only
//! ```
//!
//! A node's certificate and trusted CAs are part of its manifest ([`Credentials`]), so they roll out like any
//! other change. Components that read them only at startup are restarted in the normal rollout order. Nothing
//! here is secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::{Digest, NodeName, Timestamp};

/// The stage of a cluster key rotation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum RotationStage {
    /// No rotation is in progress. A single CA signs and is trusted.
    #[default]
    Steady,
    /// A new CA exists. The old CA still signs while nodes learn to trust both.
    Overlap,
    /// The new CA signs. Nodes receive certificates from it and trust both CAs.
    Reissue,
}

/// The cluster's CA certificates, public keys and node certificates: everything in the keyring that is not secret.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PublicKeys {
    pub stage: RotationStage,
    /// Whether a key rotation has ever completed. If so, manifests always list the trusted keys, because the keys
    /// in a machine's user data are outdated.
    pub rotated: bool,
    /// The trusted CA certificates, in PEM; the first one signs. Empty if there is no keyring.
    pub authorities: Vec<String>,
    /// When the signing CA expires, and with it the certificates of the nodes.
    pub ca_expires: Timestamp,
    /// The public keys that verify manifests, in base64; the first belongs to the current signing key.
    pub verify_keys: Vec<String>,
    /// The `authorized_keys` lines for the CLI's SSH keys; the first is the current key.
    pub login_keys: Vec<String>,
    /// The CA certificates of earlier keyrings that were lost, in PEM. Components still trust these CAs; node
    /// agents do not.
    pub former_cas: Vec<String>,
    /// The certificate of each node that has joined.
    pub nodes: BTreeMap<NodeName, NodeCertificate>,
}

/// The keyring's record of one node's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeCertificate {
    /// The certificate in PEM; `None` if the node still uses the one that it received when it joined.
    pub certificate: Option<String>,
    pub issued: Timestamp,
    pub expires: Timestamp,
    /// Whether the current signing CA issued the certificate.
    pub from_current_ca: bool,
    /// Whether the previous certificate had expired. Peers already reject components that present an expired
    /// certificate, so the node gets this one at once instead of in rollout order.
    pub replaces_expired: bool,
    /// Whether the keyring has the node's public key, which a renewal needs.
    pub renewable: bool,
}

impl PublicKeys {
    /// The credentials for a node's manifest; `None` if the node keeps those that it joined with.
    pub fn credentials(&self, node: &NodeName) -> Option<Arc<Credentials>> {
        let certificate = self.nodes.get(node).and_then(|record| record.certificate.clone());
        let keys_changed = self.rotated || self.stage != RotationStage::Steady;
        if self.authorities.is_empty() || (certificate.is_none() && !keys_changed) {
            return None;
        }

        let mut authorities = self.authorities.clone();
        let mut verify_keys = self.verify_keys.clone();
        // Until the first rotation, the SSH login key comes from the user data.
        let mut login_keys = if keys_changed { self.login_keys.clone() } else { Vec::new() };

        // Keep the old CA and keys first in the lists until the node has a certificate from the new CA. Its
        // credentials then change only once, so it restarts only once.
        if self.stage == RotationStage::Reissue
            && self.nodes.get(node).is_some_and(|record| !record.from_current_ca)
        {
            authorities.reverse();
            verify_keys.reverse();
            login_keys.reverse();
        }

        let former_cas = self.former_cas.clone();
        let digest = Digest::of(b"");
        let credentials =
            Credentials { certificate, authorities, former_cas, verify_keys, login_keys, digest };
        Some(Arc::new(credentials.with_digest()))
    }

    /// Why the node's certificate is due for renewal; `None` if it is not due, unknown or not renewable.
    pub fn renewal_due(&self, node: &NodeName, now: Timestamp) -> Option<Renewal> {
        let record = self.nodes.get(node).filter(|record| record.renewable)?;
        if self.stage == RotationStage::Reissue && !record.from_current_ca {
            return Some(Renewal::Rotation);
        }
        if record.expires <= now {
            return Some(Renewal::Expired);
        }
        (record.expires < self.ca_expires && !self.needs_rotation()).then_some(Renewal::ShortLived)
    }

    /// Whether a key rotation must precede routine renewals, because components still use certificates from a
    /// lost keyring. They reject certificates from the new CA until a rotation makes them trust both CAs.
    pub fn needs_rotation(&self) -> bool {
        self.stage == RotationStage::Steady && !self.former_cas.is_empty()
    }

    /// Returns the keys for the next rotation stage. `Steady` stays unchanged, because a rotation must be
    /// started explicitly.
    #[must_use]
    pub fn next_stage(&self) -> Self {
        let mut next = self.clone();
        match self.stage {
            RotationStage::Steady => {}
            RotationStage::Overlap => {
                next.stage = RotationStage::Reissue;
                next.authorities.reverse();
                next.verify_keys.reverse();
                next.login_keys.reverse();
                next.nodes.values_mut().for_each(|node| node.from_current_ca = false);
            }
            RotationStage::Reissue => {
                next.stage = RotationStage::Steady;
                next.rotated = true;
                next.authorities.truncate(1);
                next.verify_keys.truncate(1);
                next.login_keys.truncate(1);
                next.former_cas.clear();
            }
        }
        next
    }

    /// Returns a copy without the certificates of `nodes`. Their replacement machines receive new
    /// certificates when they join.
    #[must_use]
    pub fn without_nodes(&self, nodes: &BTreeSet<NodeName>) -> Self {
        let mut next = self.clone();
        next.nodes.retain(|node, _| !nodes.contains(node));
        next
    }
}

/// Why a node's certificate is due for renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Renewal {
    /// A key rotation needs a certificate from the new CA.
    Rotation,
    Expired,
    /// The certificate expires before its CA, as those of version 0.1.0 do.
    #[serde(alias = "age")]
    ShortLived,
}

/// A node's certificate and trusted keys. Contains no secrets: the private key never leaves the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Credentials {
    /// The node's certificate in PEM; `None` keeps the current one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// The CA certificates that the node trusts, in PEM; the first one signs.
    pub authorities: Vec<String>,
    /// The CA certificates of lost keyrings, which only the node's components trust.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_cas: Vec<String>,
    /// The public keys that verify manifests, in base64; the first belongs to the current signing key.
    pub verify_keys: Vec<String>,
    /// The `authorized_keys` lines for the CLI, which replace those from the user data. If empty, the node
    /// keeps its current lines.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub login_keys: Vec<String>,
    /// The digest of all other fields. Only [`Self::with_digest`] computes it.
    pub digest: Digest,
}

impl Credentials {
    #[must_use]
    pub fn with_digest(mut self) -> Self {
        self.digest = Digest::of(b"");
        self.digest = Digest::of_json(&self);
        self
    }

    /// The digest of the fields that components read. Components read them at startup, so a change needs a
    /// restart.
    pub fn component_digest(&self) -> Digest {
        Digest::of_json(&(&self.certificate, &self.authorities, &self.former_cas))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> NodeName {
        text.parse().expect("a name")
    }

    fn node_certificate(issued: u64, until: u64) -> NodeCertificate {
        NodeCertificate {
            certificate: None,
            issued: Timestamp(issued),
            expires: Timestamp(until),
            from_current_ca: true,
            replaces_expired: false,
            renewable: true,
        }
    }

    fn keys(stage: RotationStage) -> PublicKeys {
        let both = |kind: &str| match stage {
            RotationStage::Steady => vec![format!("old {kind}")],
            RotationStage::Overlap => vec![format!("old {kind}"), format!("new {kind}")],
            RotationStage::Reissue => vec![format!("new {kind}"), format!("old {kind}")],
        };
        let nodes = BTreeMap::from([(name("agents-1"), node_certificate(1000, 13_000))]);
        let authorities = both("CA");
        let verify_keys = both("key");
        let login_keys = both("login");
        let former_cas = vec!["lost CA".to_owned()];
        let ca_expires = Timestamp(13_000);
        PublicKeys {
            stage,
            rotated: false,
            ca_expires,
            authorities,
            verify_keys,
            login_keys,
            former_cas,
            nodes,
        }
    }

    #[test]
    fn certificate_is_renewed_only_if_it_expires_before_the_ca() {
        let keys = PublicKeys { former_cas: Vec::new(), ..keys(RotationStage::Steady) };
        assert_eq!(keys.renewal_due(&name("agents-1"), Timestamp(12_999)), None);

        let keys = PublicKeys { ca_expires: Timestamp(99_000), ..keys };
        let due = |now| keys.renewal_due(&name("agents-1"), Timestamp(now));
        assert_eq!(due(1000), Some(Renewal::ShortLived));
        assert_eq!(due(13_000), Some(Renewal::Expired));
        assert_eq!(keys.renewal_due(&name("agents-2"), Timestamp(13_000)), None, "agents-2 never joined");
    }

    #[test]
    fn after_a_lost_keyring_certificates_are_renewed_only_on_expiry_or_rotation() {
        let node = name("agents-1");
        let after = PublicKeys { ca_expires: Timestamp(99_000), ..keys(RotationStage::Steady) };
        assert!(after.needs_rotation() && !keys(RotationStage::Overlap).needs_rotation());
        assert_eq!(after.renewal_due(&node, Timestamp(12_999)), None);
        assert_eq!(after.renewal_due(&node, Timestamp(13_000)), Some(Renewal::Expired));
        let reissue = PublicKeys { stage: RotationStage::Overlap, ..after }.next_stage();
        assert_eq!(reissue.renewal_due(&node, Timestamp(2_000)), Some(Renewal::Rotation));
    }

    #[test]
    fn node_keeps_its_join_credentials_until_the_first_renewal() {
        let node = name("agents-1");
        assert_eq!(keys(RotationStage::Steady).credentials(&node), None);
        let mut renewed = keys(RotationStage::Steady);
        renewed.nodes.get_mut(&node).expect("a node").certificate = Some("pem".to_owned());
        let credentials = renewed.credentials(&node).expect("credentials");
        assert_eq!(credentials.certificate.as_deref(), Some("pem"));
        assert_eq!(
            credentials.login_keys,
            Vec::<String>::new(),
            "the login key still comes from the user data"
        );
        assert_eq!(
            PublicKeys::default().credentials(&node),
            None,
            "there are no credentials without a keyring"
        );
    }

    #[test]
    fn both_cas_are_trusted_during_a_rotation_and_only_the_new_one_after() {
        let node = name("agents-1");
        let overlap = keys(RotationStage::Overlap);
        let trusted = |keys: &PublicKeys| keys.credentials(&node).expect("credentials").authorities.clone();
        assert_eq!(trusted(&overlap), ["old CA", "new CA"]);
        assert_eq!(
            overlap.credentials(&node),
            overlap.next_stage().credentials(&node),
            "credentials do not change before the node's certificate is reissued"
        );
        assert_eq!(
            overlap.renewal_due(&node, Timestamp(1000)),
            None,
            "no certificate is reissued before every node trusts both CAs"
        );
        let reissue = overlap.next_stage();
        assert_eq!(reissue, PublicKeys { nodes: reissue.nodes.clone(), ..keys(RotationStage::Reissue) });
        assert_eq!(reissue.renewal_due(&node, Timestamp(1000)), Some(Renewal::Rotation));
        let steady = reissue.next_stage();
        assert_eq!((trusted(&steady), steady.stage), (vec!["new CA".to_owned()], RotationStage::Steady));
        assert_eq!((&steady.verify_keys[..], steady.former_cas.len()), (&["new key".to_owned()][..], 0));
        assert_eq!(steady.next_stage(), steady);
    }

    #[test]
    fn old_ssh_login_key_is_accepted_until_the_rotation_ends() {
        let node = name("agents-1");
        let login_keys = |keys: &PublicKeys| {
            let mut login_keys = keys.credentials(&node).expect("credentials").login_keys.clone();
            login_keys.sort_unstable();
            login_keys
        };
        let overlap = keys(RotationStage::Overlap);
        for stage in [&overlap, &overlap.next_stage()] {
            assert_eq!(login_keys(stage), ["new login", "old login"]);
        }
        assert_eq!(login_keys(&overlap.next_stage().next_stage()), ["new login"]);
    }

    #[test]
    fn component_digest_ignores_keys_that_components_do_not_read() {
        let node = name("agents-1");
        let one = keys(RotationStage::Overlap).credentials(&node).expect("credentials");
        let mut other = (*one).clone();
        other.verify_keys.pop();
        other.login_keys.pop();
        let other = other.with_digest();
        assert_ne!(one.digest, other.digest);
        assert_eq!(one.component_digest(), other.component_digest());
    }
}
