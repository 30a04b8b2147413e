//! SSH authentication with in-memory keys, ssh-agent keys and key files, in that order. Passwords are never
//! used.

use std::fmt;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use russh::client::{AuthResult, Handle, Handler};
use russh::keys::agent::AgentIdentity;
use russh::keys::agent::client::AgentClient;
use russh::keys::key::PrivateKeyWithHashAlg;
use russh::keys::{Certificate, HashAlg, PrivateKey, PublicKey};
use russh::{AgentAuthError, Signer};
use tokio::net::UnixStream;

use crate::config::HostSettings;
use crate::error::{SshError, TOO_MANY_IDENTITIES, fingerprint};
use crate::host_key::is_supported;

/// The identities that are offered to a host.
#[derive(Clone, Default)]
pub struct Auth {
    keys: Vec<Arc<PrivateKey>>,
    agent: Option<PathBuf>,
    files: Vec<PathBuf>,
    /// User certificates, in addition to the `-cert.pub` file beside each key file.
    certificates: Vec<PathBuf>,
    /// Whether `files` was set explicitly, instead of holding OpenSSH's default key files.
    files_are_explicit: bool,
    /// Whether ssh-agent keys are offered only if they match one of `files` (OpenSSH's `IdentitiesOnly`).
    only_listed: bool,
    /// The key file that replaces `files` for the destination, but not for its jump hosts.
    destination_key: Option<PathBuf>,
}

impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auth")
            .field("keys", &self.keys.iter().map(|key| fingerprint(key.public_key())).collect::<Vec<_>>())
            .field("agent", &self.agent)
            .field("files", &self.files)
            .field("only_listed", &self.only_listed)
            .finish_non_exhaustive()
    }
}

impl Auth {
    /// Uses the ssh-agent on `socket`, if given, and OpenSSH's default key files in `home/.ssh`.
    pub(crate) fn for_user(home: &Path, socket: Option<PathBuf>) -> Self {
        let files = ["id_ed25519", "id_ecdsa", "id_rsa"].map(|name| home.join(".ssh").join(name));
        Self { agent: socket, files: files.to_vec(), ..Self::default() }
    }

    /// Uses the ssh-agent and the default key files of the current user (`HOME`, `SSH_AUTH_SOCK`).
    pub fn from_environment() -> Self {
        let home = std::env::home_dir().unwrap_or_default();
        Self::for_user(&home, std::env::var_os("SSH_AUTH_SOCK").map(PathBuf::from))
    }

    /// Adds an in-memory key. Such keys are offered in the order added, before ssh-agent keys and key files.
    #[must_use]
    pub fn with_key(mut self, key: PrivateKey) -> Self {
        self.keys.push(Arc::new(key));
        self
    }

    #[must_use]
    pub fn with_agent(mut self, socket: impl Into<PathBuf>) -> Self {
        self.agent = Some(socket.into());
        self
    }

    /// Replaces the list of key files. In-memory keys and ssh-agent keys are still offered.
    #[must_use]
    pub fn with_files(mut self, files: impl IntoIterator<Item = PathBuf>) -> Self {
        self.files = files.into_iter().collect();
        self.files_are_explicit = true;
        self
    }

    /// Like `ssh -i FILE -o IdentitiesOnly=yes`, which does not affect jump hosts. Applies to routes from a `ClientConfig`.
    #[must_use]
    pub fn with_destination_key(mut self, file: PathBuf) -> Self {
        self.destination_key = Some(file);
        self
    }

    /// Applies a host's SSH settings. Its key files are appended to explicit ones, but replace the defaults.
    pub(crate) fn with_settings(mut self, settings: &HostSettings) -> Self {
        if let Some(file) = self.destination_key.take() {
            self = self.with_files([file]).only_listed();
        }
        if !settings.identity_files.is_empty() {
            let explicit = if self.files_are_explicit { self.files.clone() } else { Vec::new() };
            self = self.with_files([explicit, settings.identity_files.clone()].concat());
        }
        self.certificates.clone_from(&settings.certificate_files);
        self.only_listed |= settings.identities_only;
        self.agent = settings.identity_agent.clone().unwrap_or(self.agent);
        self
    }

