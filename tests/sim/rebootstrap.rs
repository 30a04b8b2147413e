//! Restoring a component with membership: one node bootstraps it from the backup, and all other nodes leave
//! the old cluster and join the new one.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, Digest, NodeName};
use castrum_model::package::LockedPackage;
use castrum_model::status::Phase;
use castrum_planner::backup::{engine_version, lost_members};
use castrum_planner::forecast::forecast;
use castrum_planner::lock::{PendingRestore, StateChange};
use castrum_planner::plan::Progress;
use castrum_planner::safety::check_disruption;
use castrum_provider::{PowerControl as _, PowerState, Provider as _};
use castrum_provider_sim::{ComponentBehavior, JoinMode, Settings, SimEvent, SimEventKind};
use castrum_tests::assertions::{assert_converged, converged_summary};
use castrum_tests::cluster::{blob, small};
use castrum_tests::fixture::{PlanFixture, machine, rounds};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::interceptor::{Interceptor, KillPoint};
use castrum_tests::state::StateFixture as _;

const MASTERS: [&str; 3] = ["masters-1", "masters-2", "masters-3"];

fn name(text: &str) -> ComponentName {
    text.parse().expect("a valid name")
}

fn restore(component_name: &str, id: &str) -> PendingRestore {
    PendingRestore {
        id: id.to_owned(),
        backup: format!("{component_name}-1"),
        snapshot: blob(&format!("backup of {component_name}")),
    }
}

async fn converged_cluster(agents: u32) -> Harness {
    let harness = Harness::new(small(agents), Settings::instant());
    harness.world.record();
    harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
    harness
}

fn begin_pool_restore(harness: &Harness, id: &str) {
    harness.project.change(|lock| lock.state.begin_restore(&name("pool"), restore("pool", id), true));
}

/// The nodes that joined the pool since event `from`, in order.
fn joined(harness: &Harness, from: usize) -> Vec<(NodeName, JoinMode)> {
    let events = harness.world.events().into_iter().skip(from);
    let pool_join = |event: SimEvent| match event.kind {
        SimEventKind::Joined(component_name, mode) if component_name == name("pool") => {
            Some((event.node, mode))
        }
        _ => None,
    };
    events.filter_map(pool_join).collect()
}

/// Asserts that one master bootstrapped the pool and that every other node then joined once.
fn assert_rebootstrapped(harness: &Harness, from: usize, nodes: usize) {
    let joined = joined(harness, from);
    assert!(
        joined[0].1 == JoinMode::Bootstrapped && joined[0].0.as_str().starts_with("masters-"),
        "{joined:?}"
    );
    assert!(joined[1..].iter().all(|(_, mode)| *mode == JoinMode::Joined), "{joined:?}");
    let each: BTreeMap<&NodeName, JoinMode> = joined.iter().map(|(node, mode)| (node, *mode)).collect();
    assert_eq!((joined.len(), each.len()), (nodes, nodes), "{joined:?}");
    let lock = harness.project.lock();
    assert!(lock.state.restores().is_empty(), "the restore is cleared from the lock file");
    assert_eq!(lock.state.bootstrap_nodes()[&name("pool")], joined[0].0);
}

