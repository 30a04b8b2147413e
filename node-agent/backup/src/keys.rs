//! The cluster's backup keys. This derives a password from one line of `backup.keys` without Castrum:
//!
//! ```sh
//! printf %s "$LABEL" | openssl dgst -sha256 -hmac "$LINE"
//! ```
//!
//! The label is `snapshot NAME` for the age passphrase of a snapshot, and `restic DIRECTORY` for a repository.
//! A key's identifier is the first 8 digits for the label `id`.

use std::sync::Arc;

use castrum_model::names::hex;
use ring::hmac;
use zeroize::Zeroizing;

use crate::{Error, Result};

/// The length of 32 bytes in base64.
const LINE_CHARS: usize = 44;

/// One key for each of the keyring's seeds. The first one encrypts new backups.
#[derive(Debug, Clone)]
pub struct Keys(Arc<[Key]>);

/// `ring` leaves the secret out of its `Debug` output.
#[derive(Debug)]
pub(crate) struct Key {
    id: String,
    secret: hmac::Key,
}

impl Keys {
    /// Parses one base64 key per line.
    pub fn parse(text: &str) -> Result<Self> {
        let lines: Vec<_> = text.split_whitespace().collect();
        if lines.is_empty() || lines.iter().any(|line| line.len() != LINE_CHARS) {
            return Err(Error::Invalid("the backup keys are not lines of 32 bytes in base64".to_owned()));
        }
        Ok(Self(lines.into_iter().map(Key::new).collect()))
    }

    pub fn active_id(&self) -> String {
        self.0[0].id.clone()
    }

    pub fn contains(&self, id: &str) -> bool {
        self.get(id).is_ok()
    }

    pub(crate) fn get(&self, id: &str) -> Result<&Key> {
        self.0.iter().find(|key| key.id == id).ok_or_else(|| Error::UnknownKey { id: id.to_owned() })
    }
}

impl Key {
    fn new(line: &str) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, line.as_bytes());
        Self { id: hex(&hmac::sign(&secret, b"id").as_ref()[..4]), secret }
    }

    pub(crate) fn derive(&self, label: &str) -> Zeroizing<String> {
        Zeroizing::new(hex(hmac::sign(&self.secret, label.as_bytes()).as_ref()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_equal_those_from_openssl() {
        let keys = Keys::parse(&format!("{}=\n{}=\n", "A".repeat(43), "B".repeat(43))).unwrap();
        assert_eq!(keys.active_id(), "4f882ed4");
        assert_eq!(
            keys.get("4f882ed4").unwrap().derive("restic images").as_str(),
            "2a178ecbbf6714d9ebdbdcaae529ab1e5835c575a0489b090883255d974869a6"
        );
        assert!(Keys::parse("").is_err() && Keys::parse("short").is_err());
    }
}
