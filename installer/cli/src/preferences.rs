//! User preferences from `$XDG_CONFIG_HOME/castrum/config.yaml`, which provide defaults for flags.

use std::path::PathBuf;

use castrum_project::error::Error;
use clap::ArgMatches;
use clap::parser::ValueSource;
use serde::Deserialize;

use crate::args::{Format, Global};

/// The contents of the preferences file. Every field is optional.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
struct Preferences {
    /// The output format, unless `--output` or `CASTRUM_OUTPUT` is set.
    output: Option<Format>,
    /// Disables colors and live progress updates.
    no_color: bool,
}

/// Applies the preferences to options that neither the command line nor the environment sets.
pub(super) fn apply(global: &mut Global, matches: &ArgMatches) -> Result<(), Error> {
    let preferences = read()?;
    if let Some(output) = preferences.output
        && matches.value_source("output") == Some(ValueSource::DefaultValue)
    {
        global.output = output;
    }
    global.no_color |= preferences.no_color;
    Ok(())
}

fn read() -> Result<Preferences, Error> {
    let Some(path) = config_path() else { return Ok(Preferences::default()) };
    let text = match castrum_input::limits::CONFIGURATION.read_text(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Preferences::default()),
        Err(error) => {
            let line = format!("failed to read `{}`: {error}", path.display());
            return Err(Error::other(line).hint("make it readable, or remove it"));
        }
    };
    let read = serde_saphyr::from_str::<Option<Preferences>>(&text);
    read.map(Option::unwrap_or_default).map_err(|error| {
        let line = format!("failed to parse `{}`", path.display());
        let invalid = Error::other(line)
            .hint("the supported settings are `output: table|json|yaml` and `noColor: true`");
        Error { causes: vec![error.to_string()], ..invalid }
    })
}

/// Returns the path of the preferences file. Relative paths are ignored (XDG Base Directory Specification
/// 0.8).
fn config_path() -> Option<PathBuf> {
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let dir = absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")))?;
    Some(dir.join("castrum/config.yaml"))
}
