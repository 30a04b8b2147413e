//! Decides when `watch` installs which patch release.

use castrum_model::names::{ReleaseName, Timestamp};
use castrum_planner::health::NodeHealth;
use castrum_planner::record::{PatchFailure, PatchLog, PatchRun};
use castrum_planner::software::SoftwarePlan;

use crate::action::Action;
use crate::alert::{Alert, WatchAlert};
use crate::facts::{Facts, FoundPatch, Reboots};

/// The pause before a window's next search, and before another attempt at a patch that could not begin.
const RETRY_MILLIS: u64 = 3_600_000;

pub(crate) enum NextPatch {
    NotNow,
    Take(Action),
    /// The search has found nothing more to install. The log has its result.
    Done(Box<PatchLog>),
}

/// The next step for a cluster that needs no repair.
pub(crate) fn next_patch(facts: &Facts, now: Timestamp) -> NextPatch {
    let Some(window) = &facts.patch_window else { return NextPatch::NotNow };
    let Some(opened_at) = window.opened_at(now) else { return NextPatch::NotNow };
    let Some(health) = &facts.health else { return NextPatch::NotNow };

    // A reboot during a patch could look like a bad version. But one that never gets its turn must not hold up all patches.
    let is_first_half = now.since(opened_at) < u64::from(window.duration_seconds) * 500;
    let awaits_reboot =
        facts.reboots == Reboots::InProgress || (facts.reboots == Reboots::Pending && is_first_half);
    let is_healthy = health.api_error.is_none() && health.nodes.values().all(NodeHealth::is_healthy);
    let is_recent = |at: Timestamp| now.since(at) < RETRY_MILLIS;
    if !is_healthy || awaits_reboot || facts.memory.searched_patches_at.is_some_and(is_recent) {
        return NextPatch::NotNow;
    }

    let Some(search) = &facts.patches else { return NextPatch::Take(Action::ObservePatches) };
    let mut log = facts.state.patches().clone();
    let may_retry =
        |failure: &PatchFailure| matches!(failure, PatchFailure::Postponed { at, .. } if !is_recent(*at));
    let software = facts.software.as_ref().and_then(|plan| plan.as_ref().ok());

    for FoundPatch { patch, releases, pins } in &search.found {
        if !log.failures_of(patch).all(may_retry) {
            continue;
        }
        if let Some(release) = releases.iter().find(|release| !is_as_applied(software, release)) {
            let cause = format!("the release `{release}` differs from the last `apply`");
            log.record_failure(patch.clone(), PatchFailure::Postponed { at: now, cause });
            continue;
        }

        let unhealthy = health
            .releases
            .iter()
            .filter(|(_, problems)| problems.iter().any(|problem| problem.fails_run(true)));
        let run = PatchRun {
            patch: patch.clone(),
            releases: releases.clone(),
            already_unhealthy: unhealthy.map(|(name, _)| name.clone()).collect(),
            window: opened_at,
            is_rolling_back: false,
        };
        return NextPatch::Take(Action::BeginPatch { run: Box::new(run), pins: Box::new(pins.clone()) });
    }

    log.forget_postponed(|postponed| search.found.iter().all(|found| found.patch != *postponed));
    log.search_errors.clone_from(&search.errors);
    NextPatch::Done(log.into())
}

/// Whether an upgrade of `release` would change nothing but its image.
fn is_as_applied(software: Option<&SoftwarePlan>, release: &ReleaseName) -> bool {
    software.is_some_and(|plan| {
        let mut changes = plan.changes.iter().chain(&plan.postponed);
        plan.unobserved.is_none()
            && changes.all(|change| change.name != *release)
            && plan.skipped.iter().all(|skipped| skipped.name != *release)
    })
}

/// The alerts for the patches that need a person.
pub(crate) fn patch_alerts(log: &PatchLog) -> Vec<Alert> {
    let failed = log.failures.iter().filter_map(|(patch, failure)| {
        let message = match failure {
            PatchFailure::Postponed { cause, .. } => format!("{patch} could not be installed yet: {cause}"),
            PatchFailure::RolledBack { cause } => {
                format!(
                    "{patch} has failed and is rolled back; only `castrum upgrade` tries it again: {cause}"
                )
            }
            PatchFailure::Undone => return None,
        };
        Some((WatchAlert::PatchFailed(patch.target.to_string()), message))
    });

    let errors = Vec::from_iter(log.search_errors.iter().map(String::as_str)).join("; ");
    let search = (!errors.is_empty()).then(|| (WatchAlert::PatchFailed(String::new()), errors));
    failed.chain(search).collect()
}
