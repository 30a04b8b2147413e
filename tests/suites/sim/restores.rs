//! Restores: all masters restore the same snapshot together and exactly once, even if the CLI is killed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::backup::ComponentSnapshot;
use castrum_model::names::{ComponentName, Digest, NodeName, Role};
use castrum_model::package::LockedPackage;
use castrum_model::resource::UnobservedSite;
use castrum_model::status::{NodeStatus, Phase};
use castrum_planner::backup::{
    RecoveryRefusal, RestoreRefusal, abandoned_restores, all_masters_lost, check_restorable, lost_members,
    quorum_loss,
};
use castrum_planner::forecast::forecast;
use castrum_planner::plan::{Action, FailureArea, Progress};
use castrum_planner::record::{ClusterRecord, PendingRestore, StateChange};
use castrum_planner::safety::check_disruption;
use castrum_provider::{PowerControl as _, PowerState, Provider as _};
use castrum_provider_sim::{Settings, SimEventKind};
use castrum_tests::assertions::{assert_converged, converged_summary};
use castrum_tests::cluster::{Cluster, blob, site, small};
use castrum_tests::fixture::{PlanFixture, machine, name, rounds};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::interceptor::{Interceptor, KillPoint};
use castrum_tests::stack::{stack, stack_with_two_member_lists};
use castrum_tests::state::StateFixture as _;

const MASTERS: [&str; 3] = ["masters-1", "masters-2", "masters-3"];

fn store() -> ComponentName {
    "store".parse().expect("a valid name")
}

fn restore(id: &str) -> PendingRestore {
    PendingRestore { id: id.to_owned(), backup: "store-1".to_owned(), snapshot: blob("snapshot") }
}

fn begin_store_restore(record: &mut ClusterRecord) {
    record.state.begin_restore(&store(), restore("one"));
}

#[test]
fn restore_uploads_the_snapshot_then_goes_to_all_masters_together() {
    let mut fixture = PlanFixture::converged(&small(2));
    fixture.desired.state.begin_restore(&store(), restore("one"));
    assert_eq!(fixture.steps(), ["upload to masters-1"], "the snapshot is uploaded first");
    assert_eq!(fixture.waits_for("restore of store"), "its snapshot to be uploaded to a master");
    let preview = forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render");
    let rounds = rounds(&preview);
    let publish = |master: &str| format!("publish {master}");
    assert_eq!(rounds[1], MASTERS.map(publish), "{rounds:#?}");
    assert_eq!(rounds[2], ["end restore of store"], "{rounds:#?}");
    assert_eq!(
        rounds[3],
        MASTERS.map(publish),
        "ending the restore only republishes the manifests: {rounds:#?}"
    );
    assert_eq!(preview.progress, Progress::Converged);
    let report = check_disruption(&fixture.desired, &fixture.observed, &preview, &[], fixture.now);
    let warned = report
        .warnings
        .iter()
        .any(|warning| warning.text.contains("all masters restore the backup at the same time"));
    assert!(report.is_safe() && warned, "{report:#?}");
    for step in &preview.rounds[1].steps {
        let Action::Publish { manifest, .. } = &step.action else { panic!("{step:?}") };
        let restores = manifest.components.iter().filter_map(|component| component.restore.as_ref());
        let restores: Vec<_> = restores.collect();
        assert_eq!(restores.len(), 1, "only one component is restored");
        assert_eq!((restores[0].id.as_str(), &restores[0].snapshot), ("one", &blob("snapshot")));
        assert!(restores[0].script.starts_with(&format!("for {} of masters-1 masters-2", manifest.node)));
    }
}

#[test]
fn snapshot_that_a_master_dropped_is_uploaded_again() {
    let mut fixture = PlanFixture::converged(&small(2));
    fixture.desired.state.begin_restore(&store(), restore("one"));
    let master = name("masters-1");
    let snapshot = blob("snapshot").digest;
    fixture.observed.record_upload(&master, [snapshot.clone()]);
    let mut steps_after = |has_snapshot: bool| {
        let heartbeat =
            fixture.observed.nodes[&master].heartbeat.as_ref().expect("the master has a heartbeat");
        let mut status = NodeStatus::clone(&heartbeat.status);
        status.sequence += 1;
        status.blobs.remove(&snapshot);
        status.blobs.extend(has_snapshot.then(|| snapshot.clone()));
        assert!(fixture.observed.record_status(status, 0, fixture.now));
        fixture.steps()
    };
    let upload = "upload to masters-1".to_owned();
    assert!(!steps_after(false).contains(&upload), "the master has not reported the upload yet");
    assert!(!steps_after(true).contains(&upload));
    assert!(steps_after(false).contains(&upload));
}

