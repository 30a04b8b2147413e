//! Detects clock skew between the nodes and the machine that runs the CLI. The CLI signs and checks expiry
//! times by its own clock, and no other check compares that clock with the nodes'.

use std::collections::BTreeMap;

use castrum_model::diagnostic::Severity;
use castrum_model::names::NodeName;
use castrum_model::preflight::{
    CLOCK_HINT, CLOCK_WARNING_MS, PreflightCategory, PreflightFailure, clock_severity,
};

use crate::observed::Observed;

/// Reports skewed clocks, worst first. If a majority of the reporting nodes agree on another time, the CLI's
/// clock is reported first, with `peer: None`. With `ignored`, every failure is only a warning.
pub fn check_clock_skew(observed: &Observed, ignored: bool) -> Vec<PreflightFailure> {
    let ahead_ms = |name| {
        observed.heartbeat(name).map(|heartbeat| (name, difference(heartbeat.status.at.0, heartbeat.at.0)))
    };
    let ahead: BTreeMap<&NodeName, i64> = observed.nodes.keys().filter_map(ahead_ms).collect();
    let local = local_skew(&ahead);

    let mut skews = Vec::new();
    if local != 0 {
        let message =
            format!("the clock of this machine is {} the clocks of most nodes", describe_skew(-local));
        skews.push((None, local.unsigned_abs(), message));
    }

    let reference = if local == 0 { "that of this machine" } else { "those of most nodes" };
    for (name, ahead) in ahead {
        let skew = ahead.saturating_sub(local);
        let message = format!("its clock is {} {reference}", describe_skew(skew));
        skews.push((Some(name.clone()), skew.unsigned_abs(), message));
    }

    skews.sort_by_key(|(peer, skew_ms, _)| (peer.is_some(), std::cmp::Reverse(*skew_ms)));
    let failures = skews.into_iter().filter_map(|(peer, skew_ms, message)| {
        let severity =
            clock_severity(skew_ms).map(|severity| if ignored { Severity::Warning } else { severity })?;
        let category = PreflightCategory::Clock;
        let hint = CLOCK_HINT.to_owned();
        Some(PreflightFailure { category, severity, message, hint, peer })
    });
    failures.collect()
}

/// How many milliseconds the local clock is behind the majority of nodes. Returns 0 if no majority agrees on
/// another time.
fn local_skew(ahead: &BTreeMap<&NodeName, i64>) -> i64 {
    if ahead.len() < 2 {
        return 0;
    }

    let mut all: Vec<i64> = ahead.values().copied().collect();
    all.sort_unstable();
    let median = all[all.len() / 2];
    let agree =
        all.iter().filter(|offset| offset.saturating_sub(median).unsigned_abs() < CLOCK_WARNING_MS).count();
    if median.unsigned_abs() < CLOCK_WARNING_MS || agree * 2 <= all.len() { 0 } else { median }
}

fn difference(remote: u64, local: u64) -> i64 {
    i64::try_from(remote).unwrap_or(i64::MAX).saturating_sub(i64::try_from(local).unwrap_or(i64::MAX))
}

fn describe_skew(ahead_ms: i64) -> String {
    format!("{} seconds {}", ahead_ms.unsigned_abs() / 1000, if ahead_ms > 0 { "ahead of" } else { "behind" })
}
