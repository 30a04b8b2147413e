//! Nothing is ever orphaned: an installer may die at any call and at any write, and one more run makes the world what
//! it would have been.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use castrum_model::names::{NodeName, ResourcePath};
use castrum_planner::destroy::plan_destroy;
use castrum_planner::lock::Lock;
use castrum_planner::plan::Progress;
use castrum_provider_sim::{Audit, Faults, Settings};
use castrum_tests::assertions::{assert_nothing_twice, assert_whole};
use castrum_tests::cluster::{Cluster, small};
use castrum_tests::fixture::{Sketch, machine};
use castrum_tests::harness::{Rig, on_sim};
use castrum_tests::interceptor::{Gate, Moment, Touch};
use castrum_tests::{clouds, makespan};

/// One command on one world.
#[derive(Clone)]
struct Scenario {
    name: &'static str,
    /// What there is already.
    before: Option<Cluster>,
    cluster: Cluster,
    destroys: bool,
}

/// All that is left of a run.
#[derive(Debug, Clone, PartialEq)]
struct End {
    portrait: BTreeMap<NodeName, Vec<String>>,
    resources: BTreeSet<ResourcePath>,
    audit: Audit,
    lock: Lock,
}

impl Scenario {
    /// All nodes have the same pace, so that many entries of the journal are of the same instant.
    fn settings() -> Settings {
        Settings { seed: 3, ..clouds::steady(30_000, BTreeMap::new()) }
    }

    async fn rig(&self) -> Rig {
        let Some(before) = self.before.clone() else {
            return Rig::new(self.cluster.clone(), Self::settings());
        };
        let mut rig = Rig::new(before, Settings::instant());
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        rig.settle(Self::settings());
        rig.cluster = Cluster { lock: rig.project.lock(), ..self.cluster.clone() };
        rig
    }

    /// Runs the command through a gate. True if it came to its end.
    async fn run(&self, rig: &Rig, gate: &Gate) -> bool {
        let (engine, _canceller) = gate.engine(rig);
        if self.destroys {
            let outcome = gate.until_dead(engine.destroy()).await;
            return outcome.map(|outcome| assert_eq!(outcome.progress, Some(Progress::Converged))).is_some();
        }
        let outcome = gate.until_dead(engine.converge(rig.desired())).await;
        let ended = |outcome: Result<castrum_engine::reconcile::Outcome, _>| {
            let outcome = outcome.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        };
        outcome.map(ended).is_some()
    }

    fn end(&self, rig: &Rig) -> End {
        let (portrait, resources, audit) = (rig.world.portrait(), rig.world.resources(), rig.world.audit());
        if self.destroys {
            assert_eq!((audit.resources, audit.agents), (0, 0));
        } else {
            assert_whole(rig);
        }
        End { portrait, resources, audit, lock: rig.project.lock() }
    }

    /// The run that nobody disturbs.
    fn undisturbed(&self) -> (End, Vec<Touch>) {
        let result = Mutex::new(None);
        on_sim(async {
            let rig = self.rig().await;
            let gate = Gate::new(&rig, None);
            assert!(self.run(&rig, &gate).await);
            *result.lock().expect("free") = Some((self.end(&rig), gate.touches()));
        });
        result.into_inner().expect("free").expect("it ran")
    }

    /// A run that dies at `deadly`, and one more. Whether it died: now and then a run has an entry of the journal less.
    fn killed(&self, deadly: (usize, Moment)) -> (End, bool) {
        let result = Mutex::new(None);
        on_sim(async {
            let rig = self.rig().await;
            let died = !self.run(&rig, &Gate::new(&rig, Some(deadly))).await;
            assert!(self.run(&rig, &Gate::new(&rig, None)).await);
            *result.lock().expect("free") = Some((self.end(&rig), died));
        });
        result.into_inner().expect("free").expect("it ran")
    }

