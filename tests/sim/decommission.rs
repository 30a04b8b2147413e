//! Nodes that are not declared any more: seen off by a master before their machines go, whatever happens meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::Leave;
use castrum_model::names::{NodeName, Role};
use castrum_model::resource::ExistingMachine;
use castrum_model::status::Phase;
use castrum_planner::forecast::forecast;
use castrum_planner::lock::{Lock, declared_nodes};
use castrum_planner::membership::masters_to_pin;
use castrum_planner::observed::{Failed, Observed, Parting};
use castrum_planner::plan::{Area, Gate, Progress, StepId};
use castrum_planner::safety::prove;
use castrum_provider_sim::{Component, Faults, Happened, Range, Settings};
use castrum_tests::assertions::{assert_whole, fewest_serving};
use castrum_tests::cluster::{Cluster, small};
use castrum_tests::fixture::{Sketch, machine, name};
use castrum_tests::harness::{Rig, on_sim};
use castrum_tests::state::{DesiredFixture as _, StateFixture as _};

/// A whole cluster of three agents, of which one stays.
fn shrunk(at_once: u32) -> Sketch {
    let cluster = |agents| small(agents).limits(|limits| limits.agents_at_once = at_once);
    let mut sketch = Sketch::whole(&cluster(3));
    let founders = sketch.desired.state.bootstrap_nodes().clone();
    sketch.desired = cluster(1).desired().with_bootstrap_nodes(&founders);
    sketch
}

/// The steps about agents.
fn steps(sketch: &Sketch) -> Vec<String> {
    sketch.steps().into_iter().filter(|step| step.contains("agents-")).collect()
}

fn both_are_cordoned(sketch: &mut Sketch) {
    for node in ["agents-2", "agents-3"] {
        sketch.observed.seen_off(&name(node), Parting::Cordoned);
    }
}

#[test]
fn all_that_leave_are_cordoned_before_one_is_drained_and_drained_before_a_machine_goes() {
    let mut sketch = shrunk(1);
    assert_eq!(steps(&sketch), ["cordon agents-2", "cordon agents-3"]);
    sketch.observed.seen_off(&name("agents-2"), Parting::Cordoned);
    assert_eq!(steps(&sketch), ["cordon agents-3"]);
    assert_eq!(sketch.gate("remove here/machine/agents-2"), Some(Gate::Turn));
    sketch.observed.seen_off(&name("agents-3"), Parting::Cordoned);
    assert_eq!(steps(&sketch), ["drain agents-2"], "no more at once than the limit");
    assert_eq!(sketch.gate("remove here/machine/agents-3"), Some(Gate::Turn));
    sketch.observed.seen_off(&name("agents-2"), Parting::Gone);
    assert_eq!(steps(&sketch), ["remove here/machine/agents-2", "drain agents-3"]);
    let both = {
        let mut sketch = shrunk(2);
        both_are_cordoned(&mut sketch);
        steps(&sketch)
    };
    assert_eq!(both, ["drain agents-2", "drain agents-3"]);
}

#[test]
fn workload_that_does_not_end_in_time_keeps_no_node_for_ever() {
    let mut sketch = shrunk(2);
    both_are_cordoned(&mut sketch);
    sketch.observed.seen_off(&name("agents-3"), Parting::Gone);
    let (message, at) = ("no master answers".to_owned(), None);
    let retry_at = Some(sketch.now.plus(1_000));
    let failed = |sketch: &mut Sketch, step: &StepId| {
        let failed = Failed { message: message.clone(), at: at.clone(), retry_at };
        sketch.observed.failed(step, failed, sketch.now);
    };
    failed(&mut sketch, &StepId::Leave { node: name("agents-2"), leave: Leave::Drain });
    assert!(matches!(sketch.gate("drain agents-2"), Some(Gate::NextTry { .. })));
    sketch.observed.seen_off(&name("agents-2"), Parting::Lingers(3));
    let plan = sketch.plan();
    let forget =
        plan.steps.iter().find(|step| step.id.to_string() == "forget agents-2").expect("it is let go of");
    assert_eq!(forget.reason.to_string(), "of its workload 3 did not end in time");
    failed(&mut sketch, &StepId::Leave { node: name("agents-2"), leave: Leave::Force });
    sketch.now = sketch.now.plus(1_000_000);
    let plan = sketch.plan();
    let debt = plan
        .debt
        .iter()
        .find(|debt| debt.subject.to_string() == "agents-2")
        .expect("nobody can be told for ever");
    assert_eq!(debt.area, Area::Platform, "{plan:#?}");
    let is_its = |step: &castrum_planner::plan::Step| step.id.to_string() == "remove here/machine/agents-2";
    assert!(!plan.steps.iter().any(is_its), "who could not be let go of keeps its machine");
}

