//! `known_hosts` files, read as OpenSSH reads them: patterns, ports, hashed names, authorities, revoked keys.

use std::path::{Path, PathBuf};

use itertools::Itertools;
use russh::keys::PublicKey;
use russh::keys::ssh_key::known_hosts::{Entry, HostPatterns, Marker};

use crate::error::{SshError, read_if_exists};
use crate::pattern;

/// The keys on record for one host.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct RecordedKeys {
    pub(crate) trusted: Vec<PublicKey>,
    /// The keys that may sign the host's certificate (`@cert-authority`).
    pub(crate) authorities: Vec<PublicKey>,
    pub(crate) revoked: Vec<PublicKey>,
}

/// Finds the keys for `host` and `port` in `files`. Missing files are skipped.
pub(crate) fn look_up(files: &[PathBuf], host: &str, port: u16) -> Result<RecordedKeys, SshError> {
    let mut known = RecordedKeys::default();
    let bracketed = format!("[{host}]:{port}");
    let name = if port == 22 { host } else { bracketed.as_str() };
    files.iter().try_for_each(|file| read_into(file, name, &mut known))?;
    // If no entry names this port, use the host's entries without a port, as OpenSSH does.
    if known.trusted.is_empty() && port != 22 {
        files.iter().try_for_each(|file| read_into(file, host, &mut known))?;
    }
    Ok(known)
}

fn read_into(path: &Path, name: &str, known: &mut RecordedKeys) -> Result<(), SshError> {
    let text = read_if_exists(path)?;
    // The parser requires single spaces between fields. Malformed lines are skipped.
    let lines = text.lines().map(|line| line.split_ascii_whitespace().join(" "));
    let entries = lines.filter_map(|line| line.parse::<Entry>().ok());
    for entry in entries.filter(|entry| matches_host(entry.host_patterns(), name)) {
        match entry.marker() {
            None => known.trusted.push(entry.public_key().clone()),
            Some(Marker::Revoked) => known.revoked.push(entry.public_key().clone()),
            Some(Marker::CertAuthority) => known.authorities.push(entry.public_key().clone()),
        }
    }
    Ok(())
}

fn matches_host(patterns: &HostPatterns, name: &str) -> bool {
    match patterns {
        HostPatterns::Patterns(patterns) => pattern::list_matches(patterns.iter().map(String::as_str), name),
        HostPatterns::HashedName { salt, hash } => {
            let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, salt);
            ring::hmac::verify(&key, name.as_bytes(), hash).is_ok()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const A: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJdD7y3aLq454yWBdwLWbieU1ebz9/cu7/QEXn9OIeZJ";
    const B: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIA6rWI3G1sz07DnfFlrouTcysQlj2P+jpNSOEWD9OJ3X";

    fn known(text: &str, host: &str, port: u16) -> (usize, usize) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("known_hosts");
        std::fs::write(&file, text).unwrap();
        let known = look_up(&[file, dir.path().join("absent")], host, port).unwrap();
        (known.trusted.len(), known.revoked.len())
    }

    #[test]
    fn lookup_honors_names_ports_patterns_and_revocations() {
        let text = format!(
            "# comment\nweb,10.0.0.1 {A} me@there\n[web]:2222\t{B}\n*.example.org,!bad.example.org {A}\n\
             @revoked * {B}\n@cert-authority * {A}\nnonsense\n"
        );
        assert_eq!(known(&text, "web", 22), (1, 1));
        assert_eq!(known(&text, "WEB", 22), (1, 1));
        assert_eq!(known(&text, "web", 2222).0, 1);
        assert_eq!(known(&text, "10.0.0.1", 2022).0, 1, "falls back to the entry without a port");
        assert_eq!(known(&text, "x.example.org", 22).0, 1);
        assert_eq!(known(&text, "bad.example.org", 22).0, 0);
        assert_eq!(known(&text, "other", 22), (0, 1));
    }

    #[test]
    fn names_hashed_by_ssh_keygen_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("known_hosts");
        std::fs::write(&file, format!("web {A}\n[db]:2200 {B}\n")).unwrap();
        let hashed = Command::new("ssh-keygen").arg("-H").arg("-f").arg(&file).output().unwrap();
        assert!(hashed.status.success());
        assert!(std::fs::read_to_string(&file).unwrap().starts_with("|1|"));
        let files = [file];
        assert_eq!(look_up(&files, "web", 22).unwrap().trusted.len(), 1);
        assert_eq!(look_up(&files, "db", 2200).unwrap().trusted.len(), 1);
        assert_eq!(look_up(&files, "other", 22).unwrap().trusted.len(), 0);
    }
}
