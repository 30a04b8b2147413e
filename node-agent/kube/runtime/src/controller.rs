//! The loop that all controllers run, and their caches of API objects.

mod lenient;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use futures_util::StreamExt as _;
use kube::api::ListParams;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client, Resource, ResourceExt as _};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::api::TypedResource;
use crate::status::{StatusFile, describe};
pub use lenient::Lenient;

/// The longest time between two passes, and so the longest time that drift goes unrepaired.
pub const RESYNC: Duration = Duration::from_secs(10);
/// The first delay after a failure. It grows up to [`RESYNC`].
const FIRST_RETRY: Duration = Duration::from_millis(250);
/// The shortest time between two passes, which turns a burst of events into one pass.
const DEBOUNCE: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(400);
const PASS_TIMEOUT: Duration = Duration::from_mins(2);
/// Objects per page of a list. Small pages bound the memory that a large cluster needs.
const PAGE_SIZE: u32 = 100;

/// Runs a reconcile function whenever one of its caches changes, and on a timer.
#[derive(Default)]
pub struct Controller {
    changed: Arc<Notify>,
    poll_timer: Cell<Option<JoinHandle<()>>>,
}

impl Controller {
    /// Watches the objects that match the label `selector`, and caches what `summarize` returns for each. Only a changed
    /// summary starts a pass.
    pub fn watch<K, T>(&self, api: Api<K>, selector: &str, summarize: fn(&K) -> Option<T>) -> Cache<T>
    where
        K: TypedResource + Send + 'static,
        T: Clone + PartialEq + Send + Sync + 'static,
    {
        let (sender, receiver) =
            watch::channel(Store::new(format!("the API has not listed the {} yet", K::plural(&()))));
        let config = watcher::Config::default().labels(selector).page_size(PAGE_SIZE);
        let mut events = watcher(Lenient::api(api), config).boxed();
        let summarize = move |read: &Lenient<K>| summarize(read.object.as_ref()?);
        let changed = Arc::clone(&self.changed);

        tokio::spawn(async move {
            let mut delay = FIRST_RETRY;
            while let Some(event) = events.next().await {
                match event {
                    Ok(event) => {
                        // `Init` also precedes a list that fails.
                        if !matches!(event, Event::Init) {
                            delay = FIRST_RETRY;
                        }
                        if sender.send_if_modified(|store| store.update(&event, summarize)) {
                            changed.notify_one();
                        }
                    }
                    Err(error) => {
                        if is_unknown_kind(&error) && sender.send_if_modified(Store::forget) {
                            changed.notify_one();
                        }
                        let problem =
                            format!("failed to watch {}: {}", K::plural(&()), describe_watch_error(error));
                        sender.send_modify(|store| store.fail(problem));
                        sleep(delay).await;
                        // A new cluster refuses the watch until `addons` has granted it, so the delay grows slowly.
                        delay = (delay + delay / 4).min(RESYNC / 2);
                    }
                }
            }
        });
        Cache(receiver)
    }

    /// Like [`Self::watch`], for all objects of a kind in all namespaces.
    pub fn watch_all<K, T>(&self, client: &Client, summarize: fn(&K) -> Option<T>) -> Cache<T>
    where
        K: TypedResource + Send + 'static,
        T: Clone + PartialEq + Send + Sync + 'static,
    {
        self.watch(Api::all(client.clone()), "", summarize)
    }

    /// Starts a pass when it is notified, for inputs other than API objects.
    pub fn trigger(&self) -> Arc<Notify> {
        Arc::clone(&self.changed)
    }

    /// Starts another pass soon, for a wait on something that no cache watches.
    pub fn poll_again(&self) {
        let changed = self.trigger();
        let timer = tokio::spawn(async move {
            sleep(POLL_INTERVAL).await;
            changed.notify_one();
        });
        if let Some(earlier) = self.poll_timer.replace(Some(timer)) {
            earlier.abort();
        }
    }

    /// Calls `reconcile` for ever, and reports each outcome. Returns only if the status file cannot be written.
    pub async fn run(&self, mut reconcile: impl AsyncFnMut() -> Result<()>) -> Result<()> {
        let mut status = StatusFile::new()?;
        let mut retry = FIRST_RETRY;
        loop {
            let outcome = timeout(PASS_TIMEOUT, reconcile()).await;
            let outcome = outcome.unwrap_or_else(|_| Err(anyhow!("reconciling took over {PASS_TIMEOUT:?}")));
            status.report(&outcome)?;

            let delay = if outcome.is_ok() { RESYNC } else { retry };
            retry = if outcome.is_ok() { FIRST_RETRY } else { (retry * 2).min(RESYNC) };
            self.wait_for_change(delay).await;
        }
    }

    /// Waits until a cache has changed, but no longer than `limit`.
    pub async fn wait_for_change(&self, limit: Duration) {
        sleep(DEBOUNCE).await;
        tokio::select! {
            () = self.changed.notified() => {}
            () = sleep(limit) => {}
        }
    }
}

/// Lists objects once, without a cache. Like a watch, it skips an object of a tenant that cannot be decoded.
pub async fn list<K: TypedResource>(api: Api<K>) -> Result<Vec<K>> {
    list_with(api, &ListParams::default()).await
}

