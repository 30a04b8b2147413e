//! Another agent comes to a cluster that runs: to one master at a time, to agents in batches, and past nobody whom it fails.

use std::collections::BTreeSet;

use castrum_engine::reconcile::Outcome;
use castrum_model::manifest::Blob;
use castrum_model::names::{Digest, NodeName, Timestamp};
use castrum_planner::plan::{Action, Gate, Progress};
use castrum_provider_sim::{Faults, Happened, Settings};
use castrum_tests::assertions::assert_whole;
use castrum_tests::cluster::small;
use castrum_tests::fixture::Sketch;
use castrum_tests::harness::{Rig, on_sim};

fn agent(text: &str) -> Blob {
    Blob { digest: Digest::of(text.as_bytes()), size: 10 << 20 }
}

fn node(text: &str) -> NodeName {
    text.parse().expect("a name")
}

/// Applies what is declared with another agent, and tells when each node's was succeeded.
async fn bring(rig: &Rig, wanted: &Blob) -> (Outcome, Vec<(NodeName, Timestamp)>) {
    rig.project.change(|lock| lock.pins.agent = Some(wanted.clone()));
    rig.world.record();
    let (outcome, _) = rig.apply().await.expect("rendered");
    let mut succeeded = Vec::new();
    for happening in rig.world.happenings() {
        match happening.what {
            Happened::Started(component) => panic!("{component} was started on {}", happening.node),
            Happened::Succeeded(_) => succeeded.push((happening.node, happening.at)),
            _ => {}
        }
    }
    (outcome, succeeded)
}

fn names(succeeded: &[(NodeName, Timestamp)]) -> BTreeSet<&str> {
    succeeded.iter().map(|(name, _)| name.as_str()).collect()
}

#[test]
fn another_agent_comes_to_one_master_at_a_time_and_to_agents_in_batches() {
    on_sim(async {
        let rig = Rig::new(small(5), Settings::default());
        rig.apply().await.expect("rendered").0.progress.expect("ended");
        let (outcome, succeeded) = bring(&rig, &agent("next")).await;
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(succeeded.len(), rig.world.portrait().len(), "each once: {succeeded:?}");
        let masters: Vec<_> =
            succeeded.iter().filter(|(name, _)| name.as_str().starts_with("masters-")).collect();
        assert!(masters.windows(2).all(|pair| pair[0].1 < pair[1].1), "one after the other: {masters:?}");
        let said = |name: &NodeName| {
            outcome.observed.nodes[name].heard.as_ref().and_then(|heard| heard.status.agent.clone())
        };
        assert!(rig.world.portrait().keys().all(|name| said(name) == Some(agent("next").digest)));
        assert_whole(&rig);
        let (outcome, succeeded) = bring(&rig, &agent("next")).await;
        assert_eq!((outcome.progress, succeeded), (Some(Progress::Converged), Vec::new()));
    });
}

#[test]
fn where_an_agent_fails_the_one_before_goes_on_and_no_other_node_of_the_kind_is_changed() {
    for (bad, untouched) in [("masters-2", "masters-3"), ("agents-1", "")] {
        on_sim(async {
            let mut rig = Rig::new(small(3), Settings::default());
            rig.apply().await.expect("rendered").0.progress.expect("ended");
            rig.settle(Settings {
                faults: Faults { bad_agents: [node(bad)].into(), ..Faults::default() },
                ..Settings::default()
            });
            let (outcome, succeeded) = bring(&rig, &agent("next")).await;
            assert_eq!(outcome.progress, Some(Progress::Partial), "{bad} {:#?}", outcome.plan);
            let debt: Vec<_> = outcome.plan.debt.iter().map(|debt| debt.subject.to_string()).collect();
            assert_eq!(debt, [format!("agent of {bad}")]);
            assert!(
                names(&succeeded).contains(bad) && !names(&succeeded).contains(untouched),
                "{succeeded:?}"
            );
            assert_whole(&rig);
            let (outcome, succeeded) = bring(&rig, &agent("next")).await;
            assert_eq!(
                (outcome.progress, succeeded),
                (Some(Progress::Partial), Vec::new()),
                "not tried again"
            );
            rig.settle(Settings::default());
            let (outcome, succeeded) = bring(&rig, &agent("third")).await;
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_eq!(succeeded.len(), rig.world.portrait().len());
            assert_whole(&rig);
        });
    }
}

#[test]
fn nobody_is_told_of_an_agent_that_is_in_no_depot() {
    let mut sketch = Sketch::whole(&small(2));
    sketch.desired.agent = agent("next");
    let plan = sketch.plan();
    assert!(plan.steps.iter().all(|step| matches!(step.action, Action::Fill { .. })), "{:#?}", plan.steps);
    assert_eq!(sketch.gate("change of masters-1"), Some(Gate::Program));
    sketch.says("masters-2", |status| status.blobs.extend([agent("next").digest]));
    let told: Vec<String> = sketch
        .plan()
        .steps
        .into_iter()
        .filter_map(|step| step.action.node())
        .map(|node| node.to_string())
        .collect();
    assert_eq!(told, ["masters-1"]);
    assert_eq!(sketch.gate("change of masters-2"), Some(Gate::Turn));
}
