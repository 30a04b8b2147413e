//! Machine replacement: masters first and one at a time, then agents in batches within the disruption limits.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{
    Digest, GroupName, NodeName, ResourceKind, ResourcePath, Role, SiteName, Timestamp,
};
use castrum_model::resource::{Capabilities, Disk, MachineProperty, PowerState, UnobservedSite};
use castrum_model::status::Phase;
use castrum_planner::change::{MachineDiff, update_replacement_marks};
use castrum_planner::forecast::forecast;
use castrum_planner::membership::{MasterChangeError, masters_to_pin};
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, Condition, FailureArea, Progress, Step};
use castrum_planner::record::{NodeLifecycle, StateChange, machine_configs};
use castrum_planner::safety::{AvailabilityRule, check_disruption};
use castrum_provider_sim::{ComponentBehavior, Faults, Range, Settings, Sim, SimEventKind};
use castrum_tests::assertions::{assert_converged, min_serving_nodes};
use castrum_tests::cluster::{Cluster, SITE, small};
use castrum_tests::fixture::{PlanFixture, machine, name};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::state::StateFixture as _;

fn replace(harness: &Harness, nodes: impl IntoIterator<Item = NodeName>) {
    harness.project.change(|record| record.state.mark_for_replacement(nodes));
}

/// A cluster with enough spare nodes to replace any of them.
fn cluster(agents: u32, at_once: u32) -> Cluster {
    small(agents).group("edges", Role::PublicAgent, 3).limits(|limits| limits.max_unavailable = at_once)
}

/// Settings in which each node has one task that takes two seconds to end.
fn busy() -> Settings {
    let component =
        ComponentBehavior { tasks: 1, end: Range::exactly(2_000), ..ComponentBehavior::default() };
    Settings { component, ..Settings::default() }
}

/// For each replacement, in order: the node, when its machine went off, and when the new machine was fully
/// healthy.
fn outages(harness: &Harness, from: usize) -> Vec<(NodeName, Timestamp, Timestamp)> {
    let desired = harness.desired();
    let mut healthy: BTreeMap<NodeName, BTreeSet<String>> = BTreeMap::new();
    let mut all: Vec<(NodeName, Timestamp, Timestamp)> = Vec::new();
    for event in harness.world.events().into_iter().skip(from) {
        match event.kind {
            SimEventKind::PoweredOff => {
                healthy.remove(&event.node);
                all.push((event.node, event.at, Timestamp(u64::MAX)));
            }
            SimEventKind::Healthy(component) => {
                let components = healthy.entry(event.node.clone()).or_default();
                components.insert(component.to_string());
                let role = desired.nodes[&event.node].role;
                if components.len() == desired.components(role.into()).len()
                    && let Some(outage) = all
                        .iter_mut()
                        .find(|(node, _, until)| *node == event.node && *until == Timestamp(u64::MAX))
                {
                    outage.2 = event.at;
                }
            }
            _ => {}
        }
    }
    all
}

/// The largest number of nodes that were down at once.
fn max_down_at_once(periods: &[(NodeName, Timestamp, Timestamp)]) -> usize {
    let at =
        |begun: Timestamp| periods.iter().filter(move |(_, from, until)| *from <= begun && begun < *until);
    periods.iter().map(|(_, begun, _)| at(*begun).count()).max().unwrap_or_default()
}

