//! Nodes that shall take no workload: what is planned for them, what is waited for, and what becomes of it when something
//! breaks on the way.

use castrum_model::availability::{Availability, AvailabilityStatus, PinnedAvailability};
use castrum_model::resource::Blind;
use castrum_model::wire::Published;
use castrum_planner::change::forget_deleted_nodes;
use castrum_planner::lock::StateChange;
use castrum_planner::plan::{Action, Area, Gate, Progress};
use castrum_provider::{Power as _, PowerState};
use castrum_provider_sim::{Component, Happened, Range, Settings};
use castrum_tests::cluster::small;
use castrum_tests::fixture::{Sketch, machine, name};
use castrum_tests::harness::{Rig, on_sim};

fn pinned(want: Availability, sketch: &Sketch) -> PinnedAvailability {
    PinnedAvailability { want, since: sketch.now, reason: None, patience_seconds: None, force: false }
}

/// A whole cluster in which this is wanted of `agents-1`.
fn wanting(want: Availability) -> Sketch {
    let mut sketch = Sketch::whole(&small(2));
    let pinned = pinned(want, &sketch);
    sketch.desired.state.apply(StateChange::Cordon { node: name("agents-1"), cordon: pinned });
    sketch
}

/// The same when the node has taken up its manifest, and says this.
fn saying(want: Availability, reached: bool, workload: Option<u32>) -> Sketch {
    let mut sketch = wanting(want);
    let plan = sketch.plan();
    let Action::Publish { manifest, content } = &plan.steps[0].action else { panic!("{plan:#?}") };
    let seen = sketch.observed.nodes.get_mut(&name("agents-1")).expect("known");
    let published = seen.published.as_mut().expect("published");
    (published.generation, published.content) = (manifest.generation, content.clone());
    let content = content.clone();
    sketch.says("agents-1", |status| {
        (status.generation, status.content) = (manifest.generation, Some(content));
        status.availability = Some(AvailabilityStatus { want, reached, workload, note: None });
    });
    sketch
}

#[test]
fn only_the_manifest_of_the_node_says_so_and_nothing_on_it_is_changed() {
    for want in [Availability::Cordoned, Availability::Drained] {
        let sketch = wanting(want);
        let plan = sketch.plan();
        let [step] = plan.steps.as_slice() else { panic!("{plan:#?}") };
        let Action::Publish { manifest, .. } = &step.action else { panic!("{step:#?}") };
        assert_eq!((manifest.node.as_str(), manifest.availability), ("agents-1", want));
        assert_eq!(step.reason.to_string(), format!("it is to be {want}"));
        let status = &sketch.observed.nodes[&name("agents-1")].heard.as_ref().expect("heard").status;
        let same = manifest.components.iter().all(|c| status.components[&c.name].applied == c.digest);
        assert!(same && manifest.components.len() == status.components.len());
    }
}

#[test]
fn what_was_wanted_of_a_node_is_forgotten_when_it_is_neither_declared_nor_there() {
    let whole = Sketch::whole(&small(2));
    let blind = Blind { site: castrum_tests::cluster::site(), kind: None, reason: "no answer".to_owned() };
    let forgotten = |declared: u32, there: bool, blind: Option<&Blind>| {
        let (mut lock, mut observed) = (small(1).lock, whole.observed.clone());
        lock.state.apply(StateChange::Cordon {
            node: name("agents-2"),
            cordon: pinned(Availability::Drained, &whole),
        });
        observed.blind.extend(blind.cloned());
        if !there {
            observed.gone(&machine("agents-2"));
        }
        forget_deleted_nodes(&mut lock.state, &small(declared).desired(), &observed);
        lock.state.cordons().is_empty()
    };
    assert!(forgotten(1, false, None));
    assert!(!forgotten(2, false, None), "its next machine is the same node");
    assert!(!forgotten(1, true, None), "it is still to go");
    assert!(!forgotten(1, false, Some(&blind)), "it may be where nobody could look");
}

/// Time in which every node goes on saying the same.
fn passes(sketch: &mut Sketch, millis: u64) {
    sketch.now = sketch.now.plus(millis);
    for node in sketch.nodes() {
        sketch.says(node.as_str(), |status| status.at = status.at.plus(millis));
        let seen = sketch.observed.nodes.get_mut(&node).expect("known");
        seen.heard.as_mut().expect("heard").at = sketch.now;
    }
}