/// How often each master has started its store since event `from`.
fn starts(harness: &Harness, from: usize) -> BTreeMap<NodeName, usize> {
    let mut starts = BTreeMap::new();
    for event in harness.world.events().into_iter().skip(from) {
        if event.kind == SimEventKind::Started(store()) {
            *starts.entry(event.node).or_default() += 1;
        }
    }
    starts
}

fn one_start_per_master() -> BTreeMap<NodeName, usize> {
    MASTERS.map(|master| (master.parse().expect("a valid name"), 1)).into()
}

async fn converged_cluster() -> Harness {
    let harness = Harness::new(small(2), Settings::instant());
    harness.world.record();
    harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
    harness
}

#[test]
fn every_master_restores_once_and_nothing_else_restarts() {
    on_sim(async {
        let harness = converged_cluster().await;
        for id in ["one", "two"] {
            let before = harness.world.events().len();
            harness.project.change(|record| record.state.begin_restore(&store(), restore(id)));
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert!(
                harness.project.cluster_record().state.restores().is_empty(),
                "the restore is cleared from the lock file"
            );
            assert_eq!(recorder.failures(), 0);
            assert_eq!(starts(&harness, before), one_start_per_master());
            let started =
                |kind: &SimEventKind| matches!(kind, SimEventKind::Started(name) if *name != store());
            let others =
                harness.world.events().into_iter().skip(before).filter(|event| started(&event.kind)).count();
            assert_eq!(others, 0, "nothing else is restarted");
            assert_converged(&harness);
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!(recorder.started(), Vec::<String>::new());
            for master in MASTERS {
                let status = &outcome.observed.nodes[master].heartbeat.as_ref().expect("a heartbeat").status;
                assert_eq!(status.components["store"].restored.as_deref(), Some(id));
                assert!(
                    !status.blobs.contains(&blob("snapshot").digest),
                    "{master} keeps the unencrypted snapshot"
                );
            }
        }
    });
}

#[test]
fn restore_stays_pending_until_a_paused_master_returns() {
    on_sim(async {
        let harness = converged_cluster().await;
        let before = harness.world.events().len();
        harness.sim.set(&machine("masters-3"), PowerState::Paused).await.expect("the machine is paused");
        harness.project.change(begin_store_restore);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert_eq!(
            harness.project.cluster_record().state.restores().len(),
            1,
            "one master has not restored yet"
        );
        assert_eq!(starts(&harness, before).len(), 2);
        harness.sim.set(&machine("masters-3"), PowerState::On).await.expect("the machine is resumed");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(starts(&harness, before), one_start_per_master());
        assert!(harness.project.cluster_record().state.restores().is_empty());
        assert_converged(&harness);
    });
}

#[test]
fn a_restore_killed_at_any_call_or_write_is_completed_by_one_more_run() {
    let mut operations = 0;
    on_sim(async {
        let harness = converged_cluster().await;
        harness.project.change(begin_store_restore);
        let interceptor = Interceptor::new(&harness, None);
        let (engine, _canceller) = interceptor.engine(&harness);
        interceptor
            .run_until_killed(engine.converge(harness.desired()))
            .await
            .expect("the run is not killed")
            .expect("manifests render");
        operations = interceptor.operations().len();
    });
    assert!(operations > 20, "{operations}");
    for operation in 0..operations {
        for point in [KillPoint::Before, KillPoint::AfterEffect, KillPoint::AfterResponse] {
            on_sim(async {
                let harness = converged_cluster().await;
                let before = harness.world.events().len();
                harness.project.change(begin_store_restore);
                let interceptor = Interceptor::new(&harness, Some((operation, point)));
                let (engine, _canceller) = interceptor.engine(&harness);
                interceptor.run_until_killed(engine.converge(harness.desired())).await;
                drop(engine);
                let (outcome, _) = harness.apply().await.expect("manifests render");
                assert_eq!(
                    outcome.progress,
                    Some(Progress::Converged),
                    "{operation} {point:?}: {:#?}",
                    outcome.plan
                );
                assert_eq!(starts(&harness, before), one_start_per_master(), "{operation} {point:?}");
                assert!(harness.project.cluster_record().state.restores().is_empty());
            });
        }
    }
}

#[test]
fn pending_restore_is_abandoned_once_a_majority_of_masters_has_no_machine() {
    let mut fixture = PlanFixture::converged(&small(1));
    fixture.desired.state.begin_restore(&store(), restore("one"));
    let abandoned = |fixture: &PlanFixture| abandoned_restores(&fixture.desired, &fixture.observed);
    fixture.observed.record_deletion(&machine("masters-1"));
    assert_eq!(abandoned(&fixture), [].into());
    // An undeclared master still counts while its machine exists.
    Arc::make_mut(&mut fixture.desired.nodes).remove("masters-3");
    assert_eq!(abandoned(&fixture), [].into());
    fixture.observed.record_deletion(&machine("masters-2"));
    assert_eq!(abandoned(&fixture), [store()].into());
}

