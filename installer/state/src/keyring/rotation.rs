//! Rotates the CA, the manifest signing key, the SSH key, and the seed of the stack's CAs and secrets.
//!
//! ```text
//! (none) ──begin_rotation──▶ Overlap ──advance──▶ Reissue ──advance──▶ (none)
//!                            old keys sign        new keys sign; only the old public keys
//!                            and log in           and the old SSH key remain
//! ```
//!
//! The key that join tokens are derived from never leaves the keyring, so it is replaced immediately.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use castrum_model::keys::{NodeCertificate, PublicKeys, RotationStage};
use castrum_model::names::{Digest, NodeName, Timestamp};
use castrum_model::trust::{Validity, VerifyingKey};
use castrum_pki::{Secret, x509};

use super::contents::{Contents, NextKeys, Rotation};
use super::{EnrolledKey, IssueError, Keyring, signer, verifying_key};

/// The role of a set of keys in a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyUse {
    /// The keys sign certificates and manifests.
    Active,
    /// The keys are trusted but do not sign yet.
    Next,
    /// The keys are trusted but no longer sign.
    Former,
    /// The CA belongs to a lost keyring. Components such as etcd still trust it, but the node agent does not.
    Lost,
}

/// Public information about one CA and its associated keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyInfo {
    pub usage: KeyUse,
    /// The sha256 of the CA's certificate.
    pub authority: Digest,
    /// The validity period of the CA certificate.
    pub validity: Option<Validity>,
    /// The key that verifies manifests. `None` for a lost keyring.
    pub verify_key: Option<String>,
    /// The `authorized_keys` line for Castrum's SSH key. `None` if this set has no SSH key of its own.
    pub login: Option<String>,
}

impl Keyring {
    pub fn stage(&self) -> RotationStage {
        match &self.contents.rotation {
            None => RotationStage::Steady,
            Some(Rotation::Overlap { .. }) => RotationStage::Overlap,
            Some(Rotation::Reissue { .. }) => RotationStage::Reissue,
        }
    }

    /// The start time of the rotation in progress, in Unix seconds.
    pub fn rotation_started_at(&self) -> Option<u64> {
        let (Rotation::Overlap { begun, .. } | Rotation::Reissue { begun, .. }) =
            self.contents.rotation.as_ref()?;
        Some(*begun)
    }

    /// Generates the next CA, signing key and SSH key, and replaces the join key. Fails during a rotation.
    pub fn begin_rotation(&mut self, now: u64) -> Result<(), IssueError> {
        if self.contents.rotation.is_some() {
            return Err(IssueError::RotationInProgress);
        }
        let next = NextKeys::generate(&self.contents.cluster, now)?;
        let next_ssh = Some(Secret::random()?);
        self.contents.seeds.add(now)?;
        self.renew_join_key()?;
        self.contents.rotation = Some(Rotation::Overlap { begun: now, next, next_ssh });
        Ok(())
    }

