//! Resolves and downloads Debian packages without apt (docs/design/platform.md).
//!
//! A release is resolved from the first of: package lists that an earlier command cached, the shipped pins if they
//! cover all requested packages, and the mirror's current package lists.

mod index;
mod signature;
mod urls;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read as _;

use castrum_model::names::{ComponentName, Digest};
use castrum_model::os::{ACCEPT_EXPIRED_LISTS, Architecture, SUITE};
use castrum_model::package::LockedPackage;
use futures_util::future::{self, FutureExt as _};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use liblzma::read::XzDecoder;
use tokio::sync::OnceCell;

use self::index::PackageIndex;
use self::urls::ArchiveUrls;
use super::download::Downloader;
use super::fetch::{fetch_archive, fetch_file, missing_files};
use super::packages::parse_paragraphs;
use super::{Archive, ArtifactError, ArtifactSpec, Cache, Listener, Result};

/// The entries of Debian's package lists that the built-in stacks and the catalog need.
const SHIPPED_PINS: &str = include_str!("../data/pins.tsv");
/// The public keys of Debian's archive, from the package `debian-archive-keyring`.
const DEBIAN_KEYS: &[u8] = include_bytes!("../data/debian-archive-keyring.gpg");
/// Maximum number of concurrent downloads.
const DOWNLOADS: usize = 4;

pub(crate) type Specs = BTreeMap<ComponentName, ArtifactSpec>;
pub(crate) type Locked = BTreeMap<ComponentName, Vec<LockedPackage>>;

/// Whether to refresh the package lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListFreshness {
    /// Use the cached lists or the shipped pins, and download lists only if neither will do.
    Cached,
    /// Download the current lists.
    Fresh,
}

/// A client for a mirror of Debian's main and security archives.
#[derive(Debug)]
pub struct Mirror {
    /// The blueprint's mirror.
    url: Option<String>,
    architecture: Architecture,
    /// Found on the first download, because cached packages need no mirror.
    archives: OnceCell<Option<ArchiveUrls>>,
    pub(crate) accepts_expired: bool,
    keys: Vec<u8>,
    pins: String,
    downloader: Downloader,
}

impl Mirror {
    /// Without the blueprint's `url`, this machine's configuration selects the mirror.
    pub fn new(url: Option<&str>) -> Self {
        let accepts_expired = std::env::var(ACCEPT_EXPIRED_LISTS).is_ok_and(|value| value == "1");
        Self { accepts_expired, ..Self::with_data(url, DEBIAN_KEYS, SHIPPED_PINS) }
    }

    /// A client for `specs`, which must all have the same architecture.
    pub fn for_specs(url: Option<&str>, specs: &Specs) -> Self {
        match specs.values().map(|spec| spec.architecture).find(|architecture| !architecture.is_default()) {
            // The shipped pins are for the default architecture.
            Some(architecture) => Self { architecture, pins: String::new(), ..Self::new(url) },
            None => Self::new(url),
        }
    }

    pub(crate) fn with_data(url: Option<&str>, keys: &[u8], pins: &str) -> Self {
        Self {
            url: url.map(str::to_owned),
            architecture: Architecture::default(),
            archives: OnceCell::new(),
            accepts_expired: false,
            keys: keys.to_vec(),
            pins: pins.to_owned(),
            downloader: Downloader::default(),
        }
    }

    /// Whether the blueprint or this machine names a mirror.
    pub async fn is_known(&self) -> bool {
        ArchiveUrls::find(self.url.as_deref()).await.is_some()
    }

    /// The URL of the security updates for `release`, where `None` is the default suite. `None` if no mirror is known.
    pub async fn security_list_url(
        &self,
        release: Option<&str>,
        architecture: Architecture,
    ) -> Option<String> {
        let archive = self.archive(true).await.ok()?;
        let release = release.unwrap_or(SUITE);
        Some(format!("{archive}/dists/{release}-security/main/binary-{architecture}/Packages.xz"))
    }

    /// Whether the shipped pins have all Debian packages that `spec` needs.
    pub fn pins_cover(&self, spec: &ArtifactSpec) -> bool {
        let mut releases = by_release([((), spec)]).into_iter();
        releases.all(|(release, parts)| self.pinned_index(release.as_deref(), &parts).is_some())
    }

    /// Returns new content for `data/pins.tsv`, which covers `specs` with the mirror's current packages.
    pub async fn generate_pins(&self, cache: &Cache, specs: &[ArtifactSpec]) -> Result<String> {
        let mut text = index::PINS_HEADER.to_owned();
        for (release, parts) in by_release(specs.iter().map(|spec| ((), spec))) {
            let release = release.as_deref().unwrap_or(SUITE);
            let index = self.index(cache, release, ListFreshness::Fresh).await?;
            text.push_str(&index.to_pins(release, parts.iter().map(|((), part)| part))?);
        }
        Ok(text)
    }

