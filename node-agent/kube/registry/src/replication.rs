//! Copies missing images from the other masters. A cluster may have no backups, so the status is an upgrade gate: no master
//! is replaced while another one lacks its images.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use castrum_kube_runtime::status::{StatusFile, runtime_directory};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::client::Registry;
use crate::deletion;
use crate::history::Push;
use crate::masters::{Masters, PORT};
use crate::writer::{DISK_FULL, Storage, Writer};

/// The time between two comparisons with a peer, after a successful one.
const INTERVAL: Duration = Duration::from_mins(2);
const RETRY: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
const LIST_TIMEOUT: Duration = Duration::from_mins(5);

struct Replicator<'a> {
    storage: &'a Storage,
    http: reqwest::Client,
    own: Registry,
    status: StatusFile,
    /// When this master last had all images of each peer.
    synced: BTreeMap<IpAddr, Instant>,
}

impl Replicator<'_> {
    async fn sync(&mut self, address: IpAddr) -> Result<()> {
        let is_recent = self.synced.get(&address).is_some_and(|at| at.elapsed() < INTERVAL);
        // A dead master must not block its own replacement.
        if is_recent || !is_listening(address).await {
            return Ok(());
        }
        if let Err(error) = self.http.get(format!("{}/v2/", url(address))).timeout(PING_TIMEOUT).send().await
        {
            // The same holds for a master that hangs, but only if its images were copied before.
            return if self.synced.contains_key(&address) { Ok(()) } else { Err(error.into()) };
        }

        self.synced.remove(&address);
        let peer = Registry::open(self.http.clone(), url(address)).await?;
        let missing = missing_pushes(&peer, &self.own).await?;
        if !missing.is_empty() {
            self.status.report(&Err(anyhow!("copying {} images from {address}", missing.len())))?;
            let writer = self.storage.open(&runtime_directory()?).await?;
            catch_up(&peer, self.storage, &writer, missing).await?;
        }
        self.synced.insert(address, Instant::now());
        Ok(())
    }
}

fn url(address: IpAddr) -> String {
    format!("https://{}", SocketAddr::new(address, PORT))
}

async fn is_listening(address: IpAddr) -> bool {
    matches!(timeout(PING_TIMEOUT, TcpStream::connect((address, PORT))).await, Ok(Ok(_)))
}

async fn missing_pushes(source: &Registry, target: &Registry) -> Result<BTreeSet<Push>> {
    let difference = async {
        let stored = target.pushes().await?;
        let all = &source.pushes().await? | &stored;
        Ok(all.difference(&stored).filter(|push| !push.is_deleted_by(&all)).cloned().collect())
    };
    timeout(LIST_TIMEOUT, difference).await.context("listing the images timed out")?
}

/// Deletions come first, because they make room.
async fn catch_up(
    source: &Registry,
    storage: &Storage,
    writer: &Writer,
    missing: BTreeSet<Push>,
) -> Result<()> {
    let (tombstones, images) = missing.into_iter().partition(Push::is_tombstone);
    copy_pushes(source, storage, &writer.registry, &tombstones).await?;
    deletion::prune(storage, writer).await?;
    copy_pushes(source, storage, &writer.registry, &images).await
}

/// Copies the newest pushes first, so that no tag points to an older image meanwhile. A damaged image does not hold up
/// the others.
async fn copy_pushes(
    source: &Registry,
    storage: &Storage,
    target: &Registry,
    pushes: &BTreeSet<Push>,
) -> Result<()> {
    let mut outcome = Ok(());
    for push in pushes.iter().rev() {
        let Push { repository, tag, .. } = push;
        tracing::info!("copying {repository}:{tag}");
        let tags = push.tags(&target.pushes_of(repository).await?);
        let copy = async {
            let image = source.inspect(repository, &push.immutable_tag()).await?;
            ensure!(push.is_tombstone() || image.bytes() <= storage.spare_bytes()?, DISK_FULL);
            target.copy_from(source, repository, &push.immutable_tag(), &tags).await
        };
        outcome =
            outcome.and(copy.await.map(drop).with_context(|| format!("failed to copy {repository}:{tag}")));
    }
    outcome
}

/// Copies a push or a deletion that the master `source` has just accepted.
pub async fn copy_one(storage: &Storage, masters: &Masters, source: IpAddr, push: Push) -> Result<()> {
    let peer = Registry::open(masters.http.clone(), url(source)).await?;
    let writer = storage.open(&runtime_directory()?).await?;
    if push.is_tombstone() {
        catch_up(&peer, storage, &writer, BTreeSet::from([push])).await
    } else {
        copy_pushes(&peer, storage, &writer.registry, &BTreeSet::from([push])).await
    }
}

pub async fn run(storage: &Storage, masters: &Masters) -> Result<()> {
    let address = masters.address;
    let http = masters.http.clone();
    while !is_listening(address).await {
        sleep(Duration::from_millis(100)).await;
    }
    let own = Registry::open(http.clone(), url(address)).await?;
    let mut replicator =
        Replicator { storage, http, own, status: StatusFile::new()?, synced: BTreeMap::new() };

    loop {
        let mut outcome = Ok(());
        for peer in masters.peers()? {
            let synced = replicator.sync(peer).await;
            outcome = outcome
                .and(synced.with_context(|| format!("failed to copy the images of the master {peer}")));
        }
        replicator.status.report(&outcome)?;
        sleep(RETRY).await;
    }
}

