//! HTTP clients for the servers that require a client certificate: etcd and the registries.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use reqwest::{Certificate, ClientBuilder, Identity};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub struct TlsFiles {
    /// The PEM file with the CAs of the servers
    #[arg(long)]
    ca: PathBuf,
    /// The PEM file with the client's certificate and key
    #[arg(long)]
    identity: PathBuf,
}

impl TlsFiles {
    pub fn client(&self) -> Result<reqwest::Client> {
        let read =
            |path: &Path| std::fs::read(path).with_context(|| format!("failed to read {}", path.display()));
        let authorities = Certificate::from_pem_bundle(&read(&self.ca)?)?;
        let identity = Identity::from_pem(&read(&self.identity)?)?;
        Ok(direct_client().tls_certs_only(authorities).identity(identity).build()?)
    }
}

/// A client that uses no proxy and none of the host's CAs.
pub fn direct_client() -> ClientBuilder {
    reqwest::Client::builder().no_proxy().tls_certs_only([]).connect_timeout(CONNECT_TIMEOUT)
}

pub fn install_crypto_provider() {
    // An error only means that a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
}
