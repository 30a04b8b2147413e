//! Key paths into a blueprint, such as `groups.masters.count`.
//!
//! Steps borrow from the document, because most paths are traversed but never displayed.

use std::fmt::Write as _;

use castrum_model::diagnostic::clip;

/// One step from a value to a value inside it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step<'a> {
    /// A map key.
    Key(&'a str),
    /// A zero-based list index.
    Item(usize),
}

impl<'a> From<&'a str> for Step<'a> {
    fn from(key: &'a str) -> Self {
        Self::Key(key)
    }
}

impl From<usize> for Step<'_> {
    fn from(item: usize) -> Self {
        Self::Item(item)
    }
}

/// Formats `steps` in dotted notation.
pub(crate) fn show(steps: &[Step<'_>]) -> String {
    let mut out = String::new();
    for step in steps {
        match step {
            Step::Item(item) => {
                let _ = write!(out, "[{item}]");
            }
            Step::Key(key) => {
                if !out.is_empty() {
                    out.push('.');
                }
                out.push_str(&show_key(key));
            }
        }
    }
    out
}

fn show_key(key: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    if !key.is_empty() && key.len() <= 60 && key.chars().all(plain) {
        return key.to_owned();
    }
    format!("\"{}\"", clip(key))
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
