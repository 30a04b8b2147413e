//! Detects clock skew between the nodes and the machine that runs the CLI. The CLI signs and checks expiry
//! times by its own clock, and no other check compares that clock with the nodes'.

use std::collections::BTreeMap;

use castrum_model::diagnostic::Severity;
use castrum_model::names::NodeName;
use castrum_model::preflight::{
    CLOCK_HINT, CLOCK_WARNING_MS, PreflightCategory, PreflightFailure, clock_severity,
};

use crate::observed::Observed;

/// Reports skewed clocks, worst first. If most nodes agree on another time, the local clock is reported,
/// without a peer.
pub fn check_clock_skew(observed: &Observed, ignored: bool) -> Vec<PreflightFailure> {
    let heartbeat =
        observed.nodes.iter().filter_map(|(name, observation)| Some((name, observation.heartbeat.as_ref()?)));
    let ahead: BTreeMap<&NodeName, i64> = heartbeat
        .map(|(name, heartbeat)| (name, difference(heartbeat.status.at.0, heartbeat.at.0)))
        .collect();
    let own = local_skew(&ahead);
    let mut all: Vec<(u64, PreflightFailure)> = Vec::new();
    if own != 0 {
        let (seconds, word) = describe_skew(-own);
        let message =
            format!("the clock of this machine is {seconds} seconds {word} the clocks of most nodes");
        all.extend(skew_failure(own.unsigned_abs(), message, None));
    }
    for (name, ahead) in &ahead {
        let off = ahead.saturating_sub(own);
        let (seconds, word) = describe_skew(off);
        let reference = if own == 0 { "that of this machine" } else { "those of most nodes" };
        let message = format!("its clock is {seconds} seconds {word} {reference}");
        all.extend(skew_failure(off.unsigned_abs(), message, Some(*name)));
    }
    all.sort_by_key(|(off, failure)| (failure.peer.is_some(), std::cmp::Reverse(*off)));
    all.into_iter()
        .map(
            |(_, failure)| {
                if ignored { PreflightFailure { severity: Severity::Warning, ..failure } } else { failure }
            },
        )
        .collect()
}

/// How many milliseconds the local clock is behind the majority of nodes. Returns 0 if no majority agrees on
/// another time.
fn local_skew(ahead: &BTreeMap<&NodeName, i64>) -> i64 {
    let mut all: Vec<i64> = ahead.values().copied().collect();
    all.sort_unstable();
    let Some(middle) = all.get(all.len() / 2).copied().filter(|_| all.len() > 1) else { return 0 };
    let agree = all.iter().filter(|one| one.saturating_sub(middle).unsigned_abs() < CLOCK_WARNING_MS).count();
    if middle.unsigned_abs() < CLOCK_WARNING_MS || agree * 2 <= all.len() { 0 } else { middle }
}

fn difference(there: u64, here: u64) -> i64 {
    i64::try_from(there).unwrap_or(i64::MAX).saturating_sub(i64::try_from(here).unwrap_or(i64::MAX))
}

fn describe_skew(ahead_ms: i64) -> (u64, &'static str) {
    (ahead_ms.unsigned_abs() / 1000, if ahead_ms > 0 { "ahead of" } else { "behind" })
}

fn skew_failure(off: u64, message: String, node: Option<&NodeName>) -> Option<(u64, PreflightFailure)> {
    let (severity, peer) = (clock_severity(off)?, node.cloned());
    Some((
        off,
        PreflightFailure {
            category: PreflightCategory::Clock,
            severity,
            message,
            hint: CLOCK_HINT.to_owned(),
            peer,
        },
    ))
}
