//! Live config reaches all nodes without a rollout, so that a change of the cluster's size restarts nothing.

use std::collections::BTreeSet;

use castrum_config::stack::Stack;
use castrum_model::membership::MemberChange;
use castrum_model::names::{NodeName, Role};
use castrum_planner::plan::{Action, Progress, StepReason};
use castrum_provider_sim::{Settings, SimEventKind};
use castrum_tests::assertions::assert_converged;
use castrum_tests::cluster::Cluster;
use castrum_tests::fixture::{PlanFixture, name};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::stack;
use castrum_tests::state::StateFixture as _;
use serde_json::json;

const PROXY: &str = "  proxy:
    category: networking
    description: Forwards requests to the masters.
    roles: [master, agent]
    settings: {weight: {description: The weight of each master., default: 1}}
    liveConfig: {masters: masters.hbs}
    unit: reloads.hbs
    restartOn: {nodeCertificate: false}
";

/// A cluster on the test stack, in which `proxy` has the masters as its live config, and `panel` all nodes.
fn cluster(masters: u32, agents: u32) -> Cluster {
    let mut files = stack::files();
    let text = files["stack.yaml"].replace("config: {targets.yaml:", "liveConfig: {targets.yaml:") + PROXY;
    let added = [
        ("stack.yaml", text.as_str()),
        ("masters.hbs", "{{#each masters}}{{address}} {{/each}}{{settings.weight}}"),
        ("reloads.hbs", "[Service]\nExecStart=/run {{liveConfig}}\nExecReload=/reload\n"),
    ];
    files.extend(added.map(|(path, text)| (path.to_owned(), text.to_owned())));
    let stack = Stack::read(&files).expect("the stack is valid");
    Cluster::new(stack).group("masters", Role::Master, masters).group("agents", Role::Agent, agents)
}

/// Applies `cluster`. Returns the nodes that started a process, and those that reloaded their live config.
async fn apply(harness: &mut Harness, cluster: Cluster) -> (BTreeSet<NodeName>, BTreeSet<NodeName>) {
    harness.cluster = cluster;
    let before = harness.world.events().len();
    let (outcome, _) = harness.apply().await.expect("manifests render");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    assert_converged(harness);
    let mut started = BTreeSet::new();
    let mut reloaded = BTreeSet::new();
    for event in harness.world.events().into_iter().skip(before) {
        match event.kind {
            SimEventKind::Started(_) => started.extend([event.node]),
            SimEventKind::LiveConfigReloaded(_) => reloaded.extend([event.node]),
            _ => {}
        }
    }
    (started, reloaded)
}

#[test]
fn adding_an_agent_or_masters_restarts_nothing_on_the_other_nodes() {
    on_sim(async {
        let mut harness = Harness::new(cluster(1, 2), Settings::default());
        harness.world.record();
        let (existing, _) = apply(&mut harness, cluster(1, 2)).await;

        let (started, reloaded) = apply(&mut harness, cluster(1, 3)).await;
        assert_eq!((started, reloaded), ([name("agents-3")].into(), BTreeSet::new()));

        let (started, reloaded) = apply(&mut harness, cluster(3, 3)).await;
        assert_eq!(started, ["masters-2", "masters-3"].map(name).into());
        assert!(reloaded.is_superset(&existing), "{reloaded:?}");
    });
}

#[test]
fn live_config_is_published_to_all_nodes_in_one_round() {
    let mut fixture = PlanFixture::converged(&cluster(3, 4));
    let mut record = cluster(3, 4).record;
    record.state = fixture.desired.state.clone();
    fixture.desired = cluster(3, 4).set("proxy", "weight", json!(2)).desired_with(&record);
    let steps = fixture.plan().steps;
    assert_eq!(steps.len(), 7, "{steps:#?}");
    for step in steps {
        assert!(matches!(step.action, Action::Publish { .. }));
        assert_eq!(step.reason, StepReason::LiveConfigChanged);
    }
}

#[test]
fn agents_learn_of_new_masters_before_all_old_ones_are_replaced() {
    on_sim(async {
        let mut harness = Harness::new(cluster(3, 3), Settings::default());
        apply(&mut harness, cluster(3, 3)).await;
        harness.world.record();
        let masters = ["masters-1", "masters-2", "masters-3"].map(name);
        harness.project.change(|record| record.state.mark_for_replacement(masters.clone()));
        // The agents get their live config only with this change, for which they wait until the masters have it.
        apply(&mut harness, cluster(3, 3).set("runtime", "level", json!(2))).await;
        let mut removed = BTreeSet::new();
        let mut informed = BTreeSet::new();
        for event in &harness.world.events() {
            match &event.kind {
                SimEventKind::MembersChanged(_, MemberChange::Remove, node, _) => {
                    removed.insert(node.clone());
                }
                SimEventKind::Published(..) if (1..3).contains(&removed.len()) => {
                    informed.insert(event.node.clone());
                }
                _ => {}
            }
        }
        assert_eq!((removed.len(), informed.len()), (3, 6), "{informed:?}");
    });
}
