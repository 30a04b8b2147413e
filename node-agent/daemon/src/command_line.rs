//! The agent's command line: the service itself, and the helper commands that boot scripts and the CLI run
//! over SSH.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use crate::paths::Paths;
use crate::{artifact_store, forward, identity, recovery, self_update, service};

const USAGE: &str = "\
The Castrum node agent.

Usage: castrum-agent [--root DIR] COMMAND

Commands:
  run                   Converge this machine and serve its API until stopped
  status                Print the node's last reported status as JSON
  history               Print the recent result changes of each health check as JSON
  join prepare          Generate a key if there is none, and print a join request
  join accept           Verify and store the node certificate read from stdin
  join renew            Verify and store a renewed certificate read from stdin; used after the next restart
  join recover          Re-enroll with the identity prepared in `/var/lib/castrum/recovery`
  check FILE            Check that this binary can run here with the signed manifest in FILE; changes nothing
  artifact put DIGEST   Store the blob read from stdin if it matches DIGEST
  artifact has DIGEST...
                        Print the digests that are missing from the artifact store
  forward               Connect HTTP/2 `CONNECT` requests from stdin to ports on loopback
  --version             Print the version
";

type Failure = Box<dyn std::error::Error>;

pub fn main() -> ExitCode {
    castrum_common::nss::use_built_in_sources();

    let mut arguments: Vec<String> = match std::env::args_os().skip(1).map(OsString::into_string).collect() {
        Ok(arguments) => arguments,
        Err(_) => return usage_error("an argument is not valid UTF-8"),
    };
    let mut root = PathBuf::from("/");
    if arguments.len() >= 2 && arguments[0] == "--root" {
        root = PathBuf::from(&arguments[1]);
        arguments.drain(..2);
    }
    run(&Paths::new(root), &arguments).unwrap_or_else(|error| {
        eprintln!("castrum-agent: {}", crate::error::chain(&*error));
        ExitCode::FAILURE
    })
}

fn run(paths: &Paths, arguments: &[String]) -> Result<ExitCode, Failure> {
    let root = paths.root();
    let stdin = &mut io::stdin();
    let stdout = &mut io::stdout();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["run"] => service::run(paths)?,
        ["status"] => print_file(&paths.status())?,
        ["history"] => print_file(&paths.history())?,
        ["join", "prepare"] => identity::join::prepare_command(root, stdout)?,
        ["join", "accept"] => identity::join::accept_command(root, stdin)?,
        ["join", "renew"] => identity::rotation::renew_command(root, stdin)?,
        ["join", "recover"] => recovery::reenroll_command(root, stdin)?,
        ["check", offered] => self_update::check_command(root, offered)?,
        ["artifact", "put", digest] => artifact_store::put_command(root, digest, stdin)?,
        ["artifact", "has", _, ..] => artifact_store::has_command(root, &arguments[2..], stdout)?,
        ["forward"] => forward::command()?,
        ["--version"] => writeln!(stdout, "castrum-agent {}", env!("CARGO_PKG_VERSION"))?,
        ["--help" | "help"] => write!(stdout, "{USAGE}")?,
        _ => return Ok(usage_error("unknown command")),
    }
    Ok(ExitCode::SUCCESS)
}

fn usage_error(message: &str) -> ExitCode {
    eprint!("castrum-agent: {message}\n\n{USAGE}");
    ExitCode::from(2)
}

fn print_file(path: &Path) -> Result<(), Failure> {
    let text =
        std::fs::read(path).map_err(|error| format!("failed to read `{}`: {error}", path.display()))?;
    io::stdout().write_all(&text)?;
    Ok(writeln!(io::stdout())?)
}
