//! Re-enrolls a node with a new keyring after the cluster's keyring was lost (`castrum-agent join recover`).
//!
//! The CLI first prepares a new identity in [`REENROLL_DIR`]. This module then stores the re-signed
//! manifests, `ca.crt`, `agent.pem` and finally `boot.json`. Until that last write, the switch can be
//! repeated. Running components keep their certificates, and only gain a trusted CA. The agent service must
//! be stopped meanwhile.

use std::fs;
use std::io::{self, Read};
use std::path::Path;

use castrum_agent_core::Rejection;
use castrum_model::boot::{REENROLL_DIR, ResignedManifests};
use zeroize::Zeroizing;

use crate::host::files::{FileError, remove, write_atomic};
use crate::identity::join::verify_key_pair;
use crate::identity::{Identity, IdentityError, ManifestError, REENROLLED_FILE, trust_store};
use crate::paths::Paths;
use crate::state_file::{StateFile, StateFileError};

/// The size limit for the input, enough for the manifests of a few thousand nodes.
const MAX_INPUT_BYTES: u64 = 64 << 20;

/// Why re-enrolling the node failed.
#[derive(Debug, thiserror::Error)]
pub enum ReenrollError {
    #[error("failed to load the current or the prepared identity")]
    Identity(#[from] IdentityError),
    #[error("the prepared identity is for {prepared}, but this node is {own}")]
    OtherNode { prepared: String, own: String },
    #[error("the new identity has no certificate yet")]
    NoCertificate,
    #[error("the input has no re-signed copy of this node's manifest")]
    MissingManifest,
    #[error("failed to parse the re-signed manifests")]
    Handover(#[source] serde_json::Error),
    #[error("failed to read the input or the prepared identity")]
    Read(#[source] io::Error),
    #[error("failed to load the node state")]
    NodeState(#[from] StateFileError),
    /// The re-signed manifest fails verification, differs from the current one, or cannot be saved.
    #[error("rejected the re-signed manifest of this node")]
    OwnManifest(#[source] Rejection<StateFile>),
    /// A relayed manifest is not signed by the new key.
    #[error("rejected the re-signed manifest of `{node}`")]
    Relayed { node: String, source: ManifestError },
    #[error("failed to switch to the new identity")]
    File(#[from] FileError),
}

/// Implements `join recover`: reads the re-signed manifests as JSON, and switches to the prepared identity.
/// Everything is validated before any file is changed.
pub fn reenroll_command(root: &Path, input: &mut impl Read) -> Result<(), ReenrollError> {
    let mut text = Vec::new();
    input.take(MAX_INPUT_BYTES).read_to_end(&mut text).map_err(ReenrollError::Read)?;
    let handover: ResignedManifests = serde_json::from_slice(&text).map_err(ReenrollError::Handover)?;

    let paths = Paths::new(root);
    let stage = paths.at(REENROLL_DIR);
    let own = Identity::load(root)?;
    let new = Identity::load(&stage)?;
    let name = |identity: &Identity| format!("{} in cluster {}", identity.node, identity.cluster);
    if (&own.cluster, &own.node) != (&new.cluster, &new.node) {
        return Err(ReenrollError::OtherNode { prepared: name(&new), own: name(&own) });
    }

    let pair = validated_key_pair(&new)?;
    let mut machine = StateFile::open(&paths.state_file(), &new)?;
    for signed in &handover.relayed {
        let verified = new.verify_signature(signed);
        verified.map_err(|source| ReenrollError::Relayed { node: signed.node.to_string(), source })?;
    }

    match handover.current {
        Some(signed) => machine.replace_signature(signed).map_err(ReenrollError::OwnManifest)?,
        None if machine.state().manifest.is_some() => return Err(ReenrollError::MissingManifest),
        None => {}
    }
    for signed in &handover.relayed {
        let text = serde_json::to_vec(signed).map_err(ReenrollError::Handover)?;
        write_atomic(&paths.manifests().join(format!("{}.json", signed.node)), &text, 0o644)?;
    }

    trust_store::write_keeping_order(&paths.pki(), &new)?;
    write_atomic(&paths.pki().join(REENROLLED_FILE), &pair, 0o600)?;
    let boot_config = fs::read(Paths::new(&stage).boot()).map_err(ReenrollError::Read)?;
    write_atomic(&paths.boot(), &boot_config, 0o600)?;
    Ok(remove(&stage)?)
}

/// Validates the new certificate and key, and returns both as one PEM file.
fn validated_key_pair(new: &Identity) -> Result<Zeroizing<Vec<u8>>, ReenrollError> {
    let certificate = new.read_pki("node.crt")?.ok_or(ReenrollError::NoCertificate)?;
    let key = new.read_pki("node.key")?.ok_or(ReenrollError::NoCertificate)?;
    verify_key_pair(new, &String::from_utf8_lossy(&certificate), &key)?;
    Ok(Zeroizing::new([certificate.as_slice(), key.as_slice()].concat()))
}
