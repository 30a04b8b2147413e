//! OS updates as a rollout.

use std::collections::BTreeSet;

use castrum_model::availability::Availability;
use castrum_model::names::{NodeName, Timestamp};
use castrum_planner::plan::{Progress, WaitReason};
use castrum_planner::record::{StateChange, component_configs};
use castrum_provider_sim::{Settings, SimEventKind};
use castrum_tests::cluster::{Cluster, small, with_masters};
use castrum_tests::fixture::PlanFixture;
use castrum_tests::harness::{Harness, on_sim};

/// The duration of a simulated update.
const UPDATE_MS: u64 = 15 * 60_000;

async fn converge(harness: &Harness) {
    let (outcome, _) = harness.apply().await.expect("manifests render");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
}

/// Creates the cluster, and records the request for an update.
async fn request_update(cluster: Cluster) -> Harness {
    let Cluster { blueprint, stack, record } = &cluster;
    let components = component_configs(stack, &blueprint.stack, &blueprint.groups, &record.pins);
    let harness = Harness::new(cluster, Settings::default());
    converge(&harness).await;

    harness.project.apply(StateChange::BeginRollout { components, undeployed: BTreeSet::new() });
    harness.project.change(|record| record.pins.os_update = Some(1));
    harness.world.record();
    harness
}

fn updates(harness: &Harness) -> Vec<(NodeName, Timestamp)> {
    let events = harness.world.events().into_iter();
    events
        .filter(|event| event.kind == SimEventKind::UpdatingOs)
        .map(|event| (event.node, event.at))
        .collect()
}

#[test]
fn masters_update_one_at_a_time_and_agents_are_drained_first() {
    on_sim(async {
        let mut harness = request_update(small(3)).await;
        converge(&harness).await;

        let updates = updates(&harness);
        assert_eq!(updates.len(), 7, "{updates:?}");
        for pair in updates[..4].windows(2) {
            assert!(pair[0].0.as_str().starts_with("masters"), "{updates:?}");
            assert!(pair[1].1.since(pair[0].1) > UPDATE_MS, "{updates:?}");
        }
        for (node, began) in &updates[3..] {
            let mut earlier =
                harness.world.events().into_iter().filter(|event| event.node == *node && event.at <= *began);
            let is_drain = |kind| matches!(kind, SimEventKind::AvailabilitySet(_, Availability::Drained));
            assert!(earlier.any(|event| is_drain(event.kind)), "{node} was not drained");
        }

        harness.cluster = small(4);
        converge(&harness).await;
        assert_eq!(self::updates(&harness), updates, "a later run updated a node");
    });
}

#[test]
fn failed_update_stops_the_rollout_and_can_be_cancelled() {
    on_sim(async {
        let harness = request_update(small(3)).await;
        for node in harness.desired().nodes.keys() {
            harness.world.change_faults(node, |faults| faults.no_package_mirror = true);
        }
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert!(format!("{:?}", outcome.plan.failures).contains("no package mirror"), "{:#?}", outcome.plan);
        assert_eq!(updates(&harness).len(), 1);

        harness.project.change(|record| record.pins.os_update = None);
        converge(&harness).await;
        assert_eq!(updates(&harness).len(), 1);
    });
}

#[test]
fn rollout_waits_for_a_reboot_that_outlasts_the_heartbeat_timeout() {
    for masters in [1, 3] {
        on_sim(async {
            let harness = request_update(with_masters(masters)).await;
            let limits = harness.desired().limits;
            let clock = harness.world.clock();
            let sleep = |seconds: u32| clock.sleep_until(clock.now().plus(u64::from(seconds) * 1000));
            let reboot_each_node = async {
                for index in 0..usize::MAX {
                    while updates(&harness).len() <= index {
                        sleep(30).await;
                    }
                    sleep(5).await;
                    let (node, _) = &updates(&harness)[index];
                    harness.world.hang(node);
                    sleep(limits.heartbeat_seconds.midpoint(limits.boot_seconds)).await;
                    harness.world.thaw(node);
                }
            };
            tokio::select! {
                () = converge(&harness) => {}
                () = reboot_each_node => unreachable!("the loop does not end"),
            }
        });
    }
}

#[test]
fn run_changes_nothing_while_a_node_has_its_turn_to_reboot() {
    let mut fixture = PlanFixture::converged(&with_masters(3));
    fixture.desired.authorized_keys.push("ssh-ed25519 AAAA".to_owned());
    assert!(!fixture.steps().is_empty());

    fixture.edit_status("masters-2", |status| status.has_reboot_turn = true);
    let plan = fixture.plan();
    assert_eq!((plan.steps.len(), plan.progress()), (0, Progress::Pending));
    assert_eq!(plan.blocked[0].waits_for, WaitReason::Reboot);

    fixture.observed.listening_since = None;
    assert!(!fixture.steps().is_empty(), "the preview lacks the change");
}
