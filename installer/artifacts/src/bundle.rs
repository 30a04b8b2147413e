//! Builds one deterministic archive (a bundle) per component and caches it by the digest of its inputs.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::{io, thread};

use castrum_config::stack::{DebSource, OciImage};
use castrum_model::manifest::Blob;
use castrum_model::names::{ComponentName, Digest};
use castrum_model::package::LockedPackage;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use serde::Serialize;
use tokio::sync::watch;

use super::cache::HashingWriter;
use super::download;
use super::elf::{GLIBC_LIBRARIES, Version, loader};
use super::relocate::relocate;
use super::tree::{EntryError, Filter, Tree};
use super::{
    Archive, ArtifactError, ArtifactSpec, Cache, Listener, Progress, ResolvedSource, Result, Stage, oci,
    pack, paths, unpack,
};

/// Part of the cache key. Increment it whenever the same inputs start to produce different bundle bytes.
const FORMAT: u32 = 2;

/// Documentation directories, which bundles omit because no binary needs them at run time.
const DOCUMENTATION: [&str; 4] = ["usr/share/doc", "usr/share/man", "usr/share/locale", "usr/share/lintian"];

/// The bundle that an earlier call of [`bundle`] built from the same inputs, if the cache still has it.
pub fn cached_bundle(cache: &Cache, spec: &ArtifactSpec, packages: &[LockedPackage]) -> Option<Blob> {
    cache.cached_bundle(&cache_key(spec, packages))
}

/// The oldest glibc that a host needs for a bundle that was built in this cache, as major and minor version. `None` if the
/// bundle needs none.
pub fn host_glibc(cache: &Cache, bundle: &Blob) -> Option<(u32, u32)> {
    cache.cached_result(&glibc_key(&bundle.digest)).flatten()
}

fn glibc_key(bundle: &Digest) -> Digest {
    Digest::of_json(&("glibc", bundle))
}

/// Packs a component's already fetched files into a cached blob, unless one exists for the same inputs.
pub async fn bundle(
    cache: &Cache,
    component: &ComponentName,
    spec: &ArtifactSpec,
    packages: &[LockedPackage],
    listener: Listener<'_>,
) -> Result<Blob> {
    let key = cache_key(spec, packages);
    if let Some(blob) = cache.cached_bundle(&key) {
        return Ok(blob);
    }

    let start = Progress { artifact: component.to_string(), stage: Stage::Unpack, done: 0, total: 0 };
    let (progress_tx, mut progress_rx) = watch::channel(start);
    let work =
        BundleJob { cache: cache.clone(), spec: spec.clone(), packages: packages.to_vec(), progress_tx };
    let mut task = tokio::task::spawn_blocking(move || work.build(&key));

    loop {
        tokio::select! {
            result = &mut task => {
                listener(progress_rx.borrow().clone());
                return result.map_err(|_| ArtifactError::Cancelled { artifact: component.to_string() })?;
            }
            Ok(()) = progress_rx.changed() => listener(progress_rx.borrow_and_update().clone()),
        }
    }
}

/// Bundles all components, with as many in parallel as there are CPUs. Equal inputs share one bundle.
pub async fn bundle_all(
    cache: &Cache,
    specs: &BTreeMap<ComponentName, ArtifactSpec>,
    locked: &BTreeMap<ComponentName, Vec<LockedPackage>>,
    listener: Listener<'_>,
) -> Result<BTreeMap<ComponentName, Blob>> {
    let parallelism = thread::available_parallelism().map_or(1, usize::from);
    let packages_of = |component: &ComponentName| locked.get(component).map_or(&[][..], Vec::as_slice);
    let mut sharing: BTreeMap<Digest, Vec<&ComponentName>> = BTreeMap::new();
    for (component, spec) in specs {
        sharing.entry(cache_key(spec, packages_of(component))).or_default().push(component);
    }
    let each = sharing.into_values().map(|components| async move {
        let first = components[0];
        let blob = bundle(cache, first, &specs[first], packages_of(first), listener).await?;
        Ok(components.into_iter().map(|component| (component.clone(), blob.clone())).collect::<Vec<_>>())
    });
    let bundles: Vec<_> = stream::iter(each).buffer_unordered(parallelism).try_collect().await?;
    Ok(bundles.into_iter().flatten().collect())
}

