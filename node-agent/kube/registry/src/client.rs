//! Lists and copies images through the OCI distribution API.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::TryStreamExt as _;
use k8s_openapi::jiff;
use oci_client::client::{ClientConfig, ClientProtocol};
use oci_client::errors::{OciDistributionError, OciErrorCode};
use oci_client::manifest::{
    IMAGE_MANIFEST_LIST_MEDIA_TYPE, IMAGE_MANIFEST_MEDIA_TYPE, OCI_IMAGE_INDEX_MEDIA_TYPE,
    OCI_IMAGE_MEDIA_TYPE, OciDescriptor, OciManifest,
};
use oci_client::{Client, Reference};

use crate::gateway::Gateway;
use crate::history::Push;

pub const MEDIA_TYPES: [&str; 4] = [
    IMAGE_MANIFEST_MEDIA_TYPE,
    IMAGE_MANIFEST_LIST_MEDIA_TYPE,
    OCI_IMAGE_MEDIA_TYPE,
    OCI_IMAGE_INDEX_MEDIA_TYPE,
];
const PAGE_SIZE: usize = 100;
/// Also limits the upload of one layer, because the response comes only afterwards.
const READ_TIMEOUT: Duration = Duration::from_mins(30);

pub struct Image {
    /// The digest of the image's own manifest, followed by those of an index's entries.
    pub manifests: Vec<String>,
    /// The stored size of each manifest, configuration and layer, by digest. A repeated layer is stored once.
    sizes: BTreeMap<String, u64>,
}

impl Image {
    pub fn bytes(&self) -> u64 {
        self.sizes.values().sum()
    }
}

pub struct Registry {
    pub gateway: Gateway,
    pub client: Client,
}

impl Registry {
    /// A client for the registry that `http` reaches at `url`. Sends no request.
    pub async fn open(http: reqwest::Client, url: String) -> Result<Self> {
        let gateway = Gateway::open(http, url).await?;
        let client = Client::try_from(ClientConfig {
            protocol: ClientProtocol::Http,
            use_monolithic_push: true,
            read_timeout: Some(READ_TIMEOUT),
            // Only an explicit proxy makes the library ignore $HTTP_PROXY. No request uses HTTPS.
            https_proxy: Some(format!("http://{}", gateway.address)),
            ..ClientConfig::default()
        })?;
        client.store_auth_if_needed(&gateway.address.to_string(), &gateway.credentials()).await;
        Ok(Self { gateway, client })
    }

    /// `version` is a tag or a digest.
    pub fn reference(&self, repository: &str, version: &str) -> Reference {
        let new = if version.contains(':') { Reference::with_digest } else { Reference::with_tag };
        new(self.gateway.address.to_string(), repository.to_owned(), version.to_owned())
    }

    /// The pushes in all repositories. Fails if any listing fails.
    pub async fn pushes(&self) -> Result<BTreeSet<Push>> {
        let registry = self.reference("catalog", "latest");
        let mut pushes = BTreeSet::new();
        let mut last: Option<String> = None;
        loop {
            let page = self
                .client
                .catalog(&registry, &self.gateway.credentials(), Some(PAGE_SIZE), last.as_deref())
                .await;
            let mut repositories = page.context("failed to list the repositories")?.repositories;
            for repository in &repositories {
                pushes.extend(self.pushes_of(repository).await?);
            }

            if repositories.len() < PAGE_SIZE {
                return Ok(pushes);
            }
            last = repositories.pop();
        }
    }

    pub async fn pushes_of(&self, repository: &str) -> Result<BTreeSet<Push>> {
        let reference = self.reference(repository, "latest");
        match self.client.list_tags(&reference, &self.gateway.credentials(), None, None).await {
            Ok(listed) => {
                Ok(listed.tags.iter().filter_map(|tag| Push::from_immutable_tag(repository, tag)).collect())
            }
            // A repository has no list of tags until its first push is complete.
            Err(OciDistributionError::RegistryError { envelope, .. })
                if envelope.errors.iter().any(|error| error.code == OciErrorCode::NameUnknown) =>
            {
                Ok(BTreeSet::new())
            }
            Err(error) => Err(error).with_context(|| format!("failed to list the tags of {repository}")),
        }
    }

