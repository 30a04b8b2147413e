//! Backup files: they decrypt to exactly what was written, or not at all.

use std::collections::HashSet;
use std::fs::{self};
use std::path::Path;
use std::{iter, slice};

use age_core::format::{FileKey, Stanza};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use castrum_model::names::{Digest, Timestamp};
use castrum_planner::backup::{Backup, SnapshotSummary};
use ring::rand::SystemRandom;
use tempfile::TempDir;

use super::*;
use crate::keyring::{KeyringError, KeyringFile, Passphrase, Unlock};

const CHUNK: usize = 64 * 1024;

pub(crate) fn sample_metadata(name: &str, bytes: &[u8]) -> Backup {
    Backup {
        name: name.to_owned(),
        cluster: "0123456789ab".parse().expect("an id"),
        cluster_name: "demo".parse().expect("a name"),
        component: "etcd".parse().expect("a name"),
        chart: None,
        version: "3".to_owned(),
        node: "masters-1".parse().expect("a name"),
        members: Vec::new(),
        taken_at: Timestamp(1),
        size: bytes.len() as u64,
        sha256: Digest::of(bytes),
        content: SnapshotSummary::new(),
        verified: true,
        seed: None,
        files: None,
    }
}

pub(crate) fn pattern(length: usize) -> Vec<u8> {
    (0..=250_u8).cycle().step_by(7).take(length).collect()
}

pub(crate) fn encrypt(keyring: &KeyringFile, bytes: &[u8]) -> Vec<u8> {
    let mut writer =
        BackupWriter::new(keyring, &sample_metadata("etcd-1", bytes), Path::new("x"), Vec::new()).unwrap();
    for part in bytes.chunks(10_007) {
        writer.write(part).unwrap();
    }
    writer.finish().unwrap()
}

fn decrypt(unlocks: &[Unlock], file: &[u8]) -> Result<Vec<u8>, BackupFileError> {
    let mut bytes = Vec::new();
    BackupReader::new(unlocks, Path::new("x"), file)?.read_all(|chunk| bytes.extend_from_slice(chunk))?;
    Ok(bytes)
}

/// A keyring and its key file in a temporary directory.
struct Fixture {
    dir: TempDir,
    keyring: KeyringFile,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let unlock = Unlock::KeyFile(dir.path().join("castrum/keys/0123456789ab"));
        let keyring = KeyringFile::new(dir.path().join("keyring"), "0123456789ab".parse().unwrap(), unlock);
        keyring.create(1_800_000_000, &SystemRandom::new()).unwrap();
        Self { dir, keyring }
    }

    fn key_file(&self) -> std::path::PathBuf {
        self.dir.path().join("castrum/keys/0123456789ab")
    }

    fn decrypt(&self, file: &[u8]) -> Result<Vec<u8>, BackupFileError> {
        decrypt(slice::from_ref(self.keyring.unlock()), file)
    }
}

/// The age header of `file`, including its MAC line.
fn header(file: &[u8]) -> &str {
    str::from_utf8(&file[..file.windows(5).position(|window| window == b"\n--- ").unwrap() + 49]).unwrap()
}

fn replace_in_header(file: &[u8], old: &str, new: &str) -> Vec<u8> {
    let header = header(file);
    assert!(header.contains(old), "{old}");
    [header.replace(old, new).as_bytes(), &file[header.len()..]].concat()
}

#[test]
fn a_backup_is_named_after_its_component_and_time() {
    let name = backup_name(&"etcd", Timestamp(1_795_735_812_345));
    assert_eq!(name, "etcd-20261126T233012Z");
    assert!(castrum_planner::backup::is_backup_name(&name));
}

#[test]
fn snapshots_of_any_size_round_trip() {
    let fixture = Fixture::new();
    for length in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK, 3 * CHUNK + 5] {
        let bytes = pattern(length);
        let file = encrypt(&fixture.keyring, &bytes);
        assert!(fixture.decrypt(&file).unwrap() == bytes, "{length}");
        assert_eq!(
            file::read_metadata(Path::new("x"), file.as_slice()).unwrap(),
            sample_metadata("etcd-1", &bytes)
        );
        let leaks = length > 100 && file.windows(16).any(|window| window == &bytes[40..56]);
        assert!(!leaks, "the backup of {length} bytes contains plaintext");
        assert!(fixture.decrypt(&[&file[..], b"x"].concat()).is_err(), "{length}: trailing data");
    }
}

#[test]
fn a_backup_with_any_byte_changed_or_missing_is_refused() {
    let fixture = Fixture::new();
    let file = encrypt(&fixture.keyring, b"what must not be changed");
    for at in 0..file.len() {
        for bit in [1, 0x20, 0x80] {
            let mut changed = file.clone();
            changed[at] ^= bit;
            assert!(fixture.decrypt(&changed).is_err(), "byte {at}, bit {bit}");
        }
        assert!(fixture.decrypt(&file[..at]).is_err(), "cut at {at}");
    }
}

#[test]
fn chunks_cannot_be_moved_dropped_repeated_or_taken_from_another_file() {
    let fixture = Fixture::new();
    let [file, other] = [(); 2].map(|()| encrypt(&fixture.keyring, &pattern(3 * CHUNK)));
    let start = |file: &[u8]| header(file).len() + 16;
    let chunks: Vec<&[u8]> =
        [&file, &other].iter().flat_map(|file| file[start(file)..].chunks(CHUNK + 16)).collect();
    let with = |order: &[usize]| {
        let parts: Vec<&[u8]> =
            iter::once(&file[..start(&file)]).chain(order.iter().map(|at| chunks[*at])).collect();
        fixture.decrypt(&parts.concat())
    };
    assert_eq!(with(&[0, 1, 2]).unwrap().len(), 3 * CHUNK);
    for order in [&[1, 0, 2][..], &[0, 2], &[0, 1], &[0, 0, 1, 2], &[0, 4, 2]] {
        assert!(matches!(with(order), Err(BackupFileError::Altered(_))), "{order:?}");
    }
}

