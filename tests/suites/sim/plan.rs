//! Plans for hand-edited fixtures. Each condition is tested both blocked and satisfied.

use std::sync::Arc;

use castrum_model::names::{Digest, Role, Timestamp};
use castrum_model::resource::{PowerState, UnobservedSite};
use castrum_model::status::Phase;
use castrum_planner::membership::masters_to_pin;
use castrum_planner::observed::{DecommissionStage, FailedAttempt};
use castrum_planner::plan::{Action, FailureArea, Progress, StepId, StepReason};
use castrum_planner::planner::plan;
use castrum_planner::record::StateChange;
use castrum_tests::cluster::{site, small};
use castrum_tests::fixture::{PlanFixture, machine, name};
use castrum_tests::state::StateFixture as _;
use serde_json::json;

const NONE: Vec<String> = Vec::new();

#[test]
fn converged_cluster_has_an_empty_plan() {
    let plan = PlanFixture::converged(&small(3)).plan();
    assert_eq!((plan.steps.len(), plan.blocked.len(), plan.failures.len()), (0, 0, 0), "{plan:#?}");
    assert_eq!(plan.progress(), Progress::Converged);
}

#[test]
fn plan_reports_a_duplicate_to_delete_even_if_the_resource_spec_changed() {
    let mut fixture = PlanFixture::converged(&small(1));
    let mut network = fixture.observed.resources[&"here/network/nodes".parse().expect("a path")].clone();
    let note = Some("the duplicate igw-2 will be deleted".to_owned());
    network.spec = Some(Digest::of(b"an older spec"));
    network.ready = false;
    network.note.clone_from(&note);
    fixture.observed.record_resource(network);
    let plan = fixture.plan();
    let reason = StepReason::NotReady { note };
    assert!(plan.steps.iter().any(|step| step.reason == reason), "{plan:#?}");
}

#[test]
fn machines_wait_for_their_network_and_agents_for_the_addresses_of_masters() {
    let mut fixture = PlanFixture::empty(&small(1));
    assert_eq!(fixture.steps(), ["ensure here/network/nodes"]);
    assert_eq!(fixture.waits_for("here/machine/masters-1"), "the network `nodes`");
    let converged = PlanFixture::converged(&small(1));
    let resource = |path: &str| converged.observed.resources[&path.parse().expect("a path")].clone();
    fixture.observed.record_resource(resource("here/network/nodes"));
    let masters = ["masters-1", "masters-2", "masters-3"].map(|node| format!("ensure here/machine/{node}"));
    assert_eq!(fixture.steps(), masters);
    assert_eq!(
        fixture.waits_for("here/machine/agents-1"),
        "the addresses of all masters, which its user data needs"
    );
    for node in ["masters-1", "masters-2"] {
        fixture.observed.record_resource(resource(&format!("here/machine/{node}")));
    }
    assert!(!fixture.steps().iter().any(|id| id.contains("agents-1")), "one master has no address yet");
    fixture.observed.record_resource(resource("here/machine/masters-3"));
    assert!(fixture.steps().iter().any(|id| id == "ensure here/machine/agents-1"));
    // An existing machine has already read its user data, so a master's address matters only to new machines.
    fixture = PlanFixture::converged(&small(1));
    fixture.observed.record_deletion(&machine("masters-3"));
    let waits = fixture.plan().blocked.into_iter().map(|blocked| blocked.subject.to_string());
    assert_eq!(waits.filter(|subject| subject == "here/machine/agents-1").count(), 0);
}

#[test]
fn component_waits_for_its_bundle_in_the_artifact_store() {
    let mut fixture = PlanFixture::converged(&small(1));
    fixture.disable("agents-1", "gauge");
    assert_eq!(fixture.newly_enabled("agents-1"), ["gauge"]);
    let bundle = castrum_tests::cluster::blob("gauge").digest;
    for master in ["masters-1", "masters-2", "masters-3"] {
        fixture.edit_status(master, |status| {
            status.blobs.remove(&bundle);
        });
        fixture.observed.nodes.get_mut(&name(master)).expect("the node is observed").uploaded.clear();
    }
    assert_eq!(fixture.newly_enabled("agents-1"), NONE);
    assert_eq!(fixture.waits_for("gauge on agents-1"), "the bundle of gauge to be uploaded");
    assert!(fixture.steps().contains(&"upload to masters-1".to_owned()));
}

