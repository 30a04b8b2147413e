//! Key paths into a blueprint, such as `groups.masters.count`.
//!
//! Steps borrow from the document, because most paths are traversed but never displayed.

use std::fmt::Write as _;

use castrum_model::diagnostic::clip;

/// One step from a value to a value inside it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::From)]
pub(crate) enum Step<'a> {
    Key(&'a str),
    /// A zero-based list index.
    Item(usize),
}

/// Formats `steps` in dotted notation.
pub(crate) fn show(steps: &[Step<'_>]) -> String {
    let mut out = String::new();
    for step in steps {
        let separator = if out.is_empty() { "" } else { "." };
        let _ = match step {
            Step::Item(index) => write!(out, "[{index}]"),
            Step::Key(key) if is_plain(key) => write!(out, "{separator}{key}"),
            Step::Key(key) => write!(out, "{separator}\"{}\"", clip(key)),
        };
    }
    out
}

/// Whether `key` can be shown without quotes.
fn is_plain(key: &str) -> bool {
    (1..=60).contains(&key.len()) && key.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_')
}

/// Builds a path from keys and indexes.
macro_rules! steps {
    ($($step:expr),* $(,)?) => {
        &[$($crate::document::path::Step::from($step)),*]
    };
}
pub(crate) use steps;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_shown_in_dotted_notation() {
        assert_eq!(
            show(steps!["groups", "rack", "machines", 2, "address"]),
            "groups.rack.machines[2].address"
        );
        assert_eq!(show(steps!["labels", "a.b"]), "labels.\"a.b\"");
        assert_eq!(show(&[]), "");
    }
}
