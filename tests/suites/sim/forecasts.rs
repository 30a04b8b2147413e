//! The preview and the run use the same `plan` function, so they must agree. Also holds property tests for
//! both.

use std::collections::BTreeSet;

use castrum_config::stack::Stack;
use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::resource::PowerState;
use castrum_model::status::Phase;
use castrum_planner::deployed;
use castrum_planner::forecast::{forecast, forecast_each_node};
use castrum_planner::observed::{FailedAttempt, Observed};
use castrum_planner::plan::{Action, Forecast, Plan, Progress, StepId};
use castrum_planner::planner::{Planner, plan};
use castrum_planner::safety::check_disruption;
use castrum_provider_sim::Settings;
use castrum_tests::cluster::{Cluster, kubernetes, small};
use castrum_tests::fixture::{PlanFixture, machine, name, rounds};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::stack;
use castrum_tests::state::StateFixture as _;
use proptest::prelude::*;
use serde_json::json;

fn cluster_of(stack: Stack, masters: u32, agents: u32, edges: u32) -> Cluster {
    Cluster::new(stack).group("masters", Role::Master, masters).group("agents", Role::Agent, agents).group(
        "edges",
        Role::PublicAgent,
        edges,
    )
}

#[test]
fn nodes_not_yet_reached_by_a_rollout_are_reported_with_their_old_version() {
    let converged = PlanFixture::converged(&small(2));
    let store: ComponentName = "store".parse().expect("a valid name");
    let deployed_counts = |fixture: &PlanFixture| {
        let desired = &fixture.desired;
        let observed = &fixture.observed;
        let now = fixture.now;
        let (preview, versions) =
            deployed::forecast_and_compare(desired, observed, now).expect("manifests render");
        assert_eq!(preview, forecast(desired, observed, now).expect("manifests render"));
        let version = versions.of_component(&store);
        (version.up_to_date, version.differing.values().map(BTreeSet::len).sum::<usize>())
    };
    assert_eq!(deployed_counts(&converged), (3, 0));
    let mut changed = converged.clone();
    changed.desired = small(2).set("store", "quota", json!(11)).desired();
    changed.desired.state.copy_membership(&converged.desired.state);
    assert_eq!(deployed_counts(&changed), (0, 3));
    let away = changed.observed.resources.get_mut(&machine("masters-3")).expect("the machine exists");
    away.machine.as_mut().expect("a machine").power = PowerState::Paused;
    assert!(changed.steps().is_empty(), "no master may be changed");
    assert_eq!(deployed_counts(&changed), (0, 3));
}

/// The sorted step ids of all rounds. Duplicates are kept, because such a step runs twice.
fn previewed_steps(cluster: &Cluster, observed: &Observed, now: Timestamp) -> Vec<String> {
    let forecast = forecast(&cluster.desired(), observed, now).expect("manifests render").expanded();
    assert_eq!(forecast.progress, Progress::Converged);
    let mut steps: Vec<String> =
        forecast.rounds.into_iter().flat_map(|r| r.steps).map(|s| s.id.to_string()).collect();
    steps.sort();
    steps
}

#[test]
fn preview_lists_exactly_the_steps_of_the_run() {
    // Stay within the number of machines that a run creates at once. Machines that are created later
    // would make the run publish manifests that the preview does not list.
    let sizes = [(1, 0, 0), (1, 2, 1), (3, 0, 0), (3, 4, 2), (5, 8, 3)];
    for (stack, sizes) in [(stack::stack(), &sizes[..]), (stack::example(), &sizes[..])] {
        for size in sizes {
            let (masters, agents, edges) = *size;
            let cluster = cluster_of(stack.clone(), masters, agents, edges);
            on_sim(async {
                let harness = Harness::new(cluster.clone(), Settings::instant());
                let expected = previewed_steps(&cluster, &Observed::default(), harness.world.now());
                let (outcome, recorder) = harness.apply().await.expect("manifests render");
                assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
                let mut done = recorder.started();
                done.sort();
                assert_eq!(expected, done, "{} {size:?}", stack.name);
            });
        }
    }
}

