//! The top-level help, and hints for mistyped commands.

use std::fmt::Write as _;

use castrum_config::hints;
use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use itertools::Itertools;

/// Each heading, after the name of its first command.
const HEADINGS: [(&str, &str); 5] = [
    ("init", "Write a blueprint"),
    ("preflight", "Change the cluster"),
    ("status", "Use and inspect the cluster"),
    ("node", "Manage its parts"),
    ("completion", "Other"),
];

/// Lists the commands under headings, which clap supports only for options.
pub fn with_headings(command: Command) -> Command {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    let rows = visible.map(|subcommand| {
        (subcommand.get_name(), subcommand.get_about().map_or_default(ToString::to_string))
    });

    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (name, about) in rows.chain([("help", "Print the help of a command".to_owned())]) {
        if let Some((_, heading)) = HEADINGS.iter().find(|(first, _)| *first == name) {
            let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        }
        let _ = writeln!(template, "  {literal}{name:<16}{literal:#}{about}");
    }
    let _ = write!(template, "\n{header}Global options:{header:#}\n{{options}}");
    command.help_template(template)
}

/// A hint for a blueprint that lacks `-f`, for a command or flag of another tool, or for a verb that lacks its noun.
pub fn usage_hint(command: &Command, error: &clap::Error) -> Option<String> {
    let unexpected = match error.kind() {
        ErrorKind::InvalidSubcommand => error.get(ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg),
        _ => None,
    };
    let ContextValue::String(word) = unexpected? else { return None };
    if matches!(word.rsplit_once('.'), Some((_, "yaml" | "yml" | "json"))) {
        return Some(format!("to select the blueprint, pass `-f {word}`"));
    }

    let context = if word.starts_with('-') { "a flag".to_owned() } else { command_before(command, word) };
    if let Some(hint) = hints::lookup_or_any(&context, word) {
        return Some(hint.to_owned());
    }

    let nouns = command.get_subcommands().filter(|noun| noun.find_subcommand(word).is_some());
    let commands = nouns.map(|noun| format!("`castrum {} {word}`", noun.get_name())).join(" or ");
    (!commands.is_empty()).then(|| format!("did you mean {commands}?"))
}

/// The command that precedes `word` in the program's arguments, such as `castrum node`.
fn command_before(mut command: &Command, word: &str) -> String {
    let mut names = vec![command.get_name()];
    for argument in std::env::args_os().skip(1).take_while(|argument| argument != word) {
        if let Some(subcommand) = command.find_subcommand(argument) {
            names.push(subcommand.get_name());
            command = subcommand;
        }
    }
    names.join(" ")
}
