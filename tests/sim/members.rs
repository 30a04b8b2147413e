//! Members: masters come and go one at a time, the dead before their successors, and no majority is ever lost by our own hand.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::future::Future;
use std::net::IpAddr;
use std::pin::pin;
use std::task::{Context, Poll};

use castrum_model::membership::{MemberChange, Since};
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_planner::event::What;
use castrum_planner::plan::{Area, Progress};
use castrum_provider::Provider as _;
use castrum_provider_sim::{Faults, Happened, Happening, Latencies, Range, Settings, Trouble};
use castrum_tests::assertions::assert_whole;
use castrum_tests::cluster::{Cluster, small, with_masters};
use castrum_tests::fixture::{machine, name};
use castrum_tests::harness::{Rig, on_sim};
use proptest::prelude::*;
use serde_json::json;

fn component(text: &str) -> ComponentName {
    text.parse().expect("a name")
}

/// What the world says of members, kept by the order of what happened.
#[derive(Default)]
struct Watch {
    voters: BTreeSet<(NodeName, IpAddr)>,
    learners: BTreeSet<(NodeName, IpAddr)>,
    off: BTreeSet<NodeName>,
    healthy: BTreeSet<NodeName>,
    changes: Vec<String>,
}

impl Watch {
    /// The members that the store was founded with.
    fn of(rig: &Rig) -> Self {
        let lock = rig.project.lock();
        let charter = &lock.state.members()[&component("store")];
        assert!(charter.seats.values().all(|seat| seat.since == Since::Founding));
        let voters = charter.seats.iter().map(|(node, seat)| (node.clone(), seat.address));
        Self { voters: voters.collect(), ..Self::default() }
    }

    fn alive(&self) -> usize {
        self.voters.iter().filter(|(node, _)| !self.off.contains(node)).count()
    }

    /// Takes in what happened, and holds each change to what must be true then.
    fn take(&mut self, happenings: &[Happening]) {
        let store = component("store");
        for Happening { node, what, .. } in happenings {
            match what {
                Happened::Off => {
                    self.off.insert(node.clone());
                    self.healthy.remove(node);
                }
                Happened::Made => {
                    self.off.remove(node);
                }
                Happened::Healthy(component) if *component == store => {
                    self.healthy.insert(node.clone());
                }
                Happened::Restarting(component, ..) if *component == store => {
                    panic!("the store was restarted on {node}");
                }
                Happened::Seated(component, what, whom, address) if *component == store => {
                    self.changes.push(format!("{} {whom}", what.as_str()));
                    self.change((node, whom), *what, (whom.clone(), *address));
                }
                _ => {}
            }
        }
    }

    fn change(
        &mut self,
        (asked, whom): (&NodeName, &NodeName),
        what: MemberChange,
        member: (NodeName, IpAddr),
    ) {
        let said = || format!("{asked} was to {} {whom}", what.as_str());
        assert!(self.voters.iter().any(|(voter, _)| voter == asked), "{}: it has no vote itself", said());
        assert!(self.alive() * 2 > self.voters.len(), "{}: without a majority", said());
        match what {
            MemberChange::Admit => {
                assert_eq!(self.alive(), self.voters.len(), "{}: beside a dead one", said());
                assert!(
                    self.learners.is_empty() || self.learners.contains(&member),
                    "{}: two at once",
                    said()
                );
                assert!(!self.voters.iter().any(|(voter, _)| voter == whom), "{}: it is one", said());
                self.learners.insert(member);
            }
            MemberChange::Promote => {
                assert!(self.healthy.contains(whom), "{}: it has not caught up", said());
                if self.learners.remove(&member) {
                    self.voters.insert(member);
                }
            }
            MemberChange::Expel => {
                self.voters.remove(&member);
                self.learners.remove(&member);
                assert!(self.alive() * 2 > self.voters.len(), "{}: no majority is left", said());
            }
        }
    }
}

/// Applies what is declared, which succeeds, and takes in what happened.
async fn apply(rig: &Rig, watch: &mut Watch, seen: &mut usize) {
    let outcome = rig.apply_until_seen().await.expect("rendered");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    look(rig, watch, seen);
    assert_settled(rig, watch);
}

