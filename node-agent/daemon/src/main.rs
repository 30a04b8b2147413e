//! The agent's command line: the service itself, and the helper commands that boot scripts and the CLI run
//! over SSH.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use castrum_agent::paths::Paths;
use castrum_agent::{artifact_store, identity, recovery, self_update, service};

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
  --version             Print the version
";

type Failure = Box<dyn std::error::Error>;

fn main() -> ExitCode {
    let mut arguments: Vec<String> = match std::env::args_os().skip(1).map(OsString::into_string).collect() {
        Ok(arguments) => arguments,
        Err(_) => return usage_error("an argument is not valid UTF-8"),
    };
    let mut root = PathBuf::from("/");
    if arguments.len() >= 2 && arguments[0] == "--root" {
        root = PathBuf::from(&arguments[1]);
        arguments.drain(..2);
    }
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let paths = Paths::new(root);
    let result: Result<(), Failure> = match words.as_slice() {
        ["run"] => service::run(&paths).map_err(Into::into),
        ["status"] => print_file(&paths.status()),
        ["history"] => print_file(&paths.history()),
        ["join", "prepare"] => {
            identity::join::prepare_command(paths.root(), &mut io::stdout().lock()).map_err(Into::into)
        }
        ["join", "accept"] => {
            identity::join::accept_command(paths.root(), &mut io::stdin().lock()).map_err(Into::into)
        }
        ["join", "renew"] => {
            identity::rotation::renew_command(paths.root(), &mut io::stdin().lock()).map_err(Into::into)
        }
        ["join", "recover"] => {
            recovery::reenroll_command(paths.root(), &mut io::stdin().lock()).map_err(Into::into)
        }
        ["check", offered] => self_update::check_command(paths.root(), offered).map_err(Into::into),
        ["artifact", "put", digest] => {
            artifact_store::put_command(paths.root(), digest, &mut io::stdin().lock()).map_err(Into::into)
        }
        ["artifact", "has", _, ..] => {
            artifact_store::has_command(paths.root(), &arguments[2..], &mut io::stdout().lock())
                .map_err(Into::into)
        }
        ["--version"] => print(format!("castrum-agent {}\n", castrum_agent::VERSION).as_bytes()),
        ["--help" | "help"] => print(USAGE.as_bytes()),
        _ => return usage_error("unknown command"),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("castrum-agent: {}", castrum_agent::error::chain(&*error));
            ExitCode::FAILURE
        }
    }
}

fn usage_error(message: &str) -> ExitCode {
    eprint!("castrum-agent: {message}\n\n{USAGE}");
    ExitCode::from(2)
}

fn print(text: &[u8]) -> Result<(), Failure> {
    Ok(io::stdout().lock().write_all(text)?)
}

fn print_file(path: &Path) -> Result<(), Failure> {
    let text =
        std::fs::read(path).map_err(|error| format!("failed to read `{}`: {error}", path.display()))?;
    print(&text)?;
    print(b"\n")
}
