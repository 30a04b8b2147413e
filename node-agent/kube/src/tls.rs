//! Mutual TLS for clients and servers.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use reqwest::{Certificate, ClientBuilder, Identity};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub struct TlsFiles {
    /// The PEM file with the CAs of the peers
    #[arg(long)]
    ca: PathBuf,
    /// The PEM file with this role's certificate and key
    #[arg(long)]
    identity: PathBuf,
}

impl TlsFiles {
    pub fn client(&self) -> Result<reqwest::Client> {
        let authorities = Certificate::from_pem_bundle(&read(&self.ca)?)?;
        let identity = Identity::from_pem(&read(&self.identity)?)?;
        Ok(direct_client().tls_certs_only(authorities).identity(identity).build()?)
    }

    /// Accepts only clients that have a certificate from one of the CAs.
    pub fn acceptor(&self) -> Result<TlsAcceptor> {
        let verifier = WebPkiClientVerifier::builder(self.authorities()?.into()).build()?;
        let (chain, key) = self.identity()?;
        let config =
            ServerConfig::builder().with_client_cert_verifier(verifier).with_single_cert(chain, key)?;
        Ok(Arc::new(config).into())
    }

    /// A client for protocols other than HTTP.
    pub fn connector(&self) -> Result<TlsConnector> {
        let (chain, key) = self.identity()?;
        let config = ClientConfig::builder()
            .with_root_certificates(self.authorities()?)
            .with_client_auth_cert(chain, key)?;
        Ok(Arc::new(config).into())
    }

    /// The flags that give another role the same files.
    pub fn to_flags(&self) -> String {
        format!("--ca={} --identity={}", self.ca.display(), self.identity.display())
    }

    fn authorities(&self) -> Result<RootCertStore> {
        let mut authorities = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(&read(&self.ca)?) {
            authorities.add(certificate?)?;
        }
        Ok(authorities)
    }

    fn identity(&self) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
        let identity = read(&self.identity)?;
        let chain = CertificateDer::pem_slice_iter(&identity).collect::<Result<_, _>>()?;
        Ok((chain, PrivateKeyDer::from_pem_slice(&identity)?))
    }
}

fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("failed to read {}", path.display()))
}

/// A client that uses no proxy and none of the host's CAs.
pub fn direct_client() -> ClientBuilder {
    reqwest::Client::builder().no_proxy().tls_certs_only([]).connect_timeout(CONNECT_TIMEOUT)
}

pub fn install_crypto_provider() {
    // An error only means that a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
}
