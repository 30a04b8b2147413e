//! Runs a component's [`AvailabilityScripts`], which cordon, drain and remove nodes.

use std::process::Stdio;
use std::time::Duration;

use castrum_model::availability::{
    Availability, AvailabilityScripts, DecommissionProgress, DecommissionStep, RemainingWorkloads,
};
use castrum_model::names::NodeName;
use tokio::process::Command;
use tokio::time::timeout;

use super::script::{ScriptError, failure};
use crate::sync::{KillOnDrop, process_group};

/// The timeout of one script. The timeouts of the requests that run scripts must be longer.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(45);
const MAX_BLOCKER_CHARS: usize = 300;

/// Why a node's availability could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum AvailabilityError {
    #[error(transparent)]
    Script(#[from] ScriptError),
    #[error("the script `availability.set` printed the unknown line `{0}`")]
    UnknownLine(String),
    #[error("the script `availability.set` did not print `workloads COUNT`")]
    NoCount,
    #[error("the node `{0}` is not registered")]
    Absent(NodeName),
}

/// The output of the `set` script for a registered node.
struct NodeReport {
    remaining: RemainingWorkloads,
    is_down: bool,
}

/// Sets the availability of `node`. Returns the workloads that a drain still has to wait for.
pub(crate) async fn set_availability(
    scripts: &AvailabilityScripts,
    node: &NodeName,
    availability: Availability,
) -> Result<RemainingWorkloads, AvailabilityError> {
    let report = set(scripts, node, availability).await?;
    report.map(|report| report.remaining).ok_or_else(|| AvailabilityError::Absent(node.clone()))
}

/// Performs one step of decommissioning `node`. A drain removes the node once it has no workloads, or is down.
pub(crate) async fn decommission(
    scripts: &AvailabilityScripts,
    node: &NodeName,
    step: DecommissionStep,
) -> Result<DecommissionProgress, AvailabilityError> {
    let availability = match step {
        DecommissionStep::Cancel => Some(Availability::Active),
        DecommissionStep::Cordon => Some(Availability::Cordoned),
        DecommissionStep::Drain => Some(Availability::Drained),
        DecommissionStep::Force => None,
    };
    if let Some(availability) = availability {
        let Some(NodeReport { remaining, is_down }) = set(scripts, node, availability).await? else {
            return Ok(DecommissionProgress::default());
        };
        if step != DecommissionStep::Drain || (remaining.count > 0 && !is_down) {
            return Ok(DecommissionProgress {
                members: 1,
                workload: remaining.count,
                blocker: remaining.blocker,
            });
        }
    }

    run_availability_script(&scripts.remove, &[node.as_str()]).await?;
    Ok(DecommissionProgress::default())
}

/// Runs the `set` script. Returns `None` if the node is not registered.
async fn set(
    scripts: &AvailabilityScripts,
    node: &NodeName,
    availability: Availability,
) -> Result<Option<NodeReport>, AvailabilityError> {
    let output = run_availability_script(&scripts.set, &[node.as_str(), &availability.to_string()]).await?;
    let mut count = None;
    let mut blocker = None;
    let mut is_down = false;
    for line in output.lines() {
        match line.split_once(' ').unwrap_or((line, "")) {
            ("absent", "") => return Ok(None),
            ("down", "") => is_down = true,
            ("workloads", number) => count = number.parse().ok(),
            ("blocker", text) => blocker = Some(text.chars().take(MAX_BLOCKER_CHARS).collect()),
            _ => return Err(AvailabilityError::UnknownLine(line.to_owned())),
        }
    }
    if availability == Availability::Drained && count.is_none() {
        return Err(AvailabilityError::NoCount);
    }
    Ok(Some(NodeReport { remaining: RemainingWorkloads { count: count.unwrap_or(0), blocker }, is_down }))
}

/// Runs a script and returns its trimmed output. Dropping the future kills the script, so that an abandoned
/// request cannot undo a later one.
async fn run_availability_script(script: &str, args: &[&str]) -> Result<String, ScriptError> {
    let mut command = Command::new("sh");
    command.args(["-euc", script, "availability"]).args(args).process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().map_err(ScriptError::Run)?;
    let mut group = KillOnDrop(process_group(&child));
    let output = timeout(SCRIPT_TIMEOUT, child.wait_with_output()).await;
    let output =
        output.map_err(|_| ScriptError::TimedOut(SCRIPT_TIMEOUT.as_secs()))?.map_err(ScriptError::Run)?;
    group.0.take();
    if !output.status.success() {
        return Err(failure(&output.stderr, output.status));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> NodeName {
        "agents-1".parse().expect("a name")
    }

    /// Performs `step` with a `set` script that prints `output`. Returns the progress and the scripts' calls.
    async fn decommission_with(output: &str, step: DecommissionStep) -> (DecommissionProgress, String) {
        let log = tempfile::NamedTempFile::new().expect("a file");
        let path = log.path().display();
        let scripts = AvailabilityScripts {
            set: format!("echo set $1 $2 >>{path}; printf '{output}'"),
            remove: format!("echo remove $1 >>{path}"),
            ..AvailabilityScripts::default()
        };
        let progress = decommission(&scripts, &node(), step).await.expect("the scripts succeed");
        (progress, std::fs::read_to_string(log.path()).expect("readable"))
    }

    #[tokio::test]
    async fn node_is_removed_only_if_it_is_empty_down_or_forced() {
        use DecommissionStep::{Cancel, Cordon, Drain, Force};
        let removed = "set agents-1 drained\nremove agents-1\n";
        for (step, output, members, calls) in [
            (Cordon, "", 1, "set agents-1 cordoned\n"),
            (Cancel, "", 1, "set agents-1 active\n"),
            (Drain, "workloads 2", 1, "set agents-1 drained\n"),
            (Drain, "absent", 0, "set agents-1 drained\n"),
            (Drain, "workloads 0", 0, removed),
            (Drain, "down\nworkloads 2", 0, removed),
            (Force, "workloads 2", 0, "remove agents-1\n"),
        ] {
            let (progress, log) = decommission_with(output, step).await;
            assert_eq!((progress.members, log.as_str()), (members, calls), "{step:?} {output}");
        }
        let (progress, _) = decommission_with("workloads 2\nblocker a budget", Drain).await;
        assert_eq!((progress.workload, progress.blocker.as_deref()), (2, Some("a budget")));
    }

    #[tokio::test]
    async fn drain_without_a_count_is_an_error() {
        for (set, message) in [
            ("true", "did not print"),
            ("echo workloads many", "did not print"),
            ("echo drained", "unknown line `drained`"),
            ("echo absent", "`agents-1` is not registered"),
            ("echo workloads 0; echo no route >&2; false", "no route"),
        ] {
            let scripts = AvailabilityScripts { set: set.to_owned(), ..AvailabilityScripts::default() };
            let error = set_availability(&scripts, &node(), Availability::Drained).await.expect_err(set);
            assert!(error.to_string().contains(message), "{error}");
        }
    }
}
