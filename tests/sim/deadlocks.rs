//! Waits that come to an end: what can still come in a run is awaited, and nothing else is.

use castrum_model::names::{ComponentName, NodeName, ResourceKind, ResourcePath, Timestamp};
use castrum_model::planted::{Bug, with};
use castrum_planner::event::What;
use castrum_planner::lock::StateChange;
use castrum_planner::observed::Failed;
use castrum_planner::plan::{Area, Progress, StepId};
use castrum_provider_sim::{Faults, Settings};
use castrum_tests::cluster::{site, small, with_masters};
use castrum_tests::fixture::{Sketch, machine, name};
use castrum_tests::harness::{Rig, on_sim};

#[test]
fn a_master_that_spoke_just_before_its_machine_was_not_shown_is_heard_again_or_expelled() {
    let mut sketch = Sketch::whole(&with_masters(3));
    sketch.observed.gone(&machine("masters-2"));
    let mut spoke = |ago_ms: i64| {
        let at = &mut sketch.observed.nodes.get_mut(&name("masters-2")).expect("known").heard;
        at.as_mut().expect("heard").at = Timestamp(sketch.observed.taken_at.0.saturating_add_signed(-ago_ms));
        sketch.now = sketch.observed.taken_at.plus(1_000);
        (sketch.plan(), sketch.waits("here/machine/masters-2"))
    };
    let (plan, waits) = spoke(5_000);
    assert_eq!((plan.progress(), plan.steps.len()), (Progress::Pending, 0), "{:#?}", plan.blocked);
    assert_eq!(waits, "masters-2 to be heard again, or to be silent");
    assert!(plan.wake_at.is_some(), "it is asked again when it counts as silent");
    // Its place hides it: somebody has to look why.
    let (plan, _) = spoke(-500);
    let debt = plan.debt.iter().find(|debt| debt.subject.to_string() == "masters-2").expect("it is said");
    assert_eq!((plan.progress(), debt.area), (Progress::Partial, Area::Boot));
    assert!(debt.reason.to_string().contains("its agent is heard"), "{debt:?}");
    let (plan, _) = spoke(60_000);
    assert!(
        plan.steps.iter().any(|step| step.reason.to_string().contains("asked to expel masters-2")),
        "{:?}",
        plan.steps
    );
}

#[test]
fn what_stands_on_something_that_does_not_come_is_not_waited_for() {
    let lost = |kind, resource: &str| {
        let mut sketch = Sketch::empty(&small(1).cloud());
        let path = ResourcePath { site: site(), kind, name: resource.to_owned() };
        let failed = Failed { message: "no room".to_owned(), at: None, retry_at: None };
        sketch.observed.failed(&StepId::Ensure { path }, failed, sketch.now);
        let awaited = sketch.plan().blocked.into_iter().filter(|blocked| !blocked.by_debt);
        awaited.map(|blocked| blocked.subject.to_string()).collect::<Vec<_>>()
    };
    let kept = lost(ResourceKind::Network, "nodes");
    assert!(
        !kept.iter().any(|subject| subject.contains("/firewall/") || subject.contains("/subnet/")),
        "{kept:?}"
    );
    // A subnet without a way out is of no use, and neither is what is in it.
    let kept = lost(ResourceKind::Address, "gateway-a");
    assert!(!kept.iter().any(|subject| subject.ends_with("subnet/private-a")), "{kept:?}");
    assert!(kept.iter().any(|subject| subject.contains("/firewall/")), "those still come: {kept:?}");
}

