//! The addresses of the masters' registries.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::Result;
use castrum_kube_runtime::files::read_text;

pub const PORT: u16 = 5000;

/// This master and the others.
pub struct Masters {
    pub address: IpAddr,
    /// A file with the address of each other master.
    pub peers: PathBuf,
    /// A client for their read-only registries.
    pub http: reqwest::Client,
}

impl Masters {
    pub fn peers(&self) -> Result<Vec<IpAddr>> {
        read_text(&self.peers)?.split_whitespace().map(|peer| Ok(peer.parse()?)).collect()
    }
}
