//! The keyring file: it opens unchanged, or fails with an error that names the cause.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use age::secrecy::ExposeSecret as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::*;
use crate::keyring::unlock::{PASSPHRASE_ENV, PASSPHRASE_FILE_ENV};

pub(super) struct KeyringFixture {
    pub(super) dir: tempfile::TempDir,
}

impl KeyringFixture {
    pub(super) fn new() -> Self {
        Self { dir: tempfile::tempdir().expect("a directory") }
    }

    pub(super) fn path(&self) -> PathBuf {
        self.dir.path().join(".castrum/keyring")
    }

    pub(super) fn key(&self) -> PathBuf {
        self.dir.path().join("config/castrum/keys/0123456789ab")
    }

    pub(super) fn file(&self) -> KeyringFile {
        file_in(self.dir.path())
    }

    pub(super) fn with_passphrase(&self, text: &str) -> KeyringFile {
        KeyringFile::new(self.path(), cluster(), passphrase(text))
    }

    pub(super) fn with_keyring(self) -> Self {
        self.file().create(NOW).expect("a keyring");
        self
    }

    /// Changes the file with `corrupt` and returns the error from opening it.
    fn open_corrupted(&self, corrupt: impl FnOnce(Vec<u8>) -> Vec<u8>) -> KeyringError {
        let original = fs::read(self.path()).expect("a file");
        fs::write(self.path(), corrupt(original.clone())).expect("written");
        let error = self.file().open().expect_err("a refusal");
        fs::write(self.path(), original).expect("written");
        error
    }
}

pub(super) fn file_in(dir: &Path) -> KeyringFile {
    let key = dir.join("config/castrum/keys/0123456789ab");
    KeyringFile::new(dir.join(".castrum/keyring"), cluster(), Unlock::KeyFile(key))
}

/// Overwrites the keyring with `contents`, encrypted with the correct key.
pub(super) fn overwrite_encrypted(fixture: &KeyringFixture, contents: &[u8]) {
    let key = Unlock::KeyFile(fixture.key()).initial_key().expect("a key");
    fixture.file().save_json(contents, &key).expect("written");
}

fn passphrase(text: &str) -> Unlock {
    Unlock::Passphrase(Passphrase::new(text.as_bytes().to_vec()).expect("a passphrase"))
}

#[test]
fn replacement_keyring_has_new_keys_and_records_old_cas() {
    let lost = KeyringFixture::new().with_keyring();
    let next = KeyringFixture::new();
    let before = lost.file().open().expect("a keyring");
    next.file().create_replacement(vec![before.ca_pem()], None, NOW).expect("a keyring");
    let after = next.file().open().expect("a keyring");
    assert_eq!((after.cluster(), after.former_cas()), (before.cluster(), &[before.ca_pem()][..]));
    assert_ne!(after.ca_pem(), before.ca_pem());
    assert_ne!(after.verifying_key(), before.verifying_key());
    assert!(before.former_cas().is_empty());
}

fn offer(file: &KeyringFile, node: &str) -> Result<JoinToken, EnrollError> {
    file.update(|keyring| keyring.offer_token(&name(node), 1, NOW + HOUR, NOW))
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("a file").permissions().mode() & 0o777
}

/// Replaces the first occurrence of `old` in a binary file.
fn swap_text(old: &str, new: &str) -> impl FnOnce(Vec<u8>) -> Vec<u8> {
    move |file| {
        let at = file.windows(old.len()).position(|window| window == old.as_bytes()).expect(old);
        [&file[..at], new.as_bytes(), &file[at + old.len()..]].concat()
    }
}

/// The offset at which the age payload starts.
fn payload_start(file: &[u8]) -> usize {
    file.windows(5).position(|window| window == b"\n--- ").expect("a MAC line") + 49
}

