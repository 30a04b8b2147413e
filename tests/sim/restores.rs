//! Restores: all masters together, the same snapshot, once, whoever dies in between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::names::{ClusterId, ComponentName, Digest, NodeName, Timestamp};
use castrum_model::package::LockedPackage;
use castrum_model::resource::Blind;
use castrum_model::status::NodeStatus;
use castrum_planner::backup::{
    Backup, Content, RestoreRefusal, all_are_lost, given_up, lost_members, may_restore,
};
use castrum_planner::forecast::forecast;
use castrum_planner::lock::{Lock, PendingRestore, StateChange};
use castrum_planner::plan::{Action, Area, Progress};
use castrum_planner::safety::prove;
use castrum_provider::{Power as _, PowerState, Provider as _};
use castrum_provider_sim::{Happened, Joining, Settings};
use castrum_tests::assertions::{assert_whole, portrait_of_whole};
use castrum_tests::cluster::{blob, site, small};
use castrum_tests::fixture::{Sketch, machine, name, rounds};
use castrum_tests::harness::{Rig, on_sim};
use castrum_tests::interceptor::{Gate, Moment};
use castrum_tests::state::StateFixture as _;

const MASTERS: [&str; 3] = ["masters-1", "masters-2", "masters-3"];

fn store() -> ComponentName {
    "store".parse().expect("a name")
}

fn restore(id: &str) -> PendingRestore {
    PendingRestore { id: id.to_owned(), backup: "store-1".to_owned(), snapshot: blob("snapshot") }
}

fn begin(lock: &mut Lock) {
    lock.state.begin_restore(&store(), restore("one"), false);
}

#[test]
fn all_masters_are_told_together_once_the_snapshot_is_there_and_the_pin_goes_last() {
    let mut sketch = Sketch::whole(&small(2));
    sketch.desired.state.begin_restore(&store(), restore("one"), false);
    assert_eq!(sketch.steps(), ["fill masters-1"], "nothing is stopped for what is not there");
    assert_eq!(sketch.waits("restore of store"), "its snapshot to be in the depot of a master");
    let foreseen = forecast(&sketch.desired, &sketch.observed, sketch.now).expect("rendered");
    let rounds = rounds(&foreseen);
    let publish = |master: &str| format!("publish {master}");
    assert_eq!(rounds[1], MASTERS.map(publish), "{rounds:#?}");
    assert_eq!(rounds[2], ["end restore of store"], "{rounds:#?}");
    assert_eq!(rounds[3], MASTERS.map(publish), "none of them is changed by that it is over: {rounds:#?}");
    assert_eq!(foreseen.progress, Progress::Converged);
    let proof = prove(&sketch.desired, &sketch.observed, &foreseen, &[], sketch.now);
    let said =
        proof.notices.iter().any(|notice| notice.text.contains("a restore is laid down on all masters"));
    assert!(proof.holds() && said, "{proof:#?}");
    for step in &foreseen.rounds[1].steps {
        let Action::Publish { manifest, .. } = &step.action else { panic!("{step:?}") };
        let told = manifest.components.iter().filter_map(|component| component.restore.as_ref());
        let told: Vec<_> = told.collect();
        assert_eq!(told.len(), 1, "of one component");
        assert_eq!((told[0].id.as_str(), &told[0].snapshot), ("one", &blob("snapshot")));
        assert!(told[0].script.starts_with(&format!("for {} of masters-1 masters-2", manifest.node)));
    }
}

#[test]
fn a_snapshot_that_a_master_has_dropped_is_brought_again() {
    let mut sketch = Sketch::whole(&small(2));
    sketch.desired.state.begin_restore(&store(), restore("one"), false);
    let (master, snapshot) = (name("masters-1"), blob("snapshot").digest);
    sketch.observed.filled(&master, [snapshot.clone()]);
    let mut steps_after = |holds: bool| {
        let heard = sketch.observed.nodes[&master].heard.as_ref().expect("it is heard");
        let mut status = NodeStatus::clone(&heard.status);
        status.sequence += 1;
        status.blobs.remove(&snapshot);
        status.blobs.extend(holds.then(|| snapshot.clone()));
        assert!(sketch.observed.hear(status, 0, sketch.now));
        sketch.steps()
    };
    let fill = "fill masters-1".to_owned();
    assert!(!steps_after(false).contains(&fill), "its own word comes later");
    assert!(!steps_after(true).contains(&fill));
    assert!(steps_after(false).contains(&fill));
}

