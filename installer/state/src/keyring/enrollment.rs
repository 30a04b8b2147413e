//! Node enrollment: join tokens, and the one key pair that each node joined with.
//!
//! ```text
//! (nothing) ──offer_token──▶ offered ─enroll──▶ enrolled ─enroll, renew: same key──▶ enrolled
//!                              │  ▲                │
//!                     expired  ▼  │ offer_token    │ another key: refused
//!                            expired               ▼
//!                                        offer_token with a higher incarnation: offered again
//! ```

use std::collections::BTreeSet;

use castrum_model::names::{Digest, NodeName};
use castrum_model::trust::{JoinClaims, JoinRequest, JoinToken};
use castrum_pki::Secret;
use zeroize::Zeroizing;

use super::certificate::{NODE_LIFETIME, NodeKey};
use super::contents::{EnrolledKey, EnrollmentRecord, StoredToken};
use super::{EnrollError, IssueError, IssuedCertificate, Keyring, NodeIdentity};

impl EnrollmentRecord {
    /// Whether the node's machine was [revoked](Keyring::revoke), and no successor has a join token yet.
    pub fn is_revoked(&self) -> bool {
        self.key.is_none() && self.token_expires == 0
    }
}

impl Keyring {
    /// Returns the join token for the user data of `node`, valid until `expires` (Unix seconds).
    ///
    /// Repeated calls for the same incarnation return the same token with its original expiry, so that the
    /// user data does not change. Only a token that expired unused is replaced. A higher incarnation revokes
    /// the previous machine's key.
    pub fn offer_token(
        &mut self,
        node: &NodeName,
        incarnation: u64,
        expires: u64,
        now: u64,
    ) -> Result<JoinToken, EnrollError> {
        let record = self.contents.enrollments.get(node);
        if let Some(record) = record.filter(|record| record.incarnation > incarnation) {
            let requested = incarnation;
            let current = record.incarnation;
            return Err(EnrollError::OtherIncarnation { node: node.clone(), requested, current });
        }

        let keep = record.is_some_and(|record| {
            record.incarnation == incarnation && (record.key.is_some() || record.token_expires > now)
        });
        if !keep {
            if expires <= now {
                return Err(EnrollError::Expired { node: node.clone(), expired: expires });
            }
            self.revoke(node);
            let fresh = EnrollmentRecord { incarnation, token_expires: expires, key: None };
            self.contents.enrollments.insert(node.clone(), fresh);
            self.contents.tokens.remove(node);
        }

        self.token(node)
    }

    /// Returns the token issued to `node`, for verifying the proof of its SSH host keys.
    pub fn token(&self, node: &NodeName) -> Result<JoinToken, EnrollError> {
        let record = self.enrollment(node).ok_or_else(|| EnrollError::Unknown(node.clone()))?;
        if let Some(stored) = self.contents.tokens.get(node) {
            return Ok(stored.0.clone());
        }
        let join_key = self.contents.join_key.array().map(Zeroizing::new);
        let join_key = join_key
            .ok_or_else(|| EnrollError::Issue { node: node.clone(), source: IssueError::KeyLength })?;
        let claims = JoinClaims {
            cluster: self.cluster(),
            node,
            incarnation: record.incarnation,
            expires: record.token_expires,
        };
        Ok(JoinToken::derive(&join_key, &claims))
    }

    /// Enrolls a node: verifies that it has its join token, binds the token to its key, and issues a certificate for that key.
    ///
    /// The request may be repeated: an enrolled key gets another certificate, even after the token has
    /// expired. Release the certificate only after saving the keyring, as [`super::KeyringFile::update`]
    /// does.
    pub fn enroll(
        &mut self,
        request: &JoinRequest,
        identity: &NodeIdentity,
        now: u64,
    ) -> Result<IssuedCertificate, EnrollError> {
        let node = &identity.node;
        let statement = &request.statement;
        if statement.node != *node {
            return Err(EnrollError::OtherNode { requested: statement.node.clone(), from: node.clone() });
        }

        let record = self.enrollment(node).ok_or_else(|| EnrollError::Unknown(node.clone()))?;
        if record.incarnation != statement.incarnation {
            let requested = statement.incarnation;
            let current = record.incarnation;
            return Err(EnrollError::OtherIncarnation { node: node.clone(), requested, current });
        }

        request
            .verify(&self.token(node)?)
            .map_err(|source| EnrollError::Proof { node: node.clone(), source })?;
        let key = NodeKey::from_der(&statement.csr)
            .map_err(|source| EnrollError::Issue { node: node.clone(), source })?;

        match &record.key {
            Some(joined) if joined.spki_sha256 != key.fingerprint() => {
                return Err(EnrollError::TokenAlreadyUsed(node.clone()));
            }
            None if record.token_expires <= now => {
                return Err(EnrollError::Expired { node: node.clone(), expired: record.token_expires });
            }
            Some(_) | None => {}
        }

        let issued = self.issue_and_record(&key, identity, NODE_LIFETIME, now)?;
        if let Some(joined) = self.contents.enrollments.get_mut(node).and_then(|record| record.key.as_mut()) {
            joined.host_keys.clone_from(&statement.host_keys);
        }
        Ok(issued)
    }

