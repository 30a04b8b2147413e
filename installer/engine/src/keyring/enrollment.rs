//! Node enrollment: join tokens, and the one key pair that each node joined with.
//!
//! ```text
//! (nothing) ──offer_token──▶ offered ──enrol──▶ enrolled ──enrol, renew: same key──▶ enrolled
//!                              │  ▲                │
//!                     expired  ▼  │ offer_token    │ another key: refused
//!                            expired               ▼
//!                                        offer_token with a higher incarnation: offered again
//! ```

use std::collections::BTreeSet;

use castrum_model::names::{Digest, NodeName};
use castrum_model::trust::{JoinRequest, JoinTerms, JoinToken};
use ring::rand::SecureRandom;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::certificate::NodeKey;
use super::contents::KeptToken;
use super::secret::{Secret, base64_text};
use super::{EnrolError, IssueError, IssuedCertificate, Keyring, NodeIdentity};

/// What the keyring remembers about one node. Not a secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    /// Which machine of that name.
    pub incarnation: u64,
    /// The unix second from which on its token is worth nothing.
    pub token_expires: u64,
    /// The key that joined, once one has.
    pub key: Option<EnrolledKey>,
}

/// The one key that a token was spent on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrolledKey {
    /// The sha256 of the public key with its algorithm (SPKI).
    pub spki_sha256: Digest,
    /// The serial number of the latest certificate, in hexadecimal.
    pub serial: String,
    /// The unix second in which the latest certificate ends.
    pub not_after: u64,
    /// The unix second in which the node joined.
    pub joined: u64,
    /// The public key itself (SPKI, DER); empty in a keyring of a Castrum that did not keep it.
    #[serde(default, with = "base64_text", skip_serializing_if = "Vec::is_empty")]
    pub public_key: Vec<u8>,
    /// The unix second in which the latest certificate was signed.
    #[serde(default)]
    pub issued: u64,
    /// The sha256 of the certificate of the CA that has signed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority: Option<Digest>,
    /// The latest certificate in PEM, if it is another one than the node got when it joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// Whether the certificate before it had ended when it was signed.
    #[serde(default)]
    pub after_end: bool,
    /// The machine's SSH host keys as it proved them, each `TYPE BASE64`: what to pin from now on.
    pub host_keys: BTreeSet<String>,
}

impl Keyring {
    /// The token for the boot data of `node`, good until the unix second `expires`.
    ///
    /// Asked again for the same machine, it is the same token with the expiry of the first time, so that rendered boot
    /// data does not change; only a token that expired unused is made anew. A higher incarnation forgets the machine
    /// before it.
    pub fn offer_token(
        &mut self,
        node: &NodeName,
        incarnation: u64,
        expires: u64,
        now: u64,
    ) -> Result<JoinToken, EnrolError> {
        let known = self.contents.enrolments.get(node);
        if let Some(known) = known.filter(|known| known.incarnation > incarnation) {
            let current = known.incarnation;
            return Err(EnrolError::OtherIncarnation { node: node.clone(), asked: incarnation, current });
        }
        let keep = known.is_some_and(|known| {
            known.incarnation == incarnation && (known.key.is_some() || known.token_expires > now)
        });
        if !keep {
            if expires <= now {
                return Err(EnrolError::Expired { node: node.clone(), expired: expires });
            }
            let fresh = Enrolment { incarnation, token_expires: expires, key: None };
            self.contents.enrolments.insert(node.clone(), fresh);
            self.contents.tokens.remove(node);
        }
        self.token(node)
    }

    /// The token that `node` was given, to check the proof of its SSH host keys with.
    pub fn token(&self, node: &NodeName) -> Result<JoinToken, EnrolError> {
        let known = self.enrolment(node).ok_or_else(|| EnrolError::Unknown(node.clone()))?;
        if let Some(kept) = self.contents.tokens.get(node) {
            return Ok(kept.0.clone());
        }
        let join_key = self.contents.join_key.array().map(Zeroizing::new);
        let join_key = join_key
            .ok_or_else(|| EnrolError::Issue { node: node.clone(), source: IssueError::KeyLength })?;
        let terms = JoinTerms {
            cluster: self.cluster(),
            node,
            incarnation: known.incarnation,
            expires: known.token_expires,
        };
        Ok(JoinToken::derive(&join_key, &terms))
    }

