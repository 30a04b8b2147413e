//! Keyring operations with the system clock and randomness: signing manifests, enrolling nodes and issuing
//! client certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use castrum_config::user_data::{BootDisk, UserDataInputs, user_data};
use castrum_model::boot::{ACCESS_KEY_SUFFIX, BootConfig};
use castrum_model::keys::{NodeCertificate, PublicKeys, RotationStage};
use castrum_model::manifest::{Manifest, Peer, SignedManifest};
use castrum_model::names::{ClusterId, Digest, NodeName, Role, Timestamp};
use castrum_model::settings::Settings;
use castrum_model::trust::{JoinRequest, JoinToken, signing_input};
use castrum_provider::SecretReader;
use castrum_provider::{Publication, UserData};
use ring::signature::{ED25519, UnparsedPublicKey};

use super::certificate::NODE_LIFETIME;
use super::secret_files::Sealer;
use super::tls::{ClientTls, TlsError};
use super::{
    ClientIdentity, EnrollError, EnrollmentRecord, Keyring, KeyringError, KeyringFile, NodeIdentity,
};

/// The lifetime of a join token in seconds. Longer than any boot, but shorter than a working day.
const TOKEN_LIFETIME: u64 = 4 * 3600;

/// A cluster's keyring, with the operations that a run needs.
pub struct Trust {
    file: KeyringFile,
    /// The public keys as of `open` or the last `advance_rotation`.
    keys: RwLock<Arc<PublicKeys>>,
    tls: OnceLock<ClientTls>,
    authorized_keys: Vec<String>,
    secrets: SecretReader,
}

impl Trust {
    /// Opens the keyring. New nodes accept SSH logins with `authorized_keys` in addition to Castrum's key.
    pub fn open(file: KeyringFile, authorized_keys: Vec<String>) -> Result<Self, KeyringError> {
        let keys = RwLock::new(Arc::new(file.open()?.keys()?));
        Ok(Self {
            file,
            keys,
            tls: OnceLock::new(),
            authorized_keys,
            secrets: SecretReader::Local(".".into()),
        })
    }

    /// Sets the source of the secrets that the blueprint gives to components.
    #[must_use]
    pub fn with_secrets(self, secrets: SecretReader) -> Self {
        Self { secrets, ..self }
    }

    /// Reads and decrypts the current keyring.
    pub fn keyring(&self) -> Result<Keyring, KeyringError> {
        self.file.open()
    }

    /// The certificate of the active CA, in PEM.
    pub fn ca_pem(&self) -> String {
        self.cached_keys().authorities.first().cloned().unwrap_or_default()
    }

    /// The public keys that verify manifests, in base64. The active key comes first.
    pub fn verify_keys(&self) -> Vec<String> {
        self.cached_keys().verify_keys.clone()
    }