    /// Issues a new certificate for the key that a node joined with. The node is not contacted, because the
    /// certificate is useless without its private key. It lasts `lifetime` seconds, or as long as the CA if that is shorter.
    pub fn renew(
        &mut self,
        identity: &NodeIdentity,
        lifetime: u64,
        now: u64,
    ) -> Result<IssuedCertificate, EnrollError> {
        let node = &identity.node;
        let record = self.enrolled_key(node).ok_or_else(|| EnrollError::NotEnrolled(node.clone()))?;
        let failed = |source| EnrollError::Issue { node: node.clone(), source };
        let key = NodeKey::from_spki(&record.public_key).map_err(failed)?;
        if key.fingerprint() != record.spki_sha256 {
            return Err(EnrollError::NotEnrolled(node.clone()));
        }
        let issued = self.issue_and_record(&key, identity, lifetime, now)?;
        if let Some(joined) = self.contents.enrollments.get_mut(node).and_then(|record| record.key.as_mut()) {
            joined.certificate = Some(issued.pem.clone());
        }
        Ok(issued)
    }

    /// Revokes the key and the join token of the node's machine. The record stays, to number the next machine.
    pub fn revoke(&mut self, node: &NodeName) {
        let Some(record) = self.contents.enrollments.get_mut(node) else { return };
        record.token_expires = 0;
        self.contents.revoked_keys.extend(record.key.take().map(|key| key.spki_sha256));
    }

    /// The SHA-256 digests, of the SPKI, of the keys that the node agents must refuse.
    pub fn revoked_keys(&self) -> &BTreeSet<Digest> {
        &self.contents.revoked_keys
    }

    /// Revokes a node's key and deletes its record. Returns whether there was one.
    pub fn forget(&mut self, node: &NodeName) -> bool {
        self.revoke(node);
        self.contents.tokens.remove(node);
        self.contents.enrollments.remove(node).is_some()
    }

    /// Rotates the key that join tokens are derived from. Issued tokens stay valid until they expire, because
    /// machines being created have them in their user data.
    pub(super) fn renew_join_key(&mut self) -> Result<(), IssueError> {
        let next = Secret::random()?;
        let nodes: Vec<NodeName> = self.contents.enrollments.keys().cloned().collect();
        for node in nodes {
            if let Ok(token) = self.token(&node) {
                self.contents.tokens.insert(node, StoredToken(token));
            }
        }
        self.contents.join_key = next;
        Ok(())
    }

    fn issue_and_record(
        &mut self,
        key: &NodeKey,
        identity: &NodeIdentity,
        lifetime: u64,
        now: u64,
    ) -> Result<IssuedCertificate, EnrollError> {
        let node = &identity.node;
        let issued = self.issue_leaf(key, identity, lifetime, now);
        let issued = issued.map_err(|source| EnrollError::Issue { node: node.clone(), source })?;

        let authority = Some(Digest::of(&self.contents.ca_certificate));
        if let Some(record) = self.contents.enrollments.get_mut(node) {
            let previous = record.key.take();
            let was_renewed = previous.as_ref().is_some_and(|previous| previous.certificate.is_some());
            record.key = Some(EnrolledKey {
                spki_sha256: key.fingerprint(),
                serial: issued.serial.clone(),
                not_after: issued.not_after,
                public_key: key.spki(),
                issued: now,
                authority,
                certificate: was_renewed.then(|| issued.pem.clone()),
                renewed_after_expiry: previous.as_ref().is_some_and(|previous| previous.not_after <= now),
                joined: previous.as_ref().map_or(now, |previous| previous.joined),
                host_keys: previous.map_or_default(|previous| previous.host_keys),
            });
        }
        Ok(issued)
    }
}