#[test]
fn manifest_lists_the_uploaded_bundles_of_waiting_components_for_prefetching() {
    let mut fixture = PlanFixture::converged(&small(1));
    for component in ["edge", "pool", "engine", "runtime"] {
        fixture.disable("edges-1", component);
    }
    let prefetched = |fixture: &PlanFixture| {
        let mut names = Vec::new();
        for step in fixture.plan().steps {
            if let Action::Publish { manifest, .. } = step.action {
                names.extend(manifest.prefetch.keys().map(ToString::to_string));
            }
        }
        names
    };
    assert_eq!(fixture.newly_enabled("edges-1"), ["runtime"]);
    assert_eq!(prefetched(&fixture), ["edge", "engine"]);

    for master in ["masters-1", "masters-2", "masters-3"] {
        fixture.edit_status(master, |status| {
            status.blobs.remove(&castrum_tests::cluster::blob("edge").digest);
        });
        fixture.observed.nodes.get_mut(&name(master)).expect("the node is observed").uploaded.clear();
    }
    assert_eq!(prefetched(&fixture), ["engine"]);
}

#[test]
fn component_waits_for_its_dependencies_on_its_node() {
    let mut fixture = PlanFixture::converged(&small(1));
    fixture.disable("agents-1", "engine");
    fixture.set_phase("agents-1", "runtime", Phase::Settling);
    assert_eq!(fixture.newly_enabled("agents-1"), NONE);
    assert_eq!(fixture.waits_for("engine on agents-1"), "runtime on agents-1");
    fixture.set_phase("agents-1", "runtime", Phase::Healthy);
    assert_eq!(fixture.newly_enabled("agents-1"), ["engine"]);
}

#[test]
fn dependents_of_a_quorum_store_wait_for_a_healthy_majority() {
    let mut fixture = PlanFixture::converged(&small(1));
    fixture.disable("agents-1", "pool");
    for (node, is_enabled) in [("masters-1", true), ("masters-3", false)] {
        fixture.set_phase(node, "store", Phase::Failing);
        assert_eq!(!fixture.newly_enabled("agents-1").is_empty(), is_enabled, "after {node}");
    }
    assert_eq!(
        fixture.waits_for("pool on agents-1"),
        "store to be healthy on enough nodes (1 of 3 masters are, 2 needed)"
    );
}

#[test]
fn component_whose_config_lists_all_nodes_waits_for_all_their_addresses() {
    let mut fixture = PlanFixture::converged(&small(2));
    fixture.disable("masters-1", "panel");
    assert_eq!(fixture.newly_enabled("masters-1"), ["panel"]);
    fixture.observed.record_deletion(&machine("agents-2"));
    assert_eq!(fixture.newly_enabled("masters-1"), NONE);
    assert!(fixture.waits_for("panel on masters-1").starts_with("the address of 1 more node"));
}

#[test]
fn masters_change_one_at_a_time_and_agents_in_bounded_batches() {
    let cluster = small(5).limits(|limits| limits.max_unavailable = 2);
    let mut fixture = PlanFixture::converged(&cluster);
    fixture.desired = cluster.clone().set("runtime", "level", json!(2)).desired();
    let changes = |fixture: &PlanFixture, kind: &str| {
        fixture
            .steps()
            .iter()
            .filter(|id| id.starts_with(&format!("publish {kind}")))
            .cloned()
            .collect::<Vec<_>>()
    };
    assert_eq!(changes(&fixture, "masters").len(), 1);
    assert_eq!(changes(&fixture, "agents").len() + changes(&fixture, "edges").len(), 0, "masters come first");
    // An unhealthy master uses up the disruption budget, so no other master is changed.
    fixture.set_phase("masters-3", "store", Phase::Failing);
    assert_eq!(changes(&fixture, "masters"), ["publish masters-3@5"], "the unhealthy master may be changed");
    fixture.set_phase("masters-2", "store", Phase::Failing);
    assert_eq!(fixture.waits_for("change of masters-1"), "other nodes to be healthy after their change");
}

