//! The state of the scheduled backups, for `status` and `watch`.

use std::time::Duration;

use castrum_config::blueprint::Blueprint;
use castrum_kube_api::backups::{BackupProblem, BackupStatus, ProblemKind, SubjectStatus};
use castrum_model::names::Timestamp;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_software::kubernetes::backups;
use castrum_state::text::utc;
use schemars::JsonSchema;
use serde::Serialize;

use super::preconditions::declares_controller;
use crate::access::deadline::within;
use crate::access::kubernetes::kubernetes;

/// The controller renews its status every five minutes.
const MAX_STATUS_AGE: Duration = Duration::from_mins(15);
const TIMEOUT: Duration = Duration::from_secs(30);

/// The state of the backups that the masters take.
#[derive(Debug, Clone, Default, Serialize, JsonSchema)]
pub struct BackupHealth {
    /// Null without a `backup` section. No backup then leaves the cluster by itself.
    pub bucket: Option<String>,
    pub subjects: Vec<SubjectStatus>,
    pub problems: Vec<BackupProblem>,
    /// Why the state is unknown. The lists are then empty.
    pub unobserved: Option<String>,
}

impl BackupHealth {
    pub(crate) async fn observe(context: &Context) -> Self {
        match within(TIMEOUT, status(context)).await {
            Ok(reported) => Self::new(declared_bucket(&context.blueprint), reported, castrum_backup::now()),
            Err(error) => Self::unknown(&context.blueprint, error.summary()),
        }
    }

    pub(crate) fn unknown(blueprint: &Blueprint, cause: String) -> Self {
        Self { bucket: declared_bucket(blueprint), unobserved: Some(cause), ..Self::default() }
    }

    fn new(declared: Option<String>, reported: Option<BackupStatus>, now: Timestamp) -> Self {
        let has_reported = reported.is_some();
        let BackupStatus { updated_at, bucket, subjects, mut problems, .. } = reported.unwrap_or_default();
        let is_stale = Duration::from_millis(now.since(updated_at)) > MAX_STATUS_AGE;

        let next_step = "see `castrum node logs MASTER backup`";
        let message = if has_reported && is_stale {
            Some(format!("the backup controller has not reported since {}; {next_step}", utc(updated_at)))
        } else if declared.is_some() && declared != bucket {
            Some(format!("the masters do not use this bucket yet; run `castrum apply`, or {next_step}"))
        } else {
            None
        };

        let bucket = declared.or(bucket);
        if let Some((subject, message)) = bucket.clone().zip(message) {
            problems.insert(0, BackupProblem { kind: ProblemKind::BackupOverdue, subject, message });
        }
        Self { bucket, subjects, problems, unobserved: None }
    }
}

fn declared_bucket(blueprint: &Blueprint) -> Option<String> {
    blueprint.backup.as_ref().map(|settings| settings.to.clone())
}

/// `None` if no controller has published a status.
async fn status(context: &Context) -> Result<Option<BackupStatus>, Error> {
    if !declares_controller(context) {
        return Ok(None);
    }
    Ok(backups::status(&kubernetes(context).await?.client).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_controller_is_a_problem_only_with_a_bucket() {
        let bucket = || Some("s3://backups".to_owned());
        let report = |bucket| Some(BackupStatus { bucket, ..BackupStatus::default() });
        let problems = |declared, reported, minutes: u64| {
            BackupHealth::new(declared, reported, Timestamp(minutes * 60_000)).problems.len()
        };

        assert_eq!(problems(bucket(), report(bucket()), 15), 0);
        assert_eq!(problems(bucket(), report(bucket()), 16), 1);
        assert_eq!(problems(bucket(), report(None), 1), 1);
        assert_eq!(problems(bucket(), None, 1), 1);
        assert_eq!(problems(None, report(None), 16), 0);
    }
}
