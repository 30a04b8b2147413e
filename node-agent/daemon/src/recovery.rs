//! Switches a node to a new keyring after the cluster's keyring was lost (`castrum-agent join anew`).
//!
//! The installer first prepares a new identity in [`ANEW_DIR`]. This module then stores the re-signed manifests, `ca.crt`,
//! `agent.pem` and finally `boot.json`. Until that last write, the switch can be repeated. Running components keep their
//! certificates, and only gain a trusted CA. The agent service must be stopped meanwhile.

use std::fs;
use std::io::{self, Read};
use std::path::Path;

use castrum_agent_core::Rejection;
use castrum_model::boot::{ANEW_DIR, Handover};
use castrum_model::manifest::SignedManifest;
use zeroize::Zeroizing;

use crate::host::files::{FileError, remove, write_whole};
use crate::identity::join::check;
use crate::identity::{ANEW_FILE, Identity, IdentityError, ManifestError, trust_store};
use crate::paths::Paths;
use crate::state_file::{StateFile, StateFileError};

/// The most that is read: the manifests of some thousand nodes.
const HANDOVER_CAP: u64 = 64 << 20;

/// Why an agent does not change over.
#[derive(Debug, thiserror::Error)]
pub enum AnewError {
    /// One of the two identities cannot be used.
    #[error("read the identities")]
    Identity(#[from] IdentityError),
    /// The prepared identity is of another node.
    #[error("the prepared identity is of {prepared}, and this is {own}")]
    OtherNode {
        /// Cluster and node of the one.
        prepared: String,
        /// Cluster and node of the other.
        own: String,
    },
    /// There is no new certificate.
    #[error("the new identity has no certificate yet")]
    NoCertificate,
    /// The node holds a manifest, and was not handed it.
    #[error("the manifest that this node holds was not handed over")]
    NotHanded,
    /// What was handed over cannot be read.
    #[error("understand what was handed over")]
    Handover(#[source] serde_json::Error),
    /// A file could not be read.
    #[error("read what was prepared")]
    Read(#[source] io::Error),
    /// The ledger cannot be used.
    #[error("open the ledger")]
    Ledger(#[from] StateFileError),
    /// The manifest is not the one that the node holds.
    #[error("take the manifest that was signed anew")]
    Held(#[source] Rejection<StateFile>),
    /// A relayed manifest is not signed by the new key.
    #[error("take the manifest for `{node}` that was signed anew")]
    Relayed {
        /// For whom it is.
        node: String,
        /// Why not.
        source: ManifestError,
    },
    /// A file could not be written.
    #[error("change over")]
    File(#[from] FileError),
}

/// `join anew`: reads what is handed over as JSON.
pub fn anew_command(root: &Path, input: &mut impl Read) -> Result<(), AnewError> {
    let mut text = Vec::new();
    input.take(HANDOVER_CAP).read_to_end(&mut text).map_err(AnewError::Read)?;
    let handover = serde_json::from_slice(&text).map_err(AnewError::Handover)?;
    change_over(root, handover)
}

/// Changes over to the identity that is prepared. Everything is checked before anything is changed.
fn change_over(root: &Path, handover: Handover) -> Result<(), AnewError> {
    let paths = Paths::new(root);
    let stage = paths.at(ANEW_DIR);
    let (own, new) = (Identity::load(root)?, Identity::load(&stage)?);
    let name = |identity: &Identity| format!("{} in cluster {}", identity.node, identity.cluster);
    if (&own.cluster, &own.node) != (&new.cluster, &new.node) {
        return Err(AnewError::OtherNode { prepared: name(&new), own: name(&own) });
    }
    let pair = pair(&new)?;
    let mut machine = StateFile::open(&paths.ledger(), &new)?;
    for signed in &handover.relayed {
        let verified = new.vouch(signed);
        verified.map_err(|source| AnewError::Relayed { node: signed.node.to_string(), source })?;
    }
    match handover.held {
        Some(signed) => machine.replace_signature(signed).map_err(AnewError::Held)?,
        None if machine.state().manifest.is_some() => return Err(AnewError::NotHanded),
        None => {}
    }
    for signed in &handover.relayed {
        relay(&paths, signed)?;
    }
    trust_store::write_keeping_order(&paths.pki(), &new)?;
    write_whole(&paths.pki().join(ANEW_FILE), &pair, 0o600)?;
    let told = fs::read(Paths::new(&stage).boot()).map_err(AnewError::Read)?;
    write_whole(&paths.boot(), &told, 0o600)?;
    Ok(remove(&stage)?)
}

/// The new certificate and its key, which fit each other.
fn pair(new: &Identity) -> Result<Zeroizing<Vec<u8>>, AnewError> {
    let certificate = new.read_pki("node.crt")?.ok_or(AnewError::NoCertificate)?;
    let key = new.read_pki("node.key")?.ok_or(AnewError::NoCertificate)?;
    check(new, &String::from_utf8_lossy(&certificate))?;
    new.tls_from(&certificate, &key)?;
    Ok(Zeroizing::new([certificate.as_slice(), key.as_slice()].concat()))
}

fn relay(paths: &Paths, signed: &SignedManifest) -> Result<(), AnewError> {
    let text = serde_json::to_vec(signed).map_err(AnewError::Handover)?;
    Ok(write_whole(&paths.manifests().join(format!("{}.json", signed.node)), &text, 0o644)?)
}
