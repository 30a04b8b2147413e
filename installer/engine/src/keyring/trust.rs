//! Keyring operations with the system clock and randomness: signing manifests, admitting nodes and issuing client certificates.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use castrum_config::user_data::{BootDisk, UserData, user_data};
use castrum_model::boot::{ACCESS_KEY_SUFFIX, BootConfig};
use castrum_model::keys::{Keys, NodeKeys, Stage};
use castrum_model::manifest::{Manifest, Peer, SignedManifest};
use castrum_model::names::{ClusterId, Digest, NodeName, Role, Timestamp};
use castrum_model::trust::{JoinRequest, JoinToken, signing_input};
use castrum_provider::{BootData, Publication};
use ring::rand::SystemRandom;
use ring::signature::{ED25519, UnparsedPublicKey};

use crate::client::{ClientTls, LinkError};
use crate::keyring::{
    EnrolError, Enrolment, InstallerIdentity, Keyring, KeyringError, KeyringFile, NodeIdentity,
};

/// A join token is good for this long, in seconds: longer than any machine takes to boot, shorter than a working day.
const TOKEN_LIFE: u64 = 4 * 3600;

/// Why this run cannot show who it is.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The keyring cannot be used.
    #[error("use the keyring")]
    Keyring(#[from] KeyringError),
    /// Certificate and key do not make an identity.
    #[error("use this run's certificate")]
    Link(#[from] LinkError),
}

/// One cluster's keyring in use.
pub struct Trust {
    file: KeyringFile,
    rng: SystemRandom,
    /// The public side, as it was when a stage of a rotation last began.
    keys: RwLock<Arc<Keys>>,
    tls: OnceLock<ClientTls>,
    authorized_keys: Vec<String>,
}

impl Trust {
    /// Opens the keyring. `authorized_keys` may log in to new nodes beside Castrum itself.
    pub fn open(file: KeyringFile, authorized_keys: Vec<String>) -> Result<Self, KeyringError> {
        let keyring = file.open()?;
        let keys = RwLock::new(Arc::new(keyring.keys()?));
        let (rng, tls) = (SystemRandom::new(), OnceLock::new());
        Ok(Self { file, rng, keys, tls, authorized_keys })
    }

    /// The keyring as it is on disk now.
    pub fn keyring(&self) -> Result<Keyring, KeyringError> {
        self.file.open()
    }

    /// The certificate of the CA that signs, in PEM.
    pub fn ca_pem(&self) -> String {
        self.known().authorities.first().cloned().unwrap_or_default()
    }

    /// The keys that manifests are checked with, in base64; the first signs.
    pub fn verify_keys(&self) -> Vec<String> {
        self.known().verify_keys.clone()
    }

    fn known(&self) -> Arc<Keys> {
        Arc::clone(&self.keys.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The public side of the keyring as it is on disk now.
    pub fn keys(&self) -> Result<Keys, KeyringError> {
        Ok(self.file.open()?.keys()?)
    }

    /// What this run shows and trusts; the same for all who ask, and changed for all when the keys are.
    pub fn tls(&self) -> Result<ClientTls, TlsError> {
        if let Some(tls) = self.tls.get() {
            return Ok(tls.clone());
        }
        let made = self.make_tls()?;
        Ok(self.tls.get_or_init(|| made).clone())
    }

    fn make_tls(&self) -> Result<ClientTls, TlsError> {
        let (identity, trusted) = (self.identity()?, self.known().authorities.concat());
        let key = identity.private_key_pem();
        Ok(ClientTls::from_pem(&identity.certificate.pem, &key, &trusted)?)
    }

    /// Signs another certificate for the key that a node joined with, once the keyring is safely on disk. What another run had
    /// signed meanwhile is taken as it is: two that each bring their own would restart the node in turns.
    pub fn renew(&self, node: &NodeName, role: Role, address: IpAddr) -> Result<NodeKeys, EnrolError> {
        let identity = NodeIdentity { node: node.clone(), role, addresses: vec![address] };
        self.file.update(|keyring| {
            let now = unix_seconds();
            let keys = keyring.keys().map_err(|source| EnrolError::Issue { node: node.clone(), source })?;
            if keys.due(node, Timestamp(now * 1000)).is_some() {
                keyring.renew(&identity, now, &self.rng)?;
            }
            let joined = keyring.enrolment(node).and_then(|known| known.key.as_ref());
            joined.map(|joined| keyring.node_keys(joined)).ok_or_else(|| EnrolError::Unknown(node.clone()))
        })
    }

    /// Takes a rotation one stage further, and shows and trusts accordingly from then on.
    pub fn turn_keys(&self, from: Stage, nodes: &[NodeName]) -> Result<Keys, TlsError> {
        let keys = self.file.update(|keyring| {
            keyring.turn(from, nodes)?;
            Ok::<Keys, KeyringError>(keyring.keys()?)
        })?;
        *self.keys.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(keys.clone());
        if let Some(tls) = self.tls.get() {
            tls.change_to(&self.make_tls()?);
        }
        Ok(keys)
    }

    /// The public side as it would be with a rotation begun now. Nothing is kept of it.
    pub fn keys_once_rotating(&self) -> Result<Keys, KeyringError> {
        let mut keyring = self.file.open()?;
        keyring.begin_rotation(unix_seconds(), &self.rng)?;
        Ok(keyring.keys()?)
    }

    /// Draws new keys and begins to bring them to the nodes. Refused while that is under way.
    pub fn begin_rotation(&self) -> Result<(), KeyringError> {
        self.file.update(|keyring| Ok(keyring.begin_rotation(unix_seconds(), &self.rng)?))
    }

    /// The certificate that a node was signed after it had joined, if it was.
    pub fn renewed(&self, node: &NodeName) -> Result<Option<String>, KeyringError> {
        Ok(self.enrolment(node)?.and_then(|known| known.key?.certificate))
    }

    /// The lines by which nodes let Castrum log in.
    pub fn logins(&self) -> Vec<String> {
        self.known().logins.clone()
    }

    /// A client certificate for this run.
    pub fn identity(&self) -> Result<InstallerIdentity, KeyringError> {
        Ok(self.file.open()?.issue_installer(unix_seconds(), &self.rng)?)
    }

    /// What is remembered of a node.
    pub fn enrolment(&self, node: &NodeName) -> Result<Option<Enrolment>, KeyringError> {
        Ok(self.file.open()?.enrolment(node).cloned())
    }

    /// The token that a node was given.
    pub fn token(&self, node: &NodeName) -> Result<JoinToken, EnrolError> {
        self.file.open()?.token(node)
    }

    /// Whether a node was given a token and has not joined with it: its machine may be there, and not made in whole.
    pub(crate) fn is_offered(&self, node: &NodeName) -> Result<bool, KeyringError> {
        Ok(self.enrolment(node)?.is_some_and(|known| known.key.is_none()))
    }

    /// A token for each node whose machine is about to be made: a new one where a machine of that name joined before.
    pub fn offer(
        &self,
        nodes: &[NodeName],
    ) -> Result<BTreeMap<NodeName, (JoinToken, Enrolment)>, EnrolError> {
        let now = unix_seconds();
        self.file.update(|keyring| {
            let mut offered = BTreeMap::new();
            for node in nodes {
                let incarnation = match keyring.enrolment(node) {
                    Some(known) if known.key.is_some() || known.token_expires <= now => known.incarnation + 1,
                    Some(known) => known.incarnation,
                    None => 1,
                };
                let token = keyring.offer_token(node, incarnation, now + TOKEN_LIFE, now)?;
                let enrolment = keyring.enrolment(node).cloned();
                let enrolment = enrolment.ok_or_else(|| EnrolError::Unknown(node.clone()))?;
                offered.insert(node.clone(), (token, enrolment));
            }
            Ok(offered)
        })
    }

    /// A token for a machine that joined with a keyring which was lost, under the incarnation that it has.
    pub fn offer_anew(
        &self,
        node: &NodeName,
        incarnation: u64,
    ) -> Result<(JoinToken, Enrolment), EnrolError> {
        let now = unix_seconds();
        self.file.update(|keyring| {
            let token = keyring.offer_token(node, incarnation, now + TOKEN_LIFE, now)?;
            let enrolment = keyring.enrolment(node).cloned();
            Ok((token, enrolment.ok_or_else(|| EnrolError::Unknown(node.clone()))?))
        })
    }

    /// Admits a node that proves its token: its certificate in PEM, once the keyring is safely on disk.
    pub fn admit(&self, request: &JoinRequest, role: Role, address: IpAddr) -> Result<String, EnrolError> {
        let identity = NodeIdentity { node: request.statement.node.clone(), role, addresses: vec![address] };
        self.file.update(|keyring| Ok(keyring.enrol(request, &identity, unix_seconds(), &self.rng)?.pem))
    }

    /// Signs manifests.
    pub fn sign(&self, publications: &[Publication]) -> Result<Vec<SignedManifest>, KeyringError> {
        let keyring = self.file.open()?;
        let sign = |publication: &Publication| {
            let manifest: &Manifest = &publication.manifest;
            let text = serde_json::to_string(manifest).unwrap_or_default();
            SignedManifest {
                node: manifest.node.clone(),
                generation: manifest.generation,
                content: publication.content.clone(),
                signature: BASE64.encode(keyring.sign("manifest", text.as_bytes()).as_bytes()),
                manifest: text,
            }
        };
        Ok(publications.iter().map(sign).collect())
    }

    /// What a master holds for itself, as far as this keyring signed it and this version understands it.
    pub fn understood(&self, held: &SignedManifest) -> Option<Manifest> {
        let signed = is_signed(held, self.verify_keys().iter()) && held.head().is_ok();
        signed.then(|| serde_json::from_str(&held.manifest).ok()).flatten()
    }

    /// Signs manifests that nodes hold already, byte for byte.
    pub fn sign_anew(&self, held: &[SignedManifest]) -> Result<Vec<SignedManifest>, KeyringError> {
        let keyring = self.file.open()?;
        let sign = |held: &SignedManifest| SignedManifest {
            signature: BASE64.encode(keyring.sign("manifest", held.manifest.as_bytes()).as_bytes()),
            ..held.clone()
        };
        Ok(held.iter().map(sign).collect())
    }

    /// What an agent must know before it has its first manifest.
    pub fn boot_config(&self, boot: Boot<'_>) -> BootConfig {
        let known = self.known();
        let (mut authorities, mut verify_keys) = (known.authorities.clone(), known.verify_keys.clone());
        let take = |all: &mut Vec<String>| if all.is_empty() { String::new() } else { all.remove(0) };
        BootConfig {
            format_version: BootConfig::FORMAT,
            cluster: boot.cluster.clone(),
            node: boot.node.clone(),
            role: boot.role,
            incarnation: boot.enrolment.incarnation,
            expires: boot.enrolment.token_expires,
            masters: boot.masters,
            ca: take(&mut authorities),
            verify_key: take(&mut verify_keys),
            agent: Some(boot.agent.clone()),
            api_port: BootConfig::PORT,
            former_cas: known.former.clone(),
            authorities,
            verify_keys,
        }
    }

    pub(crate) fn user_data(
        &self,
        node: &NodeName,
        disks: Vec<BootDisk>,
        token: &JoinToken,
        joins: Option<&BootConfig>,
    ) -> BootData {
        let mut authorized_keys = self.logins();
        authorized_keys.extend(self.authorized_keys.iter().map(|key| format!("{key}{ACCESS_KEY_SUFFIX}")));
        BootData::new(user_data(&UserData { node, authorized_keys, token, disks, joins }))
    }
}

/// What a [`BootConfig`] is made from.
pub struct Boot<'a> {
    /// The cluster.
    pub cluster: &'a ClusterId,
    /// The node.
    pub node: &'a NodeName,
    /// What it is for.
    pub role: Role,
    /// Its token's terms.
    pub enrolment: &'a Enrolment,
    /// The masters known so far.
    pub masters: Vec<Peer>,
    /// The agent's blob.
    pub agent: &'a Digest,
}

/// Seconds since 1970 by the system's clock.
pub fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Whether a manifest was signed by one of these keys, each in base64.
pub(crate) fn is_signed<'k>(held: &SignedManifest, by: impl Iterator<Item = &'k String>) -> bool {
    let Ok(signature) = BASE64.decode(&held.signature) else { return false };
    let input = signing_input("manifest", held.manifest.as_bytes());
    let mut keys = by.filter_map(|key| BASE64.decode(key).ok());
    keys.any(|key| UnparsedPublicKey::new(&ED25519, key).verify(&input, &signature).is_ok())
}
