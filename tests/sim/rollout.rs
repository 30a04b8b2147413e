//! How a change goes over the nodes: in boot order, one first, never more than the cluster can bear, and no further than it
//! works.

use std::collections::BTreeSet;

use castrum_model::names::{ComponentName, Role, Timestamp};
use castrum_model::status::{CheckResult, Phase, Verdict};
use castrum_planner::forecast::forecast;
use castrum_planner::plan::{Action, Area, Gate, Plan, Progress};
use castrum_provider_sim::{Component, Happened, Settings};
use castrum_tests::assertions::{assert_masters_one_at_a_time, assert_whole, given};
use castrum_tests::cluster::{Cluster, small};
use castrum_tests::fixture::{Sketch, machine, name};
use castrum_tests::harness::{Rig, on_sim};
use castrum_tests::state::{DesiredFixture as _, StateFixture as _};
use serde_json::json;

fn component(text: &str) -> ComponentName {
    text.parse().expect("a name")
}

/// Three masters, five agents in two groups, three public agents.
fn camp() -> Cluster {
    Cluster::new(castrum_tests::stack::stack())
        .group("masters", Role::Master, 3)
        .group("blue", Role::Agent, 3)
        .group("green", Role::Agent, 2)
        .group("edges", Role::PublicAgent, 3)
}

/// The same cluster as `sketch` shows, to be as `cluster` says.
fn changed(sketch: &Sketch, cluster: &Cluster) -> Sketch {
    let mut desired = cluster.desired().with_bootstrap_nodes(sketch.desired.state.bootstrap_nodes());
    desired.state.set_members(sketch.desired.state.members());
    Sketch { desired, ..sketch.clone() }
}

fn published(plan: &Plan) -> Vec<String> {
    let nodes = plan.steps.iter().filter_map(|step| match &step.action {
        Action::Publish { manifest, .. } => Some(manifest.node.to_string()),
        _ => None,
    });
    nodes.collect()
}

#[test]
fn a_change_goes_over_the_nodes_in_boot_order_with_one_of_each_group_first() {
    let whole = Sketch::whole(&camp());
    let cluster = camp().set("runtime", "level", json!(2)).limits(|limits| limits.agents_at_once = 2);
    let sketch = changed(&whole, &cluster);
    let rounds = forecast(&sketch.desired, &sketch.observed, sketch.now).expect("rendered").rounds;
    let rounds: Vec<String> = rounds.iter().map(|round| published(round).join(" ")).collect();
    assert_eq!(
        rounds,
        [
            "masters-1",
            "masters-2",
            "masters-3",
            "blue-1 edges-1",
            "blue-2 edges-2",
            "blue-3 edges-3",
            "green-1",
            "green-2",
            "",
        ]
    );
    assert_eq!(
        sketch.waits("change of blue-1"),
        "masters to be changed first: masters-1, masters-2, masters-3"
    );
    // A master that was given the change and has not taken it up is waited for as well.
    let mut behind = sketch.clone();
    for node in ["masters-1", "masters-2", "masters-3"] {
        let now = behind.now;
        ask_all_again(&mut behind);
        let before = behind.observed.nodes[&name(node)].heard.clone();
        take_up(&mut behind, node, now);
        if node == "masters-3" {
            behind.observed.nodes.get_mut(&name(node)).expect("known").heard = before;
        }
    }
    assert_eq!(behind.waits("change of blue-1"), "masters to be changed first: masters-3");
    // What masters do not carry has nothing to wait for, and public agents are never all away.
    let page = camp().set("edge", "page", json!("open")).limits(|limits| limits.canary_seconds = 5);
    let sketch = changed(&whole, &page);
    assert_eq!(published(&sketch.plan()), ["edges-1"]);
    assert_eq!(
        sketch.waits("change of edges-2"),
        "edges-1, which has the change first, to be healthy with it for 5 s"
    );
    assert_eq!(sketch.gate("change of edges-2"), Some(Gate::Canary { node: name("edges-1") }));
}

