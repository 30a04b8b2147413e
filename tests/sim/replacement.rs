//! Machines that are replaced: masters one at a time and before all others, agents a few at a time, and never more than may be
//! away.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{
    Digest, GroupName, NodeName, ResourceKind, ResourcePath, Role, SiteName, Timestamp,
};
use castrum_model::resource::{Abilities, Blind, PowerState, Property};
use castrum_model::status::Phase;
use castrum_planner::change::{Remade, replace_others};
use castrum_planner::forecast::forecast;
use castrum_planner::lock::{NodeLifecycle, StateChange, machines};
use castrum_planner::membership::{OtherMasters, masters_to_pin};
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, Area, Gate, Progress, Step};
use castrum_planner::safety::{Rule, prove};
use castrum_provider_sim::{Component, Faults, Happened, Range, Settings, Sim};
use castrum_tests::assertions::{assert_whole, fewest_serving};
use castrum_tests::cluster::{Cluster, SITE, small};
use castrum_tests::fixture::{Sketch, machine, name};
use castrum_tests::harness::{Rig, on_sim};
use castrum_tests::state::StateFixture as _;

fn replace(rig: &Rig, nodes: impl IntoIterator<Item = NodeName>) {
    rig.project.change(|lock| lock.state.mark_for_replacement(nodes));
}

/// A cluster with enough of everything that something may be replaced.
fn cluster(agents: u32, at_once: u32) -> Cluster {
    small(agents).group("edges", Role::PublicAgent, 3).limits(|limits| limits.agents_at_once = at_once)
}

/// A place where nodes have a task that takes a moment to end.
fn busy() -> Settings {
    let component = Component { tasks: 1, end: Range::exactly(2_000), ..Component::default() };
    Settings { component, ..Settings::default() }
}

/// When each node's machine went, and when all of its next was healthy, in order of the former.
fn absences(rig: &Rig, from: usize) -> Vec<(NodeName, Timestamp, Timestamp)> {
    let desired = rig.desired();
    let mut healthy: BTreeMap<NodeName, BTreeSet<String>> = BTreeMap::new();
    let mut all: Vec<(NodeName, Timestamp, Timestamp)> = Vec::new();
    for happening in rig.world.happenings().into_iter().skip(from) {
        match happening.what {
            Happened::Off => {
                healthy.remove(&happening.node);
                all.push((happening.node, happening.at, Timestamp(u64::MAX)));
            }
            Happened::Healthy(component) => {
                let its = healthy.entry(happening.node.clone()).or_default();
                its.insert(component.to_string());
                let role = desired.nodes[&happening.node].role;
                if its.len() == desired.carried[&role].len()
                    && let Some(absence) = all
                        .iter_mut()
                        .find(|(node, _, until)| *node == happening.node && *until == Timestamp(u64::MAX))
                {
                    absence.2 = happening.at;
                }
            }
            _ => {}
        }
    }
    all
}

/// Of each absence, who else was away when it began.
fn away_at_once(absences: &[(NodeName, Timestamp, Timestamp)]) -> usize {
    let at =
        |begun: Timestamp| absences.iter().filter(move |(_, from, until)| *from <= begun && begun < *until);
    absences.iter().map(|(_, begun, _)| at(*begun).count()).max().unwrap_or_default()
}

