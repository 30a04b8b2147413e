//! Parses a blueprint into a tree with source positions and reports all syntax, type and key errors at once.
//!
//! Read in this order: `tree` (YAML to nodes), `fields` (the field table), `validate` (checks the tree against the
//! table), `raw` (converts the tree to types). Rules that involve several values are in [`check`](crate::check).
//! [`schema`], [`explain`] and [`fmt`] are driven by the same table. [`compose()`] adds overlays and variables.

mod compose;
pub mod explain;
mod fields;
mod finding;
pub mod fmt;
pub(crate) mod formats;
pub(crate) mod path;
pub(crate) mod raw;
mod scalar;
pub mod scale;
pub mod schema;
pub mod software;
mod source;
mod tree;
mod types;
mod validate;

use std::collections::{BTreeMap, BTreeSet};

use castrum_input::{Undecodable, limits};
use castrum_model::diagnostic::is_unprintable;
use serde_json::Value;

use path::{Step, show};
use raw::RawBlueprint;
use source::{Source, Span};
use tree::Node;

pub use compose::compose;
pub use compose::variables::{ENV_PREFIX, Variable, VariableInputs};
pub use fields::API_VERSION;
pub use finding::{Code, Finding, Findings};
pub(crate) use finding::{DiagnosticCollector, SpanDiagnostic};
pub use formats::{duration, parse_chart, seconds};

/// The maximum size of a blueprint in bytes. Reading one more byte is enough to detect an oversized file.
pub const BYTES_LIMIT: usize = limits::BLUEPRINT_BYTES;

/// A parsed blueprint file with its syntax, type and key diagnostics.
#[derive(Debug, Clone)]
pub struct Document {
    pub(crate) source: Source,
    root: Option<Node>,
    pub(crate) raw: RawBlueprint,
    pub(crate) diagnostics: DiagnosticCollector,
    /// Whether the tree represents the whole text, without YAML errors.
    intact: bool,
    /// The declared variables by name. Only [`compose()`] sets them.
    pub variables: BTreeMap<String, Variable>,
}

/// A problem that a later stage found in a blueprint value, such as an unknown stack setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The key path of the value. If the document lacks the value, the closest enclosing position is shown.
    pub keys: Vec<String>,
    /// The kind of problem. [`Code::is_warning`] gives its severity.
    pub code: Code,
    pub message: String,
    pub hint: Option<String>,
}

impl Problem {
    /// A problem with the value at the path `keys`.
    pub fn new(keys: &[&str], code: Code, message: impl Into<String>, hint: &str) -> Self {
        let keys = keys.iter().map(ToString::to_string).collect();
        Self { keys, code, message: message.into(), hint: Some(hint.to_owned()) }
    }
}

/// Parses `bytes` as the blueprint file named `file`. Never fails: [`check`](crate::check::check) reports the
/// errors.
pub fn read(file: &str, bytes: &[u8]) -> Document {
    let mut diagnostics = DiagnosticCollector::default();
    let source = decode_source(file, bytes, &mut diagnostics);
    let root = source.as_ref().and_then(|source| tree::build(source, &mut diagnostics));
    Document::from_tree(source.unwrap_or_else(|| Source::new(file, "")), root, diagnostics)
}

impl Document {
    /// Validates `root` against the field table. `diagnostics` has the errors from building the tree.
    fn from_tree(source: Source, root: Option<Node>, mut diagnostics: DiagnosticCollector) -> Self {
        let intact = root.is_some() && diagnostics.is_empty();
        if let Some(root) = &root {
            validate::walk(&source, root, &mut diagnostics);
        }
        let raw = raw::read(root.as_ref());
        Self { source, root, raw, diagnostics, intact, variables: BTreeMap::new() }
    }

    /// Whether the blueprint extends another file.
    pub fn is_overlay(&self) -> bool {
        self.contains(&[Step::Key(compose::EXTENDS)])
    }

    /// Whether the blueprint is YAML without a `state` section. It need not be valid otherwise.
    pub fn has_local_state(&self) -> bool {
        self.is_yaml() && !self.contains(&[Step::Key("state")])
    }

    pub fn file(&self) -> &str {
        &self.source.file
    }

    /// Returns the syntax, type and key diagnostics. Those of cross-field validation are not included.
    pub fn findings(&self) -> Findings {
        self.diagnostics.clone().into_findings(&self.source.file)
    }

    /// Whether the text is one YAML document within the size limits, even if it is not a valid blueprint.
    pub fn is_yaml(&self) -> bool {
        self.root.is_some()
    }

