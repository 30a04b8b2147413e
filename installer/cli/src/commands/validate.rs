//! `castrum validate`: reports all errors and warnings in a blueprint.

use castrum_config::blueprint::Blueprint;
use castrum_config::document::Findings;
use castrum_engine::ops;
use castrum_model::diagnostic::Severity;
use castrum_model::names::Role;
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use serde_json::Value;

use crate::args::{Format, Global};
use crate::exit;
use crate::output::{note, print_json};
use crate::view::json::Document;
use crate::view::style::counted;

pub fn run(global: &Global) -> Result<u8, Error> {
    let report = match validated(global) {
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
    Ok(if report.blueprint.is_some() { exit::SUCCESS } else { ErrorClass::InvalidBlueprint.code() })
}

fn validated(global: &Global) -> Result<Context, Error> {
    let mut context = Context::validate(&global.file, &global.inputs)?;
    ops::runtime_for_provider(None)?.block_on(ops::validate_remote_charts(&mut context))?;
    Ok(context)
}

/// The result of validating a blueprint.
#[derive(Debug, Clone, PartialEq)]
pub struct ValidationReport {
    /// The blueprint, if it is valid.
    pub blueprint: Option<Blueprint>,
    pub findings: Findings,
}

impl ValidationReport {
    fn to_json(&self) -> Value {
        let Findings { file, list, omitted } = &self.findings;
        let valid = self.blueprint.is_some();
        Document::Validation { file, valid, findings: list, left_out: *omitted }.to_raw_value()
    }

    /// Renders the findings and a summary line as text.
    fn render(&self) -> String {
        let Self { blueprint, findings } = self;
        let details = findings.render();
        let Some(blueprint) = blueprint else { return format!("{details}{findings}\n") };
        let has_warnings = findings.count(Severity::Warning) > 0;
        let warnings = if has_warnings { format!("; {}", findings.summary()) } else { String::new() };
        format!("{details}`{}` is a valid blueprint: {}{warnings}\n", findings.file, node_summary(blueprint))
    }
}

fn node_summary(blueprint: &Blueprint) -> String {
    let nodes = |role: Role, noun| {
        let groups = blueprint.groups.values().filter(|group| group.role == role);
        let limit = if groups.clone().any(|group| group.autoscale.is_some()) { "up to " } else { "" };
        format!("{limit}{}", counted(groups.map(|group| group.count as usize).sum(), noun))
    };
    let masters = nodes(Role::Master, "master");
    let agents = nodes(Role::Agent, "agent");
    let public_agents = nodes(Role::PublicAgent, "public agent");
    format!("{masters}, {agents} and {public_agents} in {}", counted(blueprint.sites.len(), "site"))
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs::File;
    use std::path::Path;

    use castrum_config::document::BYTES_LIMIT;
    use castrum_state::store::read_blueprint;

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

    const GOOD: &str = include_str!("../../../../blueprints/examples/custom-stack.yaml");

    #[test]
    fn valid_blueprint_is_summarized_with_its_node_counts() {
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
        assert!(report.blueprint.is_some());
        assert!(report.render().ends_with("in 1 site; 1 warning\n"), "{}", report.render());
    }

    #[test]
    fn all_findings_are_reported_together() {
        let report =
            validate("cluster.yaml", GOOD.replace("count", "cuont").replace("name", "nmae").as_bytes());
        assert!(report.blueprint.is_none());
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