#[test]
fn a_whole_cluster_gets_other_machines_masters_first_and_a_few_at_a_time() {
    on_sim(async {
        let rig = Rig::new(cluster(5, 2), busy());
        rig.apply().await.expect("rendered");
        rig.world.record();
        let nodes: Vec<NodeName> = rig.desired().nodes.keys().cloned().collect();
        let made = rig.world.audit().made;
        replace(&rig, nodes.clone());
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_whole(&rig);
        assert_eq!(rig.world.audit().made - made, nodes.len() as u64, "each was made anew once");
        assert!(rig.project.lock().state.replaced_nodes().is_empty());
        let all = absences(&rig, 0);
        let role = |node: &NodeName| rig.desired().nodes[node].role;
        let of =
            |wanted: Role| all.iter().filter(|(node, ..)| role(node) == wanted).cloned().collect::<Vec<_>>();
        let (masters, agents, edges) = (of(Role::Master), of(Role::Agent), of(Role::PublicAgent));
        assert_eq!((masters.len(), agents.len(), edges.len()), (3, 5, 3));
        assert_eq!(away_at_once(&masters), 1, "{masters:?}");
        let last = masters.iter().map(|(.., until)| *until).max().expect("three");
        let others: Vec<_> = agents.iter().chain(&edges).cloned().collect();
        assert!(others.iter().all(|(_, from, _)| *from >= last), "agents come after masters: {all:?}");
        assert_eq!(away_at_once(&others), 2, "{others:?}");
        let canary = u64::from(rig.desired().limits.canary_seconds) * 1000;
        for group in [agents, edges] {
            let (_, _, first_well) = group[0];
            assert!(group[1..].iter().all(|(_, from, _)| from.since(first_well) >= canary), "{group:?}");
        }
        let (_, heard) = rig.apply().await.expect("rendered");
        assert_eq!(heard.started(), Vec::<String>::new());
    });
}

#[test]
fn a_machine_that_does_not_come_up_keeps_the_others_from_being_replaced() {
    on_sim(async {
        let faults = |never: &[&str]| Settings {
            faults: Faults {
                never_boots: never.iter().map(|node| name(node)).collect(),
                ..Faults::default()
            },
            ..busy()
        };
        let mut rig = Rig::new(cluster(4, 2), faults(&[]));
        rig.apply().await.expect("rendered");
        rig.settle(faults(&["agents-1"]));
        replace(&rig, (1..=4).map(|n| name(&format!("agents-{n}"))));
        rig.world.record();
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        let off: Vec<NodeName> = absences(&rig, 0).into_iter().map(|(node, ..)| node).collect();
        assert_eq!(off, [name("agents-1")]);
        let waits =
            outcome.plan.blocked.iter().find(|wait| wait.subject.to_string() == "replacement of agents-2");
        assert!(waits.is_some_and(|wait| wait.by_debt), "{:#?}", outcome.plan.blocked);
        // Mended, the next run goes on with the rest.
        rig.settle(faults(&[]));
        replace(&rig, [name("agents-1")]);
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_whole(&rig);
    });
}

