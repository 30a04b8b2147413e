//! The state of one site in this process: the API clients, the settings, and caches of resource IDs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use castrum_model::names::{ClusterId, ResourceKind, ResourcePath, SiteName};
use castrum_provider::{Failure, Wanted, idempotency_key};
use tokio::sync::OnceCell;

use crate::client::Clients;
use crate::failure::{fault, invalid, not_ready};
use crate::labels::{self, Label, Tags, ec2_tags};
use crate::settings::Settings;

/// How often a token of a creation is taken anew, after what was made under the one before is gone.
pub(crate) const LIVES: u32 = 16;

/// The site.
pub(crate) struct Place {
    pub(crate) cluster: ClusterId,
    pub(crate) site: SiteName,
    pub(crate) settings: Settings,
    pub(crate) ec2: aws_sdk_ec2::Client,
    pub(crate) elb: aws_sdk_elasticloadbalancingv2::Client,
    sts: aws_sdk_sts::Client,
    identity: OnceCell<String>,
    /// The ids of resources by their path and part.
    known: Mutex<BTreeMap<(ResourcePath, &'static str), String>>,
    /// What this process made, and when: a listing may not show it yet.
    fresh: Mutex<BTreeMap<(ResourcePath, &'static str), Instant>>,
    /// What this process removed: a listing may show it for a while yet.
    buried: Mutex<BTreeSet<String>>,
    /// The instances that it saw terminated.
    pub(crate) terminated: Mutex<BTreeSet<String>>,
    /// Since when tokens are known to be taken by something that cannot be seen.
    taken: Mutex<BTreeMap<String, Instant>>,
    /// The image that machines start from where none is named.
    pub(crate) default_image: Mutex<Option<String>>,
    /// The root disks of images.
    pub(crate) roots: Mutex<BTreeMap<String, Root>>,
    locks: Mutex<BTreeMap<ResourcePath, Arc<tokio::sync::Mutex<()>>>>,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Place {
    /// A place that nothing is known of yet.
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
            known: Mutex::default(),
            fresh: Mutex::default(),
            buried: Mutex::default(),
            terminated: Mutex::default(),
            taken: Mutex::default(),
            default_image: Mutex::default(),
            roots: Mutex::default(),
            locks: Mutex::default(),
        }
    }

    /// The account and the region that the clients use. `GetCallerIdentity` needs no IAM permission.
    pub(crate) async fn identity(&self) -> Result<String, Failure> {
        let read = async || {
            let caller = self.sts.get_caller_identity().send().await.map_err(fault("GetCallerIdentity"))?;
            match (caller.account(), self.ec2.config().region()) {
                (Some(account), Some(region)) => Ok(format!("account {account}, region {region}")),
                _ => Err(invalid("GetCallerIdentity returned no account".to_owned())),
            }
        };
        self.identity.get_or_try_init(read).await.cloned()
    }

    /// Changes of one resource come one after the other.
    pub(crate) fn lock_of(&self, path: &ResourcePath) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(lock(&self.locks).entry(path.clone()).or_default())
    }

    /// The path of a resource of this site.
    pub(crate) fn path(&self, kind: ResourceKind, name: &str) -> ResourcePath {
        ResourcePath { site: self.site.clone(), kind, name: name.to_owned() }
    }

    /// The tags of a part of what is wanted.
    pub(crate) fn tags(&self, wanted: &Wanted, part: &str) -> Tags {
        labels::tags(&self.cluster, &wanted.path, &wanted.spec.digest(), part)
    }

    /// The token of a creation: the same part and life have the same.
    pub(crate) fn token(&self, wanted: &Wanted, part: &str, life: u32) -> String {
        format!("{}-{part}-{life}", idempotency_key(&self.cluster, &wanted.path))
    }

    /// A name for what has to have one that is unique in the account.
    pub(crate) fn name(&self, path: &ResourcePath) -> String {
        format!("castrum-{}-{}-{}", self.cluster, path.site, path.name)
    }

    pub(crate) fn learn(&self, path: &ResourcePath, part: &'static str, id: &str) {
        lock(&self.known).insert((path.clone(), part), id.to_owned());
    }

    pub(crate) fn known(&self, path: &ResourcePath, part: &'static str) -> Option<String> {
        lock(&self.known).get(&(path.clone(), part)).cloned()
    }

    /// What is known of a resource is not so any more, or may not be.
    pub(crate) fn forget(&self, path: &ResourcePath) {
        lock(&self.known).retain(|(known, _), _| known != path);
    }

    /// Notes that something was made just now.
    pub(crate) fn made(&self, path: &ResourcePath, part: &'static str, id: &str) {
        lock(&self.fresh).insert((path.clone(), part), Instant::now());
        self.learn(path, part, id);
    }

    /// Notes that a resource was removed.
    pub(crate) fn removed(&self, path: &ResourcePath) {
        lock(&self.fresh).retain(|(fresh, _), _| fresh != path);
        self.forget(path);
    }

    /// Notes that a thing is gone for ever: its id will not come again.
    pub(crate) fn bury(&self, id: &str) {
        lock(&self.buried).insert(id.to_owned());
    }

    /// Whether this process removed it.
    pub(crate) fn is_buried(&self, id: &str) -> bool {
        lock(&self.buried).contains(id)
    }

    /// How long a listing may show the time before.
    pub(crate) fn stale(&self) -> Duration {
        Duration::from_millis(self.settings.stale_ms)
    }

    /// Refuses to make again what was made just now and is not listed yet.
    pub(crate) fn not_just_made(&self, path: &ResourcePath, part: &'static str) -> Result<(), Failure> {
        let made = lock(&self.fresh).get(&(path.clone(), part)).copied();
        match made {
            Some(made) if made.elapsed() < self.stale() => Err(not_ready(format!(
                "the {part} of `{path}` was made just now, and is not in the listing yet"
            ))),
            _ => Ok(()),
        }
    }

    /// Whether a token is known to be taken for so long that what took it would be listed if it were alive.
    pub(crate) fn taken_long_ago(&self, token: &str) -> bool {
        let since = *lock(&self.taken).entry(token.to_owned()).or_insert_with(Instant::now);
        since.elapsed() >= self.stale() * 6
    }

    /// Gives a thing the tags that it shall have, and replaces a pending ID tag with its ID. Whether it had others.
    pub(crate) async fn retag(&self, id: &str, label: &Label, tags: &Tags) -> Result<bool, Failure> {
        if label.carries(tags) && !label.is_pending() {
            return Ok(false);
        }
        let tags = if label.is_pending() { labels::with_id(tags.clone(), id) } else { tags.clone() };
        let call = self.ec2.create_tags().resources(id).set_tags(Some(ec2_tags(&tags)));
        call.send().await.map_err(fault("CreateTags"))?;
        Ok(true)
    }
}

/// The root disk of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Root {
    /// Its name.
    pub(crate) device: String,
    /// How large it is at the least, in GiB.
    pub(crate) gib: i32,
}
