//! Other keys in place of those that there are: the CA, the key that manifests are signed with, and the one that logs in.
//!
//! ```text
//! (none) ──begin_rotation──▶ Overlap ──turn──▶ Reissue ──turn──▶ (none)
//!                            old keys sign     new keys sign; of the old ones only the public halves are left,
//!                            and log in        and the one that logs in, where a node knows no other
//! ```
//!
//! Nobody but the keyring knows the key that join tokens are derived from, so that it is replaced at once.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use castrum_model::keys::{Keys, NodeKeys, Stage};
use castrum_model::names::{ClusterId, Digest, NodeName, Timestamp};
use castrum_model::trust::{Validity, VerifyingKey};
use ring::rand::SecureRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, Ed25519KeyPair};

use super::contents::{NextKeys, Rotation};
use super::secret::Secret;
use super::{EnrolledKey, IssueError, Keyring, certificate, signer, verifying_key};

impl NextKeys {
    /// Drawn from `rng`; `now` is in unix seconds.
    pub(super) fn draw(cluster: &ClusterId, now: u64, rng: &dyn SecureRandom) -> Result<Self, IssueError> {
        let ca_key = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, rng)
            .map_err(|_| IssueError::Random)?;
        let ca_key = Secret::from_slice(ca_key.as_ref());
        let authority = certificate::make_authority(cluster, &ca_key, now, rng)?;
        let signing_key = Ed25519KeyPair::generate_pkcs8(rng).map_err(|_| IssueError::Random)?;
        Ok(Self {
            ca_key,
            ca_certificate: authority.der,
            ca_not_after: authority.not_after,
            signing_key: Secret::from_slice(signing_key.as_ref()),
        })
    }
}

/// What a key of the keyring is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyUse {
    /// It signs certificates and manifests.
    Signs,
    /// It is trusted, and does not sign yet.
    Next,
    /// It is trusted, and does not sign any more.
    Former,
    /// It is of a keyring that was lost; only components trust it.
    Lost,
}

/// A CA of the keyring, as far as everybody may know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyFact {
    /// What it is for.
    pub usage: KeyUse,
    /// The sha256 of the CA's certificate.
    pub authority: Digest,
    /// From when until when the CA's certificate holds.
    pub validity: Option<Validity>,
    /// The key that checks manifests; `None` where it is not known any more.
    pub verify_key: Option<String>,
    /// The line by which machines let the installer log in; `None` where it is that of another one.
    pub login: Option<String>,
}

impl Keyring {
    /// How far a rotation is.
    pub fn stage(&self) -> Stage {
        match &self.contents.rotation {
            None => Stage::Steady,
            Some(Rotation::Overlap { .. }) => Stage::Overlap,
            Some(Rotation::Reissue { .. }) => Stage::Reissue,
        }
    }

    /// When the rotation that is under way was begun, in unix seconds.
    pub fn rotation_begun(&self) -> Option<u64> {
        match &self.contents.rotation {
            None => None,
            Some(Rotation::Overlap { begun, .. } | Rotation::Reissue { begun, .. }) => Some(*begun),
        }
    }

    /// Draws new keys, which do not sign yet. Refused while a rotation is under way.
    pub fn begin_rotation(&mut self, now: u64, rng: &dyn SecureRandom) -> Result<(), IssueError> {
        if self.contents.rotation.is_some() {
            return Err(IssueError::RotationUnderWay);
        }
        let next = NextKeys::draw(&self.contents.cluster, now, rng)?;
        let next_ssh = Some(Secret::random(rng)?);
        self.renew_join_key(rng)?;
        self.contents.rotation = Some(Rotation::Overlap { begun: now, next, next_ssh });
        Ok(())
    }