/// How often each master has started its store since `from` of what happened.
fn starts(rig: &Rig, from: usize) -> BTreeMap<NodeName, usize> {
    let mut starts = BTreeMap::new();
    for happening in rig.world.happenings().into_iter().skip(from) {
        if happening.what == Happened::Started(store()) {
            *starts.entry(happening.node).or_default() += 1;
        }
    }
    starts
}

fn once() -> BTreeMap<NodeName, usize> {
    MASTERS.map(|master| (master.parse().expect("a name"), 1)).into()
}

async fn whole() -> Rig {
    let rig = Rig::new(small(2), Settings::instant());
    rig.world.record();
    rig.apply().await.expect("rendered").0.progress.expect("ended");
    rig
}

#[test]
fn every_master_lays_the_snapshot_down_once_and_nothing_else_is_restarted() {
    on_sim(async {
        let rig = whole().await;
        for id in ["one", "two"] {
            let before = rig.world.happenings().len();
            rig.project.change(|lock| lock.state.begin_restore(&store(), restore(id), false));
            let (outcome, heard) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert!(rig.project.lock().state.restores().is_empty(), "the pin is gone");
            assert_eq!(heard.failures(), 0);
            assert_eq!(starts(&rig, before), once());
            let started =
                |happened: &Happened| matches!(happened, Happened::Started(name) if *name != store());
            let others = rig.world.happenings().into_iter().skip(before).filter(|h| started(&h.what)).count();
            assert_eq!(others, 0, "nothing else is restarted");
            assert_whole(&rig);
            let (outcome, heard) = rig.apply().await.expect("rendered");
            assert_eq!(heard.started(), Vec::<String>::new());
            for master in MASTERS {
                let status = &outcome.observed.nodes[master].heard.as_ref().expect("heard").status;
                assert_eq!(status.components["store"].restored.as_deref(), Some(id));
                assert!(!status.blobs.contains(&blob("snapshot").digest), "{master} keeps data in the clear");
            }
        }
    });
}

#[test]
fn a_master_that_is_away_keeps_the_pin_and_lays_it_down_when_it_is_back() {
    on_sim(async {
        let rig = whole().await;
        let before = rig.world.happenings().len();
        rig.sim.set(&machine("masters-3"), PowerState::Paused).await.expect("paused");
        rig.project.change(begin);
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert_eq!(rig.project.lock().state.restores().len(), 1, "one of them has not laid it down");
        assert_eq!(starts(&rig, before).len(), 2);
        rig.sim.set(&machine("masters-3"), PowerState::On).await.expect("thawed");
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(starts(&rig, before), once());
        assert!(rig.project.lock().state.restores().is_empty());
        assert_whole(&rig);
    });
}

#[test]
fn a_restore_killed_at_any_call_or_write_is_completed_by_one_more_run() {
    let mut touches = 0;
    on_sim(async {
        let rig = whole().await;
        rig.project.change(begin);
        let gate = Gate::new(&rig, None);
        let (engine, _canceller) = gate.engine(&rig);
        gate.until_dead(engine.converge(rig.desired())).await.expect("it ended").expect("rendered");
        touches = gate.touches().len();
    });
    assert!(touches > 20, "{touches}");
    for touch in 0..touches {
        for moment in [Moment::Before, Moment::Effect, Moment::Answer] {
            on_sim(async {
                let rig = whole().await;
                let before = rig.world.happenings().len();
                rig.project.change(begin);
                let gate = Gate::new(&rig, Some((touch, moment)));
                let (engine, _canceller) = gate.engine(&rig);
                gate.until_dead(engine.converge(rig.desired())).await;
                drop(engine);
                let (outcome, _) = rig.apply().await.expect("rendered");
                assert_eq!(
                    outcome.progress,
                    Some(Progress::Converged),
                    "{touch} {moment:?}: {:#?}",
                    outcome.plan
                );
                assert_eq!(starts(&rig, before), once(), "{touch} {moment:?}");
                assert!(rig.project.lock().state.restores().is_empty());
            });
        }
    }
}