#[test]
fn keyring_round_trips() {
    let fixture = KeyringFixture::new();
    let created = fixture.file().create(NOW).expect("a keyring");
    let token = offer(&fixture.file(), "masters-1").expect("a token");
    let back = fixture.file().open().expect("a keyring");
    assert_eq!((back.ca_der(), back.verifying_key()), (created.ca_der(), created.verifying_key()));
    assert_eq!(back.ssh_public_line().expect("a line"), created.ssh_public_line().expect("a line"));
    assert_eq!(back.token(&name("masters-1")).expect("a token").expose(), token.expose());
    assert!(back.issue_installer(NOW).is_ok());
    assert_eq!(back.sign("manifest", b"x"), created.sign("manifest", b"x"));
}

#[test]
fn keyring_and_key_file_are_private() {
    let fixture = KeyringFixture::new().with_keyring();
    offer(&fixture.file(), "masters-1").expect("a token");
    let dirs = [fixture.path(), fixture.key()].map(|path| path.parent().expect("a directory").to_path_buf());
    assert_eq!((mode(&fixture.path()), mode(&fixture.key())), (0o600, 0o600));
    assert_eq!(dirs.map(|dir| mode(&dir)), [0o700, 0o700]);
}

#[test]
fn existing_keyring_is_not_overwritten() {
    let fixture = KeyringFixture::new();
    assert!(matches!(fixture.file().open(), Err(KeyringError::Missing { .. })));
    assert!(matches!(offer(&fixture.file(), "a-1"), Err(EnrollError::Keyring(KeyringError::Missing { .. }))));
    assert!(!fixture.file().exists().expect("a directory"));
    let created = fixture.file().open_or_create(NOW).expect("a keyring");
    assert!(fixture.file().exists().expect("a directory"));
    assert!(matches!(fixture.file().create(NOW), Err(KeyringError::Exists { .. })));
    assert_eq!(fixture.file().open_or_create(NOW).expect("a keyring").ca_der(), created.ca_der());
}

#[test]
fn only_the_correct_passphrase_opens_the_keyring() {
    let fixture = KeyringFixture::new();
    let file = fixture.with_passphrase("correct horse");
    let created = file.create(NOW).expect("a keyring");
    assert!(!fixture.key().exists(), "no key file is created when a passphrase is used");
    offer(&file, "masters-1").expect("a token");
    let back = fixture.with_passphrase("correct horse\n").open().expect("a keyring");
    assert_eq!(back.ca_der(), created.ca_der());
    assert_eq!(back.enrollments().count(), 1);
    let wrong = fixture.with_passphrase("correct hors").open();
    assert!(matches!(wrong, Err(KeyringError::WrongPassphrase { .. })));
    assert!(matches!(fixture.file().open(), Err(KeyringError::NeedsPassphrase { .. })));

    let original = fs::read(fixture.path()).expect("a file");
    let wrapped = file.load().expect("a keyring").1.wrapped.expect("a wrapped key");
    let with_work_factor = |factor: &str| {
        let modified =
            STANDARD.encode(swap_text(" 10\n", factor)(STANDARD.decode(&wrapped).expect("base64")));
        fs::write(fixture.path(), swap_text(&wrapped, &modified)(original.clone())).expect("written");
        file.open()
    };
    assert!(matches!(with_work_factor(" 1\n"), Err(KeyringError::WrongPassphrase { .. })));
    assert!(matches!(with_work_factor(" 40\n"), Err(KeyringError::Altered { .. })));
}

#[test]
fn updates_reuse_the_key_that_the_passphrase_protects() {
    let fixture = KeyringFixture::new();
    let wrapped = || fixture.with_passphrase("x").load().expect("a keyring").1.wrapped;
    fixture.with_passphrase("x").create(NOW).expect("a keyring");
    let before = wrapped();
    offer(&fixture.with_passphrase("x"), "masters-1").expect("a token");
    assert!(before.is_some() && wrapped() == before);
}