/// Whatever is forgotten among the rules that end waits, no run goes on for ever.
#[test]
fn a_run_ends_once_nothing_has_moved_for_longer_than_anything_may_take() {
    let apply = |in_vain: bool| {
        let faults = Faults { denied: ["masters-2".to_owned()].into(), ..Faults::default() };
        on_sim(async move {
            let rig = Rig::new(small(2), Settings { faults, ..Settings::default() });
            let begun = rig.world.now();
            let (outcome, _) = rig.apply().await.expect("rendered");
            let (plan, took) = (outcome.plan, rig.world.now().since(begun) / 1000);
            assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", plan.blocked);
            assert_eq!(plan.blocked.iter().any(|blocked| !blocked.by_debt), in_vain, "{:#?}", plan.blocked);
            assert_eq!(took > u64::from(rig.desired().limits.longest_seconds()), in_vain, "{took} s");
        });
    };
    apply(false);
    with(Bug::VainAwaited, || apply(true));
}

#[test]
fn whoever_is_pinned_first_founds_for_two_runs() {
    let (mut state, component): (_, ComponentName) = (small(1).lock.state, "pool".parse().expect("a name"));
    let mut set = |node: &NodeName, replaces: Option<&NodeName>| {
        let (node, replaces) = (node.clone(), replaces.cloned());
        state.apply(StateChange::SetBootstrapNode { component: component.clone(), node, replaces });
        state.bootstrap_nodes()[&component].clone()
    };
    assert_eq!(set(&name("masters-2"), None), name("masters-2"));
    assert_eq!(set(&name("masters-1"), None), name("masters-2"));
    let (other, gone) = (name("masters-3"), name("masters-1"));
    assert_eq!(set(&other, Some(&gone)), name("masters-2"), "it is not that one");
    assert_eq!(set(&other, Some(&name("masters-2"))), other);
}

#[test]
fn a_member_that_its_place_does_not_show_yet_is_not_taken_for_dead() {
    for seed in 0..8 {
        on_sim(async {
            let faults = Faults { stale: 60_000, ..Faults::default() };
            let rig = Rig::new(with_masters(5), Settings { seed, faults, ..Settings::default() });
            rig.apply().await.expect("rendered");
            let members = rig.project.lock().state.members().clone();
            tokio::time::sleep(std::time::Duration::from_secs(45)).await;
            let (outcome, heard) = rig.apply().await.expect("rendered");
            assert_eq!(rig.project.lock().state.members(), &members, "{:#?}", heard.started());
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        });
    }
}

#[test]
fn who_asks_to_stop_does_not_wait_for_a_place_that_is_late() {
    on_sim(async {
        let faults = Faults { stale: 600_000, ..Faults::default() };
        let rig = Rig::new(with_masters(5), Settings { faults, ..Settings::default() });
        rig.apply().await.expect("rendered");
        let (engine, heard, canceller) = rig.engine();
        let begun = engine.clock.now();
        let stop = async {
            tokio::time::sleep(std::time::Duration::from_secs(5)).await;
            canceller.cancel();
        };
        let (outcome, ()) = tokio::join!(engine.converge(rig.desired()), stop);
        assert_eq!((outcome.expect("rendered").progress, heard.started()), (None, Vec::new()));
        assert!(engine.clock.now().since(begun) < 60_000, "it waited");
        let looks = heard.all().iter().filter(|event| matches!(event.what, What::Looked { .. })).count();
        assert_eq!(looks, 1);
    });
}

#[test]
fn a_machine_that_is_made_anew_is_not_late_for_the_manifest_of_the_one_before() {
    let (mut sketch, node) = (Sketch::whole(&small(1)), name("agents-1"));
    sketch.says("agents-1", |status| {
        (status.generation, status.content) = (0, None);
        status.components.clear();
    });
    let first = (*sketch.observed.nodes[&node].heard.as_ref().expect("heard").status).clone();
    sketch.now = sketch.now.plus(u64::from(sketch.desired.limits.settle_seconds) * 2_000);
    for heard in sketch.observed.nodes.values_mut().filter_map(|seen| seen.heard.as_mut()) {
        heard.at = sketch.now;
    }
    assert_ne!(sketch.plan().debt, [], "the same machine would be");
    sketch.observed.made_anew(&node);
    sketch.observed.hear(first, 0, sketch.now);
    assert_eq!(sketch.plan().debt, []);
}
