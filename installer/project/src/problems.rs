//! Places validation problems in the blueprint.

use castrum_config::document::{Code, Document, Findings, Problem};

use crate::error::Error;

/// Prefixes the keys of `problems` with the path of their `settings` map.
pub(crate) fn below(parent: &[&str], mut problems: Vec<Problem>) -> Vec<Problem> {
    for problem in &mut problems {
        problem.keys.splice(..0, parent.iter().map(|key| (*key).to_owned()));
    }
    problems
}

/// The error for the blueprint value at the path `keys`, which names something that does not exist.
pub fn invalid_reference(document: &Document, keys: &[&str], message: String, hint: Option<String>) -> Error {
    let keys = keys.iter().map(ToString::to_string).collect();
    Error::invalid(document.findings_with(&[Problem { keys, code: Code::UnknownReference, message, hint }]))
}

/// The findings for `problems` and the `earlier` ones of the same document, each once and in the order of the file.
pub(crate) fn all_findings(document: &Document, problems: &[Problem], earlier: &Findings) -> Findings {
    let mut findings = document.findings_with(problems);
    for finding in &earlier.list {
        if !findings.list.contains(finding) {
            findings.list.push(finding.clone());
        }
    }

    findings.hide_secrets();
    findings.list.sort_by_key(|finding| (finding.file.clone(), finding.line, finding.column));
    findings
}

/// Fails with the source position of each problem, if there are any.
pub fn refuse_problems(document: &Document, problems: &[Problem]) -> Result<(), Error> {
    if problems.is_empty() { Ok(()) } else { Err(Error::invalid(document.findings_with(problems))) }
}
