//! `castrum fmt`: rewrites a blueprint in the canonical layout.

use castrum_config::document::fmt::format;
use castrum_config::document::read;
use castrum_project::error::Error;
use castrum_project::files::{read_blueprint, write_blueprint};
use castrum_state::store::is_stream;

use crate::args::{self, Global};
use crate::exit;
use crate::output::{note, print};

pub fn run(args: &args::Fmt, global: &Global) -> Result<u8, Error> {
    let path = &global.file;
    let original = read_blueprint(path)?;
    let formatted = format(&read(&path.display().to_string(), &original)).map_err(Error::invalid)?;
    let changed = formatted.as_bytes() != original;
    if is_stream(path) && !args.check {
        print(&formatted);
    } else if changed && args.check {
        note(&format!("{} would change\n", path.display()));
        return Ok(exit::DIFFERENCES);
    } else if changed {
        write_blueprint(path, &formatted)?;
        note(&format!("formatted {}\n", path.display()));
    }
    Ok(exit::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatting_orders_fields_keeps_comments_and_is_idempotent() {
        let first = format(&read("a.yaml", b"name: a # why\napiVersion: castrum/v1\n")).expect("valid YAML");
        assert_eq!(first, "apiVersion: castrum/v1\nname: a  # why\n");
        assert_eq!(format(&read("a.yaml", first.as_bytes())).expect("valid YAML"), first);
    }

    #[test]
    fn invalid_yaml_is_rejected_with_its_position() {
        let findings = format(&read("a.yaml", b"name: [\n")).expect_err("not YAML");
        assert!(findings.render().starts_with("a.yaml:"), "{}", findings.render());
    }
}
