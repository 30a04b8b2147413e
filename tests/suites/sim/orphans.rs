//! No resource is ever orphaned: the CLI may be killed at any call or write, and one more run reaches the
//! same final state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use castrum_model::names::{NodeName, ResourcePath};
use castrum_planner::destroy::plan_destroy;
use castrum_planner::plan::Progress;
use castrum_planner::record::ClusterRecord;
use castrum_provider_sim::{Audit, Faults, Settings};
use castrum_tests::assertions::{assert_converged, assert_no_duplicates};
use castrum_tests::cluster::{Cluster, small};
use castrum_tests::fixture::{PlanFixture, machine};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::interceptor::{InterceptedOperation, Interceptor, KillPoint};
use castrum_tests::{clouds, makespan};

/// A command to kill, and the cluster that it runs on.
#[derive(Clone)]
struct KillCase {
    name: &'static str,
    /// The cluster that exists before the command.
    before: Option<Cluster>,
    cluster: Cluster,
    destroys: bool,
}

/// The final state after a run.
#[derive(Debug, Clone, PartialEq)]
struct FinalState {
    summary: BTreeMap<NodeName, Vec<String>>,
    resources: BTreeSet<ResourcePath>,
    audit: Audit,
    record: ClusterRecord,
}

impl KillCase {
    /// Settings with fixed latencies. Many journal entries then share a timestamp, which leaves fewer
    /// distinct states to test.
    fn settings() -> Settings {
        Settings { seed: 3, ..clouds::fixed_latencies(30_000, BTreeMap::new()) }
    }

    async fn harness(&self) -> Harness {
        let Some(before) = self.before.clone() else {
            return Harness::new(self.cluster.clone(), Self::settings());
        };
        let mut harness = Harness::new(before, Settings::instant());
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        harness.set_settings(Self::settings());
        harness.cluster = Cluster { record: harness.project.cluster_record(), ..self.cluster.clone() };
        harness
    }

    /// Runs the command through an interceptor. Returns whether it finished.
    async fn run(&self, harness: &Harness, interceptor: &Interceptor) -> bool {
        let (engine, _canceller) = interceptor.engine(harness);
        if self.destroys {
            let outcome = interceptor.run_until_killed(engine.destroy()).await;
            return outcome.map(|outcome| assert_eq!(outcome.progress, Some(Progress::Converged))).is_some();
        }
        let outcome = interceptor.run_until_killed(engine.converge(harness.desired())).await;
        let ended = |outcome: Result<castrum_reconcile::Outcome, _>| {
            let outcome = outcome.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        };
        outcome.map(ended).is_some()
    }

    fn final_state(&self, harness: &Harness) -> FinalState {
        let summary = harness.world.summary();
        let resources = harness.world.resources();
        let audit = harness.world.audit();
        if self.destroys {
            assert_eq!((audit.resources, audit.agents), (0, 0));
        } else {
            assert_converged(harness);
        }
        FinalState { summary, resources, audit, record: harness.project.cluster_record() }
    }

    /// Runs the command without a kill.
    fn run_without_kill(&self) -> (FinalState, Vec<InterceptedOperation>) {
        let result = Mutex::new(None);
        on_sim(async {
            let harness = self.harness().await;
            let interceptor = Interceptor::new(&harness, None);
            assert!(self.run(&harness, &interceptor).await);
            *result.lock().expect("the mutex is not poisoned") =
                Some((self.final_state(&harness), interceptor.operations()));
        });
        result.into_inner().expect("the mutex is not poisoned").expect("the simulation ran")
    }

    /// Kills a run at `kill_at`, then runs one more. Also returns whether the kill happened, because a run
    /// occasionally has one journal entry fewer.
    fn run_with_kill(&self, kill_at: (usize, KillPoint)) -> (FinalState, bool) {
        let result = Mutex::new(None);
        on_sim(async {
            let harness = self.harness().await;
            let was_killed = !self.run(&harness, &Interceptor::new(&harness, Some(kill_at))).await;
            assert!(self.run(&harness, &Interceptor::new(&harness, None)).await);
            *result.lock().expect("the mutex is not poisoned") =
                Some((self.final_state(&harness), was_killed));
        });
        result.into_inner().expect("the mutex is not poisoned").expect("the simulation ran")
    }