#[test]
fn who_leads_is_changed_last_and_nobody_waits_for_that() {
    let mut whole = Sketch::whole(&camp());
    result(&mut whole, "masters-1", |result| result.leads = true);
    let sketch = changed(&whole, &camp().set("store", "quota", json!(11)));
    let rounds = forecast(&sketch.desired, &sketch.observed, sketch.now).expect("rendered").rounds;
    let rounds: Vec<String> = rounds.iter().map(|round| published(round).join(" ")).collect();
    assert_eq!(rounds[..3], ["masters-2", "masters-3", "masters-1"]);
    // Where it is the only one that is left, it is changed while it leads.
    let mut last = sketch.clone();
    for node in ["masters-2", "masters-3"] {
        let now = last.now;
        ask_all_again(&mut last);
        take_up(&mut last, node, now);
    }
    ask_all_again(&mut last);
    result(&mut last, "masters-1", |result| result.leads = true);
    assert_eq!(published(&last.plan()), ["masters-1"]);
}

/// Lets a node take up what the plan gives it, healthy since `at`.
fn take_up(sketch: &mut Sketch, node: &str, at: Timestamp) {
    let plan = sketch.plan();
    let given = plan.steps.into_iter().find_map(|step| match step.action {
        Action::Publish { manifest, content } if manifest.node.as_str() == node => Some((manifest, content)),
        _ => None,
    });
    let (manifest, content) = given.expect("it is given something");
    let heard = sketch.observed.nodes[&name(node)].heard.as_ref().expect("heard");
    let mut status = (*heard.status).clone();
    (status.sequence, status.at) = (status.sequence + 1, at);
    (status.generation, status.content) = (manifest.generation, Some(content.clone()));
    for component in &manifest.components {
        let known = status.components.get_mut(&component.name).expect("carried");
        known.applied = component.digest.clone();
        known.checks.values_mut().for_each(|result| result.at = at);
    }
    let generation = manifest.generation;
    let published = castrum_model::wire::Published { generation, content };
    sketch.observed.published(&name(node), published, at);
    assert!(sketch.observed.hear(status, 0, at));
}

#[test]
fn others_get_a_change_only_when_the_first_has_been_well_with_it_for_long_enough() {
    let cluster = camp().set("edge", "page", json!("open")).limits(|limits| limits.canary_seconds = 10);
    let mut sketch = changed(&Sketch::whole(&camp()), &cluster);
    let begun = sketch.now;
    take_up(&mut sketch, "edges-1", begun);
    let at = |sketch: &Sketch, later: u64| {
        let mut sketch = sketch.clone();
        sketch.now = begun.plus(later);
        let plan = sketch.plan();
        (published(&plan), plan.wake_at)
    };
    assert_eq!(at(&sketch, 9_999), (Vec::new(), Some(begun.plus(10_000))), "it asks to be woken");
    assert_eq!(at(&sketch, 10_000).0, ["edges-2"], "and then one at a time: two are to serve");
    // Who falls ill meanwhile begins anew.
    let ill = |sketch: &mut Sketch, phase, at| {
        let heard = sketch.observed.nodes[&name("edges-1")].heard.as_ref().expect("heard");
        let mut status = (*heard.status).clone();
        status.sequence += 1;
        status.components.get_mut(&component("edge")).expect("carried").phase = phase;
        assert!(sketch.observed.hear(status, 0, begun.plus(at)));
    };
    ill(&mut sketch, Phase::Failing, 5_000);
    assert_eq!(at(&sketch, 10_000).0, Vec::<String>::new());
    ill(&mut sketch, Phase::Healthy, 6_000);
    assert_eq!(at(&sketch, 15_999).0, Vec::<String>::new());
    assert_eq!(at(&sketch, 16_000).0, ["edges-2"]);
}

#[test]
fn public_agents_are_changed_only_while_enough_others_serve() {
    let limits = |least: Option<u32>| {
        camp().set("edge", "page", json!("open")).limits(|limits| {
            (limits.canary_seconds, limits.public_minimum) = (0, least);
        })
    };
    let whole = Sketch::whole(&camp());
    for least in [None, Some(0), Some(1), Some(2)] {
        let mut sketch = changed(&whole, &limits(least));
        let now = sketch.now;
        take_up(&mut sketch, "edges-1", now);
        // With two away nobody would be left if one more failed.
        assert_eq!(published(&sketch.plan()), ["edges-2"], "{least:?}");
        // Two are away: another would leave nobody, whatever was asked for.
        sketch.phase("edges-1", "gauge", Phase::Failing);
        sketch.phase("edges-2", "gauge", Phase::Failing);
        let given = published(&sketch.plan());
        assert!(!given.contains(&"edges-3".to_owned()), "{least:?}: {given:?}");
    }
    let mut sketch = changed(&whole, &limits(None));
    sketch.phase("edges-3", "gauge", Phase::Failing);
    assert_eq!(published(&sketch.plan()), ["edges-3"], "who does not serve can be changed");
    assert_eq!(sketch.waits("change of edges-1"), "2 public agents to serve beside it, and 1 do");
    sketch.observed.gone(&machine("edges-3"));
    assert!(!published(&sketch.plan()).iter().any(|node| node.starts_with("edges-")));
    assert_eq!(sketch.waits("change of edges-1"), "2 public agents to serve beside it, and 1 do");
}

