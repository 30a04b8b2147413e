//! Compatibility with the `age` binary (Debian package `age`), using the commands in the module
//! documentation.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use super::file::KeyringFixture;
use super::*;

const PASSPHRASE: &str = "correct horse";

/// The shell code blocks in the module documentation of `source`.
pub(super) fn documented_commands(source: &str) -> Vec<String> {
    let blocks = source.split("//! ```sh\n").skip(1);
    blocks.map(|block| block.split_once("//! ```").expect("an end").0.replace("//! ", "")).collect()
}

/// Runs `commands` in `dir` on a terminal, and types the passphrase.
fn run(dir: &Path, commands: &str) {
    let mut script = Command::new("script");
    script
        .args(["-qec", &format!("set -e\n{commands}"), "/dev/null"])
        .current_dir(dir)
        .env("SHELL", "/bin/sh");
    let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("`script` runs");
    let mut terminal = child.stdin.take().expect("a pipe");
    // Ignore a write error, which means that the commands finished without needing the passphrase.
    writeln!(terminal, "{PASSPHRASE}").ok();
    let output = child.wait_with_output().expect("`script` ends");
    assert!(output.status.success(), "{commands}\n{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn age_decrypts_the_keyring_and_the_backup_keys() {
    let decrypt = documented_commands(include_str!("../encryption.rs"));
    let with_key = KeyringFixture::new();
    let with_passphrase = KeyringFixture::new();
    for (fixture, file, commands) in [
        (&with_key, with_key.file(), &decrypt[0]),
        (&with_passphrase, with_passphrase.with_passphrase(PASSPHRASE), &decrypt[1]),
    ] {
        let dir = fixture.dir.path();
        let commands = commands.replace("~/.config", "config").replace("CLUSTER_ID", cluster().as_str());
        let plaintext = || fs::read(dir.join("plaintext")).expect("the output of age");

        let keyring = file.create(NOW).expect("a keyring");
        run(dir, &commands.replace("FILE", ".castrum/keyring"));
        assert!(plaintext() == serde_json::to_vec(&keyring.contents).expect("json"));

        fs::write(dir.join("FILE"), file.export_backup_keys("id").expect("the keys")).expect("written");
        run(dir, &commands);
        assert_eq!(plaintext(), keyring.seeds().backup_keys().as_bytes());
    }
}

#[test]
fn a_key_file_from_age_keygen_is_accepted() {
    let fixture = KeyringFixture::new();
    run(fixture.dir.path(), "mkdir -p config/castrum/keys; age-keygen -o config/castrum/keys/0123456789ab");
    let original = fs::read(fixture.key()).expect("a key");
    let fixture = fixture.with_keyring();
    assert!(fixture.file().open().is_ok());
    assert_eq!(fs::read(fixture.key()).expect("a key"), original);
}
