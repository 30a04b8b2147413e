//! Compares the time to create many machines with its theoretical lower bound.

use std::collections::BTreeMap;

use castrum_config::stack::Stack;
use castrum_model::names::Role;
use castrum_planner::event::EventKind;
use castrum_planner::plan::{Progress, StepId};
use castrum_provider_sim::{CallClass, RateLimit};

use crate::clouds;
use crate::cluster::Cluster;
use crate::harness::{Harness, on_sim};

/// The time (in simulated seconds) and API calls that creating all machines took, and their lower bounds.
#[derive(Debug, Clone, Copy, Default)]
pub struct Makespan {
    /// The time until the last machine was created.
    pub taken: f64,
    /// The shortest time without a rate limit: observe, then create the network, the masters and the agents.
    pub critical: f64,
    /// The shortest time that the API rate limit allows; 0 if there is no limit.
    pub rate_limited: f64,
    /// The number of API calls made.
    pub calls: f64,
    /// The minimum number of API calls, at one per machine.
    pub needed: f64,
}

/// The number of masters. All other machines wait for them, because their user data lists the masters'
/// addresses.
const MASTERS: u32 = 3;
const OBSERVE_SECONDS: f64 = 0.2;
const NETWORK_SECONDS: f64 = 1.0;
const MACHINE_MS: u64 = 30_000;
const MACHINE_SECONDS: f64 = 30.0;

/// A single component, so that machine creation dominates the run.
const STACK: &str = r#"
apiVersion: castrum.stack/v2
name: bare
version: 1.0.0
description: A minimal stack.
components:
  gauge:
    category: logging-and-metrics
    description: Measures the machine.
    roles: [master]
    source: {deb: {packages: [gauge]}}
    unit: unit.hbs
    checks: [{name: measures, description: It measures., assert: {exec: ["true"]}}]
"#;

/// Creates `machines` machines under the given API rate limits.
pub fn measure(machines: u32, buckets: BTreeMap<CallClass, RateLimit>) -> Makespan {
    let limit = buckets.get(&CallClass::Machine).copied();
    let mut makespan = Makespan::default();
    on_sim(async {
        let harness = Harness::new(minimal_cluster(machines), clouds::fixed_latencies(MACHINE_MS, buckets));
        let begun = harness.world.now();
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan.failures);
        let is_created =
            |kind: &EventKind| matches!(kind, EventKind::StepDone { id: StepId::Ensure { .. }, .. });
        let last =
            recorder.all().into_iter().rfind(|event| is_created(&event.kind)).expect("machines were created");
        #[expect(clippy::cast_precision_loss, reason = "milliseconds of some hours")]
        let taken = last.at.since(begun) as f64 / 1000.0;
        makespan.taken = taken;
        makespan.calls = harness.world.calls().into_values().map(f64::from).sum();
    });
    // Two observations, the network, and one call per machine.
    makespan.needed = f64::from(machines) + 3.0;
    makespan.critical = OBSERVE_SECONDS + NETWORK_SECONDS + 2.0 * MACHINE_SECONDS;
    makespan.rate_limited = limit.map_or(0.0, |limit| rate_limited_seconds(machines, limit));
    makespan
}

/// The minimum time to create `machines` under the rate limit. The token bucket starts full and refills while
/// the masters are created.
fn rate_limited_seconds(machines: u32, limit: RateLimit) -> f64 {
    let others = machines.saturating_sub(MASTERS);
    // The tokens left after the masters, plus the refill while they are created.
    let left = f64::from(limit.capacity.saturating_sub(MASTERS)) + limit.refill_per_second * MACHINE_SECONDS;
    let tokens = left.min(f64::from(limit.capacity));
    let waits = (f64::from(others) - tokens).max(0.0) / limit.refill_per_second;
    OBSERVE_SECONDS + NETWORK_SECONDS + MACHINE_SECONDS + waits + MACHINE_SECONDS
}

fn minimal_cluster(machines: u32) -> Cluster {
    let files = [("stack.yaml", STACK), ("unit.hbs", "[Service]\nExecStart={{store}}/run\nType=notify\n")];
    let files = files.into_iter().map(|(path, text)| (path.to_owned(), text.to_owned())).collect();
    Cluster::new(Stack::read(&files).expect("the stack is valid"))
        .group("masters", Role::Master, MASTERS)
        .group("agents", Role::Agent, machines.saturating_sub(MASTERS))
}
