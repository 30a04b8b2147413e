//! Reads the version and checksum files that projects publish with their releases.

use std::collections::BTreeMap;

use castrum_config::stack::{UpstreamFile, release_of};
use castrum_model::names::Digest;
use castrum_model::os::Architecture;
use castrum_model::package::LockedPackage;
use serde::Serialize;

use super::download::{Downloader, file_name};
use super::{Archive, ArtifactError, Cache, Result};

/// The environment variable with the URL of a mirror that has a directory for each project.
pub const UPSTREAM_MIRROR: &str = "CASTRUM_UPSTREAM_MIRROR";

/// A project sometimes withdraws a release, or tags one without publishing it.
const MAX_SKIPPED_PATCHES: u32 = 1;
/// Ends the search on a server that answers every path.
const MAX_PATCH_REQUESTS: u32 = 50;

/// The value of [`UPSTREAM_MIRROR`], unless it is empty.
pub fn mirror_of_all_projects() -> Option<String> {
    let url = std::env::var_os(UPSTREAM_MIRROR).filter(|url| !url.is_empty())?;
    Some(url.to_string_lossy().into_owned())
}

/// The URL of the releases of `project`, without a final slash: its entry in the blueprint's `mirrors`, or else its
/// directory in [`UPSTREAM_MIRROR`], or else `own_url`.
pub fn project_url(project: &str, own_url: &str, mirrors: &BTreeMap<String, String>) -> String {
    match (mirrors.get(project), mirror_of_all_projects()) {
        (Some(url), _) => url.trim_end_matches('/').to_owned(),
        (None, Some(url)) => format!("{}/{project}", url.trim_end_matches('/')),
        (None, None) => own_url.trim_end_matches('/').to_owned(),
    }
}

/// A file of an upstream project, whose version and digest come from the lock file.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct UpstreamSource {
    pub file: UpstreamFile,
    #[serde(skip)]
    pub architecture: Architecture,
    /// The version that the blueprint names.
    pub version: Option<String>,
    /// The project's URL. Not part of any digest, so that a change of mirror changes nothing in the cluster.
    #[serde(skip)]
    pub url: String,
    /// The project's template for the path of a checksum file.
    #[serde(skip)]
    pub checksums: String,
}

impl UpstreamSource {
    /// The pin of this file among `packages`. A Debian or conda package of the same name is none.
    pub fn pin_in<'a>(&self, packages: &'a [LockedPackage]) -> Option<&'a LockedPackage> {
        packages.iter().find(|package| {
            package.name == self.file.package && package.path == Some(self.file.path_in(&package.version))
        })
    }

    /// The lock file's entry for `version` of this file.
    pub fn pin_with(&self, version: &str, sha256: Digest) -> LockedPackage {
        LockedPackage {
            name: self.file.package.clone(),
            version: version.to_owned(),
            architecture: self.architecture.to_string(),
            sha256,
            size: 0,
            path: Some(self.file.path_in(version)),
        }
    }

    pub(crate) fn archive(&self, pin: &LockedPackage) -> Archive {
        let url = format!("{}/{}", self.url, self.file.path_in(&pin.version));
        let UpstreamFile { strip, files, executable, .. } = self.file.clone();
        Archive { strip, files, executable, ..Archive::new(url, pin.sha256.clone()) }
    }
}

/// A client for the download servers of upstream projects. It caches no response.
#[derive(Debug, Default)]
pub struct UpstreamClient(Downloader);

impl UpstreamClient {
    /// Reads a file that names a patch release of `minor`, as in `v1.37.4`. Returns the version without the `v`.
    pub async fn newest_patch(&self, cache: &Cache, url: &str, minor: &str) -> Result<String> {
        let text = self.read(cache, url).await?;
        let version = text.trim().trim_start_matches('v');
        match version.rsplit_once('.') {
            Some((found, patch)) if found == minor && patch.parse::<u32>().is_ok() => Ok(version.to_owned()),
            _ => Err(unexpected(url, format!("a patch release of {minor}"))),
        }
    }

    /// Pins `version` of a file with the checksum that the project publishes. Does not download the file itself.
    pub async fn pin(&self, cache: &Cache, source: &UpstreamSource, version: &str) -> Result<LockedPackage> {
        let path = source.file.path_in(version);
        let checksums = source.checksums.replace("{version}", version).replace("{path}", &path);
        let url = format!("{}/{checksums}", source.url);
        let name = file_name(&path);
        let sha256 = find_checksum(&self.read(cache, &url).await?, name);
        let sha256 = sha256.ok_or_else(|| unexpected(&url, format!("the SHA-256 of `{name}`")))?;
        Ok(source.pin_with(version, sha256))
    }

    /// Pins the newest patch release that follows `pinned`, or returns `pinned`.
    ///
    /// The projects publish no list that a mirror would have, so this asks for the checksums of the next releases in turn.
    pub async fn newest_pin(
        &self,
        cache: &Cache,
        source: &UpstreamSource,
        mut pinned: LockedPackage,
    ) -> Result<LockedPackage> {
        let Some(mut release) = release_of(&pinned.version) else { return Ok(pinned) };
        let mut misses = 0;
        for _ in 0..MAX_PATCH_REQUESTS {
            release.patch += 1;
            match self.pin(cache, source, &release.to_string()).await {
                Ok(pin) => (pinned, misses) = (pin, 0),
                Err(ArtifactError::NotOnServer { .. }) if misses < MAX_SKIPPED_PATCHES => misses += 1,
                Err(ArtifactError::NotOnServer { .. }) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(pinned)
    }

    async fn read(&self, cache: &Cache, url: &str) -> Result<String> {
        let staging = cache.staging()?;
        let path = staging.path().join("download");
        self.0.download(url, &path).await?;
        let bytes = std::fs::read(&path).map_err(ArtifactError::file("read", &path))?;
        Ok(String::from_utf8_lossy_owned(bytes))
    }
}

fn unexpected(url: &str, expected: String) -> ArtifactError {
    ArtifactError::UnexpectedContent { name: file_name(url).to_owned(), expected }
}

/// Reads a bare digest, or the line for `name` in the output of `sha256sum`, which a PGP signature may enclose.
fn find_checksum(text: &str, name: &str) -> Option<Digest> {
    let mut lines = text.lines().filter_map(|line| line.split_once(' '));
    let line = lines.find(|(_, file)| file.trim().trim_start_matches('*') == name);
    line.map_or(text.trim(), |(digest, _)| digest).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_belongs_to_exactly_the_named_file() {
        let [own, other] = [b"a", b"b"].map(|content| Digest::of(content));
        let signed =
            format!("-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA512\n\n{other}  runc.asc\n{own}  runc\n");
        for text in [own.to_string(), format!("{own} *runc\r\n"), signed] {
            assert_eq!(find_checksum(&text, "runc"), Some(own.clone()), "{text}");
        }
        for text in [format!("{other}  old-runc\n"), "<html>Log in</html>".to_owned()] {
            assert_eq!(find_checksum(&text, "runc"), None, "{text}");
        }
    }
}
