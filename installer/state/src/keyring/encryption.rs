//! The [age](https://age-encryption.org/v1) file format, as the keyring and the backup keys use it.
//!
//! Both are ordinary age files, encrypted to one X25519 identity. With a key file, that identity is a line of the file:
//!
//! ```sh
//! age -d -i ~/.config/castrum/keys/CLUSTER_ID FILE > plaintext
//! ```
//!
//! With a passphrase, the identity is random and every file carries a copy of it that is encrypted to the passphrase (scrypt).
//! `apply` rewrites the keyring for each node that joins; this way it runs scrypt once and not for every write.
//!
//! ```sh
//! grep -a -m1 '^-> castrum-identity ' FILE | cut -d' ' -f3 | base64 -d > identity.age
//! age -d -i identity.age FILE > plaintext    # asks for the passphrase
//! ```
//!
//! With administrators, that copy is encrypted to their public keys instead:
//!
//! ```sh
//! grep -a -m1 '^-> castrum-identity ' FILE | cut -d' ' -f3 | base64 -d | age -d -i ~/.ssh/id_ed25519 | age -d -i - FILE > plaintext
//! ```
//!
//! Castrum adds these stanzas to the age header. `age` ignores them, but its header MAC binds them to the content.
//!
//! ```text
//! -> castrum-keyring VERSION BASE64    clear-text metadata in JSON; `castrum-backup-keys` for the backup keys
//! -> castrum-identity BASE64           the identity as an age file encrypted to the passphrase or to the administrators
//! -> castrum-administrators BASE64     their names and public keys in JSON
//! -> castrum-mac                       HMAC-SHA256 of the age file key, keyed with the secret identity
//! ```
//!
//! Anyone who knows the public key can write a valid age file. `castrum-mac` proves that the writer had the secret key.
//! Anyone can also encrypt an identity of their own to the administrators, so the lock file pins its public key.

use std::cell::Cell;
use std::collections::HashSet;
use std::io::{self, BufRead, Chain, Cursor, Read as _, Write};
use std::iter;
use std::path::{Path, PathBuf};

use age::secrecy::ExposeSecret as _;
use age::stream::{StreamReader, StreamWriter};
use age::{DecryptError, Decryptor, EncryptError, Encryptor};
use age_core::format::{FileKey, Stanza};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::administrators::Administrators;
use super::encryption_key::EncryptionKey;
use super::personal_keys::PersonalKeys;
use super::{KeyringError, Unlock};

const AGE_MAGIC: &[u8] = b"age-encryption.org/v1\n";
const FORMAT_VERSION: u64 = 2;
const IDENTITY_TAG: &str = "castrum-identity";
const ADMINISTRATORS_TAG: &str = "castrum-administrators";
const MAC_TAG: &str = "castrum-mac";

/// Limits on the header of a hostile file.
const MAX_HEADER_BYTES: u64 = 1 << 20;
const MAX_HEADER_LINES: usize = 32;

/// The kind of an encrypted file. One kind is never accepted as the other.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FileKind {
    Keyring,
    BackupKeys,
}

impl FileKind {
    fn tag(self) -> &'static str {
        match self {
            Self::Keyring => "castrum-keyring",
            Self::BackupKeys => "castrum-backup-keys",
        }
    }
}

impl EncryptionKey {
    /// Starts an encrypted file with clear-text `metadata`. The file is incomplete until the caller calls `finish`.
    pub(crate) fn encrypt<W: Write>(
        &self,
        kind: FileKind,
        metadata: &impl Serialize,
        output: W,
    ) -> io::Result<StreamWriter<W>> {
        let metadata = STANDARD.encode(serde_json::to_vec(metadata)?);
        let recipient = Signer { key: self, kind, metadata };
        let encryptor = Encryptor::with_recipients(iter::once(&recipient as &dyn age::Recipient));
        encryptor.map_err(io::Error::other)?.wrap_output(output)
    }

    fn mac_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.identity.to_string().expose_secret().as_bytes())
    }
}

/// An X25519 recipient that adds Castrum's stanzas to the header.
struct Signer<'a> {
    key: &'a EncryptionKey,
    kind: FileKind,
    metadata: String,
}

