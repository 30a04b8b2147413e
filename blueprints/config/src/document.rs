//! Parses a blueprint into a tree with source positions and reports all syntax, type and key errors at once.
//!
//! Read in this order: [`tree`] (YAML to nodes), [`fields`] (the field table), [`validate`] (checks the tree against the
//! table), [`raw`] (converts the tree to types). Rules that involve several values are in [`check`](crate::check).
//! [`schema`], [`explain`] and [`fmt`] are driven by the same table.

pub mod explain;
mod fields;
mod finding;
pub mod fmt;
mod formats;
pub(crate) mod path;
pub(crate) mod raw;
mod scalar;
pub mod scale;
pub mod schema;
mod source;
mod tree;
mod types;
mod validate;

use serde_json::Value;

pub use fields::API_VERSION;
pub use finding::{Code, Finding, Findings};
pub(crate) use finding::{Found, Remark};
pub use formats::seconds;

use castrum_model::diagnostic::Severity;
use castrum_model::diagnostic::is_unshowable;
use path::{Step, show};
use raw::Written;
use source::Source;
pub(crate) use source::Span;
use tree::Node;
use types::Shape;

/// How many bytes a blueprint may have; a reader need not read further than one byte beyond it.
pub const BYTES_LIMIT: usize = 1024 * 1024;

/// A blueprint as written, with everything that its text alone says about it.
#[derive(Debug, Clone)]
pub struct Document {
    source: Source,
    root: Option<Node>,
    written: Written,
    found: Found,
    /// Whether the tree holds all that the text does.
    intact: bool,
}

/// What a later stage found wrong with a value, such as a setting that its stack does not know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The keys that lead to the value; where they end early in the document, the closest place is shown.
    pub keys: Vec<String>,
    /// Its kind. `Code::Advice` is a warning; every other kind is an error.
    pub code: Code,
    /// What is wrong.
    pub message: String,
    /// What to do about it.
    pub hint: Option<String>,
}

/// Reads the blueprint that the file named `file` holds. It never fails: what is wrong is among the findings of
/// [`check`](crate::check::check).
pub fn read(file: &str, bytes: &[u8]) -> Document {
    let mut found = Found::default();
    let source = readable(file, bytes, &mut found);
    let root = source.as_ref().and_then(|source| tree::build(source, &mut found));
    let source = source.unwrap_or_else(|| Source::new(file, ""));
    let intact = root.is_some() && found.is_empty();
    if let Some(root) = &root {
        validate::walk(&source, root, &Shape::Record(&fields::BLUEPRINT), &mut found);
    }
    let written = raw::read(root.as_ref());
    Document { source, root, written, found, intact }
}

impl Document {
    /// The file's name.
    pub fn file(&self) -> &str {
        &self.source.file
    }

    /// What the text alone gave away, checks between values aside.
    pub fn findings(&self) -> Findings {
        self.found.clone().into_findings(&self.source.file)
    }

    /// Whether the text is YAML at all.
    pub fn is_yaml(&self) -> bool {
        self.root.is_some()
    }

    /// The document as plain data; `None` if it is not YAML, or uses what blueprints do without.
    pub fn data(&self) -> Option<Value> {
        self.root.as_ref().and_then(raw::value)
    }

    /// The document's findings, and what a later stage found wrong with its values.
    pub fn findings_with(&self, problems: &[Problem]) -> Findings {
        let mut found = self.found.clone();
        for problem in problems {
            let steps: Vec<Step<'_>> =
                problem.keys.iter().map(|key| key.parse().map_or(Step::Key(key), Step::Item)).collect();
            let severity = if problem.code == Code::Advice { Severity::Warning } else { Severity::Error };
            found.add(&self.source, || {
                let remark = Remark::error(problem.code, self.value_at(&steps), &*problem.message);
                Remark { severity, ..remark }.about(show(&steps)).maybe_hint(problem.hint.clone())
            });
        }
        found.into_findings(&self.source.file)
    }

    pub(crate) fn written(&self) -> &Written {
        &self.written
    }

    pub(crate) fn found(&self) -> Found {
        self.found.clone()
    }

    pub(crate) fn source(&self) -> &Source {
        &self.source
    }

    /// Whether the text has a value at `steps`.
    pub(crate) fn contains(&self, steps: &[Step<'_>]) -> bool {
        let Some(root) = &self.root else { return false };
        let found = steps.iter().try_fold(root, |node, step| match step {
            Step::Key(key) => node.entry(key).map(|entry| &entry.value),
            Step::Item(item) => node.items().get(*item),
        });
        found.is_some()
    }

    /// Where the value at `steps` is, or the closest place around it.
    pub(crate) fn value_at(&self, steps: &[Step<'_>]) -> Span {
        self.locate(steps).1
    }

    /// Where the key of the value at `steps` is, or the closest place around it.
    pub(crate) fn key_at(&self, steps: &[Step<'_>]) -> Span {
        self.locate(steps).0
    }

    fn locate(&self, steps: &[Step<'_>]) -> (Span, Span) {
        let Some(mut node) = self.root.as_ref() else { return <(Span, Span)>::default() };
        let mut at = (node.span, node.span);
        for step in steps {
            let next = match step {
                Step::Key(key) => node.entry(key).map(|entry| (&entry.value, Some(entry.key_span))),
                Step::Item(item) => node.items().get(*item).map(|node| (node, None)),
            };
            let Some((value, key)) = next else { return at };
            let value_at = validate::place(value, key);
            at = (key.unwrap_or(value_at), value_at);
            node = value;
        }
        at
    }
}

/// Whether `text` is a valid zone name.
pub(crate) fn is_zone(text: &str) -> bool {
    formats::Word::Zone.accepts(text)
}

/// The text of `bytes`, if it is text of a size that is worth reading.
fn readable(file: &str, bytes: &[u8], found: &mut Found) -> Option<Source> {
    if bytes.len() > BYTES_LIMIT {
        let message = format!("a blueprint has at most {} KiB; this file has more", BYTES_LIMIT / 1024);
        found.add(&Source::new(file, ""), || Remark::error(Code::TooLarge, Span::at(0), message));
        return None;
    }
    let text = match std::str::from_utf8(bytes) {
        Ok(text) => text,
        Err(error) => {
            let valid = std::str::from_utf8(&bytes[..error.valid_up_to()]).unwrap_or_default();
            let byte = bytes.get(error.valid_up_to()).copied().unwrap_or_default();
            let source = Source::new(file, valid);
            let message = format!("this is not UTF-8: the byte 0x{byte:02x} begins no character");
            let remark = Remark::error(Code::BadText, Span::at(source.text.len()), message);
            found.add(&source, || remark.hint("save the file as UTF-8"));
            return None;
        }
    };
    let source = Source::new(file, text);
    let refused = |c: char| is_unshowable(c) && !matches!(c, '\n' | '\r' | '\t');
    if let Some((at, c)) = source.text.char_indices().find(|(_, c)| refused(*c)) {
        let message =
            format!("the invisible character U+{:04X} does not belong into a blueprint", u32::from(c));
        let remark = Remark::error(Code::BadText, Span { start: at, end: at + c.len_utf8() }, message);
        found.add(&source, || remark.hint("remove it, or write it as an escape in double quotes"));
        return None;
    }
    Some(source)
}

#[cfg(test)]
mod tests;