#[test]
fn masters_that_are_replaced_lose_no_majority_wherever_the_installer_stops() {
    for after in (0..120_000).step_by(8_000) {
        on_sim(async {
            let rig = Rig::new(small(1), Settings::default());
            rig.apply().await.expect("rendered");
            let made = rig.world.audit().made;
            replace(&rig, [1, 2, 3].map(|n| name(&format!("masters-{n}"))));
            rig.world.record();
            rig.apply_stopped_after(after).await;
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{after} {:#?}", outcome.plan);
            assert_whole(&rig);
            assert_eq!(rig.world.audit().made, made + 3, "{after}");
            assert_eq!(away_at_once(&absences(&rig, 0)), 1, "{after}");
        });
    }
}

/// A sketch of which these are to be replaced.
fn to_replace(cluster: &Cluster, nodes: &[&str]) -> Sketch {
    let mut sketch = Sketch::whole(cluster);
    sketch.desired.state.mark_for_replacement(nodes.iter().map(|node| name(node)));
    sketch
}

#[test]
fn a_master_goes_when_it_is_expelled_and_is_not_let_in_again_before_it_is_another() {
    let mut sketch = to_replace(&small(1), &["masters-2"]);
    let waits = sketch.gate("remove here/machine/masters-2");
    assert_eq!(waits, Some(Gate::Turn), "{:#?}", sketch.plan().blocked);
    assert!(sketch.steps().iter().all(|step| !step.contains("machine/masters-2")), "{:?}", sketch.steps());
    sketch.desired.state.edit_members(|members| {
        for charter in members.values_mut() {
            charter.seats.remove(&name("masters-2"));
        }
    });
    let plan = sketch.plan();
    let steps: Vec<String> = plan.steps.iter().map(|step| step.id.to_string()).collect();
    assert!(
        steps.iter().any(|id| id == "cordon masters-2" || id == "remove here/machine/masters-2"),
        "{steps:?}"
    );
    assert!(!steps.iter().any(|step| step.starts_with("members of")), "it is let in again: {steps:?}");
    assert!(!steps.iter().any(|step| step.starts_with("publish masters-2")), "{steps:?}");
}

#[test]
fn the_only_master_is_not_replaced() {
    let mut one = small(1);
    one.blueprint.groups.get_mut("masters").expect("a group").count = 1;
    let sketch = to_replace(&one, &["masters-1"]);
    let pinned = BTreeSet::from([name("masters-1")]);
    let refused = masters_to_pin(&pinned, &sketch.desired, &sketch.observed);
    assert_eq!(refused, Err(OtherMasters::Alone { node: name("masters-1") }));
    let three = to_replace(&small(1), &["masters-1"]);
    let pinned = (1..=3).map(|n| name(&format!("masters-{n}"))).collect();
    assert_eq!(masters_to_pin(&pinned, &three.desired, &three.observed), Ok(pinned.clone()));
    // Where it is only to be written down who the members are, it stays until then.
    let mut unknown = three.clone();
    unknown.desired.state.edit_members(std::collections::BTreeMap::clear);
    assert_eq!(masters_to_pin(&pinned, &unknown.desired, &unknown.observed), Ok(pinned.clone()));
    assert_eq!(unknown.gate("replacement of masters-1"), Some(Gate::Turn));
    assert!(!unknown.steps().iter().any(|step| step.contains("machine/masters-1")), "{:?}", unknown.steps());
}

#[test]
fn where_members_cannot_be_changed_no_master_is_replaced() {
    let mut fixed = small(1);
    fixed.stack.components.values_mut().for_each(|component| component.members = None);
    let sketch = to_replace(&fixed, &["masters-1"]);
    let pinned = (1..=3).map(|n| name(&format!("masters-{n}"))).collect();
    let refused = masters_to_pin(&pinned, &sketch.desired, &sketch.observed);
    assert_eq!(refused, Err(OtherMasters::Alone { node: name("masters-1") }));
    let plan = sketch.plan();
    let debt = plan.debt.iter().find(|debt| debt.subject.to_string() == "replacement of masters-1");
    assert_eq!(debt.map(|debt| debt.area), Some(Area::Safety), "{:#?}", plan.debt);
    assert!(!sketch.steps().iter().any(|step| step.contains("machine/masters-1")), "{:?}", sketch.steps());
}

/// Whose membership the plan changes.
fn expelled(sketch: &Sketch) -> Option<String> {
    sketch.plan().steps.into_iter().find_map(|step| match step.action {
        Action::Charter { charter, .. } => charter.change.map(|change| change.node.to_string()),
        _ => None,
    })
}

#[test]
fn a_master_that_is_seen_nowhere_is_not_taken_for_dead_while_any_site_is_hidden() {
    let mut sketch = Sketch::whole(&small(1));
    sketch.observed.resources.remove(&machine("masters-3"));
    sketch.observed.nodes.remove(&name("masters-3"));
    sketch.observed.blind.push(Blind { site: elsewhere(), kind: None, reason: "asleep".to_owned() });
    assert_eq!(expelled(&sketch), None);
    sketch.observed.blind.clear();
    assert_eq!(expelled(&sketch), Some("masters-3".to_owned()), "{:#?}", sketch.plan().blocked);
}

#[test]
fn of_masters_that_go_one_that_is_not_well_goes_first() {
    let nodes = ["masters-1", "masters-2", "masters-3"];
    let mut sketch = to_replace(&small(1), &nodes);
    let checked = |sketch: &mut Sketch| {
        for node in nodes {
            sketch.says(node, |status| {
                let at = status.at;
                let checks = status.components.values_mut().flat_map(|c| c.checks.values_mut());
                checks.for_each(|check| check.at = at.plus(1));
            });
        }
    };
    checked(&mut sketch);
    assert_eq!(expelled(&sketch), Some("masters-3".to_owned()), "{:#?}", sketch.plan().blocked);
    sketch.phase("masters-1", "store", Phase::Failing);
    sketch.phase("masters-1", "pool", Phase::Failing);
    assert_eq!(expelled(&sketch), Some("masters-1".to_owned()), "{:#?}", sketch.plan().blocked);
}

#[test]
fn an_expulsion_counts_as_one_master_away() {
    let proof = |cluster: &Cluster| {
        let sketch = to_replace(cluster, &["masters-1"]);
        let mut rounds = forecast(&sketch.desired, &sketch.observed, sketch.now).expect("rendered");
        assert_eq!(rounds.progress, Progress::Converged, "{:#?}", rounds.rounds.last());
        // Of the first expulsion alone, whatever else changes with it.
        let expels = |step: &Step| step.reason.to_string().contains("is asked to expel");
        rounds.rounds.retain(|round| round.steps.iter().any(expels));
        rounds.rounds.truncate(1);
        rounds.rounds[0].steps.retain(expels);
        prove(&sketch.desired, &sketch.observed, &rounds, &[], sketch.now)
    };
    let few = proof(&small(1));
    assert!(few.holds() && few.notices.iter().any(|notice| notice.rule == Rule::OneMoreFailure), "{few:#?}");
    let mut five = small(1);
    five.blueprint.groups.get_mut("masters").expect("a group").count = 5;
    let five = proof(&five);
    assert!(
        five.holds() && !five.notices.iter().any(|notice| notice.rule == Rule::OneMoreFailure),
        "{five:#?}"
    );
}

fn elsewhere() -> SiteName {
    "there".parse().expect("a name")
}

/// The cluster with one of its groups in another site.
fn moved(mut cluster: Cluster, group: &str) -> Cluster {
    let site = cluster.blueprint.sites[SITE].clone();
    cluster.blueprint.sites.insert(elsewhere(), site);
    cluster.blueprint.groups.get_mut(group).expect("a group").site = elsewhere();
    cluster
}

#[test]
fn a_group_that_moves_to_another_site_leaves_the_former_a_few_at_a_time() {
    for (group, nodes) in [("agents", 4), ("masters", 3)] {
        let mut sketch = Sketch::whole(&cluster(4, 2));
        let lock = |sketch: &Sketch, cluster: &Cluster| {
            let mut lock = cluster.lock.clone();
            lock.state.copy_membership(&sketch.desired.state);
            lock
        };
        let cluster = moved(cluster(4, 2), group);
        sketch.desired = cluster.desired_with(&lock(&sketch, &cluster));
        let first = format!("{group}-1");
        assert!(
            !sketch.steps().iter().any(|step| step.starts_with("ensure there/machine")),
            "{:?}",
            sketch.steps()
        );
        let rounds = forecast(&sketch.desired, &sketch.observed, sketch.now).expect("rendered");
        assert_eq!(rounds.progress, Progress::Converged, "{group}: {:#?}", rounds.rounds.last());
        let proof = prove(&sketch.desired, &sketch.observed, &rounds, &[], sketch.now);
        assert!(proof.holds(), "{group}: {:#?}", proof.breaches);
        let steps: Vec<Vec<String>> = rounds
            .rounds
            .iter()
            .map(|round| round.steps.iter().map(|step| step.id.to_string()).collect())
            .collect();
        let at = |id: &str| steps.iter().position(|round| round.iter().any(|step| step == id));
        for n in 1..=nodes {
            let (gone, made) =
                (format!("remove here/machine/{group}-{n}"), format!("ensure there/machine/{group}-{n}"));
            assert!(at(&gone).expect("removed") < at(&made).expect("made"), "{group}-{n}: {steps:#?}");
        }
        let most =
            steps.iter().map(|round| round.iter().filter(|id| id.starts_with("remove here/m")).count()).max();
        assert!(most <= Some(2), "{steps:#?}");
        // What is there already is not seen off for the one that it was.
        let mut both = sketch.clone();
        let mut seen = both.observed.resources[&machine(&first)].clone();
        seen.path.site = elsewhere();
        both.observed.saw(seen);
        let steps = both.steps();
        assert!(!steps.iter().any(|step| step.contains(&format!("cordon {first}"))), "{steps:?}");
    }
}

#[test]
fn groups_move_to_another_site_in_one_apply_while_others_of_them_serve() {
    on_sim(async {
        let mut rig = Rig::new(cluster(4, 2), busy());
        rig.apply().await.expect("rendered");
        rig.world.record();
        rig.cluster = moved(moved(cluster(4, 2), "agents"), "edges");
        let (mut engine, _, _canceller) = rig.engine();
        let there = Sim::with(&rig.world, elsewhere(), busy()).expect("a world without a file");
        engine.sites.0.insert(elsewhere(), std::sync::Arc::new(there));
        let outcome = engine.converge(rig.desired()).await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_whole(&rig);
        let agents = ["agents-1", "agents-2", "agents-3", "agents-4"];
        assert_eq!(fewest_serving(&rig, Role::Agent, (&agents, &agents)), 3);
        let edges = ["edges-1", "edges-2", "edges-3"];
        assert_eq!(fewest_serving(&rig, Role::PublicAgent, (&edges, &edges)), 2);
    });
}

/// Declares other roles for groups, and writes down what follows for their machines, as an apply does that begins.
fn turn(rig: &mut Rig, observed: &Observed, roles: [(&str, Role); 2]) {
    let none = BTreeMap::new();
    let before = machines(&rig.cluster.blueprint, &none);
    rig.project.apply(StateChange::SetAppliedMachines(before));
    for (group, role) in roles {
        rig.cluster.blueprint.groups.get_mut(group).expect("a group").role = role;
    }
    let remade = Remade::of(&rig.project.lock(), machines(&rig.cluster.blueprint, &none), &none);
    let desired = rig.desired();
    rig.project.change(|lock| remade.take_in(&mut lock.state, &desired, observed));
}

const TURNED: [(&str, Role); 2] = [("agents", Role::PublicAgent), ("edges", Role::Agent)];

#[test]
fn agents_get_other_machines_for_another_role_and_somebody_serves_in_each_meanwhile() {
    for (count, public) in [(3, 2), (1, 1)] {
        on_sim(async {
            let mut rig = Rig::new(small(count).group("edges", Role::PublicAgent, count), busy());
            let (outcome, _) = rig.apply().await.expect("rendered");
            let made = rig.world.audit().made;
            rig.world.record();
            turn(&mut rig, &outcome.observed, TURNED);
            let rounds = forecast(&rig.desired(), &outcome.observed, rig.world.now()).expect("rendered");
            assert_eq!(rounds.progress, Progress::Converged, "{:#?}", rounds.rounds.last());
            let proof = prove(&rig.desired(), &outcome.observed, &rounds, &[], rig.world.now());
            assert!(proof.holds(), "{:#?}", proof.breaches);
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_whole(&rig);
            assert_eq!(rig.world.audit().made - made, u64::from(count) * 2, "each was made anew once");
            let lock = rig.project.lock();
            assert!(
                lock.state.replaced_nodes().is_empty() && lock.state.previous_roles().next().is_none(),
                "{lock:#?}"
            );
            let (agents, edges) = (["agents-1", "agents-2", "agents-3"], ["edges-1", "edges-2", "edges-3"]);
            let (agents, edges) = (&agents[..count as usize], &edges[..count as usize]);
            assert!(fewest_serving(&rig, Role::PublicAgent, (edges, agents)) >= public);
            // The only private agent makes place for the public one.
            assert!(fewest_serving(&rig, Role::Agent, (agents, edges)) >= usize::from(count > 1));
            keep_their_role(&rig, agents);
        });
    }
}

/// Nobody was told to carry what only another role carries before its next machine was there.
fn keep_their_role(rig: &Rig, nodes: &[&str]) {
    for node in nodes {
        let its = rig.world.happenings().into_iter().filter(|happening| happening.node.as_str() == *node);
        let before = its.take_while(|happening| happening.what != Happened::Off);
        let told = before.filter_map(|happening| match happening.what {
            Happened::Published(_, components) => Some(components),
            _ => None,
        });
        assert!(told.flatten().all(|component| component.as_str() != "edge"), "{node}");
    }
}

#[test]
fn a_change_of_roles_that_is_stopped_at_any_moment_is_finished_or_taken_back() {
    for after in (0..60_000).step_by(4_000) {
        on_sim(async {
            let mut rig = Rig::new(small(1), busy());
            let (outcome, _) = rig.apply().await.expect("rendered");
            let made = rig.world.audit().made;
            turn(&mut rig, &outcome.observed, TURNED);
            rig.apply_stopped_after(after).await;
            let back = after % 8_000 == 0;
            if back {
                let (engine, ..) = rig.engine();
                let observed = engine.observe(&rig.desired()).await;
                turn(&mut rig, &observed, [("agents", Role::Agent), ("edges", Role::PublicAgent)]);
            }
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{after} {:#?}", outcome.plan);
            assert_whole(&rig);
            let made = rig.world.audit().made - made;
            assert!(if back { made <= 4 } else { made == 2 }, "{after}: {made}");
        });
    }
}

#[test]
fn no_machine_is_made_elsewhere_while_the_former_may_only_be_hidden() {
    let mut sketch = Sketch::whole(&cluster(2, 1));
    sketch.desired = moved(cluster(2, 1), "agents").desired_with(&{
        let mut lock = cluster(2, 1).lock;
        lock.state.copy_membership(&sketch.desired.state);
        lock
    });
    let network: ResourcePath = "here/network/nodes".parse().expect("a path");
    let mut seen = sketch.observed.resources[&network].clone();
    seen.path.site = elsewhere();
    sketch.observed.saw(seen);
    sketch.observed.resources.retain(|path, _| path.name != "agents-1");
    sketch.observed.blind.push(Blind {
        site: SITE.parse().expect("a name"),
        kind: None,
        reason: "asleep".to_owned(),
    });
    assert!(
        !sketch.steps().iter().any(|step| step == "ensure there/machine/agents-1"),
        "{:?}",
        sketch.steps()
    );
    assert_eq!(
        sketch.gate("there/machine/agents-1"),
        Some(Gate::Site { site: SITE.parse().expect("a name") })
    );
    assert!(sketch.plan().blocked.iter().all(|wait| wait.gate != Gate::Site { site: elsewhere() }));
    // However long it was silent.
    let silence = u64::from(sketch.desired.limits.silence_seconds) * 1000;
    sketch.now = sketch.now.plus(silence + 1_000);
    assert!(
        !sketch.steps().iter().any(|step| step == "ensure there/machine/agents-1"),
        "{:?}",
        sketch.steps()
    );
    sketch.observed.blind.clear();
    assert!(
        sketch.steps().iter().any(|step| step == "ensure there/machine/agents-1"),
        "{:?}",
        sketch.steps()
    );
}

#[test]
fn what_is_written_down_of_machines_is_held_against_what_is_seen() {
    let cluster = small(3);
    let mut sketch = Sketch::whole(&cluster);
    let fixed = [Property::Cpus].into();
    let abilities = [(SITE.parse().expect("a name"), Abilities { fixed, ..Abilities::default() })].into();
    let group: GroupName = "agents".parse().expect("a name");
    let (wanted, mut other) =
        (machines(&cluster.blueprint, &abilities), machines(&cluster.blueprint, &abilities));
    other.get_mut(&group).expect("agents").cpus += 2;
    // Somebody has wanted other machines, one was made so, and now it is as it was before.
    sketch.observed.resources.get_mut(&machine("agents-2")).expect("there").spec = Some(Digest::of(b"other"));
    let mut begun = cluster.lock.clone();
    begun.state.apply(StateChange::SetAppliedMachines(other));
    begun.state.mark_for_replacement([name("agents-1")]);
    let remade = Remade::of(&begun, wanted.clone(), &abilities);
    let mut lock = begun.clone();
    remade.take_in(&mut lock.state, &sketch.desired, &sketch.observed);
    assert_eq!(
        (lock.state.replaced_nodes(), lock.state.applied_machines()),
        ([&name("agents-2")].into(), &wanted)
    );
    assert_eq!(
        remade.changes(&lock.state)[0].nodes,
        [name("agents-2")].into(),
        "who is as wanted is not told of"
    );
    // Who was named goes whatever its machine was made as; who was not stays, and nothing of it is left.
    let mut named = begun.state.clone();
    named.apply(StateChange::BeginReplacement(name("agents-1")));
    named.request_replacement(&name("agents-3"));
    let nodes = [name("agents-1"), name("agents-2"), name("agents-3")];
    replace_others(&mut named, &sketch.desired, &sketch.observed, &nodes);
    let pending = |requested| NodeLifecycle::ReplacementPending {
        requested,
        previous_role: None,
        decommissioned_at: None,
    };
    let cancelled = NodeLifecycle::Decommissioning { since: sketch.observed.taken_at };
    assert_eq!(
        *named.lifecycles(),
        nodes.into_iter().zip([cancelled, pending(false), pending(true)]).collect()
    );
    // Of machines of which nothing was written down, nothing is before they are as wanted.
    let unknown = Remade::of(&cluster.lock, wanted.clone(), &abilities);
    let mut lock = cluster.lock.clone();
    unknown.take_in(&mut lock.state, &sketch.desired, &sketch.observed);
    assert!(
        !lock.state.applied_machines().contains_key(&group)
            && lock.state.applied_machines().len() == wanted.len() - 1
    );
    assert!(lock.state.replaced_nodes().is_empty());
    // What cannot be seen is found out later.
    let mut lock = begun.clone();
    sketch.observed.blind.push(Blind {
        site: SITE.parse().expect("a name"),
        kind: None,
        reason: "asleep".to_owned(),
    });
    sketch.observed.resources.clear();
    remade.take_in(&mut lock.state, &sketch.desired, &sketch.observed);
    assert_eq!(lock, begun);
}

#[test]
fn what_a_machine_that_moves_uses_stays_until_it_is_gone() {
    let before = cluster(2, 1).cloud();
    let mut sketch = Sketch::whole(&before);
    let after = moved(before.clone(), "agents");
    let mut lock = after.lock.clone();
    lock.state.copy_membership(&sketch.desired.state);
    sketch.desired = after.desired_with(&lock);
    let is_volume = |path: &ResourcePath| path.kind == ResourceKind::Volume && path.site.as_str() == SITE;
    assert!(sketch.observed.resources.keys().any(is_volume));
    let rounds = forecast(&sketch.desired, &sketch.observed, sketch.now).expect("rendered").rounds;
    let at = |id: &str| {
        rounds.iter().position(|round| round.steps.iter().any(|step| step.id.to_string().starts_with(id)))
    };
    let machines = (1..=2).map(|n| at(&format!("remove here/machine/agents-{n}")).expect("it goes"));
    assert!(at("remove here/volume") > machines.max(), "{rounds:#?}");
}

#[test]
fn the_last_public_agent_that_serves_is_not_replaced_while_another_is_away() {
    let two = small(1).group("edges", Role::PublicAgent, 2).limits(|limits| limits.public_minimum = Some(0));
    let mut sketch = to_replace(&two, &["edges-2"]);
    let stays = sketch.observed.nodes.get_mut(&name("edges-1")).expect("known");
    stays.well.as_mut().expect("it is well").since = Timestamp(0);
    assert!(sketch.steps().contains(&"cordon edges-2".to_owned()), "{:?}", sketch.steps());
    let seen = sketch.observed.resources.get_mut(&machine("edges-1")).expect("there");
    seen.machine.as_mut().expect("a machine").power = PowerState::Paused;
    assert!(!sketch.steps().contains(&"cordon edges-2".to_owned()), "{:?}", sketch.steps());
    assert!(sketch.waits("replacement of edges-2").contains("1 public agents to serve"));
}

#[test]
fn groups_of_one_node_get_other_machines_too() {
    for cluster in [small(1), small(2), small(1).cloud(), small(2).cloud()] {
        on_sim(async {
            let rig = Rig::new(cluster.clone(), Settings::default());
            rig.apply().await.expect("rendered").0.progress.expect("ended");
            replace(&rig, rig.desired().nodes.keys().cloned().collect::<Vec<_>>());
            let ended = tokio::time::timeout(std::time::Duration::from_hours(2), rig.apply()).await;
            let (outcome, _) = ended.expect("it ends").expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert!(rig.project.lock().state.replaced_nodes().is_empty());
        });
    }
}