/// Lets every node say what it said, with every check run again, now.
fn ask_all_again(sketch: &mut Sketch) {
    let now = sketch.now;
    for node in sketch.nodes() {
        sketch.observed.nodes.get_mut(&node).expect("known").heard.as_mut().expect("heard").at = now;
        sketch.says(node.as_str(), |status| {
            status.at = now;
            let checks = status.components.values_mut().flat_map(|component| component.checks.values_mut());
            checks.for_each(|result| result.at = now);
        });
    }
}

fn result(sketch: &mut Sketch, node: &str, change: impl FnOnce(&mut CheckResult)) {
    sketch.says(node, |status| {
        let checks = &mut status.components.get_mut(&component("store")).expect("carried").checks;
        change(checks.get_mut("members").expect("it is asked"));
    });
}

#[test]
fn a_master_is_changed_only_when_every_check_for_changes_was_ok_since_the_last_change() {
    let quota = |sketch: &Sketch| changed(sketch, &camp().set("store", "quota", json!(11)));
    let mut whole = quota(&Sketch::whole(&camp()));
    ask_all_again(&mut whole);
    assert_eq!(published(&whole.plan()), ["masters-1"]);
    // Not ok, on another master.
    let mut sketch = whole.clone();
    let now = sketch.now;
    result(&mut sketch, "masters-3", |result| {
        (result.verdict, result.since, result.seen) = (Verdict::Critical, now, "one is missing".to_owned());
    });
    assert_eq!(published(&sketch.plan()), Vec::<String>::new());
    assert_eq!(
        sketch.waits("change of masters-1"),
        "check members of store to be ok on masters-3: Every member has started."
    );
    let gate = Gate::Replication {
        node: name("masters-3"),
        component: component("store"),
        check: "members".to_owned(),
    };
    assert_eq!(sketch.gate("change of masters-1"), Some(gate));
    assert!(sketch.plan().debt.is_empty(), "it is waited for");
    // It says nothing of health, and holds up no change of what the store does not stand on.
    let plan = Sketch { desired: whole.desired.clone(), ..sketch.clone() }.plan();
    assert!(
        plan.blocked.iter().all(|blocked| blocked.subject.to_string().starts_with("change of")),
        "{:#?}",
        plan.blocked
    );
    let runtime = changed(&sketch, &camp().set("runtime", "level", json!(2)));
    assert_eq!(published(&runtime.plan()), ["masters-1"]);
    // In the end it is debt.
    sketch.now = now.plus(u64::from(sketch.desired.limits.settle_seconds) * 1000);
    ask_all_again(&mut sketch);
    let plan = sketch.plan();
    assert!(
        plan.debt
            .iter()
            .any(|debt| debt.area == Area::Health && debt.reason.to_string().contains("one is missing"))
    );
    assert_eq!(plan.progress(), Progress::Partial, "{:#?}", plan.blocked);
    // Not asked since the last change.
    let mut sketch = whole.clone();
    sketch.now = now.plus(1_000);
    take_up(&mut sketch, "masters-1", now.plus(1_000));
    assert_eq!(published(&sketch.plan()), Vec::<String>::new());
    for node in ["masters-2", "masters-3"] {
        sketch.says(node, |status| status.at = now.plus(1_000));
        sketch.observed.nodes.get_mut(&name(node)).expect("known").heard.as_mut().expect("heard").at =
            now.plus(1_000);
        assert!(sketch.waits("change of masters-2").contains("to be ok on masters-"), "{node}");
        result(&mut sketch, node, |result| result.at = now.plus(1_000));
    }
    assert_eq!(published(&sketch.plan()), ["masters-2"]);
    // A clock that was wrong makes old what is not: it is asked again while somebody listens, who has only just begun to.
    sketch.now = now.plus(3_600_000);
    ask_all_again(&mut sketch);
    result(&mut sketch, "masters-3", |result| result.at = Timestamp(now.0 - 600_000));
    sketch.observed.listening_since = Some(sketch.now);
    assert_eq!((sketch.plan().progress(), published(&sketch.plan()).len()), (Progress::Pending, 0));
    sketch.observed.listening_since = Some(now);
    assert_eq!(sketch.plan().progress(), Progress::Partial, "it was not asked for an hour");
}

