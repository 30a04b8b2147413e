//! Groups of few nodes: the last one that serves is changed once another of them serves, which may have to be made first.

use castrum_config::blueprint::Limits;
use castrum_model::names::{Digest, ResourceKind, Role};
use castrum_model::resource::Blind;
use castrum_model::status::Phase;
use castrum_planner::forecast::forecast;
use castrum_planner::plan::{Plan, Progress};
use castrum_planner::safety::prove;
use castrum_tests::cluster::{Cluster, site};
use castrum_tests::fixture::{Sketch, machine, name};
use castrum_tests::state::{DesiredFixture as _, StateFixture as _};
use serde_json::json;

fn camp(agents: u32, edges: u32) -> Cluster {
    Cluster::new(castrum_tests::stack::stack())
        .group("masters", Role::Master, 1)
        .group("agents", Role::Agent, agents)
        .group("edges", Role::PublicAgent, edges)
}

fn wanted(sketch: &mut Sketch, cluster: &Cluster) {
    sketch.desired = cluster.desired().with_bootstrap_nodes(sketch.desired.state.bootstrap_nodes());
}

/// Everything is changed in the end, and at no moment the plan takes down what it could keep.
#[track_caller]
fn assert_is_changed(sketch: &Sketch) {
    let foreseen = forecast(&sketch.desired, &sketch.observed, sketch.now).expect("rendered");
    let proof = prove(&sketch.desired, &sketch.observed, &foreseen, &[], sketch.now);
    assert!(proof.holds(), "{:#?}", proof.breaches);
    assert_eq!(foreseen.progress, Progress::Converged, "{:#?}", foreseen.rounds.last());
}

/// Of two private agents both.
fn behind() -> Sketch {
    changed_but(&camp(2, 1), ["agents-1", "agents-2"])
}

/// A cluster in which these two are to be changed as all others were already.
fn changed_but(cluster: &Cluster, behind: [&str; 2]) -> Sketch {
    let mut sketch = Sketch::whole(cluster);
    let before = Digest::of(b"before");
    for node in behind {
        sketch.says(node, |status| {
            status.components.get_mut("runtime").expect("it runs").applied = before.clone();
            status.content = Some(before.clone());
        });
        let published = sketch.observed.nodes.get_mut(&name(node)).and_then(|seen| seen.published.as_mut());
        published.expect("it was given one").content = before.clone();
    }
    sketch
}

/// Its machine is gone, and nobody has heard of it since.
fn lose(sketch: &mut Sketch, node: &str) {
    sketch.observed.gone(&machine(node));
    sketch.observed.nodes.get_mut(&name(node)).expect("it was known").heard = None;
}

#[test]
fn a_lost_machine_is_made_anew_before_the_other_one_is_changed() {
    let mut sketch = behind();
    assert_is_changed(&sketch);
    lose(&mut sketch, "agents-1");
    assert_is_changed(&sketch);
}

#[test]
fn the_other_one_is_changed_once_the_next_machine_of_a_replaced_node_serves() {
    let mut sketch = behind();
    sketch.desired.state.mark_for_replacement([name("agents-1")]);
    assert_is_changed(&sketch);
    lose(&mut sketch, "agents-1");
    assert_is_changed(&sketch);
}

#[test]
fn a_group_grows_before_the_only_node_that_it_had_is_changed() {
    let mut public = Sketch::whole(&camp(1, 1));
    wanted(&mut public, &camp(1, 2).set("edge", "page", json!("other")));
    assert_is_changed(&public);
    let mut private = Sketch::whole(&camp(1, 1));
    wanted(&mut private, &camp(2, 1).set("runtime", "level", json!(2)));
    assert_is_changed(&private);
}

#[test]
fn machines_that_their_place_does_not_show_are_counted_on_while_they_are_heard() {
    let mut sketch = Sketch::whole(&camp(1, 3));
    wanted(&mut sketch, &camp(1, 3).set("edge", "page", json!("other")));
    let mut foreseen = forecast(&sketch.desired, &sketch.observed, sketch.now).expect("rendered");
    let kind = Some(ResourceKind::Machine);
    sketch.observed.blind = vec![Blind { site: site(), kind, reason: "no answer".to_owned() }];
    sketch.observed.resources.retain(|path, _| path.kind != ResourceKind::Machine);
    let breaches =
        |foreseen: &_| prove(&sketch.desired, &sketch.observed, foreseen, &[], sketch.now).breaches.len();
    assert_eq!(breaches(&foreseen), 0);
    // All at once, as nobody would plan it.
    let steps = foreseen.rounds.drain(..).flat_map(|round| round.steps).collect();
    foreseen.rounds = vec![Plan { steps, ..Plan::default() }];
    assert_ne!(breaches(&foreseen), 0);
}

#[test]
fn nobody_is_changed_while_the_one_that_is_being_given_its_change_may_still_fail() {
    let limits = |limits: &mut Limits| (limits.agents_at_once, limits.canary_seconds) = (2, 0);
    let mut sketch = changed_but(&camp(3, 1).limits(limits), ["agents-2", "agents-3"]);
    assert_eq!(sketch.steps().len(), 1, "{:?}", sketch.steps());
    sketch.observed.giving.insert(name("agents-3"));
    assert_eq!(sketch.waits("change of agents-2"), "2 of agents to serve beside it");
}

#[test]
fn nobody_leaves_for_another_machine_while_the_one_that_is_awaited_may_still_fail() {
    let limits = |limits: &mut Limits| (limits.agents_at_once, limits.canary_seconds) = (2, 0);
    let mut sketch = Sketch::whole(&camp(3, 1).limits(limits));
    // Two have their next machine, which serves on the first of them.
    sketch.desired.state.mark_for_replacement([name("agents-3")]);
    for newer in ["agents-1", "agents-2"] {
        let seen = sketch.observed.resources.get_mut(&machine(newer)).expect("it is there");
        seen.machine.as_mut().expect("a machine").created_at = sketch.now;
    }
    let whole = sketch.clone();
    sketch.phase("agents-2", "runtime", Phase::Failing);
    assert_eq!(sketch.waits("replacement of agents-3"), "2 of agents to serve beside it");
    assert_eq!(whole.waits("replacement of agents-3"), "");
}
