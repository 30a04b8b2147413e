//! Starts this node's updates when they are due, reports its need for a reboot, and reboots it in its turn.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use castrum_kube_api::reboots::{Health, REPORT_ANNOTATION, RebootState, Report, Stage};
use castrum_kube_runtime::api::{self, MergePatch};
use castrum_kube_runtime::controller::RESYNC;
use castrum_kube_runtime::files::{read, replace_file, unless_missing};
use castrum_kube_runtime::status::describe;
use castrum_model::maintenance::{MaintenanceWindow, REBOOT_TURN_FILE};
use castrum_model::names::{NodeName, Timestamp};
use castrum_model::os::OS_UPDATE_SECONDS;
use castrum_model::status::{ComponentStatus, NodeStatus, Phase};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client};
use serde::Deserialize;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::packages::is_active;
use super::schedule::{History, Outcome, Schedule};
use super::{ChangeLog, REQUEST_TIMEOUT, TURN_INTERVAL, now, read_state};

const STATUS_FILE: &str = "/run/castrum/status.json";
const METRICS_FILE: &str = "/run/castrum/metrics/os-updates.prom";
const INSTALL_UNIT: &str = "castrum-os-updates-install.service";
/// How many milliseconds a node's components must stay as they are, before the node counts as healthy.
const SETTLE_MS: u64 = 30_000;
/// For how many milliseconds the permission to reboot is valid. Another node may fail after that.
const PERMISSION_MS: u64 = 2 * 60_000;
/// An unchanged report is sent again this often, because a Node that registers again has none.
const REPORT_INTERVAL: Duration = Duration::from_mins(5);

#[derive(clap::Args)]
pub struct Args {
    /// The name of this node's Node
    #[arg(long)]
    node: String,
    /// A JSON object with the `window`, `installs` and `interval_minutes`
    #[arg(long)]
    config: PathBuf,
    /// The file with the environment variables of the package manager
    #[arg(long)]
    environment: String,
    /// The shell script that reboots the node
    #[arg(long)]
    reboot: PathBuf,
}

#[derive(Deserialize)]
struct Config {
    window: Option<MaintenanceWindow>,
    installs: bool,
    interval_minutes: u32,
}

fn health(status: &NodeStatus, now: Timestamp) -> Health {
    let components = || status.components.values();
    let is_starting = |component: &ComponentStatus| {
        !matches!(component.phase, Phase::Healthy | Phase::Failing) && component.failure_onset.is_none()
    };
    let is_draining = status.availability.as_ref().is_some_and(|availability| !availability.reached);

    if status.components.is_empty() || components().any(is_starting) || is_draining {
        Health::Changing
    } else if status.problem.is_some() || components().any(|component| component.phase != Phase::Healthy) {
        Health::Unhealthy
    } else if components().any(|component| now.0.abs_diff(component.since.0) < SETTLE_MS) {
        Health::Settling
    } else {
        Health::Healthy
    }
}

/// The stage of the turn of this boot of `node`. It expires by itself, in case the coordinator has stopped.
fn own_stage(state: &RebootState, node: &NodeName, boot_id: &str, now: Timestamp) -> Option<Stage> {
    let turn = state.turn.as_ref().filter(|turn| turn.node == *node && turn.boot_id == boot_id)?;
    let end = match turn.stage {
        Stage::Draining { until } => until,
        Stage::Rebooting { since } => since.plus(PERMISSION_MS),
    };
    (now < end).then_some(turn.stage)
}

/// Whether a reboot needs a person, because there is no window, or a whole one has passed.
fn is_overdue(window: Option<&MaintenanceWindow>, pending_since: Timestamp, now: Timestamp) -> bool {
    window.is_none_or(|window| !window.is_open(now) && window.last_opening(now) >= Some(pending_since))
}

struct Maintainer {
    args: Args,
    client: Client,
    started_at: Timestamp,
    pending_since: Option<Timestamp>,
    has_turn: bool,
    reported: Option<(Report, Instant)>,
}