#[test]
fn reseal_switches_from_key_file_to_passphrase() {
    let fixture = KeyringFixture::new().with_keyring();
    let before = fixture.file().open().expect("a keyring").ca_der();
    assert!(matches!(fixture.with_passphrase("x").open(), Err(KeyringError::NeedsKeyFile { .. })));
    let mut file = fixture.file();
    file.reseal(passphrase("new")).expect("resealed");
    offer(&file, "masters-1").expect("a token");
    assert_eq!(fixture.with_passphrase("new").open().expect("a keyring").ca_der(), before);
    assert!(matches!(fixture.file().open(), Err(KeyringError::NeedsPassphrase { .. })));
    // Another process re-encrypts with a new salt, so the cached key must not be reused.
    let mut again = fixture.with_passphrase("new");
    again.reseal(passphrase("new")).expect("resealed");
    assert_eq!(file.open().expect("a keyring").ca_der(), before);
    let mut other = fixture.with_passphrase("old");
    assert!(matches!(other.reseal(passphrase("mine")), Err(KeyringError::WrongPassphrase { .. })));
}

#[test]
fn reseal_adds_a_key_and_old_keys_still_decrypt_old_copies() {
    let fixture = KeyringFixture::new().with_keyring();
    let former = fs::read(fixture.key()).expect("a key");
    let copy = fixture.dir.path().join("copy");
    fs::copy(fixture.path(), &copy).expect("copied");
    fixture.file().reseal(Unlock::KeyFile(fixture.key())).expect("resealed");
    let keys = fs::read(fixture.key()).expect("keys");
    assert!(keys.len() == 2 * former.len() && keys.ends_with(&former) && mode(&fixture.key()) == 0o600);
    offer(&fixture.file(), "masters-1").expect("an update keeps the new key");
    let copy = KeyringFile::new(copy, cluster(), Unlock::KeyFile(fixture.key()));
    assert!(copy.open().is_ok(), "the old key decrypts an old copy");
    fs::write(fixture.key(), former).expect("written");
    assert!(
        matches!(fixture.file().open(), Err(KeyringError::WrongKeyFile { .. })),
        "the old key must not decrypt the re-encrypted keyring"
    );
}

#[test]
fn missing_invalid_exposed_or_wrong_key_file_is_rejected() {
    let fixture = KeyringFixture::new().with_keyring();
    let key = fs::read(fixture.key()).expect("a key");
    fs::set_permissions(fixture.key(), Permissions::from_mode(0o640)).expect("changed");
    assert!(matches!(fixture.file().open(), Err(KeyringError::Exposed { mode: 0o640, .. })));
    fs::set_permissions(fixture.key(), Permissions::from_mode(0o600)).expect("changed");
    for bad in [&b""[..], b"nonsense", &key[..20], &[&key[..], b"nonsense"].concat()] {
        fs::write(fixture.key(), bad).expect("written");
        assert!(matches!(fixture.file().open(), Err(KeyringError::KeyFileInvalid { .. })));
    }
    let other = KeyringFixture::new().with_keyring();
    fs::copy(other.key(), fixture.key()).expect("copied");
    assert!(matches!(fixture.file().open(), Err(KeyringError::WrongKeyFile { .. })));
    fs::remove_file(fixture.key()).expect("removed");
    assert!(matches!(fixture.file().open(), Err(KeyringError::KeyFileMissing { .. })));
    assert!(offer(&fixture.file(), "masters-1").is_err());
    assert!(!fixture.key().exists(), "a missing key file is not regenerated");
    fs::write(fixture.key(), key).expect("written");
    fs::set_permissions(fixture.key(), Permissions::from_mode(0o600)).expect("changed");
    assert!(fixture.file().open().is_ok());
}

#[test]
fn wrong_cluster_version_and_format_give_distinct_errors() {
    let fixture = KeyringFixture::new().with_keyring();
    let found = "ba9876543210".parse().expect("an id");
    let other = KeyringFile::new(fixture.path(), found, Unlock::KeyFile(fixture.key())).open();
    assert!(matches!(&other, Err(KeyringError::OtherCluster { found, .. }) if *found == cluster()));
    let newer = fixture.open_corrupted(swap_text("castrum-keyring 2 ", "castrum-keyring 3 new "));
    assert!(matches!(newer, KeyringError::NewerFormat { found: 3, supported: 2, .. }));
    let older = fixture.open_corrupted(swap_text("castrum-keyring 2 ", "castrum-keyring 0 "));
    assert!(matches!(older, KeyringError::Altered { .. }));
    let inside = Keyring::generate("ba9876543210".parse().expect("an id"), NOW).expect("a keyring");
    overwrite_encrypted(&fixture, &serde_json::to_vec(&inside.contents).expect("json"));
    assert!(matches!(fixture.file().open(), Err(KeyringError::Unreadable { .. })));
    for text in ["hello", "{}", "\n", "\0\0\0\0"] {
        assert!(
            matches!(fixture.open_corrupted(|_| text.into()), KeyringError::NotAKeyring { .. }),
            "{text:?}"
        );
    }
}

