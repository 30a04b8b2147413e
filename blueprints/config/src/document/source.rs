//! The source text of a blueprint: maps offsets to lines and columns, and cuts redacted excerpts for diagnostics.

use castrum_model::diagnostic::{has_url_credentials, is_private_key, sanitize_char};

const EXCERPT_CHARS: usize = 110;
/// The excerpt of a line that may contain a secret.
pub(super) const HIDDEN_LINE: &str = "(this line is not shown)";

/// A byte range in the source text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Span {
    pub(crate) start: usize,
    /// The end offset, exclusive.
    pub(crate) end: usize,
}

impl Span {
    pub(crate) fn at(offset: usize) -> Self {
        Self { start: offset, end: offset }
    }
}

/// A file's name and text, with the offsets of its lines.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    pub(crate) file: String,
    /// The text, without a byte order mark.
    pub(crate) text: String,
    line_starts: Vec<usize>,
    /// The offset in `text` and the name of each appended file.
    appended: Vec<(usize, String)>,
}

/// The source text shown for a diagnostic.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Excerpt {
    /// The line, from 1.
    pub(crate) line: usize,
    /// The column in characters, from 1.
    pub(crate) column: usize,
    /// The line, or the part around the span if the line is long.
    pub(crate) text: String,
    /// The offset of the span in `text`, in characters.
    pub(crate) caret: usize,
    /// The width of the span in `text`, in characters. At least 1.
    pub(crate) width: usize,
}

impl Source {
    pub(crate) fn new(file: &str, text: &str) -> Self {
        let text = text.to_owned();
        let bytes = text.as_bytes();
        let ends_line =
            |at: usize| bytes[at] == b'\n' || (bytes[at] == b'\r' && bytes.get(at + 1) != Some(&b'\n'));
        let after_breaks = (0..bytes.len()).filter(|at| ends_line(*at)).map(|at| at + 1);
        let line_starts = std::iter::once(0).chain(after_breaks).collect();
        Self { file: file.to_owned(), text, line_starts, appended: Vec::new() }
    }

    /// Appends the text of another file on a new line, and returns its offset.
    pub(crate) fn append(&mut self, other: &Self) -> usize {
        self.text.push('\n');
        let offset = self.text.len();
        self.text.push_str(&other.text);
        self.line_starts.extend(other.line_starts.iter().map(|start| start + offset));
        self.appended.push((offset, other.file.clone()));
        offset
    }

    /// The name of the file that contains `offset`, and the number of lines before that file.
    pub(crate) fn file_at(&self, offset: usize) -> (&str, usize) {
        let appended = self.appended.iter().rfind(|(start, _)| *start <= offset);
        appended.map_or((self.file.as_str(), 0), |(start, file)| (file.as_str(), self.line(*start) - 1))
    }

    /// The line that `offset` is on, from 1.
    pub(crate) fn line(&self, offset: usize) -> usize {
        self.line_starts.partition_point(|start| *start <= offset)
    }

    /// The column of `offset` in characters, from 0.
    pub(crate) fn indent(&self, offset: usize) -> usize {
        let start = self.line_starts[self.line(offset) - 1];
        self.text.get(start..offset).map_or(0, |before| before.chars().count())
    }

    /// The offset of a line (from 1), or the end of the text if it has fewer lines.
    pub(crate) fn line_start(&self, line: usize) -> usize {
        self.line_starts.get(line - 1).copied().unwrap_or(self.text.len())
    }

    /// The text of a line (from 1), without its break.
    pub(crate) fn line_text(&self, line: usize) -> &str {
        let start = self.line_start(line);
        let end = self.line_start(line + 1);
        self.text.get(start..end).unwrap_or("").trim_end_matches(['\n', '\r'])
    }

    pub(crate) fn slice(&self, span: Span) -> &str {
        self.text.get(span.start..span.end).unwrap_or("")
    }

    pub(crate) fn excerpt(&self, span: Span) -> Excerpt {
        let line = self.line(span.start);
        let line_text = self.line_text(line);
        let line = line - self.file_at(span.start).1;
        let before = self.indent(span.start);
        let covered = self.slice(span).split(['\n', '\r']).next().unwrap_or("").trim_end().chars().count();
        // Never echo a line that may contain a private key or a password.
        if is_private_key(line_text) || has_url_credentials(line_text) {
            let text = HIDDEN_LINE.to_owned();
            return Excerpt { line, column: before + 1, text, caret: 0, width: 1 };
        }
        let fits = line_text.chars().nth(EXCERPT_CHARS).is_none() || before <= EXCERPT_CHARS * 2 / 3;
        let skipped = if fits { 0 } else { before - EXCERPT_CHARS / 3 };
        let text: String = line_text.chars().skip(skipped).take(EXCERPT_CHARS).map(sanitize_char).collect();
        let caret = before - skipped;
        let remaining = text.chars().count().saturating_sub(caret);
        Excerpt { line, column: before + 1, text, caret, width: covered.min(remaining).max(1) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_and_columns_count_characters() {
        let source = Source::new("f", "a: ä\r\nbb: x\rc: y\n");
        let at = |needle: &str| source.text.find(needle).expect("in the text");
        assert_eq!((source.line(at("x")), source.indent(at("x"))), (2, 4));
        assert_eq!((source.line(at("y")), source.indent(at("y"))), (3, 3));
        assert_eq!(source.line_text(1), "a: ä");
        assert_eq!(source.line_text(4), "");
    }

    #[test]
    fn long_line_is_cut_around_the_span() {
        let source = Source::new("f", &format!("{}HERE{}", "x".repeat(500_000), "y".repeat(500_000)));
        let excerpt = source.excerpt(Span { start: 500_000, end: 500_004 });
        assert_eq!(excerpt.column, 500_001);
        assert!(excerpt.text.chars().count() <= EXCERPT_CHARS);
        assert!(excerpt.text[excerpt.caret..].starts_with("HERE"));
    }

    #[test]
    fn private_key_is_redacted_from_excerpts() {
        let source = Source::new("f", "key: -----BEGIN OPENSSH PRIVATE KEY-----\n");
        assert!(!source.excerpt(Span { start: 5, end: 20 }).text.contains("BEGIN"));
    }
}