impl age::Recipient for Signer<'_> {
    fn wrap_file_key(&self, file_key: &FileKey) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        let stanza = |tag: &str, args, body| Stanza { tag: tag.to_owned(), args, body };
        let (mut stanzas, labels) = self.key.identity.to_public().wrap_file_key(file_key)?;
        let metadata = vec![FORMAT_VERSION.to_string(), self.metadata.clone()];
        stanzas.push(stanza(self.kind.tag(), metadata, Vec::new()));
        stanzas
            .extend(self.key.wrapped.clone().map(|wrapped| stanza(IDENTITY_TAG, vec![wrapped], Vec::new())));
        if !self.key.administrators.is_empty() {
            let json = serde_json::to_vec(&self.key.administrators).map_err(io::Error::from)?;
            stanzas.push(stanza(ADMINISTRATORS_TAG, vec![STANDARD.encode(json)], Vec::new()));
        }

        let mac = hmac::sign(&self.key.mac_key(), file_key.expose_secret());
        stanzas.push(stanza(MAC_TAG, Vec::new(), mac.as_ref().to_vec()));
        Ok((stanzas, labels))
    }
}

/// X25519 identities that accept a file only with a valid `castrum-mac` stanza.
struct Verifier<'a> {
    keys: &'a [EncryptionKey],
    /// The index of the key that the file is encrypted to.
    matched: Cell<usize>,
}

impl age::Identity for Verifier<'_> {
    /// Always declines: the MAC is in a separate stanza, so only `unwrap_stanzas` can check it.
    fn unwrap_stanza(&self, _: &Stanza) -> Option<Result<FileKey, DecryptError>> {
        None
    }

    fn unwrap_stanzas(&self, stanzas: &[Stanza]) -> Option<Result<FileKey, DecryptError>> {
        let mut keys = self.keys.iter().enumerate();
        let (index, file_key) =
            keys.find_map(|(index, key)| Some((index, key.identity.unwrap_stanzas(stanzas)?)))?;
        self.matched.set(index);
        Some(file_key.and_then(|file_key| {
            let mac = stanzas.iter().find(|stanza| stanza.tag == MAC_TAG).ok_or(DecryptError::InvalidMac)?;
            let verified = hmac::verify(&self.keys[index].mac_key(), file_key.expose_secret(), &mac.body);
            verified.map(|()| file_key).map_err(|_| DecryptError::InvalidMac)
        }))
    }
}

/// The decrypted content of a file. Reading fails at the first 64 KiB chunk that was altered, moved or cut off.
pub(crate) type Plaintext<R> = StreamReader<Chain<Cursor<String>, R>>;

/// An encrypted file whose header has been read. Nothing in it is authenticated until [`Self::decrypt`] succeeds.
pub(crate) struct EncryptedFile<R, M> {
    pub(crate) metadata: M,
    path: PathBuf,
    header: String,
    payload: R,
}

impl<R: BufRead, M: DeserializeOwned> EncryptedFile<R, M> {
    /// Reads the header, which needs no key. `path` names the file in errors.
    pub(crate) fn open(kind: FileKind, path: &Path, mut input: R) -> Result<Self, KeyringError> {
        let header = read_header(path, &mut input)?;
        let path = path.to_owned();
        let Some(args) = stanza_args(&header, kind.tag()) else {
            return Err(KeyringError::NotAKeyring { path });
        };
        let (version, metadata) = args.split_once(' ').unwrap_or((args, ""));
        match (version.parse(), decode_json(metadata)) {
            (Ok(FORMAT_VERSION), Some(metadata)) => Ok(Self { metadata, path, header, payload: input }),
            (Ok(found), _) if found > FORMAT_VERSION => {
                Err(KeyringError::NewerFormat { path, found, supported: FORMAT_VERSION })
            }
            _ => Err(KeyringError::Altered { path }),
        }
    }

    pub(super) fn header_len(&self) -> usize {
        self.header.len()
    }

