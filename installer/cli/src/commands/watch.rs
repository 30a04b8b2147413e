//! `watch`: runs passes until a signal arrives, and reports their actions and alerts.

use std::collections::BTreeMap;
use std::path::Path;

use castrum_engine::ops::{self, Activity, Confirmation, Frontend, Notifier, Report, Watch, WatchPass};
use castrum_model::names::NodeName;
use castrum_project::applied_inputs::StateLocation;
use castrum_project::error::Error;
use castrum_project::files::write_file;
use castrum_provider::Clock as _;
use castrum_reconcile::cancel::Cancel;
use castrum_state::clock::SystemClock;
use castrum_state::events::Listener;
use castrum_state::text::clean;
use castrum_watch::alert::WatchAlert;

use super::shared::run_on;
use crate::args::{self, Format, Global};
use crate::exit;
use crate::interrupt::{STOPPING, interruptible};
use crate::output::{note, print_lines};
use crate::terminal::Terminal;
use crate::view::json::{self, Document};
use crate::view::style::json_line;

pub fn run(args: &args::Watch, global: &Global) -> Result<u8, Error> {
    let location = match &args.state {
        Some(url) => StateLocation::in_bucket(url, args.endpoint.clone(), args.region.clone(), &global.file)?,
        None => StateLocation::of_blueprint(&global.file, &global.inputs)?,
    };
    let location = location.on_master(args.on_master.clone());
    location.record()?;

    // Signals, pauses and alerts use real time, even if the passes use a simulation's virtual time.
    let runtime = ops::runtime_for_provider(None)?;
    let frontend = Unattended { global, cancel: runtime.block_on(async { interruptible(STOPPING) }) };
    let mut watch = Watch::default();
    let mut reporter =
        Reporter { global, firing: BTreeMap::new(), unsent: BTreeMap::new(), has_warned: false };
    let mut context = None;

    while !frontend.cancel.is_set() {
        // Each pass has a runtime of its own, so that none of its tasks and connections outlives it. If the inputs cannot be
        // loaded, the earlier ones still lead to Alertmanager.
        let pass = location.load().and_then(|loaded| {
            let context = context.insert(loaded);
            report_readiness(args, "ok");
            Ok(run_on(ops::runtime_for_loaded(&context.blueprint)?, watch.pass(context, &frontend)))
        });
        if let (Err(error), None) = (&pass, &context) {
            report_readiness(args, &error.summary());
        }
        reporter.report(&pass.unwrap_or_else(|error| failed_check(&error)));

        if let Some(context) = &context {
            let send = ops::send_alerts(context, &reporter.firing, &reporter.unsent, args.interval);
            let sent = run_on(ops::runtime_for_provider(None)?, Box::pin(send));
            reporter.record_delivery(&sent);
        }

        let pause = async {
            match &context {
                Some(context) => watch.await_unschedulable_pod(context).await,
                None => std::future::pending().await,
            }
        };
        runtime.block_on(async {
            tokio::select! {
                _ = tokio::time::timeout(args.interval, pause) => {}
                () = frontend.cancel.wait() => {}
            }
        });
    }
    Ok(exit::SUCCESS)
}

/// On a master, writes the file that the component's health check reads. That check reports a missing file.
fn report_readiness(args: &args::Watch, status: &str) {
    if let Some(directory) = std::env::var_os("RUNTIME_DIRECTORY").filter(|_| args.on_master.is_some()) {
        let _ = write_file(&Path::new(&directory).join("status"), status.as_bytes(), 0o600);
    }
}

fn failed_check(error: &Error) -> WatchPass {
    let hint = error.hints.first().map_or_default(|hint| format!("; {hint}"));
    WatchPass { alerts: [(WatchAlert::CheckFailed, error.summary() + &hint)].into(), ..WatchPass::default() }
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

/// Prints each action, and each alert once when it fires and once when it is resolved.
struct Reporter<'a> {
    global: &'a Global,
    firing: BTreeMap<WatchAlert, String>,
    /// The resolved alerts that Alertmanager may still have.
    unsent: BTreeMap<WatchAlert, String>,
    /// Whether the last delivery failed.
    has_warned: bool,
}

impl Reporter<'_> {
    fn report(&mut self, pass: &WatchPass) {
        for (alert, message) in &pass.alerts {
            self.unsent.remove(alert);
            // Kubernetes needs longer than a heartbeat to notice a dead node, so the first diagnosis of one is not the last.
            let is_diagnosis = matches!(alert, WatchAlert::NodeDown(_));
            let earlier = self.firing.insert(alert.clone(), message.clone());
            if earlier.is_none_or(|earlier| is_diagnosis && earlier != *message) {
                self.alert(alert, "firing", message);
            }
        }
        for action in &pass.actions {
            self.print("", action, json::WatchEvent::Action);
        }

        let resolved: Vec<_> = self.firing.extract_if(.., |alert, _| is_resolved(alert, pass)).collect();
        for (alert, message) in resolved {
            self.alert(&alert, "resolved", &message);
            self.unsent.insert(alert, message);
        }
    }

    fn record_delivery(&mut self, sent: &Result<(), Error>) {
        match sent {
            Ok(()) => self.unsent.clear(),
            Err(_) if self.has_warned => {}
            Err(error) => {
                note(&format!("warning: the alerts have not reached Alertmanager: {}\n", error.summary()));
            }
        }
        self.has_warned = sent.is_err();
    }

    fn print(&self, prefix: &str, message: &str, event: json::WatchEvent<'_>) {
        let event = Document::Watch(json::WatchReport { at: SystemClock.now(), message, event }).to_value();
        match self.global.output {
            Format::Table => note(&format!("{prefix}{}\n", clean(message))),
            format => print_lines(&json_line(&event), format),
        }
    }

    fn alert(&self, alert: &WatchAlert, status: &str, message: &str) {
        let name = alert.name();
        self.print(
            &format!("alert {name} {status}: "),
            message,
            json::WatchEvent::Alert { alert: name, status },
        );
    }
}

/// A frontend that answers no question and shows only runs, so that a pass without work prints nothing.
struct Unattended<'a> {
    global: &'a Global,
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
            // A pass asks only about the losses that the blueprint's `watch.restoreVolumes` permits.
            Confirmation::Implied(_) | Confirmation::DataLoss(_) => Ok(()),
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