#[test]
fn of_a_platform_that_was_never_founded_nobody_takes_leave() {
    let mut sketch = shrunk(1);
    sketch.desired = sketch.desired.with_bootstrap_nodes(&BTreeMap::new());
    let steps = sketch.steps();
    assert!(steps.contains(&"remove here/machine/agents-2".to_owned()), "{steps:?}");
    assert!(!steps.iter().any(|step| step.starts_with("cordon")), "{steps:?}");
}

/// The cluster with agents on machines that exist already.
fn lent(addresses: &[&str]) -> Cluster {
    lent_to(small(3), "agents", addresses)
}

fn lent_to(mut cluster: Cluster, group: &str, addresses: &[&str]) -> Cluster {
    let machines = addresses.iter().map(|address| ExistingMachine {
        address: (*address).to_owned(),
        private_address: None,
        port: None,
        user: None,
        key: None,
        host_key: None,
    });
    let group = cluster.blueprint.groups.get_mut(group).expect("a group");
    (group.machines, group.count) = (machines.collect(), u32::try_from(addresses.len()).expect("a few"));
    cluster
}

#[test]
fn of_masters_on_machines_that_were_lent_those_go_that_are_listed_no_more() {
    let before = lent_to(small(1), "masters", &["x", "y", "z"]);
    let mut sketch = Sketch::whole(&before);
    let mut lock = before.lock.clone();
    lock.state.copy_membership(&sketch.desired.state);
    lock.pins.pin_sites(&before.blueprint, &sketch.observed);
    sketch.desired = lent_to(small(1), "masters", &["y"]).desired_with(&lock);
    let all = ["masters-1", "masters-2", "masters-3"].map(name).into();
    assert_eq!(masters_to_pin(&all, &sketch.desired, &sketch.observed), Ok([name("masters-2")].into()));
    let rounds = forecast(&sketch.desired, &sketch.observed, sketch.now).expect("rendered");
    assert_eq!(rounds.progress, Progress::Converged, "{:#?}", rounds.rounds.last());
    let steps = rounds.rounds.iter().flat_map(|round| &round.steps).map(|step| step.id.to_string());
    let removed: BTreeSet<String> = steps.filter(|id| id.starts_with("remove here/machine")).collect();
    assert_eq!(
        removed,
        ["remove here/machine/masters-1", "remove here/machine/masters-3"].map(String::from).into()
    );
}

#[test]
fn a_machine_keeps_its_node_wherever_it_is_listed_and_one_that_is_listed_no_more_leaves() {
    let before = lent(&["x", "y", "z"]);
    let mut sketch = Sketch::whole(&before);
    let mut lock = before.lock.clone();
    lock.state.set_bootstrap_nodes(sketch.desired.state.bootstrap_nodes());
    lock.pins.pin_sites(&before.blueprint, &sketch.observed);
    let mut with = |addresses: &[&str], lock: &Lock| {
        sketch.desired = lent(addresses).desired_with(lock);
        steps(&sketch)
    };
    assert_eq!(with(&["z", "x", "y"], &lock), Vec::<String>::new());
    assert_eq!(with(&["y", "z"], &lock), ["cordon agents-1"]);
    let replaced = with(&["w", "y", "z"], &lock);
    assert_eq!(replaced, ["ensure here/machine/agents-4"], "its name is taken until then, and it serves");

    let (fewer, none) = (lent(&["y", "z"]).blueprint, BTreeSet::new());
    lock.pins.pin_sites(&fewer, &sketch.observed);
    assert!(!lock.pins.forget_left(&fewer, &sketch.observed, &none), "it is there still");
    sketch.observed.gone(&"here/machine/agents-1".parse().expect("a path"));
    assert!(lock.pins.forget_left(&fewer, &sketch.observed, &none));
    sketch.desired = lent(&["y", "z", "w"]).desired_with(&lock);
    assert_eq!(steps(&sketch), ["ensure here/machine/agents-1"]);
}

#[test]
fn a_machine_that_is_reached_otherwise_is_the_same_by_its_private_address() {
    let mut cluster = lent(&["x", "y"]);
    let listed = |cluster: &mut Cluster, number: usize, address: &str| {
        let machine = &mut cluster.blueprint.groups.get_mut("agents").expect("a group").machines[number];
        machine.address = address.to_owned();
        machine.private_address = Some(format!("10.0.0.{}", number + 1).parse().expect("an address"));
    };
    listed(&mut cluster, 1, "y");
    cluster.lock.pins.pin_sites(&cluster.blueprint, &Observed::default());
    listed(&mut cluster, 1, "y.example.org");
    let nodes = declared_nodes(&cluster.blueprint, &cluster.lock.pins.sites);
    assert!(nodes.contains(&name("agents-2")) && !nodes.contains(&name("agents-3")), "{nodes:?}");
    assert_eq!(cluster.desired().lent, BTreeMap::new());
}