    /// The pushes and the deletions in the repository of `push`.
    async fn history(&self, push: &Push) -> Result<BTreeSet<Push>> {
        Ok(&self.pushes_of(&push.repository).await? | &self.pushes_of(&push.tombstone().repository).await?)
    }

    /// A push at the time `now`, or later if it must follow one from a clock that was ahead.
    pub async fn next_push(&self, repository: &str, tag: &str, now: jiff::Timestamp) -> Result<Push> {
        let time = now.as_millisecond().try_into()?;
        let push = Push { repository: repository.to_owned(), tag: tag.to_owned(), time };

        let history = self.history(&push).await?;
        let successors = history.iter().filter(|earlier| earlier.tag == tag).map(|earlier| earlier.time + 1);
        Ok(Push { time: successors.fold(time, u64::max), ..push })
    }

    pub async fn inspect(&self, repository: &str, version: &str) -> Result<Image> {
        let reference = self.reference(repository, version);
        let (manifest, digest) =
            self.client.pull_manifest_raw(&reference, &self.gateway.credentials(), &MEDIA_TYPES).await?;

        let sizes = BTreeMap::from([(digest.clone(), manifest.len() as u64)]);
        let mut image = Image { manifests: vec![digest], sizes };
        match serde_json::from_slice(&manifest).context("the manifest is not valid")? {
            OciManifest::Image(manifest) => {
                let blobs = manifest.layers.into_iter().chain([manifest.config]);
                image.sizes.extend(blobs.map(|blob| (blob.digest, blob.size.unsigned_abs())));
            }
            OciManifest::ImageIndex(index) => {
                for entry in index.manifests {
                    let entry = Box::pin(self.inspect(repository, &entry.digest)).await?;
                    image.manifests.extend(entry.manifests);
                    image.sizes.extend(entry.sizes);
                }
            }
        }
        Ok(image)
    }

    /// Copies the manifest `version` with all that it refers to, stores it under each of `names`, and returns its digest.
    pub async fn copy_from(
        &self,
        source: &Self,
        repository: &str,
        version: &str,
        names: &[String],
    ) -> Result<String> {
        let reference = source.reference(repository, version);
        let (bytes, digest) =
            source.client.pull_manifest_raw(&reference, &source.gateway.credentials(), &MEDIA_TYPES).await?;
        let manifest: OciManifest = serde_json::from_slice(&bytes).context("the manifest is not valid")?;

        match &manifest {
            OciManifest::Image(image) => {
                // A registry does not store the layers that have URLs of their own.
                for blob in image.layers.iter().filter(|layer| layer.urls.is_none()).chain([&image.config]) {
                    self.copy_blob(source, repository, blob).await?;
                }
            }
            OciManifest::ImageIndex(index) => {
                for entry in &index.manifests {
                    Box::pin(self.copy_from(
                        source,
                        repository,
                        &entry.digest,
                        std::slice::from_ref(&entry.digest),
                    ))
                    .await?;
                }
            }
        }

        // Only OCI manifests may omit their media type, but the library takes such an index for Docker's.
        let media_type = match &manifest {
            OciManifest::ImageIndex(index) if index.media_type.is_none() => OCI_IMAGE_INDEX_MEDIA_TYPE,
            manifest => manifest.content_type(),
        };
        // The original bytes keep the digest.
        for name in names {
            let reference = self.reference(repository, name);
            self.client.push_manifest_raw(&reference, bytes.clone(), media_type.parse()?).await?;
        }
        Ok(digest)
    }

    async fn copy_blob(&self, source: &Self, repository: &str, blob: &OciDescriptor) -> Result<()> {
        let target = self.reference(repository, &blob.digest);
        if !self.client.blob_exists(&target, &blob.digest).await? {
            let content =
                source.client.pull_blob_stream(&source.reference(repository, &blob.digest), blob).await?;
            self.client
                .push_blob_stream(&target, content.err_into(), &blob.digest, Some(blob.size.try_into()?))
                .await?;
        }
        Ok(())
    }
}