#[test]
fn nodes_leave_the_old_cluster_only_after_the_backup_is_restored() {
    let mut fixture = PlanFixture::converged(&small(2));
    let mut cluster = small(2);
    cluster.lock.state.copy_membership(&fixture.desired.state);
    cluster.lock.state.begin_restore(&name("pool"), restore("pool", "one"), true);
    fixture.desired = cluster.desired();
    assert_eq!(fixture.steps(), ["upload to masters-1"], "the snapshot is uploaded first");
    assert_eq!(fixture.waits_for("restore of pool"), "its snapshot to be uploaded to a master");
    let preview = forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render");
    let rounds = rounds(&preview);
    assert_eq!(
        rounds[1..3],
        [vec!["bootstrap pool".to_owned()], vec!["publish masters-1".to_owned()]],
        "{rounds:#?}"
    );
    let publish = |node: &str| format!("publish {node}");
    let others = ["agents-1", "agents-2", "edges-1", "masters-2", "masters-3"];
    assert_eq!(rounds[3], others.map(publish), "all other nodes follow: {rounds:#?}");
    assert_eq!(rounds[4], ["end restore of pool"], "{rounds:#?}");
    assert_eq!(preview.progress, Progress::Converged);
    let report = check_disruption(&fixture.desired, &fixture.observed, &preview, &[], fixture.now);
    assert!(report.is_safe(), "{:#?}", report.violations);
    let is_restore_warning = |warning: &castrum_planner::safety::DisruptionWarning| {
        warning.text.contains("pool is bootstrapped again from a backup")
    };
    assert!(report.warnings.iter().any(is_restore_warning), "{:#?}", report.warnings);
}

#[test]
fn component_is_not_enabled_before_its_snapshot_is_uploaded() {
    let mut fixture = PlanFixture::converged(&small(1));
    let mut cluster = small(1);
    cluster.lock.state.begin_restore(&name("pool"), restore("pool", "one"), true);
    cluster.lock.state.set_members(fixture.desired.state.members());
    fixture.desired = cluster.desired();
    for component in ["pool", "net", "edge"] {
        fixture.disable_everywhere(component);
    }
    let steps = fixture.steps();
    assert!(!steps.iter().any(|step| step.starts_with("bootstrap")), "{steps:?}");
    let begins = |node: &str| fixture.newly_enabled(node).contains(&"pool".to_owned());
    assert!(!MASTERS.into_iter().chain(["agents-1"]).any(begins), "the pool is not enabled on any node");
    assert_eq!(fixture.waits_for("pool on masters-1"), "pool to be restored from its backup");
    assert_eq!(fixture.waits_for("net on masters-1"), "pool to be restored from its backup");
    assert_eq!(fixture.waits_for("pool on agents-1"), "pool to be restored from its backup");
    fixture.edit_status("masters-1", |status| {
        status.blobs.insert(blob("backup of pool").digest);
    });
    assert!(fixture.steps().contains(&"bootstrap pool".to_owned()), "{:?}", fixture.steps());
    assert_eq!(fixture.waits_for("pool on agents-1"), "a master to be chosen to bootstrap pool");
}

#[test]
fn data_format_version_is_found_in_the_packages_of_another_component() {
    let mut cluster = small(1);
    let (architecture, sha256) = ("amd64".to_owned(), Digest::of(b"x"));
    let (component_name, version) = ("engine".to_owned(), "20.10.24+dfsg1-1".to_owned());
    let package = LockedPackage { name: component_name, version, architecture, sha256, size: 1, path: None };
    cluster.lock.pins.components.get_mut("engine").expect("pinned").packages.push(package);
    assert_eq!(engine_version(&cluster.desired(), &cluster.lock.pins, &name("pool")), "20.10.24+dfsg1-1");
}

#[test]
fn all_nodes_join_the_restored_cluster_and_only_dependents_restart() {
    on_sim(async {
        let harness = converged_cluster(2).await;
        for id in ["one", "two"] {
            let before = harness.world.events().len();
            begin_pool_restore(&harness, id);
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_eq!(recorder.failures(), 0);
            assert_rebootstrapped(&harness, before, 6);
            let events = harness.world.events();
            let started = |event: &SimEvent| match &event.kind {
                SimEventKind::Started(component_name) => Some(format!("{component_name} on {}", event.node)),
                _ => None,
            };
            let started: Vec<String> = events.iter().skip(before).filter_map(started).collect();
            assert_eq!(started, ["edge on edges-1"], "only dependents with a process restart");
            let net = |kind: &SimEventKind| matches!(kind, SimEventKind::Joined(component_name, JoinMode::Bootstrapped) if *component_name == name("net"));
            let bootstraps = events.iter().skip(before).filter(|event| net(&event.kind)).count();
            assert_eq!(
                bootstraps, 1,
                "`net` should be bootstrapped again, because the backup may predate it"
            );
            assert_converged(&harness);
            assert_eq!(harness.apply().await.expect("manifests render").1.started(), Vec::<String>::new());
        }
    });
}

