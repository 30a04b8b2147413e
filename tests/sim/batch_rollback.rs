//! Agents that got a change together go back from it together, within the limits of any other change.

use std::collections::BTreeSet;
use std::time::Duration;

use castrum_engine::reconcile::Outcome;
use castrum_model::availability::{Availability, AvailabilityStatus, PinnedAvailability};
use castrum_model::names::{ComponentName, Digest, Role};
use castrum_model::package::LockedPackage;
use castrum_model::status::Phase;
use castrum_planner::forecast::forecast;
use castrum_planner::lock::{LockedComponent, StateChange, makeups};
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, Progress};
use castrum_planner::safety::prove;
use castrum_provider_sim::{Component, Happened, Range, Settings};
use castrum_tests::assertions::assert_whole;
use castrum_tests::cluster::{Cluster, blob};
use castrum_tests::fixture::{Sketch, name};
use castrum_tests::harness::{Rig, on_sim};
use castrum_tests::interceptor::{Gate, Moment};
use serde_json::json;

fn runtime() -> ComponentName {
    "runtime".parse().expect("a name")
}

/// The canary is edges-1; the batches are 2 to 4, 5 to 7, and 8, which begins while 7 is still being drained.
fn cluster(level: u32) -> Cluster {
    let made = Cluster::new(castrum_tests::stack::stack()).group("masters", Role::Master, 1);
    let made = made.group("edges", Role::PublicAgent, 8).set("runtime", "level", json!(level));
    made.limits(|limits| (limits.agents_at_once, limits.public_minimum) = (3, Some(4)))
}

/// A place whose nodes have workload, and where the runtime is like this.
fn place(runtime_is: Component) -> Settings {
    let component = Component { tasks: 2, end: Range::between(1_000, 9_000), ..Component::default() };
    Settings { component, components: [(runtime(), runtime_is)].into(), ..Settings::default() }
}

/// A cluster that is about to get the level 2, which one node is not well with; and what was seen of it.
async fn before_a_change_that_fails_on(node: &str) -> (Rig, Observed) {
    let breaks_with = [format!("level = 2\nnode = {node}\n")].into();
    let mut rig = Rig::new(cluster(1), place(Component { breaks_with, ..Component::default() }));
    let made = applied(&rig, Progress::Converged).await.observed;
    rig.cluster = cluster(2);
    rig.world.record();
    (rig, made)
}

async fn applied(rig: &Rig, ends: Progress) -> Outcome {
    let (outcome, _) = rig.apply().await.expect("rendered");
    assert_eq!(outcome.progress, Some(ends), "{:#?}", outcome.plan);
    outcome
}

/// The numbers of the public agents that run another runtime than they did.
fn changed(before: &Observed, after: &Observed) -> Vec<u32> {
    let runs = |observed: &Observed, number: u32| {
        let heard = observed.nodes[&name(&format!("edges-{number}"))].heard.as_ref().expect("heard");
        heard.status.components[&runtime()].applied.clone()
    };
    (1..=8).filter(|number| runs(before, *number) != runs(after, *number)).collect()
}

/// For each restart of a node's runtime, whether the node was drained then.
fn restarts(rig: &Rig, node: &str) -> Vec<bool> {
    let (mut drained, mut restarts) = (false, Vec::new());
    for happening in rig.world.happenings().iter().filter(|happening| happening.node == name(node)) {
        match &happening.what {
            Happened::Granted(_, want) => drained = *want == Availability::Drained,
            Happened::Restarting(component, ..) if *component == runtime() => restarts.push(drained),
            _ => {}
        }
    }
    assert!(!drained, "{node} is left drained");
    restarts
}

#[test]
fn the_batch_of_a_node_that_fails_goes_back_and_those_before_it_keep_the_change() {
    for (fails, mates, keep) in
        [("edges-3", vec![2, 4], vec![1]), ("edges-7", vec![5, 6, 8], vec![1, 2, 3, 4])]
    {
        on_sim(async {
            let (mut rig, before) = before_a_change_that_fails_on(fails).await;
            let outcome = applied(&rig, Progress::Partial).await;
            assert_eq!(changed(&before, &outcome.observed), keep);
            for mate in mates {
                assert_eq!(restarts(&rig, &format!("edges-{mate}")), [true, true], "there and back, drained");
            }
            let debts: Vec<String> = outcome.plan.debt.iter().map(|debt| debt.subject.to_string()).collect();
            assert_eq!(debts, [format!("change of {fails}")], "only the cause is told");
            let (_, heard) = rig.apply().await.expect("rendered");
            assert_eq!(heard.started(), [""; 0], "nobody tries it again unasked");
            rig.settle(place(Component::default()));
            let mended = rig.apply_again(&outcome.observed).await.expect("rendered");
            assert_eq!(mended.progress, Some(Progress::Converged), "{:#?}", mended.plan);
            assert_eq!(changed(&before, &mended.observed).len(), 8);
            assert_whole(&rig);
        });
    }
}