#[test]
fn preview_of_a_change_lists_exactly_the_steps_of_the_run() {
    on_sim(async {
        let mut harness = Harness::new(small(3), Settings::instant());
        let (outcome, _) = harness.apply().await.expect("manifests render");
        harness.cluster =
            small(5).set("runtime", "level", json!(3)).limits(|limits| limits.max_unavailable = 2);
        harness.cluster.record = harness.project.cluster_record();
        let expected = previewed_steps(&harness.cluster, &outcome.observed, harness.world.now());
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        let nodes = |steps: &[String]| {
            steps
                .iter()
                .map(|id| id.split('@').next().unwrap_or_default().to_owned())
                .collect::<BTreeSet<_>>()
        };
        assert_eq!(nodes(&expected), nodes(&recorder.started()));
    });
}

#[test]
fn same_input_gives_a_byte_identical_plan_and_preview() {
    for cluster in [cluster_of(stack::stack(), 3, 20, 2), cluster_of(stack::example(), 3, 20, 2)] {
        let converged = PlanFixture::converged(&cluster);
        for observed in [Observed::default(), converged.observed] {
            let bytes = || {
                let desired = cluster.desired();
                let plan = plan(&desired, &observed, converged.now).expect("manifests render");
                let forecast = forecast(&desired, &observed, converged.now).expect("manifests render");
                (serde_json::to_vec(&plan).expect("data"), serde_json::to_vec(&forecast).expect("data"))
            };
            assert_eq!(bytes(), bytes());
        }
    }
}

#[test]
fn preview_follows_one_new_agent_per_group_and_expands_to_that_of_all_nodes() {
    for stack in [stack::stack(), stack::example()] {
        let fixture = PlanFixture::empty(&cluster_of(stack, 3, 12, 3));
        let desired = &fixture.desired;
        let observed = &fixture.observed;
        let now = fixture.now;
        let preview = forecast(desired, observed, now).expect("manifests render");

        let classes: Vec<_> =
            preview.classes.iter().map(|(node, others)| (node.as_str(), others.len())).collect();
        assert_eq!(classes, [("agents-1", 11), ("edges-1", 2)]);
        assert_eq!(preview.expanded(), forecast_each_node(desired, observed, now).expect("manifests render"));
    }
}

/// A cluster whose masters restart nothing when agents are added.
fn without_node_list(agents: u32) -> Cluster {
    let mut cluster = small(agents);
    cluster.stack.components.remove("panel");
    cluster.stack.waves.remove("panel");
    cluster
}

#[test]
fn preview_follows_every_new_agent_if_the_run_also_changes_running_nodes() {
    let converged = PlanFixture::converged(&without_node_list(2));
    let classes = |cluster: Cluster| {
        let mut desired = cluster.desired();
        desired.state.copy_membership(&converged.desired.state);
        forecast(&desired, &converged.observed, converged.now).expect("manifests render").classes.len()
    };
    assert_eq!(classes(without_node_list(8)), 1);
    assert_eq!(classes(without_node_list(8).set("runtime", "level", json!(3))), 0);
}

/// A deviation from a converged cluster.
#[derive(Debug, Clone)]
enum Deviation {
    Gone(usize),
    Power(usize, PowerState),
    OldHeartbeat(usize, u64),
    NoHeartbeat(usize),
    Phase(usize, usize, Phase),
    Disabled(usize, usize),
    NoBlobs(usize),
    OtherManifest(usize),
    Failed(usize, bool),
    Setting,
}

