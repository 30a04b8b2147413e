//! Deletes images.
//!
//! A deletion is itself a push: an empty image, the tombstone, which masters copy like any other. So a master that was
//! down deletes the image too, instead of bringing it back.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use castrum_kube_api::pushes::{REPOSITORIES_DIRECTORY, TAGS_DIRECTORY};
use oci_client::client::Config;

use crate::history::Push;
use crate::writer::{Storage, Writer};

/// Deletes `last` and the earlier pushes of its tag.
pub async fn delete(storage: &Storage, writer: &Writer, last: &Push) -> Result<()> {
    let registry = &writer.registry;
    let tombstone = last.tombstone();
    let reference = registry.reference(&tombstone.repository, &tombstone.immutable_tag());
    let empty = Config::oci_v1(b"{}".to_vec(), None);
    registry.client.push(&reference, &[], empty, &registry.gateway.credentials(), None).await?;
    prune(storage, writer).await
}

/// Removes the pushes that have a tombstone, and frees their space.
///
/// The API of the registry cannot delete a single tag, and its `--delete-untagged` also deletes the images of a
/// multi-platform index (distribution/distribution#3178). So this edits the links that `registry/storage/paths.go` describes.
pub async fn prune(storage: &Storage, writer: &Writer) -> Result<()> {
    let pushes = writer.registry.pushes().await?;
    let (deleted, kept): (BTreeSet<_>, BTreeSet<_>) =
        pushes.iter().cloned().partition(|push| push.is_deleted_by(&pushes));

    for repository in deleted.iter().map(|push| &push.repository).collect::<BTreeSet<_>>() {
        let directory = repository_directory(storage, repository);
        let tags = directory.join(TAGS_DIRECTORY);
        let is_here = |push: &&Push| push.repository == *repository;

        for push in deleted.iter().filter(is_here).filter(|push| !push.is_superseded_by(&kept)) {
            remove(&tags.join(&push.tag))?;
        }
        let remaining: Vec<_> = kept.iter().filter(is_here).collect();
        keep_only(storage, writer, repository, &remaining).await?;

        // The immutable tags go last, so that an interrupted deletion is repeated.
        if remaining.is_empty() {
            remove(&directory.join("_layers"))?;
            remove(&directory.join("_manifests"))?;
        }
        for push in deleted.iter().filter(is_here) {
            remove(&tags.join(push.immutable_tag()))?;
        }
    }
    Ok(())
}

/// Frees the space of a push that has failed.
pub async fn remove_unused(storage: &Storage, writer: &Writer, repository: &str) -> Result<()> {
    let pushes = writer.registry.pushes_of(repository).await?;
    keep_only(storage, writer, repository, &Vec::from_iter(&pushes)).await
}

/// Deletes the repository's manifests that none of `pushes` needs, and then the unused layers.
async fn keep_only(storage: &Storage, writer: &Writer, repository: &str, pushes: &[&Push]) -> Result<()> {
    let mut used = BTreeSet::new();
    for push in pushes {
        used.extend(writer.registry.inspect(repository, &push.immutable_tag()).await?.manifests);
    }

    let revisions = repository_directory(storage, repository).join("_manifests/revisions/sha256");
    if revisions.exists() {
        for revision in revisions.read_dir()? {
            let revision = revision?;
            if !used.contains(&format!("sha256:{}", revision.file_name().display())) {
                remove(&revision.path())?;
            }
        }
    }
    storage.collect_garbage(writer).await
}

fn repository_directory(storage: &Storage, repository: &str) -> PathBuf {
    storage.root.join("docker").join(REPOSITORIES_DIRECTORY).join(repository)
}

fn remove(directory: &Path) -> Result<()> {
    match std::fs::remove_dir_all(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("failed to delete {}", directory.display())),
    }
}
