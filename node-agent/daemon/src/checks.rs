//! Runs the checks of what runs: often until they hold, then at their interval, each in its own time.
//!
//! A check belongs to one start of its process, and of all that this stands on: results never outlive what they are about.

pub(crate) mod assertion;
mod history;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use castrum_model::manifest::{Check, FAILING_CHECK_SECONDS};
use castrum_model::names::ComponentName;
use castrum_model::status::{CheckResult, Verdict};
use rustls::ClientConfig;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use crate::backoff::below;
use crate::clock::wall_clock;
use assertion::Seen;
use history::Change;
pub use history::History;

/// The first pause after a check that did not hold; it doubles.
const QUICK: Duration = Duration::from_millis(200);
/// The longest pause before a check has held once.
const EAGER: Duration = Duration::from_secs(2);

/// A check that is due for one start of one process, and of what that stands on.
#[derive(Debug, Clone, PartialEq)]
pub struct Due {
    /// The check.
    pub check: Check,
    /// Which start of the component's process, and of those of the node that it requires, through however many others;
    /// `None` for a component without one.
    pub invocations: Invocations,
}

/// Which start of each process.
pub type Invocations = BTreeMap<ComponentName, Option<String>>;

/// What a check found.
#[derive(Debug)]
pub struct Found {
    key: Key,
    number: u64,
    verdict: Verdict,
    seen: String,
    leads: bool,
}

type Key = (ComponentName, String);

/// The checks that run.
#[derive(Debug)]
pub struct Checks {
    tls: Arc<ClientConfig>,
    running: BTreeMap<Key, Running>,
    history: History,
    started: u64,
    tell: mpsc::UnboundedSender<Found>,
    told: mpsc::UnboundedReceiver<Found>,
}

#[derive(Debug)]
struct Running {
    due: Due,
    number: u64,
    task: AbortHandle,
    result: Option<CheckResult>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Checks {
    /// None runs yet. With `https`, `tls` is what is shown and trusted.
    pub fn new(tls: Arc<ClientConfig>, history: History) -> Self {
        let (tell, told) = mpsc::unbounded_channel();
        Self { tls, running: BTreeMap::new(), history, started: 0, tell, told }
    }

    /// Runs exactly what is due: what runs already goes on, the rest is ended, and its results are forgotten.
    pub fn sync(&mut self, due: Vec<(ComponentName, Due)>) {
        let mut before = std::mem::take(&mut self.running);
        for (component, due) in due {
            let key = (component, due.check.name.clone());
            let same = before.remove(&key).filter(|running| running.due == due);
            let running = same.unwrap_or_else(|| self.start(key.clone(), due));
            self.running.insert(key, running);
        }
    }

    /// Waits until a check found something.
    pub async fn found(&mut self) -> Found {
        match self.told.recv().await {
            Some(found) => found,
            // Cannot be: this end holds a sender itself.
            None => std::future::pending().await,
        }
    }

    /// Takes note of what a check found.
    pub fn note(&mut self, found: Found) {
        let now = wall_clock();
        let Some(running) = self.running.get_mut(&found.key).filter(|r| r.number == found.number) else {
            return;
        };
        let before = running.result.as_ref();
        let changed = before.is_none_or(|result| result.verdict != found.verdict);
        let since = before.filter(|_| !changed).map_or(now, |result| result.since);
        if changed {
            let (component, check) = &found.key;
            tracing::info!(%component, check, verdict = %found.verdict, seen = found.seen, "check");
            let change = Change { at: now, verdict: found.verdict, seen: found.seen.clone() };
            self.history.note(format!("{component}/{check}"), change);
        }
        running.result = Some(CheckResult {
            verdict: found.verdict,
            since,
            at: now,
            seen: found.seen,
            leads: found.leads,
        });
    }

    /// The last results of a component's checks.
    #[cfg(test)]
    fn results(&self, component: &ComponentName) -> BTreeMap<String, CheckResult> {
        let own = self.running.iter().filter(|((name, _), _)| name == component);
        own.filter_map(|((_, check), running)| Some((check.clone(), running.result.clone()?))).collect()
    }

    /// The last results of `checks`, unless a check or one of the processes has changed since.
    pub fn fresh_results(
        &self,
        component: &ComponentName,
        checks: &[Check],
        invocations: &Invocations,
    ) -> BTreeMap<String, CheckResult> {
        let fresh = checks.iter().filter_map(|check| {
            let running = self.running.get(&(component.clone(), check.name.clone()))?;
            let same = running.due.check == *check && running.due.invocations == *invocations;
            Some((check.name.clone(), running.result.clone().filter(|_| same)?))
        });
        fresh.collect()
    }

    /// Whether some check that runs has not found anything yet.
    pub fn is_pending(&self) -> bool {
        self.running.values().any(|running| running.result.is_none())
    }

    /// Writes down the last changes of all checks.
    pub fn save_history(&mut self) {
        self.history.save();
    }

    fn start(&mut self, key: Key, due: Due) -> Running {
        self.started += 1;
        let number = self.started;
        let run = keep_checking(key, number, due.check.clone(), Arc::clone(&self.tls), self.tell.clone());
        Running { due, number, task: tokio::spawn(run).abort_handle(), result: None }
    }
}

async fn keep_checking(
    key: Key,
    number: u64,
    check: Check,
    tls: Arc<ClientConfig>,
    tell: mpsc::UnboundedSender<Found>,
) {
    let patience = Duration::from_secs(check.timeout.into());
    let mut pace = Pace::new(Duration::from_secs(check.every.into()));
    loop {
        let Seen { verdict, text, leads } = assertion::look(Some(&tls), &check.assert, patience).await;
        let pause = pace.after(verdict == Verdict::Ok);
        if tell.send(Found { key: key.clone(), number, verdict, seen: text, leads }).is_err() {
            return;
        }
        tokio::time::sleep(jittered(pause)).await;
    }
}

/// How long to wait before a check is run again.
#[derive(Debug)]
struct Pace {
    every: Duration,
    held_once: bool,
    next: Duration,
}

impl Pace {
    fn new(every: Duration) -> Self {
        Self { every, held_once: false, next: QUICK }
    }

