//! The people to whose public keys a keyring is encrypted.

#![expect(
    deprecated,
    reason = "age 1.1, which Debian ships, cannot read the post-quantum successor of X25519"
)]

use std::collections::BTreeMap;
use std::io::{self, Write as _};

use age::ssh::ParseRecipientKeyError;
use age::{Encryptor, ssh, x25519};
use russh::keys::{Algorithm, HashAlg, PublicKey};
use serde::{Deserialize, Serialize};

/// The administrators' public keys, by name. Empty for a keyring with a passphrase or a key file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Administrators(BTreeMap<String, AdministratorKey>);

/// An age public key, or an SSH public key without its comment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdministratorKey(String);

/// An entry of the blueprint's `administrators` that cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the key of the administrator `{name}` cannot be used: {cause}")]
pub struct InvalidAdministrator {
    pub name: String,
    cause: String,
}

impl Administrators {
    /// Parses the blueprint's list, and reports every entry that is invalid or repeats a key.
    pub fn parse(listed: &BTreeMap<String, String>) -> Result<Self, Vec<InvalidAdministrator>> {
        let mut administrators = Self::default();
        let mut invalid = Vec::new();
        for (name, text) in listed {
            let parsed = AdministratorKey::parse(text).map_err(str::to_owned).and_then(|key| {
                administrators
                    .name_of(&key)
                    .map_or(Ok(key), |other| Err(format!("`{other}` has the same key")))
            });
            match parsed {
                Ok(key) => drop(administrators.0.insert(name.clone(), key)),
                Err(cause) => invalid.push(InvalidAdministrator { name: name.clone(), cause }),
            }
        }
        if invalid.is_empty() { Ok(administrators) } else { Err(invalid) }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &AdministratorKey)> {
        self.0.iter().map(|(name, key)| (name.as_str(), key))
    }

    pub fn name_of(&self, key: &AdministratorKey) -> Option<&str> {
        self.iter().find(|(_, listed)| *listed == key).map(|(name, _)| name)
    }

    /// The entries whose key is not in `next`. A renamed entry stays, and one with another key does not.
    #[must_use]
    pub fn removed_in(&self, next: &Self) -> Self {
        let mut removed = self.clone();
        removed.0.retain(|_, key| next.name_of(key).is_none());
        removed
    }

    /// The names, separated by commas.
    pub fn names(&self) -> String {
        self.0.keys().cloned().collect::<Vec<_>>().join(", ")
    }

    /// Returns an age file that each administrator can decrypt.
    pub(super) fn encrypt(&self, plaintext: &[u8]) -> io::Result<Vec<u8>> {
        let recipients: Result<Vec<_>, _> = self.0.values().map(AdministratorKey::recipient).collect();
        let recipients = recipients.map_err(io::Error::other)?;
        let encryptor = Encryptor::with_recipients(recipients.iter().map(|recipient| &**recipient));

        let mut writer = encryptor.map_err(io::Error::other)?.wrap_output(Vec::new())?;
        writer.write_all(plaintext)?;
        writer.finish()
    }
}

impl AdministratorKey {
    /// Fails with the reason why age cannot encrypt to the key.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        let key = Self(text.split(' ').take(2).collect::<Vec<_>>().join(" "));
        key.recipient().map(|_| key)
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The whole age key, or the fingerprint that `ssh-keygen -l` shows.
    pub fn fingerprint(&self) -> String {
        PublicKey::from_openssh(&self.0)
            .map_or_else(|_| self.0.clone(), |key| key.fingerprint(HashAlg::Sha256).to_string())
    }

    fn recipient(&self) -> Result<Box<dyn age::Recipient>, &'static str> {
        if self.0.starts_with("age1") {
            let recipient = self.0.parse::<x25519::Recipient>();
            return Ok(Box::new(recipient.map_err(|_| "it has a typo, or is not an X25519 key of age")?));
        }
        let public = PublicKey::from_openssh(&self.0).map_err(|_| "it is incomplete, or has a typo")?;
        match (self.0.parse::<ssh::Recipient>(), public.algorithm()) {
            // `age` accepts a point of small order, although anyone could decrypt a file for it.
            (Ok(ssh::Recipient::SshEd25519(_, point)), _) if point.is_small_order() => {
                Err("it is not a valid Ed25519 key")
            }
            (Ok(recipient), _) => Ok(Box::new(recipient)),
            (Err(ParseRecipientKeyError::RsaModulusTooSmall), _) => Err("it has fewer than 2048 bits"),
            (Err(_), Algorithm::Ed25519) => Err("it is not a valid Ed25519 key"),
            (Err(_), Algorithm::Rsa { .. }) => Err("it is not a valid RSA key"),
            (Err(_), _) => Err("age supports only the SSH key types `ssh-ed25519` and `ssh-rsa`"),
        }
    }
}