    /// All kill points of all operations. Journal entries that leave the same state are tested once.
    fn points(operations: &[InterceptedOperation]) -> (usize, Vec<(usize, KillPoint)>) {
        let mut all = 0;
        let mut points = Vec::new();
        let mut marks = BTreeSet::new();
        for (nth, operation) in operations.iter().enumerate() {
            let kill_points: &[KillPoint] = if operation.journal {
                &[KillPoint::Before, KillPoint::AfterResponse]
            } else {
                &[KillPoint::Before, KillPoint::AfterEffect, KillPoint::AfterResponse]
            };
            all += kill_points.len();
            for point in kill_points {
                if !operation.journal || marks.insert(operation.marker) {
                    points.push((nth, *point));
                }
            }
        }
        (all, points)
    }

    /// Kills the command at every point, on two threads, and asserts that at least `min_points` points were
    /// covered.
    fn kill_at_every_point(&self, min_points: usize) {
        let (expected, operations) = self.run_without_kill();
        let (all, points) = Self::points(&operations);
        let next = AtomicUsize::new(0);
        let missed = AtomicUsize::new(0);
        let work = || {
            while let Some(kill_at) = points.get(next.fetch_add(1, Ordering::Relaxed)) {
                let (final_state, was_killed) = self.run_with_kill(*kill_at);
                missed.fetch_add(usize::from(!was_killed), Ordering::Relaxed);
                assert_eq!(
                    final_state, expected,
                    "{} killed at {kill_at:?}, {:?}",
                    self.name, operations[kill_at.0]
                );
            }
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..2).map(|_| scope.spawn(work)).collect();
            for thread in threads {
                thread.join().expect("the run converges after every kill");
            }
        });
        let missed = missed.into_inner();
        let all = all - missed;
        let calls = operations.iter().filter(|operation| !operation.journal).count();
        println!(
            "{}: {all} points at {calls} calls and {} journal entries, {} distinct states: no duplicate or orphaned resources",
            self.name,
            operations.len() - calls,
            points.len() - missed,
        );
        assert!(missed < 5, "{missed} points were not reached");
        assert!(all >= min_points, "only {all} kill points were tested");
    }
}

/// Twelve nodes: three masters, one public agent and eight private agents.
fn twelve_nodes() -> Cluster {
    small(8)
}

#[test]
fn killed_apply_is_completed_by_the_next_run() {
    let apply = KillCase { name: "apply", before: None, cluster: twelve_nodes().cloud(), destroys: false };
    apply.kill_at_every_point(950);
}

#[test]
fn killed_scale_up_is_completed_by_the_next_run() {
    let grow = KillCase {
        name: "scale up",
        before: Some(small(4).cloud()),
        cluster: twelve_nodes().cloud(),
        destroys: false,
    };
    grow.kill_at_every_point(400);
}

#[test]
fn killed_scale_down_is_completed_by_the_next_run() {
    let shrink = KillCase {
        name: "scale down",
        before: Some(twelve_nodes().cloud()),
        cluster: small(4).cloud(),
        destroys: false,
    };
    shrink.kill_at_every_point(290);
}

#[test]
fn killed_destroy_is_completed_by_the_next_run() {
    let destroy = KillCase {
        name: "destroy",
        before: Some(twelve_nodes().cloud()),
        cluster: twelve_nodes().cloud(),
        destroys: true,
    };
    destroy.kill_at_every_point(190);
}

/// Repeats `apply` until it converges, at most `max_runs` times. Returns the number of runs.
async fn apply_until_converged(
    harness: &Harness,
    interceptors: impl Fn(u64) -> Interceptor,
    max_runs: u64,
) -> u64 {
    for nth in 1..=max_runs {
        let interceptor = interceptors(nth);
        let (engine, _canceller) = interceptor.engine(harness);
        let outcome = engine.converge(harness.desired()).await.expect("manifests render");
        assert_no_duplicates(harness);
        match outcome.progress {
            Some(Progress::Converged) => return nth,
            progress => {
                assert_eq!(progress, Some(Progress::Partial));
                assert!(
                    !outcome.plan.failures.is_empty(),
                    "a partial run reports its failures: {:#?}",
                    outcome.plan
                );
            }
        }
    }
    panic!("not converged after {max_runs} applies");
}

async fn assert_destroy_succeeds(harness: &Harness) {
    let (outcome, _) = harness.destroy().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    assert_eq!((harness.world.audit().resources, harness.world.audit().agents), (0, 0));
}

/// Asserts that each declared resource was created exactly once.
fn assert_created_once(harness: &Harness) {
    assert_eq!(harness.world.audit().created, harness.desired().resources.len() as u64);
}

