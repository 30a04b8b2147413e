//! `watch`: runs passes until a signal arrives, and reports their actions and alerts.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use castrum_config::document::VariableInputs;
use castrum_engine::cancel::Cancel;
use castrum_engine::ops::{
    self, Activity, Confirmation, Context, Error, Frontend, Notifier, Report, Watch, WatchAlert,
    WatchOptions, WatchPass,
};
use castrum_model::names::NodeName;
use castrum_provider::Clock as _;
use castrum_state::clock::SystemClock;
use castrum_state::events::Listener;
use castrum_state::text::clean;

use super::{load, run_on};
use crate::args::{self, Format, Global};
use crate::exit;
use crate::interrupt::{STOPPING, interruptible};
use crate::output::{note, print_lines};
use crate::terminal::{Terminal, data_loss_refusal};
use crate::view::json::{self, Document};
use crate::view::style::json_line;

const ALERT_TIMEOUT: Duration = Duration::from_secs(30);

pub fn run(args: &args::Watch, global: &Global) -> Result<u8, Error> {
    if let Some(interval) = args.backup_every {
        note(&backup_section(interval, args.keep));
        return Err(Error::usage("`watch` no longer takes backups, because the masters do")
            .hint("add the section above to the blueprint, with your bucket and credential, and run `castrum apply`")
            .hint("remove `--backup-every` and `--keep` from this command"));
    }

    let allow_data_loss = args.allow_data_loss;
    // Signals, pauses and alerts use real time, even if the passes use a simulation's virtual time.
    let runtime = ops::runtime_for_provider(None)?;
    let frontend =
        Unattended { global, allow_data_loss, cancel: runtime.block_on(async { interruptible(STOPPING) }) };

    let options = WatchOptions {
        replace_after: args.replace_after,
        allow_data_loss,
        max_unhealthy: args.max_unhealthy,
    };
    let (mut watch, cluster) = in_new_runtime(global, &global.inputs, async {
        let context = load(global)?;
        Ok((Watch::new(&context, options)?, context.blueprint.name.to_string()))
    })?;

    let mut reporter = Reporter { args, global, cluster, firing: BTreeMap::new() };
    while !frontend.cancel.is_set() {
        let pass = ops::reread_variables(&global.inputs).and_then(|inputs| {
            let pass = async { Ok(watch.pass(&Context::load(&global.file, &inputs)?, &frontend).await) };
            in_new_runtime(global, &inputs, pass)
        });
        let pass = pass.unwrap_or_else(|error| WatchPass {
            alerts: [(WatchAlert::CheckFailed, error.summary())].into(),
            ..WatchPass::default()
        });

        runtime.block_on(async {
            reporter.report(pass).await;
            let _ = tokio::time::timeout(args.interval, frontend.cancel.wait()).await;
        });
    }
    Ok(exit::SUCCESS)
}

/// The section that takes backups at least every `interval`, as far as cron can express that.
fn backup_section(interval: Duration, keep: Option<u32>) -> String {
    let minutes = interval.as_secs() / 60;
    let schedule = match minutes / 60 {
        0 => format!("*/{} * * * *", minutes.max(1)),
        hours @ 1..24 => format!("0 */{hours} * * *"),
        24..48 => "0 3 * * *".to_owned(),
        hours => format!("0 3 */{} * *", (hours / 24).min(28)),
    };
    let keep = keep.map(|count| format!("  keep: {{ last: {count} }}\n")).unwrap_or_default();
    format!(
        "backup:\n  to: s3://BUCKET\n  credentials: env:CASTRUM_BACKUP_CREDENTIALS\n  schedule: \"{schedule}\"\n{keep}\n"
    )
}

/// Whether `pass` checked the cause of `alert` and no longer found it.
fn is_resolved(alert: &WatchAlert, pass: &WatchPass) -> bool {
    let is_firing = |alert: &WatchAlert| pass.alerts.contains_key(alert);
    let is_down = |node: &NodeName| is_firing(&WatchAlert::NodeDown(node.clone()));
    let was_checked = match alert {
        WatchAlert::NodeDown(_) | WatchAlert::ApiUnavailable => pass.has_checked_nodes,
        WatchAlert::ReleaseUnhealthy(_) => pass.has_checked_api,
        WatchAlert::NodeUnhealthy(node) => pass.has_checked_api && !is_down(node),
        WatchAlert::ComponentUnhealthy(node, _) => pass.has_checked_nodes && !is_down(node),
        _ => true,
    };

    pass.is_complete && was_checked && !is_firing(alert) && !pass.problems.contains(alert)
}