    /// Skips ssh-agent keys that match none of the key files (OpenSSH's `IdentitiesOnly`).
    #[must_use]
    pub fn only_listed(mut self) -> Self {
        self.only_listed = true;
        self
    }

    /// Text that differs if other identities are offered, also after a key file has been replaced.
    pub(crate) fn key(&self) -> String {
        let files = self.files.iter().chain(&self.certificates);
        let modified: Vec<_> =
            files.map(|file| file.metadata().and_then(|file| file.modified()).ok()).collect();
        format!("{self:?} {modified:?}")
    }

    /// The identities for jump hosts. Excludes in-memory keys, which are only for the destination.
    pub(crate) fn for_jump_host(&self) -> Self {
        Self { keys: Vec::new(), destination_key: None, ..self.clone() }
    }
}

/// Authenticates `user` with the first identity that the server accepts.
pub(crate) async fn authenticate(
    handle: &mut Handle<impl Handler>,
    address: &str,
    user: &str,
    auth: &Auth,
) -> Result<(), SshError> {
    let mut login = Login { handle, user, tried: Vec::new(), ended: false };
    for key in &auth.keys {
        if login.offer_key(&format!("key {}", fingerprint(key.public_key())), key, None).await {
            return Ok(());
        }
    }
    if login.offer_agent_keys_and_files(auth).await {
        return Ok(());
    }
    let mut tried = login.tried;
    if tried.is_empty() {
        tried.push("no identity is available".to_owned());
    }
    Err(SshError::AuthRefused { address: address.to_owned(), user: user.to_owned(), tried })
}

/// The usable content of a key file.
enum FileKey {
    Usable(Arc<PrivateKey>),
    /// Only the public key is usable, for the given reason. ssh-agent may hold the private key.
    PublicOnly(PublicKey, String),
}

impl FileKey {
    fn public(&self) -> &PublicKey {
        match self {
            Self::Usable(key) => key.public_key(),
            Self::PublicOnly(key, _) => key,
        }
    }
}

/// Signs with one identity of ssh-agent, which refuses to sign for a certificate that it does not hold.
struct AgentSigner<'a> {
    client: &'a mut AgentClient<UnixStream>,
    held: &'a AgentIdentity,
}

impl Signer for AgentSigner<'_> {
    type Error = AgentAuthError;

    async fn auth_sign(
        &mut self,
        _: &AgentIdentity,
        hash: Option<HashAlg>,
        data: Vec<u8>,
    ) -> Result<Vec<u8>, Self::Error> {
        Ok(self.client.sign_request(self.held, hash, data).await?)
    }
}

/// One login, over all identities. Each `offer_` method returns whether the server accepted the login.
struct Login<'a, H: Handler> {
    handle: &'a mut Handle<H>,
    user: &'a str,
    /// Each identity that failed, with the reason.
    tried: Vec<String>,
    /// The server has ended authentication, so no more identities are offered.
    ended: bool,
}

