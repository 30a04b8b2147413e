//! Mutual TLS for clients and servers. Each handshake presents the certificate that is in the file at that time.

mod reloading;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use castrum_common::tls::provider;
use reqwest::ClientBuilder;
use reqwest::redirect::Policy;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientCertVerifierBuilder, NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::files::read;
pub use reloading::Reloading;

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
    pub fn new(ca: PathBuf, identity: PathBuf) -> Self {
        Self { ca, identity }
    }

    pub fn client(&self) -> Result<reqwest::Client> {
        // An agent's answer must not send a master to its own local ports.
        let builder = direct_client().redirect(Policy::none());
        Ok(builder.tls_backend_preconfigured(self.client_config()?).build()?)
    }

    /// Accepts only clients that have a certificate from one of the CAs.
    pub fn acceptor(&self) -> Result<TlsAcceptor> {
        self.acceptor_with(self.client_verifier()?.build()?)
    }

    /// Also accepts clients without a certificate, which the server must authenticate in another way.
    pub fn acceptor_with_optional_certificate(&self) -> Result<TlsAcceptor> {
        self.acceptor_with(self.client_verifier()?.allow_unauthenticated().build()?)
    }

    fn client_verifier(&self) -> Result<ClientCertVerifierBuilder> {
        Ok(WebPkiClientVerifier::builder_with_provider(self.authorities()?.into(), provider()))
    }

    fn acceptor_with(&self, verifier: Arc<dyn ClientCertVerifier>) -> Result<TlsAcceptor> {
        let builder =
            ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        let mut config = builder.with_client_cert_verifier(verifier).with_cert_resolver(self.identity()?);
        // A resumed session skips the verification, so a client could outlast its certificate.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        Ok(Arc::new(config).into())
    }

    /// A client for protocols other than HTTP.
    pub fn connector(&self) -> Result<TlsConnector> {
        Ok(Arc::new(self.client_config()?).into())
    }

    /// The flags that give another role the same files.
    pub fn to_flags(&self) -> String {
        format!("--ca={} --identity={}", self.ca.display(), self.identity.display())
    }

    pub fn authorities(&self) -> Result<RootCertStore> {
        let mut authorities = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(&read(&self.ca)?) {
            authorities.add(certificate?)?;
        }
        Ok(authorities)
    }

    fn client_config(&self) -> Result<ClientConfig> {
        let builder =
            ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        Ok(builder.with_root_certificates(self.authorities()?).with_client_cert_resolver(self.identity()?))
    }

    fn identity(&self) -> Result<Arc<Reloading<Arc<CertifiedKey>>>> {
        Reloading::new(&self.identity, parse_identity).map(Arc::new)
    }
}

fn parse_identity(pem: &[u8]) -> Result<Arc<CertifiedKey>> {
    let chain = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(pem)?;
    Ok(Arc::new(CertifiedKey::from_der(chain, key, &provider())?))
}

/// A client that uses no proxy and none of the host's CAs.
pub fn direct_client() -> ClientBuilder {
    reqwest::Client::builder().no_proxy().tls_certs_only([]).connect_timeout(CONNECT_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};
    use rustls::pki_types::ServerName;

    use super::*;

    #[tokio::test]
    async fn handshake_uses_the_last_readable_certificate() {
        castrum_common::tls::install_provider();
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("peer.pem");
        let key = KeyPair::generate().unwrap();
        let issue_until = |year| {
            let mut params = CertificateParams::new(["peer".to_owned()]).unwrap();
            params.not_after = date_time_ymd(year, 1, 1);
            std::fs::write(&path, params.self_signed(&key).unwrap().pem() + &key.serialize_pem()).unwrap();
        };

        issue_until(2000);
        let files = TlsFiles { ca: path.clone(), identity: path.clone() };
        let acceptor = files.acceptor().unwrap();
        let connector = files.connector().unwrap();
        let handshake = async || {
            let (client, server) = tokio::io::duplex(1 << 16);
            let name = ServerName::try_from("peer").unwrap();
            tokio::try_join!(connector.connect(name, client), acceptor.accept(server)).map(drop)
        };
        assert!(handshake().await.is_err());

        issue_until(3000);
        handshake().await.unwrap();

        std::fs::write(&path, "").unwrap();
        handshake().await.unwrap();
    }
}
