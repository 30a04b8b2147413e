//! The addresses of the masters' registries.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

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
        let text = std::fs::read_to_string(&self.peers)
            .with_context(|| format!("failed to read {}", self.peers.display()))?;
        text.split_whitespace().map(|peer| Ok(peer.parse()?)).collect()
    }
}