fn backup(cluster: &ClusterId, version: &str) -> Backup {
    Backup {
        name: "store-1".to_owned(),
        cluster: cluster.clone(),
        cluster_name: "demo".parse().expect("a name"),
        component: store(),
        version: version.to_owned(),
        node: "masters-1".parse().expect("a name"),
        members: Vec::new(),
        taken_at: Timestamp(1),
        size: 1,
        sha256: Digest::of(b"x"),
        content: Content::new(),
        verified: true,
    }
}

#[test]
fn a_restore_that_has_lost_most_of_its_members_makes_room_for_the_next() {
    let mut sketch = Sketch::whole(&small(1));
    sketch.desired.state.begin_restore(&store(), restore("one"), false);
    let stuck = |sketch: &Sketch| given_up(&sketch.desired, &sketch.observed);
    sketch.observed.gone(&machine("masters-1"));
    assert_eq!(stuck(&sketch), [].into());
    // Who is declared no more has its machine still.
    Arc::make_mut(&mut sketch.desired.nodes).remove("masters-3");
    assert_eq!(stuck(&sketch), [].into());
    sketch.observed.gone(&machine("masters-2"));
    assert_eq!(stuck(&sketch), [store()].into());
}

#[test]
fn a_backup_of_another_cluster_or_a_newer_engine_is_refused() {
    let cluster = small(1);
    let (desired, mut lock) = (cluster.desired(), cluster.lock.clone());
    let engine = LockedPackage {
        name: "store".to_owned(),
        version: "3.4.23-4".to_owned(),
        architecture: "amd64".to_owned(),
        sha256: Digest::of(b"x"),
        size: 1,
    };
    lock.pins.components.get_mut("store").expect("pinned").packages.push(engine);
    let (own, other): (_, ClusterId) = (lock.pins.cluster_id.clone(), "ba9876543210".parse().expect("an id"));
    let refused = |backup: &Backup, lock: &Lock, from| may_restore(backup, &desired, &lock.pins, from).err();
    assert_eq!(refused(&backup(&own, "3.4.23-1"), &lock, None), None);
    let foreign = backup(&other, "3.4.23-1");
    assert!(matches!(refused(&foreign, &lock, None), Some(RestoreRefusal::OtherCluster { .. })));
    assert!(matches!(refused(&foreign, &lock, Some(&own)), Some(RestoreRefusal::OtherCluster { .. })));
    assert_eq!(refused(&foreign, &lock, Some(&other)), None);
    let newer = refused(&backup(&own, "3.5.16-1"), &lock, None);
    assert!(matches!(newer, Some(RestoreRefusal::Newer { .. })), "{newer:?}");
    let unknown = Backup { component: "runtime".parse().expect("a name"), ..backup(&own, "1") };
    assert!(matches!(refused(&unknown, &lock, None), Some(RestoreRefusal::Unknown { .. })));
}

#[test]
fn when_all_masters_are_lost_only_a_restore_makes_new_ones_and_everybody_joins_them() {
    on_sim(async {
        let rig = whole().await;
        for master in MASTERS {
            rig.sim.remove(&machine(master)).await.expect("lost");
        }
        let (outcome, heard) = rig.apply().await.expect("rendered");
        assert_eq!((outcome.progress, heard.started()), (Some(Progress::Partial), Vec::new()));
        let refused = outcome.plan.debt.iter().filter(|debt| debt.area == Area::Safety);
        assert_eq!(refused.count(), MASTERS.len(), "{:#?}", outcome.plan.debt);
        assert_eq!(all_are_lost(&rig.desired(), &outcome.observed), Ok(true));

        let before = rig.world.happenings().len();
        rig.project.change(|lock| {
            begin(lock);
            lock.state.apply(StateChange::BeginEpoch);
        });
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(rig.world.portrait(), portrait_of_whole(&rig));
        assert_eq!(starts(&rig, before), once());
        for master in MASTERS {
            let status = &outcome.observed.nodes[master].heard.as_ref().expect("heard").status;
            assert_eq!(status.components["store"].restored.as_deref(), Some("one"), "{master}");
        }
        let pool: ComponentName = "pool".parse().expect("a name");
        let joined = |how: Joining| {
            let happenings = rig.world.happenings().into_iter().skip(before);
            happenings.filter(|h| h.what == Happened::Joined(pool.clone(), how)).count()
        };
        assert_eq!(
            (joined(Joining::Founded), joined(Joining::Joined)),
            (1, 5),
            "all others join the new one"
        );
        let lock = rig.project.lock();
        assert!(
            lock.state.restores().is_empty()
                && lock.state.bootstrap_nodes().len() == 2
                && lock.state.epoch(&store()) == 1
        );
        assert_eq!(rig.apply().await.expect("rendered").1.started(), Vec::<String>::new());
    });
}

