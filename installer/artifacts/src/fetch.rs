//! Downloads pinned files into the cache. Each file is verified against its pinned digest and stored
//! atomically.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use castrum_model::names::Digest;
use castrum_model::package::LockedPackage;
use tokio::time::{self, MissedTickBehavior};

use super::download::{Downloader, file_name};
use super::{Archive, ArtifactError, Cache, Listener, Progress, Result, Stage};
use crate::mirror::{Locked, Specs};

/// How often download progress is polled.
const TICK: Duration = Duration::from_millis(200);

/// The archives and the Debian packages that are not cached.
pub(crate) fn missing_files(
    cache: &Cache,
    specs: &Specs,
    locked: &Locked,
) -> (Vec<Archive>, Vec<LockedPackage>) {
    let archives =
        specs.iter().flat_map(|(name, spec)| spec.archives(locked.get(name).map_or(&[], Vec::as_slice)));
    let mut archives: BTreeMap<_, _> = archives.map(|archive| (archive.sha256.clone(), archive)).collect();
    archives.retain(|digest, _| cache.blob(digest).is_none());

    // A pinned conda package is downloaded as an archive.
    let mut packages: BTreeMap<_, _> =
        locked.values().flatten().map(|package| (&package.sha256, package)).collect();
    packages.retain(|digest, _| cache.blob(digest).is_none() && !archives.contains_key(*digest));
    (archives.into_values().collect(), packages.into_values().cloned().collect())
}

pub(crate) async fn fetch_archive(
    downloader: &Downloader,
    cache: &Cache,
    archive: Archive,
    listener: Listener<'_>,
) -> Result<()> {
    fetch_file(downloader, cache, &archive.url, file_name(&archive.url), &archive.sha256, 0, listener).await
}

/// Downloads `url` into the cache. `name` and `size`, which is zero if unknown, are for progress and errors.
pub(crate) async fn fetch_file(
    downloader: &Downloader,
    cache: &Cache,
    url: &str,
    name: &str,
    sha256: &Digest,
    size: u64,
    listener: Listener<'_>,
) -> Result<()> {
    let staging = cache.staging()?;
    let to = staging.path().join("download");
    let watch = || Some(progress(name, to.metadata().ok()?.len(), size));
    with_progress(downloader.download(url, &to), watch, listener).await?;
    let size = verify_and_store(cache, to, name, sha256).await?;
    listener(progress(name, size, size));
    Ok(())
}

fn progress(artifact: &str, done: u64, total: u64) -> Progress {
    Progress { artifact: artifact.to_owned(), stage: Stage::Fetch, done, total }
}

/// Awaits `work`, polling `watch` and sending changed progress values to the listener.
async fn with_progress<T>(
    work: impl Future<Output = T>,
    watch: impl Fn() -> Option<Progress>,
    listener: Listener<'_>,
) -> T {
    let mut reported = None;
    let mut ticks = time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            result = &mut work => return result,
            _ = ticks.tick() => {
                if let Some(observed) = watch() && reported.replace(observed.done) != Some(observed.done) {
                    listener(observed);
                }
            }
        }
    }
}

/// Runs [`Cache::verify_and_store`] on a blocking thread, and returns the size of the file.
async fn verify_and_store(cache: &Cache, path: PathBuf, name: &str, expected: &Digest) -> Result<u64> {
    let cache = cache.clone();
    let artifact = name.to_owned();
    let expected = expected.clone();
    let hashed =
        tokio::task::spawn_blocking(move || cache.verify_and_store(&artifact, &path, &expected)).await;
    hashed.map_err(|_| ArtifactError::Cancelled { artifact: name.to_owned() })?.map(|blob| blob.size)
}
