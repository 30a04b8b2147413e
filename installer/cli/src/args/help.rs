//! The top-level help, and hints for mistyped commands.

use std::fmt::Write as _;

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
        (subcommand.get_name(), subcommand.get_about().map(ToString::to_string).unwrap_or_default())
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

/// A hint for a blueprint that lacks `-f`, or for a verb that lacks its noun.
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

    let nouns = command.get_subcommands().filter(|noun| noun.find_subcommand(word).is_some());
    let commands = nouns.map(|noun| format!("`castrum {} {word}`", noun.get_name())).join(" or ");
    (!commands.is_empty()).then(|| format!("did you mean {commands}?"))
}