/// The digest of a bundle's inputs: source, image, package hashes, and the format and zstd settings.
fn cache_key(spec: &ArtifactSpec, packages: &[LockedPackage]) -> Digest {
    #[derive(Serialize)]
    struct BundleInputs<'a> {
        format: u32,
        zstd: u32,
        level: i32,
        source: &'a ResolvedSource,
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        extra: &'a [Archive],
        image: Option<&'a OciImage>,
        self_contained: bool,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        is_layer: bool,
        packages: Vec<&'a Digest>,
    }

    let inputs = BundleInputs {
        format: FORMAT,
        zstd: zstd::zstd_safe::version_number(),
        level: pack::LEVEL,
        source: &spec.source,
        extra: &spec.extra,
        image: spec.image.as_ref(),
        self_contained: spec.self_contained,
        is_layer: spec.is_layer,
        packages: packages.iter().map(|package| &package.sha256).collect(),
    };
    Digest::of_json(&inputs)
}

/// The blocking part of [`bundle`], which runs on its own thread.
struct BundleJob {
    cache: Cache,
    spec: ArtifactSpec,
    packages: Vec<LockedPackage>,
    progress_tx: watch::Sender<Progress>,
}

impl BundleJob {
    fn build(&self, cache_key: &Digest) -> Result<Blob> {
        let staging = self.cache.staging()?;
        let spool_error = |source| ArtifactError::Spool { source };
        let new_spool = || tempfile::tempfile_in(staging.path()).map_err(spool_error);

        let mut tree = self.build_tree(new_spool()?)?;
        let glibc = self.provide_libraries(&mut tree)?;
        let (mut nodes, mut spool) = tree.finish();
        if nodes.is_empty() {
            return Err(ArtifactError::Empty { component: self.name() });
        }

        if let Some(image) = &self.spec.image {
            let archive = oci::archive(image, self.spec.architecture, &nodes, &spool).map_err(spool_error)?;
            (nodes, spool) =
                single_file_tree(&image.name, oci::FILE_NAME, 0o644, &archive, new_spool()?)?.finish();
        }

        let total = pack::total_bytes(&nodes);
        let staged = staging.file()?;
        let mut on_progress = |done| self.report_progress(Stage::Pack, done, total).map_err(io::Error::other);
        let written = pack::write(&nodes, &spool, HashingWriter::new(staged.as_file()), &mut on_progress);
        let written = written.map_err(|source| self.write_error(source, staged.path()))?;

        let (digest, size) = written.finish();
        let blob = self.cache.store(staged, digest, size)?;
        self.cache.record_result(&glibc_key(&blob.digest), &glibc)?;
        self.cache.record_bundle(cache_key, &blob)?;
        Ok(blob)
    }

    fn build_tree(&self, spool: File) -> Result<Tree> {
        Ok(match &self.spec.source {
            ResolvedSource::Deb(deb) => self.build_package_tree(deb, spool)?,
            ResolvedSource::Archive(_) | ResolvedSource::Upstream(_) => self.build_archive_tree(spool)?,
            ResolvedSource::File(file, content) => {
                let mode = if file.executable { 0o755 } else { 0o644 };
                single_file_tree(&file.path, &file.target, mode, content.as_bytes(), spool)?
            }
            ResolvedSource::Program(name) => {
                let pinned =
                    self.packages.first().ok_or_else(|| ArtifactError::NotFetched { name: name.clone() })?;
                let path = self.cached_path(name, &pinned.sha256)?;
                let content = std::fs::read(&path).map_err(ArtifactError::file("read", &path))?;
                single_file_tree(name, &format!("bin/{name}"), 0o755, &content, spool)?
            }
        })
    }

    /// Adds the libraries that the files need if the packages include glibc, or else checks that none is missing. Returns
    /// the glibc version that the host must have.
    fn provide_libraries(&self, tree: &mut Tree) -> Result<Option<Version>> {
        if self.spec.is_layer {
            return Ok(None);
        }
        if self.spec.image.is_some() {
            return tree.check_libraries(&[]).map(|()| None);
        }
        if self.spec.is_deb() && tree.library(loader(self.spec.architecture)).is_some() {
            return relocate(tree, self.spec.architecture).map(|()| None);
        }
        if self.spec.self_contained {
            // Castrum's own programs unwind with libgcc, on which every distribution's glibc package depends.
            let unwinder = self.spec.program().map(|_| "libgcc_s.so.1");
            tree.check_libraries(&GLIBC_LIBRARIES.into_iter().chain(unwinder).collect::<Vec<_>>())?;
        }
        Ok(tree.needed_glibc())
    }

    fn new_tree(&self, filter: Filter, spool: File) -> Tree {
        if self.spec.is_layer { Tree::for_layer(filter, spool) } else { Tree::new(filter, spool) }
    }

    fn build_archive_tree(&self, spool: File) -> Result<Tree> {
        let archives = self.spec.archives(&self.packages);
        let keep = archives.iter().flat_map(kept_paths).cloned().collect();
        let mut tree = self.new_tree(Filter { keep, drop: Vec::new() }, spool);
        for archive in &archives {
            self.add_archive(&mut tree, archive)?;
        }
        Ok(tree)
    }