#[test]
fn truncation_at_any_offset_is_reported() {
    let fixture = KeyringFixture::new().with_keyring();
    let length = fs::read(fixture.path()).expect("a file").len();
    for end in 0..length {
        let error = fixture.open_corrupted(|file| file[..end].to_vec());
        assert!(matches!(error, KeyringError::Truncated { .. }), "at {end}: {error}");
    }
}

#[test]
fn a_file_with_any_byte_changed_is_refused() {
    let fixture = KeyringFixture::new().with_keyring();
    let original = fs::read(fixture.path()).expect("a file");
    let body = payload_start(&original);
    for at in 0..original.len() {
        let error = fixture.open_corrupted(|mut file| {
            file[at] ^= 1;
            file
        });
        if at >= body {
            assert!(matches!(error, KeyringError::Altered { .. }), "at {at}: {error}");
        }
    }
    let longer = fixture.open_corrupted(|file| [&file[..], b"\n"].concat());
    assert!(matches!(longer, KeyringError::Altered { .. }));
    // Both files are valid, but the payload of one does not fit the header of the other.
    offer(&fixture.file(), "masters-1").expect("a token");
    let mixed = fixture.open_corrupted(|file| [&original[..body], &file[payload_start(&file)..]].concat());
    assert!(matches!(mixed, KeyringError::Altered { .. }));
}

#[test]
fn failed_update_does_not_modify_the_file() {
    let fixture = KeyringFixture::new().with_keyring();
    offer(&fixture.file(), "masters-1").expect("a token");
    let before = fs::read(fixture.path()).expect("a file");
    let refused = fixture.file().update(|keyring| {
        keyring.forget(&name("masters-1"));
        keyring.offer_token(&name("masters-2"), 1, NOW, NOW)
    });
    assert!(matches!(refused, Err(EnrollError::Expired { .. })));
    assert_eq!(fs::read(fixture.path()).expect("a file"), before);
    fs::write(fixture.dir.path().join(".castrum/.keyring.abc123.new"), "left by a crash").expect("written");
    offer(&fixture.file(), "masters-2").expect("a token");
    assert_eq!(fixture.file().open().expect("a keyring").enrollments().count(), 2);
    assert!(!fixture.dir.path().join(".castrum/.keyring.abc123.new").exists());
    assert_ne!(fs::read(fixture.path()).expect("a file"), before);
}

#[test]
fn update_times_out_while_the_keyring_is_locked() {
    let fixture = KeyringFixture::new().with_keyring();
    let lock = fs::File::open(fixture.dir.path().join(".castrum/keyring.lock")).expect("a lock file");
    lock.lock().expect("locked");
    let mut short_timeout = fixture.file();
    short_timeout.lock_timeout = Duration::from_millis(30);
    assert!(matches!(
        offer(&short_timeout, "masters-1"),
        Err(EnrollError::Keyring(KeyringError::Busy { .. }))
    ));
    assert!(fixture.file().open().is_ok(), "reading does not take the lock");
    drop(lock);
    assert!(offer(&short_timeout, "masters-1").is_ok());
}

#[test]
fn unusable_keyring_path_gives_a_read_or_write_error() {
    let fixture = KeyringFixture::new().with_keyring();
    let below_a_file =
        KeyringFile::new(fixture.path().join("keyring"), cluster(), Unlock::KeyFile(fixture.key()));
    assert!(matches!(below_a_file.create(NOW), Err(KeyringError::Write { .. })));
    let directory = KeyringFile::new(fixture.dir.path(), cluster(), Unlock::KeyFile(fixture.key()));
    assert!(matches!(directory.open(), Err(KeyringError::Read { .. })));
}

