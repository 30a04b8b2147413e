//! Moves a complete image from the uploads into the registry, and has the other masters copy it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use castrum_kube_api::images::PUSH_PORT;
use castrum_kube_runtime::status::{describe, runtime_directory};
use castrum_model::names::Digest;
use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use http::StatusCode;
use http::header::{ACCEPT, CONTENT_LENGTH};
use k8s_openapi::jiff;
use oci_client::errors::OciDistributionError;
use serde::{Deserialize, Serialize};
use tokio::fs::File;

use super::manifest::{Manifest, Reference};
use super::protocol::{COPY_PATH, Failure};
use super::uploads::{MIN_FILE_BYTES, Uploads, chunks};
use super::{MAX_DOCUMENT_BYTES, READER_URL, Server};
use crate::client::{MEDIA_TYPES, Registry};
use crate::history::Push;
use crate::{deletion, replication};

/// How long a push waits for the other masters. They finish their copies afterwards.
const COPY_TIMEOUT: Duration = Duration::from_secs(45);

/// Asks a master to copy a push now, and not only with its next comparison.
#[derive(Serialize, Deserialize)]
struct CopyRequest {
    source: IpAddr,
    push: Push,
}

/// A manifest whose references all exist in its repository, with the sizes that it declares.
struct CompleteImage {
    root: Manifest,
    /// The entries of `root`, if that is an index.
    entries: Vec<Manifest>,
}

impl CompleteImage {
    /// Each manifest comes before the index that names it.
    fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        self.entries.iter().chain([&self.root])
    }

    fn blobs(&self) -> Vec<&Reference> {
        self.manifests().filter(|manifest| !manifest.is_index()).flat_map(|image| &image.references).collect()
    }
}

impl Server {
    pub(super) async fn push_tag(
        self: &Arc<Self>,
        uploads: &Arc<Uploads>,
        repository: &str,
        tag: &str,
        manifest: Bytes,
    ) -> Result<Digest, Failure> {
        let turn = Arc::clone(&self.write_turn).lock_owned().await;
        let image = self.verify(uploads, repository, Manifest::parse(manifest)?).await?;
        uploads.reserve(MIN_FILE_BYTES.max(image.root.bytes.len() as u64)).await?;
        let digest = image.root.digest();

        // A client that hangs up must not interrupt the write.
        let server = Arc::clone(self);
        let uploads = Arc::clone(uploads);
        let repository = repository.to_owned();
        let tag = tag.to_owned();
        let task = tokio::spawn(async move {
            let push = server.store(&uploads, &repository, &tag, &image).await?;
            drop(image);
            drop(turn);
            server.announce(push).await
        });
        task.await.context("the push ended unexpectedly")?.map_err(push_failure)?;
        Ok(digest)
    }

    async fn verify(
        &self,
        uploads: &Uploads,
        repository: &str,
        root: Manifest,
    ) -> Result<CompleteImage, Failure> {
        let wrong_size = |reference: &Reference| {
            Failure::InvalidManifest(format!("it has the wrong size for sha256:{}", reference.digest))
        };

        let mut entries = Vec::new();
        let mut entry_bytes = 0;
        for reference in if root.is_index() { root.references.as_slice() } else { &[] } {
            entry_bytes = reference.size.saturating_add(entry_bytes);
            if entry_bytes > MAX_DOCUMENT_BYTES as u64 {
                return Err(Failure::InvalidManifest("its entries are larger than 1 MiB".to_owned()));
            }
            if self.size_of(uploads, repository, "manifests", &reference.digest).await? != reference.size {
                return Err(wrong_size(reference));
            }

            let entry = Manifest::parse(self.read_manifest(uploads, repository, &reference.digest).await?)?;
            if entry.is_index() || entry.digest() != reference.digest {
                return Err(Failure::InvalidManifest("the entries of an index must be images".to_owned()));
            }
            entries.push(entry);
        }

        let image = CompleteImage { root, entries };
        for blob in image.blobs() {
            if self.size_of(uploads, repository, "blobs", &blob.digest).await? != blob.size {
                return Err(wrong_size(blob));
            }
        }
        Ok(image)
    }

    /// The size of an upload, or else of the stored blob or manifest.
    async fn size_of(
        &self,
        uploads: &Uploads,
        repository: &str,
        collection: &str,
        digest: &Digest,
    ) -> Result<u64, Failure> {
        if let Some(size) = uploads.size(repository, digest) {
            return Ok(size);
        }

        let request = self.reader.head(format!("{READER_URL}/v2/{repository}/{collection}/sha256:{digest}"));
        let response = request
            .header(ACCEPT, MEDIA_TYPES.join(","))
            .send()
            .await
            .context("failed to read the registry")?;
        let length =
            response.headers().get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        match length {
            Some(size) if response.status().is_success() => Ok(size),
            _ => Err(Failure::UnknownBlob(digest.clone())),
        }
    }