#[test]
fn a_blueprint_that_is_taken_back_restarts_nothing_where_a_batch_went_back() {
    on_sim(async {
        let (mut rig, before) = before_a_change_that_fails_on("edges-3").await;
        applied(&rig, Progress::Partial).await;
        rig.cluster = cluster(1);
        assert_eq!(changed(&before, &applied(&rig, Progress::Converged).await.observed), [0; 0]);
        for node in ["edges-1", "edges-2", "edges-4"] {
            assert_eq!(restarts(&rig, node), [true, true], "{node}");
        }
        assert_whole(&rig);
    });
}

/// Stops a run when the batch of edges-3 has the change, and gives that node the time to go back.
async fn stopped_before_the_fall(rig: &Rig) {
    let (engine, heard, canceller) = rig.engine();
    let stops = async {
        while !heard.started().iter().any(|id| id.starts_with("publish edges-3")) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        canceller.cancel();
    };
    let (outcome, ()) = tokio::join!(engine.converge(rig.desired()), stops);
    assert_eq!(outcome.expect("rendered").progress, None);
    tokio::time::sleep(Duration::from_hours(1)).await;
}

#[test]
fn a_run_that_comes_later_shows_the_way_back_in_its_plan_and_goes_it() {
    on_sim(async {
        let (rig, before) = before_a_change_that_fails_on("edges-3").await;
        stopped_before_the_fall(&rig).await;
        let (desired, now) = (rig.desired(), rig.world.now());
        let observed = rig.engine().0.observe(&desired).await;
        assert_eq!(changed(&before, &observed), [1, 2, 4]);
        let foreseen = forecast(&desired, &observed, now).expect("rendered");
        let steps = foreseen.rounds.iter().flat_map(|round| &round.steps);
        let told: Vec<_> = steps.map(|step| (step.action.node(), step.reason.to_string())).collect();
        let why = "it goes back to what it ran before, as edges-3 of its batch did";
        assert_eq!(told, ["edges-2", "edges-4"].map(|node| (Some(name(node)), why.to_owned())));
        let proof = prove(&desired, &observed, &foreseen, &[], now);
        assert!(proof.holds(), "{:#?}", proof.breaches);
        assert_eq!(changed(&before, &applied(&rig, Progress::Partial).await.observed), [1]);
    });
}

#[test]
fn nobody_goes_back_without_whom_too_few_would_serve() {
    // One of five that serve may be away at a time, and none of four.
    for (hanging, at_once, keep) in [(6..=8, Some(1), vec![1]), (5..=8, None, vec![1, 2, 4])] {
        on_sim(async {
            let (rig, before) = before_a_change_that_fails_on("edges-3").await;
            stopped_before_the_fall(&rig).await;
            hanging.for_each(|number| rig.world.hang(&name(&format!("edges-{number}"))));
            tokio::time::sleep(Duration::from_mins(5)).await;
            let observed = rig.engine().0.observe(&rig.desired()).await;
            let foreseen = forecast(&rig.desired(), &observed, rig.world.now()).expect("rendered");
            let recalls = foreseen.rounds.iter().map(|round| round.steps.len()).filter(|steps| *steps > 0);
            assert_eq!(recalls.max(), at_once);
            assert_eq!(changed(&before, &applied(&rig, Progress::Partial).await.observed), keep);
        });
    }
}

#[test]
fn a_node_that_is_ill_without_the_change_as_well_takes_nobody_back_with_it() {
    on_sim(async {
        let (mut rig, before) = before_a_change_that_fails_on("edges-3").await;
        rig.settle(place(Component { broken_on: [name("edges-3")].into(), ..Component::default() }));
        assert_eq!(changed(&before, &applied(&rig, Progress::Partial).await.observed), [1, 2, 4]);
    });
}

#[test]
fn a_node_whose_workload_does_not_end_keeps_the_change_and_is_not_asked_again() {
    on_sim(async {
        let (mut rig, before) = before_a_change_that_fails_on("edges-3").await;
        stopped_before_the_fall(&rig).await;
        let mut slow = place(Component::default());
        slow.component.end = Range::exactly(3_600_000);
        rig.settle(slow);
        assert_eq!(changed(&before, &applied(&rig, Progress::Partial).await.observed), [1, 2, 4]);
        assert_eq!(restarts(&rig, "edges-2"), [true]);
        assert_eq!(rig.apply().await.expect("rendered").1.started(), [""; 0]);
    });
}

