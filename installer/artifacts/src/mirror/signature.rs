//! Verifies and reads a suite's `InRelease` file (Debian wiki, "DebianRepository/Format").

use castrum_model::names::Digest;
use jiff::Timestamp;

use crate::openpgp::{SignedText, binary_keyring};
use crate::{ArtifactError, Result};

/// Returns the text of `signed` if one of `keys` signed it for `suite`.
pub(super) fn verify(suite: &str, signed: &str, keys: &[u8]) -> Result<String> {
    let untrusted = |why| ArtifactError::Untrusted { suite: suite.to_owned(), why };
    let signed = SignedText::parse(signed).ok_or_else(|| untrusted("it is not signed"))?;
    let text = signed
        .verify(&binary_keyring(keys), |_| true)
        .ok_or_else(|| untrusted("it has no valid signature from a Debian archive key that Castrum knows"))?;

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

/// The sha256 that the text of a `Release` file lists for `path`.
pub(super) fn digest_of(release: &str, path: &str) -> Option<Digest> {
    let lines = release.lines().skip_while(|line| *line != "SHA256:").skip(1);
    let mut entries = lines.take_while(|line| line.starts_with(' ')).map(str::split_whitespace);
    entries.find(|words| words.clone().nth(2) == Some(path))?.next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::mirror::DEBIAN_KEYS;

    /// On other distributions, this checks only that the keys can be read.
    #[test]
    fn shipped_keys_verify_the_lists_that_apt_has_verified() {
        let keyring = binary_keyring(DEBIAN_KEYS);
        assert!(keyring.iter().filter(|key| !key.public_subkeys.is_empty()).count() >= 6);

        let files = fs::read_dir("/var/lib/apt/lists").into_iter().flatten().flatten();
        let releases = files.filter(|file| file.file_name().as_encoded_bytes().ends_with(b"_InRelease"));
        let texts = releases.filter_map(|file| fs::read_to_string(file.path()).ok());
        for signed in texts.filter(|text| field(text, "Origin:") == Some("Debian")) {
            let suite = field(&signed, "Codename:").unwrap();
            let release = verify(suite, &signed, DEBIAN_KEYS).unwrap();
            assert!(digest_of(&release, "main/binary-amd64/Packages.xz").is_some(), "{suite}");

            let forged = signed.replacen("Origin: Debian", "Origin: Other", 1);
            assert!(verify(suite, &forged, DEBIAN_KEYS).is_err(), "{suite}");
        }
    }
}