    /// Pins the exact packages of each component, dependencies included, sorted by name.
    pub async fn resolve(&self, cache: &Cache, specs: &Specs, lists: ListFreshness) -> Result<Locked> {
        let mut pinned: Locked =
            specs.iter().map(|(name, spec)| (name.clone(), Vec::from_iter(spec.archive_package()))).collect();
        for (release, parts) in by_release(specs) {
            let name = release.as_deref().unwrap_or(SUITE);
            let may_use_pins = lists == ListFreshness::Cached && self.cached_lists(cache, name).is_none();
            let index = match may_use_pins.then(|| self.pinned_index(release.as_deref(), &parts)).flatten() {
                Some(index) => index,
                None => self.index(cache, name, lists).await?,
            };
            for (component, part) in parts {
                let mut packages = index.resolve(&part)?;
                packages.extend(part.extra.iter().filter_map(Archive::locked_package));
                packages.sort();
                pinned.insert(component.clone(), packages);
            }
        }
        Ok(pinned)
    }

    /// Downloads the archives in `specs`, and the packages in `locked`, which were resolved for the releases in `specs`.
    pub async fn fetch(
        &self,
        cache: &Cache,
        specs: &Specs,
        locked: &Locked,
        listener: Listener<'_>,
    ) -> Result<()> {
        let (archives, packages) = missing_files(cache, specs, locked);
        let mut downloads = Vec::new();
        for archive in archives {
            downloads.push(fetch_archive(&self.downloader, cache, archive, listener).left_future());
        }
        for package in &packages {
            downloads.push(self.fetch_package(cache, package, package.path.clone(), listener).right_future());
        }
        stream::iter(downloads).buffer_unordered(DOWNLOADS).try_for_each(future::ok).await?;

        // A point release moves files out of the security archive, and a lock file may have no paths.
        let missing = || packages.iter().find(|package| cache.blob(&package.sha256).is_none());
        let releases: BTreeSet<_> = specs.values().filter_map(|spec| spec.release.as_deref()).collect();
        for release in releases.into_iter().chain([SUITE]) {
            let Some(first) = missing() else { break };
            let index = match self.index(cache, release, ListFreshness::Fresh).await {
                Ok(index) => index,
                Err(error) if first.path.is_none() || matches!(error, ArtifactError::NoSuite { .. }) => {
                    return Err(error);
                }
                // The missing package is the better explanation, and refreshing the pins reports this error.
                Err(_) => break,
            };
            for package in &packages {
                if cache.blob(&package.sha256).is_none() {
                    self.fetch_package(cache, package, index.path_of(package), listener).await?;
                }
            }
        }
        missing().cloned().map_or(Ok(()), |LockedPackage { name, version, .. }| {
            Err(ArtifactError::PinnedVersionMissing { name, version })
        })
    }

    /// Resolves `specs` and downloads their files. Uses the current package lists if the mirror has removed a file that the
    /// shipped pins or the cached lists name.
    pub async fn resolve_and_fetch(
        &self,
        cache: &Cache,
        specs: &Specs,
        listener: Listener<'_>,
    ) -> Result<Locked> {
        let attempt = async |lists| {
            let locked = self.resolve(cache, specs, lists).await?;
            self.fetch(cache, specs, &locked, listener).await.map(|()| locked)
        };
        match attempt(ListFreshness::Cached).await {
            Err(ArtifactError::PinnedVersionMissing { .. }) => attempt(ListFreshness::Fresh).await,
            result => result,
        }
    }

    /// Downloads `package` into the cache, unless the mirror has no file at `path`.
    async fn fetch_package(
        &self,
        cache: &Cache,
        package: &LockedPackage,
        path: Option<String>,
        listener: Listener<'_>,
    ) -> Result<()> {
        let Some(path) = path else { return Ok(()) };
        let archive = self.archive(path.starts_with("pool/updates/")).await?;
        // Some object stores read an unescaped `+` as a space.
        let url = format!("{archive}/{}", path.replace('+', "%2B"));
        let url = if url.starts_with("file:") { url.replace("%2B", "+") } else { url };
        let LockedPackage { name, sha256, size, .. } = package;
        match fetch_file(&self.downloader, cache, &url, name, sha256, *size, listener).await {
            Err(ArtifactError::NotOnServer { .. }) => Ok(()),
            result => result,
        }
    }

    async fn archive(&self, is_security: bool) -> Result<&str> {
        let urls = self.archives.get_or_init(|| ArchiveUrls::find(self.url.as_deref())).await;
        let urls = urls.as_ref().ok_or(ArtifactError::NoMirror)?;
        Ok(if is_security { &urls.security } else { &urls.main })
    }