pub async fn list_with<K: TypedResource>(api: Api<K>, params: &ListParams) -> Result<Vec<K>> {
    let listed = Lenient::api(api).list(params).await;
    let listed = listed.with_context(|| format!("failed to list the {}", K::plural(&())))?;
    Ok(listed.into_iter().filter_map(|read| read.object).collect())
}

/// Reads one object, and decodes it like [`list`].
pub async fn find<K: TypedResource>(api: Api<K>, name: &str) -> Result<Option<K>> {
    Ok(Lenient::api(api).get_opt(name).await?.and_then(|read| read.object))
}

/// Whether the API has no CRD for the watched kind.
fn is_unknown_kind(error: &watcher::Error) -> bool {
    matches!(error, watcher::Error::InitialListFailed(kube::Error::Api(status)) if status.code == 404)
}

fn describe_watch_error(error: watcher::Error) -> String {
    match error {
        watcher::Error::InitialListFailed(cause)
        | watcher::Error::WatchStartFailed(cause)
        | watcher::Error::WatchFailed(cause) => describe(&cause.into()),
        error => error.to_string(),
    }
}

/// The last known summaries of the watched objects. They stay available while the API is down.
#[derive(Clone)]
pub struct Cache<T>(watch::Receiver<Store<T>>);

impl<T: Clone> Cache<T> {
    /// The summaries, sorted by namespace and name. Fails until the first list is complete, so that no controller
    /// mistakes an unobserved object for an absent one.
    pub fn list(&self) -> Result<Vec<T>> {
        let store = self.0.borrow();
        let current = store.current.as_ref().ok_or_else(|| anyhow!("{}", store.last_problem))?;
        Ok(current.values().cloned().collect())
    }

    /// Like [`Self::list`], but empty while the kind's CRD is not installed.
    pub fn list_custom(&self) -> Result<Vec<T>> {
        let is_unknown_kind = self.0.borrow().is_unknown_kind;
        if is_unknown_kind { Ok(Vec::new()) } else { self.list() }
    }
}

/// Summaries by namespace and name.
type Summaries<T> = BTreeMap<(Option<String>, String), T>;

struct Store<T> {
    current: Option<Summaries<T>>,
    /// The pages of a list that is not complete yet.
    listed: Summaries<T>,
    last_problem: String,
    is_unknown_kind: bool,
}

impl<T: Clone + PartialEq> Store<T> {
    fn new(last_problem: String) -> Self {
        Self { current: None, listed: BTreeMap::new(), last_problem, is_unknown_kind: false }
    }

    /// Returns whether the current summaries changed.
    fn update<K: Resource>(&mut self, event: &Event<K>, summarize: impl Fn(&K) -> Option<T>) -> bool {
        let key = |object: &K| (object.namespace(), object.name_any());
        let (object, summary) = match event {
            Event::Init => {
                self.listed.clear();
                return false;
            }
            Event::InitApply(object) => {
                self.listed.extend(summarize(object).map(|summary| (key(object), summary)));
                return false;
            }
            Event::InitDone => {
                self.current = Some(std::mem::take(&mut self.listed));
                self.is_unknown_kind = false;
                return true;
            }
            Event::Apply(object) => (object, summarize(object)),
            Event::Delete(object) => (object, None),
        };

        let Some(current) = &mut self.current else { return false };
        let previous = match summary.clone() {
            Some(summary) => current.insert(key(object), summary),
            None => current.remove(&key(object)),
        };
        previous != summary
    }

    /// Returns whether the kind was known until now.
    fn forget(&mut self) -> bool {
        self.current = None;
        !std::mem::replace(&mut self.is_unknown_kind, true)
    }

    fn fail(&mut self, problem: String) {
        if problem != self.last_problem {
            tracing::warn!("{problem}");
            self.last_problem = problem;
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Node;

    use super::*;
    use crate::api::from_yaml;

    fn node(name: &str, range: &str) -> Node {
        from_yaml(&format!("{{metadata: {{name: {name}}}, spec: {{podCIDR: {range}}}}}"))
    }

    #[test]
    fn cache_shows_only_complete_lists_and_reports_only_real_changes() {
        let (sender, receiver) = watch::channel(Store::new("not listed".to_owned()));
        let cache = Cache(receiver);
        let update = |event: Event<Node>| {
            sender.send_if_modified(|store| store.update(&event, |node| node.spec.clone()?.pod_cidr))
        };

        update(Event::Init);
        update(Event::InitApply(node("a", "first")));
        assert!(cache.list().is_err());
        assert!(update(Event::InitDone));
        assert!(!update(Event::Apply(node("a", "first"))));
        assert!(update(Event::Apply(node("a", "second"))));

        update(Event::Init);
        update(Event::InitApply(node("b", "third")));
        assert_eq!(cache.list().unwrap(), ["second"]);
        update(Event::InitDone);
        assert_eq!(cache.list().unwrap(), ["third"]);

        assert!(update(Event::Delete(node("b", "third"))));
        assert!(cache.list().unwrap().is_empty());
    }
}
