//! Restores of what has a membership: one node founds it from the backup, and everybody else leaves what there was and joins.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, Digest, NodeName};
use castrum_model::package::LockedPackage;
use castrum_model::status::Phase;
use castrum_planner::backup::{engine_version, lost_members};
use castrum_planner::forecast::forecast;
use castrum_planner::lock::{PendingRestore, StateChange};
use castrum_planner::plan::Progress;
use castrum_planner::safety::prove;
use castrum_provider::{Power as _, PowerState, Provider as _};
use castrum_provider_sim::{Component, Happened, Happening, Joining, Settings};
use castrum_tests::assertions::{assert_whole, portrait_of_whole};
use castrum_tests::cluster::{blob, small};
use castrum_tests::fixture::{Sketch, machine, rounds};
use castrum_tests::harness::{Rig, on_sim};
use castrum_tests::interceptor::{Gate, Moment};
use castrum_tests::state::StateFixture as _;

const MASTERS: [&str; 3] = ["masters-1", "masters-2", "masters-3"];

fn name(text: &str) -> ComponentName {
    text.parse().expect("a name")
}

fn restore(of: &str, id: &str) -> PendingRestore {
    PendingRestore {
        id: id.to_owned(),
        backup: format!("{of}-1"),
        snapshot: blob(&format!("backup of {of}")),
    }
}

async fn whole(agents: u32) -> Rig {
    let rig = Rig::new(small(agents), Settings::instant());
    rig.world.record();
    rig.apply().await.expect("rendered").0.progress.expect("ended");
    rig
}

fn begin(rig: &Rig, id: &str) {
    rig.project.change(|lock| lock.state.begin_restore(&name("pool"), restore("pool", id), true));
}

/// Who became a member of the pool since `from`, in order.
fn joined(rig: &Rig, from: usize) -> Vec<(NodeName, Joining)> {
    let happenings = rig.world.happenings().into_iter().skip(from);
    let of_pool = |happening: Happening| match happening.what {
        Happened::Joined(of, how) if of == name("pool") => Some((happening.node, how)),
        _ => None,
    };
    happenings.filter_map(of_pool).collect()
}

/// That one founded it before everybody else joined, each once.
fn assert_refounded(rig: &Rig, from: usize, nodes: usize) {
    let joined = joined(rig, from);
    assert!(joined[0].1 == Joining::Founded && joined[0].0.as_str().starts_with("masters-"), "{joined:?}");
    assert!(joined[1..].iter().all(|(_, how)| *how == Joining::Joined), "{joined:?}");
    let each: BTreeMap<&NodeName, Joining> = joined.iter().map(|(node, how)| (node, *how)).collect();
    assert_eq!((joined.len(), each.len()), (nodes, nodes), "{joined:?}");
    let lock = rig.project.lock();
    assert!(lock.state.restores().is_empty(), "the pin is gone");
    assert_eq!(lock.state.bootstrap_nodes()[&name("pool")], joined[0].0);
}

#[test]
fn nobody_leaves_what_there_is_before_its_successor_was_laid_down() {
    let mut sketch = Sketch::whole(&small(2));
    let mut cluster = small(2);
    cluster.lock.state.copy_membership(&sketch.desired.state);
    cluster.lock.state.begin_restore(&name("pool"), restore("pool", "one"), true);
    sketch.desired = cluster.desired();
    assert_eq!(sketch.steps(), ["fill masters-1"], "nothing is left for what is not there");
    assert_eq!(sketch.waits("restore of pool"), "its snapshot to be in the depot of a master");
    let foreseen = forecast(&sketch.desired, &sketch.observed, sketch.now).expect("rendered");
    let rounds = rounds(&foreseen);
    assert_eq!(
        rounds[1..3],
        [vec!["found pool".to_owned()], vec!["publish masters-1".to_owned()]],
        "{rounds:#?}"
    );
    let publish = |node: &str| format!("publish {node}");
    let others = ["agents-1", "agents-2", "edges-1", "masters-2", "masters-3"];
    assert_eq!(rounds[3], others.map(publish), "nobody stays behind: {rounds:#?}");
    assert_eq!(rounds[4], ["end restore of pool"], "{rounds:#?}");
    assert_eq!(foreseen.progress, Progress::Converged);
    let proof = prove(&sketch.desired, &sketch.observed, &foreseen, &[], sketch.now);
    assert!(proof.holds(), "{:#?}", proof.breaches);
    let said =
        |notice: &castrum_planner::safety::Notice| notice.text.contains("pool is founded from a backup");
    assert!(proof.notices.iter().any(said), "{:#?}", proof.notices);
}

