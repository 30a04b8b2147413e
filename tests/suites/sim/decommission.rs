//! Decommissioning: a master removes an undeclared node from the platform before its machine is deleted, even
//! if the run is interrupted.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::DecommissionStep;
use castrum_model::names::{NodeName, Role};
use castrum_model::resource::{ExistingMachine, ListedHost, UnobservedSite};
use castrum_model::status::Phase;
use castrum_planner::data_loss::{DataLossPlan, Disk, ObservedVolume, has_vanished, lost_with_resources};
use castrum_planner::forecast::forecast;
use castrum_planner::membership::masters_to_pin;
use castrum_planner::observed::{DecommissionStage, FailedAttempt, Observed};
use castrum_planner::plan::{Condition, FailureArea, Progress, StepId};
use castrum_planner::record::{ClusterRecord, declared_nodes};
use castrum_planner::safety::check_disruption;
use castrum_provider_sim::{ComponentBehavior, Faults, Range, Settings, SimEventKind};
use castrum_tests::assertions::{assert_converged, min_serving_nodes};
use castrum_tests::cluster::{Cluster, small};
use castrum_tests::fixture::{PlanFixture, machine, name};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::state::StateFixture as _;

/// A converged cluster of three agents whose blueprint now declares one, with `at_once` as `max_unavailable`.
fn scaled_down(at_once: u32) -> PlanFixture {
    let cluster = |agents| small(agents).limits(|limits| limits.max_unavailable = at_once);
    let mut fixture = PlanFixture::converged(&cluster(3));
    fixture.desired = cluster(1).desired();
    fixture
}

/// The planned steps that concern agents.
fn steps(fixture: &PlanFixture) -> Vec<String> {
    fixture.steps().into_iter().filter(|step| step.contains("agents-")).collect()
}

fn mark_both_cordoned(fixture: &mut PlanFixture) {
    for node in ["agents-2", "agents-3"] {
        fixture.observed.record_decommission_stage(&name(node), DecommissionStage::Cordoned);
    }
}

#[test]
fn leaving_nodes_are_all_cordoned_then_drained_then_deleted() {
    let mut fixture = scaled_down(1);
    assert_eq!(steps(&fixture), ["cordon agents-2", "cordon agents-3"]);
    fixture.observed.record_decommission_stage(&name("agents-2"), DecommissionStage::Cordoned);
    assert_eq!(steps(&fixture), ["cordon agents-3"]);
    assert_eq!(fixture.condition("remove here/machine/agents-2"), Some(Condition::Turn));
    fixture.observed.record_decommission_stage(&name("agents-3"), DecommissionStage::Cordoned);
    assert_eq!(steps(&fixture), ["drain agents-2"], "at most `max_unavailable` nodes should drain at once");
    assert_eq!(fixture.condition("remove here/machine/agents-3"), Some(Condition::Turn));
    fixture.observed.record_decommission_stage(&name("agents-2"), DecommissionStage::Removed);
    assert_eq!(steps(&fixture), ["remove here/machine/agents-2", "drain agents-3"]);
    let both = {
        let mut fixture = scaled_down(2);
        mark_both_cordoned(&mut fixture);
        steps(&fixture)
    };
    assert_eq!(both, ["drain agents-2", "drain agents-3"]);
}

#[test]
fn node_with_workloads_loses_data_unless_it_is_known_to_be_empty() {
    let mut fixture = PlanFixture::converged(&small(3));
    let mut cluster = small(2);
    cluster.stack.components.get_mut("runtime").expect("a component").workload_data =
        Some("volumes".to_owned());
    fixture.desired = cluster.desired();
    let is_removed = |name: &str| ["agents-1", "agents-3", "edges-1"].contains(&name);
    let removals = fixture.observed.resources.keys().filter(|path| is_removed(&path.name)).cloned().collect();
    let lost = |volumes| -> Vec<_> {
        let losses = lost_with_resources(&fixture.desired, &fixture.observed, &removals, volumes);
        losses.iter().map(|loss| loss.data.to_string()).collect()
    };

    assert_eq!(lost(None), ["any data on agents-1", "any data on agents-3"]);
    assert!(lost(Some(&[])).is_empty());
}

