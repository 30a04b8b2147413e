//! Agents that fail with a change after others were well with it: nobody else gets it then, and what has no way back is kept.

use std::collections::BTreeSet;
use std::time::Duration;

use castrum_model::names::{ComponentName, Digest, Role, Timestamp};
use castrum_model::package::LockedPackage;
use castrum_planner::desired::Desired;
use castrum_planner::forecast::forecast;
use castrum_planner::lock::{LockedComponent, StateChange, makeups};
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, Area, Gate, Progress};
use castrum_planner::safety::prove;
use castrum_provider::Provider as _;
use castrum_provider_sim::{Component, Settings};
use castrum_tests::assertions::{assert_whole, given};
use castrum_tests::cluster::{Cluster, blob, small};
use castrum_tests::fixture::{Sketch, machine, name};
use castrum_tests::harness::{Rig, on_sim};
use castrum_tests::state::StateFixture as _;
use serde_json::json;

fn component(text: &str) -> ComponentName {
    text.parse().expect("a name")
}

/// The place with one component that is not as good as it could be.
fn with(what: &str, bad: Component) -> Settings {
    Settings { components: [(component(what), bad)].into(), ..Settings::default() }
}

/// The nodes of a group that were given a manifest.
fn given_in(rig: &Rig, group: &str) -> BTreeSet<String> {
    given(&rig.world.happenings()).into_iter().filter(|node| node.starts_with(group)).collect()
}

/// The first nodes of a group.
fn first(group: &str, count: u32) -> BTreeSet<String> {
    (1..=count).map(|number| format!("{group}-{number}")).collect()
}

async fn assert_converges(rig: &Rig) {
    let (outcome, _) = rig.apply().await.expect("rendered");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    assert_whole(rig);
}

#[test]
fn whoever_goes_back_after_the_canary_stops_everybody_else_however_many_are_changed_at_once() {
    for (at_once, reached) in [(2, 3), (10, 4)] {
        on_sim(async {
            let cluster = || {
                let made = Cluster::new(castrum_tests::stack::stack()).group("masters", Role::Master, 1);
                made.group("edges", Role::PublicAgent, 9)
                    .limits(|limits| (limits.agents_at_once, limits.public_minimum) = (at_once, Some(5)))
            };
            let mut rig = Rig::new(cluster(), Settings::default());
            rig.apply().await.expect("rendered").0.progress.expect("ended");
            let odd = ["page = odd\nnode = edges-2\n".to_owned()].into();
            rig.settle(with("edge", Component { breaks_with: odd, ..Component::default() }));
            rig.cluster = cluster().set("edge", "page", json!("odd"));
            rig.world.record();
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
            assert_eq!(given_in(&rig, "edges"), first("edges", reached), "{at_once}");
            assert_eq!(outcome.plan.debt.len(), 1, "{:#?}", outcome.plan.debt);
            let (outcome, heard) = rig.apply().await.expect("rendered");
            assert_eq!((outcome.progress, heard.started()), (Some(Progress::Partial), Vec::new()));
            let wait = outcome
                .plan
                .blocked
                .iter()
                .find(|blocked| blocked.subject.to_string() == "change of edges-9");
            let wait = wait.expect("it waits");
            assert_eq!((&wait.gate, wait.by_debt), (&Gate::Canary { node: name("edges-2") }, true));
            assert!(wait.waits_for.to_string().contains("--retry"), "{wait:?}");
            // Mended elsewhere, it is tried again, and goes on.
            rig.settle(Settings::default());
            let mended = rig.apply_again(&outcome.observed).await.expect("rendered");
            assert_eq!(mended.progress, Some(Progress::Converged), "{:#?}", mended.plan);
            assert_whole(&rig);
        });
    }
}

