//! Restores that fail, lack masters or interrupt a membership change.

use std::collections::BTreeSet;

use castrum_model::names::{ComponentName, NodeName};
use castrum_planner::backup::lost_members;
use castrum_planner::plan::Progress;
use castrum_planner::record::{PendingRestore, StateChange};
use castrum_provider::Provider as _;
use castrum_provider_sim::{ComponentBehavior, Settings};
use castrum_tests::assertions::assert_converged;
use castrum_tests::cluster::{blob, small};
use castrum_tests::fixture::{machine, name};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::state::StateFixture as _;

const MASTERS: [&str; 3] = ["masters-1", "masters-2", "masters-3"];

fn store() -> ComponentName {
    "store".parse().expect("a valid name")
}

async fn converged_cluster() -> Harness {
    let harness = Harness::new(small(2), Settings::instant());
    harness.apply().await.expect("manifests render");
    harness
}

fn begin_restore(harness: &Harness, id: &str, lost: BTreeSet<NodeName>) {
    let restore = PendingRestore { id: id.to_owned(), backup: "store-1".to_owned(), snapshot: blob(id) };
    harness
        .project
        .change(|record| record.state.apply(StateChange::BeginRestore { component: store(), restore, lost }));
}

/// Asserts that a run converges, and that `masters-1` has then restored `id`.
async fn assert_restores(harness: &Harness, id: &str) {
    let (outcome, _) = harness.apply().await.expect("manifests render");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    let status = &outcome.observed.nodes["masters-1"].heartbeat.as_ref().expect("a heartbeat").status;
    assert_eq!(status.components["store"].restored.as_deref(), Some(id));
    assert!(harness.project.cluster_record().state.restores().is_empty());
    assert_converged(harness);
}

#[test]
fn failed_restore_ends_the_run_and_can_be_continued_or_superseded() {
    for next in ["first", "second"] {
        on_sim(async {
            let mut harness = converged_cluster().await;
            let broken = ComponentBehavior {
                unrestorable_on: MASTERS.map(name).into(),
                ..ComponentBehavior::instant()
            };
            harness.set_settings(Settings { components: [(store(), broken)].into(), ..Settings::instant() });
            begin_restore(&harness, "first", BTreeSet::new());
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
            let mut failures = outcome.plan.failures.iter();
            assert!(failures.any(|it| it.subject.to_string() == "store on masters-1"), "{:#?}", outcome.plan);

            harness.set_settings(Settings::instant());
            if next != "first" {
                begin_restore(&harness, next, BTreeSet::new());
            }
            assert_restores(&harness, next).await;
        });
    }
}

#[test]
fn surviving_masters_restore_the_store_and_add_new_masters() {
    for survivors in [1, 2] {
        on_sim(async {
            let harness = converged_cluster().await;
            for lost in &MASTERS[survivors..] {
                harness.sim.remove(&machine(lost)).await.expect("the machine is deleted");
            }
            let observed = harness.engine().0.observe(&harness.desired()).await;
            let lost = lost_members(&[store()].into(), &harness.desired(), &observed);

            begin_restore(&harness, "one", lost.expect("the restore is allowed"));
            assert_restores(&harness, "one").await;
        });
    }
}

#[test]
fn membership_change_interrupted_by_a_restore_finishes_afterwards() {
    for masters in [3, 5] {
        on_sim(async {
            let mut harness = converged_cluster().await;
            harness.set_settings(Settings::default());
            harness.cluster.blueprint.groups.get_mut("masters").expect("a group").count = masters;
            if masters == 3 {
                harness.project.change(|record| record.state.request_replacement(&name("masters-3")));
            }
            apply_until_members_change(&harness).await;

            begin_restore(&harness, "one", BTreeSet::new());
            assert_restores(&harness, "one").await;
            assert_eq!(
                harness.project.cluster_record().state.members()["store"].members.len(),
                masters as usize
            );
        });
    }
}

async fn apply_until_members_change(harness: &Harness) {
    let (engine, _, _canceller) = harness.engine();
    let clock = harness.world.clock();
    let change_begins = async {
        while harness.project.cluster_record().state.members()["store"].change.is_none() {
            clock.sleep_until(clock.now().plus(10)).await;
        }
    };
    tokio::select! {
    _ = engine.converge(harness.desired()) => panic!("the run ended without a membership change"),
    () = change_begins => {}
    }
}