#[test]
fn paused_node_joins_the_restored_cluster_when_it_returns() {
    for away in ["agents-1", "masters-1", "masters-3"] {
        on_sim(async {
            let harness = converged_cluster(2).await;
            let before = harness.world.events().len();
            harness.sim.set(&machine(away), PowerState::Paused).await.expect("the machine is paused");
            begin_pool_restore(&harness, "one");
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Partial), "{away}: {:#?}", outcome.plan);
            harness.sim.set(&machine(away), PowerState::On).await.expect("the machine is resumed");
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{away}: {:#?}", outcome.plan);
            assert_rebootstrapped(&harness, before, 6);
            assert_converged(&harness);
        });
    }
}

#[test]
fn store_is_restored_on_all_masters_before_the_pool_is_restored() {
    let mut fixture = PlanFixture::converged(&small(2));
    let mut cluster = small(2);
    cluster.lock.state.copy_membership(&fixture.desired.state);
    cluster.lock.state.begin_restore(&name("store"), restore("store", "one"), false);
    cluster.lock.state.begin_restore(&name("pool"), restore("pool", "two"), true);
    fixture.desired = cluster.desired();
    let preview = forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render");
    let rounds = rounds(&preview);
    assert_eq!(rounds[1], MASTERS.map(|master| format!("publish {master}")), "{rounds:#?}");
    assert!(rounds[2].contains(&"bootstrap pool".to_owned()), "{rounds:#?}");
    assert_eq!(preview.progress, Progress::Converged);
    let report = check_disruption(&fixture.desired, &fixture.observed, &preview, &[], fixture.now);
    assert!(report.is_safe(), "{:#?}", report.violations);
}

#[test]
fn one_run_restores_all_stateful_components_after_losing_all_masters() {
    on_sim(async {
        let harness = converged_cluster(2).await;
        for master in MASTERS {
            harness.sim.remove(&machine(master)).await.expect("the machine is deleted");
        }
        let before = harness.world.events().len();
        harness.project.change(|lock| {
            lock.state.apply(StateChange::BeginEpoch);
            lock.state.begin_restore(&name("store"), restore("store", "one"), false);
            lock.state.begin_restore(&name("pool"), restore("pool", "two"), true);
        });
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(harness.world.summary(), converged_summary(&harness));
        assert_rebootstrapped(&harness, before, 6);
        for master in MASTERS {
            let status = &outcome.observed.nodes[master].heartbeat.as_ref().expect("a heartbeat").status;
            assert_eq!(status.components["store"].restored.as_deref(), Some("one"), "{master}");
        }
        assert_eq!(harness.apply().await.expect("manifests render").1.started(), Vec::<String>::new());
    });
}

/// Runs `apply` and drops it once `should_stop` holds for the nodes that joined the pool since event `from`.
async fn apply_until(harness: &Harness, from: usize, should_stop: impl Fn(&[(NodeName, JoinMode)]) -> bool) {
    let (engine, _, _canceller) = harness.engine();
    let clock = harness.world.clock();
    let stop_condition = async {
        while !should_stop(&joined(harness, from)) {
            clock.sleep_until(clock.now().plus(10)).await;
        }
    };
    tokio::select! {
        outcome = engine.converge(harness.desired()) => panic!("the run ended before the stop condition held: {:#?}", outcome.map(|o| o.plan)),
        () = stop_condition => {}
    }
}

