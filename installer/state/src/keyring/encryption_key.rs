//! The key that encrypts a keyring and the backup keys, and its protection with a passphrase or with the
//! administrators' keys.

#![expect(
    deprecated,
    reason = "age 1.1, which Debian ships, cannot read the post-quantum successor of X25519"
)]

use std::io;
use std::path::Path;

use age::secrecy::{ExposeSecret as _, SecretString};
use age::{DecryptError, scrypt, x25519};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use zeroize::Zeroizing;

use super::KeyringError;
use super::administrators::Administrators;

/// The scrypt cost as log2(N). 17 takes 128 MiB and is OWASP's recommendation.
const WORK_FACTOR: u8 = if cfg!(test) { 10 } else { 17 };

/// The highest accepted scrypt cost as log2(N), so that a hostile file cannot take more than 1 GiB.
const MAX_WORK_FACTOR: u8 = 20;

/// The secret key that encrypts a keyring and the backup keys.
#[derive(Clone)]
pub(crate) struct EncryptionKey {
    pub(super) identity: x25519::Identity,
    /// The identity encrypted to the passphrase or to the administrators, in base64. `None` for a key from a key file.
    pub(super) wrapped: Option<String>,
    pub(super) administrators: Administrators,
    /// The identities from before each removal of an administrator, newest first. They are wrapped along with `identity`,
    /// and prove to an outdated lock file that an administrator has made this key.
    former: Vec<x25519::Identity>,
}

impl EncryptionKey {
    fn new(identity: x25519::Identity) -> Self {
        Self { identity, wrapped: None, administrators: Administrators::default(), former: Vec::new() }
    }

    pub(super) fn generate() -> Self {
        Self::new(x25519::Identity::generate())
    }

    /// Parses an `AGE-SECRET-KEY-1...` line.
    pub(super) fn parse(line: &str) -> Option<Self> {
        line.parse().ok().map(Self::new)
    }

    /// The key as a line of an age identity file.
    pub(super) fn line(&self) -> Zeroizing<String> {
        Zeroizing::new([self.identity.to_string().expose_secret(), "\n"].concat())
    }

    /// The public key, as `age1...`.
    pub(super) fn public_key(&self) -> String {
        self.identity.to_public().to_string()
    }

    /// Generates the key that replaces this one.
    pub(super) fn successor(self) -> Self {
        // A key file may hold a user's personal key, which the administrators must not get.
        if self.administrators.is_empty() {
            return Self::generate();
        }
        Self { former: [vec![self.identity], self.former].concat(), ..Self::generate() }
    }

    /// Fails unless this is the key that the lock file pins, or a successor of it. `path` names the file in errors.
    pub(super) fn verify_pin(&self, pinned: &str, path: &Path) -> Result<(), KeyringError> {
        if self.identities().any(|identity| identity.to_public().to_string() == pinned) {
            return Ok(());
        }
        Err(KeyringError::NotPinned { path: path.to_owned(), found: self.public_key() })
    }

    fn identities(&self) -> impl Iterator<Item = &x25519::Identity> {
        std::iter::once(&self.identity).chain(&self.former)
    }

    /// Adds a copy of the key that is encrypted to `administrators`.
    pub(super) fn wrap_for(self, administrators: &Administrators) -> io::Result<Self> {
        let secrets: Vec<_> = self.identities().map(x25519::Identity::to_string).collect();
        let lines: Vec<_> = secrets.iter().flat_map(|secret| [secret.expose_secret(), "\n"]).collect();
        let wrapped = administrators.encrypt(Zeroizing::new(lines.concat()).as_bytes())?;
        Ok(Self { wrapped: Some(STANDARD.encode(wrapped)), administrators: administrators.clone(), ..self })
    }

    /// The inverse of [`Self::wrap_for`]. `lines` is the decrypted content of `wrapped`.
    pub(super) fn from_lines(lines: &str, administrators: &Administrators, wrapped: &str) -> Option<Self> {
        let mut identities = lines.lines().map(|line| line.parse().ok());
        Some(Self {
            identity: identities.next()??,
            former: identities.collect::<Option<_>>()?,
            wrapped: Some(wrapped.to_owned()),
            administrators: administrators.clone(),
        })
    }

    /// Generates a key, along with a copy of it that is encrypted to `passphrase`. Runs scrypt.
    pub(super) fn generate_wrapped(passphrase: &SecretString) -> Self {
        let key = Self::generate();
        let mut recipient = scrypt::Recipient::new(passphrase.clone());
        recipient.set_work_factor(WORK_FACTOR);
        let wrapped = age::encrypt(&recipient, key.line().as_bytes()).expect("writing to memory cannot fail");
        Self { wrapped: Some(STANDARD.encode(wrapped)), ..key }
    }

    /// Decrypts the `castrum-identity` stanza of the file at `path`. Runs scrypt.
    pub(super) fn from_wrapped(
        wrapped: &str,
        passphrase: &SecretString,
        path: &Path,
    ) -> Result<Self, KeyringError> {
        let altered = || KeyringError::Altered { path: path.to_owned() };
        let mut identity = scrypt::Identity::new(passphrase.clone());
        identity.set_max_work_factor(MAX_WORK_FACTOR);
        let line = match age::decrypt(&identity, &STANDARD.decode(wrapped).map_err(|_| altered())?) {
            Ok(line) => Zeroizing::new(line),
            Err(DecryptError::DecryptionFailed) => {
                return Err(KeyringError::WrongPassphrase { path: path.to_owned() });
            }
            Err(_) => return Err(altered()),
        };
        let key = str::from_utf8(line.trim_ascii_end()).ok().and_then(Self::parse).ok_or_else(altered)?;
        Ok(Self { wrapped: Some(wrapped.to_owned()), ..key })
    }
}