/// These tests run the real registry, from the Debian package `docker-registry`.
#[cfg(test)]
mod tests {
    use castrum_kube_runtime::tls::direct_client;
    use oci_client::client::{Config, ImageLayer};
    use oci_client::manifest::{OCI_IMAGE_INDEX_MEDIA_TYPE, OCI_IMAGE_MEDIA_TYPE};
    use serde_json::json;
    use tempfile::TempDir;

    use super::*;

    fn storage(root: &TempDir) -> Storage {
        Storage { program: "docker-registry".into(), root: root.path().to_owned() }
    }

    async fn start() -> (TempDir, Writer) {
        castrum_common::tls::install_provider();
        let root = tempfile::tempdir().unwrap();
        let writer = storage(&root).open(root.path()).await.expect("`make setup-test` installs the registry");
        (root, writer)
    }

    /// Pushes an index with one image as `shop:v1`, and returns its digest.
    async fn push(registry: &Registry, time: u64) -> String {
        let Registry { client, gateway } = registry;
        let auth = gateway.credentials();
        let reference = registry.reference("shop", "v1");
        let layer = ImageLayer::oci_v1(time.to_string().repeat(1 << 20).into_bytes(), None);
        client.push(&reference, &[layer], Config::oci_v1(b"{}".to_vec(), None), &auth, None).await.unwrap();

        let (image, digest) =
            client.pull_manifest_raw(&reference, &auth, &[OCI_IMAGE_MEDIA_TYPE]).await.unwrap();
        let entry = json!({ "mediaType": OCI_IMAGE_MEDIA_TYPE, "digest": digest, "size": image.len() });
        let index = json!({ "schemaVersion": 2, "manifests": [entry] }).to_string();
        client
            .push_manifest_raw(&reference, index, OCI_IMAGE_INDEX_MEDIA_TYPE.parse().unwrap())
            .await
            .unwrap();

        let push = Push { repository: "shop".to_owned(), tag: "v1".to_owned(), time };
        registry.copy_from(registry, "shop", "v1", &[push.immutable_tag()]).await.unwrap()
    }

    #[tokio::test]
    async fn both_masters_end_with_all_pushes_and_the_newest_tag() {
        let (first_root, first) = start().await;
        let (_second_root, second) = start().await;
        push(&first.registry, 1).await;
        let newest = push(&second.registry, 2).await;

        for (source, target) in [(&first.registry, &second.registry), (&second.registry, &first.registry)] {
            copy_pushes(
                source,
                &storage(&first_root),
                target,
                &missing_pushes(source, target).await.unwrap(),
            )
            .await
            .unwrap();
            assert_eq!(target.pushes().await.unwrap().len(), 2);
            let tag = target.reference("shop", "v1");
            assert_eq!(
                target.client.fetch_manifest_digest(&tag, &target.gateway.credentials()).await.unwrap(),
                newest
            );
        }
    }

    #[tokio::test]
    async fn deletion_reaches_a_master_that_was_down_and_spares_later_pushes() {
        let (root, up) = start().await;
        let (down_root, down) = start().await;
        let sync = async || {
            assert!(missing_pushes(&down.registry, &up.registry).await.unwrap().is_empty());
            let missing = missing_pushes(&up.registry, &down.registry).await.unwrap();
            catch_up(&up.registry, &storage(&down_root), &down, missing).await.unwrap();
        };
        let delete = async |time| {
            let last = Push { repository: "shop".to_owned(), tag: "v1".to_owned(), time };
            deletion::delete(&storage(&root), &up, &last).await.unwrap();
            sync().await;
            [&root, &down_root].map(|root| storage(root).used_bytes() >> 20)
        };
        push(&up.registry, 1).await;
        sync().await;
        let newest = push(&up.registry, 2).await;

        assert_eq!(delete(1).await, [1, 1]);
        assert_eq!(down.registry.inspect("shop", "v1").await.unwrap().manifests[0], newest);
        assert_eq!(delete(2).await, [0, 0]);
        assert!(down.registry.inspect("shop", "v1").await.is_err());

        push(&up.registry, 3).await;
        sync().await;
        down.registry.inspect("shop", "v1").await.unwrap();
    }

    #[tokio::test]
    async fn failed_listing_is_an_error_but_an_unfinished_push_is_not() {
        let (root, source) = start().await;
        let (_target_root, target) = start().await;
        push(&source.registry, 1).await;
        let tags = root.path().join("docker/registry/v2/repositories/shop/_manifests/tags");

        std::fs::remove_dir_all(&tags).unwrap();
        assert!(missing_pushes(&source.registry, &target.registry).await.unwrap().is_empty());

        std::fs::write(&tags, "not a directory").unwrap();
        let error = missing_pushes(&source.registry, &target.registry).await.unwrap_err();
        assert_eq!(error.to_string(), "failed to list the tags of shop");
    }

    #[tokio::test]
    async fn size_of_an_image_covers_all_its_parts() {
        let (root, writer) = start().await;
        push(&writer.registry, 1).await;

        let image = writer.registry.inspect("shop", "v1").await.unwrap();
        let blobs = root.path().join("docker/registry/v2/blobs/sha256");
        let prefixes = blobs.read_dir().unwrap().flatten();
        let digests = prefixes.flat_map(|prefix| prefix.path().read_dir().unwrap().flatten());
        let stored: u64 = digests.map(|digest| digest.path().join("data").metadata().unwrap().len()).sum();
        assert_eq!(image.bytes(), stored);
    }

    #[tokio::test]
    async fn gateway_refuses_a_wrong_password() {
        let (_root, writer) = start().await;
        let request =
            direct_client().build().unwrap().get(format!("http://{}/v2/", writer.registry.gateway.address));
        assert_eq!(request.basic_auth("castrum", Some("guess")).send().await.unwrap().status(), 401);
    }
}
