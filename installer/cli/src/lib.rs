//! The `castrum` command line. A command parses its arguments, calls `castrum_engine::ops`, and prints the result.

mod args;
mod commands;
mod exit;
mod interrupt;
mod os_error;
mod output;
mod preferences;
mod random;
mod terminal;
mod ui;
pub mod view;

use std::io::{self, IsTerminal as _};
use std::process::ExitCode;

use castrum_project::error::ErrorClass;
use clap::error::ContextKind;
use clap::{CommandFactory as _, FromArgMatches as _};

use args::Cli;

/// Returns the clap definition, for shell completions and documentation tests.
pub fn command() -> clap::Command {
    args::with_headings(Cli::command())
}

/// Runs the CLI and returns its exit code.
pub fn main() -> ExitCode {
    let parsed =
        command().try_get_matches().and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches)));
    let (mut cli, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(mut error) => {
            let hint = args::usage_hint(&command(), &error);
            if hint.is_some() {
                // Clap guesses by spelling, and so offers `destroy` for `deploy`.
                error.remove(ContextKind::SuggestedSubcommand);
                error.remove(ContextKind::Suggested);
            }

            let _ = error.print();
            if let Some(hint) = hint {
                output::note(&format!("hint: {hint}\n"));
            }
            return ExitCode::from(if error.use_stderr() { ErrorClass::Usage.code() } else { exit::SUCCESS });
        }
    };
    init_logging(&cli.global);
    let code = args::reject_ignored(&cli, &matches)
        .and_then(|()| preferences::apply(&mut cli.global, &matches))
        .and_then(|()| commands::run(&mut cli))
        .unwrap_or_else(|error| exit::fail(&os_error::with_hint(error), &cli.global));
    castrum_project::providers::close_ssh_connections();
    ExitCode::from(exit::finish(code, &cli.global))
}

fn init_logging(global: &args::Global) {
    use tracing_subscriber::EnvFilter;
    let level = ["warn", "warn", "castrum=debug,info", "trace"][usize::from(global.verbose.min(3))];
    let filter = EnvFilter::try_from_env("CASTRUM_LOG");
    let shows_only_warnings = filter.is_err() && level == "warn";
    // `kube` logs the failures that its callers handle, and whole responses, which may be Secrets.
    let mute_kube = "kube_client::client=off".parse().expect("a valid directive");

    // By default a failed write is reported with `eprintln!`, which panics when standard error is a closed pipe.
    let logger = tracing_subscriber::fmt()
        .log_internal_errors(false)
        .with_ansi(output::color(global, io::stderr().is_terminal()))
        .with_env_filter(filter.unwrap_or_else(|_| EnvFilter::new(level)).add_directive(mute_kube))
        .with_writer(io::stderr);
    if shows_only_warnings {
        let _ = logger.without_time().with_target(false).try_init();
    } else {
        let _ = logger.try_init();
    }
}
