//! The [`Frontend`] of the command line: prints what operations report, and prompts for approval.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::sync::Arc;

use castrum_engine::cancel::Cancel;
use castrum_engine::clock::SystemClock;
use castrum_engine::events::Listener;
use castrum_engine::ops::{Activity, Confirmation, Error, ErrorClass, Frontend, Report};
use castrum_model::names::ResourcePath;
use castrum_provider::Clock;

use crate::args::{Format, Global};
use crate::interrupt::{STOPPING, interruptible};
use crate::output::{self, note, note_opts, opts, print, print_json};
use crate::view::approval::{blocked_removals_text, inventory_text, reseal_text, rotation_text};
use crate::view::changes::{Changes, beside_text};
use crate::view::plan::plan_text;
use crate::view::progress::HumanScreen;
use crate::view::provider::checked_line;
use crate::view::recover::{findings_json, findings_text};
use crate::view::restore::restore_text;
use crate::view::style;

/// The user's terminal, with the flags of the current command.
#[derive(Clone, Copy)]
pub struct Terminal<'a> {
    /// The output flags.
    pub global: &'a Global,
    /// Approve changes without prompting.
    pub yes: bool,
    /// Trust unknown SSH host keys without prompting.
    pub accept_host_keys: bool,
    /// The response to the first Ctrl-C.
    pub stopping: &'static str,
}

impl<'a> Terminal<'a> {
    /// A terminal that prompts for every approval.
    pub fn new(global: &'a Global) -> Self {
        Self { global, yes: false, accept_host_keys: false, stopping: STOPPING }
    }

    /// A terminal that skips the approval prompts if `yes` is set.
    pub fn approving(global: &'a Global, yes: bool) -> Self {
        Self { yes, ..Self::new(global) }
    }

    fn is_table(&self) -> bool {
        self.global.output == Format::Table
    }

    /// Prompts for `yes`, unless `--yes` was given.
    fn ask_yes(&self, question: &str) -> Result<(), Error> {
        self.ask(&format!("{question} Only `yes` is taken for a yes: "), "yes")
    }

    /// Prompts for `expected`, unless `--yes` was given. Fails at once if there is no terminal to prompt on.
    fn ask(&self, prompt: &str, expected: &str) -> Result<(), Error> {
        if self.yes {
            return Ok(());
        }
        if !std::io::stdin().is_terminal() {
            return Err(Error::new(ErrorClass::Usage, "there is no terminal to ask on")
                .hint("give `--yes` to go on without asking"));
        }
        note(prompt);
        let mut answer = String::new();
        if std::io::stdin().read_line(&mut answer).is_ok() && answer.trim() == expected {
            Ok(())
        } else {
            Err(Error::new(ErrorClass::Other, "nothing was changed"))
        }
    }
}

impl Frontend for Terminal<'_> {
    fn note(&self, text: &str) {
        note(text);
    }

    fn report(&self, report: Report<'_>) {
        let global = self.global;
        match report {
            // A user who is prompted must see the change, whatever the output format.
            Report::Plan { plan, for_approval } if self.is_table() || (for_approval && !self.yes) => {
                let changes = Changes { components: &plan.changes, machines: &plan.machines };
                note(&plan_text(
                    &plan.forecast,
                    changes,
                    &plan.proof,
                    &plan.observed,
                    &note_opts(global, plan.now),
                ));
                note(&blocked_removals_text(&plan.blocked_removals));
            }
            Report::Inventory { observed, lock } if self.is_table() || !self.yes => {
                note(&inventory_text(observed, lock))
            }
            Report::Recovery { findings, has_keyring, is_final, now } => match global.output {
                Format::Table => print(&findings_text(findings, &opts(global, now))),
                format if is_final => print_json(&findings_json(findings, has_keyring), format),
                // The events of a run follow, one per line.
                _ => print(&style::json_line(&findings_json(findings, has_keyring))),
            },
            Report::ProviderCheck(outcome) if self.is_table() => {
                print(&checked_line(outcome, &opts(global, SystemClock.now())))
            }
            Report::Plan { .. } | Report::Inventory { .. } | Report::ProviderCheck(_) => {}
        }
    }

    fn confirm(&self, request: Confirmation<'_>) -> Result<(), Error> {
        let opts = note_opts(self.global, SystemClock.now());
        match request {
            Confirmation::Apply => self.ask_yes("Carry this out?"),
            Confirmation::Destroy(name) => self.ask(
                &format!("This removes the cluster `{name}` with all its data. Type its name to go on: "),
                name.as_str(),
            ),
            Confirmation::Drain(node) => self.ask_yes(&format!("What runs on {node} is stopped there.")),
            Confirmation::Forget(name) => {
                self.ask_yes(&format!("What is left of the cluster in `{name}` is not looked for any more."))
            }
            Confirmation::RotateKeys { nodes, unreachable, changes } => {
                note(&rotation_text(nodes, unreachable));
                note(&beside_text(changes, &opts));
                self.ask_yes("Rotate the keys?")
            }
            Confirmation::Reseal(next) => {
                note(&reseal_text(next));
                self.ask_yes("Seal the keyring anew?")
            }
            Confirmation::Recover => self.ask_yes("Make a new keyring and bring it to these nodes?"),
            Confirmation::Restore { .. } if self.yes => Ok(()),
            Confirmation::Restore { cluster, preview, changes } => {
                note(&restore_text(preview, opts.now));
                note(&beside_text(changes, &opts));
                self.ask(&format!("Type the name of the cluster, `{cluster}`, to go on: "), cluster.as_str())
            }
            Confirmation::CheckProvider(name) => self.ask(
                &format!("This makes, changes and removes machines with `{name}`. Type its name to go on: "),
                name,
            ),
        }
    }

    fn accept_host_keys(&self, fingerprints: &BTreeMap<ResourcePath, String>) -> Result<bool, Error> {
        note("nothing vouches for these host keys:\n");
        for (machine, fingerprint) in fingerprints {
            note(&format!("  {}: {fingerprint}\n", machine.name));
        }
        if self.accept_host_keys || !std::io::stdin().is_terminal() {
            return Ok(self.accept_host_keys);
        }
        // `--yes` does not answer this question.
        Self::new(self.global).ask_yes(
            "Are these the machines' own (`ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub` there)?",
        )?;
        Ok(true)
    }

    fn listener(&self, activity: Activity<'_>) -> Option<Box<dyn Listener>> {
        match activity {
            Activity::Observe => Some(Box::new(output::Waits)),
            Activity::Fetch => self.is_table().then(|| output::plain_screen(self.global)),
            Activity::Run { nodes, clock } => {
                let (listener, live) = output::screen(self.global, nodes);
                if let Some(live) = live {
                    tokio::spawn(tick(live, Arc::clone(clock)));
                }
                Some(listener)
            }
        }
    }

    fn cancellation(&self) -> Cancel {
        interruptible(self.stopping)
    }
}

/// Redraws the elapsed times on a live screen every second.
async fn tick(screen: HumanScreen, clock: Arc<dyn Clock>) {
    loop {
        let next = clock.now().plus(1000);
        clock.sleep_until(next).await;
        screen.tick(next);
    }
}