#[test]
fn an_installer_that_dies_on_the_way_back_is_followed_by_one_that_ends_it() {
    // From its first look until it only listens.
    for nth in 0..8 {
        on_sim(async {
            let (rig, before) = before_a_change_that_fails_on("edges-3").await;
            stopped_before_the_fall(&rig).await;
            let gate = Gate::new(&rig, Some((nth, Moment::Effect)));
            assert!(gate.until_dead(gate.engine(&rig).0.converge(rig.desired())).await.is_none(), "{nth}");
            assert_eq!(changed(&before, &applied(&rig, Progress::Partial).await.observed), [1], "{nth}");
            assert_eq!(restarts(&rig, "edges-2"), [true, true], "{nth}");
        });
    }
}

#[test]
fn who_is_well_with_another_try_goes_back_with_one_that_is_not_and_stays_there() {
    on_sim(async {
        let (mut rig, before) = before_a_change_that_fails_on("edges-3").await;
        let fails_on = |nodes: &[&str]| {
            let breaks_with = nodes.iter().map(|node| format!("level = 2\nnode = {node}\n")).collect();
            place(Component { breaks_with, ..Component::default() })
        };
        rig.settle(fails_on(&["edges-2", "edges-3"]));
        let failed = applied(&rig, Progress::Partial).await.observed;
        rig.settle(fails_on(&["edges-3"]));
        let again = rig.apply_again(&failed).await.expect("rendered");
        assert_eq!((again.progress, changed(&before, &again.observed)), (Some(Progress::Partial), vec![1]));
    });
}

#[test]
fn a_node_that_was_cordoned_meanwhile_goes_back_with_its_batch() {
    on_sim(async {
        let (rig, before) = before_a_change_that_fails_on("edges-3").await;
        stopped_before_the_fall(&rig).await;
        let (want, since) = (Availability::Cordoned, rig.world.now());
        let pinned = PinnedAvailability { want, since, reason: None, patience_seconds: None, force: false };
        rig.project.apply(StateChange::Cordon { node: name("edges-2"), cordon: pinned });
        assert_eq!(changed(&before, &applied(&rig, Progress::Partial).await.observed), [1]);
    });
}

/// With a runtime of this version, of which none goes back over the first two numbers.
fn with_runtime(version: &str) -> Cluster {
    let mut cluster = cluster(1);
    let rule = json!({"package": "runtime", "forward": "minor", "back": "patch", "reason": "So it is."});
    let declared = cluster.stack.components.get_mut(&runtime()).expect("declared");
    declared.changes.versions = Some(serde_json::from_value(rule).expect("a rule"));
    let (name, architecture) = ("runtime".to_owned(), "amd64".to_owned());
    let (bundle, sha256) = (Some(blob(version)), Digest::of(version.as_bytes()));
    let packages = vec![LockedPackage { name, version: version.to_owned(), architecture, sha256, size: 1 }];
    cluster
        .lock
        .pins
        .components
        .insert(runtime(), LockedComponent { packages, bundle, ..LockedComponent::default() });
    cluster
}

#[test]
fn a_version_that_has_no_way_back_comes_in_no_batch_that_could_be_recalled() {
    for (next, batches) in [("1.6.21", 4), ("1.7.0", 0)] {
        on_sim(async {
            let (before, after) = (with_runtime("1.6.20"), with_runtime(next));
            let was = makeups(&before.stack, &before.blueprint.stack, &before.lock.pins);
            let rig = Rig::new(before, Settings::default());
            let observed = applied(&rig, Progress::Converged).await.observed;
            rig.project.change(|lock| {
                lock.pins.components.clone_from(&after.lock.pins.components);
                lock.state.apply(StateChange::BeginRollout {
                    components: was,
                    undeployed: std::collections::BTreeSet::new(),
                });
            });
            let foreseen = forecast(&rig.desired(), &observed, rig.world.now()).expect("rendered");
            let named =
                foreseen.rounds.iter().flat_map(|round| &round.steps).filter_map(|step| match &step.action {
                    Action::Publish { manifest, .. } => {
                        manifest.probation.as_ref()?.batch.clone().map(|batch| batch.name)
                    }
                    _ => None,
                });
            assert_eq!(named.collect::<BTreeSet<_>>().len(), batches, "{next}");
        });
    }
}

#[test]
fn an_engine_that_does_not_start_is_not_taken_for_one_that_is_still_being_drained() {
    for (phase, goes_on) in [(Phase::Waiting, true), (Phase::Starting, false)] {
        let (before, mut sketch) = (Sketch::whole(&cluster(1)), Sketch::whole(&cluster(2)));
        sketch.observed.nodes.insert(name("edges-8"), before.observed.nodes[&name("edges-8")].clone());
        let said =
            AvailabilityStatus { want: Availability::Drained, reached: false, workload: None, note: None };
        sketch.says("edges-7", |status| status.availability = Some(said));
        sketch.phase("edges-7", "runtime", phase);
        sketch.desired.limits.canary_seconds = 0;
        assert_eq!(
            sketch.steps().iter().any(|id| id.starts_with("publish edges-8")),
            goes_on,
            "{}",
            sketch.waits("change of edges-8")
        );
    }
}
