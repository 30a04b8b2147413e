//! Host key verification: by pinned key, by `known_hosts`, or by a proof read from the host.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use async_trait::async_trait;
use russh::keys::{Algorithm, Certificate, EcdsaCurve, HashAlg, PublicKey, PublicKeyOrCertificate};

use crate::error::{SshError, fingerprint};
use crate::known_hosts::{self, RecordedKeys};
use crate::pattern;
use crate::target::Target;

/// How a host key is verified. Every policy is at least as strict as `StrictHostKeyChecking yes`.
#[derive(Clone)]
pub enum HostKeyPolicy {
    /// The host key must be one of the listed keys.
    Pinned(Vec<PublicKey>),
    /// The host key must be listed in a `known_hosts` file, or certified by an authority that is listed there.
    KnownHosts(KnownHosts),
    /// The host key is not known yet. Any key is accepted for the login, which reveals no secret, but the
    /// caller gets the session only after a file on the host has authenticated that key ([`HostKeyProof`]).
    Proven(Arc<dyn HostKeyProof>),
}

/// Files in the format of `known_hosts`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KnownHosts {
    /// The `known_hosts` files to search. Missing ones are skipped.
    pub files: Vec<PathBuf>,
    /// The name to look for in place of the host's (`HostKeyAlias`).
    pub alias: Option<String>,
}

/// Verifies a host key proof: a file that a new machine writes at boot to authenticate its SSH host key with
/// its join token.
#[async_trait]
pub trait HostKeyProof: Send + Sync {
    /// Checks that `proof`, the text of [`castrum_model::trust::HOST_KEY_PROOF_FILE`], authenticates
    /// `host_key` (`TYPE BASE64`). The error says why it does not.
    async fn verify(&self, host_key: &str, proof: &str) -> Result<(), String>;
}

/// Reads a public key line (`ssh-ed25519 AAAA... comment`).
pub fn parse_public_key(line: &str) -> Result<PublicKey, SshError> {
    PublicKey::from_openssh(line.trim())
        .map_err(|error| SshError::Key { name: line.chars().take(60).collect(), reason: error.to_string() })
}

/// Formats a key as `TYPE BASE64`, without its comment.
pub(crate) fn key_line(key: &PublicKey) -> String {
    PublicKey::new(key.key_data().clone(), "").to_openssh().unwrap_or_default()
}

/// The accepted host key algorithms, in order of preference. RSA with SHA-1 is excluded, as in OpenSSH 8.8.
const VERIFIABLE: [Algorithm; 6] = [
    Algorithm::Ed25519,
    Algorithm::Ecdsa { curve: EcdsaCurve::NistP256 },
    Algorithm::Ecdsa { curve: EcdsaCurve::NistP384 },
    Algorithm::Ecdsa { curve: EcdsaCurve::NistP521 },
    Algorithm::Rsa { hash: Some(HashAlg::Sha512) },
    Algorithm::Rsa { hash: Some(HashAlg::Sha256) },
];

/// Whether `key` can sign with `algorithm`. An RSA key works with any hash.
fn signs_with(key: &PublicKey, algorithm: &Algorithm) -> bool {
    key.algorithm() == *algorithm || (key.algorithm().is_rsa() && matches!(algorithm, Algorithm::Rsa { .. }))
}

/// Whether signatures of this key type can be made and verified in this process.
pub(crate) fn is_supported(key: &PublicKey) -> bool {
    VERIFIABLE.iter().any(|algorithm| signs_with(key, algorithm))
}

/// A policy resolved for one host, so that no files are read during the handshake.
#[derive(Clone, PartialEq)]
pub(crate) struct HostKeyCheck {
    address: String,
    /// The name that a host certificate must list.
    principal: String,
    /// The host's trusted and revoked keys; `None` under [`HostKeyPolicy::Proven`], where any key passes.
    recorded: Option<RecordedKeys>,
}

