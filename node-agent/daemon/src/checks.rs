//! Runs the health checks of running components, each in its own task: frequently until they pass, then at
//! their interval.
//!
//! A check result is tied to one invocation of the component and of its dependencies, so a restart discards
//! it.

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

use crate::backoff::random_below;
use crate::clock::wall_clock;
use crate::sync::Task;
use assertion::AssertionResult;
use history::Change;
pub use history::CheckHistory;

/// The first retry delay after a failed check. It grows with each failure, at most to the check's interval.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest retry delay for a check that has not passed since its task was started.
const MAX_STARTUP_DELAY: Duration = Duration::from_secs(2);

/// A check to run against specific invocations of a component and its dependencies.
#[derive(Debug, Clone, PartialEq)]
pub struct ScheduledCheck {
    pub check: Check,
    /// The invocation IDs of the component and of its transitive dependencies on this node. The ID is `None`
    /// for a component without a process.
    pub invocations: Invocations,
}

/// The systemd invocation ID of each component, which changes at every start.
pub type Invocations = BTreeMap<ComponentName, Option<String>>;

/// The result of one execution of a check.
#[derive(Debug)]
pub struct CheckReport {
    key: Key,
    task_id: u64,
    result: AssertionResult,
}

type Key = (ComponentName, String);

/// What a result adds to the previous one of its check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckUpdate {
    /// The verdict or the leadership changed.
    Changed,
    /// A repeated failure, whose message may differ, or a new result of an upgrade gate, for which a rollout may wait.
    Refreshed,
    /// A health check passed again, or the result is from a task that has been stopped or replaced.
    Unchanged,
}

/// Owns the running check tasks and their latest results.
#[derive(Debug)]
pub struct CheckRunner {
    tls: Arc<ClientConfig>,
    running: BTreeMap<Key, RunningCheck>,
    history: CheckHistory,
    started: u64,
    sender: mpsc::UnboundedSender<CheckReport>,
    receiver: mpsc::UnboundedReceiver<CheckReport>,
}

#[derive(Debug)]
struct RunningCheck {
    scheduled: ScheduledCheck,
    task_id: u64,
    _task: Task,
    result: Option<CheckResult>,
}

impl CheckRunner {
    /// Creates a runner with no checks. `tls` is used for `https` checks.
    pub fn new(tls: Arc<ClientConfig>, history: CheckHistory) -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self { tls, running: BTreeMap::new(), history, started: 0, sender, receiver }
    }

    /// Makes `scheduled` the set of running checks. Unchanged checks keep running, new or changed ones start
    /// without a result, and the rest are stopped.
    pub fn sync(&mut self, scheduled: Vec<(ComponentName, ScheduledCheck)>) {
        let mut before = std::mem::take(&mut self.running);
        for (component, scheduled) in scheduled {
            let key = (component, scheduled.check.name.clone());
            let same = before.remove(&key).filter(|running| running.scheduled == scheduled);
            let running = same.unwrap_or_else(|| self.start(key.clone(), scheduled));
            self.running.insert(key, running);
        }
    }

    pub async fn next_report(&mut self) -> CheckReport {
        self.receiver.recv().await.expect("the runner holds a sender")
    }

    /// Records a check result, unless the task that produced it has since been stopped or replaced.
    pub fn record(&mut self, CheckReport { key, task_id, result }: CheckReport) -> CheckUpdate {
        let Some(running) = self.running.get_mut(&key).filter(|running| running.task_id == task_id) else {
            return CheckUpdate::Unchanged;
        };
        let AssertionResult { verdict, summary: output, is_leader } = result;
        let now = wall_clock();
        let unchanged = running.result.as_ref().filter(|previous| previous.verdict == verdict);
        if unchanged.is_none() {
            let (component, check) = &key;
            tracing::info!(%component, check, %verdict, output, "check result changed");
            self.history
                .record(format!("{component}/{check}"), Change { at: now, verdict, output: output.clone() });
        }
        let since = unchanged.map_or(now, |previous| previous.since);
        let changed = unchanged.is_none_or(|previous| previous.is_leader != is_leader);
        running.result = Some(CheckResult { verdict, since, at: now, output, is_leader });
        if changed {
            CheckUpdate::Changed
        } else if verdict != Verdict::Ok || running.scheduled.check.upgrade_gate {
            CheckUpdate::Refreshed
        } else {
            CheckUpdate::Unchanged
        }
    }

    /// The latest results of `checks`, omitting any from an older definition or from other `invocations`.
    pub fn fresh_results(
        &self,
        component: &ComponentName,
        checks: &[Check],
        invocations: &Invocations,
    ) -> BTreeMap<String, CheckResult> {
        let fresh = checks.iter().filter_map(|check| {
            let running = self.running.get(&(component.clone(), check.name.clone()))?;
            let same = running.scheduled.check == *check && running.scheduled.invocations == *invocations;
            if same { Some((check.name.clone(), running.result.clone()?)) } else { None }
        });
        fresh.collect()
    }

    pub fn is_pending(&self) -> bool {
        self.running.values().any(|running| running.result.is_none())
    }

    pub fn save_history(&mut self) {
        self.history.save();
    }

    fn start(&mut self, key: Key, scheduled: ScheduledCheck) -> RunningCheck {
        self.started += 1;
        let task_id = self.started;
        let check = scheduled.check.clone();
        let tls = Arc::clone(&self.tls);
        let sender = self.sender.clone();
        let task = Task::spawn(async move {
            let timeout = Duration::from_secs(check.timeout.into());
            let mut interval = CheckInterval::new(Duration::from_secs(check.every.into()));
            loop {
                let result = assertion::evaluate(Some(&tls), &check.assert, timeout).await;
                let pause = interval.after(result.verdict == Verdict::Ok);
                if sender.send(CheckReport { key: key.clone(), task_id, result }).is_err() {
                    return;
                }
                tokio::time::sleep(jittered(pause)).await;
            }
        });
        RunningCheck { scheduled, task_id, _task: task, result: None }
    }
}