#[test]
fn nobody_begins_with_it_before_there_is_something_to_found_it_from() {
    let mut sketch = Sketch::whole(&small(1));
    let mut cluster = small(1);
    cluster.lock.state.begin_restore(&name("pool"), restore("pool", "one"), true);
    cluster.lock.state.set_members(sketch.desired.state.members());
    sketch.desired = cluster.desired();
    for component in ["pool", "net", "edge"] {
        sketch.close_everywhere(component);
    }
    let steps = sketch.steps();
    assert!(!steps.iter().any(|step| step.starts_with("found")), "{steps:?}");
    let begins = |node: &str| sketch.opens(node).contains(&"pool".to_owned());
    assert!(!MASTERS.into_iter().chain(["agents-1"]).any(begins), "nobody is told of it");
    assert_eq!(sketch.waits("pool on masters-1"), "pool to be restored from its backup");
    assert_eq!(sketch.waits("net on masters-1"), "pool to be restored from its backup");
    assert_eq!(sketch.waits("pool on agents-1"), "pool to be restored from its backup");
    sketch.says("masters-1", |status| {
        status.blobs.insert(blob("backup of pool").digest);
    });
    assert!(sketch.steps().contains(&"found pool".to_owned()), "{:?}", sketch.steps());
    assert_eq!(sketch.waits("pool on agents-1"), "a master to be chosen that founds pool");
}

#[test]
fn the_version_of_its_engine_is_known_though_another_component_brings_that() {
    let mut cluster = small(1);
    let (architecture, sha256) = ("amd64".to_owned(), Digest::of(b"x"));
    let (of, version) = ("engine".to_owned(), "20.10.24+dfsg1-1".to_owned());
    let package = LockedPackage { name: of, version, architecture, sha256, size: 1 };
    cluster.lock.pins.components.get_mut("engine").expect("pinned").packages.push(package);
    assert_eq!(engine_version(&cluster.desired(), &cluster.lock.pins, &name("pool")), "20.10.24+dfsg1-1");
}

#[test]
fn everybody_joins_what_one_has_founded_from_the_backup_and_only_what_stands_on_it_is_restarted() {
    on_sim(async {
        let rig = whole(2).await;
        for id in ["one", "two"] {
            let before = rig.world.happenings().len();
            begin(&rig, id);
            let (outcome, heard) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_eq!(heard.failures(), 0);
            assert_refounded(&rig, before, 6);
            let happenings = rig.world.happenings();
            let started = |happening: &Happening| match &happening.what {
                Happened::Started(of) => Some(format!("{of} on {}", happening.node)),
                _ => None,
            };
            let started: Vec<String> = happenings.iter().skip(before).filter_map(started).collect();
            assert_eq!(started, ["edge on edges-1"], "nothing but what has a part of its own in it");
            let net = |what: &Happened| matches!(what, Happened::Joined(of, Joining::Founded) if *of == name("net"));
            let founded = happenings.iter().skip(before).filter(|happening| net(&happening.what)).count();
            assert_eq!(founded, 1, "a backup may be older than the network");
            assert_whole(&rig);
            assert_eq!(rig.apply().await.expect("rendered").1.started(), Vec::<String>::new());
        }
    });
}

#[test]
fn whoever_is_away_joins_when_it_is_back() {
    for away in ["agents-1", "masters-1", "masters-3"] {
        on_sim(async {
            let rig = whole(2).await;
            let before = rig.world.happenings().len();
            rig.sim.set(&machine(away), PowerState::Paused).await.expect("paused");
            begin(&rig, "one");
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Partial), "{away}: {:#?}", outcome.plan);
            rig.sim.set(&machine(away), PowerState::On).await.expect("thawed");
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{away}: {:#?}", outcome.plan);
            assert_refounded(&rig, before, 6);
            assert_whole(&rig);
        });
    }
}

