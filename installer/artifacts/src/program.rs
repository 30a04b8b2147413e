//! Programs from conda packages, archives and bundles, to run on this machine.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use castrum_common::atomic;
use castrum_config::stack::CondaPackage;
use castrum_model::names::Digest;
use rattler_conda_types::Subdir;
use tokio::sync::Mutex;

use super::download::{Downloader, file_name};
use super::fetch::fetch_archive;
use super::spec::conda_url;
use super::tree::{Filter, Node, Tree};
use super::{Archive, ArtifactError, Cache, Result, unpack};

/// Makes concurrent callers share one download.
static FIRST_USE: Mutex<()> = Mutex::const_new(());

/// Returns the path of an executable copy of the regular file `path` in `package`. On first use, extracts the file, and
/// downloads the package from the conda `channel` unless it is cached.
pub async fn conda_program(
    cache: &Cache,
    channel: Option<&str>,
    package: &CondaPackage,
    path: &str,
) -> Result<PathBuf> {
    let archive = Archive::new(conda_url(channel, Subdir::Linux64, &package.file)?, package.sha256.clone());
    archived_program(cache, archive, path).await
}

impl Cache {
    /// Returns the path of an executable copy of the regular file `path` in a bundle, extracting it on first use.
    pub fn program(&self, bundle: &Digest, path: &str) -> Result<PathBuf> {
        let target = self.program_path(bundle, path);
        if !target.is_file() {
            extract(self, &Archive::new(bundle.to_string(), bundle.clone()), path.to_owned(), &target)?;
        }
        Ok(target)
    }
}

pub(crate) async fn archived_program(cache: &Cache, archive: Archive, path: &str) -> Result<PathBuf> {
    let _first_use = FIRST_USE.lock().await;
    let target = cache.program_path(&archive.sha256, path);
    if target.is_file() {
        return Ok(target);
    }
    if cache.blob(&archive.sha256).is_none() {
        fetch_archive(&Downloader::default(), cache, archive.clone(), &|_| ()).await?;
    }
    let artifact = path.to_owned();
    let cache = cache.clone();
    let path = path.to_owned();
    let task = tokio::task::spawn_blocking(move || extract(&cache, &archive, path, &target).map(|()| target));
    task.await.map_err(|_| ArtifactError::Cancelled { artifact })?
}

fn extract(cache: &Cache, archive: &Archive, path: String, target: &Path) -> Result<()> {
    let name = file_name(&archive.url);
    let staging = cache.staging()?;
    let spool = tempfile::tempfile_in(staging.path()).map_err(|source| ArtifactError::Spool { source })?;
    let mut tree = Tree::new(Filter { keep: vec![path.clone()], drop: Vec::new() }, spool);
    unpack::add_archive(&mut tree, name, &cache.blob_path(&archive.sha256), archive)?;
    let (nodes, spool) = tree.finish();
    let Some(Node::File { content, .. }) = nodes.get(&path) else {
        return Err(ArtifactError::MissingPath { archive: name.to_owned(), path });
    };

    let mut staged = staging.file()?;
    let install = || {
        io::copy(&mut spool.reader(*content), &mut staged)?;
        staged.as_file().set_permissions(fs::Permissions::from_mode(0o755))?;
        fs::create_dir_all(atomic::directory_of(target))?;
        atomic::persist(staged, target)
    };
    install().map_err(ArtifactError::file("write", target))
}
