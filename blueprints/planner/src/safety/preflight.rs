//! Marks new nodes as failed when their preflight checks fail.
//!
//! A failed check between two nodes can be the fault of either. The node that is involved in the most failures is marked first,
//! and this repeats until no failure is left. The remaining nodes ignore failures that involve a marked node.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_model::preflight::{Lack, Report};

use crate::cluster::nodes::{Standing, Standings};
use crate::draft::{Draft, Wait};
use crate::plan::{Area, FailureReason, Subject, WaitReason};

/// How often a node measures before it is set aside: what was in the way for a moment only holds up nobody.
const TRIES: u32 = 3;

/// A node that is held back looks again within some seconds; one that does not is judged by what it found before.
const ANEW_SECONDS: u32 = 20;

/// Sets aside whose machine lacks something, and waits for those that are held back.
pub(crate) fn judge(draft: &mut Draft<'_>, standings: &Standings<'_>) {
    let held: BTreeMap<&NodeName, &Report> =
        standings.iter().filter_map(|(name, standing)| Some((*name, held_back(draft, standing)?))).collect();
    let ripe: BTreeSet<&NodeName> = held
        .iter()
        .filter(|(name, report)| is_ripe(draft, &standings[*name], report))
        .map(|(name, _)| *name)
        .collect();
    for (name, report) in held.iter().filter(|(name, _)| ripe.contains(*name)) {
        if let Some(lack) = report.errors().find(|lack| lack.peer.is_none()) {
            set_aside(draft, standings, name, reason(report, lack));
        }
    }
    // Whoever complains first is part of most complaints, so nobody is judged by others before all who look have looked.
    let looking = held.keys().any(|name| !ripe.contains(name) && !draft.is_set_aside(name));
    while let Some((name, lack)) = most_complained_of(draft, standings, &held).filter(|_| !looking) {
        let open = |lack: &&Lack| lack.peer.as_ref().is_none_or(|peer| !draft.is_set_aside(peer));
        let own = held.get(name).and_then(|report| Some(reason(report, report.errors().find(open)?)));
        let reason =
            own.unwrap_or_else(|| FailureReason::Preflight { failure: Box::new(lack.clone()), others: 0 });
        set_aside(draft, standings, name, reason);
    }
    for (name, report) in held {
        let excused = excused(draft, &standings[name]);
        let Some(lack) = report.errors_beside(&excused).next() else { continue };
        draft.wait(Wait {
            subject: Subject::Preflight { node: name.clone() },
            waits_for: WaitReason::Preflight,
            last_seen: reason(report, lack).to_string(),
            since: since(&standings[name]),
            node: Some(name.clone()),
        });
    }
}

/// Whether a node has looked often enough, and since this run began: what was lacking before may have been mended.
fn is_ripe(draft: &mut Draft<'_>, standing: &Standing<'_>, report: &Report) -> bool {
    match draft.observed.listening_since {
        _ if report.attempt < TRIES => false,
        None => true,
        Some(begun) => since(standing) >= begun || draft.overdue(begun, ANEW_SECONDS),
    }
}

/// What a node found of what it is asked for now, if that keeps everything from it.
fn held_back<'a>(draft: &Draft<'_>, standing: &Standing<'a>) -> Option<&'a Report> {
    let asked = draft.desired.preflight.get(&standing.node.role)?;
    let report = standing.heard?.status.preflight.as_ref()?;
    (report.holds && report.of == asked.of).then_some(report)
}

/// The nodes with which what is lacking is theirs to mend, and keeps nothing back on this one.
pub(crate) fn excused(draft: &Draft<'_>, standing: &Standing<'_>) -> BTreeSet<NodeName> {
    let heard = standing.heard.or_else(|| standing.seen?.heard.as_ref());
    let Some(report) = heard.and_then(|heard| heard.status.preflight.as_ref()) else {
        return BTreeSet::new();
    };
    // What was excused once stays so: a node that goes on is not asked again.
    let excused = |peer: &&NodeName| !report.holds || draft.is_set_aside(peer);
    report.error_peers().filter(excused).cloned().collect()
}

/// Of the held back nodes that are not set aside yet, the one that is part of most of what is lacking between two; and a lack.
fn most_complained_of<'a>(
    draft: &Draft<'_>,
    standings: &Standings<'a>,
    held: &BTreeMap<&'a NodeName, &'a Report>,
) -> Option<(&'a NodeName, &'a Lack)> {
    let mut complaints: BTreeMap<&NodeName, (BTreeSet<&NodeName>, &Lack)> = BTreeMap::new();
    for (name, report) in held {
        for lack in report.errors() {
            let Some((peer, _)) = lack.peer.as_ref().and_then(|peer| standings.get_key_value(peer)) else {
                continue;
            };
            if draft.is_set_aside(name) || draft.is_set_aside(peer) {
                continue;
            }
            for (one, other) in [(*name, *peer), (*peer, *name)] {
                complaints.entry(one).or_insert_with(|| (BTreeSet::new(), lack)).0.insert(other);
            }
        }
    }
    let candidates = complaints.into_iter().filter(|(name, _)| held.contains_key(name));
    let worst = candidates
        .max_by_key(|(name, (others, _))| (others.len(), standings[name].node.role != Role::Master, *name));
    worst.map(|(name, (_, lack))| (name, lack))
}

fn set_aside(draft: &mut Draft<'_>, standings: &Standings<'_>, name: &NodeName, reason: FailureReason) {
    draft.set_aside(name, reason, since(&standings[name]), Area::Preflight);
}

/// Since when it has been so, by the installer's clock.
fn since(standing: &Standing<'_>) -> Timestamp {
    let Some(heard) = standing.heard else { return Timestamp(0) };
    heard.status.preflight.as_ref().map_or(heard.at, |report| heard.by_our_clock(report.at))
}

fn reason(report: &Report, lack: &Lack) -> FailureReason {
    FailureReason::Preflight { failure: Box::new(lack.clone()), others: report.errors().count() - 1 }
}
