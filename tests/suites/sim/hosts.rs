//! Inventory hosts: their node names, the provider's warnings, and installations that take many minutes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::names::Timestamp;
use castrum_model::resource::{InventoryHost, ListedHost, MachineWarnings, ResourceSpec};
use castrum_planner::desired::resolve;
use castrum_planner::forecast::forecast;
use castrum_planner::observed::{FailedAttempt, Observed};
use castrum_planner::plan::{Progress, StepId};
use castrum_planner::record::{ClusterRecord, inventory};
use castrum_provider_sim::{Range, Settings};
use castrum_tests::cluster::{Cluster, site, small};
use castrum_tests::fixture::{PlanFixture, machine, name, rounds};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::state::StateFixture as _;

const MINUTE_MS: u64 = 60_000;

fn with_hosts(mut cluster: Cluster, group: &str, names: &[&str]) -> Cluster {
    let host = |name: &&str| {
        let settings = [("bmc".to_owned(), name.to_lowercase().into())].into();
        ListedHost::Inventory(InventoryHost { name: (*name).to_owned(), settings })
    };
    let group = cluster.blueprint.groups.get_mut(group).expect("a group");
    group.machines = names.iter().map(host).collect();
    group.count = u32::try_from(names.len()).expect("the count fits in u32");
    cluster
}

fn agents_on(names: &[&str]) -> Cluster {
    with_hosts(small(0), "agents", names)
}

/// A converged cluster, and its lock file after a round trip through text.
fn converged(cluster: &Cluster) -> (PlanFixture, ClusterRecord) {
    let fixture = PlanFixture::converged(cluster);
    let mut record = cluster.record.clone();
    record.state.copy_membership(&fixture.desired.state);
    record.pins.pin_sites(&cluster.blueprint, &fixture.observed);
    (fixture, ClusterRecord::from_text(&record.to_text()).expect("the lock file parses"))
}

fn host_names(cluster: &Cluster, record: &ClusterRecord) -> Vec<String> {
    let hosts = inventory(&cluster.blueprint, &record.pins.sites, &site());
    hosts.into_iter().map(|(node, host)| format!("{node} {}", host.name)).collect()
}

#[test]
fn inventory_host_boots_with_user_data_and_is_not_an_ssh_host() {
    let desired = agents_on(&["x"]).desired();
    let ResourceSpec::Machine(spec) = &desired.resources[&machine("agents-1")] else { panic!("a machine") };
    assert_eq!((spec.host.as_ref().map(|host| host.name.as_str()), &spec.existing), (Some("x"), &None));
    assert!(!desired.nodes["agents-1"].is_enrolled_over_ssh());
}

#[test]
fn inventory_host_keeps_its_node_name_and_stays_pinned_until_it_is_released() {
    let (mut fixture, mut record) = converged(&agents_on(&["x", "y", "z"]));
    fixture.desired = agents_on(&["z", "x", "y"]).desired_with(&record);
    assert_eq!(fixture.steps(), Vec::<String>::new());
    assert_eq!(host_names(&agents_on(&["z", "Y", "x"]), &record), ["agents-1 x", "agents-2 Y", "agents-3 z"]);

    let next = agents_on(&["w", "y", "z"]);
    record.pins.pin_sites(&next.blueprint, &fixture.observed);
    assert!(!record.pins.forget_unused(&next.blueprint, &fixture.observed, &BTreeSet::new()));
    assert_eq!(host_names(&next, &record), ["agents-1 x", "agents-2 y", "agents-3 z", "agents-4 w"]);
    fixture.observed.record_deletion(&machine("agents-1"));
    assert!(record.pins.forget_unused(&next.blueprint, &fixture.observed, &BTreeSet::new()));
    assert_eq!(host_names(&next, &record), ["agents-2 y", "agents-3 z", "agents-4 w"]);
}

#[test]
fn inventory_host_that_moves_to_another_group_is_released_first() {
    let (fixture, record) = converged(&with_hosts(agents_on(&["x", "y"]), "edges", &["e"]));
    let desired = with_hosts(agents_on(&["x"]), "edges", &["e", "y"]).desired_with(&record);
    let preview = forecast(&desired, &fixture.observed, fixture.now).expect("manifests render");
    assert_eq!(preview.progress, Progress::Converged, "{:#?}", preview.rounds.last());
    let round =
        |id: &str| rounds(&preview).iter().position(|steps| steps.iter().any(|step| step == id)).expect(id);
    assert!(round("remove here/machine/agents-2") < round("ensure here/machine/edges-2"));
}