    fn cached_keys(&self) -> Arc<PublicKeys> {
        Arc::clone(&self.keys.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reads the current public keys from the keyring file.
    pub fn keys(&self) -> Result<PublicKeys, KeyringError> {
        Ok(self.file.open()?.keys()?)
    }

    /// Returns this run's TLS configuration. All callers share it, and key rotation updates it in place.
    pub fn tls(&self) -> Result<ClientTls, TlsError> {
        if let Some(tls) = self.tls.get() {
            return Ok(tls.clone());
        }
        let created = self.build_tls()?;
        Ok(self.tls.get_or_init(|| created).clone())
    }

    fn build_tls(&self) -> Result<ClientTls, TlsError> {
        let identity = self.identity()?;
        let trusted = self.cached_keys().authorities.concat();
        let key = identity.private_key_pem();
        ClientTls::from_pem(&identity.certificate.pem, &key, &trusted)
    }

    /// Renews a node's certificate if it is due, and saves the keyring. Reuses a certificate that another run
    /// has just issued, because two runs with different certificates would keep restarting the node.
    pub fn renew(
        &self,
        node: &NodeName,
        role: Role,
        address: IpAddr,
    ) -> Result<NodeCertificate, EnrollError> {
        let identity = NodeIdentity { node: node.clone(), role, addresses: vec![address] };
        self.file.update(|keyring| {
            let now = unix_seconds();
            let keys = keyring.keys().map_err(|source| EnrollError::Issue { node: node.clone(), source })?;
            if keys.renewal_due(node, Timestamp(now * 1000)).is_some() {
                keyring.renew(&identity, NODE_LIFETIME, now)?;
            }
            let joined = keyring.enrolled_key(node);
            joined.map(|joined| keyring.node_keys(joined)).ok_or_else(|| EnrollError::Unknown(node.clone()))
        })
    }

    /// Revokes the keys of nodes that have left the cluster, and saves the keyring.
    pub fn revoke(&self, nodes: &BTreeSet<NodeName>) -> Result<(), KeyringError> {
        self.file.update(|keyring| {
            for node in nodes {
                keyring.revoke(node);
            }
            Ok(())
        })
    }

    /// Advances the rotation if it is in stage `from`, and updates the cached keys and the TLS configuration.
    pub fn advance_rotation(&self, from: RotationStage, nodes: &[NodeName]) -> Result<PublicKeys, TlsError> {
        let keys = self.file.update(|keyring| {
            keyring.advance_rotation(from, nodes)?;
            Ok::<PublicKeys, KeyringError>(keyring.keys()?)
        })?;
        *self.keys.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(keys.clone());
        if let Some(tls) = self.tls.get() {
            tls.replace_with(&self.build_tls()?);
        }
        Ok(keys)
    }

    /// Returns the public keys as they would be if a rotation started now. Saves nothing.
    pub fn preview_rotation(&self) -> Result<PublicKeys, KeyringError> {
        let mut keyring = self.file.open()?;
        keyring.begin_rotation(unix_seconds())?;
        Ok(keyring.keys()?)
    }

    /// Generates new keys and starts a rotation. Fails if one is already in progress.
    pub fn begin_rotation(&self) -> Result<(), KeyringError> {
        self.file.update(|keyring| Ok(keyring.begin_rotation(unix_seconds())?))
    }

    /// Returns the node's latest certificate, if it was renewed after the node joined.
    pub fn renewed_certificate(&self, node: &NodeName) -> Result<Option<String>, KeyringError> {
        Ok(self.enrollment(node)?.and_then(|record| record.key?.certificate))
    }

    /// The `authorized_keys` lines for Castrum's SSH keys.
    pub fn logins(&self) -> Vec<String> {
        self.cached_keys().login_keys.clone()
    }

    /// Issues a new client certificate and key for the CLI on every call. Nothing is saved.
    pub fn identity(&self) -> Result<ClientIdentity, KeyringError> {
        Ok(self.file.open()?.issue_installer(unix_seconds())?)
    }

    pub fn enrollment(&self, node: &NodeName) -> Result<Option<EnrollmentRecord>, KeyringError> {
        Ok(self.file.open()?.enrollment(node).cloned())
    }

    /// The join token that was issued to a node.
    pub fn token(&self, node: &NodeName) -> Result<JoinToken, EnrollError> {
        self.file.open()?.token(node)
    }

    /// Whether a node was issued a token but has not joined. Its machine may exist in a partly created state.
    pub fn has_unused_token(&self, node: &NodeName) -> Result<bool, KeyringError> {
        Ok(self.enrollment(node)?.is_some_and(|record| record.key.is_none()))
    }

    /// Returns a join token for each node whose machine is about to be created. An unused, unexpired token is
    /// reused. Otherwise the new token is for the next incarnation (the number of the node's machine).
    pub fn offer(
        &self,
        nodes: &[NodeName],
    ) -> Result<BTreeMap<NodeName, (JoinToken, EnrollmentRecord)>, EnrollError> {
        let now = unix_seconds();
        self.file.update(|keyring| {
            let mut offered = BTreeMap::new();
            for node in nodes {
                let incarnation = match keyring.enrollment(node) {
                    Some(record) if record.key.is_some() || record.token_expires <= now => {
                        record.incarnation + 1
                    }
                    Some(record) => record.incarnation,
                    None => 1,
                };
                offered.insert(node.clone(), offer_token(keyring, node, incarnation, now)?);
            }
            Ok(offered)
        })
    }

    /// Issues a token for a machine that joined with a lost keyring. It does not count as a new machine.
    pub fn offer_for_recovery(
        &self,
        node: &NodeName,
        incarnation: u64,
    ) -> Result<(JoinToken, EnrollmentRecord), EnrollError> {
        let now = unix_seconds();
        self.file.update(|keyring| offer_token(keyring, node, incarnation, now))
    }

    /// Enrolls a node that proves possession of its join token. Returns its certificate in PEM after saving the keyring.
    pub fn admit(&self, request: &JoinRequest, role: Role, address: IpAddr) -> Result<String, EnrollError> {
        let identity = NodeIdentity { node: request.statement.node.clone(), role, addresses: vec![address] };
        self.file.update(|keyring| Ok(keyring.enroll(request, &identity, unix_seconds())?.pem))
    }

    /// Adds the secret files of each manifest's components, encrypted for its node, and signs the manifest.
    pub fn sign(&self, publications: &[Publication]) -> Result<Vec<SignedManifest>, KeyringError> {
        let (keyring, secrets) = self.file.open_with_secrets(&self.secrets)?;
        let mut sealer = Sealer::new(&keyring, &secrets, unix_seconds());
        let sign = |publication: &Publication| {
            let manifest = sealer.seal(&publication.manifest)?;
            let text = serde_json::to_string(&manifest).unwrap_or_default();
            Ok(SignedManifest {
                node: manifest.node.clone(),
                generation: manifest.generation,
                content: publication.content.clone(),
                signature: manifest_signature(&keyring, &text),
                manifest: text,
            })
        };
        publications.iter().map(sign).collect()
    }

    /// Verifies and parses a signed manifest. Returns `None` if this keyring did not sign it or this version
    /// cannot parse it.
    pub fn verify_manifest(&self, signed: &SignedManifest) -> Option<Manifest> {
        let is_valid = is_signed(signed, self.verify_keys().iter()) && signed.header().is_ok();
        is_valid.then(|| serde_json::from_str(&signed.manifest).ok()).flatten()
    }

    /// Signs existing manifests, unchanged, with the active key. The old signature is not checked.
    pub fn re_sign(&self, signed: &[SignedManifest]) -> Result<Vec<SignedManifest>, KeyringError> {
        let keyring = self.file.open()?;
        let sign = |signed: &SignedManifest| SignedManifest {
            signature: manifest_signature(&keyring, &signed.manifest),
            ..signed.clone()
        };
        Ok(signed.iter().map(sign).collect())
    }

    /// Builds the configuration that a node agent needs before its first manifest. `agent` is the digest of the
    /// agent binary.
    pub fn boot_config(
        &self,
        cluster: &ClusterId,
        node: &NodeName,
        role: Role,
        enrollment: &EnrollmentRecord,
        masters: Vec<Peer>,
        agent: &Digest,
    ) -> BootConfig {
        let keys = self.cached_keys();
        let mut authorities = keys.authorities.clone();
        let mut verify_keys = keys.verify_keys.clone();
        let take = |all: &mut Vec<String>| if all.is_empty() { String::new() } else { all.remove(0) };

        BootConfig {
            format_version: BootConfig::FORMAT,
            cluster: cluster.clone(),
            node: node.clone(),
            role,
            incarnation: enrollment.incarnation,
            expires: enrollment.token_expires,
            masters,
            ca: take(&mut authorities),
            verify_key: take(&mut verify_keys),
            agent: Some(agent.clone()),
            api_port: BootConfig::PORT,
            former_cas: keys.former_cas.clone(),
            authorities,
            verify_keys,
        }
    }

    pub fn user_data(
        &self,
        node: &NodeName,
        disks: Vec<BootDisk>,
        token: &JoinToken,
        boot_config: Option<&BootConfig>,
        extra: Option<&Settings>,
    ) -> UserData {
        let mut authorized_keys = self.logins();
        authorized_keys.extend(self.authorized_keys.iter().map(|key| format!("{key}{ACCESS_KEY_SUFFIX}")));
        UserData::new(user_data(&UserDataInputs { node, authorized_keys, token, disks, boot_config, extra }))
    }
}

fn offer_token(
    keyring: &mut Keyring,
    node: &NodeName,
    incarnation: u64,
    now: u64,
) -> Result<(JoinToken, EnrollmentRecord), EnrollError> {
    let token = keyring.offer_token(node, incarnation, now + TOKEN_LIFETIME, now)?;
    Ok((token, keyring.enrollment(node).cloned().ok_or_else(|| EnrollError::Unknown(node.clone()))?))
}

fn manifest_signature(keyring: &Keyring, manifest: &str) -> String {
    BASE64.encode(keyring.sign("manifest", manifest.as_bytes()).as_bytes())
}

/// The system time in Unix seconds.
pub fn unix_seconds() -> u64 {
    castrum_provider::now().0 / 1000
}

/// Whether a manifest was signed by one of these keys, each in base64.
pub fn is_signed<'k>(signed: &SignedManifest, keys: impl Iterator<Item = &'k String>) -> bool {
    let Ok(signature) = BASE64.decode(&signed.signature) else { return false };
    let input = signing_input("manifest", signed.manifest.as_bytes());
    let mut keys = keys.filter_map(|key| BASE64.decode(key).ok());
    keys.any(|key| UnparsedPublicKey::new(&ED25519, key).verify(&input, &signature).is_ok())
}