    /// Moves the rotation to its next stage if it is in stage `from`, else does nothing. Refuses to retire
    /// the old CA until every enrolled node in `nodes` has been issued a certificate from the new CA.
    pub fn advance_rotation<'n>(
        &mut self,
        from: RotationStage,
        nodes: impl IntoIterator<Item = &'n NodeName>,
    ) -> Result<(), IssueError> {
        if from != self.stage() {
            return Ok(());
        }

        match self.contents.rotation.take() {
            None => {}
            Some(Rotation::Overlap { begun, next, next_ssh }) => {
                // Activate the new keys, which discards the old CA key and signing key.
                let former_verify = self.verifying_key();
                self.signer = signer(&next.signing_key)?;
                let former_ca = std::mem::replace(&mut self.contents.ca_certificate, next.ca_certificate);
                self.contents.ca_key = next.ca_key;
                self.contents.ca_not_after = next.ca_not_after;
                self.contents.signing_key = next.signing_key;
                self.contents.seeds.activate_newest();
                let former_ssh = next_ssh.map(|next| std::mem::replace(&mut self.contents.ssh_seed, next));
                self.contents.rotation =
                    Some(Rotation::Reissue { begun, former_ca, former_verify, former_ssh });
            }
            Some(reissue @ Rotation::Reissue { .. }) => {
                let uses_old_ca =
                    |node: &&NodeName| self.enrolled_key(node).is_some_and(|key| !self.is_current(key));
                if let Some(node) = nodes.into_iter().find(uses_old_ca) {
                    self.contents.rotation = Some(reissue);
                    return Err(IssueError::NotReissued(node.clone()));
                }

                self.contents.rotations += 1;
                self.contents.former_cas.clear();
                self.contents.seeds.retire_older();
            }
        }
        Ok(())
    }

    /// Whether the active CA issued the latest certificate of a node.
    fn is_current(&self, joined: &EnrolledKey) -> bool {
        let current = Digest::of(&self.contents.ca_certificate);
        match &joined.authority {
            Some(authority) => *authority == current,
            // A record without an issuer predates all rotations, so it is current until the CA changes.
            None => self.contents.rotations == 0 && self.stage() != RotationStage::Reissue,
        }
    }

    /// The public keys and CA certificates that nodes trust, and the certificate status of each joined node.
    pub fn keys(&self) -> Result<PublicKeys, IssueError> {
        let trusted = self.key_infos_with_der()?;
        let joined = self.enrollments().filter_map(|(name, record)| Some((name, record.key.as_ref()?)));
        Ok(PublicKeys {
            stage: self.stage(),
            rotated: self.contents.rotations > 0,
            ca_expires: Timestamp(self.contents.ca_not_after.saturating_mul(1000)),
            authorities: trusted.iter().map(|(_, der)| x509::pem("CERTIFICATE", der)).collect(),
            verify_keys: trusted.iter().filter_map(|(info, _)| info.verify_key.clone()).collect(),
            login_keys: trusted.iter().filter_map(|(info, _)| info.login.clone()).collect(),
            former_cas: self.contents.former_cas.clone(),
            nodes: joined.map(|(name, joined)| (name.clone(), self.node_keys(joined))).collect(),
        })
    }

    /// Returns the certificate status of an enrolled node.
    pub fn node_keys(&self, joined: &EnrolledKey) -> NodeCertificate {
        let ms = |seconds: u64| Timestamp(seconds.saturating_mul(1000));
        NodeCertificate {
            certificate: joined.certificate.clone(),
            issued: ms(if joined.issued == 0 { joined.joined } else { joined.issued }),
            expires: ms(joined.not_after),
            from_current_ca: self.is_current(joined),
            replaces_expired: joined.renewed_after_expiry,
            renewable: !joined.public_key.is_empty(),
        }
    }

    /// Lists all CAs that are still trusted, starting with the active one.
    pub fn key_infos(&self) -> Result<Vec<KeyInfo>, IssueError> {
        let mut infos: Vec<KeyInfo> = self.key_infos_with_der()?.into_iter().map(|(info, _)| info).collect();
        for pem in &self.contents.former_cas {
            let der = x509::pem_to_der(pem);
            let authority = Digest::of(&der);
            let validity = Validity::from_der(&der);
            infos.push(KeyInfo { usage: KeyUse::Lost, authority, validity, verify_key: None, login: None });
        }
        Ok(infos)
    }

    /// The active keys, then the next or former ones during a rotation, each with its CA certificate in DER.
    fn key_infos_with_der(&self) -> Result<Vec<(KeyInfo, Vec<u8>)>, IssueError> {
        let info = |usage, der: &Vec<u8>, verify_key: VerifyingKey, ssh: Option<&Secret>| {
            let authority = Digest::of(der);
            let validity = Validity::from_der(der);
            let verify_key = Some(STANDARD.encode(verify_key.as_bytes()));
            let login = ssh.map(|seed| self.public_line_of(seed)).transpose()?;
            Ok::<_, IssueError>((KeyInfo { usage, authority, validity, verify_key, login }, der.clone()))
        };
        let Contents { ca_certificate, ssh_seed, rotation, .. } = &self.contents;
        let mut infos = vec![info(KeyUse::Active, ca_certificate, self.verifying_key(), Some(ssh_seed))?];
        match rotation {
            None => {}
            Some(Rotation::Overlap { next, next_ssh, .. }) => {
                let verify = verifying_key(&signer(&next.signing_key)?);
                infos.push(info(KeyUse::Next, &next.ca_certificate, verify, next_ssh.as_ref())?);
            }
            Some(Rotation::Reissue { former_ca, former_verify, former_ssh, .. }) => {
                infos.push(info(KeyUse::Former, former_ca, *former_verify, former_ssh.as_ref())?);
            }
        }
        Ok(infos)
    }
}
