//! The disruption check: each rule rejects an unsafe plan before anything changes, and the check agrees with
//! a brute-force model.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::stack::{ChangeClass, Reversibility};
use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::resource::PowerState;
use castrum_model::status::Phase;
use castrum_planner::change::Change;
use castrum_planner::forecast::forecast;
use castrum_planner::plan::{Action, Forecast, Plan};
use castrum_planner::safety::{AvailabilityRule, DisruptionReport, check_disruption};
use castrum_tests::cluster::Cluster;
use castrum_tests::fixture::{PlanFixture, machine, name};
use proptest::prelude::*;
use serde_json::json;

/// A cluster with the given numbers of masters, private agents and public agents.
fn test_cluster(masters: u32, agents: u32, edges: u32) -> Cluster {
    Cluster::new(castrum_tests::stack::stack())
        .group("masters", Role::Master, masters)
        .group("agents", Role::Agent, agents)
        .group("edges", Role::PublicAgent, edges)
}

/// The observed state of `fixture`, with `cluster` as the desired state.
fn changed(fixture: &PlanFixture, cluster: &Cluster) -> PlanFixture {
    let desired = cluster.desired();
    PlanFixture { desired, ..fixture.clone() }
}

fn preview(fixture: &PlanFixture) -> Forecast {
    forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render")
}

fn check_plan(fixture: &PlanFixture) -> DisruptionReport {
    check_disruption(&fixture.desired, &fixture.observed, &preview(fixture), &[], fixture.now)
}

/// A converged cluster with a pending change to the store.
fn store_changes(masters: u32) -> PlanFixture {
    let cluster = test_cluster(masters, 2, 2);
    changed(&PlanFixture::converged(&cluster), &cluster.clone().set("store", "quota", json!(11)))
}

fn all_change(cluster: &Cluster) -> PlanFixture {
    changed(&PlanFixture::converged(cluster), &cluster.clone().set("runtime", "level", json!(2)))
}

fn pause(fixture: &mut PlanFixture, node: &str) {
    let observed_resource = fixture.observed.resources.get_mut(&machine(node)).expect("the machine exists");
    observed_resource.machine.as_mut().expect("a machine").power = PowerState::Paused;
}

fn switch_off(fixture: &mut PlanFixture, node: &str) {
    let observed_resource = fixture.observed.resources.get_mut(&machine(node)).expect("the machine exists");
    observed_resource.machine.as_mut().expect("a machine").power = PowerState::Off;
}

fn violation_texts(report: &DisruptionReport) -> Vec<String> {
    report.violations.iter().map(|violation| format!("{violation}\n  {}", violation.hint)).collect()
}

fn warning_texts(report: &DisruptionReport) -> Vec<&str> {
    report.warnings.iter().map(|warning| warning.text.as_str()).collect()
}

#[test]
fn store_change_is_refused_while_one_of_three_masters_is_down() {
    let mut fixture = store_changes(3);
    assert!(check_plan(&fixture).is_safe());
    pause(&mut fixture, "masters-3");
    let refused = check_plan(&fixture);
    assert_eq!(
        violation_texts(&refused),
        [
            "masters-3 is already down (its machine is paused); with masters-1 taken down as well, store has only 1 \
             of 3 masters, but quorum needs 2\n  bring masters-3 back or replace it with `castrum node replace`, \
             then apply again; `castrum status` shows what is wrong"
        ]
    );
    assert_eq!((refused.violations[0].rule, refused.violations[0].round), (AvailabilityRule::Quorum, None));
    // With two masters down, the plan passes, because there is no quorum left to lose.
    pause(&mut fixture, "masters-2");
    assert!(check_plan(&fixture).is_safe(), "{:#?}", check_plan(&fixture));
    // An unhealthy component other than the store delays the rollout, but is not a violation.
    let mut fixture = store_changes(3);
    fixture.set_phase("masters-3", "gauge", Phase::Failing);
    fixture.now = fixture.now.plus(1_000_000);
    let now = fixture.now;
    for observed_node in fixture.observed.nodes.values_mut() {
        observed_node.heartbeat.as_mut().expect("a heartbeat").at = now;
    }
    assert!(check_plan(&fixture).is_safe(), "{:#?}", check_plan(&fixture));
}

