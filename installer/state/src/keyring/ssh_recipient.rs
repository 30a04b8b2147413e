//! age's recipient types `ssh-ed25519` and `ssh-rsa`, which encrypt a file key to an SSH key.
//!
//! The format is defined by <https://github.com/FiloSottile/age/tree/main/agessh>, and the tests compare with the `age` program.

use std::collections::HashSet;
use std::io;

use age::secrecy::ExposeSecret as _;
use age::{DecryptError, EncryptError};
use age_core::format::{FILE_KEY_BYTES, FileKey, Stanza};
use age_core::primitives::{aead_decrypt, aead_encrypt, hkdf};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use curve25519_dalek::MontgomeryPoint;
use curve25519_dalek::edwards::CompressedEdwardsY;
use ring::digest::{SHA256, SHA512, digest};
use rsa::Oaep;
use rsa::sha2::Sha256;
use russh::keys::ssh_key::private::KeypairData;
use russh::keys::ssh_key::public::KeyData;
use russh::keys::{PrivateKey, PublicKey};
use zeroize::Zeroizing;

const ED25519_LABEL: &[u8] = b"age-encryption.org/v1/ssh-ed25519";
const RSA_LABEL: &[u8] = b"age-encryption.org/v1/ssh-rsa";
const MIN_RSA_BITS: u32 = 2048;

/// An SSH public key to which age can encrypt.
pub(super) struct SshRecipient {
    /// The key in the wire format of SSH.
    encoded: Vec<u8>,
    key: RecipientKey,
}

enum RecipientKey {
    /// An Ed25519 key, converted to X25519.
    Ed25519(MontgomeryPoint),
    Rsa(rsa::PublicKey),
}

impl SshRecipient {
    /// Fails with the reason why age cannot use the key.
    pub(super) fn new(public: &PublicKey) -> Result<Self, &'static str> {
        let key = match public.key_data() {
            KeyData::Ed25519(key) => {
                let point = CompressedEdwardsY(key.0).decompress().filter(|point| !point.is_small_order());
                RecipientKey::Ed25519(point.ok_or("it is not a valid Ed25519 key")?.to_montgomery())
            }
            KeyData::Rsa(key) if key.key_size() < MIN_RSA_BITS => return Err("it has fewer than 2048 bits"),
            KeyData::Rsa(key) => RecipientKey::Rsa(key.try_into().map_err(|_| "it is not a valid RSA key")?),
            _ => return Err("age supports only the SSH key types `ssh-ed25519` and `ssh-rsa`"),
        };
        Ok(Self { encoded: public.to_bytes().map_err(|_| "it cannot be encoded")?, key })
    }

    fn tag(&self) -> &'static str {
        match self.key {
            RecipientKey::Ed25519(_) => "ssh-ed25519",
            RecipientKey::Rsa(_) => "ssh-rsa",
        }
    }

    /// The first argument of this key's stanzas.
    fn fingerprint(&self) -> String {
        STANDARD_NO_PAD.encode(&digest(&SHA256, &self.encoded).as_ref()[..4])
    }

    /// The key that encrypts the file key. `shared` is the result of X25519 with the sender's `ephemeral` key.
    fn wrapping_key(
        &self,
        recipient: MontgomeryPoint,
        ephemeral: MontgomeryPoint,
        shared: MontgomeryPoint,
    ) -> Zeroizing<[u8; 32]> {
        let tweaked = shared.mul_clamped(hkdf(&self.encoded, ED25519_LABEL, &[]));
        let salt = [ephemeral.to_bytes(), recipient.to_bytes()].concat();
        Zeroizing::new(hkdf(&salt, ED25519_LABEL, tweaked.as_bytes()))
    }
}

impl age::Recipient for SshRecipient {
    fn wrap_file_key(&self, file_key: &FileKey) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        let mut args = vec![self.fingerprint()];
        let body = match &self.key {
            RecipientKey::Ed25519(recipient) => {
                let secret = Zeroizing::new(rand::random::<[u8; 32]>());
                let ephemeral = MontgomeryPoint::mul_base_clamped(*secret);
                args.push(STANDARD_NO_PAD.encode(ephemeral.as_bytes()));

                let key = self.wrapping_key(*recipient, ephemeral, recipient.mul_clamped(*secret));
                aead_encrypt(&key, file_key.expose_secret())
            }
            RecipientKey::Rsa(recipient) => recipient
                .encrypt(&mut rand::rng(), rsa_padding(), file_key.expose_secret())
                .map_err(io::Error::other)?,
        };
        Ok((vec![Stanza { tag: self.tag().to_owned(), args, body }], HashSet::new()))
    }
}

/// A decrypted SSH private key.
pub(super) struct SshIdentity {
    recipient: SshRecipient,
    private: PrivateKey,
}

impl SshIdentity {
    pub(super) fn new(private: PrivateKey) -> Option<Self> {
        Some(Self { recipient: SshRecipient::new(private.public_key()).ok()?, private })
    }

    fn file_key(&self, stanza: &Stanza) -> Option<Zeroizing<Vec<u8>>> {
        match (self.private.key_data(), &self.recipient.key) {
            (KeypairData::Ed25519(pair), RecipientKey::Ed25519(recipient)) => {
                let ephemeral = STANDARD_NO_PAD.decode(stanza.args.get(1)?).ok()?;
                let ephemeral = MontgomeryPoint(ephemeral.try_into().ok()?);

                // The scalar of an Ed25519 key is the first half of its seed's hash (RFC 8032, section 5.1.5).
                let hash = digest(&SHA512, pair.private.as_ref());
                let shared = ephemeral.mul_clamped(*hash.as_ref().first_chunk()?);

                let key = self.recipient.wrapping_key(*recipient, ephemeral, shared);
                let file_key = aead_decrypt(&key, FILE_KEY_BYTES, &stanza.body).ok()?;
                Some(file_key.expose_secret().to_vec().into())
            }
            (KeypairData::Rsa(pair), _) => {
                let private = rsa::PrivateKey::try_from(pair).ok()?;
                private.decrypt_blinded(&mut rand::rng(), rsa_padding(), &stanza.body).ok().map(Into::into)
            }
            _ => None,
        }
    }
}

impl age::Identity for SshIdentity {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<FileKey, DecryptError>> {
        if stanza.tag != self.recipient.tag() || stanza.args.first() != Some(&self.recipient.fingerprint()) {
            return None;
        }
        let file_key = self.file_key(stanza)?.as_slice().try_into().ok()?;
        Some(Ok(FileKey::new(Box::new(file_key))))
    }
}

fn rsa_padding() -> Oaep<Sha256> {
    Oaep::new_with_label(RSA_LABEL)
}
