//! Boot diagnostics: combines a provider's boot log with the node's heartbeat, and finds the stage at which the boot stopped.

use std::collections::BTreeSet;
use std::time::Duration;

use castrum_model::boot_log::{BootDiagnosis, BootLog, BootStage, StageTime};
use castrum_model::names::{NodeName, ResourcePath, SiteName, Timestamp};
use castrum_planner::desired::Desired;
use castrum_planner::event::EventKind;
use castrum_planner::observed::Observed;
use castrum_planner::plan::{FailureReason, PlanFailure, StepId};
use castrum_provider::{Console, Failure, PowerState};
use castrum_reconcile::{Engine, Outcome, Sites};
use castrum_state::text::clean;
use futures_util::future::join_all;

use super::site_preflight::is_in_cloud;
use crate::text::silent_masters_sentence;

/// How many console lines a diagnosis keeps.
const CONSOLE_LINES: usize = 15;
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Emits a diagnosis for each node of a finished run whose machine could not be created or did not boot.
pub(crate) async fn report_failed_boots(engine: &Engine, desired: &Desired, outcome: &Outcome) {
    if engine.cancel.is_set() {
        return;
    }
    let failures = outcome.plan.failures.iter().filter(|failure| is_boot_failure(failure));
    let nodes: BTreeSet<NodeName> = failures.filter_map(|failure| failure.subject.node()).collect();
    if !nodes.is_empty()
        && let Some(site) = site_of_silent_masters(&engine.sites, desired, &outcome.observed)
    {
        engine.events.emit(EventKind::Notice { text: silent_masters_sentence(&site) });
    }

    let events = nodes.into_iter().map(async |node| {
        let machine = &desired.nodes.get(&node)?.machine;
        match diagnose(&engine.sites, &outcome.observed, &node, machine).await {
            Ok(boot) => Some(EventKind::BootFailed { node, boot: boot? }),
            Err(failure) => {
                let text = format!("failed to read the console of {node}: {}", failure.message);
                outcome.observed.machine(machine).map(|_| EventKind::Notice { text })
            }
        }
    });
    for event in join_all(events).await.into_iter().flatten() {
        engine.events.emit(event);
    }
}

/// `None` unless masters run in a cloud, but none of them answers.
pub(crate) fn site_of_silent_masters(
    sites: &Sites,
    desired: &Desired,
    observed: &Observed,
) -> Option<SiteName> {
    if desired.masters().any(|(name, _)| observed.heartbeat(name).is_some()) {
        return None;
    }
    let (_, master) = desired.masters().find(|(_, master)| {
        observed.machine(&master.machine).is_some_and(|machine| machine.power == PowerState::On)
            && is_in_cloud(sites, &master.machine)
    })?;
    Some(master.machine.site.clone())
}

fn is_boot_failure(failure: &PlanFailure) -> bool {
    matches!(
        failure.reason,
        FailureReason::BootTimeout { .. }
            | FailureReason::StepFailed { step: StepId::Ensure { .. } | StepId::Enroll { .. }, .. }
    )
}

pub(crate) async fn diagnose(
    sites: &Sites,
    observed: &Observed,
    node: &NodeName,
    machine: &ResourcePath,
) -> Result<Option<BootDiagnosis>, Failure> {
    let Some(console) = sites.provider_for(machine).and_then(|provider| provider.console()) else {
        return Ok(None);
    };
    let log = read_log(console, machine).await?;
    // A heartbeat from before the first stage belongs to an earlier boot.
    let began = log.stages.iter().find_map(|stage| stage.at).unwrap_or_default();
    let heartbeat = observed.heartbeat(node).filter(|heartbeat| heartbeat.at >= began);
    let agent_at = heartbeat.map(|heartbeat| heartbeat.to_local_time(heartbeat.status.started_at));
    Ok((log != BootLog::default()).then(|| diagnosis(log, agent_at)))
}

/// Reads a boot log. The machine controls its console, so the lines are sanitized.
pub(crate) async fn read_log(console: &dyn Console, machine: &ResourcePath) -> Result<BootLog, Failure> {
    let log = tokio::time::timeout(READ_TIMEOUT, console.read(machine)).await.map_err(|_| {
        let message = format!("the provider did not respond within {} seconds", READ_TIMEOUT.as_secs());
        Failure::transient(message)
    })??;
    Ok(BootLog { console: log.console.iter().map(|line| clean(line)).collect(), ..log })
}