    /// Takes the rotation from a stage to the next one; nothing happens if it is further already. The old CA is trusted
    /// until each of `nodes` that has joined got a certificate of the new one.
    pub fn turn<'n>(
        &mut self,
        from: Stage,
        nodes: impl IntoIterator<Item = &'n NodeName>,
    ) -> Result<(), IssueError> {
        if from != self.stage() {
            return Ok(());
        }
        match self.contents.rotation.take() {
            None => {}
            Some(Rotation::Overlap { begun, next, next_ssh }) => self.sign_with(begun, next, next_ssh)?,
            Some(reissue @ Rotation::Reissue { .. }) => {
                let left = nodes.into_iter().find(|node| self.is_behind(node));
                if let Some(node) = left {
                    self.contents.rotation = Some(reissue);
                    return Err(IssueError::NotReissued(node.clone()));
                }
                self.contents.rotations += 1;
                self.contents.former_cas.clear();
            }
        }
        Ok(())
    }

    /// The new keys sign from now on, and the secret halves of the old ones are gone.
    fn sign_with(&mut self, begun: u64, next: NextKeys, next_ssh: Option<Secret>) -> Result<(), IssueError> {
        let next_signer = signer(&next.signing_key)?;
        let former_verify = verifying_key(&self.signer);
        let former_ca = std::mem::replace(&mut self.contents.ca_certificate, next.ca_certificate);
        self.contents.ca_key = next.ca_key;
        self.contents.ca_not_after = next.ca_not_after;
        self.contents.signing_key = next.signing_key;
        self.signer = next_signer;
        let former_ssh = next_ssh.map(|next| std::mem::replace(&mut self.contents.ssh_seed, next));
        self.contents.rotation = Some(Rotation::Reissue { begun, former_ca, former_verify, former_ssh });
        Ok(())
    }

    fn is_behind(&self, node: &NodeName) -> bool {
        let joined = self.enrolment(node).and_then(|known| known.key.as_ref());
        joined.is_some_and(|joined| !self.is_current(joined))
    }

    fn is_current(&self, joined: &EnrolledKey) -> bool {
        let current = Digest::of(&self.contents.ca_certificate);
        match &joined.authority {
            Some(authority) => *authority == current,
            // It was signed when there had been no other.
            None => self.contents.rotations == 0 && self.stage() != Stage::Reissue,
        }
    }

    /// The public side: what nodes shall show and trust.
    pub fn keys(&self) -> Result<Keys, IssueError> {
        let facts = self.facts()?;
        let of = |usage: &[KeyUse]| -> Vec<&(KeyFact, Vec<u8>)> {
            facts.iter().filter(|(fact, _)| usage.contains(&fact.usage)).collect()
        };
        let all = of(&[KeyUse::Signs, KeyUse::Next, KeyUse::Former]);
        let pem = |(_, der): &&(KeyFact, Vec<u8>)| certificate::pem("CERTIFICATE", der);
        let joined = self.enrolments().filter_map(|(name, known)| Some((name, known.key.as_ref()?)));
        let nodes: BTreeMap<NodeName, NodeKeys> =
            joined.map(|(name, joined)| (name.clone(), self.node_keys(joined))).collect();
        Ok(Keys {
            stage: self.stage(),
            rotated: self.contents.rotations > 0,
            authorities: all.iter().map(pem).collect(),
            verify_keys: all.iter().filter_map(|(fact, _)| fact.verify_key.clone()).collect(),
            logins: all.iter().filter_map(|(fact, _)| fact.login.clone()).collect(),
            former: self.contents.former_cas.clone(),
            nodes,
        })
    }

    /// What is known of one node that has joined.
    pub fn node_keys(&self, joined: &EnrolledKey) -> NodeKeys {
        let ms = |seconds: u64| Timestamp(seconds.saturating_mul(1000));
        NodeKeys {
            certificate: joined.certificate.clone(),
            issued: ms(if joined.issued == 0 { joined.joined } else { joined.issued }),
            until: ms(joined.not_after),
            current: self.is_current(joined),
            after_end: joined.after_end,
            renewable: !joined.public_key.is_empty(),
        }
    }

    /// The CAs that are trusted somewhere, the one that signs first.
    pub fn key_facts(&self) -> Result<Vec<KeyFact>, IssueError> {
        let mut facts: Vec<KeyFact> = self.facts()?.into_iter().map(|(fact, _)| fact).collect();
        for pem in &self.contents.former_cas {
            let der = certificate::unpem(pem);
            let (authority, validity) = (Digest::of(&der), Validity::of_der(&der));
            facts.push(KeyFact { usage: KeyUse::Lost, authority, validity, verify_key: None, login: None });
        }
        Ok(facts)
    }

    fn facts(&self) -> Result<Vec<(KeyFact, Vec<u8>)>, IssueError> {
        let fact = |usage, der: &Vec<u8>, verify_key: VerifyingKey, ssh: Option<&Secret>| {
            let (authority, validity) = (Digest::of(der), Validity::of_der(der));
            let verify_key = Some(STANDARD.encode(verify_key.as_bytes()));
            let login = ssh.map(|seed| self.public_line_of(seed)).transpose()?;
            Ok::<_, IssueError>((KeyFact { usage, authority, validity, verify_key, login }, der.clone()))
        };
        let mut facts = vec![fact(
            KeyUse::Signs,
            &self.contents.ca_certificate,
            self.verifying_key(),
            Some(&self.contents.ssh_seed),
        )?];
        match &self.contents.rotation {
            None => {}
            Some(Rotation::Overlap { next, next_ssh, .. }) => {
                let verify = verifying_key(&signer(&next.signing_key)?);
                facts.push(fact(KeyUse::Next, &next.ca_certificate, verify, next_ssh.as_ref())?);
            }
            Some(Rotation::Reissue { former_ca, former_verify, former_ssh, .. }) => {
                facts.push(fact(KeyUse::Former, former_ca, *former_verify, former_ssh.as_ref())?);
            }
        }
        Ok(facts)
    }
}