fn any_deviation() -> impl Strategy<Value = Deviation> {
    let power = prop_oneof![Just(PowerState::Off), Just(PowerState::Paused), Just(PowerState::Unknown)];
    let phase =
        prop_oneof![Just(Phase::Fetching), Just(Phase::Waiting), Just(Phase::Settling), Just(Phase::Failing)];
    let n = any::<usize>;
    prop_oneof![
        1 => n().prop_map(Deviation::Gone),
        1 => (n(), power).prop_map(|(n, power)| Deviation::Power(n, power)),
        1 => (n(), 0..400_000_u64).prop_map(|(n, ago)| Deviation::OldHeartbeat(n, ago)),
        1 => n().prop_map(Deviation::NoHeartbeat),
        3 => (n(), n(), phase).prop_map(|(n, c, phase)| Deviation::Phase(n, c, phase)),
        3 => (n(), n()).prop_map(|(n, c)| Deviation::Disabled(n, c)),
        1 => n().prop_map(Deviation::NoBlobs),
        1 => n().prop_map(Deviation::OtherManifest),
        1 => (n(), any::<bool>()).prop_map(|(n, permanent)| Deviation::Failed(n, permanent)),
        1 => Just(Deviation::Setting),
    ]
}

fn with_deviations(mut fixture: PlanFixture, deviations: Vec<Deviation>) -> PlanFixture {
    let nodes = fixture.nodes();
    let at = |n: usize| nodes[n % nodes.len()].clone();
    for deviation in deviations {
        match deviation {
            Deviation::Gone(n) => {
                fixture.observed.record_deletion(&fixture.desired.nodes[&at(n)].machine.clone());
            }
            Deviation::Power(n, power) => {
                let path = &fixture.desired.nodes[&at(n)].machine;
                if let Some(machine) =
                    fixture.observed.resources.get_mut(path).and_then(|entry| entry.machine.as_mut())
                {
                    machine.power = power;
                }
            }
            Deviation::OldHeartbeat(n, ago) => {
                let now = fixture.now;
                let heartbeat =
                    fixture.observed.nodes.get_mut(&at(n)).and_then(|entry| entry.heartbeat.as_mut());
                if let Some(heartbeat) = heartbeat {
                    heartbeat.at = Timestamp(now.0 - ago);
                }
            }
            Deviation::NoHeartbeat(n) => {
                fixture.observed.nodes.remove(&at(n));
            }
            Deviation::Phase(n, c, phase) => {
                on_component(&mut fixture, &at(n), c, |fixture, node, name| {
                    fixture.set_phase(node, name, phase);
                });
            }
            Deviation::Disabled(n, c) => on_component(&mut fixture, &at(n), c, PlanFixture::disable),
            Deviation::NoBlobs(n) => {
                if let Some(entry) = fixture.observed.nodes.get_mut(&at(n)) {
                    entry.uploaded.clear();
                    fixture.edit_status(at(n).as_str(), |status| status.blobs.clear());
                }
            }
            Deviation::OtherManifest(n) => {
                let entry = fixture.observed.nodes.get_mut(&at(n));
                if let Some(published) = entry.and_then(|entry| entry.published.as_mut()) {
                    published.generation += 3;
                    published.content = castrum_model::names::Digest::of(b"from another CLI");
                }
            }
            Deviation::Failed(n, permanent) => {
                let step = StepId::Ensure { path: machine(at(n).as_str()) };
                let retry = (!permanent).then(|| fixture.now.plus(1_000));
                let failed = FailedAttempt { message: "it failed".to_owned(), call: None, retry_at: retry };
                fixture.observed.record_failure(&step, failed, fixture.now);
            }
            Deviation::Setting => {
                let agents = fixture.desired.nodes.values().filter(|node| node.role == Role::Agent).count();
                fixture.desired = small(agents.try_into().expect("a few nodes"))
                    .set("runtime", "level", json!(9))
                    .desired();
            }
        }
    }
    fixture
}

fn on_component(
    fixture: &mut PlanFixture,
    node: &NodeName,
    index: usize,
    change: impl FnOnce(&mut PlanFixture, &str, &str),
) {
    let heartbeat =
        fixture.observed.nodes.get(node).and_then(|observed_node| observed_node.heartbeat.as_ref());
    let Some(components) =
        heartbeat.map(|heartbeat| &heartbeat.status.components).filter(|all| !all.is_empty())
    else {
        return;
    };
    let name = components.keys().nth(index % components.len()).expect("the index is in range").clone();
    change(fixture, node.as_str(), name.as_str());
}