#[test]
fn batch_that_stays_unhealthy_stops_the_rollout() {
    let cluster = small(5).limits(|limits| (limits.max_unavailable, limits.min_ready_seconds) = (2, 0));
    let mut fixture = PlanFixture::converged(&cluster);
    // Only agents-1 to agents-3 differ from the desired state.
    for node in ["agents-1", "agents-2", "agents-3"] {
        fixture.edit_status(node, |status| {
            let gauge = status.components.get_mut("gauge").expect("the component is installed");
            gauge.applied = castrum_model::names::Digest::of(b"another");
            status.content = Some(castrum_model::names::Digest::of(b"another"));
        });
        let observed_node = fixture.observed.nodes.get_mut(&name(node)).expect("the node is observed");
        observed_node.published.as_mut().expect("the node has a manifest").content =
            castrum_model::names::Digest::of(b"another");
    }
    assert_eq!(fixture.steps(), ["publish agents-1@4", "publish agents-2@4"]);
    fixture.set_phase("agents-4", "gauge", Phase::Failing);
    let blocked = |s: &PlanFixture| {
        s.plan().blocked.into_iter().find(|b| b.subject.to_string() == "change of agents-1")
    };
    assert!(
        blocked(&fixture).is_some_and(|blocked| !blocked.stalled),
        "the next batch should wait for the previous one"
    );
    let overdue = |fixture: &mut PlanFixture, node: &str| {
        let furthest_phases =
            &mut fixture.observed.nodes.get_mut(&name(node)).expect("the node is observed").furthest_phase;
        for (_, since) in furthest_phases.values_mut() {
            *since = Timestamp(0);
        }
    };
    overdue(&mut fixture, "agents-4");
    assert_eq!(
        fixture.steps(),
        ["publish agents-1@4"],
        "one node stays unhealthy, which leaves room for one more"
    );
    fixture.set_phase("agents-5", "gauge", Phase::Failing);
    overdue(&mut fixture, "agents-5");
    assert!(blocked(&fixture).is_some_and(|blocked| blocked.stalled));
}

#[test]
fn unobserved_site_gets_no_steps() {
    let mut fixture = PlanFixture::converged(&small(2));
    fixture.observed.resources.clear();
    fixture.observed.unobserved =
        vec![UnobservedSite { site: site(), kind: None, reason: "no response".to_owned() }];
    let plan = fixture.plan();
    assert_eq!(plan.steps, []);
    assert_eq!(plan.progress(), Progress::Partial);
    assert!(
        plan.failures.iter().all(|failure| failure.area == FailureArea::Infrastructure
            && failure.reason.to_string() == "no response")
    );
}

#[test]
fn undeclared_resources_are_removed_except_masters_and_those_in_use() {
    let mut fixture = PlanFixture::converged(&small(3));
    fixture.desired = small(2).desired();
    assert!(fixture.steps().contains(&"cordon agents-3".to_owned()));
    fixture.observed.record_decommission_stage(&name("agents-3"), DecommissionStage::Removed);
    assert!(fixture.steps().contains(&"remove here/machine/agents-3".to_owned()));
    let mut fewer = small(2);
    fewer.blueprint.groups.get_mut("masters").expect("a group").count = 2;
    fixture.desired = fewer.desired();
    let plan = fixture.plan();
    assert!(
        plan.steps
            .iter()
            .all(|step| !matches!(&step.action, Action::Remove { path } if path.name == "masters-3"))
    );
    let refusal = plan
        .failures
        .iter()
        .find(|failure| failure.subject.to_string() == "here/machine/masters-3")
        .expect("the removal of the master is refused");
    assert_eq!(refusal.area, FailureArea::Safety);
    let network = "here/network/old".parse().expect("a path");
    let mut old_network = fixture.observed.resources[&"here/network/nodes".parse().expect("a path")].clone();
    old_network.path = network;
    fixture.observed.record_resource(old_network);
    assert!(
        !fixture.steps().contains(&"remove here/network/old".to_owned()),
        "machines may still use the old network"
    );
}