fn breaking(what: &str, with: &str) -> Settings {
    let bad = Component { breaks_with: [with.to_owned()].into(), ..Component::default() };
    Settings { components: [(component(what), bad)].into(), ..Settings::default() }
}

/// The nodes on which something is not healthy.
fn ill(rig: &Rig) -> Vec<String> {
    let ill = rig.world.portrait().into_iter();
    let ill = ill.filter(|(_, lines)| lines.iter().any(|line| !line.contains("healthy")));
    ill.map(|(node, _)| node.to_string()).collect()
}

/// What is said of the nodes that went back.
fn falls(plan: &Plan) -> BTreeSet<String> {
    let health = plan.debt.iter().filter(|debt| debt.area == Area::Health);
    let fallen =
        health.filter(|debt| debt.reason.to_string().starts_with("it went back to what it ran before"));
    fallen.map(|debt| debt.subject.to_string()).collect()
}

#[test]
fn a_change_that_does_not_become_healthy_is_tried_on_one_node_which_goes_back() {
    for (what, setting, bad, canary) in
        [("edge", "page", "broken", "edges-1"), ("runtime", "level", "77", "masters-1")]
    {
        on_sim(async {
            let mut rig = Rig::new(camp(), Settings::default());
            rig.apply().await.expect("rendered").0.progress.expect("ended");
            rig.settle(breaking(what, bad));
            let value = bad.parse::<u32>().map_or_else(|_| json!(bad), |number| json!(number));
            rig.cluster = camp().set(what, setting, value);
            rig.world.record();
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
            assert_eq!(given(&rig.world.happenings()), [canary], "{what}");
            assert_eq!(ill(&rig), Vec::<String>::new(), "it runs what it ran before");
            let subject = format!("change of {canary}");
            assert_eq!(falls(&outcome.plan), [subject.clone()].into(), "{:#?}", outcome.plan.debt);
            assert_eq!(outcome.plan.debt.len(), 1, "{:#?}", outcome.plan.debt);
            assert!(
                outcome.plan.debt[0].reason.to_string().contains("simulated: broken"),
                "{:#?}",
                outcome.plan.debt
            );
            // The same is not tried again by itself, and held back everywhere.
            let (outcome, heard) = rig.apply().await.expect("rendered");
            assert_eq!((outcome.progress, heard.started()), (Some(Progress::Partial), Vec::new()));
            assert_eq!(falls(&outcome.plan), [subject.clone()].into());
            let waits = outcome
                .plan
                .blocked
                .iter()
                .filter(|blocked| blocked.subject.to_string().starts_with("change of"));
            let kinds = if what == "edge" { 3 } else { 11 };
            assert_eq!(waits.clone().count(), kinds, "{:#?}", outcome.plan.blocked);
            assert!(waits.clone().all(|blocked| blocked.by_debt));
            // Somebody asks for it: once more, and no further.
            let (engine, heard, _canceller) = rig.engine();
            let again = rig.desired().tried_again(&outcome.observed);
            let again = engine.converge(again).await.expect("rendered");
            assert_eq!(
                (again.progress, heard.started().len()),
                (Some(Progress::Partial), 1),
                "{:?}",
                heard.started()
            );
            assert_eq!(falls(&again.plan), [subject.clone()].into());
            // Where the cause is mended, the same works when somebody asks for it.
            rig.settle(Settings::default());
            let mended = rig.apply_again(&again.observed).await.expect("rendered");
            assert_eq!(mended.progress, Some(Progress::Converged), "{:#?}", mended.plan);
            assert_whole(&rig);
        });
    }
}

