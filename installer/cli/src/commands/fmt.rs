//! `castrum fmt`: rewrites a blueprint in the canonical layout.

use castrum_config::document::fmt::format;
use castrum_config::document::{Findings, read};
use castrum_engine::ops::{self, Error};
use castrum_engine::state::is_stream;

use crate::output::{note, print};
use crate::{args, exit};

/// `castrum fmt`.
pub fn run(args: &args::Fmt) -> Result<u8, Error> {
    let path = &args.blueprint.file;
    let formatted =
        canonical(&path.display().to_string(), &ops::read_blueprint(path)?).map_err(Error::invalid)?;
    if is_stream(path) && !args.check {
        print(&formatted.text);
        return Ok(exit::SUCCESS);
    }
    if !formatted.changed {
        return Ok(exit::SUCCESS);
    }
    if args.check {
        note(&format!("{} would change\n", path.display()));
        return Ok(exit::DIFFERENCES);
    }
    ops::write_blueprint(path, &formatted.text)?;
    note(&format!("formatted {}\n", path.display()));
    Ok(exit::SUCCESS)
}

/// A blueprint in its canonical layout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Formatted {
    /// The formatted text.
    text: String,
    /// Whether the formatted text differs from the input.
    pub(super) changed: bool,
}

/// Formats a blueprint. `file` is the name to use in error messages.
pub(super) fn canonical(file: &str, bytes: &[u8]) -> Result<Formatted, Findings> {
    let text = format(&read(file, bytes))?;
    let changed = text.as_bytes() != bytes;
    Ok(Formatted { text, changed })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_whether_formatting_changed_the_text() {
        let first = canonical("a.yaml", b"name: a # why\napiVersion: castrum/v1\n").expect("a layout");
        assert_eq!(first.text, "apiVersion: castrum/v1\nname: a  # why\n");
        assert!(first.changed);
        assert!(!canonical("a.yaml", first.text.as_bytes()).expect("a layout").changed);
    }

    #[test]
    fn invalid_yaml_is_rejected_with_its_position() {
        let findings = canonical("a.yaml", b"name: [\n").expect_err("not YAML");
        assert!(findings.render().starts_with("a.yaml:"), "{}", findings.render());
    }
}
