//! Masters join and leave one at a time, dead members are removed before their replacements join, and no
//! change breaks quorum.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::future::Future;
use std::net::IpAddr;
use std::pin::pin;
use std::task::{Context, Poll};

use castrum_model::membership::{MemberChange, MemberOrigin};
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_planner::event::EventKind;
use castrum_planner::plan::{FailureArea, Progress};
use castrum_provider::Provider as _;
use castrum_provider_sim::{Faults, Latencies, NodeFaults, Range, Settings, SimEvent, SimEventKind};
use castrum_tests::assertions::assert_converged;
use castrum_tests::cluster::{Cluster, small, with_masters};
use castrum_tests::fixture::{machine, name};
use castrum_tests::harness::{Harness, on_sim};
use proptest::prelude::*;
use serde_json::json;

fn component(text: &str) -> ComponentName {
    text.parse().expect("a valid name")
}

/// Tracks the members of the store from simulator events.
#[derive(Default)]
struct MemberTracker {
    voters: BTreeSet<(NodeName, IpAddr)>,
    learners: BTreeSet<(NodeName, IpAddr)>,
    off: BTreeSet<NodeName>,
    healthy: BTreeSet<NodeName>,
    changes: Vec<String>,
}

impl MemberTracker {
    /// Starts from the members that the store was bootstrapped with.
    fn new(harness: &Harness) -> Self {
        let record = harness.project.cluster_record();
        let member_list = &record.state.members()[&component("store")];
        assert!(member_list.members.values().all(|member| member.origin == MemberOrigin::Bootstrap));
        let voters = member_list.members.iter().map(|(node, member)| (node.clone(), member.address));
        Self { voters: voters.collect(), ..Self::default() }
    }

    fn alive(&self) -> usize {
        self.voters.iter().filter(|(node, _)| !self.off.contains(node)).count()
    }

    /// Processes events and asserts the preconditions of each membership change.
    fn process(&mut self, events: &[SimEvent]) {
        let store = component("store");
        for SimEvent { node, kind, .. } in events {
            match kind {
                SimEventKind::PoweredOff => {
                    self.off.insert(node.clone());
                    self.healthy.remove(node);
                }
                SimEventKind::Created => {
                    self.off.remove(node);
                }
                SimEventKind::Healthy(component) if *component == store => {
                    self.healthy.insert(node.clone());
                }
                SimEventKind::Restarting(component, ..) if *component == store => {
                    panic!("the store was restarted on {node}");
                }
                SimEventKind::MembersChanged(component, change, target, address) if *component == store => {
                    self.changes.push(format!("{change} {target}"));
                    self.check_change(node, *change, target, *address);
                }
                _ => {}
            }
        }
    }

    fn check_change(
        &mut self,
        executor: &NodeName,
        change: MemberChange,
        target: &NodeName,
        address: IpAddr,
    ) {
        let member = (target.clone(), address);
        let context = || format!("{executor} ran `{change}` for {target}");
        assert!(
            self.voters.iter().any(|(voter, _)| voter == executor),
            "{}: the executor is not a voter",
            context()
        );
        assert!(self.alive() * 2 > self.voters.len(), "{}: no majority of voters was running", context());
        match change {
            MemberChange::Add => {
                assert_eq!(self.alive(), self.voters.len(), "{}: another member is dead", context());
                assert!(
                    self.learners.is_empty() || self.learners.contains(&member),
                    "{}: another learner exists",
                    context()
                );
                assert!(
                    !self.voters.iter().any(|(voter, _)| voter == target),
                    "{}: the target is already a voter",
                    context()
                );
                self.learners.insert(member);
            }
            MemberChange::Promote => {
                assert!(self.healthy.contains(target), "{}: the learner has not caught up", context());
                if self.learners.remove(&member) {
                    self.voters.insert(member);
                }
            }
            MemberChange::Remove => {
                self.voters.remove(&member);
                self.learners.remove(&member);
                assert!(self.alive() * 2 > self.voters.len(), "{}: no majority is left", context());
            }
        }
    }
}

