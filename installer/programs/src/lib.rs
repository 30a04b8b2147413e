//! Cargo builds every program of a package on every system. Outside Linux, all but the CLI only say that they need Linux.

use std::process::ExitCode;

pub fn needs_linux(program: &str) -> ExitCode {
    eprintln!("error: `{program}` runs only on Linux");
    ExitCode::FAILURE
}