/// Runs `work` on a runtime of its own, so that none of its tasks and connections outlives it.
fn in_new_runtime<T>(
    global: &Global,
    inputs: &VariableInputs,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    run_on(ops::runtime_for_blueprint(&global.file, inputs)?, work)
}

/// Reports each action, and each alert once when it fires and once when it is resolved.
struct Reporter<'a> {
    args: &'a args::Watch,
    global: &'a Global,
    cluster: String,
    firing: BTreeMap<WatchAlert, String>,
}

impl Reporter<'_> {
    async fn report(&mut self, pass: WatchPass) {
        for (alert, message) in &pass.alerts {
            if self.firing.insert(alert.clone(), message.clone()).is_none() {
                self.alert(alert, "firing", message).await;
            }
        }
        for action in &pass.actions {
            self.print("", action, json::WatchEvent::Action);
        }

        let resolved: Vec<_> = self.firing.extract_if(.., |alert, _| is_resolved(alert, &pass)).collect();
        for (alert, message) in resolved {
            self.alert(&alert, "resolved", &message).await;
        }
    }

    fn print(&self, prefix: &str, message: &str, event: json::WatchEvent<'_>) {
        let event = Document::Watch(json::WatchReport { at: SystemClock.now(), message, event }).to_value();
        match self.global.output {
            Format::Table => note(&format!("{prefix}{}\n", clean(message))),
            format => print_lines(&json_line(&event), format),
        }
    }

    async fn alert(&self, alert: &WatchAlert, status: &str, message: &str) {
        let name = alert.name();
        let event = json::WatchEvent::Alert { alert: name, status };
        self.print(&format!("alert {name} {status}: "), message, event);
        let Some(command) = &self.args.alert_command else { return };
        let mut shell = tokio::process::Command::new("sh");
        shell.args(["-c", command]).stdin(Stdio::null()).stdout(std::io::stderr()).kill_on_drop(true);
        shell.env("CASTRUM_ALERT", name).env("CASTRUM_ALERT_STATUS", status);
        // A node's text could keep the command from starting, with a NUL or by its length.
        shell.env("CASTRUM_ALERT_MESSAGE", clean(message)).env("CASTRUM_ALERT_CLUSTER", &self.cluster);
        let problem = match tokio::time::timeout(ALERT_TIMEOUT, shell.status()).await {
            Ok(Ok(status)) if status.success() => return,
            Ok(Ok(status)) => status.to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("it did not finish within {} seconds", ALERT_TIMEOUT.as_secs()),
        };
        note(&format!("warning: the alert command failed: {problem}\n"));
    }
}

/// A frontend that answers no question and shows only runs, so that a pass without work prints nothing.
struct Unattended<'a> {
    global: &'a Global,
    allow_data_loss: bool,
    cancel: Cancel,
}

impl Notifier for Unattended<'_> {
    fn note(&self, _: &str) {}

    fn listener(&self, activity: Activity<'_>) -> Option<Box<dyn Listener>> {
        match activity {
            Activity::Run { .. } => Terminal::new(self.global).listener(activity),
            Activity::Observe | Activity::Fetch => None,
        }
    }
}

impl Frontend for Unattended<'_> {
    fn report(&self, report: Report<'_>) {
        Terminal::new(self.global).report(report);
    }

    fn confirm(&self, request: Confirmation<'_>) -> Result<(), Error> {
        match request {
            Confirmation::Implied(_) => Ok(()),
            Confirmation::DataLoss(_) if self.allow_data_loss => Ok(()),
            Confirmation::DataLoss(losses) => Err(data_loss_refusal(losses)),
            _ => Err(Error::refused("this change needs confirmation").hint("run `castrum apply`")),
        }
    }

    fn cancellation(&self) -> Cancel {
        self.cancel.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_repair_is_resolved_while_another_change_waits() {
        let alerts = [(WatchAlert::Waiting, String::new())].into();
        let pass = WatchPass { alerts, is_complete: true, ..WatchPass::default() };
        assert!(is_resolved(&WatchAlert::RepairFailed, &pass));
    }
}
