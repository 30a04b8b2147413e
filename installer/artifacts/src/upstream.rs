//! Reads the version, checksum and signature files that projects publish with their releases.

use std::collections::BTreeMap;
use std::path::PathBuf;

use castrum_config::stack::{ReleaseSignature, SignatureFormat, UpstreamFile, release_of};
use castrum_model::names::Digest;
use castrum_model::os::Architecture;
use castrum_model::package::LockedPackage;
use serde::Serialize;

use super::download::{Downloader, file_name};
use super::openpgp::{SignedText, armored_keyring};
use super::sigstore::{self, Signers};
use super::unpack::text_in_tar;
use super::{Archive, ArtifactError, Cache, Result};

/// The environment variable with the URL of a mirror that has a directory for each project.
pub const UPSTREAM_MIRROR: &str = "CASTRUM_UPSTREAM_MIRROR";
/// The environment variable with the path of a further certificate authority for Sigstore's signatures.
const SIGSTORE_ROOT: &str = "CASTRUM_SIGSTORE_ROOT";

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
    /// Whether `url` is not the project's own.
    #[serde(skip)]
    pub is_mirror: bool,
    /// The project's template for the path of a checksum file.
    #[serde(skip)]
    pub checksums: String,
    #[serde(skip)]
    pub signature: Option<ReleaseSignature>,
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

    /// The checksum files of the patch releases that may follow `version`. If one exists, there is a newer release.
    pub fn next_checksum_urls(&self, version: &str) -> Vec<String> {
        let Some(mut release) = release_of(version) else { return Vec::new() };
        let next = (0..=MAX_SKIPPED_PATCHES).map(|_| {
            release.patch += 1;
            self.url_of(&self.checksums, &release.to_string())
        });
        next.collect()
    }

    /// The URL for a `template` of a path, which may have `{version}` and `{path}`.
    fn url_of(&self, template: &str, version: &str) -> String {
        let path = template.replace("{version}", version).replace("{path}", &self.file.path_in(version));
        format!("{}/{path}", self.url)
    }

    pub(crate) fn archive(&self, pin: &LockedPackage) -> Archive {
        let url = format!("{}/{}", self.url, self.file.path_in(&pin.version));
        let UpstreamFile { strip, files, executable, .. } = self.file.clone();
        Archive { strip, files, executable, ..Archive::new(url, pin.sha256.clone()) }
    }
}

/// Which files a mirror may supply. A wrong signature is never accepted, and neither is a missing one on the project's own server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MirrorTrust {
    /// A person runs the command, and relies on the mirror's checksums.
    Full,
    /// No operator reviews the result.
    SignedOnly,
}

/// A client for the download servers of upstream projects. It caches no response.
#[derive(Debug)]
pub struct UpstreamClient {
    downloader: Downloader,
    trust: MirrorTrust,
    pub(crate) extra_authority: Option<PathBuf>,
}

impl UpstreamClient {
    pub fn new(trust: MirrorTrust) -> Self {
        let extra_authority =
            std::env::var_os(SIGSTORE_ROOT).filter(|path| !path.is_empty()).map(PathBuf::from);
        Self { downloader: Downloader::default(), trust, extra_authority }
    }

    /// Reads a file that names a patch release of `minor`, as in `v1.37.4`. Returns the version without the `v`.
    pub async fn newest_patch(&self, cache: &Cache, url: &str, minor: &str) -> Result<String> {
        let text = self.read(cache, url).await?;
        let version = text.trim().trim_start_matches('v');
        match version.rsplit_once('.') {
            Some((found, patch)) if found == minor && patch.parse::<u32>().is_ok() => Ok(version.to_owned()),
            _ => Err(unexpected(url, format!("a patch release of {minor}"))),
        }
    }

    /// Pins `version` of a file with the checksum that the project publishes and signs. Does not download the file itself.
    pub async fn pin(&self, cache: &Cache, source: &UpstreamSource, version: &str) -> Result<LockedPackage> {
        let path = source.file.path_in(version);
        let url = source.url_of(&source.checksums, version);
        let checksums = self.read(cache, &url).await?;
        let name = file_name(&path);
        let sha256 = find_checksum(&checksums, name);
        let sha256 = sha256.ok_or_else(|| unexpected(&url, format!("the SHA-256 of `{name}`")))?;
        let pin = source.pin_with(version, sha256);

        let verified = match source.signature.as_ref().filter(|signature| signature.applies_to(version)) {
            Some(signature) => self.verify(cache, source, signature, &pin, &checksums).await,
            None if source.is_mirror => Err(ArtifactError::Unsigned { name: path.clone() }),
            None => Ok(()),
        };

        let accepts_unsigned = source.is_mirror && self.trust == MirrorTrust::Full;
        match verified {
            // An object store or a proxy may refuse the request for a file that it lacks.
            Err(
                ArtifactError::Unsigned { .. }
                | ArtifactError::NotOnServer { .. }
                | ArtifactError::Download { .. },
            ) if accepts_unsigned => Ok(pin),
            Err(ArtifactError::NotOnServer { .. }) if source.is_mirror => {
                Err(ArtifactError::Unsigned { name: path })
            }
            result => result.map(|()| pin),
        }
    }