#[test]
fn drain_timeout_forces_the_decommission() {
    let mut fixture = scaled_down(2);
    mark_both_cordoned(&mut fixture);
    fixture.observed.record_decommission_stage(&name("agents-3"), DecommissionStage::Removed);
    let message = "no master answers".to_owned();
    let at = None;
    let retry_at = Some(fixture.now.plus(1_000));
    let failed = |fixture: &mut PlanFixture, step: &StepId| {
        let failed = FailedAttempt { message: message.clone(), call: at.clone(), retry_at };
        fixture.observed.record_failure(step, failed, fixture.now);
    };
    failed(&mut fixture, &StepId::Decommission { node: name("agents-2"), stage: DecommissionStep::Drain });
    assert!(matches!(fixture.condition("drain agents-2"), Some(Condition::Retry { .. })));
    fixture.observed.record_decommission_stage(&name("agents-2"), DecommissionStage::DrainTimedOut(3));
    let plan = fixture.plan();
    let force_remove = plan
        .steps
        .iter()
        .find(|step| step.id.to_string() == "force-remove agents-2")
        .expect("the node is force-removed");
    assert_eq!(force_remove.reason.to_string(), "the drain timed out with 3 of its workloads still running");
    failed(&mut fixture, &StepId::Decommission { node: name("agents-2"), stage: DecommissionStep::Force });
    fixture.now = fixture.now.plus(1_000_000);
    let plan = fixture.plan();
    let failure = plan
        .failures
        .iter()
        .find(|failure| failure.subject.to_string() == "agents-2")
        .expect("retries end in a failure");
    assert_eq!(failure.area, FailureArea::Platform, "{plan:#?}");
    let removes_machine =
        |step: &castrum_planner::plan::Step| step.id.to_string() == "remove here/machine/agents-2";
    assert!(!plan.steps.iter().any(removes_machine), "a node that failed to decommission keeps its machine");
}

#[test]
fn nodes_are_not_decommissioned_if_the_platform_was_never_bootstrapped() {
    let mut fixture = scaled_down(1);
    for component in ["edge", "net", "pool"] {
        fixture.disable_everywhere(component);
    }
    let steps = fixture.steps();
    assert!(steps.contains(&"remove here/machine/agents-2".to_owned()), "{steps:?}");
    assert!(!steps.iter().any(|step| step.starts_with("cordon")), "{steps:?}");
}

/// A cluster whose agents run on existing hosts.
fn on_existing_hosts(addresses: &[&str]) -> Cluster {
    with_existing_hosts(small(3), "agents", addresses)
}

fn with_existing_hosts(mut cluster: Cluster, group: &str, addresses: &[&str]) -> Cluster {
    let machines = addresses.iter().map(|address| ExistingMachine {
        address: (*address).to_owned(),
        node_name: None,
        private_address: None,
        public_address: None,
        port: None,
        user: None,
        key: None,
        host_key: None,
    });
    let group = cluster.blueprint.groups.get_mut(group).expect("a group");
    (group.machines, group.count) = (
        machines.map(ListedHost::Ssh).collect(),
        u32::try_from(addresses.len()).expect("the count fits in u32"),
    );
    cluster
}