fn look(rig: &Rig, watch: &mut Watch, seen: &mut usize) {
    let happenings = rig.world.happenings();
    watch.take(&happenings[*seen..]);
    *seen = happenings.len();
}

/// Whoever is declared is a member, with a vote and at its own address, and nobody else is.
fn assert_settled(rig: &Rig, watch: &Watch) {
    assert_whole(rig);
    let desired = rig.desired();
    let masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let masters: BTreeSet<NodeName> = masters.map(|(name, _)| name.clone()).collect();
    for (component, charter) in rig.project.lock().state.members().clone() {
        assert_eq!(charter.change, None, "{component}");
        let voters: BTreeSet<NodeName> = charter.voters().map(|(node, _)| node.clone()).collect();
        assert_eq!(voters, masters, "{component}");
    }
    let voters: BTreeSet<NodeName> = watch.voters.iter().map(|(node, _)| node.clone()).collect();
    assert_eq!((voters, watch.learners.len()), (masters.clone(), 0));
    assert!(rig.project.lock().state.bootstrap_nodes().values().all(|founder| masters.contains(founder)));
}

async fn founded(cluster: Cluster, settings: Settings) -> (Rig, Watch, usize) {
    let rig = Rig::new(cluster, settings);
    rig.world.record();
    let outcome = rig.apply_until_seen().await.expect("rendered");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    let (mut watch, mut seen) = (Watch::of(&rig), 0);
    look(&rig, &mut watch, &mut seen);
    (rig, watch, seen)
}

#[test]
fn masters_come_and_go_one_at_a_time_and_no_member_that_stays_is_restarted() {
    on_sim(async {
        let (mut rig, mut watch, mut seen) = founded(with_masters(1), Settings::default()).await;
        for count in [3, 5, 3, 1] {
            rig.cluster = with_masters(count);
            apply(&rig, &mut watch, &mut seen).await;
            let (_, heard) = rig.apply().await.expect("rendered");
            assert_eq!(heard.started(), Vec::<String>::new(), "{count}");
        }
        // Whoever is ready first comes first.
        let (come, gone) = watch.changes.split_at(8);
        for pair in come.chunks(2) {
            assert_eq!(pair[0].strip_prefix("admit"), pair[1].strip_prefix("promote"), "{come:?}");
        }
        assert_eq!(gone, [5, 4, 3, 2].map(|node| format!("expel masters-{node}")));
    });
}

#[test]
fn a_dead_master_is_expelled_before_a_new_machine_is_let_in_at_another_address() {
    for lost in ["masters-1", "masters-2", "masters-3"] {
        on_sim(async {
            let (rig, mut watch, mut seen) = founded(small(2), Settings::default()).await;
            let founders = rig.project.lock().state.bootstrap_nodes().clone();
            let before = rig.project.lock().state.members()[&component("store")].seats[&name(lost)].address;
            rig.sim.remove(&machine(lost)).await.expect("lost");
            apply(&rig, &mut watch, &mut seen).await;
            let changes = ["expel", "admit", "promote"].map(|what| format!("{what} {lost}"));
            assert_eq!(watch.changes, changes);
            let lock = rig.project.lock();
            let seat = &lock.state.members()[&component("store")].seats[&name(lost)];
            assert!(seat.address != before && seat.since == Since::Admission);
            // Whoever founded it and is gone is joined no more, and whoever stands in for it founds nothing.
            let stands_in = founders.values().any(|founder| founder.as_str() == lost);
            assert_eq!(
                *lock.state.bootstrap_nodes() != founders,
                stands_in,
                "{:?}",
                lock.state.bootstrap_nodes()
            );
            let (_, heard) = rig.apply().await.expect("rendered");
            assert_eq!(heard.started(), Vec::<String>::new(), "{lost}");
        });
    }
}