    /// Every moment of every touch. Entries of the journal that leave the same world behind are run once.
    fn points(touches: &[Touch]) -> (usize, Vec<(usize, Moment)>) {
        let (mut all, mut points, mut marks) = (0, Vec::new(), BTreeSet::new());
        for (nth, touch) in touches.iter().enumerate() {
            let moments: &[Moment] = if touch.journal {
                &[Moment::Before, Moment::Answer]
            } else {
                &[Moment::Before, Moment::Effect, Moment::Answer]
            };
            all += moments.len();
            for moment in moments {
                if !touch.journal || marks.insert(touch.mark) {
                    points.push((nth, *moment));
                }
            }
        }
        (all, points)
    }

    /// Kills the command at every point, on as many threads as are worth it.
    fn prove(&self, least: usize) {
        let (whole, touches) = self.undisturbed();
        let (all, points) = Self::points(&touches);
        let (next, missed) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let work = || {
            while let Some(deadly) = points.get(next.fetch_add(1, Ordering::Relaxed)) {
                let (end, died) = self.killed(*deadly);
                missed.fetch_add(usize::from(!died), Ordering::Relaxed);
                assert_eq!(end, whole, "{} killed at {deadly:?}, {:?}", self.name, touches[deadly.0]);
            }
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..2).map(|_| scope.spawn(work)).collect();
            for thread in threads {
                thread.join().expect("every point holds");
            }
        });
        let missed = missed.into_inner();
        let all = all - missed;
        let calls = touches.iter().filter(|touch| !touch.journal).count();
        println!(
            "{}: {all} points at {calls} calls and {} entries of the journal, {} different worlds: duplicates 0, orphans 0",
            self.name,
            touches.len() - calls,
            points.len() - missed,
        );
        assert!(missed < 5, "{missed} points were not reached");
        assert!(all >= least, "only {all} points were covered");
    }
}

/// Three masters, one public agent, and so many agents that they are twelve.
fn twelve() -> Cluster {
    small(8)
}

#[test]
fn an_apply_killed_at_any_call_or_write_is_completed_by_one_more() {
    let apply = Scenario { name: "apply", before: None, cluster: twelve().cloud(), destroys: false };
    apply.prove(1_050);
}

#[test]
fn a_growth_killed_at_any_call_or_write_is_completed_by_one_more() {
    let grow = Scenario {
        name: "scale up",
        before: Some(small(4).cloud()),
        cluster: twelve().cloud(),
        destroys: false,
    };
    grow.prove(430);
}

#[test]
fn a_shrinking_killed_at_any_call_or_write_is_completed_by_one_more() {
    let shrink = Scenario {
        name: "scale down",
        before: Some(twelve().cloud()),
        cluster: small(4).cloud(),
        destroys: false,
    };
    shrink.prove(290);
}

#[test]
fn a_destroy_killed_at_any_call_or_write_is_completed_by_one_more() {
    let destroy = Scenario {
        name: "destroy",
        before: Some(twelve().cloud()),
        cluster: twelve().cloud(),
        destroys: true,
    };
    destroy.prove(250);
}

/// An apply, and as many more as it takes until nothing is set aside; how many there were.
async fn applies(rig: &Rig, gates: impl Fn(u64) -> Gate, most: u64) -> u64 {
    for nth in 1..=most {
        let gate = gates(nth);
        let (engine, _canceller) = gate.engine(rig);
        let outcome = engine.converge(rig.desired()).await.expect("rendered");
        assert_nothing_twice(rig);
        match outcome.progress {
            Some(Progress::Converged) => return nth,
            progress => {
                assert_eq!(progress, Some(Progress::Partial));
                assert!(!outcome.plan.debt.is_empty(), "it says what is set aside: {:#?}", outcome.plan);
            }
        }
    }
    panic!("not converged after {most} applies");
}

async fn destroyed(rig: &Rig) {
    let (outcome, _) = rig.destroy().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    assert_eq!((rig.world.audit().resources, rig.world.audit().agents), (0, 0));
}

/// One resource for each that is declared was ever made.
fn assert_made_once(rig: &Rig) {
    assert_eq!(rig.world.audit().made, rig.desired().resources.len() as u64);
}