#[test]
fn change_of_five_masters_is_refused_if_it_leaves_no_margin_for_another_failure() {
    let mut fixture = store_changes(5);
    assert!(warning_texts(&check_plan(&fixture)).is_empty() && check_plan(&fixture).is_safe());
    pause(&mut fixture, "masters-4");
    let refused = check_plan(&fixture);
    assert_eq!(refused.violations[0].rule, AvailabilityRule::OneMoreFailure);
    assert!(
        violation_texts(&refused)[0].contains(
            "masters-4 is already down (its machine is paused); with masters-1 taken down as well, store has only 3 \
             of 5 masters and tolerates no further failure"
        ),
        "{:#?}",
        violation_texts(&refused)
    );
}

#[test]
fn unavoidable_disruption_in_a_small_cluster_is_only_a_warning() {
    let warnings = |cluster: &Cluster| {
        let report = check_plan(&all_change(cluster));
        assert!(report.is_safe(), "{report:#?}");
        warning_texts(&report).join("\n")
    };
    let store = |masters| {
        let report = check_plan(&store_changes(masters));
        assert!(report.is_safe(), "{report:#?}");
        warning_texts(&report).join("\n")
    };
    assert_eq!(store(1), "there is only one master, so changing it interrupts store");
    assert_eq!(store(2), "with two masters the quorum needs both, so changing either interrupts store");
    for masters in [3, 4] {
        assert_eq!(
            store(masters),
            "store tolerates no further failure while a master is being changed; with five masters, it would"
        );
    }
    assert_eq!(store(5), "");
    assert_eq!(
        warnings(&test_cluster(3, 1, 1)),
        "edges-1 is the only public agent, so public traffic is interrupted while it is changed\ngroups agents, \
         edges have one node each, so workloads that run only there are down while that node is changed"
    );
}

#[test]
fn public_agents_are_not_changed_below_their_minimum() {
    let cluster = test_cluster(3, 2, 3).limits(|limits| limits.min_available = Some(2));
    let mut fixture = all_change(&cluster);
    assert!(check_plan(&fixture).is_safe());
    pause(&mut fixture, "edges-2");
    let refused = check_plan(&fixture);
    assert_eq!(
        violation_texts(&refused),
        [
            "edges-2 is already down (its machine is paused); with edges-1 taken down as well, only 1 public agents \
             would be available, but the minimum is 2\n  bring edges-2 back or replace it with `castrum node \
             replace`, then apply again; `castrum status` shows what is wrong"
        ]
    );
    let lower = cluster.limits(|limits| limits.min_available = Some(1)).set("runtime", "level", json!(2));
    assert!(check_plan(&changed(&fixture, &lower)).is_safe());
}

#[test]
fn serving_nodes_are_removed_only_after_their_replacements_serve() {
    let converged = PlanFixture::converged(&test_cluster(3, 2, 2));
    let renamed = Cluster::new(castrum_tests::stack::stack())
        .group("masters", Role::Master, 3)
        .group("workers", Role::Agent, 2)
        .group("ways", Role::PublicAgent, 2);
    let renamed = changed(&converged, &renamed);
    assert!(check_plan(&renamed).is_safe(), "old nodes are decommissioned only after the new ones serve");
    let refused = check_forecast(&renamed, &merge_all_rounds(&preview(&renamed)));
    let rules: Vec<AvailabilityRule> = refused.violations.iter().map(|violation| violation.rule).collect();
    assert_eq!(
        rules,
        [AvailabilityRule::MinAvailable, AvailabilityRule::Agents],
        "{:#?}",
        violation_texts(&refused)
    );
    assert_eq!(
        violation_texts(&refused)[1],
        "workers-1, workers-2 are already down (its machine does not exist); with agents-1, agents-2 taken down as \
         well, no private agent would be available\n  keep the old nodes in the blueprint and apply; remove them \
         only when workers-1, workers-2 are available"
    );
    // Scaling down is allowed while one node serves, and so is scaling to zero.
    assert!(check_plan(&changed(&converged, &test_cluster(3, 1, 1))).is_safe());
    let none = Cluster::new(castrum_tests::stack::stack()).group("masters", Role::Master, 3);
    assert!(check_plan(&changed(&converged, &none)).is_safe());
    // Scaling down is refused if the remaining node is unhealthy.
    let mut unhealthy = changed(&converged, &test_cluster(3, 1, 1));
    unhealthy.set_phase("edges-1", "edge", Phase::Failing);
    assert_eq!(
        violation_texts(&check_forecast(&unhealthy, &merge_all_rounds(&preview(&unhealthy)))),
        [
            "edges-1 is already down (edge is failing there); with edges-2 taken down as well, only 0 public agents \
             would be available, but the minimum is 1\n  keep the old nodes in the blueprint and apply; remove \
             them only when edges-1 is available"
        ]
    );
}

