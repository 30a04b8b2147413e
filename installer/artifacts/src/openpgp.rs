//! Verifies the cleartext signatures of PGP (RFC 9580, section 7).
//!
//! The caller names each key that it trusts, so certifications, expiry dates and revocations play no part.

use pgp::composed::{CleartextSignedMessage, Deserializable as _, SignedPublicKey};
use pgp::types::VerifyingKey;

const ARMOR_START: &str = "-----BEGIN PGP PUBLIC KEY BLOCK-----";
const ARMOR_END: &str = "-----END PGP PUBLIC KEY BLOCK-----";

/// A text with its signatures.
pub(crate) struct SignedText(CleartextSignedMessage);

impl SignedText {
    /// `None` if `armored` is not signed, or has anything outside the signed part.
    pub(crate) fn parse(armored: &str) -> Option<Self> {
        let (message, _) = CleartextSignedMessage::from_string(armored.trim_end()).ok()?;
        Some(Self(message))
    }

    /// Returns the text if a key or subkey of `keyring` has signed it, and that key's fingerprint `is_trusted`. One good
    /// signature is enough, because Debian also signs with keys that are newer than this program.
    pub(crate) fn verify(
        &self,
        keyring: &[SignedPublicKey],
        is_trusted: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let is_signed = keyring.iter().any(|key| {
            let mut subkeys = key.public_subkeys.iter();
            self.is_signed_by(key, &is_trusted)
                || subkeys.any(|subkey| self.is_signed_by(subkey, &is_trusted))
        });
        is_signed.then(|| self.0.signed_text())
    }

    fn is_signed_by(&self, key: &impl VerifyingKey, is_trusted: &impl Fn(&str) -> bool) -> bool {
        is_trusted(&key.fingerprint().to_string().to_uppercase()) && self.0.verify(key).is_ok()
    }
}

/// The readable keys in the output of `gpg --export`.
pub(crate) fn binary_keyring(bytes: &[u8]) -> Vec<SignedPublicKey> {
    SignedPublicKey::from_bytes_many(bytes).into_iter().flatten().flatten().collect()
}

/// The readable keys of a text that has an armored block for each.
pub(crate) fn armored_keyring(text: &str) -> Vec<SignedPublicKey> {
    let blocks = text.split_inclusive(ARMOR_END).filter_map(|part| Some(&part[part.find(ARMOR_START)?..]));
    blocks.filter_map(|block| SignedPublicKey::from_string(block).ok()).map(|(key, _)| key).collect()
}