#[test]
fn masters_on_unlisted_existing_hosts_are_removed() {
    let before = with_existing_hosts(small(1), "masters", &["x", "y", "z"]);
    let mut fixture = PlanFixture::converged(&before);
    let mut record = before.record.clone();
    record.state.copy_membership(&fixture.desired.state);
    record.pins.pin_sites(&before.blueprint, &fixture.observed);
    fixture.desired = with_existing_hosts(small(1), "masters", &["y"]).desired_with(&record);
    let all = ["masters-1", "masters-2", "masters-3"].map(name).into();
    assert_eq!(masters_to_pin(&all, &fixture.desired, &fixture.observed), Ok([name("masters-2")].into()));
    let rounds = forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render");
    assert_eq!(rounds.progress, Progress::Converged, "{:#?}", rounds.rounds.last());
    let steps = rounds.rounds.iter().flat_map(|round| &round.steps).map(|step| step.id.to_string());
    let removed: BTreeSet<String> = steps.filter(|id| id.starts_with("remove here/machine")).collect();
    assert_eq!(
        removed,
        ["remove here/machine/masters-1", "remove here/machine/masters-3"].map(String::from).into()
    );
}

#[test]
fn node_name_of_an_existing_host_follows_its_address_not_its_list_position() {
    let before = on_existing_hosts(&["x", "y", "z"]);
    let mut fixture = PlanFixture::converged(&before);
    let mut record = before.record.clone();
    record.pins.pin_sites(&before.blueprint, &fixture.observed);
    let mut with = |addresses: &[&str], record: &ClusterRecord| {
        fixture.desired = on_existing_hosts(addresses).desired_with(record);
        steps(&fixture)
    };
    assert_eq!(with(&["z", "x", "y"], &record), Vec::<String>::new());
    assert_eq!(with(&["y", "z"], &record), ["cordon agents-1"]);
    let replaced = with(&["w", "y", "z"], &record);
    assert_eq!(replaced, ["ensure here/machine/agents-4"], "agents-1 still serves, so its name is taken");

    let fewer = on_existing_hosts(&["y", "z"]).blueprint;
    let none = BTreeSet::new();
    record.pins.pin_sites(&fewer, &fixture.observed);
    assert!(!record.pins.forget_unused(&fewer, &fixture.observed, &none), "the machine still exists");
    fixture.observed.record_deletion(&"here/machine/agents-1".parse().expect("a path"));
    assert!(record.pins.forget_unused(&fewer, &fixture.observed, &none));
    fixture.desired = on_existing_hosts(&["y", "z", "w"]).desired_with(&record);
    assert_eq!(steps(&fixture), ["ensure here/machine/agents-1"]);
}

#[test]
fn existing_host_is_identified_by_its_private_address() {
    let mut cluster = on_existing_hosts(&["x", "y"]);
    let listed = |cluster: &mut Cluster, number: usize, address: &str| {
        let host = &mut cluster.blueprint.groups.get_mut("agents").expect("a group").machines[number];
        let ListedHost::Ssh(machine) = host else { panic!("an SSH host") };
        machine.address = address.to_owned();
        machine.private_address = Some(format!("10.0.0.{}", number + 1).parse().expect("an address"));
    };
    listed(&mut cluster, 1, "y");
    cluster.record.pins.pin_sites(&cluster.blueprint, &Observed::default());
    listed(&mut cluster, 1, "y.example.org");
    let nodes = declared_nodes(&cluster.blueprint, &cluster.record);
    assert!(nodes.contains(&name("agents-2")) && !nodes.contains(&name("agents-3")), "{nodes:?}");
    assert_eq!(cluster.desired().undeclared_hosts, BTreeMap::new());
}

/// Settings in which each node has three tasks that end one after another, each in `millis` milliseconds.
fn with_task_duration(millis: u64) -> Settings {
    let component =
        ComponentBehavior { tasks: 3, end: Range::exactly(millis), ..ComponentBehavior::default() };
    Settings { component, ..Settings::default() }
}

fn scale_agents(harness: &mut Harness, agents: u32) {
    let Cluster { blueprint, .. } = small(agents);
    harness.cluster.blueprint.groups = blueprint.groups;
}