#[test]
fn without_a_member_list_no_master_is_created_for_a_running_quorum_store() {
    let mut fixture = PlanFixture::converged(&small(1));
    let mut more = small(1);
    more.blueprint.groups.get_mut("masters").expect("a group").count = 5;
    fixture.desired = more.desired();
    let plan = fixture.plan();
    let touched = |step: &castrum_planner::plan::Step| {
        step.action.node().is_some_and(|node| node.as_str().starts_with("masters-"))
    };
    assert!(!plan.steps.iter().any(touched), "{:?}", fixture.steps());
    let refused = |node: &str| {
        plan.failures
            .iter()
            .any(|failure| failure.subject.to_string() == node && failure.area == FailureArea::Safety)
    };
    assert!(refused("masters-4") && refused("masters-5") && plan.failures.len() == 2, "{:#?}", plan.failures);
    assert!(plan.blocked.iter().all(|blocked| blocked.stalled), "the run does not wait: {:#?}", plan.blocked);
    assert!(
        plan.failures[0]
            .reason
            .to_string()
            .starts_with("its machine is gone and is not re-created: store already runs on masters-1"),
        "{:#?}",
        plan.failures
    );
    // A lost master is not re-created either: a majority of new masters would form a second store.
    let mut fixture = PlanFixture::converged(&small(1));
    fixture.desired.state.edit_members(std::collections::BTreeMap::clear);
    fixture.observed.record_deletion(&machine("masters-2"));
    let unreachable = fixture.observed.nodes.get_mut(&name("masters-2")).expect("the node is observed");
    unreachable.heartbeat.as_mut().expect("a heartbeat").at = Timestamp(0);
    assert!(!fixture.steps().contains(&"ensure here/machine/masters-2".to_owned()));
    assert!(
        fixture
            .plan()
            .failures
            .iter()
            .any(|failure| failure.subject.to_string() == "masters-2" && failure.area == FailureArea::Safety)
    );
    // Renamed masters are not created either.
    let mut fixture = PlanFixture::converged(&small(1));
    let mut renamed = small(1);
    let group = renamed.blueprint.groups.remove("masters").expect("a group");
    renamed.blueprint.groups.insert("heads".parse().expect("a valid name"), group);
    fixture.desired = renamed.desired();
    assert!(!fixture.steps().iter().any(|step| step.contains("heads-")), "{:?}", fixture.steps());
    // Before the store has started, a master can be re-created freely.
    let mut fixture = PlanFixture::converged(&small(1));
    fixture.desired.state.edit_members(std::collections::BTreeMap::clear);
    for node in ["masters-1", "masters-2", "masters-3"] {
        fixture.disable(node, "store");
        fixture.edit_status(node, |status| status.components.clear());
    }
    fixture.observed.record_deletion(&machine("masters-2"));
    assert!(fixture.steps().contains(&"ensure here/machine/masters-2".to_owned()), "{:?}", fixture.steps());
}

