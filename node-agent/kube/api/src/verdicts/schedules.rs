//! Judges a `CronJob` by its runs.

use croner::Cron;
use jiff::tz::Offset;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

use super::facts::{Facts, GRACE, Run, RunPod, Schedule, ScheduleState, Topic, Verdict};
use super::summaries::Judged;
use crate::pods;

/// How long a run may delay its successor.
const MAX_BLOCKING: SignedDuration = SignedDuration::from_mins(3);
/// How long the controller may seem late. It includes the hour that the end of daylight saving time adds.
const MAX_DELAY: SignedDuration = SignedDuration::from_hours(2);
/// With a shorter `ttlSecondsAfterFinished`, a Job may be gone before the controller has seen its result.
const MIN_JOB_SECONDS: i32 = 60;

/// The latest time at which the first run after `start` can be due. The time zone may be that of a master, so this tries
/// all offsets from UTC. `None` for a schedule that is never due, or that only Kubernetes understands.
fn next_run(schedule: &str, start: Timestamp) -> Option<Timestamp> {
    let cron: Cron = schedule.parse().ok()?;
    let start = jiff::Timestamp::from_second(start.as_second()).ok()?;

    let mut latest = start;
    for quarter_hours in -48..=56 {
        let offset = Offset::from_seconds(quarter_hours * 900).ok()?;
        let next = cron.find_next_occurrence(&offset.to_datetime(start), false).ok()?;
        latest = latest.max(offset.to_timestamp(next).ok()?);
    }
    Timestamp::from_second(latest.as_second()).ok()
}

impl Judged for CronJob {
    fn facts(&self) -> Option<Facts> {
        let spec = self.spec.as_ref().filter(|spec| spec.suspend != Some(true))?;
        let status = self.status.clone().unwrap_or_default();
        let created = self.metadata.creation_timestamp.as_ref()?.0;
        let last_run = status.last_schedule_time.map(|time| time.0);
        let last_success = status.last_successful_time.map(|time| time.0);

        let is_idle = status.active.is_none_or(|jobs| jobs.is_empty());
        let has_passed_a_run = || {
            next_run(&spec.schedule, last_success.unwrap_or(created)).is_some_and(|due| last_run > Some(due))
        };
        let state = match spec.concurrency_policy.as_deref() {
            _ if is_idle => {
                let lifetime = spec.job_template.spec.as_ref().and_then(|job| job.ttl_seconds_after_finished);
                ScheduleState::Idle {
                    misses_results: lifetime.is_some_and(|seconds| seconds < MIN_JOB_SECONDS),
                }
            }
            Some("Forbid") => ScheduleState::Blocking,
            Some("Replace") if has_passed_a_run() => ScheduleState::Replacing,
            _ => ScheduleState::Running,
        };

        let may_skip = is_idle && spec.starting_deadline_seconds.is_some();
        let next_run = if may_skip { None } else { next_run(&spec.schedule, last_run.unwrap_or(created)) };
        Some(Facts::Schedule(Schedule { last_run, last_success, next_run, state }))
    }
}

impl Judged for Job {
    fn facts(&self) -> Option<Facts> {
        self.metadata.owner_references.as_ref()?.iter().find(|owner| owner.kind == "CronJob")?;
        let status = self.status.clone().unwrap_or_default();
        let condition = |kind: &str| {
            status.conditions.iter().flatten().find(|each| each.type_ == kind && each.status == "True")
        };

        let has_pods = [status.ready, status.succeeded, status.failed].iter().any(|count| *count > Some(0));
        Some(Facts::Run(if let Some(failure) = condition("Failed") {
            Run::Failed { reason: failure.reason.clone().unwrap_or_default() }
        } else if condition("Complete").is_some() {
            Run::Complete
        } else if has_pods || condition("Suspended").is_some() {
            Run::Active
        } else {
            Run::Starting
        }))
    }
}