    async fn read_manifest(&self, uploads: &Uploads, repository: &str, digest: &Digest) -> Result<Bytes> {
        if let Ok(uploaded) = tokio::fs::read(uploads.path(repository, digest)).await {
            return Ok(uploaded.into());
        }

        let request = self.reader.get(format!("{READER_URL}/v2/{repository}/manifests/sha256:{digest}"));
        Ok(request.header(ACCEPT, MEDIA_TYPES.join(",")).send().await?.error_for_status()?.bytes().await?)
    }

    async fn store(
        &self,
        uploads: &Uploads,
        repository: &str,
        tag: &str,
        image: &CompleteImage,
    ) -> Result<Push> {
        let writer = self.storage.open(&runtime_directory()?).await?;
        let push = writer.registry.next_push(repository, tag, jiff::Timestamp::now()).await?;

        if let Err(error) = write(uploads, &writer.registry, &push, image).await {
            // No command could list or delete the parts that were written.
            deletion::remove_unused(&self.storage, &writer, repository).await?;
            return Err(error.context("the registry refused the image"));
        }

        for reference in image.manifests().flat_map(|manifest| &manifest.references) {
            uploads.discard(repository, &reference.digest);
        }
        uploads.discard(repository, &image.root.digest());
        Ok(push)
    }

    /// A node resolves a tag at any master, so a push should end only when all of them have it.
    pub(super) async fn announce(&self, push: Push) -> Result<()> {
        let request = &CopyRequest { source: self.masters.address, push };
        let copies = self.masters.peers()?.into_iter().map(|peer| async move {
            let url = format!("https://{}{COPY_PATH}", SocketAddr::new(peer, PUSH_PORT));
            let response = self.notifier.post(url).json(request).timeout(COPY_TIMEOUT).send().await;
            if let Err(error) = response.and_then(reqwest::Response::error_for_status) {
                tracing::warn!("the master {peer} will copy the image later: {}", describe(&error.into()));
            }
        });
        join_all(copies).await;
        Ok(())
    }

    pub(super) async fn copy_from_peer(self: Arc<Self>, body: &[u8]) -> Result<Response, Failure> {
        let CopyRequest { source, push } =
            serde_json::from_slice(body).context("the request is not valid")?;
        if !self.masters.peers()?.contains(&source) {
            return Err(Failure::Denied(format!("{source} is not a master")));
        }

        let turn = Arc::clone(&self.write_turn).lock_owned().await;
        let copy = async move {
            let _turn = turn;
            replication::copy_one(&self.storage, &self.masters, source, push).await
        };
        tokio::spawn(copy).await.context("the copy ended unexpectedly")??;
        Ok(StatusCode::NO_CONTENT.into_response())
    }
}

async fn write(uploads: &Uploads, registry: &Registry, push: &Push, image: &CompleteImage) -> Result<()> {
    let repository = &push.repository;
    for blob in image.blobs() {
        let digest = format!("sha256:{}", blob.digest);
        let target = registry.reference(repository, &digest);
        if !registry.client.blob_exists(&target, &digest).await? {
            let content = chunks(File::open(uploads.path(repository, &blob.digest)).await?);
            registry.client.push_blob_stream(&target, content.err_into(), &digest, Some(blob.size)).await?;
        }
    }

    for manifest in image.manifests() {
        let target = registry.reference(repository, &format!("sha256:{}", manifest.digest()));
        registry
            .client
            .push_manifest_raw(&target, manifest.bytes.clone(), manifest.media_type.parse()?)
            .await?;
    }

    // Tagging reads the image back in the same way in which the other masters will.
    let root = format!("sha256:{}", image.root.digest());
    registry.copy_from(registry, repository, &root, &[push.tag.clone(), push.immutable_tag()]).await.map(drop)
}

/// Blames the manifest if the registry rejects it, or if the other masters could not read it.
fn push_failure(error: anyhow::Error) -> Failure {
    if let Some(OciDistributionError::ServerError { code: 400, message, .. }) = error.downcast_ref() {
        return Failure::InvalidManifest(format!("the registry answers {}", message.trim()));
    }
    if error.is::<serde_json::Error>() {
        return Failure::InvalidManifest("a field is missing, or has the wrong type".to_owned());
    }
    Failure::Internal(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_manifest_is_the_fault_of_the_client() {
        let failure = |code| {
            let url = "http://127.0.0.1:1/v2/".to_owned();
            let error = OciDistributionError::ServerError { code, url, message: "invalid".to_owned() };
            push_failure(anyhow::Error::new(error).context("the registry refused the image"))
        };

        assert_eq!(failure(400).to_string(), "the manifest is refused: the registry answers invalid");
        assert!(matches!(failure(500), Failure::Internal(_)));
    }
}