impl<H: Handler> Login<'_, H> {
    /// Reads the key files, and records why any of them cannot be used.
    fn read_key_files<'p>(&mut self, auth: &'p Auth) -> Vec<(&'p PathBuf, FileKey)> {
        let mut files = Vec::new();
        for path in &auth.files {
            match read_file(path) {
                Ok(key) => files.push((path, key)),
                Err(_) if !auth.files_are_explicit && !path.exists() => {}
                Err(reason) => self.tried.push(format!("{}: {reason}", path.display())),
            }
        }
        files
    }

    /// Reads the configured certificates, and those beside the key files.
    fn read_certificates(&mut self, auth: &Auth) -> Vec<Certificate> {
        let mut certificates = Vec::new();
        let beside_keys = auth.files.iter().map(|path| with_suffix(path, "-cert.pub"));
        for path in auth.certificates.iter().cloned().chain(beside_keys.filter(|path| path.exists())) {
            match Certificate::read_file(&path) {
                Ok(certificate) => certificates.push(certificate),
                Err(error) => self.tried.push(format!("{}: {error}", path.display())),
            }
        }
        certificates
    }

    /// Offers ssh-agent keys (those of key files first, the rest unless `only_listed`), then key files.
    async fn offer_agent_keys_and_files(&mut self, auth: &Auth) -> bool {
        let files = self.read_key_files(auth);
        let certificates = self.read_certificates(auth);
        let certificates_of = |key: &PublicKey| -> Vec<Certificate> {
            let matching =
                certificates.iter().filter(|certificate| certificate.public_key() == key.key_data());
            matching.cloned().collect()
        };

        let mut agent = None;
        if let Some(socket) = &auth.agent {
            match self.open_agent(socket).await {
                Ok(opened) => agent = Some(opened),
                Err(error) => self.tried.push(format!("agent on {}: {error}", socket.display())),
            }
        }

        let file_position = |id: &AgentIdentity| {
            files.iter().position(|(_, file)| file.public().key_data() == id.public_key().key_data())
        };
        if let Some((client, identities)) = &mut agent {
            identities.retain(|id| !auth.only_listed || file_position(id).is_some());
            identities.sort_by_key(|id| file_position(id).unwrap_or(usize::MAX));
            for identity in &*identities {
                if self.offer_agent(client, identity, identity).await {
                    return true;
                }
                let AgentIdentity::PublicKey { key, .. } = identity else { continue };
                for certificate in certificates_of(key) {
                    let offered = AgentIdentity::Certificate { certificate, comment: String::new() };
                    if self.offer_agent(client, identity, &offered).await {
                        return true;
                    }
                }
            }
        }

        let in_agent = |key: &PublicKey| {
            agent.iter().flat_map(|(_, ids)| ids).any(|id| id.public_key().key_data() == key.key_data())
        };
        for (path, file) in files.iter().filter(|(_, file)| !in_agent(file.public())) {
            let name = path.display().to_string();
            match file {
                FileKey::Usable(key) => {
                    if self.offer_key(&name, key, None).await {
                        return true;
                    }
                    for certificate in certificates_of(key.public_key()) {
                        if self.offer_key(&format!("the certificate of {name}"), key, Some(certificate)).await
                        {
                            return true;
                        }
                    }
                }
                FileKey::PublicOnly(_, reason) => self.tried.push(format!("{name}: {reason}")),
            }
        }
        false
    }

    /// Offers `key` itself, or else a `certificate` for it.
    async fn offer_key(
        &mut self,
        name: &str,
        key: &Arc<PrivateKey>,
        certificate: Option<Certificate>,
    ) -> bool {
        if self.ended {
            return false;
        }
        let hash = self.signature_hash(key.public_key()).await;
        let key = PrivateKeyWithHashAlg::new(Arc::clone(key), hash);
        let result = match certificate {
            None => self.handle.authenticate_publickey(self.user, key).await,
            Some(certificate) => self.handle.authenticate_openssh_cert(self.user, key, certificate).await,
        };
        self.record_result(name, result.map_err(|error| error.to_string()))
    }

    /// The hash for an RSA signature: SHA-512, unless the server announces only SHA-256 (RFC 8332).
    async fn signature_hash(&mut self, key: &PublicKey) -> Option<HashAlg> {
        if !key.algorithm().is_rsa() {
            return None;
        }
        let announced = self.handle.best_supported_rsa_hash().await.ok().flatten().flatten();
        Some(announced.unwrap_or(HashAlg::Sha512))
    }

    /// Offers `identity`, which is ssh-agent's identity `held` or a certificate for it.
    async fn offer_agent(
        &mut self,
        client: &mut AgentClient<UnixStream>,
        held: &AgentIdentity,
        identity: &AgentIdentity,
    ) -> bool {
        if self.ended {
            return false;
        }
        let agent = &mut AgentSigner { client, held };
        let public = identity.public_key().into_owned();
        let hash = self.signature_hash(&public).await;
        let result = match identity {
            AgentIdentity::PublicKey { key, .. } => {
                self.handle.authenticate_publickey_with(self.user, key.clone(), hash, agent).await
            }
            AgentIdentity::Certificate { certificate, .. } => {
                self.handle.authenticate_certificate_with(self.user, certificate.clone(), hash, agent).await
            }
        };
        let name = format!("{} in ssh-agent", fingerprint(&public));
        self.record_result(&name, result.map_err(|error| error.to_string()))
    }

    fn record_result(&mut self, name: &str, result: Result<AuthResult, String>) -> bool {
        let reason = match result {
            Ok(AuthResult::Success) => return true,
            Ok(AuthResult::Failure { partial_success: true, remaining_methods }) => {
                self.ended = true;
                format!("accepted, but the server requires further authentication: {remaining_methods:?}")
            }
            Ok(AuthResult::Failure { .. }) if self.handle.is_closed() => {
                self.ended = true;
                TOO_MANY_IDENTITIES.to_owned()
            }
            Ok(AuthResult::Failure { .. }) => "refused".to_owned(),
            Err(error) => error,
        };
        self.tried.push(format!("{name}: {reason}"));
        false
    }

    async fn open_agent(
        &mut self,
        socket: &Path,
    ) -> Result<(AgentClient<UnixStream>, Vec<AgentIdentity>), russh::keys::Error> {
        let mut agent = AgentClient::connect_uds(socket).await?;
        if let Some(binding) = self.handle.agent_session_binding() {
            // Ignore a rejection: ssh-agent before OpenSSH 8.9 has no destination-constrained keys to bind.
            let _ = agent.bind_session(binding, false).await;
        }
        let identities = agent.request_identities().await?;
        Ok((agent, identities))
    }
}