impl Judged for Pod {
    fn facts(&self) -> Option<Facts> {
        let exits =
            pods::container_statuses(self).filter_map(|each| each.state.as_ref()?.terminated.as_ref());
        Some(Facts::RunPod(RunPod {
            has_started: pods::container_statuses(self).any(pods::has_started),
            obstacle: pods::obstacle(self).map(str::to_owned),
            exit_code: exits.map(|exit| exit.exit_code).find(|code| *code != 0),
        }))
    }
}

/// A Job of a `CronJob`, with its pods.
pub struct RunWithPods<'a> {
    pub name: &'a str,
    pub created: Timestamp,
    pub state: &'a Run,
    pub pods: Vec<&'a RunPod>,
}

impl RunWithPods<'_> {
    fn is_unfinished(&self) -> bool {
        matches!(self.state, Run::Starting | Run::Active)
    }

    fn stall(&self, now: Timestamp) -> Option<String> {
        if !self.is_unfinished() {
            return None;
        }
        if let Some(obstacle) = self.pods.iter().find_map(|pod| pod.obstacle.as_ref()) {
            return Some(format!("its run {} is stuck: {obstacle}", self.name));
        }

        let has_started = *self.state == Run::Active || self.pods.iter().any(|pod| pod.has_started);
        let is_late = now.duration_since(self.created) >= GRACE;
        (!has_started && is_late).then(|| format!("its run {} does not start", self.name))
    }

    fn failure(&self) -> Option<String> {
        let Run::Failed { reason } = self.state else { return None };
        let exit_code = self.pods.iter().find_map(|pod| pod.exit_code);
        let exit = exit_code.map_or_default(|code| format!(", with exit code {code}"));
        Some(format!("its last run {} failed: {reason}{exit}", self.name))
    }
}

/// `runs` are the newest first.
pub fn judge(schedule: &Schedule, runs: &[RunWithPods<'_>], now: Timestamp) -> Option<Verdict> {
    let completed = runs.iter().find(|run| *run.state == Run::Complete).map(|run| run.created);
    let succeeded_at = completed.max(schedule.last_success);
    let since_success = || runs.iter().filter(|run| Some(run.created) >= succeeded_at);

    let fault = since_success()
        .find_map(|run| run.stall(now))
        .or_else(|| since_success().find_map(RunWithPods::failure))
        .or_else(|| lost_run(schedule, runs, succeeded_at, now));

    match (fault, succeeded_at) {
        (Some(fault), Some(_)) => Some(Verdict::failed(Topic::Runs, fault)),
        (Some(fault), None) => {
            Some(Verdict::failed(Topic::Runs, format!("it has never succeeded, and {fault}")))
        }
        (None, Some(_)) => None,
        (None, None) => {
            let message =
                if runs.is_empty() { "its first run is not due yet" } else { "its first run has begun" };
            Some(Verdict { is_pending: true, ..Verdict::failed(Topic::Runs, message) })
        }
    }
}

/// The fault of a run that was due, but has no Job.
fn lost_run(
    schedule: &Schedule,
    runs: &[RunWithPods<'_>],
    succeeded_at: Option<Timestamp>,
    now: Timestamp,
) -> Option<String> {
    let is_late = |limit| schedule.next_run.is_some_and(|due| now.duration_since(due) >= limit);
    match schedule.state {
        ScheduleState::Blocking if is_late(MAX_BLOCKING) => {
            let run = runs.iter().rfind(|run| run.is_unfinished())?;
            Some(format!("its run {} has not ended, and blocks the next one", run.name))
        }
        ScheduleState::Replacing => Some("each run is replaced before it ends".to_owned()),
        ScheduleState::Idle { .. } if is_late(MAX_DELAY) => Some("no Job is created for its runs".to_owned()),
        ScheduleState::Idle { misses_results: false } if schedule.last_run > succeeded_at => {
            Some("the Job of its last run is gone without having succeeded".to_owned())
        }
        _ => None,
    }
}