#[test]
fn a_node_that_was_just_told_is_not_late_for_what_was_wanted_long_ago() {
    let mut sketch = saying(Availability::Drained, false, Some(3));
    let late = u64::from(sketch.desired.limits.drain_seconds) * 2_000;
    passes(&mut sketch, late);
    assert_eq!(sketch.plan().progress(), Progress::Partial);
    let (node, now) = (name("agents-1"), sketch.now);
    let held = sketch.observed.nodes[&node].published.clone().expect("published");
    sketch.observed.published(&node, held.clone(), now);
    assert_eq!(sketch.plan().progress(), Progress::Partial, "that is what it was told before");
    let next = Published { generation: held.generation + 1, ..held };
    sketch.observed.published(&node, next, now);
    assert_eq!(sketch.plan().progress(), Progress::Pending);
}

#[test]
fn a_machine_that_was_made_anew_is_not_late_for_what_was_wanted_of_the_one_before() {
    let mut sketch = saying(Availability::Drained, false, Some(3));
    let late = u64::from(sketch.desired.limits.drain_seconds) * 2_000;
    passes(&mut sketch, late);
    assert_eq!(sketch.plan().progress(), Progress::Partial);
    sketch.says("agents-1", |status| {
        let now = status.at;
        status.components.values_mut().for_each(|component| component.since = now);
    });
    assert_eq!(sketch.plan().progress(), Progress::Pending);
}

#[test]
fn what_is_left_is_waited_for_as_long_as_the_limit_says() {
    let mut sketch = saying(Availability::Drained, false, Some(3));
    assert_eq!(sketch.waits("workload on agents-1"), "3 tasks to end on agents-1");
    assert_eq!(sketch.gate("workload on agents-1"), Some(Gate::Availability { workload: Some(3) }));
    let plan = sketch.plan();
    assert_eq!((plan.progress(), plan.debt.len()), (Progress::Pending, 0));
    let outlook = plan.blocked[0].outlook(&sketch.desired, &sketch.observed);
    assert_eq!(outlook.patience_seconds, Some(sketch.desired.limits.drain_seconds));
    // The node goes on being heard while its time runs out.
    let late = u64::from(sketch.desired.limits.drain_seconds) * 1000;
    assert!(plan.wake_at.is_some_and(|at| at <= sketch.now.plus(late)));
    passes(&mut sketch, late);
    let plan = sketch.plan();
    assert_eq!(plan.progress(), Progress::Partial);
    assert_eq!(
        (plan.debt[0].subject.to_string().as_str(), plan.debt[0].area),
        ("workload on agents-1", Area::Platform)
    );
    let current = sketch.desired.state.cordons()[&name("agents-1")].clone();
    let cordon = PinnedAvailability { patience_seconds: Some(3_600), ..current.clone() };
    sketch.desired.apply(StateChange::Cordon { node: name("agents-1"), cordon });
    assert_eq!(sketch.plan().progress(), Progress::Pending, "somebody gave it more time");
    let cordon = PinnedAvailability { patience_seconds: None, force: true, ..current };
    sketch.desired.apply(StateChange::Cordon { node: name("agents-1"), cordon });
    assert_eq!(sketch.plan().progress(), Progress::Converged, "somebody does not mind");
}

#[test]
fn a_node_that_is_as_wanted_is_left_alone_and_called_back_by_another_manifest() {
    for (want, workload) in [(Availability::Cordoned, None), (Availability::Drained, Some(0))] {
        let mut sketch = saying(want, true, workload);
        assert_eq!((sketch.steps().len(), sketch.plan().progress()), (0, Progress::Converged));
        sketch.desired.apply(StateChange::Uncordon(name("agents-1")));
        let plan = sketch.plan();
        assert_eq!(plan.steps[0].reason.to_string(), "it is to be active");
        let Action::Publish { manifest, .. } = &plan.steps[0].action else { panic!("{plan:#?}") };
        assert!(plan.steps.len() == 1 && manifest.availability.is_active());
    }
}