#[test]
fn a_backup_whose_metadata_was_edited_is_refused() {
    let fixture = Fixture::new();
    let file = encrypt(&fixture.keyring, b"data");
    let encoded = |name| STANDARD.encode(serde_json::to_vec(&sample_metadata(name, b"data")).unwrap());
    let renamed = replace_in_header(&file, &encoded("etcd-1"), &encoded("etcd-2"));
    assert_eq!(file::read_metadata(Path::new("x"), renamed.as_slice()).unwrap().name, "etcd-2");
    assert!(matches!(fixture.decrypt(&renamed), Err(BackupFileError::Altered(_))));
}

#[test]
fn wrong_key_file_kind_and_version_give_distinct_errors() {
    let fixture = Fixture::new();
    let file = encrypt(&fixture.keyring, b"secret");
    assert!(matches!(Fixture::new().decrypt(&file), Err(BackupFileError::WrongKey(_))));
    assert!(matches!(fixture.decrypt(b"something else\n"), Err(BackupFileError::NotABackup(_))));
    let error =
        fixture.decrypt(&replace_in_header(&file, "castrum-backup 2 ", "castrum-backup 3 ")).unwrap_err();
    assert!(
        matches!(error, BackupFileError::Keyring(error) if matches!(*error, KeyringError::NewerFormat { found: 3, .. }))
    );

    let path = fixture.keyring.path();
    assert!(matches!(fixture.decrypt(&fs::read(path).unwrap()), Err(BackupFileError::NotABackup(_))));
    fs::write(path, file).unwrap();
    assert!(matches!(fixture.keyring.open(), Err(KeyringError::NotAKeyring { .. })));
}

#[test]
fn backups_taken_before_a_key_or_passphrase_change_need_the_old_key_or_passphrase() {
    let mut fixture = Fixture::new();
    let passphrase = |text: &str| Unlock::Passphrase(Passphrase::new(text.into()).unwrap());
    let mut backups = vec![encrypt(&fixture.keyring, b"data")];
    for next in [Unlock::KeyFile(fixture.key_file()), passphrase("first"), passphrase("second")] {
        fixture.keyring.reseal(next).unwrap();
        backups.push(encrypt(&fixture.keyring, b"data"));
    }
    fs::remove_file(fixture.keyring.path()).unwrap();
    let readable = |former: Option<&str>| {
        let unlocks = Unlock::for_backups(&"0123456789ab".parse().unwrap(), &|name| match name {
            "XDG_CONFIG_HOME" => Some(fixture.dir.path().into()),
            "CASTRUM_KEYRING_PASSPHRASE" => Some("second".into()),
            "CASTRUM_BACKUP_PASSPHRASE" => former.map(Into::into),
            _ => None,
        });
        let unlocks = unlocks.unwrap();
        backups.iter().map(|file| decrypt(&unlocks, file).is_ok()).collect::<Vec<_>>()
    };
    assert_eq!(readable(None), [true, true, false, true]);
    assert_eq!(readable(Some("first")), [true; 4]);
}

/// An attacker who knows the public key and copies Castrum's stanzas from a genuine file.
struct Forger {
    public_key: Box<dyn age::Recipient>,
    genuine: String,
    copies_mac: bool,
}

impl age::Recipient for Forger {
    fn wrap_file_key(&self, file_key: &FileKey) -> Result<(Vec<Stanza>, HashSet<String>), age::EncryptError> {
        let (mut stanzas, labels) = self.public_key.wrap_file_key(file_key)?;
        for text in self.genuine.split("\n-> ").filter(|text| text.starts_with("castrum-")) {
            let mut lines = text.lines();
            let mut args: Vec<String> = lines.next().unwrap().split(' ').map(str::to_owned).collect();
            let body =
                base64::prelude::BASE64_STANDARD_NO_PAD.decode(lines.next().unwrap_or_default()).unwrap();
            let tag = args.remove(0);
            if self.copies_mac || tag != "castrum-mac" {
                stanzas.push(Stanza { tag, args, body });
            }
        }
        Ok((stanzas, labels))
    }
}

#[test]
fn files_forged_with_the_public_key_are_refused() {
    let fixture = Fixture::new();
    let identity: age::x25519::Identity =
        fs::read_to_string(fixture.key_file()).unwrap().trim().parse().unwrap();
    let backup = encrypt(&fixture.keyring, b"data");
    let keyring = fs::read(fixture.keyring.path()).unwrap();
    for copies_mac in [false, true] {
        // The forgery has the genuine content, so only the MAC can give it away.
        let forge = |genuine: &[u8]| {
            let forger = Forger {
                public_key: Box::new(identity.to_public()),
                genuine: header(genuine).to_owned(),
                copies_mac,
            };
            let content = age::decrypt(&identity, genuine).unwrap();
            let forged = age::encrypt(&forger, &content).unwrap();
            assert!(age::decrypt(&identity, &forged).unwrap() == content, "plain age accepts the forgery");
            forged
        };
        assert!(matches!(fixture.decrypt(&forge(&backup)), Err(BackupFileError::Altered(_))));
        fs::write(fixture.keyring.path(), forge(&keyring)).unwrap();
        assert!(matches!(fixture.keyring.open(), Err(KeyringError::Altered { .. })));
    }
}
