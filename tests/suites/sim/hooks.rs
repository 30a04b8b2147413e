//! Hooks in a rollout. Simulated hooks succeed while the control plane works.

use castrum_model::hooks::Hooks;
use castrum_planner::plan::Progress;
use castrum_provider_sim::Settings;
use castrum_tests::cluster::small;
use castrum_tests::harness::{Harness, on_sim};
use serde_json::json;

#[test]
fn cluster_with_hooks_installs_changes_and_shrinks() {
    on_sim(async {
        let mut cluster = small(2);
        for group in cluster.blueprint.groups.values_mut() {
            let command = Some("true".to_owned());
            group.hooks = Some(Hooks { before: command.clone(), after: command, timeout_seconds: 5 });
        }
        let mut harness = Harness::new(cluster.clone(), Settings::default());
        let changed = cluster.clone().set("runtime", "level", json!(2));
        let mut shrunk = changed.clone();
        shrunk.blueprint.groups.get_mut("agents").expect("a group").count = 1;
        for next in [cluster, changed, shrunk] {
            harness.cluster = next;
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        }
    });
}