    /// The shipped pins of `release`, if they cover all `parts`.
    fn pinned_index<K>(&self, release: Option<&str>, parts: &[(K, ArtifactSpec)]) -> Option<PackageIndex> {
        let index = PackageIndex::from_pins(&self.pins, release.unwrap_or(SUITE));
        parts.iter().all(|(_, part)| index.covers(part)).then_some(index)
    }

    /// Includes the shipped pins, so that a newer Castrum prefers its pins to the lists that an older one cached.
    fn lists_key(&self, release: &str) -> Digest {
        Digest::of_json(&("lists", &self.url, release, self.architecture, Digest::of(self.pins.as_bytes())))
    }

    /// The blobs that hold the verified package lists of `release`.
    fn cached_lists(&self, cache: &Cache, release: &str) -> Option<Vec<Digest>> {
        let lists: Vec<Digest> = cache.cached_result(&self.lists_key(release))?;
        lists.iter().all(|list| cache.blob(list).is_some()).then_some(lists)
    }

    /// Reads the package lists of `release`, its updates and its security updates.
    async fn index(&self, cache: &Cache, release: &str, freshness: ListFreshness) -> Result<PackageIndex> {
        let cached =
            if freshness == ListFreshness::Cached { self.cached_lists(cache, release) } else { None };
        let mut lists = cached.unwrap_or_default();
        if lists.is_empty() {
            for suffix in ["", "-updates", "-security"] {
                lists.push(self.fetch_list(cache, &format!("{release}{suffix}")).await?);
            }
            cache.record_result(&self.lists_key(release), &lists)?;
        }
        let paths: Vec<_> = lists.iter().map(|list| cache.blob_path(list)).collect();
        let task = tokio::task::spawn_blocking(move || {
            let mut paragraphs = Vec::new();
            for path in paths {
                let mut text = String::new();
                let read = File::open(&path)
                    .and_then(|file| XzDecoder::new_multi_decoder(file).read_to_string(&mut text));
                read.map_err(ArtifactError::file("read", path))?;
                paragraphs.extend(parse_paragraphs(&text));
            }
            Ok(PackageIndex::new(paragraphs))
        });
        task.await.map_err(|_| ArtifactError::Cancelled { artifact: release.to_owned() })?
    }

    /// Verifies the `InRelease` file of `suite`, and caches the package list that it names. Returns the list's digest.
    async fn fetch_list(&self, cache: &Cache, suite: &str) -> Result<Digest> {
        let base = format!("{}/dists/{suite}", self.archive(suite.ends_with("-security")).await?);
        let staging = cache.staging()?;
        let path = staging.path().join("InRelease");
        let url = format!("{base}/InRelease");
        self.downloader
            .download_within(&url, None, &path, castrum_input::limits::CONFIGURATION)
            .await
            .map_err(|error| match error {
                ArtifactError::NotOnServer { host, missing, .. } => {
                    ArtifactError::NoSuite { suite: suite.to_owned(), host, missing }
                }
                error => error,
            })?;
        let signed = fs::read(&path).map_err(ArtifactError::file("read", &path))?;
        let release = signature::verify(suite, &String::from_utf8_lossy(&signed), &self.keys)?;
        if signature::has_expired(&release) && !self.accepts_expired {
            return Err(ArtifactError::Expired { suite: suite.to_owned() });
        }

        let directory = format!("main/binary-{}", self.architecture);
        let digest =
            signature::digest_of(&release, &format!("{directory}/Packages.xz")).ok_or_else(|| {
                ArtifactError::Untrusted {
                    suite: suite.to_owned(),
                    why: "it has no sha256 for the package list",
                }
            })?;
        if cache.blob(&digest).is_some() {
            return Ok(digest);
        }
        // The path by hash stays valid while the mirror is updated, but not every mirror has it.
        let name = format!("{suite}/Packages.xz");
        let by_hash = format!("{base}/{directory}/by-hash/SHA256/{}", digest.as_str());
        let mut result = fetch_file(&self.downloader, cache, &by_hash, &name, &digest, 0, &|_| ()).await;
        if result.is_err() {
            let url = format!("{base}/{directory}/Packages.xz");
            result = fetch_file(&self.downloader, cache, &url, &name, &digest, 0, &|_| ()).await;
        }
        result.map(|()| digest)
    }
}

/// Groups the Debian sources among `specs` by release. `None` is the default suite.
fn by_release<'a, K: Copy>(
    specs: impl IntoIterator<Item = (K, &'a ArtifactSpec)>,
) -> BTreeMap<Option<String>, Vec<(K, ArtifactSpec)>> {
    let mut releases: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (key, spec) in specs.into_iter().filter(|(_, spec)| spec.is_deb()) {
        let release = spec.release.clone().filter(|release| release != SUITE);
        releases.entry(release).or_default().push((key, spec.with_release_packages()));
    }
    releases
}
