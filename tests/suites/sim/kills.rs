//! The CLI can be killed at any point. The next run reaches the same cluster, without duplicates or orphans.

use std::cell::Cell;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use castrum_planner::event::{Event, EventKind};
use castrum_planner::plan::Progress;
use castrum_provider_sim::{Faults, Settings};
use castrum_tests::assertions::{assert_converged, assert_no_duplicates};
use castrum_tests::cluster::small;
use castrum_tests::harness::{Harness, on_sim};
use proptest::prelude::*;

/// Counts the events that start or end a step.
#[derive(Clone, Default)]
struct StepBoundaryCounter(Arc<AtomicUsize>);

impl castrum_state::events::Listener for StepBoundaryCounter {
    fn on_event(&mut self, event: &Event) {
        if matches!(
            event.kind,
            EventKind::StepStarted { .. } | EventKind::StepDone { .. } | EventKind::StepFailed { .. }
        ) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Polls `run` until it ends. Drops it and returns `None` if `should_kill` is true after a poll.
async fn poll_until_killed<T>(run: impl Future<Output = T>, should_kill: impl Fn() -> bool) -> Option<T> {
    let mut run = pin!(run);
    std::future::poll_fn(|cx: &mut Context<'_>| match run.as_mut().poll(cx) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending if should_kill() => Poll::Ready(None),
        Poll::Pending => Poll::Pending,
    })
    .await
}

/// When the CLI is killed.
#[derive(Debug, Clone, Copy)]
enum KillTrigger {
    /// After this many events that start or end a step.
    Boundary(usize),
    /// After this many polls, which can be in the middle of a step.
    Poll(usize),
}

/// Kills an `apply`, then runs another to completion. Returns `false` if the first one finished before the
/// kill.
async fn kill_and_resume(harness: &Harness, kill: KillTrigger) -> bool {
    let boundaries = StepBoundaryCounter::default();
    let (engine, canceller) = harness.engine_with_listeners(vec![Box::new(boundaries.clone())]);
    let polls = Cell::new(0);
    let should_kill = || {
        polls.set(polls.get() + 1);
        match kill {
            KillTrigger::Boundary(n) => boundaries.0.load(Ordering::Relaxed) >= n,
            KillTrigger::Poll(n) => polls.get() >= n,
        }
    };
    let ended = poll_until_killed(engine.converge(harness.desired()), should_kill).await;
    drop((engine, canceller));
    assert_no_duplicates(harness);
    let (outcome, _) = harness.apply().await.expect("manifests render");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{kill:?}: {:#?}", outcome.plan);
    assert_converged(harness);
    assert_eq!(
        harness.world.audit().created,
        harness.world.audit().resources as u64,
        "a resource was created twice"
    );
    ended.is_none()
}

#[test]
fn apply_killed_at_any_step_boundary_is_completed_by_the_next_apply() {
    let mut points = 0;
    for settings in [Settings::instant(), Settings { seed: 5, ..Settings::default() }] {
        for boundary in 1.. {
            let was_killed = Cell::new(false);
            on_sim(async {
                let harness = Harness::new(small(2), settings.clone());
                was_killed.set(kill_and_resume(&harness, KillTrigger::Boundary(boundary)).await);
            });
            if !was_killed.get() {
                break;
            }
            points += 1;
        }
    }
    println!("killed at {points} step boundaries: no duplicate or orphaned resources");
    assert!(points > 60, "only {points} kill points were tested");
}

#[test]
fn apply_killed_in_the_middle_of_a_step_is_completed_by_the_next_apply() {
    let mut points = 0;
    // Use every third poll to keep the test fast. The test above covers every step boundary.
    for poll in (1..).step_by(3) {
        let was_killed = Cell::new(false);
        on_sim(async {
            let harness = Harness::new(small(2), Settings { seed: 9, ..Settings::default() });
            was_killed.set(kill_and_resume(&harness, KillTrigger::Poll(poll)).await);
        });
        if !was_killed.get() {
            break;
        }
        points += 1;
    }
    println!("killed after {points} different polls: no duplicate or orphaned resources");
    assert!(points > 60, "only {points} kill points were tested");
}

#[test]
fn destroy_killed_at_any_point_is_completed_by_the_next_destroy() {
    let mut points = 0;
    for poll in 1.. {
        let was_killed = Cell::new(false);
        on_sim(async {
            let harness = Harness::new(small(2), Settings::default());
            harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
            let (engine, _, canceller) = harness.engine();
            let polls = Cell::new(0);
            let should_kill = || {
                polls.set(polls.get() + 1);
                polls.get() >= poll
            };
            was_killed.set(poll_until_killed(engine.destroy(), should_kill).await.is_none());
            drop((engine, canceller));
            let (outcome, _) = harness.destroy().await;
            assert_eq!(outcome.progress, Some(Progress::Converged));
            assert_eq!((harness.world.audit().resources, harness.world.audit().agents), (0, 0));
        });
        if !was_killed.get() {
            break;
        }
        points += 1;
    }
    println!("destroy killed after each of {points} polls: nothing left");
    assert!(points > 5, "only {points} kill points were tested");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn apply_converges_despite_repeated_kills_and_provider_faults(
        seed in any::<u64>(),
        agents in 0..6_u32,
        kills in proptest::collection::vec(1..120_usize, 1..5),
        (before, after) in (0.0..0.3_f64, 0.0..0.3_f64),
    ) {
        on_sim(async {
            let faults = Faults { before, after, ..Faults::default() };
            let harness = Harness::new(small(agents), Settings { seed, faults, ..Settings::default() });
            for poll in kills {
                let (engine, _, canceller) = harness.engine();
                let polls = Cell::new(0);
                let should_kill = || {
                    polls.set(polls.get() + 1);
                    polls.get() >= poll
                };
                poll_until_killed(engine.converge(harness.desired()), should_kill).await;
                drop((engine, canceller));
                assert_no_duplicates(&harness);
            }
            let outcome = harness.apply_until_observed().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_converged(&harness);
        });
    }
}