#[test]
fn a_backup_of_a_newer_engine_or_an_unsupported_component_is_refused() {
    let cluster = small(1);
    let desired = cluster.desired();
    let mut record = cluster.record.clone();
    let engine = LockedPackage {
        name: "store".to_owned(),
        version: "3.4.23-4".to_owned(),
        architecture: "amd64".to_owned(),
        sha256: Digest::of(b"x"),
        size: 1,
        path: None,
    };
    record.pins.components.get_mut("store").expect("pinned").packages.push(engine);
    let refused = |component: &str, version: &str| {
        let snapshot = ComponentSnapshot {
            component: component.parse().expect("a valid name"),
            version: version.to_owned(),
            bytes: 1,
            sha256: Digest::of(b"x"),
            summary: BTreeMap::new(),
        };
        check_restorable(&snapshot, &desired, &record.pins).err()
    };

    assert_eq!(refused("store", "3.4.23-1"), None);
    assert!(matches!(refused("store", "3.5.16-1"), Some(RestoreRefusal::Newer { .. })));
    assert!(matches!(refused("runtime", "1"), Some(RestoreRefusal::Unsupported { .. })));
}

#[test]
fn after_losing_all_masters_only_a_restore_recreates_them() {
    on_sim(async {
        let harness = converged_cluster().await;
        for master in MASTERS {
            harness.sim.remove(&machine(master)).await.expect("the machine is deleted");
        }
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!((outcome.progress, recorder.started()), (Some(Progress::Partial), Vec::new()));
        let refused = outcome.plan.failures.iter().filter(|failure| failure.area == FailureArea::Safety);
        assert_eq!(refused.count(), MASTERS.len(), "{:#?}", outcome.plan.failures);
        assert_eq!(all_masters_lost(&harness.desired(), &outcome.observed), Ok(true));

        let before = harness.world.events().len();
        harness.project.change(|record| {
            begin_store_restore(record);
            record.state.apply(StateChange::ClearMembers);
        });
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(harness.world.summary(), converged_summary(&harness));
        assert_eq!(starts(&harness, before), one_start_per_master());
        for master in MASTERS {
            let status = &outcome.observed.nodes[master].heartbeat.as_ref().expect("a heartbeat").status;
            assert_eq!(status.components["store"].restored.as_deref(), Some("one"), "{master}");
        }
        assert!(harness.project.cluster_record().state.restores().is_empty());
        assert_eq!(harness.apply().await.expect("manifests render").1.started(), Vec::<String>::new());
    });
}

#[test]
fn masters_count_as_all_lost_only_if_none_exists_and_the_site_is_observed() {
    let mut fixture = PlanFixture::converged(&small(1));
    let lost = |fixture: &PlanFixture| all_masters_lost(&fixture.desired, &fixture.observed);
    assert_eq!(lost(&fixture), Ok(false));
    fixture.observed.record_deletion(&machine("masters-1"));
    fixture.observed.record_deletion(&machine("masters-2"));
    assert_eq!(lost(&fixture), Ok(false), "masters-3 still exists");
    fixture.observed.record_deletion(&machine("masters-3"));
    assert_eq!(lost(&fixture), Ok(true));
    let reason = "no response".to_owned();
    fixture.observed.unobserved.push(UnobservedSite { site: site(), kind: None, reason });
    assert_eq!(lost(&fixture), Err(RestoreRefusal::UnobservedSite { site: site() }));
}

#[test]
fn restore_with_lost_masters_is_refused_if_another_component_would_lack_a_majority() {
    let mut fixture = PlanFixture::converged(&Cluster { stack: stack_with_two_member_lists(), ..small(1) });
    let store = store();
    let pool: ComponentName = "pool".parse().expect("a valid name");
    let both = BTreeSet::from([store.clone(), pool.clone()]);
    let lost = |components: &BTreeSet<ComponentName>, fixture: &PlanFixture| {
        lost_members(components, &fixture.desired, &fixture.observed)
            .map(|lost| lost.iter().map(ToString::to_string).collect::<Vec<_>>())
    };
    assert_eq!(lost(&[store.clone()].into(), &fixture), Ok(Vec::new()));
    fixture.observed.record_deletion(&machine("masters-1"));
    assert_eq!(lost(&[store.clone()].into(), &fixture), Ok(vec!["masters-1".to_owned()]));
    fixture.observed.record_deletion(&machine("masters-2"));
    let too_few = RestoreRefusal::NoQuorum { component: pool.clone(), remaining: 1, total: 3 };
    assert_eq!(lost(&[store.clone()].into(), &fixture), Err(too_few));
    assert_eq!(lost(&both, &fixture).map(|lost| lost.len()), Ok(2));
    Arc::make_mut(&mut fixture.desired.nodes).remove("masters-3");
    let leaving = RestoreRefusal::UndeclaredMember {
        component: pool,
        node: "masters-3".parse().expect("a valid name"),
    };
    assert_eq!(lost(&both, &fixture), Err(leaving), "an undeclared master would keep its old data");
    fixture.desired.state.edit_members(std::collections::BTreeMap::clear);
    let unwritten = RestoreRefusal::NoMemberList { node: "masters-1".parse().expect("a valid name") };
    assert_eq!(lost(&both, &fixture), Err(unwritten));
}