#[test]
fn restoring_both_stores_of_a_running_cluster_restores_the_quorum_store_on_all_masters_first() {
    let mut sketch = Sketch::whole(&small(2));
    let mut cluster = small(2);
    cluster.lock.state.copy_membership(&sketch.desired.state);
    cluster.lock.state.begin_restore(&name("store"), restore("store", "one"), false);
    cluster.lock.state.begin_restore(&name("pool"), restore("pool", "two"), true);
    sketch.desired = cluster.desired();
    let foreseen = forecast(&sketch.desired, &sketch.observed, sketch.now).expect("rendered");
    let rounds = rounds(&foreseen);
    assert_eq!(rounds[1], MASTERS.map(|master| format!("publish {master}")), "{rounds:#?}");
    assert!(rounds[2].contains(&"found pool".to_owned()), "{rounds:#?}");
    assert_eq!(foreseen.progress, Progress::Converged);
    let proof = prove(&sketch.desired, &sketch.observed, &foreseen, &[], sketch.now);
    assert!(proof.holds(), "{:#?}", proof.breaches);
}

#[test]
fn after_the_loss_of_all_masters_both_stores_come_back_together() {
    on_sim(async {
        let rig = whole(2).await;
        for master in MASTERS {
            rig.sim.remove(&machine(master)).await.expect("lost");
        }
        let before = rig.world.happenings().len();
        rig.project.change(|lock| {
            lock.state.apply(StateChange::BeginEpoch);
            lock.state.begin_restore(&name("store"), restore("store", "one"), false);
            lock.state.begin_restore(&name("pool"), restore("pool", "two"), true);
        });
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(rig.world.portrait(), portrait_of_whole(&rig));
        assert_refounded(&rig, before, 6);
        for master in MASTERS {
            let status = &outcome.observed.nodes[master].heard.as_ref().expect("heard").status;
            assert_eq!(status.components["store"].restored.as_deref(), Some("one"), "{master}");
        }
        assert_eq!(rig.apply().await.expect("rendered").1.started(), Vec::<String>::new());
    });
}

/// An apply that is dropped where it stands as soon as `is_time`, by who has become a member of the pool since `from`.
async fn apply_until(rig: &Rig, from: usize, is_time: impl Fn(&[(NodeName, Joining)]) -> bool) {
    let (engine, _, _canceller) = rig.engine();
    let clock = rig.world.clock();
    let comes = async {
        while !is_time(&joined(rig, from)) {
            clock.sleep_until(clock.now().plus(10)).await;
        }
    };
    tokio::select! {
        outcome = engine.converge(rig.desired()) => panic!("it ended before: {:#?}", outcome.map(|o| o.plan)),
        () = comes => {}
    }
}

fn masters_of(joined: &[(NodeName, Joining)]) -> usize {
    joined.iter().filter(|(node, _)| node.as_str().starts_with("masters-")).count()
}

/// That everybody has its part in what was founded last, and how often that was.
fn assert_one_pool(rig: &Rig, from: usize, nodes: usize) -> usize {
    let joined = joined(rig, from);
    let founded = |(_, how): &(NodeName, Joining)| *how == Joining::Founded;
    let last = joined.iter().rposition(founded).expect("it was founded");
    let members: BTreeSet<&NodeName> = joined[last..].iter().map(|(node, _)| node).collect();
    assert_eq!(members.len(), nodes, "{joined:?}");
    assert!(rig.project.lock().state.restores().is_empty(), "the pin is gone");
    assert_whole(rig);
    joined.iter().filter(|joined| founded(joined)).count()
}

/// A whole cluster in which becoming a member takes its time, and a restore that was begun and stopped as soon as so many masters
/// were members of what is founded. Who founds it, and since when things happened.
async fn stopped_after(masters: usize) -> (Rig, NodeName, usize) {
    let mut rig = whole(2).await;
    rig.settle(Settings::default());
    // Of two that join at the same time, neither would be alone with the founder.
    let third = machine("masters-3");
    if masters == 2 {
        rig.sim.set(&third, PowerState::Paused).await.expect("paused");
    }
    let before = rig.world.happenings().len();
    begin(&rig, "one");
    apply_until(&rig, before, |joined| {
        masters_of(joined) >= masters
            && rig.project.lock().state.bootstrap_nodes().contains_key(&name("pool"))
    })
    .await;
    rig.sim.set(&third, PowerState::On).await.expect("thawed");
    let founder = rig.project.lock().state.bootstrap_nodes()[&name("pool")].clone();
    (rig, founder, before)
}

