//! Places validation problems in the blueprint.

use castrum_config::document::{Code, Problem};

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