    /// Authenticates the header, and returns the key that the file is encrypted to and a plaintext reader.
    ///
    /// A file for administrators needs one of the `personal` keys. Any other uses only the first of `unlocks` (passphrases or
    /// key files) that provides any key for it. If none does, returns the error of `unlocks[0]`.
    pub(crate) fn decrypt(
        self,
        unlocks: &[Unlock],
        personal: &PersonalKeys,
    ) -> Result<(EncryptionKey, Plaintext<R>), KeyringError> {
        let Self { path, header, payload, .. } = self;
        let altered = || KeyringError::Altered { path: path.clone() };
        let wrapped = stanza_args(&header, IDENTITY_TAG);

        let listed = stanza_args(&header, ADMINISTRATORS_TAG);
        let administrators: Option<Administrators> =
            listed.map(|listed| decode_json(listed).ok_or_else(altered)).transpose()?;

        let (mut keys, mismatch) = if let Some(line) = personal.keyring_identity() {
            let outdated = || KeyringError::OutdatedIdentity { path: path.clone() };
            // The next version of the file must still open with the passphrase or the administrators' keys.
            let mut key = EncryptionKey::parse(line).ok_or_else(outdated)?;
            key.wrapped = wrapped.map(str::to_owned);
            key.administrators = administrators.unwrap_or_default();
            (vec![key], outdated())
        } else if let Some(administrators) = administrators {
            (vec![personal.unwrap_key(&administrators, wrapped.ok_or_else(altered)?, &path)?], altered())
        } else {
            let mut attempts = unlocks
                .iter()
                .map(|unlock| unlock.keys(wrapped, &path).map(|keys| (keys, unlock.mismatch(path.clone()))));
            let first = attempts.next().expect("there is at least one unlock");
            first.or_else(|error| attempts.find_map(Result::ok).ok_or(error))?
        };

        let verifier = Verifier { keys: &keys, matched: Cell::new(0) };
        let decryptor = Decryptor::new_buffered(Cursor::new(header).chain(payload));
        let decrypted = decryptor.and_then(|file| file.decrypt(iter::once(&verifier as &dyn age::Identity)));
        let matched = verifier.matched.get();
        match decrypted {
            Ok(plaintext) => Ok((keys.swap_remove(matched), plaintext)),
            Err(DecryptError::NoMatchingKeys) => Err(mismatch),
            Err(DecryptError::Io(source)) => Err(read_error(&path, source)),
            Err(_) => Err(KeyringError::Altered { path }),
        }
    }
}

/// Classifies an error from reading an age file.
fn read_error(path: &Path, source: io::Error) -> KeyringError {
    let path = path.to_owned();
    match source.kind() {
        io::ErrorKind::UnexpectedEof => KeyringError::Truncated { path },
        io::ErrorKind::InvalidData => KeyringError::Altered { path },
        _ => KeyringError::Read { path, source },
    }
}

/// Reads the header up to and including its MAC line. The `age` crate shows stanzas only while it decrypts.
fn read_header(path: &Path, input: &mut impl BufRead) -> Result<String, KeyringError> {
    let mut input = input.take(MAX_HEADER_BYTES);
    let mut header = Vec::new();
    for _ in 0..MAX_HEADER_LINES {
        let start = header.len();
        input.read_until(b'\n', &mut header).map_err(|source| read_error(path, source))?;
        let line = &header[start..];
        let path = path.to_owned();
        if start == 0 && !AGE_MAGIC.starts_with(line) {
            return Err(KeyringError::NotAKeyring { path });
        } else if !line.ends_with(b"\n") {
            return Err(KeyringError::Truncated { path });
        } else if line.starts_with(b"--- ") {
            return String::from_utf8(header).map_err(|_| KeyringError::Altered { path });
        }
    }
    Err(KeyringError::Altered { path: path.to_owned() })
}

fn decode_json<T: DeserializeOwned>(base64: &str) -> Option<T> {
    serde_json::from_slice(&STANDARD.decode(base64).ok()?).ok()
}

fn stanza_args<'a>(header: &'a str, tag: &str) -> Option<&'a str> {
    header.lines().find_map(|line| line.strip_prefix("-> ")?.strip_prefix(tag)?.strip_prefix(' '))
}