#[test]
fn whoever_founds_it_may_be_lost_at_any_time() {
    // With two others there is a majority of those who were masters of it, and it goes on; else it is founded anew.
    for (masters, founded) in [(0, 1), (1, 2), (2, 2), (3, 1)] {
        on_sim(async {
            let (rig, founder, before) = stopped_after(masters).await;
            rig.sim.remove(&machine(founder.as_str())).await.expect("lost");
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{masters}: {:#?}", outcome.plan);
            assert_eq!(assert_one_pool(&rig, before, 6), founded, "{masters}");
            assert_ne!(rig.project.lock().state.bootstrap_nodes()[&name("pool")], founder);
        });
    }
}

#[test]
fn a_founder_that_comes_back_leaves_its_own_for_what_another_has_founded() {
    on_sim(async {
        let (rig, founder, before) = stopped_after(1).await;
        rig.sim.set(&machine(founder.as_str()), PowerState::Paused).await.expect("paused");
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert!(rig.project.lock().state.restores().is_empty(), "nobody waits for it: {:#?}", outcome.plan);
        rig.sim.set(&machine(founder.as_str()), PowerState::On).await.expect("thawed");
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(assert_one_pool(&rig, before, 6), 2);
        assert_eq!(joined(&rig, before).last(), Some(&(founder, Joining::Joined)));
    });
}

#[test]
fn a_founder_that_cannot_lay_it_down_ends_the_run_and_nobody_leaves_what_there_is() {
    on_sim(async {
        let mut rig = whole(1).await;
        let broken = Component {
            unrestorable_on: ["masters-1".parse().expect("a name")].into(),
            ..Component::instant()
        };
        rig.settle(Settings { components: [(name("pool"), broken)].into(), ..Settings::instant() });
        let before = rig.world.happenings().len();
        begin(&rig, "one");
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.plan.progress(), Progress::Partial, "{:#?}", outcome.plan.blocked);
        let debt: Vec<String> = outcome.plan.debt.iter().map(|debt| debt.subject.to_string()).collect();
        assert_eq!(debt, ["pool on masters-1"], "{:#?}", outcome.plan.debt);
        assert_eq!(joined(&rig, before), [], "the others have what there was");
        assert_eq!(rig.project.lock().state.restores().len(), 1, "and the next run goes on with it");
        rig.settle(Settings::instant());
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_refounded(&rig, before, 5);
    });
}

#[test]
fn another_backup_takes_the_place_of_one_that_cannot_be_laid_down() {
    on_sim(async {
        let mut rig = whole(1).await;
        let broken = Component {
            unrestorable_on: [MASTERS[0], MASTERS[1], MASTERS[2]].map(|m| m.parse().expect("a name")).into(),
            ..Component::instant()
        };
        rig.settle(Settings { components: [(name("pool"), broken)].into(), ..Settings::instant() });
        let before = rig.world.happenings().len();
        begin(&rig, "torn");
        assert_eq!(rig.apply().await.expect("rendered").0.progress, Some(Progress::Partial));
        rig.settle(Settings::instant());
        begin(&rig, "good");
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_refounded(&rig, before, 5);
        let heard = outcome.observed.nodes.values().filter_map(|seen| seen.heard.as_ref());
        let laid_down =
            heard.filter_map(|heard| heard.status.components.get(&name("pool"))?.restored.clone());
        assert_eq!(laid_down.collect::<Vec<_>>(), ["good"]);
    });
}