/// Reads a key file. If it holds no usable private key, its public key can still select a key in ssh-agent.
fn read_file(path: &Path) -> Result<FileKey, String> {
    let read_public = |path: &Path| PublicKey::read_openssh_file(path).ok();
    if let Some(public) = read_public(path) {
        return Ok(FileKey::PublicOnly(public, "not in ssh-agent".to_owned()));
    }
    let (public, reason) = match read_private(path) {
        Ok(key) if key.is_encrypted() => (key.public_key().clone(), "encrypted".to_owned()),
        Ok(key) if is_supported(key.public_key()) => return Ok(FileKey::Usable(Arc::new(key))),
        Ok(key) => (key.public_key().clone(), format!("a key of type {}", key.algorithm())),
        Err(reason) => match read_public(&with_suffix(path, ".pub")) {
            Some(public) => (public, reason),
            None => return Err(reason),
        },
    };
    Ok(FileKey::PublicOnly(public, format!("{reason}, and not in ssh-agent")))
}

/// Reads a key in the OpenSSH, PKCS#1, PKCS#8 or SEC1 format. Fails if other users have access to the file.
fn read_private(path: &Path) -> Result<PrivateKey, String> {
    let text = castrum_input::limits::KEY.read_text(path).map_err(|error| error.to_string())?;
    let mode = std::fs::metadata(path).map_err(|error| error.to_string())?.permissions().mode();
    if mode & 0o077 != 0 {
        return Err(format!("others may read it (mode {:o})", mode & 0o777));
    }
    PrivateKey::from_openssh(&text)
        .or_else(|_| russh::keys::decode_secret_key(&text, None))
        .map_err(|error| format!("encrypted or in an unsupported format ({error})"))
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
