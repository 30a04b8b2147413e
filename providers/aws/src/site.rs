//! The state of one site in this process: the API clients, the settings, and caches of resource IDs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use castrum_model::names::{ClusterId, ResourceKind, ResourcePath, SiteName};
use castrum_provider::{EnsureRequest, Failure, idempotency_key};
use tokio::sync::OnceCell;

use crate::client::Clients;
use crate::failure::{api_error, invalid, not_ready};
use crate::labels::{self, OwnerTags, Tags, ec2_tags};
use crate::settings::Settings;

/// How many client tokens a create tries. The token of a deleted object cannot be reused.
pub(crate) const MAX_TOKEN_ATTEMPTS: u32 = 16;

/// The provider for one AWS site.
pub(crate) struct AwsProvider {
    pub(crate) cluster: ClusterId,
    pub(crate) site: SiteName,
    pub(crate) settings: Settings,
    pub(crate) ec2: aws_sdk_ec2::Client,
    pub(crate) elb: aws_sdk_elasticloadbalancingv2::Client,
    sts: aws_sdk_sts::Client,
    identity: OnceCell<String>,
    /// Cached AWS ids, by resource path and part.
    id_cache: Mutex<BTreeMap<(ResourcePath, &'static str), String>>,
    /// When this process created each object. Listings may not show a new object yet.
    recently_created: Mutex<BTreeMap<(ResourcePath, &'static str), Instant>>,
    /// The ids that this process deleted. Listings may still show them.
    deleted_ids: Mutex<BTreeSet<String>>,
    /// The instances that this process has observed as terminated.
    pub(crate) terminated: Mutex<BTreeSet<String>>,
    /// When each client token was first found to belong to an object that is not listed.
    unlisted_tokens: Mutex<BTreeMap<String, Instant>>,
    /// The cached image for machines that specify none.
    pub(crate) default_image: Mutex<Option<String>>,
    /// The cached root volume of each image.
    pub(crate) root_volumes: Mutex<BTreeMap<String, RootVolume>>,
    locks: Mutex<BTreeMap<ResourcePath, Arc<tokio::sync::Mutex<()>>>>,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl AwsProvider {
    /// Creates the provider with empty caches.
    pub(crate) fn new(
        cluster: ClusterId,
        site: SiteName,
        settings: Settings,
        Clients { ec2, elb, sts }: Clients,
    ) -> Self {
        Self {
            cluster,
            site,
            settings,
            ec2,
            elb,
            sts,
            identity: OnceCell::new(),
            id_cache: Mutex::default(),
            recently_created: Mutex::default(),
            deleted_ids: Mutex::default(),
            terminated: Mutex::default(),
            unlisted_tokens: Mutex::default(),
            default_image: Mutex::default(),
            root_volumes: Mutex::default(),
            locks: Mutex::default(),
        }
    }

    /// The account and the region that the clients use. `GetCallerIdentity` needs no IAM permission.
    pub(crate) async fn identity(&self) -> Result<String, Failure> {
        let read = async || {
            let caller =
                self.sts.get_caller_identity().send().await.map_err(api_error("GetCallerIdentity"))?;
            match (caller.account(), self.ec2.config().region()) {
                (Some(account), Some(region)) => Ok(format!("account {account}, region {region}")),
                _ => Err(invalid("GetCallerIdentity returned no account".to_owned())),
            }
        };
        self.identity.get_or_try_init(read).await.cloned()
    }

    /// The mutex that serializes changes to one resource.
    pub(crate) fn lock_of(&self, path: &ResourcePath) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(lock(&self.locks).entry(path.clone()).or_default())
    }

    /// The path of a resource of this site.
    pub(crate) fn path(&self, kind: ResourceKind, name: &str) -> ResourcePath {
        ResourcePath { site: self.site.clone(), kind, name: name.to_owned() }
    }

    /// The tags for one part of the requested resource.
    pub(crate) fn tags(&self, request: &EnsureRequest, part: &str) -> Tags {
        labels::tags(&self.cluster, &request.path, &request.spec.digest(), part)
    }

    /// The client token for creating a part. The same part and attempt always give the same token.
    pub(crate) fn token(&self, request: &EnsureRequest, part: &str, attempt: u32) -> String {
        format!("{}-{part}-{attempt}", idempotency_key(&self.cluster, &request.path))
    }

    /// The name for objects whose name must be unique in the account.
    pub(crate) fn name(&self, path: &ResourcePath) -> String {
        format!("castrum-{}-{}-{}", self.cluster, path.site, path.name)
    }

    pub(crate) fn cache_id(&self, path: &ResourcePath, part: &'static str, id: &str) {
        lock(&self.id_cache).insert((path.clone(), part), id.to_owned());
    }

    pub(crate) fn cached_id(&self, path: &ResourcePath, part: &'static str) -> Option<String> {
        lock(&self.id_cache).get(&(path.clone(), part)).cloned()
    }

    /// Drops a resource's cached ids.
    pub(crate) fn forget(&self, path: &ResourcePath) {
        lock(&self.id_cache).retain(|(known, _), _| known != path);
    }

    /// Records that a part was just created.
    pub(crate) fn record_created(&self, path: &ResourcePath, part: &'static str, id: &str) {
        lock(&self.recently_created).insert((path.clone(), part), Instant::now());
        self.cache_id(path, part, id);
    }

    /// Records that a resource was deleted.
    pub(crate) fn record_removed(&self, path: &ResourcePath) {
        lock(&self.recently_created).retain(|(fresh, _), _| fresh != path);
        self.forget(path);
    }

    /// Records that an object was deleted, so that stale listings of it are ignored. AWS never reuses ids.
    pub(crate) fn mark_deleted(&self, id: &str) {
        lock(&self.deleted_ids).insert(id.to_owned());
    }

    /// Whether this process deleted the object.
    pub(crate) fn is_deleted(&self, id: &str) -> bool {
        lock(&self.deleted_ids).contains(id)
    }

    /// How long listings may be out of date.
    pub(crate) fn consistency_window(&self) -> Duration {
        Duration::from_millis(self.settings.stale_ms)
    }

    /// Fails with `NotReady` if the part was just created, so that a stale listing does not cause a
    /// duplicate.
    pub(crate) fn require_not_recently_created(
        &self,
        path: &ResourcePath,
        part: &'static str,
    ) -> Result<(), Failure> {
        let created_at = lock(&self.recently_created).get(&(path.clone(), part)).copied();
        match created_at {
            Some(created_at) if created_at.elapsed() < self.consistency_window() => Err(not_ready(format!(
                "the {part} of `{path}` was just created and is not yet listed by AWS"
            ))),
            _ => Ok(()),
        }
    }

    /// Whether the token's object has been unlisted for so long that it must have been deleted.
    pub(crate) fn is_token_spent(&self, token: &str) -> bool {
        let since = *lock(&self.unlisted_tokens).entry(token.to_owned()).or_insert_with(Instant::now);
        since.elapsed() >= self.consistency_window() * 6
    }

    /// Updates an object's tags, and replaces a pending ID tag with its ID. Returns whether anything changed.
    pub(crate) async fn retag(&self, id: &str, label: &OwnerTags, tags: &Tags) -> Result<bool, Failure> {
        if label.matches(tags) && !label.is_pending() {
            return Ok(false);
        }
        let tags = if label.is_pending() { labels::with_id(tags.clone(), id) } else { tags.clone() };
        let call = self.ec2.create_tags().resources(id).set_tags(Some(ec2_tags(&tags)));
        call.send().await.map_err(api_error("CreateTags"))?;
        Ok(true)
    }
}

/// The root disk of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RootVolume {
    /// The device name.
    pub(crate) device: String,
    /// The minimum size in GiB.
    pub(crate) gib: i32,
}