#[test]
fn warnings_are_attached_to_the_steps_that_create_and_remove_the_machine() {
    let (fixture, record) = converged(&agents_on(&["x", "y"]));
    let next = agents_on(&["y", "z"]);
    let warnings = MachineWarnings {
        create: Some("overwrites".to_owned()),
        remove: Some("erases".to_owned()),
        refusal: None,
    };
    let capabilities = next.capabilities(|provider| {
        provider.warnings =
            ["agents-1", "agents-2", "agents-3"].map(|node| (name(node), warnings.clone())).into();
    });
    let desired = resolve(&next.blueprint, &next.stack, &record, &capabilities).expect("it resolves");
    let preview = forecast(&desired, &fixture.observed, fixture.now).expect("manifests render");
    let steps = preview.rounds.iter().flat_map(|round| &round.steps);
    let warned: Vec<_> =
        steps.filter_map(|step| Some(format!("{}: {}", step.id, step.warning.as_ref()?))).collect();
    assert_eq!(warned, ["ensure here/machine/agents-3: overwrites", "remove here/machine/agents-1: erases"]);
}

#[test]
fn slow_installations_run_in_parallel_and_continue_after_one_fails() {
    on_sim(async {
        let mut settings = Settings::default();
        settings.latency.machine = Range::exactly(20 * MINUTE_MS);
        settings.faults.denied.insert("agents-2".to_owned());
        let harness = Harness::new(small(20), settings);
        let started_at = harness.world.now();
        let (outcome, _) = harness.apply().await.expect("manifests render");
        let failed: Vec<_> =
            outcome.plan.failures.iter().filter_map(|failure| failure.subject.node()).collect();
        assert_eq!((outcome.progress, failed), (Some(Progress::Partial), vec![name("agents-2")]));
        let reporting = outcome.observed.nodes.values().filter(|node| node.heartbeat.is_some());
        assert_eq!(reporting.count(), 23);
        let minutes = harness.world.now().since(started_at) / MINUTE_MS;
        assert!((40..50).contains(&minutes), "the masters, then all other nodes at once: {minutes} minutes");
    });
}

/// A cluster in which the provider has not finished the machine of `agents-1`, which has been on for 20 minutes.
fn with_unfinished_machine() -> PlanFixture {
    let mut fixture = PlanFixture::converged(&agents_on(&["x"]));
    let Observed { resources, nodes, .. } = &mut fixture.observed;
    resources.get_mut(&machine("agents-1")).expect("a machine").ready = false;
    let node = nodes.get_mut("agents-1").expect("a node");
    node.heartbeat = None;
    node.awaited_since = Some(Timestamp(fixture.now.0 - 20 * MINUTE_MS));
    fixture
}

#[test]
fn resumed_installation_shows_its_warning_and_does_not_count_towards_the_boot_timeout() {
    let mut fixture = with_unfinished_machine();
    let warnings = MachineWarnings { create: Some("overwrites".to_owned()), ..MachineWarnings::default() };
    fixture.desired.warnings = Arc::new(BTreeMap::from([(machine("agents-1"), warnings)]));
    let plan = fixture.plan();
    assert_eq!(plan.failures, []);
    assert_eq!(plan.steps[0].warning.as_deref(), Some("overwrites"));
}

#[test]
fn running_retry_is_not_a_failure_after_the_retry_timeout() {
    let mut fixture = with_unfinished_machine();
    let id = StepId::Ensure { path: machine("agents-1") };
    let failed_at = fixture.observed.nodes["agents-1"].awaited_since.expect("a time");
    let attempt = FailedAttempt { retry_at: Some(failed_at), ..FailedAttempt::default() };
    fixture.observed.record_failure(&id, attempt, failed_at);
    assert_eq!(fixture.plan().failures.len(), 1);
    fixture.observed.failures.get_mut(&id).expect("a failure").is_retrying = true;
    assert_eq!(fixture.plan().failures, []);
}

#[test]
fn installation_of_the_first_master_does_not_count_towards_the_boot_timeout_of_other_nodes() {
    let mut fixture = with_unfinished_machine();
    fixture.observed.resources.get_mut(&machine("agents-1")).expect("a machine").ready = true;
    let has_failed = |fixture: &PlanFixture| {
        fixture.plan().failures.iter().any(|failure| failure.subject.node() == Some(name("agents-1")))
    };
    assert!(has_failed(&fixture));
    let cluster = agents_on(&["x"]);
    fixture.desired = cluster.desired();
    fixture.observed.nodes.retain(|node, _| node.as_str() == "agents-1");
    fixture.observed.resources.retain(|path, _| path.node().is_none_or(|node| node.as_str() == "agents-1"));
    assert!(fixture.steps().contains(&"ensure here/machine/masters-1".to_owned()));
    assert!(!has_failed(&fixture));
}