/// Asserts the properties that every plan must have.
fn assert_plan_is_safe(fixture: &PlanFixture, plan: &Plan) {
    let desired = &fixture.desired;
    let observed = &fixture.observed;
    let healthy = |node: &NodeName, name: &str| {
        let heartbeat = observed.nodes.get(node).and_then(|observed_node| observed_node.heartbeat.as_ref());
        heartbeat.is_some_and(|heartbeat| {
            heartbeat.status.components.get(name).is_some_and(|c| c.phase == Phase::Healthy)
        })
    };
    let ids: BTreeSet<_> = plan.steps.iter().map(|step| &step.id).collect();
    assert_eq!(ids.len(), plan.steps.len(), "a step is planned twice");
    let mut changed_masters = BTreeSet::new();
    for step in &plan.steps {
        let Action::Publish { manifest, .. } = &step.action else { continue };
        let observed_node = &observed.nodes[&manifest.node];
        let heartbeat =
            observed_node.heartbeat.as_ref().expect("manifests are published only for reachable nodes");
        let latest =
            observed_node.published.as_ref().map_or(0, |p| p.generation).max(heartbeat.status.generation);
        assert!(manifest.generation > latest, "generations only grow");
        for component in &manifest.components {
            let is_enabled = observed_node.enabled.contains(&component.name)
                || heartbeat.status.components.contains_key(&component.name);
            for required in component.requires.iter().filter(|_| !is_enabled) {
                assert!(
                    healthy(&manifest.node, required.as_str()),
                    "{} is enabled before {required}",
                    component.name
                );
            }
            let status = heartbeat.status.components.get(&component.name);
            let differs = status.is_some_and(|status| status.applied != component.digest);
            if differs && manifest.role == Role::Master {
                changed_masters.insert(manifest.node.clone());
            }
        }
    }
    for master in &changed_masters {
        let others = desired.nodes.iter().filter(|(name, n)| n.role == Role::Master && *name != master);
        for (other, _) in others {
            let is_healthy = desired.components(Role::Master.into()).iter().all(|name| {
                let observed_node = observed.nodes.get(other);
                let is_enabled =
                    observed_node.is_some_and(|observed_node| observed_node.enabled.contains(name));
                !is_enabled || healthy(other, name.as_str())
            });
            assert!(!changed_masters.contains(other), "two masters are changed at once");
            assert!(
                is_healthy || !is_settled(fixture, master),
                "{master} is changed while {other} is unhealthy"
            );
        }
    }
}

fn is_settled(fixture: &PlanFixture, node: &NodeName) -> bool {
    let observed_node = &fixture.observed.nodes[node];
    let published = observed_node.published.as_ref().map(|published| &published.content);
    observed_node.heartbeat.as_ref().is_some_and(|heartbeat| {
        heartbeat.status.components.values().all(|c| c.phase == Phase::Healthy)
            && published.is_none_or(|content| heartbeat.status.content.as_ref() == Some(content))
    })
}

/// What a reader of the plan approves: the steps other than manifests and lists of peers, whether they are safe, and the outcome.
fn essentials(fixture: &PlanFixture, preview: &Forecast) -> (BTreeSet<StepId>, bool, Progress) {
    let steps = preview.steps().map(|step| step.id.clone());
    let steps = steps.filter(|id| !matches!(id, StepId::Publish { .. } | StepId::SetPeers { .. }));
    let report = check_disruption(&fixture.desired, &fixture.observed, preview, &[], fixture.now);
    (steps.collect(), report.is_safe(), preview.progress)
}

fn with_replaced_agents(mut fixture: PlanFixture) -> PlanFixture {
    let agents = fixture.desired.nodes.iter().filter(|(_, node)| node.role != Role::Master);
    let agents: Vec<_> = agents.map(|(name, _)| name.clone()).collect();
    fixture.desired.state.mark_for_replacement(agents);
    fixture
}

fn both_previews(PlanFixture { desired, observed, now }: &PlanFixture) -> [Forecast; 2] {
    [forecast, forecast_each_node].map(|preview| preview(desired, observed, *now).expect("manifests render"))
}

