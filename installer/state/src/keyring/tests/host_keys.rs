//! Runs the nodes' host key proof script with the local `python3`, and verifies its output.

use std::fs::{self, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use castrum_model::trust::{HOST_KEY_PROOF_SCRIPT, TrustError, host_key_proof, verify_host_key};

use super::*;

/// Runs the script as the user data does: on standard input, with the token only in a file.
fn run(dir: &Path) -> Output {
    let arguments = ["join-token", "run/castrum/hostkeys.proof", "ssh"].map(|part| dir.join(part));
    let mut python = Command::new("python3")
        .arg("-")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("python3 runs");
    python
        .stdin
        .take()
        .expect("a pipe")
        .write_all(HOST_KEY_PROOF_SCRIPT.as_bytes())
        .expect("the script is read");
    python.wait_with_output().expect("python3 ends")
}

fn machine(token: &JoinToken) -> (tempfile::TempDir, Vec<String>) {
    let dir = tempfile::tempdir().expect("a directory");
    fs::create_dir(dir.path().join("ssh")).expect("a directory");
    let keys: Vec<String> =
        [("ed25519", "ssh-ed25519 AAAAC3Nz+a/b= root@x y"), ("rsa", "ssh-rsa AAAAB3Nz root@x")]
            .into_iter()
            .map(|(kind, line)| {
                fs::write(dir.path().join(format!("ssh/ssh_host_{kind}_key.pub")), format!("{line}\n"))
                    .expect("written");
                line.to_owned()
            })
            .collect();
    write_token(dir.path(), &token.expose(), 0o600);
    (dir, keys)
}

fn write_token(dir: &Path, text: &str, mode: u32) {
    let path = dir.join("join-token");
    fs::write(&path, format!("{text}\n")).expect("written");
    fs::set_permissions(&path, Permissions::from_mode(mode)).expect("changed");
}

#[test]
fn host_key_proofs_from_the_script_verify() {
    let mut keyring = keyring();
    let token = keyring.offer_token(&name("masters-1"), 1, NOW + HOUR, NOW).expect("a token");
    let (dir, keys) = machine(&token);
    // Run the script twice, because a boot script may be run again.
    for _ in 0..2 {
        let output = run(dir.path());
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    let path = dir.path().join("run/castrum/hostkeys.proof");
    let proofs = fs::read_to_string(&path).expect("proofs");
    assert_eq!(fs::metadata(&path).expect("a file").permissions().mode() & 0o777, 0o644);
    assert!(!proofs.contains(token.expose().as_str()));
    for key in &keys {
        assert!(proofs.contains(&host_key_proof(&token, key).expect("a proof")));
        assert_eq!(verify_host_key(&token, key, &proofs), Ok(()));
    }
    let impostor = "ssh-ed25519 AAAAC3NzMINE";
    let refused = verify_host_key(&token, impostor, &proofs);
    assert!(matches!(refused, Err(TrustError::HostKeyMismatch { .. })));
    let other = keyring.offer_token(&name("masters-2"), 1, NOW + HOUR, NOW).expect("a token");
    assert!(matches!(verify_host_key(&other, &keys[0], &proofs), Err(TrustError::HostKeyMismatch { .. })));
}

#[test]
fn host_key_proof_script_fails_without_a_private_valid_token_or_without_host_keys() {
    let token = keyring().offer_token(&name("masters-1"), 1, NOW + HOUR, NOW).expect("a token");
    let (dir, _) = machine(&token);
    let refuses = |expected: &str| {
        let output = run(dir.path());
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success() && text.contains(expected), "{text}");
        assert!(!text.contains(token.expose().as_str()), "{text}");
        assert!(!dir.path().join("run/castrum/hostkeys.proof").exists());
    };
    write_token(dir.path(), &token.expose(), 0o644);
    refuses("chmod 600");
    write_token(dir.path(), &token.expose()[..32], 0o600);
    refuses("does not hold a join token");
    write_token(dir.path(), &token.expose(), 0o600);
    fs::remove_dir_all(dir.path().join("ssh")).expect("removed");
    refuses("ssh-keygen -A");
}
