//! Installs the certificate, CAs and keys that the newest manifest specifies.
//!
//! The credentials are validated first. Then `node.key`, `node.crt`, `ca.crt`, `boot.json` and the SSH keys are written, and the
//! agent restarts. An interruption is safe, because old and new keys overlap during a rotation. The marker file `equipped` is
//! written last; without it, all steps are repeated.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use castrum_model::boot::BootConfig;
use castrum_model::keys::Credentials;
use castrum_model::names::Digest;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use zeroize::Zeroizing;

use super::authorized_keys::let_in;
use super::join::check;
use super::{ANEW_FILE, Identity, IdentityError, trust_store};
use crate::host::files::{FileError, read_if_there, remove, write_whole};
use crate::paths::Paths;

/// The most that is read of a certificate.
const CERTIFICATE_CAP: u64 = 64 * 1024;

/// Why a node goes on with the credentials that it has.
#[derive(Debug, thiserror::Error)]
pub enum EquipError {
    /// They cannot be used, or do not fit the node's key.
    #[error("use other credentials")]
    Identity(#[from] IdentityError),
    /// A file could not be read or written.
    #[error("lay down other credentials")]
    File(#[from] FileError),
    /// What came in cannot be read.
    #[error("read the certificate")]
    Read(#[source] io::Error),
}

/// Lays down other credentials. Everything is checked before anything is changed.
pub fn equip(root: &Path, credentials: &Credentials) -> Result<(), EquipError> {
    let (paths, own) = (Paths::new(root), Identity::load(root)?);
    let told = next_boot(&own.boot()?, credentials);
    let next = Identity::told(root, told.clone())?;
    let held = Held::of(&own)?;
    let certificate = credentials.certificate.as_deref().unwrap_or(held.certificate.as_str());
    check(&next, certificate)?;
    next.tls_from(certificate.as_bytes(), &held.key)?;
    if let Some(certificate) = &credentials.certificate {
        if held.anew {
            write_whole(&paths.pki().join("node.key"), &held.key, 0o600)?;
        }
        write_whole(&paths.pki().join("node.crt"), certificate.as_bytes(), 0o644)?;
        trust_store::write(&paths.pki(), &next, &next.trusted)?;
    } else {
        trust_store::write_keeping_order(&paths.pki(), &next)?;
    }
    write_whole(&paths.boot(), told.to_text().as_bytes(), 0o600)?;
    let_in(&paths, &told.cluster, &credentials.logins)?;
    if credentials.certificate.is_some() && held.anew {
        remove(&paths.pki().join(ANEW_FILE))?;
    }
    Ok(write_whole(&marker(&paths), credentials.digest.as_str().as_bytes(), 0o644)?)
}

/// The digest of the credentials that were laid down last; `None`: the node has those that it joined with.
pub fn equipped(paths: &Paths) -> Result<Option<Digest>, FileError> {
    let text = read_if_there(&marker(paths))?;
    Ok(text.and_then(|text| std::str::from_utf8(&text).ok()?.parse().ok()))
}

/// `join renew`: reads a certificate in PEM, for the key that this node has, in place of one that has ended.
pub fn renew_command(root: &Path, input: &mut impl Read) -> Result<(), EquipError> {
    let mut pem = String::new();
    input.take(CERTIFICATE_CAP).read_to_string(&mut pem).map_err(EquipError::Read)?;
    let (paths, own) = (Paths::new(root), Identity::load(root)?);
    let held = Held::of(&own)?;
    check(&own, &pem)?;
    own.tls_from(pem.as_bytes(), &held.key)?;
    if held.anew {
        let pair = Zeroizing::new([pem.as_bytes(), &held.key].concat());
        return Ok(write_whole(&paths.pki().join(ANEW_FILE), &pair, 0o600)?);
    }
    Ok(write_whole(&paths.pki().join("node.crt"), pem.as_bytes(), 0o644)?)
}

fn marker(paths: &Paths) -> PathBuf {
    paths.pki().join("equipped")
}

fn next_boot(boot: &BootConfig, credentials: &Credentials) -> BootConfig {
    let split = |all: &[String], before: &str| match all.split_first() {
        Some((first, others)) => (first.clone(), others.to_vec()),
        None => (before.to_owned(), Vec::new()),
    };
    let (ca, authorities) = split(&credentials.authorities, &boot.ca);
    let (verify_key, verify_keys) = split(&credentials.verify_keys, &boot.verify_key);
    let former_cas = credentials.former.clone();
    BootConfig { ca, authorities, verify_key, verify_keys, former_cas, ..boot.clone() }
}

/// The key that the node's agent has, and the certificate that it shows.
struct Held {
    key: Zeroizing<Vec<u8>>,
    certificate: String,
    /// Whether it was admitted anew, and has both in a file of their own.
    anew: bool,
}

impl Held {
    fn of(own: &Identity) -> Result<Self, IdentityError> {
        let missing = FileError::of("read", &own.paths().pki().join(ANEW_FILE));
        if let Some(pair) = own.read_pki(ANEW_FILE)? {
            let text = Zeroizing::new(String::from_utf8_lossy(&pair).into_owned());
            let from = text
                .find("-----BEGIN PRIVATE KEY-----")
                .ok_or_else(|| missing(io::ErrorKind::NotFound.into()))?;
            let (certificate, key) = text.split_at(from);
            return Ok(Self {
                key: Zeroizing::new(key.as_bytes().to_vec()),
                certificate: certificate.to_owned(),
                anew: true,
            });
        }
        let key = own.require_pki("node.key")?;
        PrivateKeyDer::from_pem_slice(&key)
            .map_err(|source| IdentityError::Pem { what: "node's key", source })?;
        let certificate = own.require_pki("node.crt")?;
        let certificate = String::from_utf8_lossy(&certificate).into_owned();
        Ok(Self { key, certificate, anew: false })
    }
}