    /// Returns the document as JSON, or `None` if it is not YAML or uses unsupported YAML features.
    pub fn data(&self) -> Option<Value> {
        self.root.as_ref().and_then(raw::value)
    }

    /// Returns the document's diagnostics together with `problems` from a later stage.
    pub fn findings_with(&self, problems: &[Problem]) -> Findings {
        let mut diagnostics = self.diagnostics.clone();
        for problem in problems {
            let steps: Vec<Step<'_>> =
                problem.keys.iter().map(|key| key.parse().map_or(Step::Key(key), Step::Item)).collect();
            diagnostics.add_with_code(&self.source, problem.code, || {
                let diagnostic = SpanDiagnostic::new(problem.code, self.value_at(&steps), &problem.message);
                diagnostic.with_path(show(&steps)).maybe_hint(problem.hint.as_deref())
            });
        }
        diagnostics.into_findings(&self.source.file)
    }

    /// Whether the file itself has a value at the key path `steps`. Defaults do not count.
    pub(crate) fn contains(&self, steps: &[Step<'_>]) -> bool {
        let Some(root) = &self.root else { return false };
        steps.iter().try_fold(root, |node, step| Some(node.child(*step)?.0)).is_some()
    }

    /// The names of the entries of the top-level map `section` that have any of `keys`. Unlike [`Self::contains`] for each
    /// entry, this reads the map only once.
    pub(crate) fn entries_with(&self, section: &str, keys: &[&str]) -> BTreeSet<&str> {
        let entries =
            self.root.iter().filter_map(|root| root.entry(section)).flat_map(|map| map.value.entries());
        let matching = entries.filter(|entry| keys.iter().any(|key| entry.value.entry(key).is_some()));
        matching.map(|entry| &*entry.key).collect()
    }

    /// Returns the span of the value at `steps`, or the closest enclosing span.
    pub(crate) fn value_at(&self, steps: &[Step<'_>]) -> Span {
        self.locate(steps).1
    }

    /// Returns the span of the key at `steps`, or the closest enclosing span.
    pub(crate) fn key_at(&self, steps: &[Step<'_>]) -> Span {
        self.locate(steps).0
    }

    /// Returns the spans of the key and of the value at `steps`, or those of the closest enclosing value.
    fn locate(&self, steps: &[Step<'_>]) -> (Span, Span) {
        let Some(mut node) = self.root.as_ref() else { return <(Span, Span)>::default() };
        let mut spans = (node.span, node.span);
        for step in steps {
            let Some((value, key_span)) = node.child(*step) else { break };
            let value_span = validate::diagnostic_span(value, key_span);
            spans = (key_span.unwrap_or(value_span), value_span);
            node = value;
        }
        spans
    }
}

/// Whether `text` is a well-formed availability zone name.
pub(crate) fn is_zone(text: &str) -> bool {
    formats::StringFormat::Zone.accepts(text)
}

/// Decodes `bytes`, rejecting oversized input, other encodings than UTF-8 and UTF-16, and invisible characters.
fn decode_source(file: &str, bytes: &[u8], diagnostics: &mut DiagnosticCollector) -> Option<Source> {
    let source = match limits::BLUEPRINT.decode(bytes).map_err(std::io::Error::downcast::<Undecodable>) {
        Ok(text) => Source::new(file, &text),
        Err(Ok(Undecodable { before, cause })) => {
            let diagnostic =
                SpanDiagnostic::new(Code::BadText, Span::at(before.len()), format!("this line {cause}"));
            diagnostics.add(&Source::new(file, &before), || diagnostic.hint("save the file as UTF-8"));
            return None;
        }
        Err(Err(_too_large)) => {
            let message = format!("the file exceeds the blueprint size limit of {} KiB", BYTES_LIMIT / 1024);
            diagnostics
                .add(&Source::new(file, ""), || SpanDiagnostic::new(Code::TooLarge, Span::at(0), message));
            return None;
        }
    };

    let refused = |c: char| is_unprintable(c) && !matches!(c, '\n' | '\r' | '\t');
    if let Some((at, c)) = source.text.char_indices().find(|(_, c)| refused(*c)) {
        let message = format!("the invisible character U+{:04X} is not allowed in a blueprint", u32::from(c));
        let diagnostic =
            SpanDiagnostic::new(Code::BadText, Span { start: at, end: at + c.len_utf8() }, message);
        diagnostics.add(&source, || diagnostic.hint("remove it, or write it as an escape in double quotes"));
        return None;
    }

    Some(source)
}

#[cfg(test)]
mod tests;
