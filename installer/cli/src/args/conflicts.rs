//! Rejects arguments that parse but that the command would ignore or misuse.

use std::collections::BTreeSet;

use castrum_engine::ops::{Error, ErrorClass};
use castrum_engine::state::is_stream;
use clap::ArgMatches;
use clap::parser::ValueSource;

use super::{Cli, Command, Format, Node, Plan, Timeline};

/// Checks the command line only. Environment variables and preferences apply to all commands, so they are exempt.
pub fn reject_ignored(cli: &Cli, matches: &ArgMatches) -> Result<(), Error> {
    let given = |matches: &ArgMatches, id| matches.value_source(id) == Some(ValueSource::CommandLine);
    let reject = |text: &str, hint: &str| Err(Error::new(ErrorClass::Usage, text).hint(hint));
    match &cli.command {
        Command::Init(_)
        | Command::Fmt(_)
        | Command::Completion { .. }
        | Command::Node(Node::Ssh { .. } | Node::Logs { .. })
            if cli.global.output != Format::Table && given(matches, "output") =>
        {
            reject("this command has no JSON or YAML output", "remove `--output`")
        }
        Command::Explain(args)
            if args.path.as_deref() != Some("wait")
                && matches.subcommand().is_some_and(|(_, matches)| given(matches, "file")) =>
        {
            reject("only `castrum explain wait` reads a blueprint", "remove `--file`")
        }
        Command::Plan(Plan { out: Some(path), .. }) | Command::Timeline(Timeline { svg: Some(path), .. })
            if is_stream(path) =>
        {
            reject(&format!("`{}` is not a regular file", path.display()), "give the path of a file to write")
        }
        Command::Scale(args) => {
            let mut seen = BTreeSet::new();
            match args.groups.iter().find(|(group, _)| !seen.insert(group)) {
                Some((group, _)) => {
                    reject(&format!("group `{group}` is given twice"), "give each group once")
                }
                None => Ok(()),
            }
        }
        _ => Ok(()),
    }
}