/// A place where each node has three tasks, which take this long to end one after the other.
fn busy(millis: u64) -> Settings {
    let component = Component { tasks: 3, end: Range::exactly(millis), ..Component::default() };
    Settings { component, ..Settings::default() }
}

fn fewer(rig: &mut Rig, agents: u32) {
    let Cluster { blueprint, .. } = small(agents);
    rig.cluster.blueprint.groups = blueprint.groups;
}

/// What became of the nodes that left, in order.
fn partings(rig: &Rig) -> Vec<(NodeName, &'static str)> {
    let happenings = rig.world.happenings().into_iter();
    let told = happenings.filter_map(|happening| match happening.what {
        Happened::SeenOff(Leave::Cordon) => Some((happening.node, "cordoned")),
        Happened::SeenOff(Leave::Drain) => Some((happening.node, "drained")),
        Happened::SeenOff(Leave::Force) => Some((happening.node, "forced")),
        Happened::Off => Some((happening.node, "off")),
        _ => None,
    });
    told.collect()
}

/// What became of one of them.
fn parting(rig: &Rig, node: &str) -> Vec<&'static str> {
    partings(rig).into_iter().filter(|(of, _)| of.as_str() == node).map(|(_, what)| what).collect()
}

#[test]
fn who_leaves_goes_without_workload_and_the_others_are_not_touched() {
    on_sim(async {
        let mut rig = Rig::new(small(3), busy(4_000));
        rig.apply().await.expect("rendered");
        rig.world.record();
        fewer(&mut rig, 1);
        let before = rig.world.now();
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_whole(&rig);
        assert!(rig.world.now().since(before) >= 12_000, "its tasks were waited for");
        for node in ["agents-2", "agents-3"] {
            let its = parting(&rig, node);
            assert_eq!(its, ["cordoned", "drained", "off"], "{node}");
        }
        assert_eq!(partings(&rig).len(), 6, "nobody else");
        let (outcome, heard) = rig.apply().await.expect("rendered");
        assert_eq!((outcome.progress, heard.started().len()), (Some(Progress::Converged), 0));
    });
}

#[test]
fn what_never_ends_is_cut_short_by_the_limit() {
    on_sim(async {
        let small = |agents| small(agents).limits(|limits| limits.drain_seconds = 60);
        let mut rig = Rig::new(small(2), busy(3_600_000));
        rig.apply().await.expect("rendered");
        rig.world.record();
        fewer(&mut rig, 1);
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        let its: Vec<_> = partings(&rig).into_iter().map(|(_, what)| what).collect();
        assert_eq!(its, ["cordoned", "forced", "off"]);
    });
}