/// Applies the cluster, expects convergence, and checks the new events.
async fn apply(harness: &Harness, tracker: &mut MemberTracker, cursor: &mut usize) {
    let outcome = harness.apply_until_observed().await.expect("manifests render");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    process_new_events(harness, tracker, cursor);
    assert_settled(harness, tracker);
}

fn process_new_events(harness: &Harness, tracker: &mut MemberTracker, cursor: &mut usize) {
    let events = harness.world.events();
    tracker.process(&events[*cursor..]);
    *cursor = events.len();
}

/// Asserts that the voting members are exactly the declared masters.
fn assert_settled(harness: &Harness, tracker: &MemberTracker) {
    assert_converged(harness);
    let desired = harness.desired();
    let masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let masters: BTreeSet<NodeName> = masters.map(|(name, _)| name.clone()).collect();
    for (component, member_list) in harness.project.cluster_record().state.members().clone() {
        assert_eq!(member_list.change, None, "{component}");
        let voters: BTreeSet<NodeName> = member_list.voters().map(|(node, _)| node.clone()).collect();
        assert_eq!(voters, masters, "{component}");
    }
    let voters: BTreeSet<NodeName> = tracker.voters.iter().map(|(node, _)| node.clone()).collect();
    assert_eq!((voters, tracker.learners.len()), (masters.clone(), 0));
}

async fn converged_cluster(cluster: Cluster, settings: Settings) -> (Harness, MemberTracker, usize) {
    let harness = Harness::new(cluster, settings);
    harness.world.record();
    let outcome = harness.apply_until_observed().await.expect("manifests render");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    let mut tracker = MemberTracker::new(&harness);
    let mut cursor = 0;
    process_new_events(&harness, &mut tracker, &mut cursor);
    (harness, tracker, cursor)
}