#[test]
fn a_dead_master_is_replaced_before_a_change_of_the_store_that_waits() {
    for lost in ["masters-1", "masters-3"] {
        on_sim(async {
            let (mut rig, _, seen) = founded(small(2), Settings::default()).await;
            rig.sim.remove(&machine(lost)).await.expect("lost");
            rig.cluster = small(2).set("store", "quota", json!(11));
            let outcome = rig.apply_until_seen().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_whole(&rig);
            let store = component("store");
            let (mut vote, mut restarted) = (None, Vec::new());
            for (at, happening) in rig.world.happenings().into_iter().enumerate().skip(seen) {
                match happening.what {
                    Happened::Seated(of, MemberChange::Promote, ..) if of == store => vote = Some(at),
                    Happened::Restarting(of, ..) if of == store => restarted.push((happening.node, at)),
                    _ => {}
                }
            }
            assert_eq!(restarted.len(), 2, "who was there is changed once: {restarted:?}");
            assert!(restarted.iter().all(|(_, at)| Some(*at) > vote), "{vote:?} {restarted:?}");
        });
    }
}

#[test]
fn who_was_let_in_without_a_vote_and_is_declared_no_more_is_expelled() {
    on_sim(async {
        let (mut rig, mut watch, mut seen) = founded(with_masters(3), Settings::default()).await;
        rig.cluster = with_masters(5);
        let learns = || {
            let charters = rig.project.lock().state.members().clone();
            charters[&component("store")].seats.values().any(|seat| seat.learning)
        };
        {
            let (engine, _, _canceller) = rig.engine();
            let mut run = pin!(engine.converge(rig.desired()));
            let until_one_learns = std::future::poll_fn(|cx: &mut Context<'_>| {
                assert!(run.as_mut().poll(cx).is_pending(), "nobody was let in without a vote");
                if learns() { Poll::Ready(()) } else { Poll::Pending }
            });
            until_one_learns.await;
        }
        let learner = rig.project.lock().state.members()[&component("store")].clone();
        let learner = learner.seats.into_iter().find(|(_, seat)| seat.learning).expect("one learns").0;
        // It never gets as far as to have one.
        rig.world.trouble(&learner, |trouble| trouble.disk_full = true);
        rig.cluster = with_masters(3);
        apply(&rig, &mut watch, &mut seen).await;
        assert!(watch.changes.contains(&format!("expel {learner}")), "{:?}", watch.changes);
    });
}