#[test]
fn lost_responses_cause_no_duplicates_or_orphans() {
    for (percent, max_runs) in [(1, 2), (10, 2), (50, 4), (100, 6)] {
        for seed in 0..3 {
            on_sim(async {
                let harness = Harness::new(twelve_nodes(), Settings { seed, ..Settings::default() });
                let runs = apply_until_converged(
                    &harness,
                    |nth| Interceptor::dropping_responses(&harness, percent, seed * 100 + nth),
                    max_runs,
                )
                .await;
                println!("{percent} % of all responses lost: converged after {runs} runs");
                assert_converged(&harness);
                assert_created_once(&harness);
                let interceptor = Interceptor::dropping_responses(&harness, percent, seed);
                let (engine, _canceller) = interceptor.engine(&harness);
                engine.destroy().await.progress.expect("the run ends");
                drop(engine);
                assert_destroy_succeeds(&harness).await;
            });
        }
    }
}

#[test]
fn run_ends_with_a_failure_when_every_response_is_lost() {
    on_sim(async {
        let mut harness = Harness::new(twelve_nodes(), Settings::default());
        harness.apply().await.expect("manifests render");
        let faults = Faults { after: 1.0, ..Faults::default() };
        harness.set_settings(Settings { faults, ..Settings::default() });
        let (applied, _) = harness.apply().await.expect("manifests render");
        let (ended, _) = harness.destroy().await;
        for outcome in [applied, ended] {
            assert_eq!(outcome.progress, Some(Progress::Partial));
            let reasons: Vec<String> =
                outcome.plan.failures.iter().map(|failure| failure.reason.to_string()).collect();
            assert!(reasons.iter().any(|reason| reason.contains("the response was lost")), "{reasons:?}");
        }
        assert_created_once(&harness);
        harness.set_settings(Settings::default());
        assert_destroy_succeeds(&harness).await;
    });
}

#[test]
fn hanging_observation_marks_the_site_unobserved_and_ends_the_run() {
    on_sim(async {
        let mut harness = Harness::new(small(2), Settings::instant());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        let hangs = ["observe".to_owned()].into();
        harness
            .set_settings(Settings { faults: Faults { hangs, ..Faults::default() }, ..Settings::default() });
        let begun = harness.world.now();
        let (applied, _) = harness.apply().await.expect("manifests render");
        let (ended, _) = harness.destroy().await;
        assert!(
            harness.world.now().since(begun) < 10 * 60_000,
            "both runs should give up after a few observation timeouts"
        );
        for outcome in [applied, ended] {
            assert_eq!((outcome.progress, outcome.observed.unobserved.len()), (Some(Progress::Partial), 1));
        }
        harness.set_settings(Settings::default());
        assert_destroy_succeeds(&harness).await;
    });
}

#[test]
fn apply_and_destroy_succeed_when_half_of_all_provider_calls_fail() {
    for seed in 0..6 {
        on_sim(async {
            let faults = Faults { before: 0.5, ..Faults::default() };
            let harness = Harness::new(twelve_nodes(), Settings { seed, faults, ..Settings::default() });
            apply_until_converged(&harness, |_| Interceptor::new(&harness, None), 2).await;
            assert_converged(&harness);
            assert_created_once(&harness);
            assert_destroy_succeeds(&harness).await;
        });
    }
}

#[test]
fn throttling_causes_no_step_failures() {
    on_sim(async {
        let harness = Harness::new(small(56), clouds::fixed_latencies(30_000, clouds::ec2()));
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!((outcome.progress, recorder.failures()), (Some(Progress::Converged), 0));
        assert_converged(&harness);
        let (outcome, recorder) = harness.destroy().await;
        assert_eq!((outcome.progress, recorder.failures()), (Some(Progress::Converged), 0));
        assert_eq!(harness.world.audit().resources, 0);
    });
}

#[test]
fn destroy_removes_all_resources_despite_stale_observations() {
    let stale = |seed| {
        let faults = Faults { stale: 60_000, ..Faults::default() };
        Settings { seed, faults, ..Settings::default() }
    };
    for seed in 0..4 {
        on_sim(async {
            let mut harness = Harness::new(small(4), stale(seed));
            apply_until_converged(&harness, |_| Interceptor::new(&harness, None), 2).await;
            assert_converged(&harness);
            assert_created_once(&harness);
            for cluster in [twelve_nodes(), small(4)] {
                harness.cluster = Cluster { record: harness.project.cluster_record(), ..cluster };
                // Wait until the provider lists the previous run's resources, because a new run has no other
                // way to find them.
                let clock = harness.world.clock();
                clock.sleep_until(clock.now().plus(60_000)).await;
                apply_until_converged(&harness, |_| Interceptor::new(&harness, None), 2).await;
                assert_converged(&harness);
            }
            assert_destroy_succeeds(&harness).await;
        });
    }
    // An `apply` is killed midway, and its resources are not listed yet when `destroy` begins.
    for operation in (5..80).step_by(5) {
        on_sim(async {
            let harness = Harness::new(twelve_nodes(), stale(operation));
            let interceptor = Interceptor::new(
                &harness,
                Some((
                    usize::try_from(operation).expect("the value fits in usize"),
                    KillPoint::AfterResponse,
                )),
            );
            let (engine, _canceller) = interceptor.engine(&harness);
            assert!(interceptor.run_until_killed(engine.converge(harness.desired())).await.is_none());
            drop(engine);
            assert_destroy_succeeds(&harness).await;
        });
    }
}