impl Maintainer {
    async fn pass(&mut self) -> Result<()> {
        let config: Config = serde_json::from_slice(&read(&self.args.config)?)?;
        let status: NodeStatus = serde_json::from_slice(&read(Path::new(STATUS_FILE))?)?;
        let now = now();
        let health = health(&status, now);
        self.pending_since = status.reboot_required.then(|| self.pending_since.unwrap_or(now));

        let seed = format!("{} {}", status.cluster, status.node);
        let schedule = Schedule::new(&seed, config.interval_minutes, self.started_at);
        let history = read_history(schedule)?;
        let is_installing = history.outcome == Some(Outcome::Unfinished) && is_active(INSTALL_UNIT);
        let is_due = config.installs && !is_installing && schedule.is_due(&history, now);
        self.export_metrics(&config, &history, now)?;

        // Updates do not depend on the API.
        let needs_state = is_due || status.reboot_required;
        let state = if needs_state { read_state(&self.client).await.ok() } else { None };
        let state = state.map_or_default(|(state, _)| state);
        let stage = own_stage(&state, &status.node, &status.boot_id, now);
        self.announce_turn(stage.is_some())?;

        let is_rolling_out = health.is_transient() || state.is_rolling_out;
        let is_postponed = self.has_turn || (is_rolling_out && schedule.may_postpone(&history, now));
        if is_due && !is_postponed {
            self.start_update(history, now).await?;
        } else if matches!(stage, Some(Stage::Rebooting { .. })) && !is_installing {
            return self.reboot().await;
        }

        let is_updating = is_installing || (is_due && !is_postponed);
        let pending_since = if is_updating { None } else { self.pending_since };
        self.report(Report {
            boot_id: status.boot_id,
            health,
            pending_since,
            has_announced_turn: status.has_reboot_turn,
        })
        .await
    }

    fn export_metrics(&self, config: &Config, history: &History, now: Timestamp) -> Result<()> {
        // An attempt that is still running counts too, so that the alert lasts through the retries.
        let is_failing =
            config.installs && matches!(history.outcome, Some(Outcome::Unfinished | Outcome::Failed));
        let is_overdue =
            self.pending_since.is_some_and(|since| is_overdue(config.window.as_ref(), since, now));
        let text = format!(
            "castrum_os_update_failing {}\ncastrum_reboot_overdue {}\n",
            u8::from(is_failing),
            u8::from(is_overdue)
        );
        replace_file(Path::new(METRICS_FILE), &text)
    }

    /// The node agent reports the turn to the CLI while the file is fresh.
    fn announce_turn(&mut self, has_turn: bool) -> Result<()> {
        self.has_turn = has_turn;
        let written = if has_turn {
            fs::write(REBOOT_TURN_FILE, "\n")
        } else {
            unless_missing(fs::remove_file(REBOOT_TURN_FILE)).map(drop)
        };
        written.with_context(|| format!("failed to update {REBOOT_TURN_FILE}"))
    }

    /// In a unit of its own, the package manager outlasts a restart of this one. Its stop signal is harmless, so a shutdown waits.
    async fn start_update(&self, history: History, now: Timestamp) -> Result<()> {
        tracing::info!("installing security updates; `journalctl --unit={INSTALL_UNIT}` has the output");
        History { attempted_at: now, outcome: Some(Outcome::Unfinished), ..history }.write()?;

        let mut command = Command::new("systemd-run");
        command.args(["--quiet", "--collect", "--unit", INSTALL_UNIT]);
        command.args(["--property=KillSignal=SIGCONT", "--property=TimeoutStopSec=15min"]);
        command.arg(format!("--property=RuntimeMaxSec={OS_UPDATE_SECONDS}"));
        command.arg(format!("--property=EnvironmentFile={}", self.args.environment));
        command.arg(std::env::current_exe()?).arg("install-os-updates");

        let status = command.status().await.context("failed to run systemd-run")?;
        ensure!(status.success(), "failed to start {INSTALL_UNIT}");
        Ok(())
    }

    async fn reboot(&self) -> Result<()> {
        tracing::info!("rebooting for the installed updates");
        let status = Command::new("sh").arg("-eu").arg(&self.args.reboot).status().await;
        ensure!(status.context("failed to run sh")?.success(), "failed to reboot");

        // The API may stop before the node agent, which must announce the turn to the end.
        sleep(Duration::from_millis(PERMISSION_MS)).await;
        Ok(())
    }

