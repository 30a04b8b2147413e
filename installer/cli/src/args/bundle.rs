//! Arguments of `bundle`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// Subcommands of `castrum bundle`.
#[derive(Debug, Subcommand)]
pub enum Bundle {
    /// Download everything that the blueprint needs into one signed file, for `apply --bundle`
    Create(BundleCreate),
    /// Verify a bundle, and list its signer and contents
    Inspect {
        /// Path of the bundle
        bundle: PathBuf,
    },
}

/// Arguments of `castrum bundle create`.
#[derive(Debug, Args)]
pub struct BundleCreate {
    /// Ed25519 SSH private key to sign with; the blueprint's `bundle.signers` must list its public key
    #[arg(long, value_name = "FILE")]
    pub key: PathBuf,
    /// File to write the bundle to
    #[arg(long, value_name = "FILE")]
    pub out: PathBuf,
}