#[test]
fn whoever_hangs_with_a_change_stops_everybody_else_until_it_is_back_or_replaced() {
    for (at_once, reached, is_lost) in [(1, 2, false), (2, 3, true), (10, 3, false)] {
        on_sim(async {
            let cluster = || small(5).limits(|limits| limits.agents_at_once = at_once);
            let mut rig = Rig::new(cluster(), Settings::default());
            rig.apply().await.expect("rendered").0.progress.expect("ended");
            rig.cluster = cluster().set("runtime", "level", json!(2));
            rig.world.record();
            let (engine, heard, _canceller) = rig.engine();
            let hangs = async {
                while !heard.started().iter().any(|id| id.starts_with("publish agents-2")) {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                rig.world.hang(&name("agents-2"));
            };
            let (outcome, ()) = tokio::join!(engine.converge(rig.desired()), hangs);
            let outcome = outcome.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
            assert_eq!(given_in(&rig, "agents"), first("agents", reached), "{at_once}");
            let health = outcome.plan.debt.iter().filter(|debt| debt.area == Area::Health);
            let health: Vec<String> = health.map(|debt| debt.subject.to_string()).collect();
            assert_eq!(health, ["change of agents-2"], "it is told once, however many wait for it");
            // Whoever looks anew sees the same.
            let (outcome, heard) = rig.apply().await.expect("rendered");
            assert_eq!((outcome.progress, heard.started()), (Some(Progress::Partial), Vec::new()));
            if is_lost {
                rig.world.lose(&name("agents-2"));
            } else {
                rig.world.thaw(&name("agents-2"));
            }
            assert_converges(&rig).await;
        });
    }
}

/// Of one private agent and three public ones, with another page.
fn paged(page: &str) -> Cluster {
    let cluster = small(1).group("edges", Role::PublicAgent, 3).set("edge", "page", json!(page));
    cluster.limits(|limits| (limits.agents_at_once, limits.canary_seconds) = (3, 0))
}

/// What is foreseen for a cluster can be carried out by what must hold.
fn assert_proven(rig: &Rig, observed: &Observed) {
    let (desired, now) = (rig.desired(), rig.world.now());
    let rounds = forecast(&desired, observed, now).expect("rendered");
    let proof = prove(&desired, observed, &rounds, &[], now);
    assert!(proof.holds(), "{:#?}", proof.breaches);
}

#[test]
fn who_went_back_from_a_change_serves_when_it_is_mended() {
    on_sim(async {
        let cluster = |page| paged(page).limits(|limits| limits.public_minimum = Some(1));
        let mut rig = Rig::new(cluster("first"), Settings::default());
        rig.apply().await.expect("rendered").0.progress.expect("ended");
        let odd = ["page = odd\n".to_owned()].into();
        rig.settle(with("edge", Component { breaks_with: odd, ..Component::default() }));
        rig.cluster = cluster("odd");
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        rig.cluster = cluster("mended");
        assert_proven(&rig, &outcome.observed);
        assert_converges(&rig).await;
    });
}

#[test]
fn who_is_on_the_way_out_for_another_machine_serves_no_more() {
    on_sim(async {
        let mut rig = Rig::new(paged("first"), Settings::default());
        let (outcome, _) = rig.apply().await.expect("rendered");
        rig.project.change(|lock| lock.state.request_replacement(&name("edges-1")));
        rig.cluster = paged("next");
        assert_proven(&rig, &outcome.observed);
        assert_converges(&rig).await;
    });
}

#[test]
fn a_lost_agent_and_a_new_one_come_up_together() {
    on_sim(async {
        let mut rig = Rig::new(small(1), Settings::default());
        let mut observed = rig.apply().await.expect("rendered").0.observed;
        rig.sim.remove(&machine("agents-1")).await.expect("lost");
        observed.gone(&machine("agents-1"));
        rig.cluster = small(2);
        assert_proven(&rig, &observed);
        assert_converges(&rig).await;
    });
}

#[test]
fn whoever_was_silent_before_a_change_stops_nobody() {
    on_sim(async {
        let mut rig = Rig::new(small(5), Settings::default());
        rig.apply().await.expect("rendered").0.progress.expect("ended");
        rig.world.hang(&name("agents-2"));
        tokio::time::sleep(Duration::from_mins(5)).await;
        rig.cluster = small(5).set("runtime", "level", json!(2));
        rig.world.record();
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        let others: BTreeSet<_> = first("agents", 5).into_iter().filter(|node| node != "agents-2").collect();
        assert_eq!(given_in(&rig, "agents"), others);
        rig.world.thaw(&name("agents-2"));
        assert_converges(&rig).await;
    });
}

/// A store of this version, of which none goes back over the first two numbers, and another panel with each.
fn store_of(version: &str) -> Cluster {
    let mut cluster = small(1);
    let rule = json!({"package": "store", "forward": "minor", "back": "patch", "reason": "So it is."});
    let store = cluster.stack.components.get_mut(&component("store")).expect("declared");
    store.changes.versions = Some(serde_json::from_value(rule).expect("a rule"));
    let (name, architecture) = ("store".to_owned(), "amd64".to_owned());
    let (version, sha256) = (version.to_owned(), Digest::of(version.as_bytes()));
    let bundle = |name: &str| Some(blob(&format!("{name} {version}")));
    let (store, panel) = (bundle("store"), bundle("panel"));
    let packages = vec![LockedPackage { name, version, architecture, sha256, size: 1 }];
    let store = LockedComponent { packages, bundle: store, ..LockedComponent::default() };
    let panel = LockedComponent { bundle: panel, ..LockedComponent::default() };
    cluster.lock.pins.components.extend([(component("store"), store), (component("panel"), panel)]);
    cluster
}

#[test]
fn the_last_master_to_leave_a_version_for_good_does_not_go_back() {
    for (broken, goes_back) in [("masters-1", true), ("masters-3", false)] {
        on_sim(async {
            let (before, after) = (store_of("3.4.23"), store_of("3.5.16"));
            let applied = makeups(&before.stack, &before.blueprint.stack, &before.lock.pins);
            let mut rig = Rig::new(before, Settings::default());
            rig.apply().await.expect("rendered").0.progress.expect("ended");
            rig.project.change(|lock| {
                lock.pins.components.clone_from(&after.lock.pins.components);
                lock.state.apply(StateChange::BeginRollout {
                    components: applied,
                    undeployed: std::collections::BTreeSet::new(),
                });
            });
            let broken_on = [name(broken)].into();
            rig.settle(with("panel", Component { broken_on, ..Component::default() }));
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
            let status = |node: &str| {
                outcome.observed.nodes[&name(node)].heard.as_ref().expect("heard").status.clone()
            };
            assert_eq!(status(broken).fell_back.is_some(), goes_back, "{:#?}", outcome.plan.debt);
            let store = |node: &str| status(node).components[&component("store")].applied.clone();
            assert_eq!(store(broken), store("masters-2"), "none of the masters is alone with its store");
            let ill = format!("panel on {broken}");
            assert!(
                outcome.plan.debt.iter().any(|debt| debt.subject.to_string() == ill),
                "{:#?}",
                outcome.plan.debt
            );
            // It is mended as any other that is ill.
            rig.settle(Settings::default());
            let mended = rig.apply_again(&outcome.observed).await.expect("rendered");
            assert_eq!(mended.progress, Some(Progress::Converged), "{:#?}", mended.plan);
            assert_whole(&rig);
        });
    }
}

/// A cluster whose masters left a version for good, with what `held` knows of its members.
fn left_behind(mut cluster: Cluster, held: &Desired) -> Desired {
    let before = store_of("3.4.23");
    let applied = makeups(&before.stack, &before.blueprint.stack, &before.lock.pins);
    cluster.lock.state.apply(StateChange::BeginRollout {
        components: applied,
        undeployed: std::collections::BTreeSet::new(),
    });
    cluster.lock.state.copy_membership(&held.state);
    cluster.desired()
}

#[test]
fn a_later_change_says_as_well_what_a_master_does_not_go_back_from() {
    let after = store_of("3.5.16");
    let mut sketch = Sketch::whole(&after);
    sketch.desired = left_behind(after.set("runtime", "level", json!(2)), &sketch.desired);
    let plan = sketch.plan();
    let given = plan.steps.iter().find_map(|step| match &step.action {
        Action::Publish { manifest, .. } if manifest.node.as_str().starts_with("masters") => Some(manifest),
        _ => None,
    });
    let terms = given.expect("a master gets it").probation.as_ref().expect("it is tried");
    assert_eq!(terms.for_good, [component("store")].into());
}

#[test]
fn the_last_master_leaves_a_version_for_good_when_the_others_had_their_time_with_the_next() {
    let before = Sketch::whole(&store_of("3.4.23"));
    let mut sketch = Sketch::whole(&store_of("3.5.16"));
    sketch.desired = left_behind(store_of("3.5.16"), &sketch.desired);
    let (last, limits) = (name("masters-3"), sketch.desired.limits);
    sketch.observed.nodes.insert(last.clone(), before.observed.nodes[&last].clone());
    let start = sketch.now;
    // Well with it since a moment ago, and given it so many seconds ago.
    let mut is_given = |well: u32, given: u32| {
        sketch.now = start.plus(10_000_000);
        let ago = |seconds: u32| Timestamp(sketch.now.0 - u64::from(seconds) * 1000);
        for (node, seen) in &mut sketch.observed.nodes {
            seen.heard.as_mut().expect("heard").at = sketch.now;
            if *node != last {
                seen.well.as_mut().expect("it is well").since = ago(well);
                seen.published_at = Some(ago(given));
            }
        }
        let waits = sketch.waits("change of masters-3");
        assert!(waits.is_empty() || waits.contains("after masters-3, nobody goes back"), "{waits}");
        waits.is_empty() && sketch.steps().iter().any(|id| id.starts_with("publish masters-3"))
    };
    assert!(!is_given(1, 60));
    assert!(is_given(limits.canary_seconds, 60 + limits.canary_seconds));
    // Whoever is ill again and again is not waited for for ever.
    assert!(is_given(1, limits.settle_seconds + 3 * limits.canary_seconds));
}
