//! Follows the units that begin to crash after the platform has converged, such as when a release first uses them.

use std::collections::BTreeMap;
use std::pin::pin;

use castrum_model::names::{ComponentName, NodeName, Timestamp};
use castrum_planner::desired::Desired;
use castrum_planner::event::EventKind;
use castrum_planner::health::{CrashLoop, crash_loops};
use castrum_planner::observed::Observed;
use castrum_project::error::{Error, ErrorClass};
use castrum_reconcile::Engine;
use castrum_state::text::clean;
use tokio::time::timeout;

use super::health::API_POLL_INTERVAL;

/// Announces each crash loop once, and knows how long it has lasted.
pub(crate) struct CrashLoopWatch<'a> {
    engine: &'a Engine,
    desired: &'a Desired,
    first_seen: BTreeMap<(NodeName, ComponentName), Timestamp>,
}

impl<'a> CrashLoopWatch<'a> {
    pub(crate) fn new(engine: &'a Engine, desired: &'a Desired) -> Self {
        Self { engine, desired, first_seen: BTreeMap::new() }
    }

    /// Runs `work` to its end, and meanwhile keeps `observed` current and announces new crash loops.
    pub(crate) async fn during<T>(&mut self, observed: &mut Observed, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            if let Ok(result) = timeout(API_POLL_INTERVAL, &mut work).await {
                return result;
            }
            self.engine.catch_up(observed);
            self.update(observed);
        }
    }

    /// Announces new crash loops. Returns an error if one has lasted too long for waiting to help.
    pub(crate) fn update(&mut self, observed: &Observed) -> Option<Error> {
        let now = self.engine.clock.now();
        let known = std::mem::take(&mut self.first_seen);
        let mut error = None;

        for CrashLoop { node, component, description } in crash_loops(self.desired, observed, now) {
            let text = clean(&format!("{component} on {node} {description}"));
            let hint = format!("see `castrum node logs {node} {component}`");
            let unit = (node, component);

            let since = known.get(&unit).copied();
            if since.is_none() {
                self.engine.events.emit(EventKind::Notice { text: text.clone() });
            }
            let since = since.unwrap_or(now);
            self.first_seen.insert(unit, since);

            if now.since(since) >= CrashLoop::GRACE_MS {
                error.get_or_insert_with(|| Error::new(ErrorClass::Health, text).hint(hint));
            }
        }
        error
    }
}
