//! Blueprint diagnostics: collects errors and warnings with their positions, and renders them as text or JSON.

use std::fmt::Write as _;

use annotate_snippets::{AnnotationKind, Group, Level, Renderer, Snippet};
use castrum_model::diagnostic::{Severity, is_unprintable};
use castrum_model::units::counted;
use schemars::JsonSchema;
use serde::Serialize;

use super::source::{Excerpt, HIDDEN_LINE, Source, Span};

/// Diagnostics beyond this limit are only counted, because a malicious file could produce millions.
const MAX_SHOWN: usize = 100;

/// The machine-readable kind of a diagnostic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Code {
    /// The input exceeds a size or nesting limit.
    TooLarge,
    /// Invalid UTF-8, or control or invisible characters.
    BadText,
    YamlSyntax,
    /// An unsupported YAML feature: tags, directives, multiple documents, or an anchor or alias in a key.
    YamlFeature,
    DuplicateKey,
    /// A key that is not valid at its position.
    UnknownKey,
    MissingKey,
    WrongType,
    /// An invalid value of the right type.
    BadValue,
    /// An invalid setting whose value may be a secret. No diagnostic shows the line of the value.
    BadSecret,
    BadName,
    UnknownReference,
    DuplicateValue,
    Conflict,
    /// A name or path that is reserved for Castrum or the operating system.
    Reserved,
    /// A master count other than 1, 3, 5 or 7.
    Quorum,
    /// A valid but inadvisable configuration. This is a warning.
    Advice,
    /// A secret that is written into the blueprint. This is a warning, and no diagnostic shows the line of the value.
    PlaintextSecret,
    /// A layout that `fmt` cannot reformat safely.
    Layout,
}

impl Code {
    /// Whether the blueprint stays usable. All other codes are errors.
    pub fn is_warning(self) -> bool {
        matches!(self, Self::Advice | Self::PlaintextSecret)
    }
}

/// An error or warning at a position in a blueprint.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Finding {
    pub severity: Severity,
    pub code: Code,
    /// The path of the value, such as `groups.masters.count`. Empty for the whole file.
    pub path: String,
    /// The base blueprint or variable input that has the value. `None` for the file of the [`Findings`].
    pub file: Option<String>,
    /// The line, from 1.
    pub line: usize,
    /// The column in characters, from 1.
    pub column: usize,
    /// The source line, or an excerpt around the span if the line is long.
    pub source: String,
    /// The offset of the span in `source`, in characters.
    pub caret: usize,
    /// The width of the span in `source`, in characters.
    pub width: usize,
    pub message: String,
    pub hint: Option<String>,
}

/// All diagnostics for one file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("`{file}` is not a valid blueprint: {}", self.summary())]
pub struct Findings {
    pub file: String,
    /// The diagnostics, sorted by position.
    pub list: Vec<Finding>,
    /// How many more diagnostics were found. If any of them is an error, `list` contains an error too.
    pub omitted: usize,
}

impl Findings {
    pub fn count(&self, severity: Severity) -> usize {
        self.list.iter().filter(|finding| finding.severity == severity).count()
    }

    /// Whether any diagnostic is an error, which makes the blueprint unusable.
    pub fn has_errors(&self) -> bool {
        self.list.iter().any(|finding| finding.severity == Severity::Error)
    }

    /// Removes the source text from every diagnostic on a line that may contain a secret.
    pub fn hide_secrets(&mut self) {
        let secrets = self
            .list
            .iter()
            .filter(|finding| matches!(finding.code, Code::BadSecret | Code::PlaintextSecret));
        let lines: Vec<usize> = secrets.map(|finding| finding.line).collect();
        for finding in self.list.iter_mut().filter(|finding| lines.contains(&finding.line)) {
            HIDDEN_LINE.clone_into(&mut finding.source);
            finding.caret = 0;
            finding.width = 1;
        }
    }

    /// Renders the diagnostics as text, each with position, message, source line and hint.
    pub fn render(&self) -> String {
        let mut out = String::new();
        for finding in &self.list {
            let _ = writeln!(out, "{}\n", finding.render(finding.file.as_ref().unwrap_or(&self.file)));
        }
        if self.omitted > 0 {
            let _ = writeln!(out, "... and {} more findings", self.omitted);
        }
        out
    }