#[test]
fn following_each_batch_alone_keeps_the_batches_of_a_replacement() {
    let deletions = |preview: &Forecast| {
        let mut rounds = rounds(preview);
        for round in &mut rounds {
            round.retain(|step| step.starts_with("remove "));
        }
        rounds.retain(|round| !round.is_empty());
        rounds
    };

    for backend in ["vxlan", "wireguard"] {
        let cluster = kubernetes(backend).limits(|limits| limits.max_unavailable = 6);
        let cluster = cluster.group("masters", Role::Master, 1).group("edges", Role::PublicAgent, 3);
        let cluster = cluster.group("large", Role::Agent, 22).group("small", Role::Agent, 4);
        let fixture = with_replaced_agents(PlanFixture::converged(&cluster));

        let [preview, exact] = both_previews(&fixture);

        assert_ne!(preview, exact, "{backend}: no batch was followed alone");
        assert_eq!(preview.progress, Progress::Converged, "{backend}");
        assert_eq!(deletions(&preview), deletions(&exact), "{backend}");
        assert_eq!(essentials(&fixture, &preview), essentials(&fixture, &exact), "{backend}");
    }
}

#[test]
fn replaced_agent_is_not_reported_as_restarting() {
    let mut fixture = PlanFixture::converged(&kubernetes("vxlan").group("masters", Role::Master, 1).group(
        "agents",
        Role::Agent,
        2,
    ));
    fixture.desired.state.mark_for_replacement([name("agents-1")]);

    let (_, versions) = deployed::forecast_and_compare(&fixture.desired, &fixture.observed, fixture.now)
        .expect("manifests render");

    assert_eq!(versions.differing_on(&name("agents-1")).count(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn following_each_batch_alone_never_changes_what_is_approved(deviations in proptest::collection::vec(any_deviation(), 0..5)) {
        thread_local! {
            static CONVERGED: PlanFixture = PlanFixture::converged(&without_node_list(32));
        }
        let fixture = with_replaced_agents(with_deviations(CONVERGED.with(Clone::clone), deviations));
        let [preview, exact] = both_previews(&fixture);
        prop_assert_eq!(essentials(&fixture, &preview), essentials(&fixture, &exact));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn classes_of_new_agents_never_change_a_preview(deviations in proptest::collection::vec(any_deviation(), 0..4)) {
        thread_local! {
            static GROWING: PlanFixture = {
                let mut fixture = PlanFixture::converged(&without_node_list(2));
                let converged = std::mem::replace(&mut fixture.desired, without_node_list(6).desired());
                fixture.desired.state.copy_membership(&converged.state);
                fixture
            };
        }
        let PlanFixture { desired, observed, now, .. } = with_deviations(GROWING.with(Clone::clone), deviations);
        let preview = forecast(&desired, &observed, now).expect("manifests render");
        prop_assert_eq!(preview.expanded(), forecast_each_node(&desired, &observed, now).expect("manifests render"));
    }

    #[test]
    fn every_plan_is_safe_and_deterministic(deviations in proptest::collection::vec(any_deviation(), 0..14)) {
        thread_local! { static CONVERGED: PlanFixture = PlanFixture::converged(&small(4)); }
        let fixture = with_deviations(CONVERGED.with(Clone::clone), deviations);
        let first = fixture.plan();
        assert_plan_is_safe(&fixture, &first);
        let mut again = Planner::default();
        for _ in 0..2 {
            let cached = again.plan(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render");
            prop_assert_eq!(&cached, &first, "the render cache does not change the plan");
        }
        let forecast = forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render");
        prop_assert!(forecast.rounds.len() < 60, "{} rounds", forecast.rounds.len());
        prop_assert!(forecast.rounds.last().is_none_or(|round| round.steps.is_empty()), "the last round of a preview has no steps");
        if !first.steps.is_empty() {
            prop_assert_eq!(&forecast.rounds[0], &first, "the first round is the plan");
        }
    }
}
