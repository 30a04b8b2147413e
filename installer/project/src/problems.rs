//! Places validation problems in the blueprint.

use castrum_config::document::{Code, Document, Problem};

use crate::error::Error;

/// A problem with the blueprint value at the path `keys`, which names something that does not exist.
pub(crate) fn unknown_reference(keys: &[&str], message: String, hint: Option<String>) -> Problem {
    let keys = keys.iter().map(ToString::to_string).collect();
    Problem { keys, message, code: Code::UnknownReference, hint }
}

/// Prefixes the keys of `problems` with the path of their `settings` map.
pub(crate) fn below(parent: &[&str], mut problems: Vec<Problem>) -> Vec<Problem> {
    for problem in &mut problems {
        problem.keys.splice(..0, parent.iter().map(|key| (*key).to_owned()));
    }
    problems
}

/// A problem with the blueprint value at the path `keys`.
pub(crate) fn problem_at(keys: &[&str], code: Code, message: String, hint: &str) -> Problem {
    Problem { code, ..unknown_reference(keys, message, Some(hint.to_owned())) }
}

/// The error for a single [`unknown_reference`].
pub fn invalid_reference(document: &Document, keys: &[&str], message: String, hint: Option<String>) -> Error {
    Error::invalid(document.findings_with(&[unknown_reference(keys, message, hint)]))
}

/// Fails with the source position of each problem, if there are any.
pub fn refuse_problems(document: &Document, problems: &[Problem]) -> Result<(), Error> {
    if problems.is_empty() { Ok(()) } else { Err(Error::invalid(document.findings_with(problems))) }
}