fn count_masters(joined: &[(NodeName, JoinMode)]) -> usize {
    joined.iter().filter(|(node, _)| node.as_str().starts_with("masters-")).count()
}

/// Asserts that all nodes belong to the last bootstrapped pool. Returns the number of bootstraps.
fn assert_one_pool(harness: &Harness, from: usize, nodes: usize) -> usize {
    let joined = joined(harness, from);
    let is_bootstrap = |(_, mode): &(NodeName, JoinMode)| *mode == JoinMode::Bootstrapped;
    let last = joined.iter().rposition(is_bootstrap).expect("the pool was bootstrapped");
    let members: BTreeSet<&NodeName> = joined[last..].iter().map(|(node, _)| node).collect();
    assert_eq!(members.len(), nodes, "{joined:?}");
    assert!(harness.project.lock().state.restores().is_empty(), "the restore is cleared from the lock file");
    assert_converged(harness);
    joined.iter().filter(|joined| is_bootstrap(joined)).count()
}

/// Begins a restore with realistic latencies, and stops it once `masters` masters are in the new pool.
/// Returns the harness, the bootstrap node and the index of the first event of the restore.
async fn stopped_after(masters: usize) -> (Harness, NodeName, usize) {
    let mut harness = converged_cluster(2).await;
    harness.set_settings(Settings::default());
    // Pause the third master so that the other two do not join at the same time.
    let third = machine("masters-3");
    if masters == 2 {
        harness.sim.set(&third, PowerState::Paused).await.expect("the machine is paused");
    }
    let before = harness.world.events().len();
    begin_pool_restore(&harness, "one");
    apply_until(&harness, before, |joined| {
        count_masters(joined) >= masters
            && harness.project.lock().state.bootstrap_nodes().contains_key(&name("pool"))
    })
    .await;
    harness.sim.set(&third, PowerState::On).await.expect("the machine is resumed");
    let bootstrap_node = harness.project.lock().state.bootstrap_nodes()[&name("pool")].clone();
    (harness, bootstrap_node, before)
}

#[test]
fn restore_survives_losing_the_bootstrap_node_at_any_time() {
    // Once two other masters have joined, the pool keeps its majority. Before that, it is bootstrapped again.
    for (masters, bootstraps) in [(0, 1), (1, 2), (2, 2), (3, 1)] {
        on_sim(async {
            let (harness, bootstrap_node, before) = stopped_after(masters).await;
            harness.sim.remove(&machine(bootstrap_node.as_str())).await.expect("the machine is deleted");
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{masters}: {:#?}", outcome.plan);
            assert_eq!(assert_one_pool(&harness, before, 6), bootstraps, "{masters}");
            assert_ne!(harness.project.lock().state.bootstrap_nodes()[&name("pool")], bootstrap_node);
        });
    }
}

#[test]
fn bootstrap_node_paused_during_a_restore_joins_its_successor_after_resuming() {
    on_sim(async {
        let (harness, bootstrap_node, before) = stopped_after(1).await;
        harness
            .sim
            .set(&machine(bootstrap_node.as_str()), PowerState::Paused)
            .await
            .expect("the machine is paused");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert!(
            harness.project.lock().state.restores().is_empty(),
            "the restore does not wait for the paused node: {:#?}",
            outcome.plan
        );
        harness
            .sim
            .set(&machine(bootstrap_node.as_str()), PowerState::On)
            .await
            .expect("the machine is resumed");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(assert_one_pool(&harness, before, 6), 2);
        assert_eq!(joined(&harness, before).last(), Some(&(bootstrap_node, JoinMode::Joined)));
    });
}

#[test]
fn failed_restore_ends_the_run_and_nodes_stay_in_the_old_cluster() {
    on_sim(async {
        let mut harness = converged_cluster(1).await;
        let broken = ComponentBehavior {
            unrestorable_on: ["masters-1".parse().expect("a valid name")].into(),
            ..ComponentBehavior::instant()
        };
        harness.set_settings(Settings { components: [(name("pool"), broken)].into(), ..Settings::instant() });
        let before = harness.world.events().len();
        begin_pool_restore(&harness, "one");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.plan.progress(), Progress::Partial, "{:#?}", outcome.plan.blocked);
        let failure: Vec<String> =
            outcome.plan.failures.iter().map(|failure| failure.subject.to_string()).collect();
        assert_eq!(failure, ["pool on masters-1"], "{:#?}", outcome.plan.failures);
        assert_eq!(joined(&harness, before), [], "the other nodes stay in the old pool");
        assert_eq!(harness.project.lock().state.restores().len(), 1, "the next run continues the restore");
        harness.set_settings(Settings::instant());
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_rebootstrapped(&harness, before, 5);
    });
}

