//! Large things sealed like the keyring: piece by piece, so that they are never whole in memory.
//!
//! ```text
//! {"format":"castrum-backup","format_version":1,"kdf":…,"key_check":…,"salt":…,"about":{…}}
//! pieces of 64 KiB, each ChaCha20-Poly1305 (RFC 8439) with the whole first line as associated data
//! ```
//! The key is drawn for this file alone, from the keyring's sealing key and the salt; the nonce is the number of the piece and
//! whether it is the last. So no piece can be changed, moved, left out or taken from another file, and a file that was cut
//! off anywhere has no last piece.

use std::io::{self, BufRead, Read as _, Write};
use std::path::{Path, PathBuf};

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::SecureRandom;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use zeroize::Zeroizing;

use super::seal::{Kdf, SealingKey};
use super::secret::base64_text;
use super::{KeyringError, KeyringFile};

const FORMAT: &str = "castrum-backup";
const FORMAT_VERSION: u64 = 1;
/// How many bytes a piece has before it is sealed; the last has fewer.
const PIECE: usize = 64 * 1024;
const TAG: usize = 16;
/// No first line of ours is longer.
const LONGEST_LINE: u64 = 1 << 20;

/// Something sealed cannot be written, or cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum SealedError {
    /// It could not be read.
    #[error("cannot read `{}`", path.display())]
    Read {
        /// Which.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// It could not be written.
    #[error("cannot write `{}`", path.display())]
    Write {
        /// Which.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// It is something else.
    #[error("`{}` is no backup", path.display())]
    NotOne {
        /// Which.
        path: PathBuf,
    },
    /// A later Castrum wrote it.
    #[error("`{}` has format version {found}, and this Castrum knows {FORMAT_VERSION}", path.display())]
    Newer {
        /// Which.
        path: PathBuf,
        /// Its version.
        found: u64,
    },
    /// Something in it was changed, or is missing.
    #[error("`{}` was altered or cut off", path.display())]
    Altered {
        /// Which.
        path: PathBuf,
    },
    /// It is sealed with another key than that of the keyring.
    #[error("`{}` is sealed with another key or passphrase", path.display())]
    OtherKey {
        /// Which.
        path: PathBuf,
    },
    /// The system gave no random bytes, or the cipher refused.
    #[error("cannot seal")]
    Seal,
    /// The sealing key cannot be had.
    #[error("cannot get the sealing key")]
    Key(#[from] KeyringError),
}

impl SealedError {
    /// What a person can do about it.
    pub fn remedy(&self) -> String {
        match self {
            Self::Read { path, .. } | Self::Write { path, .. } => {
                format!("check the permissions of `{}` and the space on its disk", path.display())
            }
            Self::NotOne { .. } => "name a backup that `castrum backup list` shows, or its file".to_owned(),
            Self::Newer { .. } => "use the Castrum that wrote it, or a later one".to_owned(),
            Self::Altered { .. } => {
                "use another backup, or another copy of this one: nothing of it is used".to_owned()
            }
            Self::OtherKey { .. } => {
                "set the passphrase that it was sealed with, or bring back the key in `~/.config/castrum/keys/`".to_owned()
            }
            Self::Seal => "check that getrandom(2) works on this machine".to_owned(),
            Self::Key(error) => error.remedy(),
        }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    format: String,
    format_version: u64,
    kdf: Kdf,
    #[serde(with = "base64_text")]
    key_check: Vec<u8>,
    #[serde(with = "base64_text")]
    salt: Vec<u8>,
    about: Value,
}

/// The part of the first line that every version has.
#[derive(Deserialize)]
struct Preamble {
    format: String,
    format_version: u64,
}

/// What seals or opens the pieces of one file, one after the other.
struct Pieces {
    cipher: LessSafeKey,
    first_line: Vec<u8>,
    number: u64,
}

impl Pieces {
    fn new(key: &SealingKey, salt: &[u8], first_line: Vec<u8>) -> Result<Self, SealedError> {
        let own = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.backup().as_ref()), salt);
        let unbound = UnboundKey::new(&CHACHA20_POLY1305, own.as_ref()).map_err(|_| SealedError::Seal)?;
        Ok(Self { cipher: LessSafeKey::new(unbound), first_line, number: 0 })
    }

    fn nonce(&self, last: bool) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[0] = u8::from(last);
        nonce[NONCE_LEN - 8..].copy_from_slice(&self.number.to_be_bytes());
        Nonce::assume_unique_for_key(nonce)
    }

    fn seal(&mut self, piece: &mut Vec<u8>, last: bool) -> Result<(), SealedError> {
        let nonce = self.nonce(last);
        let sealed = self.cipher.seal_in_place_append_tag(nonce, Aad::from(&self.first_line), piece);
        self.number += 1;
        sealed.map_err(|_| SealedError::Seal)
    }

    fn open(&self, sealed: &[u8], last: bool) -> Option<Zeroizing<Vec<u8>>> {
        let mut piece = Zeroizing::new(sealed.to_vec());
        let opened = self.cipher.open_in_place(self.nonce(last), Aad::from(&self.first_line), &mut piece);
        let length = opened.ok()?.len();
        piece.truncate(length);
        Some(piece)
    }
}

