//! Who this node is: what boot data says of it, and the key and certificate that prove it to others.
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
use castrum_model::boot::BootConfig;
use castrum_model::manifest::{HeadError, MANIFEST_FORMAT, Manifest, ManifestHead, Peer, SignedManifest};
use castrum_model::names::{ClusterId, Digest, NodeName, Role};
use castrum_model::status::CertificateUse;
use castrum_model::trust::{Validity, signing_input};
use ring::signature::{ED25519, UnparsedPublicKey};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use zeroize::Zeroizing;

use crate::host::files::{FileError, read_if_there};
use crate::paths::Paths;

/// A node talks to few others; remembered sessions are memory.
const REMEMBERED_SESSIONS: usize = 16;
/// Certificate and key of an agent that was admitted anew, in one file, so that both change in one step.
pub(crate) const ANEW_FILE: &str = "agent.pem";

/// Why a node does not know who it is, or cannot prove it.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file could not be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// The boot file is not JSON, or not what it should be.
    #[error("understand `{}`", path.display())]
    Boot {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: serde_json::Error,
    },
    /// A field of the boot file cannot be used.
    #[error("`{field}` in the boot file: {reason}")]
    BootField {
        /// The field.
        field: &'static str,
        /// What is wrong with it.
        reason: String,
    },
    /// A certificate or key is not in PEM.
    #[error("read the {what} as PEM")]
    Pem {
        /// Which.
        what: &'static str,
        /// What is wrong with it.
        source: rustls_pki_types::pem::Error,
    },
    /// Certificate and key do not make a TLS identity.
    #[error("use certificate and key for TLS")]
    Tls(#[source] rustls::Error),
    /// The CA cannot be used to check others.
    #[error("use the cluster's CA to check others")]
    Verifier(#[source] rustls::server::VerifierBuilderError),
    /// The certificate is not one for this node.
    #[error("the certificate is not one of this cluster for {name}")]
    Certificate {
        /// The name that it should be valid for.
        name: String,
        /// What is wrong with it.
        source: webpki::Error,
    },
    /// No key or request could be made.
    #[error("make a key and a certificate signing request")]
    Key(#[source] rcgen::Error),
    /// The join token cannot be used.
    #[error("use the join token")]
    Token(#[source] castrum_model::trust::TrustError),
    /// The system gave no random bytes.
    #[error("the system gave no random bytes")]
    Random,
    /// What came in or went out did not pass.
    #[error("{what}")]
    Stream {
        /// What was done.
        what: &'static str,
        /// What the system said.
        source: io::Error,
    },
}

/// Why a signed manifest is not taken.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// The signature is not one by the cluster's key over these bytes.
    #[error("its signature is not by this cluster's key")]
    Signature,
    /// The signed bytes are not a manifest, or not what is said outside.
    #[error(transparent)]
    Head(#[from] HeadError),
    /// It says something that this agent does not understand.
    #[error("understand the manifest")]
    Form(#[source] serde_json::Error),
    /// A form that this agent does not know.
    #[error("its form {found} is not the {MANIFEST_FORMAT} that this agent understands")]
    Format {
        /// The version that it has.
        found: u32,
    },
    /// It is for another cluster.
    #[error("it is for cluster {0}")]
    OtherCluster(ClusterId),
}

/// Who this node is.
#[derive(Debug, Clone)]
pub struct Identity {
    /// What all paths are under; `/` but in tests.
    pub root: PathBuf,
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeName,
    /// What it is for.
    pub role: Role,
    /// Which machine of that name.
    pub incarnation: u64,
    /// The masters as they were when the machine was made.
    pub masters: Vec<Peer>,
    /// The digest of the agent's own blob.
    pub agent: Option<Digest>,
    /// The port of every agent's API.
    pub api_port: u16,
    /// The CA that signs, and while the keys are rotated the other one.
    authorities: Vec<CertificateDer<'static>>,
    former: Vec<CertificateDer<'static>>,
    /// What components trust, in PEM: the CAs, and those before them.
    trusted: Vec<String>,
    verify_keys: Vec<[u8; 32]>,
}

/// What the node shows and trusts in TLS.
#[derive(Debug, Clone)]
pub struct Tls {
    /// For calls to others.
    pub client: Arc<ClientConfig>,
    /// For the node's own API. A caller may come without a certificate; what it may then ask is decided by call.
    pub server: Arc<ServerConfig>,
    /// For calls to components of this node, which may have been started with an earlier certificate.
    pub components: Arc<ClientConfig>,
}

impl Identity {
    /// Reads `boot.json` under `root`.
    pub fn load(root: &Path) -> Result<Arc<Self>, IdentityError> {
        Self::told(root, read_boot(root)?).map(Arc::new)
    }

    /// What this node was told, as it lies in `boot.json` now.
    fn boot(&self) -> Result<BootConfig, IdentityError> {
        read_boot(&self.root)
    }

    /// Who a node under `root` is that is told this.
    fn told(root: &Path, boot: BootConfig) -> Result<Self, IdentityError> {
        let bad = |field, reason: &str| IdentityError::BootField { field, reason: reason.to_owned() };
        if boot.format_version != BootConfig::FORMAT {
            return Err(bad("format_version", "this agent understands 1 only"));
        }
        let verify_key = |key: &String| STANDARD.decode(key).ok().and_then(|key| key.try_into().ok());
        let keys = std::iter::once(&boot.verify_key).chain(&boot.verify_keys).map(verify_key);
        let verify_keys = keys.collect::<Option<Vec<_>>>();
        let verify_keys = verify_keys.ok_or_else(|| bad("verify_key", "not 32 bytes in base64"))?;
        let authorities: Vec<String> = std::iter::once(boot.ca).chain(boot.authorities).collect();
        let (trusted, others) = (certificates("cluster's CA certificate", &authorities)?, boot.former_cas);
        let former = certificates("CA certificate of an earlier keyring", &others)?;
        Ok(Self {
            root: root.to_owned(),
            cluster: boot.cluster,
            node: boot.node,
            role: boot.role,
            incarnation: boot.incarnation,
            masters: boot.masters,
            agent: boot.agent,
            api_port: boot.api_port,
            authorities: trusted,
            former,
            trusted: authorities.into_iter().chain(others).collect(),
            verify_keys,
        })
    }

    /// The layout of this node's files.
    pub fn paths(&self) -> Paths {
        Paths::new(&self.root)
    }

    /// The node's address inside the cluster: the one that it has towards a master.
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

    /// What the node shows and trusts in TLS; `None` as long as it has no certificate.
    pub fn tls(&self) -> Result<Option<Tls>, IdentityError> {
        let Some(mut tls) = self.node_tls()? else { return Ok(None) };
        // Components reject an agent's node certificate as a client certificate.
        if let Some(local) = self.read_pki(trust_store::LOCAL_FILE)? {
            tls.components = self.tls_from(&local, &local)?.components;
        }
        Ok(Some(tls))
    }

    fn node_tls(&self) -> Result<Option<Tls>, IdentityError> {
        let Some(joined) = self.read_pki("node.crt")? else { return Ok(None) };
        let joined = self.tls_from(&joined, &self.require_pki("node.key")?);
        let Some(anew) = self.read_pki(ANEW_FILE)? else { return joined.map(Some) };
        let own = self.tls_from(&anew, &anew)?;
        Ok(Some(match joined {
            // Components go on with what the node first joined with; the agent itself shows what it was admitted anew with.
            Ok(joined) => Tls { components: joined.components, ..own },
            // Whoever laid down the next credentials was interrupted between key and certificate, and does it again.
            Err(_) => own,
        }))
    }

    /// How long the certificates that this node shows and trusts hold; those that cannot be read are left out.
    pub fn certificates(&self) -> BTreeMap<CertificateUse, Validity> {
        let of_file = |name| {
            let pem = self.read_pki(name).ok().flatten()?;
            Validity::of_der(&CertificateDer::from_pem_slice(&pem).ok()?)
        };
        let components = of_file("node.crt");
        let all = [
            (CertificateUse::Agent, of_file(ANEW_FILE).or(components)),
            (CertificateUse::Components, components),
            (CertificateUse::Authority, self.authorities.first().and_then(|ca| Validity::of_der(ca))),
        ];
        all.into_iter().filter_map(|(what, validity)| Some((what, validity?))).collect()
    }

    pub(crate) fn read_pki(&self, name: &str) -> Result<Option<Zeroizing<Vec<u8>>>, IdentityError> {
        Ok(read_if_there(&self.paths().pki().join(name))?.map(Zeroizing::new))
    }

    fn require_pki(&self, name: &str) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
        let path = self.paths().pki().join(name);
        Ok(Zeroizing::new(fs::read(&path).map_err(FileError::of("read", &path))?))
    }

    pub(crate) fn tls_from(&self, certificate: &[u8], key: &[u8]) -> Result<Tls, IdentityError> {
        let chain: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(certificate)
            .collect::<Result<_, _>>()
            .map_err(|source| IdentityError::Pem { what: "node's certificate", source })?;
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|source| IdentityError::Pem { what: "node's key", source })?;
        let client = |roots| {
            let client = client_builder(roots)?.with_client_auth_cert(chain.clone(), key.clone_key());
            let mut client = client.map_err(IdentityError::Tls)?;
            client.resumption = Resumption::in_memory_sessions(REMEMBERED_SESSIONS);
            Ok::<_, IdentityError>(Arc::new(client))
        };
        let mut wider = self.roots()?;
        for former in &self.former {
            wider.add(former.clone()).map_err(IdentityError::Tls)?;
        }
        let (components, client) = (client(wider)?, client(self.roots()?)?);
        let verifier = Arc::new(verifier::CallerVerifier::new(self.roots()?)?);
        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(IdentityError::Tls)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)
            .map_err(IdentityError::Tls)?;
        server.send_tls13_tickets = 1;
        Ok(Tls { client, server: Arc::new(server), components })
    }

    /// What a node that has no certificate yet trusts in TLS.
    fn stranger(&self) -> Result<Arc<ClientConfig>, IdentityError> {
        Ok(Arc::new(client_builder(self.roots()?)?.with_no_client_auth()))
    }

    fn roots(&self) -> Result<RootCertStore, IdentityError> {
        let mut roots = RootCertStore::empty();
        for authority in &self.authorities {
            roots.add(authority.clone()).map_err(IdentityError::Tls)?;
        }
        Ok(roots)
    }

    /// Checks that a manifest was signed for this cluster and is what it says outside; not that it is for this node, nor
    /// that this agent understands all of it.
    pub fn vouch(&self, signed: &SignedManifest) -> Result<ManifestHead, ManifestError> {
        let signature = STANDARD.decode(&signed.signature).map_err(|_| ManifestError::Signature)?;
        let input = signing_input("manifest", signed.manifest.as_bytes());
        let by = |key: &[u8; 32]| UnparsedPublicKey::new(&ED25519, key).verify(&input, &signature).is_ok();
        if !self.verify_keys.iter().any(by) {
            return Err(ManifestError::Signature);
        }
        let head = signed.head()?;
        if head.cluster != self.cluster {
            return Err(ManifestError::OtherCluster(head.cluster));
        }
        Ok(head)
    }

    /// The manifest, whole: checked as by [`Self::vouch`], and understood to its last field.
    pub fn verify(&self, signed: &SignedManifest) -> Result<Manifest, ManifestError> {
        let head = self.vouch(signed)?;
        if head.format_version != MANIFEST_FORMAT {
            return Err(ManifestError::Format { found: head.format_version });
        }
        serde_json::from_str(&signed.manifest).map_err(ManifestError::Form)
    }
}

fn read_boot(root: &Path) -> Result<BootConfig, IdentityError> {
    let path = Paths::new(root).boot();
    let text = fs::read(&path).map_err(FileError::of("read", &path))?;
    serde_json::from_slice(&text).map_err(|source| IdentityError::Boot { path, source })
}

fn certificates(what: &'static str, all: &[String]) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let all = all.iter().map(|pem| CertificateDer::from_pem_slice(pem.as_bytes()));
    all.collect::<Result<_, _>>().map_err(|source| IdentityError::Pem { what, source })
}

fn client_builder(
    roots: RootCertStore,
) -> Result<rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert>, IdentityError> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    Ok(builder.map_err(IdentityError::Tls)?.with_root_certificates(roots))
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