    /// Returns a short summary, such as `2 errors, 1 warning`.
    pub fn summary(&self) -> String {
        let errors = self.count(Severity::Error);
        let warnings = self.count(Severity::Warning);
        match (errors, warnings) {
            (0, 0) => "no errors or warnings".to_owned(),
            (_, 0) => counted(errors, "error"),
            (0, _) => counted(warnings, "warning"),
            _ => format!("{}, {}", counted(errors, "error"), counted(warnings, "warning")),
        }
    }
}

impl Finding {
    fn render(&self, file: &str) -> String {
        // The name of a file or of a `--var` is outside input too.
        let file = file.replace(is_unprintable, "\u{fffd}");
        // The position goes into the title, where editors find it. The library would compute the column from the
        // excerpt, which is wrong for a shortened or redacted line.
        let prefix = format!("{file}:{}:{}: {}", self.line, self.column, self.severity);
        let offset = |chars| self.source.char_indices().nth(chars).map_or(self.source.len(), |(at, _)| at);
        let span = AnnotationKind::Primary.span(offset(self.caret)..offset(self.caret + self.width));
        let snippet = Snippet::source(&self.source).line_start(self.line).annotation(span);
        let group = Group::with_title(Level::ERROR.with_name(prefix).primary_title(&self.message))
            .elements((!self.source.is_empty()).then_some(snippet))
            .elements(self.hint.iter().map(|hint| Level::HELP.with_name("hint").message(hint)));
        Renderer::plain().render(&[group])
    }
}

/// A diagnostic whose position is still a byte span.
pub(crate) struct SpanDiagnostic {
    code: Code,
    path: String,
    span: Span,
    message: String,
    hint: Option<String>,
}

impl SpanDiagnostic {
    pub(crate) fn new(code: Code, span: Span, message: impl Into<String>) -> Self {
        Self { code, path: String::new(), span, message: message.into(), hint: None }
    }

    /// Sets the path of the value that the diagnostic refers to.
    pub(crate) fn with_path(mut self, path: impl Into<String>) -> Self {
        self.path = path.into();
        self
    }

    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    pub(crate) fn maybe_hint(mut self, hint: Option<impl Into<String>>) -> Self {
        self.hint = hint.map(Into::into);
        self
    }
}

/// Collects diagnostics during parsing and validation.
#[derive(Debug, Clone, Default)]
pub(crate) struct DiagnosticCollector {
    list: Vec<Finding>,
    omitted: usize,
}

impl DiagnosticCollector {
    /// Adds an error. Beyond `MAX_SHOWN` diagnostics it is only counted, and the closure is not called.
    ///
    /// If the list is full of warnings, the error replaces the last one, so that they never hide all errors.
    pub(crate) fn add(&mut self, source: &Source, diagnostic: impl FnOnce() -> SpanDiagnostic) {
        if self.is_full() {
            self.omitted += 1;
            if self.list.iter().rev().any(|finding| finding.severity == Severity::Error) {
                return;
            }
            self.list.pop();
        }

        let SpanDiagnostic { code, path, span, message, hint } = diagnostic();
        let severity = if code.is_warning() { Severity::Warning } else { Severity::Error };
        let (source_file, _) = source.file_at(span.start);
        let Excerpt { line, column, text: source, caret, width } = source.excerpt(span);
        let file = Some(source_file.to_owned());
        self.list.push(Finding {
            severity,
            code,
            path,
            file,
            line,
            column,
            source,
            caret,
            width,
            message,
            hint,
        });
    }

    /// Like [`Self::add`], for a diagnostic that may be a warning.
    pub(crate) fn add_with_code(
        &mut self,
        source: &Source,
        code: Code,
        diagnostic: impl FnOnce() -> SpanDiagnostic,
    ) {
        if code.is_warning() && self.is_full() {
            self.omitted += 1;
        } else {
            self.add(source, diagnostic);
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.list.len() >= MAX_SHOWN
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Returns the collected diagnostics, sorted by position.
    pub(crate) fn into_findings(mut self, file: &str) -> Findings {
        for finding in &mut self.list {
            finding.file.take_if(|own| own == file);
        }
        self.list
            .sort_by_key(|finding| (finding.file.clone(), finding.line, finding.column, finding.severity));
        let mut findings = Findings { file: file.to_owned(), list: self.list, omitted: self.omitted };
        findings.hide_secrets();
        findings
    }
}