#[test]
fn plan_that_takes_down_a_multi_zone_group_in_all_zones_is_refused() {
    let cluster = test_cluster(3, 2, 2).cloud();
    let mut fixture = all_change(&cluster);
    assert!(check_plan(&fixture).is_safe(), "{:#?}", check_plan(&fixture));
    pause(&mut fixture, "agents-1");
    assert_eq!(
        violation_texts(&check_plan(&fixture)),
        [
            "agents-1 is already down (its machine is paused); with agents-2 taken down as well, no node of group \
             agents would be available in any of its zones\n  bring agents-1 back or replace it with `castrum node \
             replace`, then apply again; `castrum status` shows what is wrong"
        ]
    );
    // The planner's own batches leave more than half of the group, and one node per zone, serving.
    let fixture = all_change(&test_cluster(3, 8, 2).cloud());
    let forecast = preview(&fixture);
    let rounds: Vec<String> =
        forecast.rounds.iter().map(|round| published_in(round, "agents").join(" ")).collect();
    let rounds: Vec<&str> = rounds.iter().map(String::as_str).filter(|round| !round.is_empty()).collect();
    let batches = ["agents-1", "agents-2 agents-3 agents-4", "agents-5 agents-6 agents-7", "agents-8"];
    assert_eq!(rounds, batches);
    assert!(check_plan(&fixture).is_safe());
    let refused = check_forecast(&fixture, &merge_all_rounds(&forecast));
    let zone = refused.violations.iter().find(|violation| violation.rule == AvailabilityRule::Zone);
    assert!(zone.is_none(), "the violation should be reported for the group, not for a zone");
    assert!(
        refused.violations.iter().any(|violation| violation.rule == AvailabilityRule::Group),
        "{:#?}",
        violation_texts(&refused)
    );
    // The last serving node of a zone may be changed on its own, because every node must be changed
    // eventually.
    let mut one = all_change(&test_cluster(3, 4, 2).cloud());
    pause(&mut one, "agents-1");
    assert!(check_plan(&one).is_safe(), "{:#?}", violation_texts(&check_plan(&one)));
}

#[test]
fn plan_that_takes_down_more_than_half_of_a_private_agent_group_is_refused() {
    let fixture = all_change(&test_cluster(3, 5, 2));
    let forecast = preview(&fixture);
    let counts: Vec<usize> =
        forecast.rounds.iter().map(|round| published_in(round, "agents").len()).collect();
    let batch =
        counts.iter().position(|count| *count == 2).expect("a batch of two leaves two serving and one spare");
    let merges: Vec<bool> = (0..counts.len()).map(|at| at > batch).collect();
    assert_eq!(
        violation_texts(&check_forecast(&fixture, &merged(&forecast, &merges)))[0],
        "with agents-2, agents-3, agents-4 and 1 more taken down at once, only 1 of 5 nodes of group agents would \
         be available, but the minimum is 2, plus one spare in case another fails\n  change fewer nodes at once"
    );
    // With one of two agent nodes down, changing the other is refused.
    let mut two = all_change(&test_cluster(3, 2, 2));
    pause(&mut two, "agents-1");
    let fails = "with agents-2 taken down as well, no node of group agents would be available\n  bring agents-1 back or \
         replace it";
    assert!(
        violation_texts(&check_plan(&two))[0].contains(fails),
        "{:#?}",
        violation_texts(&check_plan(&two))
    );
    let mut four = all_change(&test_cluster(3, 4, 2));
    pause(&mut four, "agents-1");
    pause(&mut four, "agents-2");
    assert!(check_plan(&four).is_safe(), "{:#?}", violation_texts(&check_plan(&four)));
}

#[test]
fn batch_larger_than_max_unavailable_is_refused() {
    let cluster = test_cluster(3, 8, 2).limits(|limits| limits.max_unavailable = 3);
    let fixture = all_change(&cluster);
    assert!(check_plan(&fixture).is_safe());
    let refused = check_forecast(&fixture, &merge_all_rounds(&preview(&fixture)));
    let batch = refused
        .violations
        .iter()
        .find(|violation| violation.rule == AvailabilityRule::Batch)
        .expect("refused");
    assert_eq!(
        batch.to_string(),
        "with agents-1, agents-2, agents-3 and 7 more taken down at once, 10 agents would be updating, but \
         `rollout.maxUnavailable` is 3"
    );
    let masters = refused.violations.iter().find(|violation| violation.rule == AvailabilityRule::Quorum);
    assert!(masters.is_none(), "the store is not changed");
}