impl HostKeyCheck {
    pub(crate) fn new(policy: &HostKeyPolicy, target: &Target) -> Result<Self, SshError> {
        let address = target.to_string();
        let principal = match policy {
            HostKeyPolicy::KnownHosts(KnownHosts { alias: Some(alias), .. }) => alias.clone(),
            _ => target.address.clone(),
        };
        let mut recorded = match policy {
            HostKeyPolicy::Proven(_) => return Ok(Self { address, principal, recorded: None }),
            HostKeyPolicy::Pinned(keys) if !keys.iter().any(is_supported) => {
                let reason =
                    "declare an ed25519, ECDSA or RSA host key; others cannot be verified".to_owned();
                return Err(SshError::Key { name: format!("host key of {target}"), reason });
            }
            HostKeyPolicy::Pinned(keys) => RecordedKeys { trusted: keys.clone(), ..RecordedKeys::default() },
            HostKeyPolicy::KnownHosts(KnownHosts { files, alias }) => match alias {
                // An alias replaces both the host and its port, as in OpenSSH.
                Some(alias) => known_hosts::look_up(files, alias, 22)?,
                None => known_hosts::look_up(files, &target.address, target.port)?,
            },
        };
        recorded.trusted.retain(is_supported);
        Ok(Self { address, principal, recorded: Some(recorded) })
    }

    /// The host key algorithms to offer: those of the recorded keys, or all if there are none. This keeps a
    /// host with several keys from presenting one that is not on record.
    pub(crate) fn algorithms(&self) -> Vec<Algorithm> {
        let trusted = self.recorded.as_ref().map_or(&[][..], |recorded| &recorded.trusted);
        let is_used = |algorithm: &Algorithm| trusted.iter().any(|key| signs_with(key, algorithm));
        VERIFIABLE.into_iter().filter(|algorithm| trusted.is_empty() || is_used(algorithm)).collect()
    }

    /// The algorithms for which to request a host certificate: none, unless an authority is on record.
    pub(crate) fn certificate_algorithms(&self) -> Vec<Algorithm> {
        match &self.recorded {
            Some(recorded) if !recorded.authorities.is_empty() => VERIFIABLE.into(),
            _ => Vec::new(),
        }
    }

    /// Verifies the host during the handshake. Under [`HostKeyPolicy::Proven`], any key passes at this stage.
    pub(crate) fn check(&self, presented: &PublicKeyOrCertificate) -> Result<(), SshError> {
        let Some(recorded) = &self.recorded else { return Ok(()) };
        let key = presented.public_key();
        let address = self.address.clone();
        let found = fingerprint(&key);

        if contains(&recorded.revoked, &key) {
            let expected = vec!["any other key: this one is revoked".to_owned()];
            return Err(SshError::HostKeyMismatch { address, expected, found });
        }
        if contains(&recorded.trusted, &key) {
            return Ok(());
        }
        if let PublicKeyOrCertificate::Certificate(certificate) = presented {
            return check_certificate(certificate, &self.principal, recorded)
                .map_err(|reason| SshError::HostCertificate { address, reason });
        }
        if recorded.trusted.is_empty() {
            return Err(SshError::HostKeyUnknown { address, found, line: key_line(&key) });
        }
        let expected = recorded.trusted.iter().map(fingerprint).collect();
        Err(SshError::HostKeyMismatch { address, expected, found })
    }
}

fn contains(keys: &[PublicKey], key: &PublicKey) -> bool {
    keys.iter().any(|other| other.key_data() == key.key_data())
}

/// Applies the rules of OpenSSH's `PROTOCOL.certkeys` to the certificate of `host`. The error is the reason for a refusal.
fn check_certificate(certificate: &Certificate, host: &str, recorded: &RecordedKeys) -> Result<(), String> {
    let authority = PublicKey::new(certificate.signature_key().clone(), "");
    if contains(&recorded.revoked, &authority) {
        return Err(format!("its authority {} is revoked", fingerprint(&authority)));
    }
    if !contains(&recorded.authorities, &authority) {
        return Err(format!("its authority {} is not trusted for this host", fingerprint(&authority)));
    }
    if !certificate.cert_type().is_host() || !certificate.critical_options().is_empty() {
        return Err("it is a user certificate, or has critical options".to_owned());
    }

    // A certificate without principals is valid for any host.
    let principals = certificate.valid_principals();
    if !principals.is_empty() && !pattern::list_matches(principals.iter().map(String::as_str), host) {
        return Err(format!("it is valid for `{}`, but not for `{host}`", principals.join("`, `")));
    }

    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    if now < certificate.valid_after() {
        return Err("it is not valid yet".to_owned());
    }
    if now >= certificate.valid_before() {
        return Err("it has expired".to_owned());
    }

    let algorithm = certificate.signature().algorithm();
    if !VERIFIABLE.contains(&algorithm) {
        return Err(format!("its signature algorithm {algorithm} is not supported"));
    }
    certificate
        .validate_at(now, [&authority.fingerprint(HashAlg::Sha256)])
        .map_err(|_| "its signature is invalid".to_owned())
}