#[test]
fn another_change_is_tried_at_once_and_the_one_before_is_nothing_to_try() {
    for page in ["good", "welcome"] {
        on_sim(async {
            let mut rig = Rig::new(camp(), Settings::default());
            rig.apply().await.expect("rendered").0.progress.expect("ended");
            rig.settle(breaking("edge", "broken"));
            rig.cluster = camp().set("edge", "page", json!("broken"));
            rig.apply().await.expect("rendered").0.progress.expect("ended");
            rig.world.record();
            rig.cluster = camp().set("edge", "page", json!(page));
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_whole(&rig);
            let happened = rig.world.happenings();
            let started = happened.iter().filter(|h| matches!(&h.what, Happened::Started(_))).count();
            assert_eq!(started, if page == "good" { 3 } else { 0 }, "{page}");
        });
    }
}

#[test]
fn what_failed_is_to_be_otherwise_before_a_change_is_tried_again_and_nothing_else() {
    on_sim(async {
        let mut rig = Rig::new(camp(), Settings::default());
        rig.apply().await.expect("rendered").0.progress.expect("ended");
        rig.settle(breaking("edge", "broken"));
        let both = |page: &str, level: u32| {
            camp().set("edge", "page", json!(page)).set("runtime", "level", json!(level))
        };
        rig.cluster = both("broken", 2);
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(falls(&outcome.plan), ["change of edges-1".to_owned()].into(), "{:#?}", outcome.plan.debt);
        rig.cluster = both("broken", 3);
        rig.world.record();
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(falls(&outcome.plan), ["change of edges-1".to_owned()].into(), "{:#?}", outcome.plan.debt);
        assert!(!given(&rig.world.happenings()).iter().any(|node| node.starts_with("edges-")));
        rig.cluster = both("good", 2);
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_whole(&rig);
    });
}

#[test]
fn a_batch_that_fails_stops_the_rest_and_who_is_well_keeps_the_change() {
    on_sim(async {
        let cluster = || camp().limits(|limits| limits.agents_at_once = 1);
        let mut rig = Rig::new(cluster(), Settings::default());
        rig.apply().await.expect("rendered").0.progress.expect("ended");
        rig.settle(breaking("edge", "page = odd\nnode = edges-2\n"));
        rig.cluster = cluster().set("edge", "page", json!("odd"));
        rig.world.record();
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert_eq!(given(&rig.world.happenings()), ["edges-1", "edges-2"]);
        assert_eq!(falls(&outcome.plan), ["change of edges-2".to_owned()].into());
        assert_eq!(ill(&rig), Vec::<String>::new());
        let content = |node: &str| {
            outcome.observed.nodes[&name(node)].heard.as_ref().and_then(|h| h.status.content.clone())
        };
        let given = |node: &str| outcome.observed.nodes[&name(node)].published.clone().map(|p| p.content);
        assert_eq!(content("edges-1"), given("edges-1"), "it keeps what it is well with");
        assert_ne!(content("edges-2"), given("edges-2"));
    });
}