pub(crate) fn diagnosis(log: BootLog, agent_at: Option<Timestamp>) -> BootDiagnosis {
    let BootLog { mut stages, mut console } = log;
    stages.push(StageTime { stage: BootStage::Agent, at: agent_at });
    // The boot stopped after the last stage that it reached. It may skip earlier stages, such as TFTP if iPXE is built in.
    let stopped_at =
        stages.iter().rev().take_while(|stage| stage.at.is_none()).last().map(|stage| stage.stage);
    console.retain(|line| !line.is_empty());
    console.drain(..console.len().saturating_sub(CONSOLE_LINES));
    BootDiagnosis { stages, stopped_at, hint: stopped_at.map(|stage| hint(stage).to_owned()), console }
}

/// The usual causes if a machine does not reach `stage`.
fn hint(stage: BootStage) -> &'static str {
    match stage {
        BootStage::Power => {
            "the machine was not powered on; read the provider's error, and for a physical host check the \
             address and the credentials of its BMC"
        }
        BootStage::Dhcp => {
            "no DHCP request arrived; check `bootMac`, the cable and the VLAN of that port, and that network \
             boot (PXE) is enabled in the firmware"
        }
        BootStage::Tftp => {
            "the firmware did not download iPXE; check that it gets an address (`dhcp: proxy` needs another \
             DHCP server), that no other server offers a boot file, and that UDP ports 69 and 4011 are open"
        }
        BootStage::Http => {
            "no HTTP request arrived; check that the host, or its BMC for virtual media, can reach this \
             machine on `httpPort`, and that Secure Boot is off"
        }
        BootStage::Kernel => {
            "the imager's kernel was not downloaded; check that the host booted from the network or the \
             virtual CD, and that Secure Boot is off"
        }
        BootStage::Imager => {
            "the imager did not report; its kernel may lack a driver for the network card, or the host's \
             `network` settings may be wrong"
        }
        BootStage::ImageWritten => {
            "the image was not written; read the provider's error, and check `rootDisk`, the size of the \
             disk, and whether it holds data (`overwriteDisk`)"
        }
        BootStage::CloudInit => {
            "the installed system did not start; check that the machine boots from its root disk, that the \
             image suits its firmware (BIOS or UEFI) and includes cloud-init, and that its network settings are right"
        }
        BootStage::Agent => {
            "the node agent has not reported; check that this machine reaches the masters, that the node \
             reaches them too, and `cloud-init status --long` on the node; raise `timeouts.boot` for a slow machine"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_stops_at_the_stage_after_the_last_one_reached() {
        let stopped_at = |times: [Option<u64>; 3], agent: Option<u64>| {
            let stages = [BootStage::Power, BootStage::Tftp, BootStage::Http].into_iter().zip(times);
            let stages = stages.map(|(stage, at)| StageTime { stage, at: at.map(Timestamp) }).collect();
            diagnosis(BootLog { stages, console: Vec::new() }, agent.map(Timestamp)).stopped_at
        };
        assert_eq!(stopped_at([None, None, None], None), Some(BootStage::Power));
        assert_eq!(stopped_at([Some(1), None, None], None), Some(BootStage::Tftp));
        assert_eq!(stopped_at([Some(1), None, Some(2)], None), Some(BootStage::Agent));
        assert_eq!(stopped_at([Some(1), None, None], Some(3)), None);
    }

    struct HostileConsole;

    #[async_trait::async_trait]
    impl Console for HostileConsole {
        async fn read(&self, _: &ResourcePath) -> Result<BootLog, Failure> {
            let console = (0..100).map(|line| format!("\u{1b}[2J\u{202e}line {line}\r")).collect();
            Ok(BootLog { stages: Vec::new(), console })
        }
    }

    #[tokio::test]
    async fn only_the_last_console_lines_are_kept_without_control_characters() {
        let log = read_log(&HostileConsole, &"here/machine/agents-1".parse().unwrap()).await.unwrap();
        let console = diagnosis(log, None).console;
        assert_eq!(console.len(), CONSOLE_LINES);
        assert_eq!(console.last().unwrap(), "\u{fffd}[2J\u{fffd}line 99");
    }
}