#[test]
fn refusal_names_the_unhealthy_agents_that_exceed_max_unavailable() {
    let cluster = test_cluster(3, 3, 0).limits(|limits| limits.max_unavailable = 1);
    let mut fixture = all_change(&cluster);
    for agent in 0..3 {
        inject(&mut fixture, &NodeProblem::Unhealthy(agent, 0));
    }
    let refusal = violation_texts(&check_forecast(&fixture, &merge_all_rounds(&preview(&fixture)))).concat();
    assert!(refusal.contains("are already down") && refusal.contains("repair agents-"), "{refusal}");
    assert!(!refusal.contains("as well"), "{refusal}");
}

#[test]
fn restarting_all_masters_at_once_is_refused() {
    let fixture = store_changes(3);
    let refused = check_forecast(&fixture, &merge_all_rounds(&preview(&fixture)));
    assert_eq!(
        violation_texts(&refused),
        [
            "with masters-1, masters-2, masters-3 taken down at once, store has only 0 of 3 masters, but quorum \
             needs 2\n  change the nodes one at a time"
        ]
    );
    assert_eq!(refused.violations[0].round, Some(1));
}

#[test]
fn plans_that_only_start_or_repair_nodes_are_never_refused() {
    let cluster = test_cluster(3, 2, 2);
    assert!(check_plan(&PlanFixture::empty(&cluster)).is_safe(), "a first install should be safe");
    let converged = PlanFixture::converged(&cluster);
    for nodes in [
        &["masters-1"][..],
        &["masters-1", "masters-2", "masters-3"],
        &["agents-1", "agents-2", "edges-1", "edges-2"],
    ] {
        let mut fixture = converged.clone();
        for node in nodes {
            switch_off(&mut fixture, node);
        }
        let forecast = preview(&fixture);
        assert!(
            !forecast.rounds[0].steps.is_empty() && check_plan(&fixture).is_safe(),
            "{:#?}",
            check_plan(&fixture)
        );
    }
    let mut gone = converged.clone();
    for node in ["agents-1", "edges-2"] {
        gone.observed.record_deletion(&machine(node));
        gone.observed.nodes.remove(&name(node));
    }
    assert!(check_plan(&gone).is_safe());
    // A powered-off master is started first, so it serves before the others change.
    let mut fixture = store_changes(3);
    switch_off(&mut fixture, "masters-2");
    assert!(check_plan(&fixture).is_safe(), "{:#?}", violation_texts(&check_plan(&fixture)));
    // The unhealthy master gets the change first, because the change may fix it.
    let mut fixture = store_changes(3);
    fixture.set_phase("masters-2", "store", Phase::Failing);
    assert!(check_plan(&fixture).is_safe(), "{:#?}", violation_texts(&check_plan(&fixture)));
}

#[test]
fn live_changes_are_not_disruptive() {
    let mut fixture = store_changes(3);
    pause(&mut fixture, "masters-3");
    let store: ComponentName = "store".parse().expect("a valid name");
    let change = |class| Change {
        component: store.clone(),
        nodes: BTreeMap::new(),
        class,
        reversibility: Reversibility::Reversible,
        differences: Vec::new(),
    };
    let is_safe = |class| {
        check_disruption(
            &fixture.desired,
            &fixture.observed,
            &preview(&fixture),
            &[change(class)],
            fixture.now,
        )
        .is_safe()
    };
    assert!(is_safe(ChangeClass::Live) && !is_safe(ChangeClass::Restart));
}

fn check_forecast(fixture: &PlanFixture, forecast: &Forecast) -> DisruptionReport {
    check_disruption(&fixture.desired, &fixture.observed, forecast, &[], fixture.now)
}

/// Merges all rounds of a preview into one.
fn merge_all_rounds(forecast: &Forecast) -> Forecast {
    let steps = forecast.rounds.iter().flat_map(|round| round.steps.clone()).collect();
    Forecast { rounds: vec![Plan { steps, ..Plan::default() }], ..forecast.clone() }
}

