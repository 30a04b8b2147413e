//! The TLS identity with which the CLI calls node agents.

use std::sync::{Arc, PoisonError, RwLock};

use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::KeyringError;

/// The CLI's client certificate and trusted CAs. Clones are cheap and share updates.
#[derive(Debug, Clone)]
pub struct ClientTls(Arc<RwLock<Arc<ClientConfig>>>);

impl ClientTls {
    /// Builds the configuration from the client certificate, its key and the cluster CA, all in PEM.
    pub fn from_pem(certificate: &str, key: &str, ca: &str) -> Result<Self, TlsError> {
        let certificates = |credential, pem: &str| {
            let all = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
            all.map_err(|source| TlsError::Pem { credential, source })
        };
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes());
        let key = key.map_err(|source| TlsError::Pem { credential: "client key", source })?;
        let mut roots = RootCertStore::empty();
        for ca in certificates("cluster CA certificate", ca)? {
            roots.add(ca).map_err(TlsError::Credentials)?;
        }
        let config = ClientConfig::builder_with_provider(castrum_common::tls::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(TlsError::Credentials)?
            .with_root_certificates(roots)
            .with_client_auth_cert(certificates("client certificate", certificate)?, key)
            .map_err(TlsError::Credentials)?;
        Ok(Self(Arc::new(RwLock::new(Arc::new(config)))))
    }

    /// Uses the certificate and CAs of `other` for all new connections.
    pub fn replace_with(&self, other: &Self) {
        let config = other.config();
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = config;
    }

    /// The configuration for one new connection.
    pub fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }
}

/// An error from setting up the CLI's TLS identity.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("failed to use the keyring")]
    Keyring(#[from] KeyringError),
    #[error("failed to parse the {credential} as PEM")]
    Pem { credential: &'static str, source: rustls_pki_types::pem::Error },
    #[error("failed to configure TLS with the client certificate, key and CA")]
    Credentials(#[source] rustls::Error),
}
