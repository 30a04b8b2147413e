//! Clocks: what time it was for each node when it spoke, against what time it was here. Whoever runs this command signs and
//! judges by its own clock, and nobody else compares that with the nodes'.

use std::collections::BTreeMap;

use castrum_model::diagnostic::Severity;
use castrum_model::names::NodeName;
use castrum_model::preflight::{CLOCK_WARNING_MS, Lack, SET_CLOCK, Subject, clock_severity};

use crate::observed::Observed;

/// Whose clock is off, the worst first. Where most nodes agree on another time, it is this machine's; then without a peer.
pub fn clocks(observed: &Observed, ignored: bool) -> Vec<Lack> {
    let heard = observed.nodes.iter().filter_map(|(name, seen)| Some((name, seen.heard.as_ref()?)));
    let ahead: BTreeMap<&NodeName, i64> =
        heard.map(|(name, heard)| (name, difference(heard.status.at.0, heard.at.0))).collect();
    let own = own_error(&ahead);
    let mut all: Vec<(u64, Lack)> = Vec::new();
    if own != 0 {
        let (seconds, word) = told(-own);
        let said = format!("the clock of this machine is {seconds} seconds {word} those of most nodes");
        all.extend(lack(own.unsigned_abs(), said, None));
    }
    for (name, ahead) in &ahead {
        let off = ahead.saturating_sub(own);
        let (seconds, word) = told(off);
        let of = if own == 0 { "that of this machine" } else { "those of most nodes" };
        let said = format!("its clock is {seconds} seconds {word} {of}");
        all.extend(lack(off.unsigned_abs(), said, Some(*name)));
    }
    all.sort_by_key(|(off, lack)| (lack.peer.is_some(), std::cmp::Reverse(*off)));
    all.into_iter()
        .map(|(_, lack)| if ignored { Lack { severity: Severity::Warning, ..lack } } else { lack })
        .collect()
}

/// How far this machine is behind what most nodes agree on; 0 if they do not, or agree with it.
fn own_error(ahead: &BTreeMap<&NodeName, i64>) -> i64 {
    let mut all: Vec<i64> = ahead.values().copied().collect();
    all.sort_unstable();
    let Some(middle) = all.get(all.len() / 2).copied().filter(|_| all.len() > 1) else { return 0 };
    let agree = all.iter().filter(|one| one.saturating_sub(middle).unsigned_abs() < CLOCK_WARNING_MS).count();
    if middle.unsigned_abs() < CLOCK_WARNING_MS || agree * 2 <= all.len() { 0 } else { middle }
}

fn difference(there: u64, here: u64) -> i64 {
    i64::try_from(there).unwrap_or(i64::MAX).saturating_sub(i64::try_from(here).unwrap_or(i64::MAX))
}

fn told(ahead_ms: i64) -> (u64, &'static str) {
    (ahead_ms.unsigned_abs() / 1000, if ahead_ms > 0 { "ahead of" } else { "behind" })
}

fn lack(off: u64, said: String, node: Option<&NodeName>) -> Option<(u64, Lack)> {
    let (severity, peer) = (clock_severity(off)?, node.cloned());
    Some((off, Lack { subject: Subject::Clock, severity, said, remedy: SET_CLOCK.to_owned(), peer }))
}