/// The nodes of `group` that receive a manifest in `round`.
fn published_in(round: &Plan, group: &str) -> Vec<String> {
    let nodes = round.steps.iter().filter_map(|step| match &step.action {
        Action::Publish { manifest, .. } => Some(manifest.node.to_string()),
        _ => None,
    });
    nodes.filter(|node| node.starts_with(group)).collect()
}

/// A minimal model of the cluster: for each node and component, the applied digest and whether it serves.
#[derive(Clone)]
struct ClusterModel {
    nodes: BTreeMap<NodeName, BTreeMap<ComponentName, (String, bool)>>,
}

/// Violations, each as a rule and its subject.
type Violations = BTreeSet<(AvailabilityRule, String)>;

impl ClusterModel {
    fn from_fixture(fixture: &PlanFixture) -> Self {
        let timeout_ms = u64::from(fixture.desired.limits.heartbeat_seconds) * 1000;
        let node = |(name, node): (&NodeName, &castrum_planner::desired::DesiredNode)| {
            let machine =
                fixture.observed.resources.get(&node.machine).and_then(|entry| entry.machine.as_ref());
            let runs =
                machine.is_none_or(|machine| matches!(machine.power, PowerState::On | PowerState::Unknown));
            let heartbeat = fixture.observed.nodes.get(name).and_then(|entry| entry.heartbeat.as_ref());
            let reachable =
                heartbeat.is_some_and(|heartbeat| heartbeat.at.plus(timeout_ms) > fixture.now) && runs;
            let serves = |phase| reachable && matches!(phase, Phase::Healthy | Phase::Settling);
            let installed = heartbeat.into_iter().flat_map(|heartbeat| &heartbeat.status.components);
            let installed =
                installed.map(|(c, status)| (c.clone(), (status.applied.to_string(), serves(status.phase))));
            (name.clone(), installed.collect())
        };
        Self { nodes: fixture.desired.nodes.iter().map(node).collect() }
    }

    fn serves(&self, node: &NodeName) -> bool {
        !self.nodes[node].is_empty() && self.nodes[node].values().all(|(_, serves)| *serves)
    }

    fn without(&self, down: &[(NodeName, BTreeSet<ComponentName>)]) -> Self {
        let mut left = self.clone();
        for (node, interrupted) in down {
            for (name, (_, serves)) in left.nodes.get_mut(node).expect("the node is observed") {
                *serves &= !interrupted.contains(name);
            }
        }
        left
    }
}

fn depends_on(fixture: &PlanFixture, name: &ComponentName, below: &ComponentName) -> bool {
    let requires = fixture.desired.renderer.requires(name);
    name == below || requires.iter().any(|required| depends_on(fixture, required, below))
}

/// The nodes that a round changes, each with its interrupted components.
fn disrupted_nodes(
    fixture: &PlanFixture,
    world: &ClusterModel,
    round: &Plan,
) -> Vec<(NodeName, BTreeSet<ComponentName>)> {
    let publishes = round.steps.iter().filter_map(|step| match &step.action {
        Action::Publish { manifest, .. } => Some(manifest),
        _ => None,
    });
    let disrupted = publishes.map(|manifest| {
        let installed = &world.nodes[&manifest.node];
        let differs = |c: &&castrum_model::manifest::ComponentManifest| {
            installed.get(&c.name).is_some_and(|(applied, _)| *applied != c.digest.to_string())
        };
        let components = manifest.components.iter().map(AsRef::as_ref);
        let differing: Vec<_> = components.filter(differs).map(|c| c.name.clone()).collect();
        let interrupted =
            installed.keys().filter(|name| differing.iter().any(|below| depends_on(fixture, name, below)));
        (manifest.node.clone(), interrupted.cloned().collect::<BTreeSet<_>>())
    });
    disrupted.filter(|(_, interrupted)| !interrupted.is_empty()).collect()
}

fn nodes(fixture: &PlanFixture, role: Role) -> Vec<NodeName> {
    fixture.desired.nodes.iter().filter(|(_, node)| node.role == role).map(|(name, _)| name.clone()).collect()
}

/// Whether the masters have a quorum of a component, and whether they would keep it after any one failure.
fn quorum(world: &ClusterModel, masters: &[NodeName], name: &ComponentName) -> (bool, bool) {
    let has = |node: &NodeName| world.nodes[node].get(name).is_some_and(|(_, serves)| *serves);
    let majority = |failed: Option<&NodeName>| {
        masters.iter().filter(|node| Some(*node) != failed && has(node)).count() * 2 > masters.len()
    };
    (majority(None), masters.iter().all(|failed| majority(Some(failed))))
}