#[test]
fn combined_faults_and_repeated_kills_leave_no_orphans() {
    for seed in 0..8_u64 {
        on_sim(async {
            let faults = Faults { before: 0.2, after: 0.2, stale: 60_000, ..Faults::default() };
            let settings = Settings { seed, faults, buckets: clouds::ec2(), ..Settings::default() };
            let harness = Harness::new(twelve_nodes(), settings);
            for kill in [7, 23, 61, 140]
                .map(|operation| operation + usize::try_from(seed).expect("the value fits in usize") * 3)
            {
                let interceptor = Interceptor::new(&harness, Some((kill, KillPoint::AfterEffect)));
                let (engine, _canceller) = interceptor.engine(&harness);
                interceptor.run_until_killed(engine.converge(harness.desired())).await;
                assert_no_duplicates(&harness);
            }
            apply_until_converged(&harness, |_| Interceptor::new(&harness, None), 4).await;
            assert_converged(&harness);
            let interceptor = Interceptor::new(&harness, Some((9, KillPoint::AfterEffect)));
            let (engine, _canceller) = interceptor.engine(&harness);
            interceptor.run_until_killed(engine.destroy()).await;
            drop(engine);
            assert_destroy_succeeds(&harness).await;
        });
    }
}

/// Destroys a cluster under faults that block a removal. Returns the failures, the remaining resources and
/// the duration in seconds.
async fn stuck_destroy(faults: Faults) -> (BTreeMap<String, String>, BTreeSet<ResourcePath>, u64) {
    let mut harness = Harness::new(twelve_nodes(), Settings::instant());
    harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
    harness.set_settings(Settings { faults, ..Settings::default() });
    let begun = harness.world.now();
    let (outcome, recorder) = harness.destroy().await;
    assert_eq!(
        outcome.progress,
        Some(Progress::Partial),
        "`destroy` should end as partial: {:#?}",
        outcome.plan
    );
    let left = harness.world.resources();
    let took = harness.world.now().since(begun) / 1000;
    let declared: BTreeSet<String> =
        harness.desired().resources.keys().map(|path| format!("remove {path}")).collect();
    assert!(
        recorder.started().iter().all(|step| declared.contains(step)),
        "only the cluster's own resources are removed"
    );
    // Once the faults are cleared, the next `destroy` finishes.
    harness.set_settings(Settings::default());
    let ended = harness.destroy().await.0;
    assert_eq!((ended.progress, harness.world.audit().resources), (Some(Progress::Converged), 0));
    let failures = outcome
        .plan
        .failures
        .into_iter()
        .map(|failure| (failure.subject.to_string(), failure.reason.to_string()));
    (failures.collect(), left, took)
}

#[test]
fn destroy_terminates_when_a_machine_cannot_be_removed() {
    let name = || BTreeSet::from(["agents-3".to_owned()]);
    let machine = "here/machine/agents-3";
    let cases = [
        Faults { hangs: name(), ..Faults::default() },
        Faults { dead: name(), ..Faults::default() },
        Faults { held: name(), ..Faults::default() },
        Faults { denied: name(), ..Faults::default() },
        Faults { foreign: name(), ..Faults::default() },
    ];
    for faults in cases {
        on_sim(async {
            let (failures, left, took) = stuck_destroy(faults.clone()).await;
            let text = failures
                .get(&format!("remove {machine}"))
                .unwrap_or_else(|| panic!("{faults:?}: {failures:?}"));
            assert!(
                text.contains("castrum-resource=here/machine/agents-3"),
                "the message names the label to search for: {text}"
            );
            assert_eq!(failures.len(), 1, "{failures:?}");
            let left: Vec<String> = left.iter().map(ToString::to_string).collect();
            assert_eq!(
                left,
                ["here/network/nodes", machine],
                "only the stuck machine and its network should remain"
            );
            assert!(took < 7 * 60, "{faults:?}: it took {took} s");
        });
    }
}