/// Goes on with a run until something is so, and leaves it there.
async fn until<T>(run: impl Future<Output = T>, holds: impl Fn() -> bool) {
    let mut run = pin!(run);
    std::future::poll_fn(|cx: &mut Context<'_>| {
        assert!(run.as_mut().poll(cx).is_pending(), "it ended before that");
        if holds() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// A store lets nobody in while a member is lost, and of three none goes beside a lost one.
#[test]
fn a_change_of_members_that_the_store_refuses_makes_way_for_the_end_of_whoever_died() {
    let all = ["masters-1", "masters-2", "masters-3"];
    for (count, what, those) in [
        (5, MemberChange::Admit, &all[..]),
        (5, MemberChange::Promote, &all),
        (1, MemberChange::Expel, &all[1..]),
    ] {
        for lost in those {
            on_sim(async {
                let (mut rig, mut watch, mut seen) = founded(with_masters(3), Settings::default()).await;
                rig.cluster = with_masters(count);
                let pending = || rig.project.lock().state.members()[&component("store")].change.clone();
                let (engine, _, canceller) = rig.engine();
                let asked = || pending().is_some_and(|pending| pending.what == what);
                until(engine.converge(rig.desired()), asked).await;
                drop((engine, canceller));
                rig.sim.remove(&machine(lost)).await.expect("lost");
                apply(&rig, &mut watch, &mut seen).await;
                assert!(watch.changes.contains(&format!("expel {lost}")), "{:?}", watch.changes);
            });
        }
    }
}

#[test]
fn where_the_only_master_that_is_to_stay_is_lost_after_the_others_have_left_a_run_ends_and_says_so() {
    on_sim(async {
        let (mut rig, _, _) = founded(with_masters(3), Settings::default()).await;
        rig.cluster = with_masters(1);
        let changes = || rig.project.lock().state.members()[&component("store")].change.is_some();
        let (engine, _, canceller) = rig.engine();
        until(engine.converge(rig.desired()), changes).await;
        drop((engine, canceller));
        rig.sim.remove(&machine("masters-1")).await.expect("lost");
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert!(!outcome.plan.debt.is_empty());
    });
}

#[test]
fn a_master_that_falls_silent_in_its_turn_comes_back_as_it_was_and_is_changed_in_the_next() {
    on_sim(async {
        let latency = Latencies { deliver: Range::exactly(2_000), ..Latencies::default() };
        let settings = Settings { latency, ..Settings::default() };
        let (mut rig, _, seen) = founded(with_masters(3), settings).await;
        rig.cluster = with_masters(3).set("store", "quota", json!(11));
        let silent = name("masters-2");
        let of_it = |what: fn(&Happened) -> bool| {
            let happenings = rig.world.happenings();
            happenings[seen..].iter().any(|happening| happening.node == silent && what(&happening.what))
        };
        let restarted =
            || of_it(|what| matches!(what, Happened::Restarting(of, ..) if of.as_str() == "store"));
        {
            let (engine, _, _canceller) = rig.engine();
            let mut run = pin!(engine.converge(rig.desired()));
            until(run.as_mut(), || of_it(|what| matches!(what, Happened::Published(..)))).await;
            rig.world.trouble(&silent, |trouble| (trouble.unreachable, trouble.cut_off) = (true, true));
            let outcome = run.await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        }
        // Another one is lost before it is back: without it there would be no majority.
        rig.world.lose(&name("masters-3"));
        rig.world.trouble(&silent, |trouble| *trouble = Trouble::default());
        tokio::time::sleep(std::time::Duration::from_mins(10)).await;
        assert!(!restarted(), "it made its change when nobody had looked after the others");
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert!(restarted());
        assert_whole(&rig);
    });
}

#[test]
fn a_master_that_went_back_from_a_change_keeps_nobody_out() {
    on_sim(async {
        let (mut rig, mut watch, mut seen) = founded(with_masters(3), Settings::default()).await;
        rig.world.trouble(&name("masters-3"), |trouble| trouble.disk_full = true);
        rig.cluster = with_masters(5);
        let run = tokio::time::timeout(std::time::Duration::from_hours(1), rig.apply()).await;
        let (outcome, _) = run.expect("it ends").expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        let debts = &outcome.plan.debt;
        assert!(debts.iter().any(|debt| debt.subject.to_string() == "change of masters-3"), "{debts:#?}");
        look(&rig, &mut watch, &mut seen);
        assert_eq!(watch.voters.len(), 5, "{:?}", watch.changes);
    });
}

#[test]
fn where_the_majority_is_gone_nobody_is_expelled_and_nothing_is_made() {
    on_sim(async {
        let (rig, mut watch, mut seen) = founded(small(2), Settings::default()).await;
        for lost in ["masters-2", "masters-3"] {
            rig.sim.remove(&machine(lost)).await.expect("lost");
        }
        let before = rig.project.lock();
        let (outcome, heard) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert!(outcome.plan.debt.iter().any(|debt| debt.area == Area::Safety), "{:#?}", outcome.plan.debt);
        assert!(!heard.started().iter().any(|id| id.contains("machine/masters")), "{:?}", heard.started());
        look(&rig, &mut watch, &mut seen);
        assert_eq!((rig.project.lock().state.members(), watch.changes), (before.state.members(), Vec::new()));
    });
}

#[test]
fn where_one_is_lost_and_another_silent_a_run_ends_and_the_next_replaces_the_lost_one() {
    on_sim(async {
        let (rig, mut watch, mut seen) = founded(with_masters(3), Settings::default()).await;
        rig.world.hang(&name("masters-2"));
        rig.sim.remove(&machine("masters-3")).await.expect("lost");
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert!(
            outcome.plan.debt.iter().any(|debt| debt.subject.to_string() == "masters-2"),
            "{:#?}",
            outcome.plan.debt
        );
        rig.world.thaw(&name("masters-2"));
        apply(&rig, &mut watch, &mut seen).await;
    });
}

#[test]
fn where_a_member_is_silent_nobody_is_let_in_and_the_run_ends_and_says_so() {
    on_sim(async {
        let (mut rig, mut watch, mut seen) = founded(with_masters(3), Settings::default()).await;
        rig.world.hang(&name("masters-2"));
        rig.cluster = with_masters(5);
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        let debtors: Vec<String> = outcome.plan.debt.iter().map(|debt| debt.subject.to_string()).collect();
        assert_eq!(debtors, ["masters-2"], "{:#?}", outcome.plan.debt);
        look(&rig, &mut watch, &mut seen);
        assert_eq!(watch.changes, Vec::<String>::new());
        rig.world.thaw(&name("masters-2"));
        apply(&rig, &mut watch, &mut seen).await;
    });
}

/// Polls `run` until it ends, or so often; then it is dropped where it stands.
async fn dies<T>(run: impl Future<Output = T>, polls: usize) -> bool {
    let (mut run, count) = (pin!(run), Cell::new(0));
    std::future::poll_fn(|cx: &mut Context<'_>| {
        count.set(count.get() + 1);
        match run.as_mut().poll(cx) {
            Poll::Ready(_) => Poll::Ready(false),
            Poll::Pending if count.get() >= polls => Poll::Ready(true),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

#[test]
fn an_installer_that_dies_while_members_change_is_followed_by_one_that_goes_on() {
    let mut points = 0;
    for poll in (1..).step_by(23) {
        let died = Cell::new(false);
        on_sim(async {
            let (mut rig, mut watch, mut seen) = founded(with_masters(1), Settings::default()).await;
            rig.cluster = with_masters(3);
            let (engine, _, canceller) = rig.engine();
            died.set(dies(engine.converge(rig.desired()), poll).await);
            drop((engine, canceller));
            apply(&rig, &mut watch, &mut seen).await;
            rig.sim.remove(&machine("masters-1")).await.expect("lost");
            let (engine, _, canceller) = rig.engine();
            died.set(dies(engine.converge(rig.desired()), poll).await | died.get());
            drop((engine, canceller));
            rig.cluster = with_masters(1);
            rig.cluster.blueprint.groups.get_mut("masters").expect("a group").count = 3;
            apply(&rig, &mut watch, &mut seen).await;
        });
        if !died.get() {
            break;
        }
        points += 1;
    }
    assert!(points > 8, "only {points} points were covered");
}

/// The cluster with its masters in a group of another name.
fn renamed(to: &str, count: u32) -> Cluster {
    let mut cluster = small(2);
    let mut group = cluster.blueprint.groups.remove("masters").expect("a group");
    group.count = count;
    cluster.blueprint.groups.insert(to.parse().expect("a name"), group);
    cluster
}

#[test]
fn masters_of_other_names_take_the_place_of_all_in_one_apply_and_one_by_one() {
    for (before, after) in [(3, 3), (1, 1), (1, 3), (3, 1)] {
        on_sim(async {
            let (mut rig, mut watch, mut seen) = founded(with_masters(before), Settings::default()).await;
            rig.cluster = renamed("heads", after);
            apply(&rig, &mut watch, &mut seen).await;
            let (come, gone) = watch.changes.split_at(2 * after as usize);
            assert!(come.iter().all(|change| change.contains(" heads-")), "{come:?}");
            assert_eq!(gone.len(), before as usize, "{gone:?}");
            assert!(gone.iter().all(|change| change.starts_with("expel masters-")), "{gone:?}");
            let (_, heard) = rig.apply().await.expect("rendered");
            assert_eq!(heard.started(), Vec::<String>::new(), "{before} to {after}");
        });
    }
}

#[test]
fn an_installer_that_dies_while_masters_get_other_names_is_followed_by_one_that_goes_on() {
    let mut points = 0;
    for poll in (1..).step_by(111) {
        let died = Cell::new(false);
        on_sim(async {
            let (mut rig, mut watch, mut seen) = founded(with_masters(3), Settings::default()).await;
            rig.cluster = renamed("heads", 3);
            let (engine, _, canceller) = rig.engine();
            died.set(dies(engine.converge(rig.desired()), poll).await);
            drop((engine, canceller));
            apply(&rig, &mut watch, &mut seen).await;
        });
        if !died.get() {
            break;
        }
        points += 1;
    }
    assert!(points > 8, "only {points} points were covered");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn in_any_world_members_change_one_at_a_time_and_a_majority_is_kept(
        seed in any::<u64>(),
        counts in proptest::collection::vec(prop_oneof![Just(1_u32), Just(3), Just(5)], 1..4),
        deaths in proptest::collection::vec((1..150_usize, 0..5_usize), 0..3),
        (before, after) in (0.0..0.2_f64, 0.0..0.2_f64),
    ) {
        on_sim(async {
            let faults = Faults { before, after, ..Faults::default() };
            let settings = Settings { seed, faults, ..Settings::default() };
            let (mut rig, mut watch, mut seen) = founded(with_masters(3), settings).await;
            for count in counts {
                rig.cluster = with_masters(count);
                apply(&rig, &mut watch, &mut seen).await;
                for (poll, victim) in &deaths {
                    let (engine, _, canceller) = rig.engine();
                    dies(engine.converge(rig.desired()), *poll).await;
                    drop((engine, canceller));
                    let masters = with_masters(count).desired();
                    let masters: Vec<_> = masters.nodes.keys().filter(|n| n.as_str().starts_with("masters")).collect();
                    if count > 1 {
                        // A place may lose the answer, and the machine with it.
                        drop(rig.sim.remove(&machine(masters[victim % masters.len()].as_str())).await);
                    }
                    apply(&rig, &mut watch, &mut seen).await;
                }
            }
        });
    }
}

#[test]
fn a_master_that_is_lost_while_a_cluster_is_made_keeps_no_other_from_becoming_a_member() {
    let cluster = || {
        let cluster = Cluster::new(castrum_tests::stack::reading()).group("masters", Role::Master, 3);
        cluster.group("agents", Role::Agent, 1)
    };
    for (seed, after) in [5, 12].into_iter().flat_map(|seed| (16..32).map(move |after| (seed, after))) {
        on_sim(async move {
            let rig = Rig::new(cluster(), Settings { seed, ..Settings::default() });
            let clock = rig.world.clock();
            let loses = async {
                clock.sleep_until(clock.now().plus(9_000)).await;
                rig.world.lose(&name("masters-3"));
            };
            tokio::join!(rig.apply_stopped_after(after * 1_000), loses);
            let (outcome, _) = rig.apply().await.expect("rendered");
            let end = (outcome.progress, &outcome.plan.debt);
            assert_eq!(end, (Some(Progress::Converged), &Vec::new()), "{seed}: after {after} s");
            assert_whole(&rig);
        });
    }
}

#[test]
fn nobody_is_said_to_be_asked_in_vain_who_is_about_to_be_asked() {
    on_sim(async {
        let quick =
            |cluster: Cluster| cluster.limits(|it| (it.settle_seconds, it.silence_seconds) = (15, 30));
        let (mut rig, _, seen) = founded(quick(with_masters(3)), Settings::default()).await;
        rig.cluster = quick(with_masters(3).set("store", "quota", json!(11)));
        let lost = name("masters-3");
        let given = |it: &Happening| it.node == lost && matches!(it.what, Happened::Published(..));
        let (engine, heard, _canceller) = rig.engine();
        let mut run = pin!(engine.converge(rig.desired()));
        until(run.as_mut(), || rig.world.happenings()[seen..].iter().any(given)).await;
        rig.world.lose(&lost);
        let outcome = run.await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        let told = heard.all();
        let in_vain = |what: &What| matches!(what, What::SetAside { debt } if debt.reason.to_string().contains("in vain"));
        assert!(!told.iter().any(|event| in_vain(&event.what)), "{told:#?}");
    });
}