#[test]
fn a_plan_about_one_node_is_about_nothing_else() {
    let mut sketch = wanting(Availability::Drained);
    sketch.observed.gone(&machine("agents-2"));
    let other = pinned(Availability::Cordoned, &sketch);
    sketch.desired.state.apply(StateChange::Cordon { node: name("edges-1"), cordon: other });
    assert!(sketch.steps().len() >= 3, "{:?}", sketch.steps());
    sketch.desired.only = Some(name("agents-1"));
    let plan = sketch.plan();
    assert!(
        plan.steps.len() == 1 && plan.steps[0].id.to_string().starts_with("publish agents-1@"),
        "{plan:#?}"
    );
    assert!(plan.blocked.is_empty() && plan.debt.is_empty(), "{plan:#?}");
}

/// A place where drained workload takes this long to end, a task at a time.
fn slow(millis: u64) -> Settings {
    let component = Component { tasks: 3, end: Range::exactly(millis), ..Component::default() };
    Settings { component, ..Settings::default() }
}

fn pin(rig: &Rig, nodes: &[&str], want: Availability) {
    rig.project.change(|lock| {
        for node in nodes {
            let since = rig.world.now();
            let pinned =
                PinnedAvailability { want, since, reason: None, patience_seconds: None, force: false };
            lock.state.apply(StateChange::Cordon { node: name(node), cordon: pinned });
        }
    });
}

fn is_drained(outcome: &castrum_engine::reconcile::Outcome, node: &str) -> bool {
    let heard = outcome.observed.nodes[&name(node)].heard.as_ref().expect("heard");
    let said = heard.status.availability.as_ref();
    said.is_some_and(|said| said.want == Availability::Drained && said.reached && said.workload == Some(0))
}

#[test]
fn nodes_are_drained_at_once_twice_and_called_back_and_nothing_restarts() {
    on_sim(async {
        let rig = Rig::new(small(3), slow(4_000));
        rig.apply().await.expect("rendered");
        rig.world.record();
        pin(&rig, &["agents-1", "agents-3", "edges-1"], Availability::Drained);
        for round in 0..2 {
            let before = rig.world.now();
            let (outcome, heard) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert!(["agents-1", "agents-3", "edges-1"].iter().all(|node| is_drained(&outcome, node)));
            let took = rig.world.now().since(before);
            assert_eq!(
                (heard.started().len(), took >= 12_000),
                if round == 0 { (3, true) } else { (0, false) }
            );
        }
        for node in rig.project.lock().state.cordons().keys() {
            rig.project.apply(StateChange::Uncordon(node.clone()));
        }
        let (outcome, heard) = rig.apply().await.expect("rendered");
        assert_eq!((outcome.progress, heard.started().len()), (Some(Progress::Converged), 3));
        let said = |outcome: &castrum_engine::reconcile::Outcome| {
            outcome
                .observed
                .nodes
                .values()
                .all(|seen| seen.heard.as_ref().expect("heard").status.availability.is_none())
        };
        assert!(said(&outcome), "somebody is not active again");
        let started =
            rig.world.happenings().into_iter().filter(|h| matches!(h.what, Happened::Started(_))).count();
        assert_eq!(started, 0);
    });
}

#[test]
fn a_node_that_dies_while_it_is_drained_is_debt_and_drained_when_it_is_back() {
    on_sim(async {
        let rig = Rig::new(small(2), slow(30_000));
        rig.apply().await.expect("rendered");
        pin(&rig, &["agents-1"], Availability::Drained);
        let dies = async {
            let clock = rig.world.clock();
            clock.sleep_until(clock.now().plus(20_000)).await;
            rig.sim.set(&machine("agents-1"), PowerState::Paused).await.expect("paused");
        };
        let (outcome, ()) = tokio::join!(rig.apply(), dies);
        let outcome = outcome.expect("rendered").0;
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert_eq!(outcome.plan.debt[0].subject.to_string(), "agents-1", "{:#?}", outcome.plan.debt);
        rig.sim.set(&machine("agents-1"), PowerState::On).await.expect("thawed");
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert!(outcome.progress == Some(Progress::Converged) && is_drained(&outcome, "agents-1"));
    });
}

#[test]
fn an_installer_that_is_stopped_at_any_moment_leaves_a_drain_that_the_next_one_finishes() {
    for after in (0..16_000).step_by(1_000) {
        on_sim(async {
            let rig = Rig::new(small(1), slow(4_000));
            rig.apply().await.expect("rendered");
            pin(&rig, &["agents-1"], Availability::Drained);
            rig.apply_stopped_after(after).await;
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert!(
                outcome.progress == Some(Progress::Converged) && is_drained(&outcome, "agents-1"),
                "{after}"
            );
        });
    }
}