/// How long to wait before a check is run again.
#[derive(Debug)]
struct CheckInterval {
    every: Duration,
    passed_once: bool,
    next: Duration,
}

impl CheckInterval {
    fn new(every: Duration) -> Self {
        Self { every, passed_once: false, next: FIRST_RETRY_DELAY }
    }

    fn after(&mut self, ok: bool) -> Duration {
        if ok {
            self.passed_once = true;
            self.next = FIRST_RETRY_DELAY;
            return self.every;
        }
        let failing_delay = Duration::from_secs(FAILING_CHECK_SECONDS.into());
        let limit = if self.passed_once { failing_delay } else { MAX_STARTUP_DELAY };
        let limit = limit.min(self.every);
        let pause = self.next.min(limit);
        // Dependents wait for the first success, which is thus noticed after about a tenth more than the start took.
        let growth = if self.passed_once { self.next } else { self.next / 10 };
        self.next = self.next.saturating_add(growth).min(limit);
        pause
    }
}

/// Varies a delay by ±10%, so that many nodes do not run the same check at the same instant.
fn jittered(pause: Duration) -> Duration {
    let permille = 900 + u32::try_from(random_below(200)).unwrap_or(100);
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
            upgrade_gate: false,
            restart_after: None,
        }
    }

    fn scheduled(path: &Path, invocation: &str) -> Vec<(ComponentName, ScheduledCheck)> {
        let scheduled = ScheduledCheck { check: check(path, 30), invocations: started(invocation) };
        vec![("etcd".parse().unwrap(), scheduled)]
    }

    fn started(invocation: &str) -> Invocations {
        let below = ("base".parse().unwrap(), Some(invocation.to_owned()));
        [("etcd".parse().unwrap(), Some("always the same".to_owned())), below].into()
    }

    /// Creates a runner that loads its history from `history`.
    impl CheckRunner {
        fn results(&self, component: &ComponentName) -> BTreeMap<String, CheckResult> {
            let own = self.running.iter().filter(|((name, _), _)| name == component);
            own.filter_map(|((_, check), running)| Some((check.clone(), running.result.clone()?))).collect()
        }
    }

    fn checks(history: &Path) -> CheckRunner {
        let roots = rustls::RootCertStore::empty();
        let provider = castrum_common::tls::provider();
        let builder =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let tls = Arc::new(builder.with_root_certificates(roots).with_no_client_auth());
        CheckRunner::new(tls, CheckHistory::open(history.to_owned()))
    }

    #[test]
    fn checks_retry_quickly_until_they_pass() {
        let mut interval = CheckInterval::new(Duration::from_secs(10));
        let millis = |interval: &mut CheckInterval, ok| interval.after(ok).as_millis();
        let eager: Vec<_> = (0..40).map(|_| millis(&mut interval, false)).collect();
        assert_eq!((&eager[..3], eager[39]), (&[100, 110, 121][..], 2000));
        assert_eq!(millis(&mut interval, true), 10_000);
        let failing: Vec<_> = (0..8).map(|_| millis(&mut interval, false)).collect();
        assert_eq!(failing, [100, 200, 400, 800, 1600, 3200, 6400, 10_000]);
        for _ in 0..100 {
            let pause = jittered(Duration::from_secs(10));
            assert!((Duration::from_secs(9)..=Duration::from_secs(11)).contains(&pause), "{pause:?}");
        }
    }

    #[test]
    fn a_failing_check_is_retried_sooner_than_its_long_interval() {
        let mut interval = CheckInterval::new(Duration::from_mins(5));
        assert_eq!(interval.after(true), Duration::from_mins(5));
        assert_eq!((0..20).map(|_| interval.after(false)).max(), Some(Duration::from_secs(30)));
    }

    #[tokio::test]
    async fn check_results_are_discarded_when_the_process_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("there");
        let etcd: ComponentName = "etcd".parse().unwrap();
        let mut checks = checks(&dir.path().join("history.json"));
        checks.sync(scheduled(&path, "one"));
        assert!(checks.is_pending());
        let found = checks.next_report().await;
        assert_eq!(checks.record(found), CheckUpdate::Changed);
        let repeated = checks.next_report().await;
        assert_eq!(checks.record(repeated), CheckUpdate::Refreshed);
        assert!(!checks.is_pending());
        let first = checks.results(&etcd)["file"].clone();
        let fresh = |check: &Check, invocation: &str| {
            checks.fresh_results(&etcd, std::slice::from_ref(check), &started(invocation))
        };
        assert_eq!(fresh(&check(&path, 30), "one").len(), 1);
        assert_eq!(fresh(&check(&path, 30), "two").len(), 0, "a dependency was restarted");
        assert_eq!(fresh(&check(&path, 31), "one").len(), 0, "another check of the same name");
        assert_eq!(first.verdict, Verdict::Warning);
        fs::write(&path, "").unwrap();
        checks.sync(scheduled(&path, "one"));
        while checks.results(&etcd)["file"].verdict != Verdict::Ok {
            let found = checks.next_report().await;
            checks.record(found);
        }
        assert!(checks.results(&etcd)["file"].since >= first.since);
        let stale = CheckReport {
            key: (etcd.clone(), "file".to_owned()),
            task_id: 1,
            result: AssertionResult { verdict: Verdict::Critical, summary: String::new(), is_leader: false },
        };
        checks.sync(scheduled(&path, "two"));
        assert!(checks.results(&etcd).is_empty(), "a new invocation has no results yet");
        checks.record(stale);
        assert!(checks.results(&etcd).is_empty(), "a result from a stopped check is ignored");
        checks.sync(Vec::new());
        assert!(checks.running.is_empty());
    }

    #[tokio::test]
    async fn check_history_survives_an_agent_restart_unless_its_file_is_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("there");
        let history_path = dir.path().join("history.json");
        let run_agent = || async {
            let mut checks = checks(&history_path);
            checks.sync(scheduled(&path, "one"));
            let found = checks.next_report().await;
            checks.record(found);
            checks.save_history();
            let text: serde_json::Value = serde_json::from_slice(&fs::read(&history_path).unwrap()).unwrap();
            let changes = text["etcd/file"].as_array().unwrap().iter();
            changes.map(|change| change["verdict"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(run_agent().await, ["warning"]);
        assert_eq!(run_agent().await, ["warning"], "an unchanged verdict is not recorded again");
        fs::write(&path, "").unwrap();
        assert_eq!(run_agent().await, ["warning", "ok"]);
        fs::write(&history_path, "{\"etcd/file\": [{").unwrap();
        assert_eq!(run_agent().await, ["ok"]);
    }
}
