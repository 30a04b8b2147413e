//! `watch`: runs passes until a signal arrives, and reports their actions and alerts.

use std::path::Path;

use castrum_engine::ops::{self, Activity, Confirmation, Frontend, Notifier, Report, Watch, WatchPass};
use castrum_project::applied_inputs::StateLocation;
use castrum_project::error::Error;
use castrum_project::files::write_file;
use castrum_reconcile::cancel::Cancel;
use castrum_state::events::Listener;
use castrum_state::text::clean;
use castrum_watch::alert::{Alerts, WatchAlert};
use castrum_watch::pass::AlertLog;

use super::shared::run_on;
use crate::args::{self, Format, Global};
use crate::exit;
use crate::interrupt::{STOPPING, interruptible};
use crate::output::{note, print_line};
use crate::terminal::Terminal;
use crate::view::json::{self, Document};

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
    let mut reporter = Reporter { global, has_warned: false };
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
        reporter.report(&mut watch.alerts, &pass.unwrap_or_else(|error| failed_check(&error)));

        if let Some(context) = &context {
            let send = ops::send_alerts(context, &watch.alerts, args.interval);
            let sent = run_on(ops::runtime_for_provider(None)?, Box::pin(send));
            reporter.record_delivery(&mut watch.alerts, &sent);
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

/// Prints each action, and each alert once when it fires and once when it is resolved.
struct Reporter<'a> {
    global: &'a Global,
    /// Whether the last delivery failed.
    has_warned: bool,
}

impl Reporter<'_> {
    fn report(&self, alerts: &mut AlertLog, pass: &WatchPass) {
        let (fired, resolved) = alerts.record(pass);
        self.print_alerts(&fired, "firing");
        for action in &pass.actions {
            self.print("", action, json::WatchEvent::Action);
        }
        self.print_alerts(&resolved, "resolved");
    }

    fn record_delivery(&mut self, alerts: &mut AlertLog, sent: &Result<(), Error>) {
        match sent {
            Ok(()) => alerts.unsent.clear(),
            Err(_) if self.has_warned => {}
            Err(error) => {
                note(&format!("warning: the alerts have not reached Alertmanager: {}\n", error.summary()));
            }
        }
        self.has_warned = sent.is_err();
    }

    fn print(&self, prefix: &str, message: &str, event: json::WatchEvent<'_>) {
        let document = Document::Watch(json::WatchReport { at: castrum_provider::now(), message, event });
        match self.global.output {
            Format::Table => note(&format!("{prefix}{}\n", clean(message))),
            format => print_line(&document, format),
        }
    }

    fn print_alerts(&self, alerts: &Alerts, status: &str) {
        for (alert, message) in alerts {
            let event = json::WatchEvent::Alert { alert: alert.name(), status };
            self.print(&format!("alert {} {status}: ", alert.name()), message, event);
        }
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