#[test]
fn masters_join_and_leave_one_at_a_time_without_restarting_the_others() {
    on_sim(async {
        let (mut harness, mut tracker, mut cursor) =
            converged_cluster(with_masters(1), Settings::default()).await;
        for count in [3, 5, 3, 1] {
            harness.cluster = with_masters(count);
            apply(&harness, &mut tracker, &mut cursor).await;
            let (_, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!(recorder.started(), Vec::<String>::new(), "{count}");
        }
        // Check only that each addition is followed by its promotion: masters join in any order.
        let (additions, removals) = tracker.changes.split_at(8);
        for pair in additions.chunks(2) {
            assert_eq!(pair[0].strip_prefix("add"), pair[1].strip_prefix("promote"), "{additions:?}");
        }
        assert_eq!(removals, [5, 4, 3, 2].map(|node| format!("remove masters-{node}")));
    });
}

#[test]
fn dead_master_is_removed_before_its_replacement_is_added() {
    for lost in ["masters-1", "masters-2", "masters-3"] {
        on_sim(async {
            let (harness, mut tracker, mut cursor) = converged_cluster(small(2), Settings::default()).await;
            let before = harness.project.cluster_record().state.members()[&component("store")].members
                [&name(lost)]
                .address;
            harness.sim.remove(&machine(lost)).await.expect("the machine is deleted");
            apply(&harness, &mut tracker, &mut cursor).await;
            let changes = ["remove", "add", "promote"].map(|change| format!("{change} {lost}"));
            assert_eq!(tracker.changes, changes);
            let record = harness.project.cluster_record();
            let member = &record.state.members()[&component("store")].members[&name(lost)];
            assert!(member.address != before && member.origin == MemberOrigin::Added);
            let (_, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!(recorder.started(), Vec::<String>::new(), "{lost}");
        });
    }
}

#[test]
fn dead_master_is_replaced_before_a_pending_store_change() {
    for lost in ["masters-1", "masters-3"] {
        on_sim(async {
            let (mut harness, _, cursor) = converged_cluster(small(2), Settings::default()).await;
            harness.sim.remove(&machine(lost)).await.expect("the machine is deleted");
            harness.cluster = small(2).set("store", "quota", json!(11));
            let outcome = harness.apply_until_observed().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_converged(&harness);
            let store = component("store");
            let mut promoted_at = None;
            let mut restarted = Vec::new();
            for (at, event) in harness.world.events().into_iter().enumerate().skip(cursor) {
                match event.kind {
                    SimEventKind::MembersChanged(name, MemberChange::Promote, ..) if name == store => {
                        promoted_at = Some(at);
                    }
                    SimEventKind::Restarting(name, ..) if name == store => restarted.push((event.node, at)),
                    _ => {}
                }
            }
            assert_eq!(restarted.len(), 2, "each surviving master restarts once: {restarted:?}");
            assert!(restarted.iter().all(|(_, at)| Some(*at) > promoted_at), "{promoted_at:?} {restarted:?}");
        });
    }
}

#[test]
fn undeclared_learner_is_removed() {
    on_sim(async {
        let (mut harness, mut tracker, mut cursor) =
            converged_cluster(with_masters(3), Settings::default()).await;
        harness.cluster = with_masters(5);
        let has_learner = || {
            let member_lists = harness.project.cluster_record().state.members().clone();
            member_lists[&component("store")].members.values().any(|member| member.is_learner)
        };
        {
            let (engine, _, _canceller) = harness.engine();
            let mut run = pin!(engine.converge(harness.desired()));
            let until_learner_added = std::future::poll_fn(|cx: &mut Context<'_>| {
                assert!(run.as_mut().poll(cx).is_pending(), "no learner was added");
                if has_learner() { Poll::Ready(()) } else { Poll::Pending }
            });
            until_learner_added.await;
        }
        let learner = harness.project.cluster_record().state.members()[&component("store")].clone();
        let learner = learner
            .members
            .into_iter()
            .find(|(_, member)| member.is_learner)
            .expect("one member is a learner")
            .0;
        // A full disk keeps the learner from being promoted.
        harness.world.change_faults(&learner, |faults| faults.disk_full = true);
        harness.cluster = with_masters(3);
        apply(&harness, &mut tracker, &mut cursor).await;
        assert!(tracker.changes.contains(&format!("remove {learner}")), "{:?}", tracker.changes);
    });
}

/// Polls `run` until `condition` holds.
async fn until<T>(run: impl Future<Output = T>, condition: impl Fn() -> bool) {
    let mut run = pin!(run);
    std::future::poll_fn(|cx: &mut Context<'_>| {
        assert!(run.as_mut().poll(cx).is_pending(), "the run ended before the condition held");
        if condition() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// The dead member must be removed first: the store adds no member while one is down, and removing a healthy
/// member of three would lose quorum.
#[test]
fn removing_a_dead_member_preempts_a_pending_membership_change() {
    let all = ["masters-1", "masters-2", "masters-3"];
    for (count, change, losable_masters) in [
        (5, MemberChange::Add, &all[..]),
        (5, MemberChange::Promote, &all),
        (1, MemberChange::Remove, &all[1..]),
    ] {
        for lost in losable_masters {
            on_sim(async {
                let (mut harness, mut tracker, mut cursor) =
                    converged_cluster(with_masters(3), Settings::default()).await;
                harness.cluster = with_masters(count);
                let pending =
                    || harness.project.cluster_record().state.members()[&component("store")].change.clone();
                let (engine, _, canceller) = harness.engine();
                let is_pending = || pending().is_some_and(|pending| pending.kind == change);
                until(engine.converge(harness.desired()), is_pending).await;
                drop((engine, canceller));
                harness.sim.remove(&machine(lost)).await.expect("the machine is deleted");
                apply(&harness, &mut tracker, &mut cursor).await;
                assert!(tracker.changes.contains(&format!("remove {lost}")), "{:?}", tracker.changes);
            });
        }
    }
}

#[test]
fn losing_the_remaining_master_during_a_scale_down_ends_the_run_with_a_failure() {
    on_sim(async {
        let (mut harness, _, _) = converged_cluster(with_masters(3), Settings::default()).await;
        harness.cluster = with_masters(1);
        let two_remain =
            || harness.project.cluster_record().state.members()[&component("store")].members.len() == 2;
        let (engine, _, canceller) = harness.engine();
        until(engine.converge(harness.desired()), two_remain).await;
        drop((engine, canceller));
        harness.sim.remove(&machine("masters-1")).await.expect("the machine is deleted");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert!(!outcome.plan.failures.is_empty());
    });
}

#[test]
fn master_that_misses_its_manifest_while_unreachable_is_changed_only_by_the_next_run() {
    on_sim(async {
        let latency = Latencies { deliver: Range::exactly(2_000), ..Latencies::default() };
        let settings = Settings { latency, ..Settings::default() };
        let (mut harness, _, cursor) = converged_cluster(with_masters(3), settings).await;
        harness.cluster = with_masters(3).set("store", "quota", json!(11));
        let unreachable = name("masters-2");
        let has_event = |predicate: fn(&SimEventKind) -> bool| {
            let events = harness.world.events();
            events[cursor..].iter().any(|event| event.node == unreachable && predicate(&event.kind))
        };
        let restarted = || {
            has_event(
                |kind| matches!(kind, SimEventKind::Restarting(restarted_component, ..) if restarted_component.as_str() == "store"),
            )
        };
        {
            let (engine, _, _canceller) = harness.engine();
            let mut run = pin!(engine.converge(harness.desired()));
            until(run.as_mut(), || has_event(|kind| matches!(kind, SimEventKind::Published(..)))).await;
            harness
                .world
                .change_faults(&unreachable, |faults| (faults.unreachable, faults.cut_off) = (true, true));
            let outcome = run.await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        }
        // Another master is lost before this one returns, so a restart now would break quorum.
        harness.world.lose(&name("masters-3"));
        harness.world.change_faults(&unreachable, |faults| *faults = NodeFaults::default());
        tokio::time::sleep(std::time::Duration::from_mins(10)).await;
        assert!(!restarted(), "the master applied its change without a new quorum check");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert!(restarted());
        assert_converged(&harness);
    });
}

#[test]
fn rolled_back_master_does_not_block_new_members() {
    on_sim(async {
        let (mut harness, mut tracker, mut cursor) =
            converged_cluster(with_masters(3), Settings::default()).await;
        harness.world.change_faults(&name("masters-3"), |faults| faults.disk_full = true);
        harness.cluster = with_masters(5);
        let run = tokio::time::timeout(std::time::Duration::from_hours(1), harness.apply()).await;
        let (outcome, _) = run.expect("the run ends").expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        let failures = &outcome.plan.failures;
        assert!(
            failures.iter().any(|failure| failure.subject.to_string() == "change of masters-3"),
            "{failures:#?}"
        );
        process_new_events(&harness, &mut tracker, &mut cursor);
        assert_eq!(tracker.voters.len(), 5, "{:?}", tracker.changes);
    });
}

#[test]
fn without_a_majority_no_master_is_removed_or_created() {
    on_sim(async {
        let (harness, mut tracker, mut cursor) = converged_cluster(small(2), Settings::default()).await;
        for lost in ["masters-2", "masters-3"] {
            harness.sim.remove(&machine(lost)).await.expect("the machine is deleted");
        }
        let before = harness.project.cluster_record();
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert!(
            outcome.plan.failures.iter().any(|failure| failure.area == FailureArea::Safety),
            "{:#?}",
            outcome.plan.failures
        );
        assert!(
            !recorder.started().iter().any(|id| id.contains("machine/masters")),
            "{:?}",
            recorder.started()
        );
        process_new_events(&harness, &mut tracker, &mut cursor);
        assert_eq!(
            (harness.project.cluster_record().state.members(), tracker.changes),
            (before.state.members(), Vec::new())
        );
    });
}

#[test]
fn lost_master_is_replaced_only_after_an_unreachable_one_returns() {
    on_sim(async {
        let (harness, mut tracker, mut cursor) =
            converged_cluster(with_masters(3), Settings::default()).await;
        harness.world.hang(&name("masters-2"));
        harness.sim.remove(&machine("masters-3")).await.expect("the machine is deleted");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert!(
            outcome.plan.failures.iter().any(|failure| failure.subject.to_string() == "masters-2"),
            "{:#?}",
            outcome.plan.failures
        );
        harness.world.thaw(&name("masters-2"));
        apply(&harness, &mut tracker, &mut cursor).await;
    });
}

#[test]
fn unreachable_member_blocks_additions_and_is_reported() {
    on_sim(async {
        let (mut harness, mut tracker, mut cursor) =
            converged_cluster(with_masters(3), Settings::default()).await;
        harness.world.hang(&name("masters-2"));
        harness.cluster = with_masters(5);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        let failed: Vec<String> =
            outcome.plan.failures.iter().map(|failure| failure.subject.to_string()).collect();
        assert_eq!(failed, ["masters-2"], "{:#?}", outcome.plan.failures);
        process_new_events(&harness, &mut tracker, &mut cursor);
        assert_eq!(tracker.changes, Vec::<String>::new());
        harness.world.thaw(&name("masters-2"));
        apply(&harness, &mut tracker, &mut cursor).await;
    });
}

/// Polls `run` at most `polls` times, then drops it. Returns whether it was dropped unfinished.
async fn kill_after_polls<T>(run: impl Future<Output = T>, polls: usize) -> bool {
    let mut run = pin!(run);
    let count = Cell::new(0);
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
fn killed_membership_change_is_finished_by_the_next_run() {
    let mut points = 0;
    for poll in (1..).step_by(23) {
        let died = Cell::new(false);
        on_sim(async {
            let (mut harness, mut tracker, mut cursor) =
                converged_cluster(with_masters(1), Settings::default()).await;
            harness.cluster = with_masters(3);
            let (engine, _, canceller) = harness.engine();
            died.set(kill_after_polls(engine.converge(harness.desired()), poll).await);
            drop((engine, canceller));
            apply(&harness, &mut tracker, &mut cursor).await;
            harness.sim.remove(&machine("masters-1")).await.expect("the machine is deleted");
            let (engine, _, canceller) = harness.engine();
            died.set(kill_after_polls(engine.converge(harness.desired()), poll).await | died.get());
            drop((engine, canceller));
            harness.cluster = with_masters(1);
            harness.cluster.blueprint.groups.get_mut("masters").expect("a group").count = 3;
            apply(&harness, &mut tracker, &mut cursor).await;
        });
        if !died.get() {
            break;
        }
        points += 1;
    }
    assert!(points > 8, "only {points} kill points were tested");
}

/// The cluster with its masters in a group of another name.
fn renamed(to: &str, count: u32) -> Cluster {
    let mut cluster = small(2);
    let mut group = cluster.blueprint.groups.remove("masters").expect("a group");
    group.count = count;
    cluster.blueprint.groups.insert(to.parse().expect("a valid name"), group);
    cluster
}

#[test]
fn renaming_the_master_group_replaces_members_one_by_one_in_one_apply() {
    for (before, after) in [(3, 3), (1, 1), (1, 3), (3, 1)] {
        on_sim(async {
            let (mut harness, mut tracker, mut cursor) =
                converged_cluster(with_masters(before), Settings::default()).await;
            harness.cluster = renamed("heads", after);
            apply(&harness, &mut tracker, &mut cursor).await;
            let (additions, removals) = tracker.changes.split_at(2 * after as usize);
            assert!(additions.iter().all(|change| change.contains(" heads-")), "{additions:?}");
            assert_eq!(removals.len(), before as usize, "{removals:?}");
            assert!(removals.iter().all(|change| change.starts_with("remove masters-")), "{removals:?}");
            let (_, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!(recorder.started(), Vec::<String>::new(), "{before} to {after}");
        });
    }
}

#[test]
fn killed_master_group_rename_is_finished_by_the_next_run() {
    let mut points = 0;
    for poll in (1..).step_by(111) {
        let died = Cell::new(false);
        on_sim(async {
            let (mut harness, mut tracker, mut cursor) =
                converged_cluster(with_masters(3), Settings::default()).await;
            harness.cluster = renamed("heads", 3);
            let (engine, _, canceller) = harness.engine();
            died.set(kill_after_polls(engine.converge(harness.desired()), poll).await);
            drop((engine, canceller));
            apply(&harness, &mut tracker, &mut cursor).await;
        });
        if !died.get() {
            break;
        }
        points += 1;
    }
    assert!(points > 8, "only {points} kill points were tested");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn members_change_one_at_a_time_and_keep_quorum_under_random_faults(
        seed in any::<u64>(),
        counts in proptest::collection::vec(prop_oneof![Just(1_u32), Just(3), Just(5)], 1..4),
        kills in proptest::collection::vec((1..150_usize, 0..5_usize), 0..3),
        (before, after) in (0.0..0.2_f64, 0.0..0.2_f64),
    ) {
        on_sim(async {
            let faults = Faults { before, after, ..Faults::default() };
            let settings = Settings { seed, faults, ..Settings::default() };
            let (mut harness, mut tracker, mut cursor) = converged_cluster(with_masters(3), settings).await;
            for count in counts {
                harness.cluster = with_masters(count);
                apply(&harness, &mut tracker, &mut cursor).await;
                for (poll, victim) in &kills {
                    let (engine, _, canceller) = harness.engine();
                    kill_after_polls(engine.converge(harness.desired()), *poll).await;
                    drop((engine, canceller));
                    let masters = with_masters(count).desired();
                    let masters: Vec<_> = masters.nodes.keys().filter(|n| n.as_str().starts_with("masters")).collect();
                    if count > 1 {
                        // Ignore the result: the call may fail even though the machine was deleted.
                        drop(harness.sim.remove(&machine(masters[victim % masters.len()].as_str())).await);
                    }
                    apply(&harness, &mut tracker, &mut cursor).await;
                }
            }
        });
    }
}

#[test]
fn master_lost_during_install_does_not_block_the_other_members() {
    let cluster = || {
        let cluster =
            Cluster::new(castrum_tests::stack::stack_with_certificates()).group("masters", Role::Master, 3);
        cluster.group("agents", Role::Agent, 1)
    };
    for (seed, after) in [5, 12].into_iter().flat_map(|seed| (16..32).map(move |after| (seed, after))) {
        on_sim(async move {
            let harness = Harness::new(cluster(), Settings { seed, ..Settings::default() });
            let clock = harness.world.clock();
            let loses = async {
                clock.sleep_until(clock.now().plus(9_000)).await;
                harness.world.lose(&name("masters-3"));
            };
            tokio::join!(harness.apply_stopped_after(after * 1_000), loses);
            let (outcome, _) = harness.apply().await.expect("manifests render");
            let end = (outcome.progress, &outcome.plan.failures);
            assert_eq!(end, (Some(Progress::Converged), &Vec::new()), "{seed}: after {after} s");
            assert_converged(&harness);
        });
    }
}

#[test]
fn member_operation_does_not_time_out_before_it_is_sent() {
    on_sim(async {
        let with_short_timeouts =
            |cluster: Cluster| cluster.limits(|it| (it.ready_seconds, it.heartbeat_seconds) = (15, 30));
        let (mut harness, _, cursor) =
            converged_cluster(with_short_timeouts(with_masters(3)), Settings::default()).await;
        harness.cluster = with_short_timeouts(with_masters(3).set("store", "quota", json!(11)));
        let lost = name("masters-3");
        let is_manifest_for_lost_node =
            |it: &SimEvent| it.node == lost && matches!(it.kind, SimEventKind::Published(..));
        let (engine, recorder, _canceller) = harness.engine();
        let mut run = pin!(engine.converge(harness.desired()));
        until(run.as_mut(), || harness.world.events()[cursor..].iter().any(is_manifest_for_lost_node)).await;
        harness.world.lose(&lost);
        let outcome = run.await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        let events = recorder.all();
        let is_timeout = |kind: &EventKind| matches!(kind, EventKind::MarkedFailed { failure } if failure.reason.to_string().contains("timed out waiting for"));
        assert!(!events.iter().any(|event| is_timeout(&event.kind)), "{events:#?}");
    });
}