/// Seals what is written to it.
pub struct Sealer<W> {
    pieces: Pieces,
    path: PathBuf,
    out: W,
    piece: Zeroizing<Vec<u8>>,
}

impl<W: Write> Sealer<W> {
    /// Begins a file with what is known `about` it, sealed as the keyring is. `path` is what errors call it.
    pub fn begin(
        keyring: &KeyringFile,
        about: Value,
        rng: &dyn SecureRandom,
        (path, mut out): (&Path, W),
    ) -> Result<Self, SealedError> {
        let (kdf, key) = keyring.sealing()?;
        let mut salt = vec![0; 32];
        rng.fill(&mut salt).map_err(|_| SealedError::Seal)?;
        let (format, key_check) = (FORMAT.to_owned(), key.check());
        let header = Header { format, format_version: FORMAT_VERSION, kdf, key_check, salt, about };
        let mut first_line = serde_json::to_vec(&header).map_err(|_| SealedError::Seal)?;
        first_line.push(b'\n');
        let write = |source| SealedError::Write { path: path.to_owned(), source };
        out.write_all(&first_line).map_err(write)?;
        let pieces = Pieces::new(&key, &header.salt, first_line)?;
        let piece = Zeroizing::new(Vec::with_capacity(PIECE + TAG));
        Ok(Self { pieces, path: path.to_owned(), out, piece })
    }

    /// Seals some more.
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<(), SealedError> {
        while !bytes.is_empty() {
            if self.piece.len() == PIECE {
                self.flush(false)?;
            }
            let (now, later) = bytes.split_at(bytes.len().min(PIECE - self.piece.len()));
            self.piece.extend_from_slice(now);
            bytes = later;
        }
        Ok(())
    }

    /// Writes the last piece.
    pub fn finish(mut self) -> Result<W, SealedError> {
        self.flush(true)?;
        Ok(self.out)
    }

    fn flush(&mut self, last: bool) -> Result<(), SealedError> {
        self.pieces.seal(&mut self.piece, last)?;
        let written = self.out.write_all(&self.piece);
        self.piece.clear();
        written.map_err(|source| SealedError::Write { path: self.path.clone(), source })
    }
}

/// The first line of a file: what is said about it, which only [`Opener`] proves.
pub fn read_about(path: &Path, from: &mut impl BufRead) -> Result<Value, SealedError> {
    Ok(read_header(path, from)?.0.about)
}

fn read_header(path: &Path, from: &mut impl BufRead) -> Result<(Header, Vec<u8>), SealedError> {
    let path = || path.to_owned();
    let mut line = Vec::new();
    let read = from.take(LONGEST_LINE).read_until(b'\n', &mut line);
    read.map_err(|source| SealedError::Read { path: path(), source })?;
    let preamble = serde_json::from_slice::<Preamble>(&line);
    let known = preamble.ok().filter(|preamble| preamble.format == FORMAT);
    let Preamble { format_version: found, .. } = known.ok_or_else(|| SealedError::NotOne { path: path() })?;
    if found > FORMAT_VERSION {
        return Err(SealedError::Newer { path: path(), found });
    }
    let header: Header = serde_json::from_slice(&line).map_err(|_| SealedError::Altered { path: path() })?;
    if header.kdf.credible() { Ok((header, line)) } else { Err(SealedError::Altered { path: path() }) }
}

/// Opens a sealed file, piece by piece. Each piece that comes out is one that went in, in its place.
pub struct Opener<R> {
    pieces: Pieces,
    about: Value,
    path: PathBuf,
    from: R,
    /// The sealed bytes that come next; one more than a piece's, so that the last one is known.
    ahead: Vec<u8>,
    ended: bool,
}

impl<R: BufRead> Opener<R> {
    /// Begins to open with what opens the keyring.
    pub fn begin(keyring: &KeyringFile, path: &Path, mut from: R) -> Result<Self, SealedError> {
        let (header, first_line) = read_header(path, &mut from)?;
        let key = keyring.sealing_key(&header.kdf, &header.key_check)?;
        if header.key_check != key.check() {
            return Err(SealedError::OtherKey { path: path.to_owned() });
        }
        let pieces = Pieces::new(&key, &header.salt, first_line)?;
        let (about, path) = (header.about, path.to_owned());
        Ok(Self { pieces, about, path, from, ahead: Vec::new(), ended: false })
    }

    /// What is said about the file. It is proven by the first piece that is opened.
    pub fn about(&self) -> &Value {
        &self.about
    }

    /// The next piece; `None` after the last.
    pub fn piece(&mut self) -> Result<Option<Zeroizing<Vec<u8>>>, SealedError> {
        if self.ended {
            return Ok(None);
        }
        let wanted = (PIECE + TAG + 1 - self.ahead.len()) as u64;
        let read = self.from.by_ref().take(wanted).read_to_end(&mut self.ahead);
        read.map_err(|source| SealedError::Read { path: self.path.clone(), source })?;
        let last = self.ahead.len() <= PIECE + TAG;
        let sealed = &self.ahead[..self.ahead.len().min(PIECE + TAG)];
        let piece = self.pieces.open(sealed, last);
        let piece = piece.ok_or_else(|| SealedError::Altered { path: self.path.clone() })?;
        self.pieces.number += 1;
        self.ended = last;
        self.ahead.drain(..sealed.len());
        Ok(Some(piece))
    }
}