    fn add_archive(&self, tree: &mut Tree, archive: &Archive) -> Result<()> {
        let name = download::file_name(&archive.url);
        unpack::add_archive(tree, name, &self.cached_path(name, &archive.sha256)?, archive)?;
        tree.check_parents_are_dirs()?;
        // An upstream build may need none of the libraries that a Debian build needs.
        let is_library = |pattern: &str| pattern.contains("-linux-gnu") || pattern.contains(".so");
        let is_missing = |pattern: &&String| {
            !is_library(pattern) && !archive.links.contains_key(*pattern) && !tree.has_match(pattern)
        };
        if let Some(pattern) = kept_paths(archive).find(is_missing) {
            let path = archive.files.get(pattern).unwrap_or(pattern).clone();
            return Err(ArtifactError::MissingPath { archive: name.to_owned(), path });
        }
        add_links(tree, &archive.links)
    }

    fn build_package_tree(&self, deb: &DebSource, spool: File) -> Result<Tree> {
        let drop = DOCUMENTATION.into_iter().map(str::to_owned).chain(deb.drop.iter().cloned()).collect();
        let mut tree = self.new_tree(Filter { keep: deb.keep.iter().cloned().collect(), drop }, spool);
        let total = self.packages.iter().map(|package| package.size).sum();
        let mut done = 0;
        for LockedPackage { name, sha256, size, .. } in &self.packages {
            self.report_progress(Stage::Unpack, done, total)?;
            match self.spec.extra.iter().find(|archive| archive.sha256 == *sha256) {
                Some(archive) => self.add_archive(&mut tree, archive)?,
                None => unpack::add_deb(&mut tree, name, &self.cached_path(name, sha256)?)?,
            }
            done += *size;
        }
        self.report_progress(Stage::Unpack, done, total)?;
        tree.check_parents_are_dirs()?;
        add_links(&mut tree, &deb.links)?;
        Ok(tree)
    }

    fn cached_path(&self, name: &str, digest: &Digest) -> Result<PathBuf> {
        self.cache.blob(digest).ok_or_else(|| ArtifactError::NotFetched { name: name.to_owned() })?;
        Ok(self.cache.blob_path(digest))
    }

    fn name(&self) -> String {
        self.progress_tx.borrow().artifact.clone()
    }

    /// Reports progress. Fails if the caller dropped the receiver, which cancels the job.
    fn report_progress(&self, stage: Stage, done: u64, total: u64) -> Result<()> {
        if self.progress_tx.is_closed() {
            return Err(ArtifactError::Cancelled { artifact: self.name() });
        }
        self.progress_tx.send_if_modified(|progress| {
            // Reports in steps of about 1%, not for every buffer.
            let changed = progress.stage != stage || done == total || done - progress.done > total / 100;
            if changed {
                progress.stage = stage;
                progress.done = done;
                progress.total = total;
            }
            changed
        });
        Ok(())
    }

    fn write_error(&self, source: io::Error, path: &Path) -> ArtifactError {
        if self.progress_tx.is_closed() {
            return ArtifactError::Cancelled { artifact: self.name() };
        }
        ArtifactError::File { action: "write", path: path.to_owned(), source }
    }
}

fn kept_paths(archive: &Archive) -> impl Iterator<Item = &String> {
    archive.files.keys().chain(&archive.keep).chain(&archive.executable)
}

fn add_links(tree: &mut Tree, links: &BTreeMap<String, String>) -> Result<()> {
    for (path, target) in links {
        let bad = |why| ArtifactError::Link { path: path.clone(), target: target.clone(), why };
        tree.add_declared_link(path, target).map_err(bad)?;
    }
    Ok(())
}

/// A tree that holds only `content`, at `path`. Errors attribute the file to `origin`.
fn single_file_tree(origin: &str, path: &str, mode: u32, content: &[u8], spool: File) -> Result<Tree> {
    let mut tree = Tree::new(Filter::default(), spool);
    tree.begin(origin);
    let refused =
        |why| ArtifactError::ForbiddenEntry { package: origin.to_owned(), path: path.to_owned(), why };
    let target = paths::normalize_entry_path(path.as_bytes(), 0).map_err(refused)?;
    match tree.add_file(target.ok_or_else(|| refused("is not a file path"))?, mode, content) {
        Ok(_) => Ok(tree),
        Err(EntryError::Rule(why)) => Err(refused(why)),
        Err(EntryError::Conflict(_)) => Err(refused("appears twice")),
        Err(EntryError::Read(source) | EntryError::Spool(source)) => Err(ArtifactError::Spool { source }),
    }
}