#[test]
fn answers_lost_at_random_make_nothing_twice_and_leave_nothing() {
    for (percent, most) in [(1, 2), (10, 2), (50, 4), (100, 6)] {
        for seed in 0..3 {
            on_sim(async {
                let rig = Rig::new(twelve(), Settings { seed, ..Settings::default() });
                let runs = applies(&rig, |nth| Gate::losing(&rig, percent, seed * 100 + nth), most).await;
                println!("{percent} % of all answers lost: converged after {runs} runs");
                assert_whole(&rig);
                assert_made_once(&rig);
                let gate = Gate::losing(&rig, percent, seed);
                let (engine, _canceller) = gate.engine(&rig);
                engine.destroy().await.progress.expect("it ends");
                drop(engine);
                destroyed(&rig).await;
            });
        }
    }
}

#[test]
fn where_nothing_is_answered_at_all_a_run_ends_and_says_so() {
    on_sim(async {
        let mut rig = Rig::new(twelve(), Settings::default());
        rig.apply().await.expect("rendered");
        let faults = Faults { after: 1.0, ..Faults::default() };
        rig.settle(Settings { faults, ..Settings::default() });
        let (applied, _) = rig.apply().await.expect("rendered");
        let (ended, _) = rig.destroy().await;
        for outcome in [applied, ended] {
            assert_eq!(outcome.progress, Some(Progress::Partial));
            let reasons: Vec<String> = outcome.plan.debt.iter().map(|debt| debt.reason.to_string()).collect();
            assert!(reasons.iter().any(|reason| reason.contains("the answer was lost")), "{reasons:?}");
        }
        assert_made_once(&rig);
        rig.settle(Settings::default());
        destroyed(&rig).await;
    });
}

#[test]
fn a_place_whose_looks_hang_is_blind_and_a_run_ends() {
    on_sim(async {
        let mut rig = Rig::new(small(2), Settings::instant());
        rig.apply().await.expect("rendered").0.progress.expect("ended");
        let hangs = ["observe".to_owned()].into();
        rig.settle(Settings { faults: Faults { hangs, ..Faults::default() }, ..Settings::default() });
        let begun = rig.world.now();
        let (applied, _) = rig.apply().await.expect("rendered");
        let (ended, _) = rig.destroy().await;
        assert!(rig.world.now().since(begun) < 10 * 60_000, "some looks, of two minutes at most");
        for outcome in [applied, ended] {
            assert_eq!((outcome.progress, outcome.observed.blind.len()), (Some(Progress::Partial), 1));
        }
        rig.settle(Settings::default());
        destroyed(&rig).await;
    });
}

#[test]
fn half_of_all_calls_may_fail() {
    for seed in 0..6 {
        on_sim(async {
            let faults = Faults { before: 0.5, ..Faults::default() };
            let rig = Rig::new(twelve(), Settings { seed, faults, ..Settings::default() });
            applies(&rig, |_| Gate::new(&rig, None), 2).await;
            assert_whole(&rig);
            assert_made_once(&rig);
            destroyed(&rig).await;
        });
    }
}

#[test]
fn a_throttled_place_is_waited_for_and_nothing_fails_of_it() {
    on_sim(async {
        let rig = Rig::new(small(56), clouds::steady(30_000, clouds::ec2()));
        let (outcome, heard) = rig.apply().await.expect("rendered");
        assert_eq!((outcome.progress, heard.failures()), (Some(Progress::Converged), 0));
        assert_whole(&rig);
        let (outcome, heard) = rig.destroy().await;
        assert_eq!((outcome.progress, heard.failures()), (Some(Progress::Converged), 0));
        assert_eq!(rig.world.audit().resources, 0);
    });
}