#[test]
fn recovery_needs_a_lost_quorum_and_evidence_for_each_missing_member() {
    let mut fixture = PlanFixture::converged(&small(1));
    let lost = |fixture: &PlanFixture, confirmed: &[&str]| {
        let confirmed = confirmed.iter().copied().map(name).collect();
        quorum_loss(&store(), &confirmed, &fixture.desired, &fixture.observed, fixture.now)
            .map(|loss| loss.lost)
    };
    fixture.observed.record_deletion(&machine("masters-1"));
    assert_eq!(lost(&fixture, &["masters-2"]), Err(RecoveryRefusal::HasQuorum { node: name("masters-2") }));

    fixture.observed.nodes.remove("masters-2");
    fixture.set_phase("masters-3", "store", Phase::Failing);
    assert_eq!(lost(&fixture, &[]), Err(RecoveryRefusal::Unconfirmed { nodes: [name("masters-2")].into() }));
    assert_eq!(lost(&fixture, &["masters-3"]), Err(RecoveryRefusal::NotLost { node: name("masters-3") }));
    assert_eq!(lost(&fixture, &["masters-2"]), Ok(["masters-1", "masters-2"].map(name).into()));

    fixture.observed.unobserved.push(UnobservedSite {
        site: site(),
        kind: None,
        reason: "no response".to_owned(),
    });
    assert!(lost(&fixture, &["masters-2"]).is_err(), "an unobserved machine is not deleted");
}

#[test]
fn lost_masters_are_powered_on_after_the_restore_and_rejoin() {
    on_sim(async {
        let mut stack = stack();
        stack
            .components
            .get_mut("store")
            .and_then(|store| store.members.as_mut())
            .expect("scripts")
            .can_rejoin = true;
        let harness =
            Harness::new(Cluster::new(stack).group("masters", Role::Master, 3), Settings::instant());
        harness.apply().await.expect("manifests render");

        let lost = ["masters-1", "masters-2"];
        for master in lost {
            harness.sim.set(&machine(master), PowerState::Off).await.expect("the machine is powered off");
        }
        harness.project.change(|record| {
            let lost = lost.map(name).into();
            record.state.apply(StateChange::BeginRestore {
                component: store(),
                restore: restore("one"),
                lost,
            });
        });

        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(harness.project.cluster_record().state.members()["store"].voters().count(), 3);

        let steps = recorder.started();
        let position = |text: &str| steps.iter().position(|step| step.contains(text)).expect(text);
        assert!(position("end restore") < position("masters-1"), "{steps:#?}");
        assert!(!steps.iter().any(|step| step.starts_with("remove ")), "a machine was replaced: {steps:#?}");
    });
}

#[test]
fn recovery_keeps_masters_with_new_addresses_and_tells_the_agents() {
    let mut fixture = PlanFixture::converged(&small(1));
    let loss_of = |fixture: &PlanFixture| {
        quorum_loss(&store(), &BTreeSet::new(), &fixture.desired, &fixture.observed, fixture.now)
            .expect("the store has no quorum")
    };
    let enrolls = |fixture: &PlanFixture| {
        fixture.plan().steps.iter().any(|step| matches!(step.action, Action::Enroll { .. }))
    };

    for (master, host) in MASTERS.into_iter().zip(1_u8..) {
        let resource = fixture.observed.resources.get_mut(&machine(master)).expect("a resource");
        resource.machine.as_mut().expect("a machine").address = Some([192, 0, 2, host].into());
        fixture.set_phase(master, "store", Phase::Failing);
    }
    fixture.observed.nodes.get_mut("agents-1").expect("a node").heartbeat = None;
    let loss = loss_of(&fixture);
    assert!(loss.is_due_to_new_addresses() && loss.lost.is_empty(), "{loss:?}");
    assert!(!enrolls(&fixture));

    let change = loss.address_change(&store(), &fixture.desired.state).expect("a change");
    fixture.desired.state.apply(change);
    fixture.desired.state.begin_restore(&store(), restore("one"));
    assert!(loss_of(&fixture).moved.is_empty());
    assert!(abandoned_restores(&fixture.desired, &fixture.observed).is_empty());
    assert!(enrolls(&fixture));
}
