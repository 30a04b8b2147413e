//! The key that encrypts a keyring and the backup keys, and its protection with a passphrase.

#![expect(
    deprecated,
    reason = "age 1.1, which Debian ships, cannot read the post-quantum successor of X25519"
)]

use std::path::Path;

use age::secrecy::{ExposeSecret as _, SecretString};
use age::{DecryptError, scrypt, x25519};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use zeroize::Zeroizing;

use super::KeyringError;

/// The scrypt cost as log2(N). 17 takes 128 MiB and is OWASP's recommendation.
const WORK_FACTOR: u8 = if cfg!(test) { 10 } else { 17 };

/// The highest accepted scrypt cost as log2(N), so that a hostile file cannot take more than 1 GiB.
const MAX_WORK_FACTOR: u8 = 20;

/// The secret key that encrypts a keyring and the backup keys.
#[derive(Clone)]
pub(crate) struct EncryptionKey {
    pub(super) identity: x25519::Identity,
    /// The identity encrypted to the passphrase, in base64. `None` for a key from a key file.
    pub(super) wrapped: Option<String>,
}

impl EncryptionKey {
    pub(super) fn generate() -> Self {
        Self { identity: x25519::Identity::generate(), wrapped: None }
    }

    /// Parses an `AGE-SECRET-KEY-1...` line.
    pub(super) fn parse(line: &str) -> Option<Self> {
        Some(Self { identity: line.parse().ok()?, wrapped: None })
    }

    /// The key as a line of an age identity file.
    pub(super) fn line(&self) -> Zeroizing<String> {
        Zeroizing::new([self.identity.to_string().expose_secret(), "\n"].concat())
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