/// The decommission stages of all leaving nodes, in order.
fn decommission_log(harness: &Harness) -> Vec<(NodeName, &'static str)> {
    let events = harness.world.events().into_iter();
    let stages = events.filter_map(|event| match event.kind {
        SimEventKind::Decommissioned(DecommissionStep::Cordon) => Some((event.node, "cordoned")),
        SimEventKind::Decommissioned(DecommissionStep::Drain) => Some((event.node, "drained")),
        SimEventKind::Decommissioned(DecommissionStep::Force) => Some((event.node, "forced")),
        SimEventKind::PoweredOff => Some((event.node, "off")),
        _ => None,
    });
    stages.collect()
}

/// The decommission stages of one node.
fn decommission_stages(harness: &Harness, node: &str) -> Vec<&'static str> {
    decommission_log(harness)
        .into_iter()
        .filter(|(event_node, _)| event_node.as_str() == node)
        .map(|(_, stage)| stage)
        .collect()
}

#[test]
fn scale_down_drains_leaving_nodes_and_leaves_the_others_alone() {
    on_sim(async {
        let mut harness = Harness::new(small(3), with_task_duration(4_000));
        harness.apply().await.expect("manifests render");
        harness.world.record();
        scale_agents(&mut harness, 1);
        let before = harness.world.now();
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
        assert!(harness.world.now().since(before) >= 12_000, "the run should wait for the tasks to end");
        for node in ["agents-2", "agents-3"] {
            let stages = decommission_stages(&harness, node);
            assert_eq!(stages, ["cordoned", "drained", "off"], "{node}");
        }
        assert_eq!(decommission_log(&harness).len(), 6, "no other node is decommissioned");
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!((outcome.progress, recorder.started().len()), (Some(Progress::Converged), 0));
    });
}

#[test]
fn endless_workload_is_cut_off_by_the_drain_timeout() {
    on_sim(async {
        let small = |agents| small(agents).limits(|limits| limits.drain_seconds = 60);
        let mut harness = Harness::new(small(2), with_task_duration(3_600_000));
        harness.apply().await.expect("manifests render");
        harness.world.record();
        scale_agents(&mut harness, 1);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        let stages: Vec<_> = decommission_log(&harness).into_iter().map(|(_, stage)| stage).collect();
        assert_eq!(stages, ["cordoned", "forced", "off"]);
    });
}

#[test]
fn blocked_drain_fails_the_scale_down_and_names_the_blocker() {
    on_sim(async {
        let mut settings = with_task_duration(1_000);
        settings.component.undrainable_on.insert(name("agents-2"));
        let mut harness = Harness::new(small(2).limits(|limits| limits.drain_seconds = 60), settings);
        harness.apply().await.expect("manifests render");
        harness.world.record();
        scale_agents(&mut harness, 1);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        let reasons: Vec<_> =
            outcome.plan.failures.iter().map(|failure| failure.reason.to_string()).collect();
        let expected = "not drained within 60 s: simulated: a disruption budget blocks the drain";
        assert!(reasons.iter().any(|reason| reason.contains(expected)), "{reasons:?}");
        assert_eq!(decommission_stages(&harness, "agents-2"), ["cordoned"]);
        harness.set_settings(with_task_duration(1_000));
        harness.apply().await.expect("manifests render");
        assert_converged(&harness);
    });
}