#[test]
fn failed_restore_can_be_superseded_by_another_backup() {
    on_sim(async {
        let mut harness = converged_cluster(1).await;
        let broken = ComponentBehavior {
            unrestorable_on: [MASTERS[0], MASTERS[1], MASTERS[2]]
                .map(|m| m.parse().expect("a valid name"))
                .into(),
            ..ComponentBehavior::instant()
        };
        harness.set_settings(Settings { components: [(name("pool"), broken)].into(), ..Settings::instant() });
        let before = harness.world.events().len();
        begin_pool_restore(&harness, "torn");
        assert_eq!(harness.apply().await.expect("manifests render").0.progress, Some(Progress::Partial));
        harness.set_settings(Settings::instant());
        begin_pool_restore(&harness, "good");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_rebootstrapped(&harness, before, 5);
        let heartbeat =
            outcome.observed.nodes.values().filter_map(|observed_node| observed_node.heartbeat.as_ref());
        let restored = heartbeat
            .filter_map(|heartbeat| heartbeat.status.components.get(&name("pool"))?.restored.clone());
        assert_eq!(restored.collect::<Vec<_>>(), ["good"]);
    });
}

#[test]
fn lost_master_does_not_block_a_restore() {
    for component_name in [vec!["pool"], vec!["store"], vec!["store", "pool"]] {
        on_sim(async {
            let harness = converged_cluster(2).await;
            harness.sim.remove(&machine("masters-3")).await.expect("the machine is deleted");
            harness.project.change(|lock| {
                for component_name in &component_name {
                    lock.state.begin_restore(
                        &name(component_name),
                        restore(component_name, "one"),
                        *component_name == "pool",
                    );
                }
            });
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(
                outcome.progress,
                Some(Progress::Converged),
                "{component_name:?}: {:#?}",
                outcome.plan
            );
            assert!(harness.project.lock().state.restores().is_empty());
            assert_converged(&harness);
        });
    }
}

#[test]
fn one_surviving_master_restores_store_and_pool_and_adds_new_masters() {
    on_sim(async {
        let harness = converged_cluster(2).await;
        for lost in ["masters-1", "masters-2"] {
            harness.sim.remove(&machine(lost)).await.expect("the machine is deleted");
        }
        let observed = harness.engine().0.observe(&harness.desired()).await;
        let both = [name("store"), name("pool")];
        let lost = lost_members(&both.clone().into(), &harness.desired(), &observed)
            .expect("the restore is allowed");
        harness.project.change(|lock| {
            for component_name in &both {
                lock.state.apply(StateChange::BeginRestore {
                    component: component_name.clone(),
                    restore: restore(component_name.as_str(), "one"),
                    bootstrap: component_name.as_str() == "pool",
                    lost: lost.clone(),
                });
            }
        });
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert!(harness.project.lock().state.restores().is_empty());
        assert_converged(&harness);
    });
}