#[test]
fn looks_that_are_a_minute_old_hide_nothing_from_a_destroy() {
    let stale = |seed| {
        let faults = Faults { stale: 60_000, ..Faults::default() };
        Settings { seed, faults, ..Settings::default() }
    };
    for seed in 0..4 {
        on_sim(async {
            let mut rig = Rig::new(small(4), stale(seed));
            applies(&rig, |_| Gate::new(&rig, None), 2).await;
            assert_whole(&rig);
            assert_made_once(&rig);
            for cluster in [twelve(), small(4)] {
                rig.cluster = Cluster { lock: rig.project.lock(), ..cluster };
                // A place may not show yet what the run before made: nobody else could know of it.
                let clock = rig.world.clock();
                clock.sleep_until(clock.now().plus(60_000)).await;
                applies(&rig, |_| Gate::new(&rig, None), 2).await;
                assert_whole(&rig);
            }
            destroyed(&rig).await;
        });
    }
    // An apply is killed in the middle, and what it made is not shown yet when the destroy begins.
    for touch in (5..80).step_by(5) {
        on_sim(async {
            let rig = Rig::new(twelve(), stale(touch));
            let gate = Gate::new(&rig, Some((usize::try_from(touch).expect("small"), Moment::Answer)));
            let (engine, _canceller) = gate.engine(&rig);
            assert!(gate.until_dead(engine.converge(rig.desired())).await.is_none());
            drop(engine);
            destroyed(&rig).await;
        });
    }
}

#[test]
fn everything_at_once_and_killed_again_and_again() {
    for seed in 0..8_u64 {
        on_sim(async {
            let faults = Faults { before: 0.2, after: 0.2, stale: 60_000, ..Faults::default() };
            let settings = Settings { seed, faults, buckets: clouds::ec2(), ..Settings::default() };
            let rig = Rig::new(twelve(), settings);
            for death in [7, 23, 61, 140].map(|touch| touch + usize::try_from(seed).expect("small") * 3) {
                let gate = Gate::new(&rig, Some((death, Moment::Effect)));
                let (engine, _canceller) = gate.engine(&rig);
                gate.until_dead(engine.converge(rig.desired())).await;
                assert_nothing_twice(&rig);
            }
            applies(&rig, |_| Gate::new(&rig, None), 4).await;
            assert_whole(&rig);
            let gate = Gate::new(&rig, Some((9, Moment::Effect)));
            let (engine, _canceller) = gate.engine(&rig);
            gate.until_dead(engine.destroy()).await;
            drop(engine);
            destroyed(&rig).await;
        });
    }
}

/// A destroy of a whole cluster of which something does not go: what is set aside, and how long it took.
async fn stuck(faults: Faults) -> (BTreeMap<String, String>, BTreeSet<ResourcePath>, u64) {
    let mut rig = Rig::new(twelve(), Settings::instant());
    rig.apply().await.expect("rendered").0.progress.expect("ended");
    rig.settle(Settings { faults, ..Settings::default() });
    let begun = rig.world.now();
    let (outcome, heard) = rig.destroy().await;
    assert_eq!(outcome.progress, Some(Progress::Partial), "the exit code is 30: {:#?}", outcome.plan);
    let (left, took) = (rig.world.resources(), rig.world.now().since(begun) / 1000);
    let declared: BTreeSet<String> =
        rig.desired().resources.keys().map(|path| format!("remove {path}")).collect();
    assert!(heard.started().iter().all(|step| declared.contains(step)), "only what is ours is removed");
    // Once the place is well, the next destroy finishes it.
    rig.settle(Settings::default());
    let ended = rig.destroy().await.0;
    assert_eq!((ended.progress, rig.world.audit().resources), (Some(Progress::Converged), 0));
    let debt = outcome.plan.debt.into_iter().map(|debt| (debt.subject.to_string(), debt.reason.to_string()));
    (debt.collect(), left, took)
}

#[test]
fn a_destroy_ends_when_a_machine_hangs_or_is_dead_or_held() {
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
            let (debt, left, took) = stuck(faults.clone()).await;
            let text =
                debt.get(&format!("remove {machine}")).unwrap_or_else(|| panic!("{faults:?}: {debt:?}"));
            assert!(
                text.contains("castrum-resource=here/machine/agents-3"),
                "it says how to check it: {text}"
            );
            assert_eq!(debt.len(), 1, "{debt:?}");
            let left: Vec<String> = left.iter().map(ToString::to_string).collect();
            assert_eq!(left, ["here/network/nodes", machine], "all others are gone");
            assert!(took < 7 * 60, "{faults:?}: it took {took} s");
        });
    }
}

