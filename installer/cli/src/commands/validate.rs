//! `castrum validate`: everything that is wrong with a blueprint, at once.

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
    let verdict = match Context::validate(&args.file) {
        Ok(context) => Verdict { blueprint: Some(context.blueprint), findings: context.findings },
        Err(Error { findings: Some(findings), .. }) => Verdict { blueprint: None, findings: *findings },
        Err(error) => return Err(error),
    };
    match global.output {
        Format::Table => note(&verdict.render()),
        format => print_json(&verdict.to_json(), format),
    }
    Ok(if verdict.is_valid() { exit::SUCCESS } else { ErrorClass::InvalidBlueprint.code() })
}

/// What there is to say about a blueprint.
#[derive(Debug, Clone, PartialEq)]
pub struct Verdict {
    /// The blueprint, if it is valid.
    pub blueprint: Option<Blueprint>,
    /// Everything that was found.
    pub findings: Findings,
}

impl Verdict {
    /// Whether the blueprint can be used.
    fn is_valid(&self) -> bool {
        self.blueprint.is_some()
    }

    /// The findings and a last line, for people.
    fn render(&self) -> String {
        let mut out = self.findings.render();
        let Some(blueprint) = &self.blueprint else {
            let _ = writeln!(out, "{}", self.findings);
            return out;
        };
        let _ = write!(out, "`{}` is a valid blueprint: {}", self.findings.file, contents(blueprint));
        if self.findings.count(Severity::Warning) > 0 {
            let _ = write!(out, "; {}", self.findings.summary());
        }
        out.push('\n');
        out
    }

    /// The same for programs.
    fn to_json(&self) -> Value {
        self.findings.to_json()
    }
}

fn contents(blueprint: &Blueprint) -> String {
    let of_role = |role: Role| {
        let groups = blueprint.groups.values().filter(move |group| group.role == role);
        groups.map(|group| u64::from(group.count)).sum::<u64>()
    };
    let several = |count: u64, what: &str| format!("{count} {what}{}", if count == 1 { "" } else { "s" });
    let sites = several(blueprint.sites.len() as u64, "site");
    format!(
        "{}, {} and {} in {sites}",
        several(of_role(Role::Master), "master"),
        several(of_role(Role::Agent), "agent"),
        several(of_role(Role::PublicAgent), "public agent"),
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

    /// Checks the blueprint that the file named `file` holds.
    pub(crate) fn validate(file: &str, bytes: &[u8]) -> Verdict {
        match check(&read(file, bytes)) {
            Ok(checked) => Verdict { blueprint: Some(checked.blueprint), findings: checked.warnings },
            Err(findings) => Verdict { blueprint: None, findings },
        }
    }

    const GOOD: &str = include_str!("../../../../blueprints/examples/local.yaml");

    #[test]
    fn a_valid_blueprint_is_said_to_be_so() {
        let verdict = validate("cluster.yaml", GOOD.as_bytes());
        let line = "`cluster.yaml` is a valid blueprint: 3 masters, 1 agent and 1 public agent in 1 site\n";
        assert_eq!(verdict.render(), line);
        assert_eq!(verdict.to_json()["valid"], true);
    }

    #[test]
    fn warnings_do_not_make_it_invalid() {
        let text =
            "apiVersion: castrum/v1\nname: a\nsites: {s: {provider: sim}}\ngroups: {m: {role: master}}\n";
        let verdict = validate("cluster.yaml", text.as_bytes());
        assert!(verdict.is_valid());
        assert!(verdict.render().ends_with("in 1 site; 2 warnings\n"), "{}", verdict.render());
    }

    #[test]
    fn every_finding_is_said_at_once() {
        let verdict =
            validate("cluster.yaml", GOOD.replace("count", "cuont").replace("name", "nmae").as_bytes());
        assert!(!verdict.is_valid());
        let text = verdict.render();
        assert_eq!(text.matches("did you mean `count`?").count(), 3, "{text}");
        assert!(text.contains("did you mean `name`?"), "{text}");
        assert_eq!(verdict.to_json()["valid"], false);
    }

    #[test]
    fn of_a_huge_file_no_more_than_needed_is_read() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("huge.yaml");
        File::create(&path).and_then(|file| file.set_len(100 * 1024 * 1024)).expect("a huge file");
        let bytes = read_blueprint(&path).expect("its beginning");
        assert_eq!(bytes.len(), BYTES_LIMIT + 1);
        assert!(validate("huge.yaml", &bytes).render().contains("at most 1024 KiB"));
    }

    #[test]
    fn a_file_that_is_not_there_is_named() {
        let error = read_blueprint(Path::new("/nowhere/cluster.yaml")).expect_err("no file");
        assert_eq!(error.to_string(), "the blueprint `/nowhere/cluster.yaml` cannot be read");
        assert!(std::error::Error::source(&error).is_some());
    }
}
