//! Hints for the terms that users know from other tools. `hints.yaml` has the table.

use std::sync::LazyLock;

use castrum_model::diagnostic::normalize;
use serde::Deserialize;

/// The term that stands for all terms without a row of their own.
pub const ANY: &str = "*";

static ROWS: LazyLock<Vec<Row>> =
    LazyLock::new(|| serde_saphyr::from_str(include_str!("hints.yaml")).expect("a test reads the table"));

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    #[serde(rename = "in")]
    contexts: Vec<String>,
    /// Separated by spaces.
    terms: String,
    hint: String,
}

/// The next step for a user whose `term` was rejected in `context`. Case, `-` and `_` do not matter in `term`.
pub fn lookup(context: &str, term: &str) -> Option<&'static str> {
    let term = normalize(term);
    let mut rows = ROWS.iter().filter(|row| row.contexts.iter().any(|known| known == context));
    let row = rows.find(|row| row.terms.split(' ').any(|known| normalize(known) == term))?;
    Some(&row.hint)
}

/// Like [`lookup`], but falls back to the context's hint for [`ANY`] term.
pub fn lookup_or_any(context: &str, term: &str) -> Option<&'static str> {
    lookup(context, term).or_else(|| lookup(context, ANY))
}

#[cfg(test)]
mod tests {
    use itertools::iproduct;

    use super::*;

    #[test]
    fn no_row_hides_a_later_one() {
        for row in ROWS.iter() {
            for (context, term) in iproduct!(&row.contexts, row.terms.split(' ')) {
                assert_eq!(lookup(context, term), Some(row.hint.as_str()), "`{term}` in {context}");
            }
        }
    }
}