#[test]
fn nothing_is_removed_that_has_no_id_or_is_somebody_elses() {
    let sketch = Sketch::whole(&small(2));
    let mut observed = sketch.observed.clone();
    for nameless in ["agents-1", "agents-2"] {
        observed.resources.get_mut(&machine(nameless)).expect("it is there").id.clear();
    }
    let plan = plan_destroy(&observed, sketch.now);
    let removed: Vec<String> = plan.steps.iter().map(|step| step.id.to_string()).collect();
    let all =
        ["edges-1", "masters-1", "masters-2", "masters-3"].map(|node| format!("remove {}", machine(node)));
    assert_eq!(removed, all);
    assert_eq!((plan.debt.len(), plan.progress()), (2, Progress::Pending));
    observed.resources.retain(|_, seen| seen.id.is_empty() || seen.machine.is_none());
    assert_eq!(
        plan_destroy(&observed, sketch.now).progress(),
        Progress::Partial,
        "the network is not waited for"
    );
    // What is not declared any more is not removed without an id either.
    let shrunk = Sketch { desired: small(1).desired(), observed, now: sketch.now };
    assert!(!shrunk.steps().iter().any(|step| step.starts_with("remove")), "{:?}", shrunk.steps());
    on_sim(async {
        let mut rig = Rig::new(small(2), Settings::instant());
        rig.apply().await.expect("rendered").0.progress.expect("ended");
        let foreign = ["agents-1".to_owned()].into();
        rig.settle(Settings { faults: Faults { foreign, ..Faults::default() }, ..Settings::default() });
        let (outcome, heard) = rig.destroy().await;
        assert_eq!(outcome.progress, Some(Progress::Partial));
        let asked = heard.started().iter().filter(|step| step.contains("agents-1")).count();
        assert_eq!(
            (asked, rig.world.resources().contains(&machine("agents-1"))),
            (1, true),
            "asked once, and kept"
        );
    });
}

#[test]
fn a_destroy_ends_when_a_network_is_never_free_or_something_is_shown_for_ever() {
    on_sim(async {
        let held = Faults { held: ["nodes".to_owned()].into(), ..Faults::default() };
        let (debt, left, took) = stuck(held).await;
        assert!(debt.contains_key("remove here/network/nodes"), "{debt:?}");
        assert_eq!((debt.len(), left.len()), (1, 1));
        assert!(took < 7 * 60, "it took {took} s");
        let lingers = Faults { lingers: ["agents-3".to_owned()].into(), ..Faults::default() };
        let mut rig = Rig::new(twelve(), Settings::instant());
        rig.apply().await.expect("rendered").0.progress.expect("ended");
        rig.settle(Settings { faults: lingers, ..Settings::default() });
        let (outcome, _) = rig.destroy().await;
        assert_eq!((outcome.progress, rig.world.audit().resources), (Some(Progress::Partial), 0));
        let reasons: Vec<String> = outcome.plan.debt.iter().map(|debt| debt.reason.to_string()).collect();
        assert!(reasons.len() == 1 && reasons[0].contains("still shows it"), "{:#?}", outcome.plan);
    });
}

#[test]
fn many_machines_are_made_as_fast_as_the_bucket_gives_and_with_no_call_too_many() {
    // The bench makes a thousand of them; planning takes its time in a debug build.
    let machines = if cfg!(debug_assertions) { 400 } else { 1_000 };
    for (name, buckets) in [("requests", clouds::ec2()), ("machines", clouds::ec2_machines())] {
        let measured = makespan::measure(machines, buckets);
        let bound = measured.critical.max(measured.bucket);
        println!("bucket of {name}: {measured:?}");
        assert!(measured.taken <= 1.05 * bound, "{name}: {} s, and {bound} s are the bound", measured.taken);
        assert!(measured.calls <= 1.05 * measured.needed, "{name}: {measured:?}");
    }
}
