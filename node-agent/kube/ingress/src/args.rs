//! The gateway's arguments, and the reader of the files that they name.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use castrum_kube_runtime::tls::TlsFiles;
use serde::de::DeserializeOwned;

#[derive(clap::Args)]
pub struct Args {
    /// A YAML file with the addresses of the ingress nodes
    pub settings: PathBuf,
    /// A JSON file with the blueprint's `https` section
    #[arg(long)]
    pub https: PathBuf,
    /// A JSON file with the hosts and addresses that the blueprint grants to namespaces
    #[arg(long)]
    pub grants: PathBuf,
    #[command(flatten)]
    pub tls: TlsFiles,
}

pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T> {
    let parse = || anyhow::Ok(serde_json::from_slice(&std::fs::read(path)?)?);
    parse().with_context(|| format!("failed to read {}", path.display()))
}
