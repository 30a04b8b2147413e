//! The identity of this node: its boot config, and the key and certificate that authenticate it.
//!
//! ```text
//! boot.json ──load──▶ Identity ──join::prepare──▶ node.key, request ──join::accept──▶ node.crt ──tls──▶ Tls
//! ```

pub(crate) mod authorized_keys;
pub mod join;
mod pki_files;
pub mod rotation;
pub(crate) mod trust_store;
mod verifier;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use castrum_common::tls::provider;
use castrum_model::boot::BootConfig;
use castrum_model::manifest::{
    HeaderError, MANIFEST_FORMAT, Manifest, ManifestHeader, Peer, SignedManifest, TlsFiles,
};
use castrum_model::names::{ClusterId, Digest, NodeName, Role};
use castrum_model::status::CertificateUse;
use castrum_model::trust::{Validity, signing_input};
use ring::signature::{ED25519, UnparsedPublicKey};
use rustls::client::Resumption;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use zeroize::Zeroizing;

use crate::host::files::{FileError, read_if_exists};
use crate::paths::Paths;

/// The size of the TLS session cache. It is small because a node has few peers.
const SESSION_CACHE_SIZE: usize = 16;
/// The node agent's certificate and key after `castrum state recover`, in one file so that both change atomically.
pub(crate) const REENROLLED_FILE: &str = "agent.pem";