#[test]
fn a_master_without_a_machine_holds_up_no_restore() {
    for of in [vec!["pool"], vec!["store"], vec!["store", "pool"]] {
        on_sim(async {
            let rig = whole(2).await;
            rig.sim.remove(&machine("masters-3")).await.expect("lost");
            rig.project.change(|lock| {
                for of in &of {
                    lock.state.begin_restore(&name(of), restore(of, "one"), *of == "pool");
                }
            });
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{of:?}: {:#?}", outcome.plan);
            assert!(rig.project.lock().state.restores().is_empty());
            assert_whole(&rig);
        });
    }
}

#[test]
fn one_master_of_three_is_enough_to_restore_both_stores_and_lets_the_others_in() {
    on_sim(async {
        let rig = whole(2).await;
        for lost in ["masters-1", "masters-2"] {
            rig.sim.remove(&machine(lost)).await.expect("lost");
        }
        let observed = rig.engine().0.observe(&rig.desired()).await;
        let both = [name("store"), name("pool")];
        let lost = lost_members(&both.clone().into(), &rig.desired(), &observed).expect("it may begin");
        rig.project.change(|lock| {
            for of in &both {
                lock.state.apply(StateChange::BeginRestore {
                    component: of.clone(),
                    restore: restore(of.as_str(), "one"),
                    bootstrap: of.as_str() == "pool",
                    lost: lost.clone(),
                });
            }
        });
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert!(rig.project.lock().state.restores().is_empty());
        assert_whole(&rig);
    });
}

#[test]
fn whoever_is_left_founds_from_a_backup_also_when_its_store_has_no_majority_any_more() {
    let mut sketch = Sketch::whole(&small(2));
    let lost = ["masters-1", "masters-2"].map(castrum_tests::fixture::name);
    let mut cluster = small(2);
    cluster.lock.state.copy_membership(&sketch.desired.state);
    for of in ["store", "pool"] {
        cluster.lock.state.apply(StateChange::BeginRestore {
            component: name(of),
            restore: restore(of, "one"),
            bootstrap: of == "pool",
            lost: lost.clone().into(),
        });
    }
    sketch.desired = cluster.desired();
    for node in &lost {
        sketch.observed.gone(&machine(node.as_str()));
        sketch.observed.nodes.remove(node);
    }
    sketch.phase("masters-3", "store", Phase::Failing);
    let snapshots = ["store", "pool"].map(|of| restore(of, "one").snapshot.digest);
    sketch.observed.filled(&castrum_tests::fixture::name("masters-3"), snapshots);
    let steps = sketch.steps();
    assert!(
        steps.iter().any(|step| step.starts_with("publish masters-3")),
        "the store goes first: {steps:?}"
    );
    assert!(!steps.contains(&"found pool".to_owned()), "{steps:?}");
    sketch.phase("masters-3", "store", Phase::Healthy);
    sketch.says("masters-3", |status| {
        status.components.get_mut("store").expect("installed").restored = Some("one".to_owned());
    });
    assert!(sketch.steps().contains(&"found pool".to_owned()), "{:?}", sketch.steps());
}

#[test]
fn a_restore_beside_a_change_of_members_lets_that_be_finished_afterwards() {
    let grows = |rig: &mut Rig| {
        rig.cluster.blueprint.groups.get_mut("masters").expect("a group").count = 5;
    };
    let replaces = |rig: &mut Rig| {
        rig.project.change(|lock| lock.state.request_replacement(&"masters-3".parse().expect("a name")))
    };
    let changes: [(fn(&mut Rig), _); 2] = [(grows, 5), (replaces, 3)];
    for (of, (change, masters)) in
        ["store", "pool"].into_iter().flat_map(|of| changes.map(|change| (of, change)))
    {
        on_sim(async {
            let mut rig = whole(1).await;
            rig.settle(Settings::default());
            change(&mut rig);
            let charter = |of| rig.project.lock().state.members()[&name(of)].clone();
            apply_until(&rig, 0, |_| charter("store").change.is_some()).await;
            rig.project.change(|lock| lock.state.begin_restore(&name(of), restore(of, "one"), of == "pool"));
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{of} {masters}: {:#?}", outcome.plan);
            assert!(rig.project.lock().state.restores().is_empty());
            assert_eq!([charter("store").seats.len(), charter("pool").seats.len()], [masters; 2]);
            assert_whole(&rig);
        });
    }
}

#[test]
fn one_that_is_killed_at_any_call_or_write_is_completed_by_one_more_run() {
    let mut touches = 0;
    on_sim(async {
        let rig = whole(1).await;
        begin(&rig, "one");
        let gate = Gate::new(&rig, None);
        let (engine, _canceller) = gate.engine(&rig);
        gate.until_dead(engine.converge(rig.desired())).await.expect("it ended").expect("rendered");
        touches = gate.touches().len();
    });
    assert!(touches > 20, "{touches}");
    for touch in 0..touches {
        for moment in [Moment::Before, Moment::Effect, Moment::Answer] {
            on_sim(async {
                let rig = whole(1).await;
                let before = rig.world.happenings().len();
                begin(&rig, "one");
                let gate = Gate::new(&rig, Some((touch, moment)));
                let (engine, _canceller) = gate.engine(&rig);
                gate.until_dead(engine.converge(rig.desired())).await;
                drop(engine);
                let (outcome, _) = rig.apply().await.expect("rendered");
                let ended = outcome.progress;
                assert_eq!(ended, Some(Progress::Converged), "{touch} {moment:?}: {:#?}", outcome.plan);
                assert_refounded(&rig, before, 5);
                assert_whole(&rig);
            });
        }
    }
}