#[test]
fn changing_the_recorded_masters_is_refused_while_their_machines_may_exist() {
    let mut fixture = PlanFixture::converged(&small(1));
    fixture.observed.nodes.clear();
    let none = std::collections::BTreeSet::new();
    let pinned = masters_to_pin(&none, &fixture.desired, &fixture.observed)
        .expect("any masters are accepted when none are recorded");
    assert_eq!(pinned, ["masters-1", "masters-2", "masters-3"].map(name).into());
    assert_eq!(masters_to_pin(&pinned, &fixture.desired, &fixture.observed), Ok(pinned.clone()));
    let changed = |change: &dyn Fn(&mut castrum_config::blueprint::Blueprint)| {
        let mut cluster = small(1);
        change(&mut cluster.blueprint);
        cluster.desired()
    };
    let count = |count| {
        changed(&move |blueprint| blueprint.groups.get_mut("masters").expect("a group").count = count)
    };
    let renamed = changed(&|blueprint| {
        let group = blueprint.groups.remove("masters").expect("a group");
        blueprint.groups.insert("heads".parse().expect("a valid name"), group);
    });
    for other in [count(1), count(5), renamed] {
        masters_to_pin(&pinned, &other, &fixture.observed).expect_err("changing the masters is refused");
        let mut unobserved = fixture.observed.clone();
        unobserved.resources.clear();
        let reason = "no response".to_owned();
        unobserved.unobserved.push(UnobservedSite { site: site(), kind: None, reason });
        masters_to_pin(&pinned, &other, &unobserved).expect_err("unobserved does not mean absent");
        // Once the machines are known to be gone, no store exists and the change is allowed.
        unobserved.unobserved.clear();
        assert!(masters_to_pin(&pinned, &other, &unobserved).is_ok_and(|masters| masters != pinned));
    }
}

#[test]
fn lost_master_is_not_recreated_while_another_exists_but_is_unreachable() {
    let mut fixture = PlanFixture::converged(&small(1));
    fixture.observed.nodes.clear();
    fixture.observed.record_deletion(&machine("masters-2"));
    fixture.observed.record_deletion(&machine("masters-3"));
    assert!(
        !fixture.steps().iter().any(|step| step.starts_with("ensure here/machine/masters-")),
        "{:?}",
        fixture.steps()
    );
    fixture.observed.record_deletion(&machine("masters-1"));
    let is_recreated =
        |fixture: &PlanFixture| fixture.steps().contains(&"ensure here/machine/masters-2".to_owned());
    assert!(
        !is_recreated(&fixture),
        "even with all masters gone, re-creating them needs an explicit restore"
    );
    fixture.desired.state.apply(StateChange::ClearMembers);
    assert!(is_recreated(&fixture), "a restore lets the platform be bootstrapped again");
}

#[test]
fn changing_a_group_between_the_master_and_agent_roles_is_refused() {
    let mut fixture = PlanFixture::converged(&small(3));
    let mut swapped = small(3);
    for (group, role) in [("masters", Role::Agent), ("agents", Role::Master)] {
        swapped.blueprint.groups.get_mut(group).expect("a group").role = role;
    }
    fixture.desired = swapped.desired();
    let plan = fixture.plan();
    let published = plan.steps.iter().any(|step| matches!(step.action, Action::Publish { .. }));
    assert!(!published, "{:?}", fixture.steps());
    for node in ["masters-1", "masters-2", "masters-3", "agents-1", "agents-2", "agents-3"] {
        let failure = plan
            .failures
            .iter()
            .find(|failure| failure.subject.to_string() == node)
            .expect("the node is marked as failed");
        assert!(
            failure.area == FailureArea::Safety && failure.reason.to_string().contains("declared as"),
            "{failure:?}"
        );
    }
}

#[test]
fn powered_off_machine_is_started_and_paused_machine_is_reported_as_failed() {
    let mut fixture = PlanFixture::converged(&small(1));
    let power = |fixture: &mut PlanFixture, state: PowerState| {
        let observed_resource =
            fixture.observed.resources.get_mut(&machine("agents-1")).expect("the machine exists");
        observed_resource.machine.as_mut().expect("a machine").power = state;
    };
    power(&mut fixture, PowerState::Off);
    assert_eq!(fixture.steps(), ["ensure here/machine/agents-1"]);
    power(&mut fixture, PowerState::Paused);
    assert_eq!(fixture.steps(), NONE);
    assert_eq!(fixture.plan().failures[0].reason.to_string(), "its machine is paused");
}