    /// Pins the newest patch release that follows `pinned`, or returns `pinned`.
    ///
    /// The projects publish no list that a mirror would have, so this asks for the checksums of the next releases in turn.
    pub async fn newest_pin(
        &self,
        cache: &Cache,
        source: &UpstreamSource,
        pinned: LockedPackage,
    ) -> Result<LockedPackage> {
        let Some(mut release) = release_of(&pinned.version) else { return Ok(pinned) };
        let mut newest = None;
        let mut misses = 0;
        for _ in 0..MAX_PATCH_REQUESTS {
            release.patch += 1;
            let version = release.to_string();
            match self.read(cache, &source.url_of(&source.checksums, &version)).await {
                Ok(_) => (newest, misses) = (Some(version), 0),
                Err(ArtifactError::NotOnServer { .. }) if misses < MAX_SKIPPED_PATCHES => misses += 1,
                Err(ArtifactError::NotOnServer { .. }) => break,
                Err(error) => return Err(error),
            }
        }

        match newest {
            Some(version) => self.pin(cache, source, &version).await,
            None => Ok(pinned),
        }
    }

    /// Fails unless the project has signed the digest in `pin`, which is from the text `checksums`.
    async fn verify(
        &self,
        cache: &Cache,
        source: &UpstreamSource,
        signature: &ReleaseSignature,
        pin: &LockedPackage,
        checksums: &str,
    ) -> Result<()> {
        let LockedPackage { version, sha256, .. } = pin;
        let path = source.file.path_in(version);
        let url = source.url_of(&signature.file, version);
        let signers = || -> Result<Signers<'_>> {
            Ok(Signers {
                authorities: sigstore::authorities(self.extra_authority.as_deref())?,
                identities: signature
                    .signers
                    .iter()
                    .map(|signer| signer.replace("{version}", version))
                    .collect(),
                issuer: signature.issuer.as_deref(),
            })
        };

        let verdict = match signature.format {
            SignatureFormat::Cosign => {
                let signed = self.read(cache, &format!("{url}.sig")).await?;
                let certificate = self.read(cache, &format!("{url}.cert")).await?;
                signers()?.verify_blob(sha256, &signed, &certificate)
            }
            SignatureFormat::Attestation => {
                let bundle = self.read(cache, &url).await?;
                signers()?.verify_attestation(sha256, &bundle)
            }
            SignatureFormat::Pgp => {
                let Some(archive_name) = source_archive(checksums) else {
                    return Err(ArtifactError::Unsigned { name: path });
                };
                let checksums_url = source.url_of(&source.checksums, version);
                let directory = checksums_url.trim_end_matches(|character: char| character != '/');
                let archive = self.read_bytes(cache, &format!("{directory}{archive_name}")).await?;

                // The checksums name no version, but the path of the keys in the signed archive does.
                let keys = text_in_tar(&archive, &signature.file.replace("{version}", version));
                let keyring = armored_keyring(&keys.unwrap_or_default());
                let is_trusted =
                    |fingerprint: &str| signature.signers.iter().any(|signer| signer == fingerprint);
                let text =
                    SignedText::parse(checksums).and_then(|signed| signed.verify(&keyring, is_trusted));

                let signed_digest = |name: &str| find_checksum(text.as_deref()?, name);
                let is_signed = signed_digest(file_name(&path)).as_ref() == Some(sha256)
                    && signed_digest(archive_name) == Some(Digest::of(&archive));
                is_signed.then_some(()).ok_or("its checksum has no signature by a key of the project")
            }
        };
        verdict.map_err(|why| ArtifactError::WrongSignature { name: path, why })
    }

    async fn read(&self, cache: &Cache, url: &str) -> Result<String> {
        self.read_bytes(cache, url).await.map(String::from_utf8_lossy_owned)
    }

    async fn read_bytes(&self, cache: &Cache, url: &str) -> Result<Vec<u8>> {
        let staging = cache.staging()?;
        let path = staging.path().join("download");
        self.downloader.download_within(url, None, &path, castrum_input::limits::CONFIGURATION).await?;
        std::fs::read(&path).map_err(ArtifactError::file("read", &path))
    }
}

/// The name of the archive of the sources in the output of `sha256sum`. It differs between the versions of runc.
fn source_archive(checksums: &str) -> Option<&str> {
    checksums.split_whitespace().find(|word| word.contains(".tar.")).map(file_name)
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