#[test]
fn replacing_all_machines_starts_with_masters_and_proceeds_in_batches() {
    on_sim(async {
        let harness = Harness::new(cluster(5, 2), busy());
        harness.apply().await.expect("manifests render");
        harness.world.record();
        let nodes: Vec<NodeName> = harness.desired().nodes.keys().cloned().collect();
        let created = harness.world.audit().created;
        replace(&harness, nodes.clone());
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
        assert_eq!(
            harness.world.audit().created - created,
            nodes.len() as u64,
            "each machine was re-created once"
        );
        assert!(harness.project.cluster_record().state.replaced_nodes().is_empty());
        let all = outages(&harness, 0);
        let role = |node: &NodeName| harness.desired().nodes[node].role;
        let outages_of = |expected: Role| {
            all.iter().filter(|(node, ..)| role(node) == expected).cloned().collect::<Vec<_>>()
        };
        let masters = outages_of(Role::Master);
        let agents = outages_of(Role::Agent);
        let edges = outages_of(Role::PublicAgent);
        assert_eq!((masters.len(), agents.len(), edges.len()), (3, 5, 3));
        assert_eq!(max_down_at_once(&masters), 1, "{masters:?}");
        let last = masters.iter().map(|(.., until)| *until).max().expect("masters were replaced");
        let others: Vec<_> = agents.iter().chain(&edges).cloned().collect();
        assert!(others.iter().all(|(_, from, _)| *from >= last), "agents come after masters: {all:?}");
        assert_eq!(max_down_at_once(&others), 2, "{others:?}");
        let canary = u64::from(harness.desired().limits.min_ready_seconds) * 1000;
        for group in [agents, edges] {
            let (_, _, first_healthy) = group[0];
            assert!(group[1..].iter().all(|(_, from, _)| from.since(first_healthy) >= canary), "{group:?}");
        }
        let (_, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(recorder.started(), Vec::<String>::new());
    });
}

#[test]
fn replacement_machine_that_never_boots_blocks_further_replacements() {
    on_sim(async {
        let faults = |never: &[&str]| Settings {
            faults: Faults {
                never_boots: never.iter().map(|node| name(node)).collect(),
                ..Faults::default()
            },
            ..busy()
        };
        let mut harness = Harness::new(cluster(4, 2), faults(&[]));
        harness.apply().await.expect("manifests render");
        harness.set_settings(faults(&["agents-1"]));
        replace(&harness, (1..=4).map(|n| name(&format!("agents-{n}"))));
        harness.world.record();
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        let off: Vec<NodeName> = outages(&harness, 0).into_iter().map(|(node, ..)| node).collect();
        assert_eq!(off, [name("agents-1")]);
        let waits =
            outcome.plan.blocked.iter().find(|wait| wait.subject.to_string() == "replacement of agents-2");
        assert!(waits.is_some_and(|wait| wait.stalled), "{:#?}", outcome.plan.blocked);
        // Once the machine boots, the next run replaces the rest.
        harness.set_settings(faults(&[]));
        replace(&harness, [name("agents-1")]);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
    });
}

#[test]
fn interrupted_master_replacement_never_loses_quorum() {
    for after in (0..120_000).step_by(8_000) {
        on_sim(async {
            let harness = Harness::new(small(1), Settings::default());
            harness.apply().await.expect("manifests render");
            let created = harness.world.audit().created;
            replace(&harness, [1, 2, 3].map(|n| name(&format!("masters-{n}"))));
            harness.world.record();
            harness.apply_stopped_after(after).await;
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{after} {:#?}", outcome.plan);
            assert_converged(&harness);
            assert_eq!(harness.world.audit().created, created + 3, "{after}");
            assert_eq!(max_down_at_once(&outages(&harness, 0)), 1, "{after}");
        });
    }
}

/// A converged fixture with `nodes` marked for replacement.
fn to_replace(cluster: &Cluster, nodes: &[&str]) -> PlanFixture {
    let mut fixture = PlanFixture::converged(cluster);
    fixture.desired.state.mark_for_replacement(nodes.iter().map(|node| name(node)));
    fixture
}

#[test]
fn forecast_follows_a_replacement_of_one_node_at_a_time_to_its_end() {
    let mut fixture = PlanFixture::converged(&cluster(80, 1));
    let nodes: Vec<_> = fixture.desired.nodes.keys().cloned().collect();
    fixture.desired.state.mark_for_replacement(nodes.clone());

    let forecast = forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render");

    assert_eq!(forecast.progress, Progress::Converged);
    assert!(forecast.rounds.len() > 500, "{} rounds", forecast.rounds.len());
    let steps = forecast.rounds.iter().flat_map(|round| &round.steps);
    assert_eq!(steps.filter(|step| matches!(step.action, Action::Remove { .. })).count(), nodes.len());
}

#[test]
fn replaced_master_is_removed_as_a_member_before_its_machine_is_deleted() {
    let mut fixture = to_replace(&small(1), &["masters-2"]);
    let waits = fixture.condition("remove here/machine/masters-2");
    assert_eq!(waits, Some(Condition::Turn), "{:#?}", fixture.plan().blocked);
    assert!(fixture.steps().iter().all(|step| !step.contains("machine/masters-2")), "{:?}", fixture.steps());
    fixture.desired.state.edit_members(|members| {
        for member_list in members.values_mut() {
            member_list.members.remove(&name("masters-2"));
        }
    });
    let plan = fixture.plan();
    let steps: Vec<String> = plan.steps.iter().map(|step| step.id.to_string()).collect();
    assert!(
        steps.iter().any(|id| id == "cordon masters-2" || id == "remove here/machine/masters-2"),
        "{steps:?}"
    );
    assert!(
        !steps.iter().any(|step| step.starts_with("record members of")),
        "the old machine is added again: {steps:?}"
    );
    assert!(!steps.iter().any(|step| step.starts_with("publish masters-2")), "{steps:?}");
}

#[test]
fn the_only_master_is_not_replaced() {
    let mut one = small(1);
    one.blueprint.groups.get_mut("masters").expect("a group").count = 1;
    let fixture = to_replace(&one, &["masters-1"]);
    let pinned = BTreeSet::from([name("masters-1")]);
    let refused = masters_to_pin(&pinned, &fixture.desired, &fixture.observed);
    assert_eq!(refused, Err(MasterChangeError::OnlyMember { node: name("masters-1") }));
    let three = to_replace(&small(1), &["masters-1"]);
    let pinned = (1..=3).map(|n| name(&format!("masters-{n}"))).collect();
    assert_eq!(masters_to_pin(&pinned, &three.desired, &three.observed), Ok(pinned.clone()));
    // A master is not replaced until the member list is recorded.
    let mut unknown = three.clone();
    unknown.desired.state.edit_members(std::collections::BTreeMap::clear);
    assert_eq!(masters_to_pin(&pinned, &unknown.desired, &unknown.observed), Ok(pinned.clone()));
    assert_eq!(unknown.condition("replacement of masters-1"), Some(Condition::Turn));
    assert!(!unknown.steps().iter().any(|step| step.contains("machine/masters-1")), "{:?}", unknown.steps());
}

#[test]
fn no_master_is_replaced_if_the_stack_has_no_membership_scripts() {
    let mut fixed = small(1);
    fixed.stack.components.values_mut().for_each(|component| component.members = None);
    let fixture = to_replace(&fixed, &["masters-1"]);
    let pinned = (1..=3).map(|n| name(&format!("masters-{n}"))).collect();
    let refused = masters_to_pin(&pinned, &fixture.desired, &fixture.observed);
    assert_eq!(refused, Err(MasterChangeError::OnlyMember { node: name("masters-1") }));
    let plan = fixture.plan();
    let failure =
        plan.failures.iter().find(|failure| failure.subject.to_string() == "replacement of masters-1");
    assert_eq!(failure.map(|failure| failure.area), Some(FailureArea::Safety), "{:#?}", plan.failures);
    assert!(!fixture.steps().iter().any(|step| step.contains("machine/masters-1")), "{:?}", fixture.steps());
}

/// The node whose membership the plan changes.
fn member_to_remove(fixture: &PlanFixture) -> Option<String> {
    fixture.plan().steps.into_iter().find_map(|step| match step.action {
        Action::SetMembers { member_list, .. } => member_list.change.map(|change| change.node.to_string()),
        _ => None,
    })
}

#[test]
fn missing_master_is_not_treated_as_dead_while_any_site_is_unobserved() {
    let mut fixture = PlanFixture::converged(&small(1));
    fixture.observed.resources.remove(&machine("masters-3"));
    fixture.observed.nodes.remove(&name("masters-3"));
    fixture.observed.unobserved.push(UnobservedSite {
        site: elsewhere(),
        kind: None,
        reason: "asleep".to_owned(),
    });
    assert_eq!(member_to_remove(&fixture), None);
    fixture.observed.unobserved.clear();
    assert_eq!(member_to_remove(&fixture), Some("masters-3".to_owned()), "{:#?}", fixture.plan().blocked);
}

#[test]
fn unhealthy_master_is_replaced_first() {
    let nodes = ["masters-1", "masters-2", "masters-3"];
    let mut fixture = to_replace(&small(1), &nodes);
    let checked = |fixture: &mut PlanFixture| {
        for node in nodes {
            fixture.edit_status(node, |status| {
                let at = status.at;
                let checks = status.components.values_mut().flat_map(|c| c.checks.values_mut());
                checks.for_each(|check| check.at = at.plus(1));
            });
        }
    };
    checked(&mut fixture);
    assert_eq!(member_to_remove(&fixture), Some("masters-3".to_owned()), "{:#?}", fixture.plan().blocked);
    fixture.set_phase("masters-1", "store", Phase::Failing);
    fixture.set_phase("masters-1", "pool", Phase::Failing);
    assert_eq!(member_to_remove(&fixture), Some("masters-1".to_owned()), "{:#?}", fixture.plan().blocked);
}

#[test]
fn member_removal_counts_as_one_master_down() {
    let check_replacement = |cluster: &Cluster| {
        let fixture = to_replace(cluster, &["masters-1"]);
        let mut rounds =
            forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render");
        assert_eq!(rounds.progress, Progress::Converged, "{:#?}", rounds.rounds.last());
        // Keep only the first member removal.
        let removes_member = |step: &Step| {
            matches!(step.reason, castrum_planner::plan::StepReason::MemberChangeRequested { .. })
                && step.reason.to_string().contains("will remove")
        };
        rounds.rounds.retain(|round| round.steps.iter().any(removes_member));
        rounds.rounds.truncate(1);
        rounds.rounds[0].steps.retain(removes_member);
        check_disruption(&fixture.desired, &fixture.observed, &rounds, &[], fixture.now)
    };
    let few = check_replacement(&small(1));
    assert!(
        few.is_safe() && few.warnings.iter().any(|warning| warning.rule == AvailabilityRule::OneMoreFailure),
        "{few:#?}"
    );
    let mut five = small(1);
    five.blueprint.groups.get_mut("masters").expect("a group").count = 5;
    let five = check_replacement(&five);
    assert!(
        five.is_safe()
            && !five.warnings.iter().any(|warning| warning.rule == AvailabilityRule::OneMoreFailure),
        "{five:#?}"
    );
}

fn elsewhere() -> SiteName {
    "there".parse().expect("a valid name")
}

/// The cluster with one of its groups in another site.
fn moved(mut cluster: Cluster, group: &str) -> Cluster {
    cluster.blueprint.sites.get_mut(SITE).expect("a site").node_ranges = vec!["10.0.0.0/16".to_owned()];
    let mut site = cluster.blueprint.sites[SITE].clone();
    site.node_ranges = vec!["10.1.0.0/16".to_owned()];
    cluster.blueprint.sites.insert(elsewhere(), site);
    cluster.blueprint.groups.get_mut(group).expect("a group").site = elsewhere();
    cluster
}

#[test]
fn group_moves_to_another_site_in_batches() {
    for (group, nodes) in [("agents", 4), ("masters", 3)] {
        let mut fixture = PlanFixture::converged(&cluster(4, 2));
        let record = |fixture: &PlanFixture, cluster: &Cluster| {
            let mut record = cluster.record.clone();
            record.state.copy_membership(&fixture.desired.state);
            record
        };
        let cluster = moved(cluster(4, 2), group);
        fixture.desired = cluster.desired_with(&record(&fixture, &cluster));
        let first = format!("{group}-1");
        assert!(
            !fixture.steps().iter().any(|step| step.starts_with("ensure there/machine")),
            "{:?}",
            fixture.steps()
        );
        let rounds = forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render");
        assert_eq!(rounds.progress, Progress::Converged, "{group}: {:#?}", rounds.rounds.last());
        let report = check_disruption(&fixture.desired, &fixture.observed, &rounds, &[], fixture.now);
        assert!(report.is_safe(), "{group}: {:#?}", report.violations);
        let steps: Vec<Vec<String>> = rounds
            .rounds
            .iter()
            .map(|round| round.steps.iter().map(|step| step.id.to_string()).collect())
            .collect();
        let at = |id: &str| steps.iter().position(|round| round.iter().any(|step| step == id));
        for n in 1..=nodes {
            let gone = format!("remove here/machine/{group}-{n}");
            let created = format!("ensure there/machine/{group}-{n}");
            assert!(at(&gone).expect("removed") < at(&created).expect("created"), "{group}-{n}: {steps:#?}");
        }
        let most =
            steps.iter().map(|round| round.iter().filter(|id| id.starts_with("remove here/m")).count()).max();
        assert!(most <= Some(2), "{steps:#?}");
        // A node that already has its new machine is not cordoned because of the old one.
        let mut both = fixture.clone();
        let mut new_machine = both.observed.resources[&machine(&first)].clone();
        new_machine.path.site = elsewhere();
        both.observed.record_resource(new_machine);
        let steps = both.steps();
        assert!(!steps.iter().any(|step| step.contains(&format!("cordon {first}"))), "{steps:?}");
    }
}

#[test]
fn groups_keep_serving_while_one_apply_moves_them_to_another_site() {
    on_sim(async {
        let mut harness = Harness::new(cluster(4, 2), busy());
        harness.apply().await.expect("manifests render");
        harness.world.record();
        harness.cluster = moved(moved(cluster(4, 2), "agents"), "edges");
        let (mut engine, _, _canceller) = harness.engine();
        let there =
            Sim::with(&harness.world, elsewhere(), busy()).expect("the simulator has no state file to load");
        engine.sites.0.insert(elsewhere(), std::sync::Arc::new(there));
        let outcome = engine.converge(harness.desired()).await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
        let agents = ["agents-1", "agents-2", "agents-3", "agents-4"];
        assert_eq!(min_serving_nodes(&harness, Role::Agent, &agents, &agents), 3);
        let edges = ["edges-1", "edges-2", "edges-3"];
        assert_eq!(min_serving_nodes(&harness, Role::PublicAgent, &edges, &edges), 2);
    });
}

/// Changes the roles of groups and records the resulting replacements, as `apply` does at its start.
fn change_roles(harness: &mut Harness, observed: &Observed, roles: [(&str, Role); 2]) {
    let none = BTreeMap::new();
    let before = machine_configs(&harness.cluster.blueprint, &none);
    harness.project.apply(StateChange::SetAppliedMachines(before));
    for (group, role) in roles {
        harness.cluster.blueprint.groups.get_mut(group).expect("a group").role = role;
    }
    let replacements = MachineDiff::new(
        &harness.project.cluster_record(),
        machine_configs(&harness.cluster.blueprint, &none),
        &none,
    );
    let desired = harness.desired();
    harness.project.change(|record| replacements.record(&mut record.state, &desired, observed));
}

#[test]
fn node_keeps_its_data_disks_until_its_machine_is_deleted() {
    let mut cluster = small(2);
    let mut fixture = PlanFixture::converged(&cluster);
    let mut record = cluster.record.clone();
    let sites = cluster.capabilities(|provider| provider.immutable = [MachineProperty::Disks].into());
    record.state.apply(StateChange::SetAppliedMachines(machine_configs(&cluster.blueprint, &sites)));

    // The second change comes before any machine is replaced.
    for mount in ["/first", "/second"] {
        let disks = vec![Disk { size_gib: 10, mount: mount.to_owned() }];
        cluster.blueprint.groups.get_mut("agents").expect("a group").disks = disks;
        fixture.desired = cluster.desired();
        let changes = MachineDiff::new(&record, machine_configs(&cluster.blueprint, &sites), &sites);
        changes.record(&mut record.state, &fixture.desired, &fixture.observed);
    }
    fixture.desired.state = record.state;
    fixture.observed.record_deletion(&machine("agents-1"));

    let nodes = &fixture.desired.adjusted_to(&fixture.observed).nodes;
    assert_eq!(nodes["agents-1"].disks[0].mount, "/second");
    assert_eq!(nodes["agents-2"].disks, []);
}

const SWAPPED_ROLES: [(&str, Role); 2] = [("agents", Role::PublicAgent), ("edges", Role::Agent)];

#[test]
fn role_change_replaces_machines_while_each_role_keeps_serving() {
    for (count, public) in [(3, 2), (1, 1)] {
        on_sim(async {
            let mut harness = Harness::new(small(count).group("edges", Role::PublicAgent, count), busy());
            let (outcome, _) = harness.apply().await.expect("manifests render");
            let created = harness.world.audit().created;
            harness.world.record();
            change_roles(&mut harness, &outcome.observed, SWAPPED_ROLES);
            let rounds = forecast(&harness.desired(), &outcome.observed, harness.world.now())
                .expect("manifests render");
            assert_eq!(rounds.progress, Progress::Converged, "{:#?}", rounds.rounds.last());
            let report =
                check_disruption(&harness.desired(), &outcome.observed, &rounds, &[], harness.world.now());
            assert!(report.is_safe(), "{:#?}", report.violations);
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_converged(&harness);
            assert_eq!(
                harness.world.audit().created - created,
                u64::from(count) * 2,
                "each machine was re-created once"
            );
            let record = harness.project.cluster_record();
            assert!(
                record.state.replaced_nodes().is_empty() && record.state.previous_roles().next().is_none(),
                "{record:#?}"
            );
            let agents = ["agents-1", "agents-2", "agents-3"];
            let edges = ["edges-1", "edges-2", "edges-3"];
            let agents = &agents[..count as usize];
            let edges = &edges[..count as usize];
            assert!(min_serving_nodes(&harness, Role::PublicAgent, edges, agents) >= public);
            // The only private agent must go down to become the public one.
            assert!(min_serving_nodes(&harness, Role::Agent, agents, edges) >= usize::from(count > 1));
            assert_old_machines_keep_their_role(&harness, agents);
        });
    }
}

/// Asserts that no old machine received a component of its new role.
fn assert_old_machines_keep_their_role(harness: &Harness, nodes: &[&str]) {
    for node in nodes {
        let node_events = harness.world.events().into_iter().filter(|event| event.node.as_str() == *node);
        let before = node_events.take_while(|event| event.kind != SimEventKind::PoweredOff);
        let published = before.filter_map(|event| match event.kind {
            SimEventKind::Published(_, components) => Some(components),
            _ => None,
        });
        assert!(published.flatten().all(|component| component.as_str() != "edge"), "{node}");
    }
}

#[test]
fn interrupted_role_change_can_be_finished_or_reverted() {
    for after in (0..60_000).step_by(4_000) {
        on_sim(async {
            let mut harness = Harness::new(small(1), busy());
            let (outcome, _) = harness.apply().await.expect("manifests render");
            let created = harness.world.audit().created;
            change_roles(&mut harness, &outcome.observed, SWAPPED_ROLES);
            harness.apply_stopped_after(after).await;
            let back = after % 8_000 == 0;
            if back {
                let (engine, ..) = harness.engine();
                let observed = engine.observe(&harness.desired()).await;
                change_roles(
                    &mut harness,
                    &observed,
                    [("agents", Role::Agent), ("edges", Role::PublicAgent)],
                );
            }
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{after} {:#?}", outcome.plan);
            assert_converged(&harness);
            let created = harness.world.audit().created - created;
            assert!(if back { created <= 4 } else { created == 2 }, "{after}: {created}");
        });
    }
}

#[test]
fn moved_machine_is_not_created_while_its_old_site_is_unobserved() {
    let mut fixture = PlanFixture::converged(&cluster(2, 1));
    fixture.desired = moved(cluster(2, 1), "agents").desired_with(&{
        let mut record = cluster(2, 1).record;
        record.state.copy_membership(&fixture.desired.state);
        record
    });
    let network: ResourcePath = "here/network/nodes".parse().expect("a path");
    let mut new_network = fixture.observed.resources[&network].clone();
    new_network.path.site = elsewhere();
    fixture.observed.record_resource(new_network);
    fixture.observed.resources.retain(|path, _| path.name != "agents-1");
    fixture.observed.unobserved.push(UnobservedSite {
        site: SITE.parse().expect("a valid name"),
        kind: None,
        reason: "asleep".to_owned(),
    });
    assert!(
        !fixture.steps().iter().any(|step| step == "ensure there/machine/agents-1"),
        "{:?}",
        fixture.steps()
    );
    assert_eq!(
        fixture.condition("there/machine/agents-1"),
        Some(Condition::Site { site: SITE.parse().expect("a valid name") })
    );
    assert!(
        fixture.plan().blocked.iter().all(|wait| wait.condition != Condition::Site { site: elsewhere() })
    );
    // The new machine is not created even after the heartbeat timeout.
    let timeout_ms = u64::from(fixture.desired.limits.heartbeat_seconds) * 1000;
    fixture.now = fixture.now.plus(timeout_ms + 1_000);
    assert!(
        !fixture.steps().iter().any(|step| step == "ensure there/machine/agents-1"),
        "{:?}",
        fixture.steps()
    );
    fixture.observed.unobserved.clear();
    assert!(
        fixture.steps().iter().any(|step| step == "ensure there/machine/agents-1"),
        "{:?}",
        fixture.steps()
    );
}

#[test]
fn replacement_marks_follow_which_observed_machines_differ_from_the_blueprint() {
    let cluster = small(3);
    let mut fixture = PlanFixture::converged(&cluster);
    let fixed = [MachineProperty::Cpus].into();
    let capabilities =
        [(SITE.parse().expect("a valid name"), Capabilities { immutable: fixed, ..Capabilities::default() })]
            .into();
    let group: GroupName = "agents".parse().expect("a valid name");
    let specs = machine_configs(&cluster.blueprint, &capabilities);
    let mut other = machine_configs(&cluster.blueprint, &capabilities);
    other.get_mut(&group).expect("agents").cpus += 2;
    // The operator changed the size, one machine was replaced, and the change was then reverted.
    fixture.observed.resources.get_mut(&machine("agents-2")).expect("the machine exists").spec =
        Some(Digest::of(b"other"));
    let mut begun = cluster.record.clone();
    begun.state.apply(StateChange::SetAppliedMachines(other));
    begun.state.mark_for_replacement([name("agents-1")]);
    let replacements = MachineDiff::new(&begun, specs.clone(), &capabilities);
    let mut record = begun.clone();
    replacements.record(&mut record.state, &fixture.desired, &fixture.observed);
    assert_eq!(
        (record.state.replaced_nodes(), record.state.applied_machines()),
        ([&name("agents-2")].into(), &specs)
    );
    assert_eq!(
        replacements.changes(&record.state)[0].nodes,
        [name("agents-2")].into(),
        "machines that match the blueprint are not listed"
    );
    // An explicitly requested replacement happens regardless of the machine's spec. Other needless
    // replacements are cancelled.
    let mut named = begun.state.clone();
    named.apply(StateChange::BeginReplacement(name("agents-1")));
    named.request_replacement(&name("agents-3"));
    let nodes = [name("agents-1"), name("agents-2"), name("agents-3")];
    update_replacement_marks(&mut named, &fixture.desired, &fixture.observed, &nodes);
    let pending = |requested| NodeLifecycle::ReplacementPending {
        requested,
        previous_role: None,
        decommissioned_at: None,
    };
    let cancelled = NodeLifecycle::Decommissioning { since: fixture.observed.taken_at };
    assert_eq!(
        *named.lifecycles(),
        nodes.into_iter().zip([cancelled, pending(false), pending(true)]).collect()
    );
    // The machine spec of a group is first recorded in the state file only once its machines match the
    // blueprint.
    let unknown = MachineDiff::new(&cluster.record, specs.clone(), &capabilities);
    let mut record = cluster.record.clone();
    unknown.record(&mut record.state, &fixture.desired, &fixture.observed);
    assert!(
        !record.state.applied_machines().contains_key(&group)
            && record.state.applied_machines().len() == specs.len() - 1
    );
    assert!(record.state.replaced_nodes().is_empty());
    // Nothing is recorded while the site is unobserved.
    let mut record = begun.clone();
    fixture.observed.unobserved.push(UnobservedSite {
        site: SITE.parse().expect("a valid name"),
        kind: None,
        reason: "asleep".to_owned(),
    });
    fixture.observed.resources.clear();
    replacements.record(&mut record.state, &fixture.desired, &fixture.observed);
    assert_eq!(record, begun);
}

#[test]
fn volumes_of_a_moving_machine_are_removed_after_the_machine() {
    let before = cluster(2, 1).cloud();
    let mut fixture = PlanFixture::converged(&before);
    let after = moved(before.clone(), "agents");
    let mut record = after.record.clone();
    record.state.copy_membership(&fixture.desired.state);
    fixture.desired = after.desired_with(&record);
    let is_volume = |path: &ResourcePath| path.kind == ResourceKind::Volume && path.site.as_str() == SITE;
    assert!(fixture.observed.resources.keys().any(is_volume));
    let rounds = forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render").rounds;
    let at = |id: &str| {
        rounds.iter().position(|round| round.steps.iter().any(|step| step.id.to_string().starts_with(id)))
    };
    let machines =
        (1..=2).map(|n| at(&format!("remove here/machine/agents-{n}")).expect("the machine is deleted"));
    assert!(at("remove here/volume") > machines.max(), "{rounds:#?}");
}

#[test]
fn last_serving_public_agent_is_not_replaced() {
    let two = small(1).group("edges", Role::PublicAgent, 2).limits(|limits| limits.min_available = Some(0));
    let mut fixture = to_replace(&two, &["edges-2"]);
    let stays = fixture.observed.nodes.get_mut(&name("edges-1")).expect("the node is observed");
    stays.healthy_period.as_mut().expect("the node is healthy").since = Timestamp(0);
    assert!(fixture.steps().contains(&"cordon edges-2".to_owned()), "{:?}", fixture.steps());
    let observed_resource =
        fixture.observed.resources.get_mut(&machine("edges-1")).expect("the machine exists");
    observed_resource.machine.as_mut().expect("a machine").power = PowerState::Paused;
    assert!(!fixture.steps().contains(&"cordon edges-2".to_owned()), "{:?}", fixture.steps());
    assert!(fixture.waits_for("replacement of edges-2").contains("1 other public agents to be available"));
}

#[test]
fn single_node_groups_can_be_replaced() {
    for cluster in [small(1), small(2), small(1).cloud(), small(2).cloud()] {
        on_sim(async {
            let harness = Harness::new(cluster.clone(), Settings::default());
            harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
            replace(&harness, harness.desired().nodes.keys().cloned().collect::<Vec<_>>());
            let ended = tokio::time::timeout(std::time::Duration::from_hours(2), harness.apply()).await;
            let (outcome, _) = ended.expect("the run ends").expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert!(harness.project.cluster_record().state.replaced_nodes().is_empty());
        });
    }
}
