//! Installs the certificate, CAs and keys that the newest manifest specifies.
//!
//! The credentials are validated first. Then `node.key`, `node.crt`, `ca.crt`, `boot.json` and the SSH keys are written, and the
//! agent restarts. An interruption is safe, because old and new keys overlap during a rotation. The marker file `credentials.digest` is
//! written last; without it, all steps are repeated.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use castrum_model::boot::BootConfig;
use castrum_model::keys::Credentials;
use castrum_model::names::Digest;
use zeroize::Zeroizing;

use super::authorized_keys::set_login_keys;
use super::join::{MAX_CERTIFICATE_BYTES, verify_key_pair};
use super::{Identity, IdentityError, REENROLLED_FILE, read_boot, trust_store};
use crate::host::files::{FileError, read_text, remove, write_atomic};
use crate::paths::Paths;

/// Why installing new credentials failed.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error("the new credentials are not usable")]
    Identity(#[from] IdentityError),
    #[error("failed to write the new credentials")]
    File(#[from] FileError),
    #[error("failed to read the certificate")]
    Read(#[source] io::Error),
}

/// Installs new credentials. They are fully validated before any file is changed.
pub fn install_credentials(root: &Path, credentials: &Credentials) -> Result<(), CredentialsError> {
    let paths = Paths::new(root);
    let own = Identity::load(root)?;
    let config = next_boot(&read_boot(root)?, credentials);
    let next = Identity::from_boot_config(root, config.clone())?;

    let current = AgentKeyPair::load(&own)?;
    let certificate = credentials.certificate.as_deref().unwrap_or(current.certificate.as_str());
    verify_key_pair(&next, certificate, &current.key)?;

    if let Some(certificate) = &credentials.certificate {
        if current.reenrolled {
            write_atomic(&paths.pki().join("node.key"), &current.key, 0o600)?;
        }
        write_atomic(&paths.pki().join("node.crt"), certificate.as_bytes(), 0o644)?;
        trust_store::write(&paths.pki(), &next, &next.trusted)?;
    } else {
        trust_store::write_keeping_order(&paths.pki(), &next)?;
    }
    write_atomic(&paths.boot(), config.to_text().as_bytes(), 0o600)?;
    set_login_keys(&paths, &config.cluster, &credentials.login_keys)?;

    if credentials.certificate.is_some() && current.reenrolled {
        remove(&paths.pki().join(REENROLLED_FILE))?;
    }
    Ok(write_atomic(&marker(&paths), credentials.digest.as_str().as_bytes(), 0o644)?)
}

/// Returns the digest of the last installed credentials, or `None` if the node still has those it joined
/// with.
pub fn installed_credentials(paths: &Paths) -> Result<Option<Digest>, FileError> {
    Ok(read_text(&marker(paths))?.parse().ok())
}

/// Implements `join renew`: replaces the node agent's certificate, usually an expired one, with a valid one
/// for the same key, read in PEM from `input`.
pub fn renew_command(root: &Path, input: &mut impl Read) -> Result<(), CredentialsError> {
    let mut pem = String::new();
    input.take(MAX_CERTIFICATE_BYTES).read_to_string(&mut pem).map_err(CredentialsError::Read)?;
    let paths = Paths::new(root);
    let own = Identity::load(root)?;
    let current = AgentKeyPair::load(&own)?;
    verify_key_pair(&own, &pem, &current.key)?;
    if current.reenrolled {
        let pair = Zeroizing::new([pem.as_bytes(), &current.key].concat());
        return Ok(write_atomic(&paths.pki().join(REENROLLED_FILE), &pair, 0o600)?);
    }
    Ok(write_atomic(&paths.pki().join("node.crt"), pem.as_bytes(), 0o644)?)
}

fn marker(paths: &Paths) -> PathBuf {
    paths.pki().join("credentials.digest")
}

fn next_boot(boot: &BootConfig, credentials: &Credentials) -> BootConfig {
    let split = |all: &[String], before: &str| match all.split_first() {
        Some((first, others)) => (first.clone(), others.to_vec()),
        None => (before.to_owned(), Vec::new()),
    };
    let (ca, authorities) = split(&credentials.authorities, &boot.ca);
    let (verify_key, verify_keys) = split(&credentials.verify_keys, &boot.verify_key);
    let former_cas = credentials.former_cas.clone();
    BootConfig { ca, authorities, verify_key, verify_keys, former_cas, ..boot.clone() }
}

struct AgentKeyPair {
    key: Zeroizing<Vec<u8>>,
    certificate: String,
    /// Whether the key and the certificate come from [`REENROLLED_FILE`], which `castrum state recover` wrote.
    reenrolled: bool,
}

impl AgentKeyPair {
    fn load(own: &Identity) -> Result<Self, IdentityError> {
        let missing = FileError::context("read", &own.paths().pki().join(REENROLLED_FILE));
        if let Some(pair) = own.read_pki(REENROLLED_FILE)? {
            let text = Zeroizing::new(String::from_utf8_lossy(&pair).into_owned());
            let from = text
                .find("-----BEGIN PRIVATE KEY-----")
                .ok_or_else(|| missing(io::ErrorKind::NotFound.into()))?;
            let (certificate, key) = text.split_at(from);
            let key = Zeroizing::new(key.as_bytes().to_vec());
            return Ok(Self { key, certificate: certificate.to_owned(), reenrolled: true });
        }
        let key = own.require_pki("node.key")?;
        let certificate = own.require_pki("node.crt")?;
        let certificate = String::from_utf8_lossy(&certificate).into_owned();
        Ok(Self { key, certificate, reenrolled: false })
    }
}