#[test]
fn interrupted_decommission_is_finished_by_the_next_run() {
    for after in (0..18_000).step_by(500) {
        on_sim(async {
            let mut harness = Harness::new(small(3), with_task_duration(4_000));
            harness.apply().await.expect("manifests render");
            scale_agents(&mut harness, 1);
            harness.world.record();
            harness.apply_stopped_after(after).await;
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{after} {:#?}", outcome.plan);
            assert_converged(&harness);
            for node in ["agents-2", "agents-3"] {
                let stages = decommission_stages(&harness, node);
                assert_eq!(stages[stages.len() - 2..], ["drained", "off"], "{after} {node}: {stages:?}");
            }
        });
    }
}

/// Two private agents and a public one, in groups of these names.
fn with_group_names(agents: &str, edges: &str) -> Cluster {
    Cluster::new(castrum_tests::stack::stack())
        .group("masters", Role::Master, 3)
        .group(agents, Role::Agent, 2)
        .group(edges, Role::PublicAgent, 1)
}

#[test]
fn old_nodes_stay_until_their_replacements_serve() {
    on_sim(async {
        let mut harness = Harness::new(with_group_names("agents", "edges"), with_task_duration(1_000));
        harness.apply().await.expect("manifests render");
        harness.world.record();
        harness.cluster = with_group_names("workers", "ways");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
        assert_eq!(
            min_serving_nodes(&harness, Role::Agent, &["agents-1", "agents-2"], &["workers-1", "workers-2"]),
            2
        );
        assert_eq!(min_serving_nodes(&harness, Role::PublicAgent, &["edges-1"], &["ways-1"]), 1);
    });
}

#[test]
fn old_nodes_stay_if_their_replacements_never_boot() {
    on_sim(async {
        let faults = |never: &[&str]| {
            let never_boots = never.iter().map(|node| name(node)).collect();
            Settings { faults: Faults { never_boots, ..Faults::default() }, ..with_task_duration(1_000) }
        };
        let mut harness = Harness::new(with_group_names("agents", "edges"), faults(&["workers-2"]));
        harness.apply().await.expect("manifests render");
        harness.world.record();
        harness.cluster = with_group_names("workers", "ways");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert_eq!(
            decommission_stages(&harness, "agents-1").len() + decommission_stages(&harness, "agents-2").len(),
            0
        );
        assert_eq!(
            decommission_stages(&harness, "edges-1"),
            ["cordoned", "drained", "off"],
            "the group whose replacement booted is not blocked"
        );
        let mut waits = outcome.plan.blocked.iter();
        let blocked = waits
            .find(|wait| wait.subject.to_string() == "remove here/machine/agents-1")
            .expect("the removal of agents-1 is blocked");
        assert!(blocked.stalled && blocked.waits_for.to_string().contains("workers-2"), "{blocked:?}");
        harness.set_settings(faults(&[]));
        replace(&harness, &["workers-2"]);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
    });
}

#[test]
fn unhealthy_remaining_node_does_not_block_a_scale_down() {
    let mut fixture = scaled_down(1);
    fixture.set_phase("agents-1", "gauge", Phase::Failing);
    assert_eq!(steps(&fixture), ["cordon agents-2", "cordon agents-3"]);
}

#[test]
fn existing_hosts_move_between_groups_one_at_a_time() {
    let on_existing_hosts =
        |cluster: Cluster, group: &str| with_existing_hosts(cluster, group, &["10.9.0.1", "10.9.0.2"]);
    let mut fixture =
        PlanFixture::converged(&on_existing_hosts(with_group_names("agents", "edges"), "agents"));
    for number in 1..=2 {
        let observed_resource =
            fixture.observed.resources.get_mut(&machine(&format!("agents-{number}"))).expect("created");
        observed_resource.id = format!("10.9.0.{number}");
    }
    fixture.desired = on_existing_hosts(with_group_names("workers", "edges"), "workers").desired();
    let steps = |fixture: &PlanFixture| -> Vec<String> {
        let all = fixture.steps().into_iter();
        all.filter(|step| step.contains("agents-") || step.contains("machine/workers-")).collect()
    };
    assert_eq!(steps(&fixture), ["cordon agents-1"]);
    let rounds = forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render");
    assert_eq!(rounds.progress, Progress::Converged, "{:#?}", rounds.rounds.last());
    let report = check_disruption(&fixture.desired, &fixture.observed, &rounds, &[], fixture.now);
    assert!(report.is_safe(), "{:#?}", report.violations);
    fixture.observed.record_deletion(&machine("agents-1"));
    assert_eq!(steps(&fixture), ["ensure here/machine/workers-1"]);
}

fn replace(harness: &Harness, nodes: &[&str]) {
    harness.project.change(|record| record.state.mark_for_replacement(nodes.iter().map(|node| name(node))));
}

#[test]
fn replaced_node_is_decommissioned_and_recreated_in_one_run() {
    on_sim(async {
        let harness = Harness::new(small(3), with_task_duration(4_000));
        harness.apply().await.expect("manifests render");
        harness.world.record();
        replace(&harness, &["agents-2"]);
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
        let stages: Vec<_> = decommission_log(&harness)
            .into_iter()
            .map(|(event_node, stage)| (event_node.to_string(), stage))
            .collect();
        assert_eq!(stages, ["cordoned", "drained", "off"].map(|stage| ("agents-2".to_owned(), stage)));
        assert!(recorder.started().contains(&"end replacement of agents-2".to_owned()));
        assert!(harness.project.cluster_record().state.replaced_nodes().is_empty());
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        let again = (outcome.progress, recorder.started());
        assert_eq!(
            again,
            (Some(Progress::Converged), Vec::new()),
            "a second `apply` should have nothing to do"
        );
    });
}

#[test]
fn interrupted_replacement_recreates_the_machine_once() {
    for after in (0..40_000).step_by(1_000) {
        on_sim(async {
            let harness = Harness::new(small(2), with_task_duration(2_000));
            harness.apply().await.expect("manifests render");
            let created = harness.world.audit().created;
            replace(&harness, &["agents-1"]);
            harness.apply_stopped_after(after).await;
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{after} {:#?}", outcome.plan);
            assert_converged(&harness);
            assert_eq!(
                harness.world.audit().created,
                created + 1,
                "{after}: the machine was re-created once"
            );
        });
    }
}

#[test]
fn volume_vanishes_with_its_machine_only_if_the_site_was_observed() {
    let mut observed = PlanFixture::converged(&small(1)).observed;
    let volume = ObservedVolume {
        name: "pvc-1".to_owned(),
        claim: None,
        node: machine("agents-1").node(),
        disk: Disk::Root,
        replicated_by: None,
        is_retained: false,
        deleted_claim_users: BTreeSet::new(),
        host_path: None,
    };
    assert!(!has_vanished(&volume, &observed));

    observed.record_deletion(&machine("agents-1"));
    assert!(has_vanished(&volume, &observed));

    let site = machine("agents-1").site;
    observed.unobserved.push(UnobservedSite { site, kind: None, reason: "timeout".to_owned() });
    assert!(!has_vanished(&volume, &observed));
}

#[test]
fn host_path_is_lost_with_its_machine_and_the_approval_follows_its_pod() {
    let fixture = PlanFixture::converged(&small(1));
    let on = |node: &str| ObservedVolume::host_path(machine(node).node().expect("a node"), "/srv/files");
    let volumes = [on("agents-1"), on("agents-2")];
    let removals = BTreeSet::from([machine("agents-1")]);

    let losses = lost_with_resources(&fixture.desired, &fixture.observed, &removals, Some(&volumes));
    let named: Vec<_> = losses.iter().map(ToString::to_string).collect();
    assert_eq!(named, ["the hostPath /srv/files on agents-1: the machine of agents-1 is deleted"]);
    assert!(DataLossPlan { losses, ..DataLossPlan::default() }.names(&volumes[1].data()));
}

#[test]
fn decommissioned_ssh_host_loses_its_access_without_being_released() {
    let mut fixture = scaled_down(1);
    let path = machine("agents-2");
    let host = on_existing_hosts(&["192.0.2.2"]).blueprint.groups["agents"].machines[0].clone();
    fixture.desired.undeclared_hosts.insert(path.clone(), host);

    for (stage, has_access) in [(DecommissionStage::Cordoned, true), (DecommissionStage::Removed, false)] {
        fixture.observed.record_decommission_stage(&name("agents-2"), stage);
        assert_eq!(fixture.desired.machines_with_access(&fixture.observed).contains(&&path), has_access);
    }
}
