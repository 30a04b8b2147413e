//! Agent self-updates: masters update one at a time, other nodes in batches, and a failed update stops the
//! rollout.

use std::collections::BTreeSet;

use castrum_model::manifest::Blob;
use castrum_model::names::{Digest, NodeName, Timestamp};
use castrum_planner::plan::{Action, Condition, Progress};
use castrum_provider_sim::{Faults, Settings, SimEventKind};
use castrum_reconcile::Outcome;
use castrum_tests::assertions::assert_converged;
use castrum_tests::cluster::small;
use castrum_tests::fixture::PlanFixture;
use castrum_tests::harness::{Harness, on_sim};

fn agent(text: &str) -> Blob {
    Blob { digest: Digest::of(text.as_bytes()), size: 10 << 20 }
}

fn node(text: &str) -> NodeName {
    text.parse().expect("a valid name")
}

/// Applies with another node agent binary. Returns the outcome and when each node updated.
async fn update_agent(harness: &Harness, binary: &Blob) -> (Outcome, Vec<(NodeName, Timestamp)>) {
    harness.project.change(|record| record.pins.agent = Some(binary.clone()));
    harness.world.record();
    let (outcome, _) = harness.apply().await.expect("manifests render");
    let mut updated = Vec::new();
    for event in harness.world.events() {
        match event.kind {
            SimEventKind::Started(component) => panic!("{component} was started on {}", event.node),
            SimEventKind::AgentUpdateAttempted(_) => updated.push((event.node, event.at)),
            _ => {}
        }
    }
    (outcome, updated)
}

fn names(updated: &[(NodeName, Timestamp)]) -> BTreeSet<&str> {
    updated.iter().map(|(name, _)| name.as_str()).collect()
}

#[test]
fn node_agent_update_reaches_every_node_and_only_one_master_at_a_time() {
    on_sim(async {
        let harness = Harness::new(small(5), Settings::default());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        let (outcome, updated) = update_agent(&harness, &agent("next")).await;
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(updated.len(), harness.world.summary().len(), "each node should update once: {updated:?}");
        let masters: Vec<_> =
            updated.iter().filter(|(name, _)| name.as_str().starts_with("masters-")).collect();
        assert!(
            masters.windows(2).all(|pair| pair[0].1 < pair[1].1),
            "masters should update one at a time: {masters:?}"
        );
        let reported_agent = |name: &NodeName| {
            outcome.observed.nodes[name]
                .heartbeat
                .as_ref()
                .and_then(|heartbeat| heartbeat.status.agent.clone())
        };
        assert!(
            harness.world.summary().keys().all(|name| reported_agent(name) == Some(agent("next").digest))
        );
        assert_converged(&harness);
        let (outcome, updated) = update_agent(&harness, &agent("next")).await;
        assert_eq!((outcome.progress, updated), (Some(Progress::Converged), Vec::new()));
    });
}

#[test]
fn failed_agent_update_keeps_the_old_agent_and_stops_the_rollout() {
    for (bad, untouched) in [("masters-2", "masters-3"), ("agents-1", "")] {
        on_sim(async {
            let mut harness = Harness::new(small(3), Settings::default());
            harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
            harness.set_settings(Settings {
                faults: Faults { bad_agents: [node(bad)].into(), ..Faults::default() },
                ..Settings::default()
            });
            let (outcome, updated) = update_agent(&harness, &agent("next")).await;
            assert_eq!(outcome.progress, Some(Progress::Partial), "{bad} {:#?}", outcome.plan);
            let failure: Vec<_> =
                outcome.plan.failures.iter().map(|failure| failure.subject.to_string()).collect();
            assert_eq!(failure, [format!("agent of {bad}")]);
            assert!(names(&updated).contains(bad) && !names(&updated).contains(untouched), "{updated:?}");
            assert_converged(&harness);
            let (outcome, updated) = update_agent(&harness, &agent("next")).await;
            assert_eq!(
                (outcome.progress, updated),
                (Some(Progress::Partial), Vec::new()),
                "the failed update should not be retried"
            );
            harness.set_settings(Settings::default());
            let (outcome, updated) = update_agent(&harness, &agent("third")).await;
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_eq!(updated.len(), harness.world.summary().len());
            assert_converged(&harness);
        });
    }
}

#[test]
fn agent_update_waits_until_the_binary_is_uploaded() {
    let mut fixture = PlanFixture::converged(&small(2));
    fixture.desired.agents.insert(fixture.desired.architecture, agent("next"));
    let plan = fixture.plan();
    assert!(plan.steps.iter().all(|step| matches!(step.action, Action::Upload { .. })), "{:#?}", plan.steps);
    assert_eq!(fixture.condition("change of masters-1"), Some(Condition::AgentBinary));
    fixture.edit_status("masters-2", |status| status.blobs.extend([agent("next").digest]));
    let targets: Vec<String> = fixture
        .plan()
        .steps
        .into_iter()
        .filter_map(|step| step.action.node())
        .map(|node| node.to_string())
        .collect();
    assert_eq!(targets, ["masters-1"]);
    assert_eq!(fixture.condition("change of masters-2"), Some(Condition::Turn));
}
