//! Composes one document from a blueprint file, the files that it extends and the values of its variables.
//!
//! The text of every input is appended to one [`Source`], so each node keeps the position at which it was written.

pub(super) mod variables;

use std::io;
use std::path::{Path, PathBuf};

use super::finding::{Code, DiagnosticCollector, SpanDiagnostic};
use super::scalar::ScalarValue;
use super::source::{Source, Span};
use super::tree::{self, Kind, Node};
use super::{Document, decode_source};
use variables::VariableInputs;

pub(super) const EXTENDS: &str = "extends";
/// The longest chain of `extends`. The limit also ends a cycle.
const MAX_BASES: usize = 8;

/// Like [`read`](super::read), but merges the blueprint into the files that it extends and expands its variables.
/// `read_file` returns the content of an extended file.
pub fn compose(
    path: &Path,
    bytes: &[u8],
    inputs: &VariableInputs,
    read_file: &dyn Fn(&Path) -> io::Result<Vec<u8>>,
) -> Document {
    let file = path.display().to_string();
    let mut diagnostics = DiagnosticCollector::default();
    let source = decode_source(&file, bytes, &mut diagnostics);
    let root = source.as_ref().and_then(|source| tree::build(source, &mut diagnostics));
    let mut composer = Composer { source: source.unwrap_or_else(|| Source::new(&file, "")), diagnostics };
    let mut root = root.and_then(|root| composer.merge_bases(path, root, read_file));
    let variables = root.as_mut().map(|root| variables::expand(&mut composer, root, inputs));
    let document = Document::from_tree(composer.source, root, composer.diagnostics);
    Document { variables: variables.unwrap_or_default(), ..document }
}

/// The text of all inputs so far, and their diagnostics.
pub(super) struct Composer {
    source: Source,
    diagnostics: DiagnosticCollector,
}

impl Composer {
    pub(super) fn error(&mut self, code: Code, span: Span, message: String, hint: &str) {
        self.diagnostics.add(&self.source, || SpanDiagnostic::new(code, span, message).hint(hint));
    }

    pub(super) fn has_errors(&self) -> bool {
        !self.diagnostics.is_empty()
    }

    /// Whether any input contains `text`, even in a value that an overlay replaced.
    pub(super) fn mentions(&self, text: &str) -> bool {
        self.source.text.contains(text)
    }

    /// Appends an input and returns the tree that `parse` builds from it. `None` if an error was reported.
    pub(super) fn append(
        &mut self,
        file: &str,
        bytes: &[u8],
        parse: impl FnOnce(&Source, &mut DiagnosticCollector) -> Option<Node>,
    ) -> Option<Node> {
        let source = decode_source(file, bytes, &mut self.diagnostics)?;
        let mut root = parse(&source, &mut self.diagnostics)?;
        shift(&mut root, self.source.append(&source));
        Some(root)
    }

    /// Merges `root`, the tree of the file at `path`, into its chain of bases. `None` if a base is unusable.
    fn merge_bases(
        &mut self,
        path: &Path,
        root: Node,
        read_file: &dyn Fn(&Path) -> io::Result<Vec<u8>>,
    ) -> Option<Node> {
        let extends_at = root.entry(EXTENDS).map(|entry| entry.key_span);
        let sets_name = root.entry("name").is_some();

        let mut path = path.to_owned();
        let mut base = root;
        let mut overlays = Vec::new();
        while let Some(extends) = base.entry(EXTENDS) {
            path = self.base_path(&path, &extends.value, overlays.len())?;
            let bytes = read_file(&path).inspect_err(|error| {
                let message = format!("cannot read the base blueprint `{}`: {error}", path.display());
                let hint = "write the path relative to the file that contains `extends`";
                self.error(Code::UnknownReference, extends.value.span, message, hint);
            });
            let next = self.append(&path.display().to_string(), &bytes.ok()?, tree::build)?;
            overlays.push(std::mem::replace(&mut base, next));
        }

        for overlay in overlays.into_iter().rev() {
            merge(&mut base, overlay);
        }

        // The name in the lock file is the only thing that tells one environment's state from another's.
        let inherits_name =
            !sets_name && base.entry("name").is_some_and(|name| !variables::has_reference(&name.value));
        if inherits_name && let Some(span) = extends_at {
            let message = "an overlay is a separate cluster, so it needs its own `name`".to_owned();
            let hint = "add `name` to this file, or use a variable in the base's `name`";
            self.error(Code::MissingKey, span, message, hint);
        }
        Some(base)
    }

    /// Resolves the value of `extends` in the file at `path`, which is `depth` files below the first one.
    fn base_path(&mut self, path: &Path, extends: &Node, depth: usize) -> Option<PathBuf> {
        let literal = if variables::has_reference(extends) { None } else { extends.text() };
        let (message, hint) = match literal {
            Some(base) if depth < MAX_BASES => return Some(path.parent().unwrap_or(path).join(base)),
            Some(_) => (
                format!("`extends` forms a cycle, or a chain of more than {MAX_BASES} files"),
                "remove `extends` from the base blueprint",
            ),
            None => {
                ("`extends` must be one path, without variables".to_owned(), "write `extends: base.yaml`")
            }
        };
        self.error(Code::BadValue, extends.span, message, hint);
        None
    }
}

/// Moves every span in `node` by `offset` bytes.
fn shift(node: &mut Node, offset: usize) {
    let moved = |span: Span| Span { start: span.start + offset, end: span.end + offset };
    node.span = moved(node.span);
    match &mut node.kind {
        Kind::List(items, _) => {
            for item in items {
                shift(item, offset);
            }
        }
        Kind::Map(entries, _) => {
            for entry in entries {
                entry.key_span = moved(entry.key_span);
                shift(&mut entry.value, offset);
            }
        }
        Kind::Scalar(..) | Kind::Alias(_) | Kind::Rejected => {}
    }
}

/// Applies `patch` to `base` as a JSON merge patch (RFC 7396). Unlike there, a value that replaces nothing is kept as it is
/// written, so that validation reports a `null` that deletes nothing. A key without a value does not delete either.
fn merge(base: &mut Node, patch: Node) {
    match (&mut base.kind, patch.kind) {
        (Kind::Map(entries, _), Kind::Map(patches, _)) => {
            for patch in patches {
                let deletes = patch.value.scalar_value() == Some(ScalarValue::Null)
                    && patch.value.span.start < patch.value.span.end;
                match entries.iter().position(|entry| entry.key == patch.key) {
                    Some(index) if deletes => drop(entries.remove(index)),
                    Some(index) => {
                        if !matches!(patch.value.kind, Kind::Map(..)) {
                            entries[index].key_span = patch.key_span;
                        }
                        merge(&mut entries[index].value, patch.value);
                    }
                    None => entries.push(patch),
                }
            }
        }
        (_, kind) => *base = Node::new(patch.span, kind),
    }
}

#[cfg(test)]
mod tests;