    fn after(&mut self, ok: bool) -> Duration {
        if ok {
            self.held_once = true;
            self.next = QUICK;
            return self.every;
        }
        let most = if self.held_once { Duration::from_secs(FAILING_CHECK_SECONDS.into()) } else { EAGER };
        let most = most.min(self.every);
        let pause = self.next.min(most);
        self.next = self.next.saturating_mul(2).min(most);
        pause
    }
}

/// A tenth more or less, so that a thousand nodes do not ask the same thing in the same instant.
fn jittered(pause: Duration) -> Duration {
    let permille = 900 + u32::try_from(below(200)).unwrap_or(100);
    pause * permille / 1000
}

#[cfg(test)]
mod tests {
    use super::*;
    use castrum_model::manifest::Assertion;
    use std::fs;
    use std::path::Path;

    fn check(path: &Path, every: u32) -> Check {
        Check {
            name: "file".to_owned(),
            assert: Assertion::Exec(vec!["test".to_owned(), "-e".to_owned(), path.display().to_string()]),
            every,
            timeout: 5,
            for_changes: false,
        }
    }

    fn due(path: &Path, invocation: &str) -> Vec<(ComponentName, Due)> {
        let due = Due { check: check(path, 30), invocations: started(invocation) };
        vec![("etcd".parse().unwrap(), due)]
    }

    fn started(invocation: &str) -> Invocations {
        let below = ("base".parse().unwrap(), Some(invocation.to_owned()));
        [("etcd".parse().unwrap(), Some("always the same".to_owned())), below].into()
    }

    /// An agent's checks, with what the one before it has left in a file.
    fn checks(history: &Path) -> Checks {
        let roots = rustls::RootCertStore::empty();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let tls = Arc::new(builder.with_root_certificates(roots).with_no_client_auth());
        Checks::new(tls, History::open(history.to_owned()))
    }