/// The avoidable violations while the nodes in `down` are down. A violation is unavoidable if taking down any
/// single node causes it.
fn avoidable_violations(
    fixture: &PlanFixture,
    world: &ClusterModel,
    down: &[(NodeName, BTreeSet<ComponentName>)],
) -> Violations {
    let left = world.without(down);
    let mut found = Violations::new();
    let masters = nodes(fixture, Role::Master);
    let store: ComponentName = "store".parse().expect("a valid name");
    let before = quorum(world, &masters, &store);
    let after = quorum(&left, &masters, &store);
    let best = |needs_more: usize| masters.len().saturating_sub(1 + needs_more) * 2 > masters.len();
    if before.0 && !after.0 && best(0) {
        found.insert((AvailabilityRule::Quorum, store.to_string()));
    } else if before.1 && after.0 && !after.1 && best(1) {
        found.insert((AvailabilityRule::OneMoreFailure, store.to_string()));
    }
    let public = nodes(fixture, Role::PublicAgent);
    let serving =
        |world: &ClusterModel, members: &[NodeName]| members.iter().filter(|node| world.serves(node)).count();
    let least = fixture.desired.limits.min_public_agents(public.len()).max(1);
    let before = serving(world, &public);
    let after = serving(&left, &public);
    // While several nodes are down, there must be room for one more failure.
    if public.len() > 1 && after < before && after < least + usize::from(before - after > 1) {
        found.insert((AvailabilityRule::MinAvailable, String::new()));
    }
    for (group, zones) in agents_by_group_and_zone(fixture) {
        let all: Vec<NodeName> = zones.values().flatten().cloned().collect();
        let private = fixture.desired.nodes[&all[0]].role == Role::Agent;
        if all.len() == 1 || !(private || zones.len() > 1) {
            continue;
        }
        if serving(world, &all) > 0 && serving(&left, &all) == 0 {
            found.insert((AvailabilityRule::Group, group.clone()));
            continue;
        }
        let before = serving(world, &all);
        let after = serving(&left, &all);
        if private && before - after > 1 && after <= all.len() / 2 {
            found.insert((AvailabilityRule::Half, group.clone()));
        }
        for (zone, nodes) in &zones {
            if serving(world, nodes) > 1 && serving(&left, nodes) == 0 {
                found.insert((AvailabilityRule::Zone, format!("{group} {zone}")));
            }
        }
    }
    let agents = down.iter().filter(|(node, _)| fixture.desired.nodes[node].role != Role::Master).count();
    if agents > fixture.desired.limits.max_unavailable as usize {
        found.insert((AvailabilityRule::Batch, String::new()));
    }
    found
}

/// The agents, by group and zone.
fn agents_by_group_and_zone(fixture: &PlanFixture) -> BTreeMap<String, BTreeMap<String, Vec<NodeName>>> {
    let mut parts: BTreeMap<String, BTreeMap<String, Vec<NodeName>>> = BTreeMap::new();
    for (name, node) in fixture.desired.nodes.iter().filter(|(_, node)| node.role != Role::Master) {
        let zone = fixture.desired.zone_of(node).unwrap_or_default().to_owned();
        parts.entry(node.group.to_string()).or_default().entry(zone).or_default().push(name.clone());
    }
    parts
}

/// Finds violations by trying every subset of the nodes that each round changes.
fn brute_force_violations(fixture: &PlanFixture, forecast: &Forecast) -> Violations {
    let mut world = ClusterModel::from_fixture(fixture);
    let mut found = Violations::new();
    for round in &forecast.rounds {
        let disrupted = disrupted_nodes(fixture, &world, round);
        let mut at_once = Violations::new();
        for chosen in 0..1_u32 << disrupted.len() {
            let down: Vec<_> = disrupted
                .iter()
                .enumerate()
                .filter(|(at, _)| chosen >> at & 1 == 1)
                .map(|(_, one)| one.clone())
                .collect();
            at_once.extend(avoidable_violations(fixture, &world, &down));
        }
        found.extend(most_severe(&at_once));
        for step in &round.steps {
            if let Action::Publish { manifest, .. } = &step.action {
                let updated =
                    manifest.components.iter().map(|c| (c.name.clone(), (c.digest.to_string(), true)));
                world.nodes.insert(manifest.node.clone(), updated.collect());
            }
        }
    }
    found
}