fn from_env(variables: &[(&str, &Path)]) -> Result<Unlock, KeyringError> {
    let map: BTreeMap<String, OsString> =
        variables.iter().map(|(name, value)| ((*name).to_owned(), value.as_os_str().to_owned())).collect();
    Unlock::from_env(&cluster(), &|name| map.get(name).cloned())
}

#[test]
fn environment_selects_passphrase_or_key_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let secret = dir.path().join("passphrase");
    fs::write(&secret, "from a file\r\n").expect("written");
    fs::set_permissions(&secret, Permissions::from_mode(0o644)).expect("changed");
    assert!(matches!(from_env(&[(PASSPHRASE_FILE_ENV, &secret)]), Err(KeyringError::Exposed { .. })));
    fs::set_permissions(&secret, Permissions::from_mode(0o600)).expect("changed");
    let bytes = |unlock: Result<Unlock, KeyringError>| match unlock {
        Ok(Unlock::Passphrase(passphrase)) => passphrase.text.expose_secret().as_bytes().to_vec(),
        _ => Vec::new(),
    };
    assert_eq!(bytes(from_env(&[(PASSPHRASE_FILE_ENV, &secret)])), b"from a file");
    let both = [(PASSPHRASE_ENV, Path::new("direct")), (PASSPHRASE_FILE_ENV, &secret)];
    assert_eq!(bytes(from_env(&both)), b"direct");
    assert!(matches!(from_env(&[(PASSPHRASE_ENV, Path::new(""))]), Err(KeyringError::EmptyPassphrase)));
    assert!(matches!(Passphrase::new(vec![0xff]), Err(KeyringError::PassphraseNotUtf8)));
    let missing = dir.path().join("none");
    assert!(matches!(from_env(&[(PASSPHRASE_FILE_ENV, &missing)]), Err(KeyringError::Read { .. })));
    fs::write(&secret, "\n").expect("written");
    assert!(matches!(from_env(&[(PASSPHRASE_FILE_ENV, &secret)]), Err(KeyringError::EmptyPassphrase)));

    let key = |variables: &[(&str, &str)]| {
        let variables: Vec<_> = variables.iter().map(|(name, value)| (*name, Path::new(*value))).collect();
        match from_env(&variables) {
            Ok(Unlock::KeyFile(path)) => path.display().to_string(),
            _ => String::new(),
        }
    };
    assert_eq!(key(&[("XDG_CONFIG_HOME", "/c"), ("HOME", "/h")]), "/c/castrum/keys/0123456789ab");
    assert_eq!(key(&[("XDG_CONFIG_HOME", "c"), ("HOME", "/h")]), "/h/.config/castrum/keys/0123456789ab");
    assert!(matches!(from_env(&[("HOME", Path::new("h"))]), Err(KeyringError::NoConfigDir)));
}

#[test]
fn only_an_authentic_copy_is_imported_and_never_over_a_keyring() {
    let fixture = KeyringFixture::new().with_keyring();
    let file = fixture.file();
    let origin = fixture.dir.path().join("keyring.age");
    let copy = fs::read(file.path()).expect("the keyring");
    let backup_keys = file.export_backup_keys("id").expect("the keys");
    assert!(matches!(file.import(&origin, &copy), Err(KeyringError::Exists { .. })));

    fs::remove_file(file.path()).expect("removed");
    let mut altered = copy.clone();
    *altered.last_mut().expect("a byte") ^= 1;
    for wrong in [&altered, &backup_keys] {
        assert!(file.import(&origin, wrong).is_err());
        assert!(!file.path().exists());
    }

    file.import(&origin, &copy).expect("imported");
    let stored = crate::keyring::BackupKeysFile::open(&origin, &backup_keys).expect("a header");
    assert_eq!(stored.key_id(), "id");
    let keys = stored
        .decrypt(std::slice::from_ref(file.unlock()), &PersonalKeys::default(), None)
        .expect("the keys");
    assert_eq!(*keys, *file.open().expect("the keyring").seeds().backup_keys());
}