    /// Lets a node join: checks its proof, spends its token on its key, and gives that key a certificate.
    ///
    /// The same request may come again: a key that joined gets another certificate, even after the token expired. Hand
    /// the certificate out only after the keyring was saved, which [`super::KeyringFile::update`] does in this order.
    pub fn enrol(
        &mut self,
        request: &JoinRequest,
        identity: &NodeIdentity,
        now: u64,
        rng: &dyn SecureRandom,
    ) -> Result<IssuedCertificate, EnrolError> {
        let node = &identity.node;
        let said = &request.statement;
        if said.node != *node {
            return Err(EnrolError::OtherNode { asked: said.node.clone(), from: node.clone() });
        }
        let known = self.enrolment(node).ok_or_else(|| EnrolError::Unknown(node.clone()))?;
        if known.incarnation != said.incarnation {
            let (asked, current) = (said.incarnation, known.incarnation);
            return Err(EnrolError::OtherIncarnation { node: node.clone(), asked, current });
        }
        request
            .verify(&self.token(node)?)
            .map_err(|source| EnrolError::Proof { node: node.clone(), source })?;
        let key = NodeKey::from_der(&said.csr)
            .map_err(|source| EnrolError::Issue { node: node.clone(), source })?;
        match &known.key {
            Some(joined) if joined.spki_sha256 != key.fingerprint() => {
                return Err(EnrolError::Spent(node.clone()));
            }
            None if known.token_expires <= now => {
                return Err(EnrolError::Expired { node: node.clone(), expired: known.token_expires });
            }
            Some(_) | None => {}
        }
        let issued = self.record(&key, identity, now, rng)?;
        if let Some(joined) = self.contents.enrolments.get_mut(node).and_then(|known| known.key.as_mut()) {
            joined.host_keys.clone_from(&said.host_keys);
        }
        Ok(issued)
    }

    /// Another certificate for the key that a node joined with: the keyring knows it, and nobody has to be asked. Whoever
    /// does not have the key can do nothing with it.
    pub fn renew(
        &mut self,
        identity: &NodeIdentity,
        now: u64,
        rng: &dyn SecureRandom,
    ) -> Result<IssuedCertificate, EnrolError> {
        let node = &identity.node;
        let known = self.enrolment(node).and_then(|known| known.key.as_ref());
        let known = known.ok_or_else(|| EnrolError::NotEnrolled(node.clone()))?;
        let failed = |source| EnrolError::Issue { node: node.clone(), source };
        let key = NodeKey::from_spki(&known.public_key).map_err(failed)?;
        if key.fingerprint() != known.spki_sha256 {
            return Err(EnrolError::NotEnrolled(node.clone()));
        }
        let issued = self.record(&key, identity, now, rng)?;
        if let Some(joined) = self.contents.enrolments.get_mut(node).and_then(|known| known.key.as_mut()) {
            joined.certificate = Some(issued.pem.clone());
        }
        Ok(issued)
    }

    /// Forgets a node that was removed from the cluster: its token and key are worth nothing from now on.
    pub fn forget(&mut self, node: &NodeName) -> bool {
        self.contents.tokens.remove(node);
        self.contents.enrolments.remove(node).is_some()
    }

    /// Derives tokens from another key from now on. Those that are out stay what they are, each for its own node and until it
    /// ends: machines that are being made have them in their boot data.
    pub(super) fn renew_join_key(&mut self, rng: &dyn SecureRandom) -> Result<(), IssueError> {
        let next = Secret::random(rng)?;
        let given: Vec<NodeName> = self.contents.enrolments.keys().cloned().collect();
        for node in given {
            if let Ok(token) = self.token(&node) {
                self.contents.tokens.insert(node, KeptToken(token));
            }
        }
        self.contents.join_key = next;
        Ok(())
    }

    fn record(
        &mut self,
        key: &NodeKey,
        identity: &NodeIdentity,
        now: u64,
        rng: &dyn SecureRandom,
    ) -> Result<IssuedCertificate, EnrolError> {
        let node = &identity.node;
        let issued = self.issue_leaf(key, identity, now, rng);
        let issued = issued.map_err(|source| EnrolError::Issue { node: node.clone(), source })?;
        let authority = Some(Digest::of(&self.contents.ca_certificate));
        if let Some(known) = self.contents.enrolments.get_mut(node) {
            let before = known.key.take();
            known.key = Some(EnrolledKey {
                spki_sha256: key.fingerprint(),
                serial: issued.serial.clone(),
                not_after: issued.not_after,
                public_key: key.spki(),
                issued: now,
                authority,
                certificate: before
                    .as_ref()
                    .and_then(|before| before.certificate.as_ref())
                    .map(|_| issued.pem.clone()),
                after_end: before.as_ref().is_some_and(|before| before.not_after <= now),
                joined: before.as_ref().map_or(now, |before| before.joined),
                host_keys: before.map(|before| before.host_keys).unwrap_or_default(),
            });
        }
        Ok(issued)
    }
}
