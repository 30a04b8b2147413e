//! `castrum validate`: reports all errors and warnings in a blueprint.

use std::fmt::Write as _;

use castrum_config::blueprint::Blueprint;
use castrum_config::document::Findings;
use castrum_engine::ops::{Context, Error, ErrorClass};
use castrum_model::diagnostic::Severity;
use castrum_model::names::Role;
use serde_json::Value;

use crate::args::{self, Format, Global};
use crate::exit;
use crate::output::{note, print_json};

/// `castrum validate`.
pub fn run(args: &args::Blueprint, global: &Global) -> Result<u8, Error> {
    let report = match Context::validate(&args.file) {
        Ok(context) => ValidationReport { blueprint: Some(context.blueprint), findings: context.findings },
        Err(Error { findings: Some(findings), .. }) => {
            ValidationReport { blueprint: None, findings: *findings }
        }
        Err(error) => return Err(error),
    };
    match global.output {
        Format::Table => note(&report.render()),
        format => print_json(&report.to_json(), format),
    }
    Ok(if report.is_valid() { exit::SUCCESS } else { ErrorClass::InvalidBlueprint.code() })
}

/// The result of validating a blueprint.
#[derive(Debug, Clone, PartialEq)]
pub struct ValidationReport {
    /// The blueprint, if it is valid.
    pub blueprint: Option<Blueprint>,
    /// All errors and warnings.
    pub findings: Findings,
}

impl ValidationReport {
    /// Whether the blueprint can be used.
    fn is_valid(&self) -> bool {
        self.blueprint.is_some()
    }

    /// Renders the findings and a summary line as text.
    fn render(&self) -> String {
        let mut out = self.findings.render();
        let Some(blueprint) = &self.blueprint else {
            let _ = writeln!(out, "{}", self.findings);
            return out;
        };
        let _ = write!(out, "`{}` is a valid blueprint: {}", self.findings.file, node_summary(blueprint));
        if self.findings.count(Severity::Warning) > 0 {
            let _ = write!(out, "; {}", self.findings.summary());
        }
        out.push('\n');
        out
    }

    /// Renders the findings as JSON.
    fn to_json(&self) -> Value {
        self.findings.to_json()
    }
}

fn node_summary(blueprint: &Blueprint) -> String {
    let count_role = |role: Role| {
        let groups = blueprint.groups.values().filter(move |group| group.role == role);
        groups.map(|group| u64::from(group.count)).sum::<u64>()
    };
    let plural = |count: u64, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    let sites = plural(blueprint.sites.len() as u64, "site");
    format!(
        "{}, {} and {} in {sites}",
        plural(count_role(Role::Master), "master"),
        plural(count_role(Role::Agent), "agent"),
        plural(count_role(Role::PublicAgent), "public agent"),
    )
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs::File;
    use std::path::Path;

    use castrum_config::document::BYTES_LIMIT;
    use castrum_engine::state::read_blueprint;

    use castrum_config::check::check;
    use castrum_config::document::read;

    use super::*;

    /// Validates a blueprint. `file` is the name to use in error messages.
    pub(crate) fn validate(file: &str, bytes: &[u8]) -> ValidationReport {
        match check(&read(file, bytes)) {
            Ok(checked) => {
                ValidationReport { blueprint: Some(checked.blueprint), findings: checked.warnings }
            }
            Err(findings) => ValidationReport { blueprint: None, findings },
        }
    }

    const GOOD: &str = include_str!("../../../../blueprints/examples/local.yaml");

    #[test]
    fn valid_blueprint_is_reported_as_valid() {
        let report = validate("cluster.yaml", GOOD.as_bytes());
        let line = "`cluster.yaml` is a valid blueprint: 3 masters, 1 agent and 1 public agent in 1 site\n";
        assert_eq!(report.render(), line);
        assert_eq!(report.to_json()["valid"], true);
    }

    #[test]
    fn warnings_do_not_invalidate_a_blueprint() {
        let text =
            "apiVersion: castrum/v1\nname: a\nsites: {s: {provider: sim}}\ngroups: {m: {role: master}}\n";
        let report = validate("cluster.yaml", text.as_bytes());
        assert!(report.is_valid());
        assert!(report.render().ends_with("in 1 site; 2 warnings\n"), "{}", report.render());
    }

    #[test]
    fn all_findings_are_reported_together() {
        let report =
            validate("cluster.yaml", GOOD.replace("count", "cuont").replace("name", "nmae").as_bytes());
        assert!(!report.is_valid());
        let text = report.render();
        assert_eq!(text.matches("did you mean `count`?").count(), 3, "{text}");
        assert!(text.contains("did you mean `name`?"), "{text}");
        assert_eq!(report.to_json()["valid"], false);
    }

    #[test]
    fn huge_file_is_read_only_up_to_the_limit() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("huge.yaml");
        File::create(&path).and_then(|file| file.set_len(100 * 1024 * 1024)).expect("a huge file");
        let bytes = read_blueprint(&path).expect("the start of the file");
        assert_eq!(bytes.len(), BYTES_LIMIT + 1);
        assert!(validate("huge.yaml", &bytes).render().contains("size limit of 1024 KiB"));
    }

    #[test]
    fn error_names_the_missing_file() {
        let error = read_blueprint(Path::new("/nowhere/cluster.yaml")).expect_err("no file");
        assert_eq!(error.to_string(), "the blueprint `/nowhere/cluster.yaml` cannot be read");
        assert!(std::error::Error::source(&error).is_some());
    }
}