/// Why loading or using the node's identity failed.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("failed to parse `{}`", path.display())]
    Boot { path: PathBuf, source: serde_json::Error },
    #[error("invalid `{field}` in the boot config: {reason}")]
    BootField { field: &'static str, reason: String },
    #[error("failed to parse the {kind} as PEM")]
    Pem { kind: &'static str, source: rustls_pki_types::pem::Error },
    #[error("failed to use the certificate and key for TLS")]
    Tls(#[source] rustls::Error),
    #[error("failed to build a verifier from the cluster's CA")]
    Verifier(#[source] rustls::server::VerifierBuilderError),
    #[error("the certificate is not valid for {name} in this cluster")]
    Certificate { name: String, source: webpki::Error },
    #[error("failed to generate a key and a certificate signing request")]
    Key(#[source] rcgen::Error),
    #[error("invalid join token")]
    Token(#[source] castrum_model::trust::TrustError),
    #[error("failed to generate random bytes")]
    Random,
    #[error("failed to {operation}")]
    Stream {
        /// The operation that failed, as a verb phrase.
        operation: &'static str,
        source: io::Error,
    },
}

/// Why a signed manifest was rejected.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error("the manifest is not signed with this cluster's key")]
    Signature,
    /// The signed bytes are not a manifest, or do not match the unsigned envelope.
    #[error(transparent)]
    Head(#[from] HeaderError),
    #[error("failed to parse the manifest")]
    Parse(#[source] serde_json::Error),
    #[error("the manifest has format version {found}, but this agent supports {MANIFEST_FORMAT}")]
    Format { found: u32 },
    #[error("the manifest is for cluster {0}")]
    OtherCluster(ClusterId),
}

/// The name, role and trust anchors of this node.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The root of all paths, which is `/` except in tests.
    pub root: PathBuf,
    pub cluster: ClusterId,
    pub node: NodeName,
    pub role: Role,
    /// The number that distinguishes successive machines with the same node name; a replacement's is higher.
    pub incarnation: u64,
    /// The masters at the time the machine was enrolled.
    pub masters: Vec<Peer>,
    /// The digest of the node agent binary that the machine was installed with.
    pub agent: Option<Digest>,
    pub api_port: u16,
    /// The signing CA and, during key rotation, the other CA.
    authorities: Vec<CertificateDer<'static>>,
    /// The CAs of earlier keyrings, which running components may still have a certificate from.
    former: Vec<CertificateDer<'static>>,
    /// The CAs that components trust, in PEM: the current ones and those of earlier keyrings.
    trusted: Vec<String>,
    verify_keys: Vec<[u8; 32]>,
}

/// The node's TLS configurations.
#[derive(Debug, Clone)]
pub struct Tls {
    /// The client configuration for calls to other node agents.
    pub client: Arc<ClientConfig>,
    /// For the node's own API. Client certificates are optional; each route authorizes its callers.
    pub server: Arc<ServerConfig>,
    /// For calls to components of this node, which may have been started with an earlier certificate.
    pub components: Arc<ClientConfig>,
}

impl Identity {
    pub fn load(root: &Path) -> Result<Arc<Self>, IdentityError> {
        Self::from_boot_config(root, read_boot(root)?).map(Arc::new)
    }

    fn from_boot_config(root: &Path, boot: BootConfig) -> Result<Self, IdentityError> {
        let bad = |field, reason: &str| IdentityError::BootField { field, reason: reason.to_owned() };
        if boot.format_version != BootConfig::FORMAT {
            return Err(bad("format_version", "this agent supports only version 1"));
        }

        let verify_key = |key: &String| STANDARD.decode(key).ok().and_then(|key| key.try_into().ok());
        let keys = std::iter::once(&boot.verify_key).chain(&boot.verify_keys).map(verify_key);
        let verify_keys = keys.collect::<Option<Vec<_>>>();
        let verify_keys = verify_keys.ok_or_else(|| bad("verify_key", "not 32 bytes in base64"))?;

        let current: Vec<String> = std::iter::once(boot.ca).chain(boot.authorities).collect();

        Ok(Self {
            root: root.to_owned(),
            cluster: boot.cluster,
            node: boot.node,
            role: boot.role,
            incarnation: boot.incarnation,
            masters: boot.masters,
            agent: boot.agent,
            api_port: boot.api_port,
            authorities: certificates("cluster's CA certificate", &current)?,
            former: certificates("CA certificate of an earlier keyring", &boot.former_cas)?,
            trusted: [current, boot.former_cas].concat(),
            verify_keys,
        })
    }

    pub fn paths(&self) -> Paths {
        Paths::new(&self.root)
    }

    /// This node's IP address: the source address of its route to the first master in the boot config.
    pub fn address(&self) -> io::Result<IpAddr> {
        let master = self.masters.first().ok_or_else(|| io::Error::other("no master is known"))?;
        let any: SocketAddr = match master.address {
            IpAddr::V4(_) => ([0, 0, 0, 0], 0).into(),
            IpAddr::V6(_) => ([0; 8], 0).into(),
        };
        // Connecting a datagram socket sends nothing; it only asks for the route.
        let socket = UdpSocket::bind(any)?;
        socket.connect((master.address, self.api_port))?;
        Ok(socket.local_addr()?.ip())
    }

    /// Loads the node's TLS configurations, or returns `None` if it has no certificate yet.
    pub fn tls(&self) -> Result<Option<Tls>, IdentityError> {
        let Some(joined) = self.read_pki("node.crt")? else { return Ok(None) };
        let joined = self.tls_from(&joined, &self.require_pki("node.key")?);
        let Some(reenrolled) = self.read_pki(REENROLLED_FILE)? else { return joined.map(Some) };
        let own = self.tls_from(&reenrolled, &reenrolled)?;
        Ok(Some(match joined {
            // Components keep the certificate from the first join. The agent presents the one from its
            // re-enrollment.
            Ok(joined) => Tls { components: joined.components, ..own },
            // Use only the re-enrolled pair: an interrupted update left `node.key` and `node.crt` mismatched.
            Err(_) => own,
        }))
    }

    /// Returns the validity periods of the node's certificates and CA. Unreadable certificates are omitted.
    pub fn certificates(&self) -> BTreeMap<CertificateUse, Validity> {
        let validity_of = |name| {
            let pem = self.read_pki(name).ok().flatten()?;
            Validity::from_der(&CertificateDer::from_pem_slice(&pem).ok()?)
        };
        let components = validity_of("node.crt");
        let all = [
            (CertificateUse::Agent, validity_of(REENROLLED_FILE).or(components)),
            (CertificateUse::Components, components),
            (CertificateUse::Authority, self.authorities.first().and_then(|ca| Validity::from_der(ca))),
        ];
        all.into_iter().filter_map(|(usage, validity)| Some((usage, validity?))).collect()
    }

    pub(crate) fn read_pki(&self, name: &str) -> Result<Option<Zeroizing<Vec<u8>>>, IdentityError> {
        Ok(read_if_exists(&self.paths().pki().join(name))?.map(Zeroizing::new))
    }

    fn require_pki(&self, name: &str) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
        let path = self.paths().pki().join(name);
        Ok(Zeroizing::new(fs::read(&path).map_err(FileError::context("read", &path))?))
    }

    fn tls_from(&self, certificate: &[u8], key: &[u8]) -> Result<Tls, IdentityError> {
        let chain = parse_chain("node's certificate", certificate)?;
        let key = parse_key("node's key", key)?;

        let client = |roots| {
            let client = client_builder(roots)?.with_client_auth_cert(chain.clone(), key.clone_key());
            let mut client = client.map_err(IdentityError::Tls)?;
            client.resumption = Resumption::in_memory_sessions(SESSION_CACHE_SIZE);
            Ok::<_, IdentityError>(Arc::new(client))
        };
        let components = client(root_store(&[&self.authorities[..], &self.former].concat())?)?;
        let client = client(root_store(&self.authorities)?)?;

        let verifier = Arc::new(verifier::CallerVerifier::new(root_store(&self.authorities)?)?);
        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(IdentityError::Tls)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)
            .map_err(IdentityError::Tls)?;
        server.send_tls13_tickets = 1;

        Ok(Tls { client, server: Arc::new(server), components })
    }

    /// Returns the TLS client configuration for a node that has no certificate yet.
    fn anonymous_tls(&self) -> Result<Arc<ClientConfig>, IdentityError> {
        Ok(Arc::new(client_builder(root_store(&self.authorities)?)?.with_no_client_auth()))
    }

    /// Verifies a manifest's signature, envelope and cluster. Does not check that it is for this node, and
    /// does not parse its body.
    pub fn verify_signature(&self, signed: &SignedManifest) -> Result<ManifestHeader, ManifestError> {
        let signature = STANDARD.decode(&signed.signature).map_err(|_| ManifestError::Signature)?;
        let input = signing_input("manifest", signed.manifest.as_bytes());
        let signed_by =
            |key: &[u8; 32]| UnparsedPublicKey::new(&ED25519, key).verify(&input, &signature).is_ok();
        if !self.verify_keys.iter().any(signed_by) {
            return Err(ManifestError::Signature);
        }
        let head = signed.header()?;
        if head.cluster != self.cluster {
            return Err(ManifestError::OtherCluster(head.cluster));
        }
        Ok(head)
    }

    /// Verifies a manifest like [`Self::verify_signature`], and parses all of it.
    pub fn verify(&self, signed: &SignedManifest) -> Result<Manifest, ManifestError> {
        let head = self.verify_signature(signed)?;
        if head.format_version != MANIFEST_FORMAT {
            return Err(ManifestError::Format { found: head.format_version });
        }
        serde_json::from_str(&signed.manifest).map_err(ManifestError::Parse)
    }
}

fn read_boot(root: &Path) -> Result<BootConfig, IdentityError> {
    let path = Paths::new(root).boot();
    let text = fs::read(&path).map_err(FileError::context("read", &path))?;
    serde_json::from_slice(&text).map_err(|source| IdentityError::Boot { path, source })
}

fn certificates(kind: &'static str, all: &[String]) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let all = all.iter().map(|pem| CertificateDer::from_pem_slice(pem.as_bytes()));
    all.collect::<Result<_, _>>().map_err(|source| IdentityError::Pem { kind, source })
}

/// A TLS client configuration that uses only `files`, and nothing of the node's identity.
pub(crate) fn client_from_files(files: &TlsFiles) -> Result<Arc<ClientConfig>, IdentityError> {
    let read =
        |path: &str| fs::read(path).map(Zeroizing::new).map_err(FileError::context("read", Path::new(path)));

    let authorities = parse_chain("CA certificate", &read(&files.ca)?)?;
    let builder = client_builder(root_store(&authorities)?)?;
    let Some((certificate, key)) = files.certificate.as_ref().zip(files.key.as_ref()) else {
        return Ok(Arc::new(builder.with_no_client_auth()));
    };
    let chain = parse_chain("client certificate", &read(certificate)?)?;
    let key = parse_key("client key", &read(key)?)?;
    Ok(Arc::new(builder.with_client_auth_cert(chain, key).map_err(IdentityError::Tls)?))
}

fn client_builder(
    roots: RootCertStore,
) -> Result<rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert>, IdentityError> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    Ok(builder.map_err(IdentityError::Tls)?.with_root_certificates(roots))
}

fn parse_chain(kind: &'static str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let chain: Result<_, _> = CertificateDer::pem_slice_iter(pem).collect();
    chain.map_err(|source| IdentityError::Pem { kind, source })
}

fn parse_key(kind: &'static str, pem: &[u8]) -> Result<PrivateKeyDer<'static>, IdentityError> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|source| IdentityError::Pem { kind, source })
}

fn root_store(authorities: &[CertificateDer<'static>]) -> Result<RootCertStore, IdentityError> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority.clone()).map_err(IdentityError::Tls)?;
    }
    Ok(roots)
}