    async fn report(&mut self, report: Report) -> Result<()> {
        let is_current = |(last, at): &(Report, Instant)| *last == report && at.elapsed() < REPORT_INTERVAL;
        if self.reported.as_ref().is_some_and(is_current) {
            return Ok(());
        }

        let nodes = Api::<Node>::all(self.client.clone());
        let patch = MergePatch::annotation(REPORT_ANNOTATION, Some(&serde_json::to_string(&report)?));
        self.reported = None;
        let sent = timeout(REQUEST_TIMEOUT, patch.send(&nodes, &self.args.node)).await?;
        sent.context("failed to report to the masters")?;
        self.reported = Some((report, Instant::now()));
        Ok(())
    }
}

fn read_history(schedule: Schedule) -> Result<History> {
    if let Some(history) = History::read()? {
        return Ok(history);
    }
    let first = schedule.first_history();
    first.write()?;
    Ok(first)
}

pub async fn run(args: Args) -> Result<()> {
    let client = api::client().await?;
    let mut maintainer =
        Maintainer { args, client, started_at: now(), pending_since: None, has_turn: false, reported: None };

    let mut log = ChangeLog::default();
    loop {
        log.write(maintainer.pass().await.as_ref().err().map(describe));
        sleep(if maintainer.has_turn { TURN_INTERVAL } else { RESYNC }).await;
    }
}

#[cfg(test)]
mod tests {
    use castrum_kube_api::reboots::Turn;
    use castrum_kube_runtime::api::from_yaml;
    use castrum_model::names::{ClusterId, Digest};

    use super::*;

    const HOUR: u64 = 3_600_000;

    fn name() -> NodeName {
        "agents-1".parse().unwrap()
    }

    #[test]
    fn node_is_healthy_once_its_components_have_stayed_so() {
        let cluster = ClusterId::from_bytes([1; 6]);
        let mut status = NodeStatus::initial(cluster, name(), String::new(), String::new(), Timestamp(0));
        for (fields, expected) in [
            ("phase: healthy, since: 0", Health::Healthy),
            ("phase: healthy, since: 1", Health::Settling),
            ("phase: starting, since: 0", Health::Changing),
            ("phase: starting, since: 0, failure_onset: after-change", Health::Unhealthy),
            ("phase: failing, since: 0", Health::Unhealthy),
        ] {
            let applied = Digest::of(b"");
            let component =
                from_yaml(&format!("{{applied: '{applied}', checks: {{}}, restarts: 0, {fields}}}"));
            status.components.insert("kubelet".parse().unwrap(), component);
            assert_eq!(health(&status, Timestamp(SETTLE_MS)), expected, "{fields}");
        }
    }

    #[test]
    fn permission_is_for_one_boot_of_one_node_and_expires() {
        let stage = Stage::Rebooting { since: Timestamp(0) };
        let turn = Turn { node: name(), boot_id: "first".to_owned(), drains: true, stage };
        let state = RebootState { turn: Some(turn), ..RebootState::default() };

        assert_eq!(own_stage(&state, &name(), "first", Timestamp(1)), Some(stage));
        assert_eq!(own_stage(&state, &name(), "second", Timestamp(1)), None);
        assert_eq!(own_stage(&state, &"agents-2".parse().unwrap(), "first", Timestamp(1)), None);
        assert_eq!(own_stage(&state, &name(), "first", Timestamp(PERMISSION_MS)), None);
    }

    #[test]
    fn reboot_is_overdue_without_a_window_or_after_a_whole_one() {
        let window = MaintenanceWindow { schedule: "0 3 * * *".to_owned(), duration_seconds: 3600 };
        let since = Timestamp(12 * HOUR);

        assert!(is_overdue(None, since, since));
        let overdue = [13, 27, 28].map(|hour| is_overdue(Some(&window), since, Timestamp(hour * HOUR)));
        assert_eq!(overdue, [false, false, true]);
    }

    #[test]
    fn stack_renders_daily_updates() {
        let config: Config =
            serde_json::from_str(&crate::rendered::live_file("os-updates", "config.json")).unwrap();
        assert!(config.installs && config.window.is_some());
        assert_eq!(config.interval_minutes, 24 * 60);
    }
}
