//! The health of one release.

use std::fmt;

use schemars::JsonSchema;
use serde::Serialize;

use crate::software::{ReleaseInfo, ReleaseStatus, ScaledDown, WorkloadFault};

/// One reason why a release is not healthy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum ReleaseProblem {
    NotInstalled,
    Failed,
    Pending,
    RolledBack { reason: String },
    Missing { objects: Vec<String> },
    ScaledDown(ScaledDown),
    NotReady(WorkloadFault),
    Unreadable { error: String },
}

impl ReleaseProblem {
    /// Whether Kubernetes may end the problem by itself. The others need `castrum apply`.
    pub fn may_pass(&self) -> bool {
        matches!(self, Self::NotReady(_) | Self::Unreadable { .. })
    }

    /// Whether the problem fails a run, which may or may not have caused it. No run can hasten background work, and one that
    /// rolls a release back has already failed.
    pub fn fails_run(&self, may_be_its_cause: bool) -> bool {
        match self {
            Self::RolledBack { .. } => false,
            Self::NotReady(fault) if fault.is_background => false,
            Self::NotReady(fault) if fault.qualified_kind.is_some() => may_be_its_cause,
            _ => true,
        }
    }
}

impl fmt::Display for ReleaseProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotInstalled => f.write_str("it is not installed"),
            Self::Failed => f.write_str("its last operation failed"),
            Self::Pending => f.write_str("its last operation has not finished"),
            Self::RolledBack { reason } => f.write_str(reason),
            Self::Missing { objects } => write!(f, "missing objects: {}", objects.join(", ")),
            Self::ScaledDown(ScaledDown { workload, replicas, declared }) => {
                write!(f, "{workload} was scaled to {replicas}, but the release declares {declared}")
            }
            Self::NotReady(fault @ WorkloadFault { workload, state, events, .. }) => {
                write!(f, "{workload} is not ready: {state}")?;
                events.iter().try_for_each(|event| write!(f, "; {event}"))?;
                fault.describe_command().map_or(Ok(()), |command| write!(f, "; see `{command}`"))
            }
            Self::Unreadable { error } => write!(f, "some of its objects cannot be read: {error}"),
        }
    }
}

impl ReleaseInfo {
    /// Empty if the release is healthy.
    pub fn problems(&self) -> Vec<ReleaseProblem> {
        let Some(release) = &self.observed else { return vec![ReleaseProblem::NotInstalled] };
        let mut problems = match release.status {
            ReleaseStatus::Deployed => Vec::new(),
            ReleaseStatus::Failed => vec![ReleaseProblem::Failed],
            ReleaseStatus::Pending => vec![ReleaseProblem::Pending],
        };
        problems.extend(release.rolled_back.clone().map(|reason| ReleaseProblem::RolledBack { reason }));
        if !release.missing.is_empty() {
            problems.push(ReleaseProblem::Missing { objects: release.missing.clone() });
        }
        problems.extend(release.scaled_down.iter().cloned().map(ReleaseProblem::ScaledDown));
        problems.extend(release.faults.iter().cloned().map(ReleaseProblem::NotReady));
        problems.extend(release.unreadable.clone().map(|error| ReleaseProblem::Unreadable { error }));
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_pods_fail_a_run_that_has_not_touched_the_release() {
        let pods = WorkloadFault::default();
        let route =
            WorkloadFault { qualified_kind: Some("ingress.networking.k8s.io".into()), ..pods.clone() };
        let certificate = WorkloadFault { is_background: true, ..route.clone() };

        for (problem, expected) in [
            (ReleaseProblem::NotReady(pods), [true, true]),
            (ReleaseProblem::NotReady(route), [false, true]),
            (ReleaseProblem::NotReady(certificate), [false, false]),
            (ReleaseProblem::RolledBack { reason: String::new() }, [false, false]),
        ] {
            assert_eq!([problem.fails_run(false), problem.fails_run(true)], expected, "{problem:?}");
        }
    }
}