#[test]
fn an_installer_that_is_stopped_at_any_moment_leaves_partings_that_the_next_one_finishes() {
    for after in (0..18_000).step_by(500) {
        on_sim(async {
            let mut rig = Rig::new(small(3), busy(4_000));
            rig.apply().await.expect("rendered");
            fewer(&mut rig, 1);
            rig.world.record();
            rig.apply_stopped_after(after).await;
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{after} {:#?}", outcome.plan);
            assert_whole(&rig);
            for node in ["agents-2", "agents-3"] {
                let its = parting(&rig, node);
                assert_eq!(its[its.len() - 2..], ["drained", "off"], "{after} {node}: {its:?}");
            }
        });
    }
}

/// Two private agents and a public one, in groups of these names.
fn named(agents: &str, edges: &str) -> Cluster {
    Cluster::new(castrum_tests::stack::stack())
        .group("masters", Role::Master, 3)
        .group(agents, Role::Agent, 2)
        .group(edges, Role::PublicAgent, 1)
}

const AGENTS: (&[&str], &[&str]) = (&["agents-1", "agents-2"], &["workers-1", "workers-2"]);
const EDGES: (&[&str], &[&str]) = (&["edges-1"], &["ways-1"]);

#[test]
fn who_serves_stays_until_those_serve_that_take_its_place() {
    on_sim(async {
        let mut rig = Rig::new(named("agents", "edges"), busy(1_000));
        rig.apply().await.expect("rendered");
        rig.world.record();
        rig.cluster = named("workers", "ways");
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_whole(&rig);
        assert_eq!(fewest_serving(&rig, Role::Agent, AGENTS), 2);
        assert_eq!(fewest_serving(&rig, Role::PublicAgent, EDGES), 1);
    });
}

#[test]
fn who_serves_stays_where_those_do_not_come_that_were_to_take_its_place() {
    on_sim(async {
        let faults = |never: &[&str]| {
            let never_boots = never.iter().map(|node| name(node)).collect();
            Settings { faults: Faults { never_boots, ..Faults::default() }, ..busy(1_000) }
        };
        let mut rig = Rig::new(named("agents", "edges"), faults(&["workers-2"]));
        rig.apply().await.expect("rendered");
        rig.world.record();
        rig.cluster = named("workers", "ways");
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert_eq!(parting(&rig, "agents-1").len() + parting(&rig, "agents-2").len(), 0);
        assert_eq!(parting(&rig, "edges-1"), ["cordoned", "drained", "off"], "who has come is not held up");
        let mut waits = outcome.plan.blocked.iter();
        let held =
            waits.find(|wait| wait.subject.to_string() == "remove here/machine/agents-1").expect("it stays");
        assert!(held.by_debt && held.waits_for.to_string().contains("workers-2"), "{held:?}");
        rig.settle(faults(&[]));
        replace(&rig, &["workers-2"]);
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_whole(&rig);
    });
}

#[test]
fn who_is_ill_and_stays_keeps_nobody_from_leaving() {
    let mut sketch = shrunk(1);
    sketch.phase("agents-1", "gauge", Phase::Failing);
    assert_eq!(steps(&sketch), ["cordon agents-2", "cordon agents-3"]);
}

#[test]
fn machines_that_are_lent_go_from_one_group_to_another_one_by_one() {
    let lent = |cluster: Cluster, group: &str| lent_to(cluster, group, &["10.9.0.1", "10.9.0.2"]);
    let mut sketch = Sketch::whole(&lent(named("agents", "edges"), "agents"));
    for number in 1..=2 {
        let seen = sketch.observed.resources.get_mut(&machine(&format!("agents-{number}"))).expect("made");
        seen.id = format!("10.9.0.{number}");
    }
    let founders = sketch.desired.state.bootstrap_nodes().clone();
    sketch.desired = lent(named("workers", "edges"), "workers").desired().with_bootstrap_nodes(&founders);
    let steps = |sketch: &Sketch| -> Vec<String> {
        let all = sketch.steps().into_iter();
        all.filter(|step| step.contains("agents-") || step.contains("machine/workers-")).collect()
    };
    assert_eq!(steps(&sketch), ["cordon agents-1"]);
    let rounds = forecast(&sketch.desired, &sketch.observed, sketch.now).expect("rendered");
    assert_eq!(rounds.progress, Progress::Converged, "{:#?}", rounds.rounds.last());
    let proof = prove(&sketch.desired, &sketch.observed, &rounds, &[], sketch.now);
    assert!(proof.holds(), "{:#?}", proof.breaches);
    sketch.observed.gone(&machine("agents-1"));
    assert_eq!(steps(&sketch), ["ensure here/machine/workers-1"]);
}

fn replace(rig: &Rig, nodes: &[&str]) {
    rig.project.change(|lock| lock.state.mark_for_replacement(nodes.iter().map(|node| name(node))));
}

#[test]
fn a_replaced_node_is_seen_off_made_anew_and_whole_in_one_run() {
    on_sim(async {
        let rig = Rig::new(small(3), busy(4_000));
        rig.apply().await.expect("rendered");
        rig.world.record();
        replace(&rig, &["agents-2"]);
        let (outcome, heard) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_whole(&rig);
        let its: Vec<_> = partings(&rig).into_iter().map(|(of, what)| (of.to_string(), what)).collect();
        assert_eq!(its, ["cordoned", "drained", "off"].map(|what| ("agents-2".to_owned(), what)));
        assert!(heard.started().contains(&"end replacement of agents-2".to_owned()));
        assert!(rig.project.lock().state.replaced_nodes().is_empty());
        let (outcome, heard) = rig.apply().await.expect("rendered");
        let again = (outcome.progress, heard.started());
        assert_eq!(again, (Some(Progress::Converged), Vec::new()), "once, and with its new address");
    });
}

#[test]
fn a_replacement_that_is_stopped_at_any_moment_is_finished_once() {
    for after in (0..40_000).step_by(1_000) {
        on_sim(async {
            let rig = Rig::new(small(2), busy(2_000));
            rig.apply().await.expect("rendered");
            let made = rig.world.audit().made;
            replace(&rig, &["agents-1"]);
            rig.apply_stopped_after(after).await;
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{after} {:#?}", outcome.plan);
            assert_whole(&rig);
            assert_eq!(rig.world.audit().made, made + 1, "{after}: it was made anew once");
        });
    }
}