#[test]
fn wait_becomes_a_failure_exactly_at_its_timeout() {
    let mut fixture = PlanFixture::converged(&small(1));
    fixture.observed.listening_since = None;
    let limits = fixture.desired.limits;
    let at = |fixture: &PlanFixture, seconds: u32, more: u64| {
        let now = fixture.now.plus(u64::from(seconds) * 1000).plus(more).0 - 1;
        plan(&fixture.desired, &fixture.observed, Timestamp(now)).expect("manifests render")
    };
    // The heartbeat timeout.
    let failures = |plan: &castrum_planner::plan::Plan| {
        plan.failures.iter().map(|d| d.subject.to_string()).collect::<Vec<_>>()
    };
    for node in fixture.nodes() {
        let heartbeat = fixture
            .observed
            .nodes
            .get_mut(&node)
            .and_then(|observed_node| observed_node.heartbeat.as_mut())
            .expect("a heartbeat");
        heartbeat.at = if node.as_str() == "agents-1" { fixture.now } else { fixture.now.plus(3_600_000) };
    }
    assert_eq!(failures(&at(&fixture, limits.heartbeat_seconds, 0)), NONE);
    assert_eq!(failures(&at(&fixture, limits.heartbeat_seconds, 1)), ["agents-1"]);
    assert!(at(&fixture, limits.heartbeat_seconds, 0).wake_at.is_some(), "the plan has a wake-up time");
    // The boot timeout.
    let observed_node = fixture.observed.nodes.get_mut(&name("agents-1")).expect("the node is observed");
    (observed_node.heartbeat, observed_node.awaited_since) = (None, Some(fixture.now));
    assert_eq!(failures(&at(&fixture, limits.boot_seconds, 0)), NONE);
    assert_eq!(failures(&at(&fixture, limits.boot_seconds, 1)), ["agents-1"]);
    // The ready timeout.
    let mut fixture = PlanFixture::converged(&small(1));
    for node in fixture.nodes() {
        let observed_node = fixture.observed.nodes.get_mut(&node).expect("the node is observed");
        observed_node.heartbeat.as_mut().expect("a heartbeat").at = fixture.now.plus(3_600_000);
    }
    fixture.set_phase("agents-1", "gauge", Phase::Settling);
    assert_eq!(failures(&at(&fixture, limits.ready_seconds, 0)), NONE);
    assert_eq!(failures(&at(&fixture, limits.ready_seconds, 1)), ["gauge on agents-1"]);
}

#[test]
fn flapping_component_does_not_reset_its_ready_timeout() {
    let mut fixture = PlanFixture::converged(&small(1));
    let mut now = fixture.now;
    let gauge: castrum_model::names::ComponentName = "gauge".parse().expect("a valid name");
    for turn in 0..40_u64 {
        now = now.plus(10_000);
        let heartbeat = fixture.observed.nodes[&name("agents-1")].heartbeat.as_ref().expect("a heartbeat");
        let mut status = (*heartbeat.status).clone();
        status.sequence += 1;
        let phases = [Phase::Starting, Phase::Settling, Phase::Failing];
        status.components.get_mut(&gauge).expect("the component is installed").phase =
            phases[usize::try_from(turn % 3).expect("the value fits in usize")];
        assert!(fixture.observed.record_status(status, 0, now));
    }
    for node in fixture.nodes() {
        fixture
            .observed
            .nodes
            .get_mut(&node)
            .expect("the node is observed")
            .heartbeat
            .as_mut()
            .expect("a heartbeat")
            .at = now;
    }
    fixture.now = now;
    assert!(fixture.plan().failures.iter().any(|failure| failure.subject.to_string() == "gauge on agents-1"));
}