#[test]
fn a_node_goes_back_also_where_nobody_is_there_to_tell_it() {
    on_sim(async {
        let mut rig = Rig::new(camp(), Settings::default());
        rig.apply().await.expect("rendered").0.progress.expect("ended");
        rig.settle(breaking("edge", "broken"));
        rig.cluster = camp().set("edge", "page", json!("broken"));
        let (engine, heard, _canceller) = rig.engine();
        let dies = async {
            while !heard.started().iter().any(|id| id.starts_with("publish edges-1")) {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
            tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        };
        tokio::select! {
            _ = engine.converge(rig.desired()) => panic!("it goes on for longer"),
            () = dies => {}
        }
        drop(engine);
        assert_eq!(ill(&rig), ["edges-1"]);
        // Its agent dies as well: the probation goes on with the next one.
        rig.world.kill_agent(&name("edges-1"));
        tokio::time::sleep(std::time::Duration::from_mins(4)).await;
        assert_eq!(ill(&rig), Vec::<String>::new());
        let (outcome, heard) = rig.apply().await.expect("rendered");
        assert_eq!((outcome.progress, heard.started()), (Some(Progress::Partial), Vec::new()));
        assert_eq!(falls(&outcome.plan), ["change of edges-1".to_owned()].into());
    });
}

#[test]
fn a_node_that_dies_in_its_turn_stops_the_change_of_its_group_and_costs_nobody_else() {
    on_sim(async {
        let mut rig = Rig::new(camp(), Settings::default());
        rig.apply().await.expect("rendered").0.progress.expect("ended");
        rig.cluster = camp().set("edge", "page", json!("other"));
        rig.world.record();
        let (engine, heard, _canceller) = rig.engine();
        let dies = async {
            while !heard.started().iter().any(|id| id.starts_with("publish edges-1")) {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
            rig.world.hang(&name("edges-1"));
        };
        let (outcome, ()) = tokio::join!(engine.converge(rig.desired()), dies);
        let outcome = outcome.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert_eq!(given(&rig.world.happenings()), ["edges-1"]);
        let held = outcome
            .plan
            .blocked
            .iter()
            .filter(|blocked| blocked.subject.to_string().starts_with("change of edges-"));
        let held: BTreeSet<String> = held.map(|blocked| blocked.subject.to_string()).collect();
        assert_eq!(held, ["change of edges-2", "change of edges-3"].map(String::from).into());
        rig.world.thaw(&name("edges-1"));
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_whole(&rig);
    });
}

#[test]
fn an_alarm_of_the_store_holds_up_its_change_and_no_other_and_is_told() {
    on_sim(async {
        let mut rig = Rig::new(camp(), Settings::default());
        rig.apply().await.expect("rendered").0.progress.expect("ended");
        let alarmed = Component { alarmed_on: [name("masters-2")].into(), ..Component::default() };
        rig.settle(Settings { components: [(component("store"), alarmed)].into(), ..Settings::default() });
        tokio::time::sleep(std::time::Duration::from_secs(20)).await;
        let (outcome, heard) = rig.apply().await.expect("rendered");
        assert_eq!((outcome.progress, heard.started()), (Some(Progress::Converged), Vec::new()), "it runs");
        rig.cluster = camp().set("store", "quota", json!(11));
        let (outcome, heard) = rig.apply().await.expect("rendered");
        assert_eq!((outcome.progress, heard.started()), (Some(Progress::Partial), Vec::new()));
        assert!(outcome.plan.debt.iter().any(|debt| debt.area == Area::Health), "{:#?}", outcome.plan.debt);
        rig.cluster = camp().set("runtime", "level", json!(2));
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        rig.settle(Settings::default());
        rig.cluster = camp().set("store", "quota", json!(11)).set("runtime", "level", json!(2));
        rig.world.record();
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_masters_one_at_a_time(&rig, &rig.world.happenings());
    });
}

#[test]
fn small_clusters_can_be_changed_too() {
    on_sim(async {
        for (agents, at_once) in [(0, 1), (1, 1), (4, 10)] {
            let mut rig = Rig::new(small(agents), Settings::default());
            rig.apply().await.expect("rendered").0.progress.expect("ended");
            rig.cluster = small(agents)
                .set("runtime", "level", json!(2))
                .set("edge", "page", json!("new"))
                .limits(|limits| limits.agents_at_once = at_once);
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_whole(&rig);
        }
    });
}

#[test]
fn an_ill_master_waits_for_one_that_comes_up_with_its_change_and_not_for_one_that_is_only_ill() {
    let is_changed = |settles: &str, told: &[(&str, u64)]| {
        let mut sketch = changed(&Sketch::whole(&camp()), &camp().set("runtime", "level", json!(2)));
        sketch.phase("masters-1", "gauge", Phase::Settling);
        sketch.phase("masters-2", settles, Phase::Settling);
        sketch.observed.nodes.values_mut().for_each(|seen| seen.told_at = None);
        for (node, ago) in told {
            sketch.observed.nodes.get_mut(&name(node)).expect("known").told_at =
                Some(Timestamp(sketch.now.0 - ago));
        }
        ask_all_again(&mut sketch);
        published(&sketch.plan()) == ["masters-1"]
    };
    assert!(!is_changed("panel", &[("masters-2", 1)]));
    assert!(is_changed("panel", &[]), "that was so before the run");
    assert!(is_changed("gauge", &[("masters-2", 1)]), "both may need the change");
    assert!(is_changed("gauge", &[("masters-1", 1), ("masters-2", 0)]), "it was ill before");
    assert!(
        !is_changed("gauge", &[("masters-1", 1), ("masters-2", 1)]),
        "it has only begun to start on both"
    );
}
