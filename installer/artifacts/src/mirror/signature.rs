//! Verifies a suite's `InRelease` file with `gpgv` or `sqv` (Debian wiki, "DebianRepository/Format").

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::process::Stdio;

use castrum_model::names::Digest;
use itertools::Itertools;
use jiff::Timestamp;
use tokio::process::Command;

use crate::{ArtifactError, Result};

/// Returns the text of `signed` if one of `keys` signed it for `suite`. Writes files to `dir`.
pub(super) async fn verify(suite: &str, signed: &str, keys: &[u8], dir: &Path) -> Result<String> {
    let untrusted = |why| ArtifactError::Untrusted { suite: suite.to_owned(), why };
    // The signature is checked as a detached one, so that it covers exactly the text that is returned.
    let (text, signature) = split(signed).ok_or_else(|| untrusted("it is not signed"))?;
    for (name, content) in [("keys.gpg", keys), ("text", text.as_bytes()), ("text.asc", signature.as_bytes())]
    {
        fs::write(dir.join(name), content).map_err(ArtifactError::file("write", dir.join(name)))?;
    }
    if !has_good_signature(dir).await? {
        return Err(untrusted("it has no valid signature from a Debian archive key that Castrum knows"));
    }
    if field(&text, "Codename:") != Some(suite) {
        return Err(untrusted("it belongs to another suite"));
    }
    Ok(text)
}

pub(super) fn has_expired(release: &str) -> bool {
    let is_future = |date: &str| {
        let parsed = jiff::fmt::rfc2822::parse(&date.replace("UTC", "+0000"));
        parsed.is_ok_and(|date| date.timestamp() > Timestamp::now())
    };
    !field(release, "Valid-Until:").is_none_or(is_future)
}

fn field<'a>(release: &'a str, name: &str) -> Option<&'a str> {
    release.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

/// Splits a cleartext signature into the signed text and the signature (RFC 9580, section 7).
fn split(signed: &str) -> Option<(String, &str)> {
    let (_, rest) = signed.strip_prefix("-----BEGIN PGP SIGNED MESSAGE-----\n")?.split_once("\n\n")?;
    let (text, signature) = rest.split_at(rest.find("\n-----BEGIN PGP SIGNATURE-----")?);
    let text = text.split('\n').map(|line| line.trim_prefix("- ").trim_end()).join("\n");
    Some((text, signature.trim_start()))
}

/// One good signature is enough, because Debian also signs with keys that are newer than this program.
async fn has_good_signature(dir: &Path) -> Result<bool> {
    for (program, options) in [("gpgv", &["--status-fd", "1"][..]), ("sqv", &[])] {
        let mut command = Command::new(program);
        command.args(options).args(["--keyring", "./keys.gpg", "text.asc", "text"]).current_dir(dir);
        match command.stdin(Stdio::null()).kill_on_drop(true).output().await {
            // The exit status of gpgv is not 0 if any key is unknown.
            Ok(output) if program == "gpgv" => {
                let status = String::from_utf8_lossy(&output.stdout);
                return Ok(status.lines().any(|line| line.starts_with("[GNUPG:] GOODSIG ")));
            }
            Ok(output) => return Ok(output.status.success()),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(source) => return Err(ArtifactError::Spawn { program: program.to_owned(), source }),
        }
    }
    Err(ArtifactError::NoVerifier)
}

/// The sha256 that the text of a `Release` file lists for `path`.
pub(super) fn digest_of(release: &str, path: &str) -> Option<Digest> {
    let lines = release.lines().skip_while(|line| *line != "SHA256:").skip(1);
    let mut entries = lines.take_while(|line| line.starts_with(' ')).map(str::split_whitespace);
    entries.find(|words| words.clone().nth(2) == Some(path))?.next()?.parse().ok()
}
