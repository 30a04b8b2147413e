//! Kills the provider at every API call of `ensure` and `remove`, for each resource kind: before the call,
//! after its effect, and after its response. The next process must complete the operation without leftovers.
//!
//! ```text
//! for each kind, in dependency order, starting from the same account state each time:
//!   ensure, killed ──▶ ensure again ──▶ same account as without the kill
//!   remove, killed ──▶ remove again ──▶ same account as without the kill
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_model::resource::ResourceSpec;
use castrum_provider::{EnsureRequest, Failure, Provider as _, UserData};
use castrum_tests::cluster::small;
use castrum_tests::moto::{Breakpoint, Emulator, MotoCluster};

use crate::lifecycle::assert_same;

const CALL_PHASES: [&str; 3] = ["before", "effect", "answer"];
/// How long a retryable failure is retried.
const RETRY_TIMEOUT: Duration = Duration::from_mins(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Whether to test every kill point. By default, only the first of each API action and phase is tested.
pub fn all_points() -> bool {
    std::env::var_os("CASTRUM_ALL_POINTS").is_some_and(|value| value == "1" || value == "each")
}

/// Whether to test each kill point separately, even if several leave the same state.
pub fn each_point() -> bool {
    std::env::var_os("CASTRUM_ALL_POINTS").is_some_and(|value| value == "each")
}

/// Counts of all kill points and of the tested ones.
#[derive(Default)]
struct Coverage {
    points: usize,
    covered: usize,
    took: Duration,
    seen: BTreeSet<(bool, String, String, &'static str)>,
}

fn ensure_request(path: &ResourcePath, spec: &ResourceSpec) -> EnsureRequest {
    let user_data = (path.kind == ResourceKind::Machine)
        .then(|| UserData::new("#cloud-config\nhostname: x\n".to_owned()));
    EnsureRequest { path: path.clone(), spec: spec.clone(), user_data }
}

/// Retries a provider operation as the engine would.
async fn until_done<T, F: Future<Output = Result<T, Failure>>>(operation: impl Fn() -> F) -> T {
    let began = Instant::now();
    loop {
        match operation().await {
            Ok(done) => return done,
            Err(failure) if failure.class.is_retryable() && began.elapsed() < RETRY_TIMEOUT => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(failure) => panic!("the operation failed permanently: {failure:?}"),
        }
    }
}

/// An `ensure` or `remove` of one resource.
#[derive(Clone)]
struct Operation {
    request: EnsureRequest,
    removes: bool,
}

impl Operation {
    async fn run(&self, harness: &MotoCluster) {
        if self.removes {
            until_done(|| harness.cloud.remove(&self.request.path)).await;
        } else {
            until_done(|| harness.cloud.ensure(&self.request)).await;
        }
    }

    /// Runs the operation and kills the provider at `stop`. Returns the API action at which it was killed.
    async fn run_and_kill(&self, harness: &mut MotoCluster, stop: &Breakpoint) -> Option<String> {
        harness.restart().await;
        harness.emulator.pause_at(stop).await;
        let (cloud, operation) = (Arc::clone(&harness.cloud), self.clone());
        let in_flight = tokio::spawn(async move {
            if operation.removes {
                cloud.remove(&operation.request.path).await.map(drop)
            } else {
                cloud.ensure(&operation.request).await.map(drop)
            }
        });
        let action = harness.emulator.paused_action(20).await;
        harness.cloud.kill_process().await;
        in_flight.abort();
        harness.emulator.resume().await;
        harness.restart().await;
        action
    }
}

/// An operation, with the account state before and after it.
struct Case<'a> {
    operation: &'a Operation,
    before: u64,
    after: String,
}

impl Case<'_> {
    /// Restores the initial account, kills the operation at `stop`, retries it, and checks the result.
    async fn check_kill_point(&self, harness: &mut MotoCluster, stop: &Breakpoint, action: &str) {
        let text =
            format!("{} at its call {} ({action}), {}", self.operation.request.path, stop.nth, stop.moment);
        harness.emulator.restore(self.before).await;
        // Accept whichever action is reached: concurrent reads arrive in any order.
        let reached = self.operation.run_and_kill(harness, stop).await;
        assert!(reached.is_some(), "{}: never reached {text}", verb(self.operation));
        println!("{} killed: {text}", verb(self.operation));
        self.operation.run(harness).await;
        assert_same(&harness.emulator.normalized_account().await, &self.after);
    }
}