/// Drops the violations that a more severe violation of the same round implies.
fn most_severe(found: &Violations) -> Violations {
    let worse = |(rule, subject): &(AvailabilityRule, String)| match rule {
        AvailabilityRule::OneMoreFailure => found.contains(&(AvailabilityRule::Quorum, subject.clone())),
        AvailabilityRule::Half => found.contains(&(AvailabilityRule::Group, subject.clone())),
        AvailabilityRule::Zone => found
            .contains(&(AvailabilityRule::Group, subject.split(' ').next().unwrap_or_default().to_owned())),
        _ => false,
    };
    found.iter().filter(|one| !worse(one)).cloned().collect()
}

#[derive(Debug, Clone)]
enum NodeProblem {
    Paused(usize),
    Unreachable(usize),
    Unhealthy(usize, usize),
}

fn any_problem() -> impl Strategy<Value = NodeProblem> {
    let n = any::<usize>;
    prop_oneof![
        n().prop_map(NodeProblem::Paused),
        n().prop_map(NodeProblem::Unreachable),
        (n(), n()).prop_map(|(node, component)| NodeProblem::Unhealthy(node, component)),
    ]
}

fn inject(fixture: &mut PlanFixture, problem: &NodeProblem) {
    let (NodeProblem::Paused(n) | NodeProblem::Unreachable(n) | NodeProblem::Unhealthy(n, _)) = problem;
    let node = fixture.nodes()[n % fixture.desired.nodes.len()].clone();
    match problem {
        NodeProblem::Paused(_) => pause(fixture, node.as_str()),
        NodeProblem::Unreachable(_) => {
            let at = Timestamp(fixture.now.0 - 100_000);
            fixture
                .observed
                .nodes
                .get_mut(&node)
                .expect("the node is observed")
                .heartbeat
                .as_mut()
                .expect("a heartbeat")
                .at = at;
        }
        NodeProblem::Unhealthy(_, c) => {
            let components = fixture.desired.components(fixture.desired.nodes[&node].kind());
            let component = components[c % components.len()].to_string();
            fixture.set_phase(node.as_str(), &component, Phase::Failing);
        }
    }
}

/// Merges some rounds of a preview, to produce plans that the planner would not make.
fn merged(forecast: &Forecast, merges: &[bool]) -> Forecast {
    let mut rounds: Vec<Plan> = Vec::new();
    for (at, round) in forecast.rounds.iter().enumerate() {
        match rounds.last_mut().filter(|_| merges.get(at).copied().unwrap_or_default()) {
            Some(last) => last.steps.extend(round.steps.clone()),
            None => rounds.push(Plan { steps: round.steps.clone(), ..Plan::default() }),
        }
    }
    Forecast { rounds, ..forecast.clone() }
}

fn pending_rollout(masters: u32, cloud: bool) -> PlanFixture {
    let cluster = test_cluster(masters, 4, 3)
        .limits(|limits| (limits.max_unavailable, limits.min_ready_seconds) = (2, 0));
    let cluster = if cloud { cluster.cloud() } else { cluster };
    let next = cluster.clone().set("store", "quota", json!(11)).set("runtime", "level", json!(2));
    changed(&PlanFixture::converged(&cluster), &next)
}

thread_local! {
    static FIXTURES: Vec<PlanFixture> = [(1, false), (3, false), (3, true), (4, true), (5, false)].map(|(m, cloud)| pending_rollout(m, cloud)).into();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn disruption_check_agrees_with_brute_force(
        world in 0..5_usize,
        problems in proptest::collection::vec(any_problem(), 0..4),
        merges in proptest::collection::vec(any::<bool>(), 0..8),
    ) {
        let mut fixture = FIXTURES.with(|worlds| worlds[world].clone());
        for one in &problems {
            inject(&mut fixture, one);
        }
        let planned = preview(&fixture);
        for forecast in [merged(&planned, &[]), merged(&planned, &merges)] {
            let report = check_forecast(&fixture, &forecast);
            let found: Violations = report.violations.iter().map(|violation| (violation.rule, String::new())).collect();
            let tried: Violations = brute_force_violations(&fixture, &forecast).into_iter().map(|(rule, _)| (rule, String::new())).collect();
            prop_assert_eq!(found, tried, "{:#?}", violation_texts(&report));
        }
    }
}