#[test]
fn stuck_resource_holds_back_only_the_resources_that_it_needs() {
    let fixture = PlanFixture::converged(&small(2));
    let is_removed = |stuck: &str, other: &str| {
        let mut observed = fixture.observed.clone();
        let (_, mut resource) = observed.resources.pop_first().expect("a resource");
        observed.resources.clear();
        for (kind, id) in [(stuck, ""), (other, "id")] {
            resource.path = format!("here/{kind}/x").parse().expect("a path");
            id.clone_into(&mut resource.id);
            observed.resources.insert(resource.path.clone(), resource.clone());
        }
        !plan_destroy(&observed, fixture.now).steps.is_empty()
    };
    assert!(is_removed("volume", "network") && is_removed("firewall", "address"));
    assert!(!is_removed("machine", "volume") && !is_removed("address", "network"));
}

#[test]
fn resources_without_an_id_or_with_another_owner_are_not_removed() {
    let fixture = PlanFixture::converged(&small(2));
    let mut observed = fixture.observed.clone();
    for nameless in ["agents-1", "agents-2"] {
        observed.resources.get_mut(&machine(nameless)).expect("the machine exists").id.clear();
    }
    let plan = plan_destroy(&observed, fixture.now);
    let removed: Vec<String> = plan.steps.iter().map(|step| step.id.to_string()).collect();
    let all =
        ["edges-1", "masters-1", "masters-2", "masters-3"].map(|node| format!("remove {}", machine(node)));
    assert_eq!(removed, all);
    assert_eq!((plan.failures.len(), plan.progress()), (2, Progress::Pending));
    observed.resources.retain(|_, observed_resource| {
        observed_resource.id.is_empty() || observed_resource.machine.is_none()
    });
    assert_eq!(
        plan_destroy(&observed, fixture.now).progress(),
        Progress::Partial,
        "`destroy` should not wait for a network that unremovable machines still use"
    );
    // `apply` does not remove an undeclared resource without an id either.
    let shrunk = PlanFixture { desired: small(1).desired(), observed, now: fixture.now };
    assert!(!shrunk.steps().iter().any(|step| step.starts_with("remove")), "{:?}", shrunk.steps());
    on_sim(async {
        let mut harness = Harness::new(small(2), Settings::instant());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        let foreign = ["agents-1".to_owned()].into();
        harness.set_settings(Settings {
            faults: Faults { foreign, ..Faults::default() },
            ..Settings::default()
        });
        let (outcome, recorder) = harness.destroy().await;
        assert_eq!(outcome.progress, Some(Progress::Partial));
        let attempts = recorder.started().iter().filter(|step| step.contains("agents-1")).count();
        assert_eq!(
            (attempts, harness.world.resources().contains(&machine("agents-1"))),
            (1, true),
            "the removal should be tried once, and the machine should remain"
        );
    });
}

#[test]
fn destroy_terminates_when_a_network_stays_in_use_or_a_deleted_machine_stays_listed() {
    on_sim(async {
        let in_use = Faults { held: ["nodes".to_owned()].into(), ..Faults::default() };
        let (failures, left, took) = stuck_destroy(in_use).await;
        assert!(failures.contains_key("remove here/network/nodes"), "{failures:?}");
        assert_eq!((failures.len(), left.len()), (1, 1));
        assert!(took < 7 * 60, "it took {took} s");
        let lingers = Faults { lingers: ["agents-3".to_owned()].into(), ..Faults::default() };
        let mut harness = Harness::new(twelve_nodes(), Settings::instant());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        harness.set_settings(Settings { faults: lingers, ..Settings::default() });
        let (outcome, _) = harness.destroy().await;
        assert_eq!((outcome.progress, harness.world.audit().resources), (Some(Progress::Partial), 0));
        let reasons: Vec<String> =
            outcome.plan.failures.iter().map(|failure| failure.reason.to_string()).collect();
        assert!(reasons.len() == 1 && reasons[0].contains("still lists it"), "{:#?}", outcome.plan);
    });
}

#[test]
fn machines_are_created_at_the_rate_limit_without_extra_calls() {
    // The benchmark creates 1,000 machines. Planning is too slow for that in a test build.
    let machines = 400;
    for (name, buckets) in [("requests", clouds::ec2()), ("machines", clouds::ec2_machines())] {
        let measured = makespan::measure(machines, buckets);
        let bound = measured.critical.max(measured.rate_limited);
        println!("bucket of {name}: {measured:?}");
        assert!(
            measured.taken <= 1.05 * bound,
            "{name}: took {} s, but the lower bound is {bound} s",
            measured.taken
        );
        assert!(measured.calls <= 1.05 * measured.needed, "{name}: {measured:?}");
    }
}