/// Tests an operation at all its kill points. `undo` reverses the operation; if `undo` is a removal, it must
/// restore the account exactly. `undo` is checked only once, because every kill point ends in the same
/// account state.
async fn check_all_kill_points(
    harness: &mut MotoCluster,
    operation: &Operation,
    undo: &Operation,
    coverage: &mut Coverage,
) {
    let (account, before) = (harness.emulator.account().await, harness.emulator.snapshot().await);
    harness.restart().await;
    harness.emulator.clear_calls().await;
    operation.run(harness).await;
    let calls = harness.emulator.calls().await;
    let case = Case { operation, before, after: harness.emulator.normalized_account().await };
    undo.run(harness).await;
    if undo.removes {
        assert_same(&harness.emulator.account().await, &account);
    }
    let kind = variant(&operation.request.spec);
    for (at, call) in calls.iter().enumerate() {
        for moment in CALL_PHASES {
            coverage.points += 1;
            // Test a read-only call only at `before`, because all its phases leave the same state.
            let same = call.is_read_only() && moment != "before";
            let new = coverage.seen.insert((operation.removes, kind.clone(), call.action.clone(), moment));
            if (!new || same) && !all_points() {
                continue;
            }
            let began = Instant::now();
            case.check_kill_point(harness, &Breakpoint { nth: at + 1, moment }, &call.action).await;
            coverage.covered += 1;
            coverage.took += began.elapsed();
        }
    }
    harness.emulator.restore(before).await;
    harness.restart().await;
}

fn verb(operation: &Operation) -> &'static str {
    if operation.removes { "remove" } else { "ensure" }
}

/// The resource kind, plus the properties that change which API calls it needs.
fn variant(spec: &ResourceSpec) -> String {
    let more = match spec {
        ResourceSpec::Subnet(spec) => format!(" {:?} {}", spec.egress, spec.gateway.is_some()),
        ResourceSpec::Machine(spec) => {
            format!(" {} volumes, address {}", spec.attached.volumes.len(), spec.attached.address.is_some())
        }
        _ => String::new(),
    };
    format!("{}{}", spec.kind(), more.split('(').next().unwrap_or_default())
}

/// Sorts resources so that each comes after its dependencies.
pub fn in_dependency_order(
    resources: &BTreeMap<ResourcePath, ResourceSpec>,
) -> Vec<(ResourcePath, ResourceSpec)> {
    let (mut left, mut ordered): (Vec<_>, Vec<(ResourcePath, ResourceSpec)>) =
        (resources.iter().collect(), Vec::new());
    while !left.is_empty() {
        let is_ordered = |need: &(ResourceKind, &str)| {
            ordered.iter().any(|(path, _)| (path.kind, path.name.as_str()) == *need)
        };
        let (now, later): (Vec<_>, Vec<_>) =
            left.into_iter().partition(|(_, spec)| spec.dependencies().iter().all(is_ordered));
        assert!(!now.is_empty(), "dependency cycle");
        ordered.extend(now.into_iter().map(|(path, spec)| (path.clone(), spec.clone())));
        left = later;
    }
    ordered
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn operation_killed_at_any_api_call_is_completed_by_a_new_provider_process() {
    let emulator = Emulator::start();
    let mut harness = MotoCluster::new(emulator, small(1)).await;
    let (mut coverage, mut tested) = (Coverage::default(), BTreeSet::new());
    for (path, spec) in in_dependency_order(&harness.desired().resources) {
        let request = ensure_request(&path, &spec);
        let (create, remove) =
            (Operation { request: request.clone(), removes: false }, Operation { request, removes: true });
        if tested.insert(variant(&spec)) {
            check_all_kill_points(&mut harness, &create, &remove, &mut coverage).await;
            create.run(&harness).await;
            check_all_kill_points(&mut harness, &remove, &create, &mut coverage).await;
        } else {
            create.run(&harness).await;
        }
    }
    println!(
        "{} of {} points covered in {:?}: no duplicate or orphaned resources",
        coverage.covered, coverage.points, coverage.took
    );
    assert!(coverage.covered > 100, "only {} kill points were tested", coverage.covered);
}