    #[test]
    fn the_pace_is_quick_until_it_holds_and_calm_then() {
        let mut pace = Pace::new(Duration::from_secs(10));
        let millis = |pace: &mut Pace, ok| pace.after(ok).as_millis();
        let eager: Vec<_> = (0..6).map(|_| millis(&mut pace, false)).collect();
        assert_eq!(eager, [200, 400, 800, 1600, 2000, 2000]);
        assert_eq!(millis(&mut pace, true), 10_000);
        let failing: Vec<_> = (0..7).map(|_| millis(&mut pace, false)).collect();
        assert_eq!(failing, [200, 400, 800, 1600, 3200, 6400, 10_000]);
        for _ in 0..100 {
            let pause = jittered(Duration::from_secs(10));
            assert!((Duration::from_secs(9)..=Duration::from_secs(11)).contains(&pause), "{pause:?}");
        }
    }

    #[test]
    fn a_failing_check_is_retried_sooner_than_its_long_interval() {
        let mut pace = Pace::new(Duration::from_mins(5));
        assert_eq!(pace.after(true), Duration::from_mins(5));
        assert_eq!((0..20).map(|_| pace.after(false)).max(), Some(Duration::from_secs(30)));
    }

    #[tokio::test]
    async fn results_come_change_and_end_with_the_process() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("there");
        let etcd: ComponentName = "etcd".parse().unwrap();
        let mut checks = checks(&dir.path().join("history.json"));
        checks.sync(due(&path, "one"));
        assert!(checks.is_pending());
        let found = checks.found().await;
        checks.note(found);
        assert!(!checks.is_pending());
        let first = checks.results(&etcd)["file"].clone();
        let fresh = |check: &Check, invocation: &str| {
            checks.fresh_results(&etcd, std::slice::from_ref(check), &started(invocation))
        };
        assert_eq!(fresh(&check(&path, 30), "one").len(), 1);
        assert_eq!(fresh(&check(&path, 30), "two").len(), 0, "what it stands on was started anew");
        assert_eq!(fresh(&check(&path, 31), "one").len(), 0, "another check of the same name");
        assert_eq!(first.verdict, Verdict::Warning);
        fs::write(&path, "").unwrap();
        checks.sync(due(&path, "one"));
        while checks.results(&etcd)["file"].verdict != Verdict::Ok {
            let found = checks.found().await;
            checks.note(found);
        }
        assert!(checks.results(&etcd)["file"].since >= first.since);
        let stale = Found {
            key: (etcd.clone(), "file".to_owned()),
            number: 1,
            verdict: Verdict::Critical,
            seen: String::new(),
            leads: false,
        };
        checks.sync(due(&path, "two"));
        assert!(checks.results(&etcd).is_empty(), "another start has no results yet");
        checks.note(stale);
        assert!(checks.results(&etcd).is_empty(), "what an ended check found is not taken");
        checks.sync(Vec::new());
        assert!(checks.running.is_empty());
    }

    #[tokio::test]
    async fn what_became_of_checks_is_known_after_a_restart_and_begins_anew_where_it_cannot_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let (path, kept) = (dir.path().join("there"), dir.path().join("history.json"));
        let life = || async {
            let mut checks = checks(&kept);
            checks.sync(due(&path, "one"));
            let found = checks.found().await;
            checks.note(found);
            checks.save_history();
            let text: serde_json::Value = serde_json::from_slice(&fs::read(&kept).unwrap()).unwrap();
            let changes = text["etcd/file"].as_array().unwrap().iter();
            changes.map(|change| change["verdict"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(life().await, ["warning"]);
        assert_eq!(life().await, ["warning"], "what is found again is no change");
        fs::write(&path, "").unwrap();
        assert_eq!(life().await, ["warning", "ok"]);
        fs::write(&kept, "{\"etcd/file\": [{").unwrap();
        assert_eq!(life().await, ["ok"]);
    }
}
