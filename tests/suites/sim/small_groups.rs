//! Small groups: the last serving node is changed only once another node serves, which may have to be created
//! first.

use castrum_config::blueprint::Limits;
use castrum_model::names::{Digest, ResourceKind, Role};
use castrum_model::resource::UnobservedSite;
use castrum_model::status::Phase;
use castrum_planner::forecast::forecast;
use castrum_planner::plan::{Plan, Progress};
use castrum_planner::safety::check_disruption;
use castrum_tests::cluster::{Cluster, site};
use castrum_tests::fixture::{PlanFixture, machine, name};
use castrum_tests::state::StateFixture as _;
use serde_json::json;

fn test_cluster(agents: u32, edges: u32) -> Cluster {
    Cluster::new(castrum_tests::stack::stack())
        .group("masters", Role::Master, 1)
        .group("agents", Role::Agent, agents)
        .group("edges", Role::PublicAgent, edges)
}

fn set_desired(fixture: &mut PlanFixture, cluster: &Cluster) {
    fixture.desired = cluster.desired();
}

/// Asserts that the preview converges without avoidable disruption.
#[track_caller]
fn assert_converges_safely(fixture: &PlanFixture) {
    let preview = forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render");
    let report = check_disruption(&fixture.desired, &fixture.observed, &preview, &[], fixture.now);
    assert!(report.is_safe(), "{:#?}", report.violations);
    assert_eq!(preview.progress, Progress::Converged, "{:#?}", preview.rounds.last());
}

/// A cluster in which both private agents still need a change.
fn both_agents_outdated() -> PlanFixture {
    with_outdated_nodes(&test_cluster(2, 1), ["agents-1", "agents-2"])
}

/// A cluster in which only the two `outdated` nodes still need a change.
fn with_outdated_nodes(cluster: &Cluster, outdated: [&str; 2]) -> PlanFixture {
    let mut fixture = PlanFixture::converged(cluster);
    let before = Digest::of(b"before");
    for node in outdated {
        fixture.edit_status(node, |status| {
            status.components.get_mut("runtime").expect("the runtime is installed").applied = before.clone();
            status.content = Some(before.clone());
        });
        let published = fixture
            .observed
            .nodes
            .get_mut(&name(node))
            .and_then(|observed_node| observed_node.published.as_mut());
        published.expect("the node has a manifest").content = before.clone();
    }
    fixture
}

/// Deletes the machine of a node and clears its heartbeat.
fn lose(fixture: &mut PlanFixture, node: &str) {
    fixture.observed.record_deletion(&machine(node));
    fixture.observed.nodes.get_mut(&name(node)).expect("the node is observed").heartbeat = None;
}

#[test]
fn lost_machine_is_recreated_before_its_peer_is_changed() {
    let mut fixture = both_agents_outdated();
    assert_converges_safely(&fixture);
    lose(&mut fixture, "agents-1");
    assert_converges_safely(&fixture);
}

#[test]
fn peer_of_a_replaced_node_is_changed_once_the_replacement_serves() {
    let mut fixture = both_agents_outdated();
    fixture.desired.state.mark_for_replacement([name("agents-1")]);
    assert_converges_safely(&fixture);
    lose(&mut fixture, "agents-1");
    assert_converges_safely(&fixture);
}

#[test]
fn single_node_group_is_scaled_up_before_its_existing_node_is_changed() {
    let mut public = PlanFixture::converged(&test_cluster(1, 1));
    set_desired(&mut public, &test_cluster(1, 2).set("edge", "page", json!("other")));
    assert_converges_safely(&public);
    let mut private = PlanFixture::converged(&test_cluster(1, 1));
    set_desired(&mut private, &test_cluster(2, 1).set("runtime", "level", json!(2)));
    assert_converges_safely(&private);
}

#[test]
fn unobserved_machines_count_as_serving_while_they_send_heartbeats() {
    let mut fixture = PlanFixture::converged(&test_cluster(1, 3));
    set_desired(&mut fixture, &test_cluster(1, 3).set("edge", "page", json!("other")));
    let mut preview = forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render");
    let kind = Some(ResourceKind::Machine);
    fixture.observed.unobserved =
        vec![UnobservedSite { site: site(), kind, reason: "no response".to_owned() }];
    fixture.observed.resources.retain(|path, _| path.kind != ResourceKind::Machine);
    let violations = |preview: &_| {
        check_disruption(&fixture.desired, &fixture.observed, preview, &[], fixture.now).violations.len()
    };
    assert_eq!(violations(&preview), 0);
    // Merge all rounds into one, which the planner would never do.
    let steps = preview.rounds.drain(..).flat_map(|round| round.steps).collect();
    preview.rounds = vec![Plan { steps, ..Plan::default() }];
    assert_ne!(violations(&preview), 0);
}

#[test]
fn node_with_a_manifest_in_flight_counts_as_down() {
    let limits = |limits: &mut Limits| (limits.max_unavailable, limits.min_ready_seconds) = (2, 0);
    let mut fixture = with_outdated_nodes(&test_cluster(3, 1).limits(limits), ["agents-2", "agents-3"]);
    assert_eq!(fixture.steps().len(), 1, "{:?}", fixture.steps());
    fixture.observed.publishing.insert(name("agents-3"));
    assert_eq!(fixture.waits_for("change of agents-2"), "2 other nodes of agents to be available");
}

#[test]
fn node_whose_cordon_is_running_stays_the_canary() {
    let mut fixture = PlanFixture::converged(&test_cluster(6, 1).limits(|limits| limits.max_unavailable = 2));
    fixture.desired.state.mark_for_replacement((1..=6).map(|number| name(&format!("agents-{number}"))));
    // Otherwise a healthy node would go first.
    fixture.set_phase("agents-1", "runtime", Phase::Starting);
    fixture.observed.cordoning.insert(name("agents-1"));
    assert_eq!(fixture.steps(), ["cordon agents-1"]);
}

#[test]
fn replacement_waits_while_an_earlier_replacement_is_unhealthy() {
    let limits = |limits: &mut Limits| (limits.max_unavailable, limits.min_ready_seconds) = (2, 0);
    let mut fixture = PlanFixture::converged(&test_cluster(3, 1).limits(limits));
    // Two nodes already have their new machines, and only the first one will serve.
    fixture.desired.state.mark_for_replacement([name("agents-3")]);
    for newer in ["agents-1", "agents-2"] {
        let observed_resource =
            fixture.observed.resources.get_mut(&machine(newer)).expect("the machine exists");
        observed_resource.machine.as_mut().expect("a machine").created_at = fixture.now;
    }
    let converged = fixture.clone();
    fixture.set_phase("agents-2", "runtime", Phase::Failing);
    assert_eq!(fixture.waits_for("replacement of agents-3"), "2 other nodes of agents to be available");
    assert_eq!(converged.waits_for("replacement of agents-3"), "");
}
