//! The state of one site in this process: the API clients, the settings, and caches of resource IDs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use aws_config::retry::RetryConfig;
use aws_config::timeout::TimeoutConfig;
use aws_config::{BehaviorVersion, Region};
use aws_smithy_http_client::tls;
use castrum_model::names::{ClusterId, ResourceKind, ResourcePath, SiteName};
use castrum_provider::{EnsureRequest, Failure, Hello, idempotency_key};
use tokio::sync::{OnceCell, OwnedMutexGuard};

use crate::failure::{SdkResult, invalid, not_ready};
use crate::images::RootVolume;
use crate::labels::{self, OwnerTags, Tags, ec2_tags};
use crate::settings::Settings;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How many idempotency tokens to try when creating an object. The token of a deleted object cannot be reused.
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
    cache: Mutex<Cache>,
}

/// What this process remembers between calls.
#[derive(Default)]
pub(crate) struct Cache {
    /// AWS ids, by resource path and part.
    ids: BTreeMap<(ResourcePath, &'static str), String>,
    /// When this process created each object. Listings may not show a new object yet.
    recently_created: BTreeMap<(ResourcePath, &'static str), Instant>,
    /// The ids that this process deleted. Listings may still show them, and AWS never reuses ids.
    pub(crate) deleted_ids: BTreeSet<String>,
    /// The instances that `remove` saw terminate. Stale listings may still show them as running.
    pub(crate) terminated: BTreeSet<String>,
    /// When each client token was first found to belong to an object that is not listed.
    unlisted_tokens: BTreeMap<String, Instant>,
    /// The cached image for machines that specify none.
    pub(crate) default_image: Option<String>,
    /// The cached root volume of each image.
    pub(crate) root_volumes: BTreeMap<String, RootVolume>,
    locks: BTreeMap<ResourcePath, Arc<tokio::sync::Mutex<()>>>,
}

impl AwsProvider {
    /// Builds the provider for the site in `hello`, from its settings, the environment and the user's AWS profile.
    pub(crate) async fn open(Hello { cluster, site, settings, .. }: Hello) -> Result<Self, Failure> {
        let settings = Settings::read(&settings)?;
        let ring = tls::Provider::Rustls(tls::rustls_provider::CryptoMode::Ring);
        let timeouts = TimeoutConfig::builder().connect_timeout(CONNECT_TIMEOUT);
        let mut loader = aws_config::defaults(BehaviorVersion::v2026_01_12())
            .http_client(aws_smithy_http_client::Builder::new().tls_provider(ring).build_https())
            // The engine retries, so the SDK must not.
            .retry_config(RetryConfig::disabled())
            .timeout_config(timeouts.operation_attempt_timeout(CALL_TIMEOUT).build());
        if let Some(region) = &settings.region {
            loader = loader.region(Region::new(region.clone()));
        }
        if let Some(endpoint) = &settings.endpoint {
            loader = loader.endpoint_url(endpoint);
        }
        let config = loader.load().await;
        if config.region().is_none() {
            return Err(invalid("no region is configured for provider `aws`".to_owned())
                .with_hint("set `region` for the site, as in `region: eu-central-1`, or set `AWS_REGION`"));
        }
        let (ec2, sts) = (aws_sdk_ec2::Client::new(&config), aws_sdk_sts::Client::new(&config));
        let elb = aws_sdk_elasticloadbalancingv2::Client::new(&config);
        Ok(Self {
            cluster,
            site,
            settings,
            ec2,
            elb,
            sts,
            identity: OnceCell::new(),
            cache: Mutex::default(),
        })
    }

    pub(crate) fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The account and the region that the clients use. `GetCallerIdentity` needs no IAM permission.
    pub(crate) async fn identity(&self) -> Result<String, Failure> {
        let read = async || {
            let caller = self.sts.get_caller_identity().send().await.classify("GetCallerIdentity")?;
            match (caller.account(), self.ec2.config().region()) {
                (Some(account), Some(region)) => Ok(format!("account {account}, region {region}")),
                _ => Err(invalid("GetCallerIdentity returned no account".to_owned())),
            }
        };
        self.identity.get_or_try_init(read).await.cloned()
    }

    /// Takes the in-process lock of one resource, which serializes the calls that change it.
    pub(crate) async fn lock(&self, path: &ResourcePath) -> OwnedMutexGuard<()> {
        let mutex = Arc::clone(self.cache().locks.entry(path.clone()).or_default());
        mutex.lock_owned().await
    }

    pub(crate) fn path(&self, kind: ResourceKind, name: &str) -> ResourcePath {
        ResourcePath { site: self.site.clone(), kind, name: name.to_owned() }
    }

    /// The tags for one part of the requested resource.
    pub(crate) fn tags(&self, request: &EnsureRequest, part: &str) -> Tags {
        labels::tags(&self.cluster, &request.path, &request.spec.digest(), part)
    }

    /// The idempotency token for creating a part. The same resource, part and attempt give the same token.
    pub(crate) fn token(&self, request: &EnsureRequest, part: &str, attempt: u32) -> String {
        format!("{}-{part}-{attempt}", idempotency_key(&self.cluster, &request.path))
    }

    /// The name for objects whose name must be unique in the account.
    pub(crate) fn name(&self, path: &ResourcePath) -> String {
        format!("castrum-{}-{}-{}", self.cluster, path.site, path.name)
    }

    pub(crate) fn cache_id(&self, path: &ResourcePath, part: &'static str, id: &str) {
        self.cache().ids.insert((path.clone(), part), id.to_owned());
    }

    pub(crate) fn cached_id(&self, path: &ResourcePath, part: &'static str) -> Option<String> {
        self.cache().ids.get(&(path.clone(), part)).cloned()
    }

    /// Drops a resource's cached ids.
    pub(crate) fn forget(&self, path: &ResourcePath) {
        self.cache().ids.retain(|(known, _), _| known != path);
    }

    pub(crate) fn record_created(&self, path: &ResourcePath, part: &'static str, id: &str) {
        self.cache().recently_created.insert((path.clone(), part), Instant::now());
        self.cache_id(path, part, id);
    }

    pub(crate) fn record_removed(&self, path: &ResourcePath) {
        self.cache().recently_created.retain(|(fresh, _), _| fresh != path);
        self.forget(path);
    }

    /// Records that an object was deleted, so that stale listings of it are ignored.
    pub(crate) fn mark_deleted(&self, id: &str) {
        self.cache().deleted_ids.insert(id.to_owned());
    }

    /// How long listings may be out of date.
    pub(crate) fn consistency_window(&self) -> Duration {
        Duration::from_millis(self.settings.stale_ms)
    }

    /// Fails with `NotReady` if the part was just created, so that a stale listing does not cause a duplicate.
    pub(crate) fn require_not_recently_created(
        &self,
        path: &ResourcePath,
        part: &'static str,
    ) -> Result<(), Failure> {
        let created_at = self.cache().recently_created.get(&(path.clone(), part)).copied();
        if created_at.is_none_or(|at| at.elapsed() >= self.consistency_window()) {
            return Ok(());
        }
        Err(not_ready(format!("the {part} of `{path}` was just created and is not yet listed by AWS")))
    }

    /// Whether six consistency windows have passed since the first call for `token`, so its object is gone.
    pub(crate) fn is_token_spent(&self, token: &str) -> bool {
        let since = *self.cache().unlisted_tokens.entry(token.to_owned()).or_insert_with(Instant::now);
        since.elapsed() >= self.consistency_window() * 6
    }

    /// Updates an object's tags, and replaces a pending ID tag with its ID. Returns whether anything changed.
    pub(crate) async fn retag(&self, id: &str, label: &OwnerTags, tags: &Tags) -> Result<bool, Failure> {
        if label.matches(tags) && !label.is_pending() {
            return Ok(false);
        }
        let tags = if label.is_pending() { labels::with_id(tags.clone(), id) } else { tags.clone() };
        let call = self.ec2.create_tags().resources(id).set_tags(Some(ec2_tags(&tags)));
        call.send().await.classify("CreateTags")?;
        Ok(true)
    }
}