#[test]
fn surviving_master_bootstraps_from_a_backup_without_a_store_majority() {
    let mut fixture = PlanFixture::converged(&small(2));
    let lost = ["masters-1", "masters-2"].map(castrum_tests::fixture::name);
    let mut cluster = small(2);
    cluster.lock.state.copy_membership(&fixture.desired.state);
    for component_name in ["store", "pool"] {
        cluster.lock.state.apply(StateChange::BeginRestore {
            component: name(component_name),
            restore: restore(component_name, "one"),
            bootstrap: component_name == "pool",
            lost: lost.clone().into(),
        });
    }
    fixture.desired = cluster.desired();
    for node in &lost {
        fixture.observed.record_deletion(&machine(node.as_str()));
        fixture.observed.nodes.remove(node);
    }
    fixture.set_phase("masters-3", "store", Phase::Failing);
    let snapshots = ["store", "pool"].map(|component_name| restore(component_name, "one").snapshot.digest);
    fixture.observed.record_upload(&castrum_tests::fixture::name("masters-3"), snapshots);
    let steps = fixture.steps();
    assert!(
        steps.iter().any(|step| step.starts_with("publish masters-3")),
        "the store goes first: {steps:?}"
    );
    assert!(!steps.contains(&"bootstrap pool".to_owned()), "{steps:?}");
    fixture.set_phase("masters-3", "store", Phase::Healthy);
    fixture.edit_status("masters-3", |status| {
        status.components.get_mut("store").expect("the component is installed").restored =
            Some("one".to_owned());
    });
    assert!(fixture.steps().contains(&"bootstrap pool".to_owned()), "{:?}", fixture.steps());
}

#[test]
fn membership_change_interrupted_by_a_restore_finishes_afterwards() {
    let grows = |harness: &mut Harness| {
        harness.cluster.blueprint.groups.get_mut("masters").expect("a group").count = 5;
    };
    let replaces = |harness: &mut Harness| {
        harness
            .project
            .change(|lock| lock.state.request_replacement(&"masters-3".parse().expect("a valid name")));
    };
    let changes: [(fn(&mut Harness), _); 2] = [(grows, 5), (replaces, 3)];
    for (component_name, (change, masters)) in ["store", "pool"]
        .into_iter()
        .flat_map(|component_name| changes.map(|change| (component_name, change)))
    {
        on_sim(async {
            let mut harness = converged_cluster(1).await;
            harness.set_settings(Settings::default());
            change(&mut harness);
            let member_list =
                |component_name| harness.project.lock().state.members()[&name(component_name)].clone();
            apply_until(&harness, 0, |_| member_list("store").change.is_some()).await;
            harness.project.change(|lock| {
                lock.state.begin_restore(
                    &name(component_name),
                    restore(component_name, "one"),
                    component_name == "pool",
                );
            });
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(
                outcome.progress,
                Some(Progress::Converged),
                "{component_name} {masters}: {:#?}",
                outcome.plan
            );
            assert!(harness.project.lock().state.restores().is_empty());
            assert_eq!([member_list("store").members.len(), member_list("pool").members.len()], [masters; 2]);
            assert_converged(&harness);
        });
    }
}

#[test]
fn killed_rebootstrap_is_completed_by_the_next_run() {
    let mut operations = 0;
    on_sim(async {
        let harness = converged_cluster(1).await;
        begin_pool_restore(&harness, "one");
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
                let harness = converged_cluster(1).await;
                let before = harness.world.events().len();
                begin_pool_restore(&harness, "one");
                let interceptor = Interceptor::new(&harness, Some((operation, point)));
                let (engine, _canceller) = interceptor.engine(&harness);
                interceptor.run_until_killed(engine.converge(harness.desired())).await;
                drop(engine);
                let (outcome, _) = harness.apply().await.expect("manifests render");
                let ended = outcome.progress;
                assert_eq!(ended, Some(Progress::Converged), "{operation} {point:?}: {:#?}", outcome.plan);
                assert_rebootstrapped(&harness, before, 5);
                assert_converged(&harness);
            });
        }
    }
}