#[test]
fn neither_too_few_masters_nor_unseen_ones_are_taken_for_none() {
    let mut sketch = Sketch::whole(&small(1));
    let lost = |sketch: &Sketch| all_are_lost(&sketch.desired, &sketch.observed);
    assert_eq!(lost(&sketch), Ok(false));
    sketch.observed.gone(&machine("masters-1"));
    sketch.observed.gone(&machine("masters-2"));
    assert_eq!(lost(&sketch), Ok(false), "one is there");
    sketch.observed.gone(&machine("masters-3"));
    assert_eq!(lost(&sketch), Ok(true));
    let reason = "no answer".to_owned();
    sketch.observed.blind.push(Blind { site: site(), kind: None, reason });
    assert_eq!(lost(&sketch), Err(RestoreRefusal::Blind { site: site() }));
}

#[test]
fn a_restore_begins_with_those_that_are_there_unless_something_else_would_stay_without_a_majority() {
    let mut sketch = Sketch::whole(&small(1));
    let (store, pool): (_, ComponentName) = (store(), "pool".parse().expect("a name"));
    let both = BTreeSet::from([store.clone(), pool.clone()]);
    let lost = |of: &BTreeSet<ComponentName>, sketch: &Sketch| {
        lost_members(of, &sketch.desired, &sketch.observed)
            .map(|lost| lost.iter().map(ToString::to_string).collect::<Vec<_>>())
    };
    assert_eq!(lost(&[store.clone()].into(), &sketch), Ok(Vec::new()));
    sketch.observed.gone(&machine("masters-1"));
    assert_eq!(lost(&[store.clone()].into(), &sketch), Ok(vec!["masters-1".to_owned()]));
    sketch.observed.gone(&machine("masters-2"));
    let too_few = RestoreRefusal::TooFew { component: pool.clone(), there: 1, all: 3 };
    assert_eq!(lost(&[store.clone()].into(), &sketch), Err(too_few));
    assert_eq!(lost(&both, &sketch).map(|lost| lost.len()), Ok(2));
    Arc::make_mut(&mut sketch.desired.nodes).remove("masters-3");
    let leaving = RestoreRefusal::Leaving { component: pool, node: "masters-3".parse().expect("a name") };
    assert_eq!(lost(&both, &sketch), Err(leaving), "it would not be told, and keep what it has");
    sketch.desired.state.edit_members(std::collections::BTreeMap::clear);
    let unwritten = RestoreRefusal::Unwritten { node: "masters-1".parse().expect("a name") };
    assert_eq!(lost(&both, &sketch), Err(unwritten));
}

#[test]
fn nobody_founds_anything_before_a_founder_is_chosen() {
    let mut cluster = small(2);
    cluster.lock.state.apply(StateChange::BeginEpoch);
    let whole = Sketch::whole(&small(2));
    let sketch = Sketch { desired: cluster.desired(), ..whole };
    assert!(sketch.desired.state.bootstrap_nodes().is_empty());
    let mut told = 0;
    for step in sketch.plan().steps {
        let Action::Publish { manifest, .. } = step.action else { continue };
        for membership in manifest.components.iter().filter_map(|component| component.membership.as_ref()) {
            let stays = membership.founding == 0 && membership.leave.is_empty();
            assert!(stays && membership.calls.is_empty(), "{membership:?}");
            told += 1;
        }
    }
    assert!(told > 0, "some node is told of it");
}