#[test]
fn failed_step_is_retried_after_backoff_until_it_fails_permanently() {
    let mut fixture = PlanFixture::empty(&small(1));
    let step = "ensure here/network/nodes";
    let id = StepId::Ensure { path: "here/network/nodes".parse().expect("a path") };
    let later = fixture.now.plus(500);
    let busy = FailedAttempt { message: "busy".to_owned(), call: None, retry_at: Some(later) };
    fixture.observed.record_failure(&id, busy, fixture.now);
    let waiting = fixture.plan();
    assert_eq!((waiting.steps.len(), waiting.wake_at), (0, Some(later)));
    fixture.now = later;
    assert_eq!(fixture.steps(), [step]);
    fixture.now = later.plus(3_600_000);
    assert_eq!(
        fixture.plan().failures[0].reason.to_string(),
        "ensure here/network/nodes: busy (attempts: 1)"
    );
    fixture.now = later;
    let denied = FailedAttempt { message: "not allowed".to_owned(), ..FailedAttempt::default() };
    fixture.observed.record_failure(&id, denied, fixture.now);
    let permanent = fixture.plan();
    assert_eq!((permanent.steps.len(), permanent.failures.len()), (0, 1));
    fixture.observed.record_success(&id);
    assert_eq!(fixture.steps(), [step]);
}

#[test]
fn heartbeat_of_a_previous_machine_is_ignored() {
    let mut fixture = PlanFixture::converged(&small(1));
    fixture.now = fixture.now.plus(3_600_000);
    for node in ["masters-2", "agents-1"] {
        let observed_resource = fixture.observed.resources.get_mut(&machine(node)).expect("created");
        observed_resource.machine.as_mut().expect("a machine").created_at = fixture.now;
    }
    for node in fixture.nodes().iter().filter(|node| !["masters-2", "agents-1"].contains(&node.as_str())) {
        fixture
            .observed
            .nodes
            .get_mut(node)
            .expect("the node is observed")
            .heartbeat
            .as_mut()
            .expect("a heartbeat")
            .at = fixture.now;
    }
    let plan = fixture.plan();
    assert_eq!(plan.failures, [], "new machines that are still booting should not fail");
    assert_eq!(plan.steps.iter().map(|step| step.id.to_string()).collect::<Vec<_>>(), ["enroll masters-2"]);
    assert_eq!(fixture.waits_for("node agents-1"), "its agent to connect");
}

#[test]
fn node_is_not_converged_until_it_accepts_its_manifest() {
    let mut fixture = PlanFixture::converged(&small(1));
    let observed_node = fixture.observed.nodes.get_mut(&name("agents-1")).expect("the node is observed");
    let published = observed_node.published.as_mut().expect("the node has a manifest");
    published.generation += 1;
    let status = Arc::clone(&observed_node.heartbeat.as_ref().expect("a heartbeat").status);
    assert_eq!(status.content.as_ref(), Some(&published.content));
    published.content = castrum_model::names::Digest::of(b"another");
    let plan = fixture.plan();
    assert_ne!(plan.progress(), Progress::Converged);
    assert!(fixture.waits_for("node agents-1").starts_with("its agent to apply generation"));
}

#[test]
fn missing_blobs_are_uploaded_only_to_the_master_that_already_has_some() {
    let mut fixture = PlanFixture::converged(&small(1));
    for (master, blobs) in [("masters-1", 0), ("masters-2", 2), ("masters-3", 0)] {
        fixture.edit_status(master, |status| {
            status.blobs = std::mem::take(&mut status.blobs).into_iter().take(blobs).collect();
        });
        fixture.observed.nodes.get_mut(&name(master)).expect("the node is observed").uploaded.clear();
    }
    let steps = fixture.steps();
    assert_eq!(steps, ["upload to masters-2"], "the other masters fetch from the one that has blobs");
}

#[test]
fn bundles_with_the_most_dependents_are_uploaded_first() {
    let mut fixture = PlanFixture::converged(&small(1));
    for master in ["masters-1", "masters-2", "masters-3"] {
        fixture.edit_status(master, |status| status.blobs.clear());
        fixture.observed.nodes.get_mut(&name(master)).expect("the node is observed").uploaded.clear();
    }
    let plan = fixture.plan();
    let Action::Upload { blobs, .. } = &plan.steps[0].action else { panic!("no upload: {plan:#?}") };
    let expected = ["agent", "runtime", "store", "engine", "gauge", "panel", "edge"];
    assert_eq!(*blobs, expected.map(castrum_tests::cluster::blob));
}
