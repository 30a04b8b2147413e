//! Shared formatting: colours, wrapping, durations, sizes and terminal-safe JSON.
//!
//! Durations and sizes are formatted here: `jiff` has no "two largest units" format, and `bytesize` would save ten lines.

use std::fmt::Write as _;

use castrum_model::names::Timestamp;
pub use castrum_model::units::{bytes, counted};
use castrum_state::text::{clean, is_hostile};
use itertools::Itertools;
use serde::Serialize;
use serde_json::Value;
use unicode_width::UnicodeWidthStr as _;

use super::Opts;

/// The style of a piece of text. The text must also be clear without colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Tone {
    Plain,
    Good,
    Bad,
    Warn,
    Change,
    Dim,
    Bold,
}

/// Wraps `text` in the ANSI colour of `tone` if `color` is set.
pub(crate) fn paint(color: bool, tone: Tone, text: &str) -> String {
    let code = match tone {
        _ if !color || text.is_empty() => return text.to_owned(),
        Tone::Plain => return text.to_owned(),
        Tone::Good => 32,
        Tone::Bad => 31,
        Tone::Warn => 33,
        Tone::Change => 36,
        Tone::Dim => 2,
        Tone::Bold => 1,
    };
    format!("\u{1b}[{code}m{text}\u{1b}[0m")
}

/// Shortens `text` to `width` columns by dropping whole words, marked with `…`. A width of 0 keeps everything.
pub(crate) fn fit(text: &str, width: usize) -> String {
    if width == 0 || text.width() <= width {
        return text.to_owned();
    }
    let mut out = String::new();
    for word in words(text) {
        if out.width() + word.width() + 2 > width {
            break;
        }
        out.push_str(word);
        out.push(' ');
    }
    out.push('…');
    out
}

/// Cleans `text`, and cuts out its middle if it exceeds `max_chars`. A chain of errors has its cause at the end.
pub(crate) fn shorten(text: &str, max_chars: usize) -> String {
    let mut chars: Vec<char> = clean(text).chars().collect();
    if chars.len() > max_chars {
        let kept = (max_chars - 1) / 2;
        chars = [&chars[..kept], &['…'], &chars[chars.len() - kept..]].concat();
    }
    chars.into_iter().collect()
}

/// Splits `text` at spaces. A span in backticks, such as a command to copy, stays in one piece.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let balanced = text.matches('`').count().is_multiple_of(2);
    let mut quoted = false;
    text.split(move |char| {
        quoted ^= balanced && char == '`';
        char == ' ' && !quoted
    })
}

/// Wraps `text` into lines of at most `width` columns; all but the first begin with `indent` spaces.
/// A word that is longer than a line overflows it.
pub(crate) fn wrap(text: &str, width: usize, indent: usize) -> String {
    let max_width = width.max(indent + 20);
    if width == 0 || text.width() <= width {
        return text.to_owned();
    }

    let trimmed = text.trim_start();
    let lead = text.len() - trimmed.len();
    let mut out = " ".repeat(lead);
    let mut used = lead;
    for (at, word) in words(trimmed).enumerate() {
        let size = word.width();
        if at > 0 && used + 1 + size > max_width {
            out.truncate(out.trim_end().len());
            out.push('\n');
            out.push_str(&" ".repeat(indent));
            used = indent;
        } else if at > 0 {
            out.push(' ');
            used += 1;
        }
        used += size;
        out.push_str(word);
    }
    out
}

/// Formats a duration: `0.4s`, `12s`, `1m 23s`, `2h 05m`, `3d 4h`.
pub fn duration(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0..10 => format!("{seconds}.{}s", ms % 1000 / 100),
        10..60 => format!("{seconds}s"),
        60..3600 => format!("{}m {:02}s", seconds / 60, seconds % 60),
        3600..86400 => format!("{}h {:02}m", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d {}h", seconds / 86400, seconds / 3600 % 24),
    }
}

/// Formats the time since `since` like [`duration`], without tenths. Returns `None` for the zero timestamp,
/// which means unknown.
pub(crate) fn age(since: Timestamp, now: Timestamp) -> Option<String> {
    let ms = now.since(since);
    (since != Timestamp(0)).then(|| if ms < 10_000 { format!("{}s", ms / 1000) } else { duration(ms) })
}

/// Joins `items` with commas.
pub(crate) fn comma_list(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).join(", ")
}

/// Escapes `text` for XML.
pub(crate) fn xml(text: &str) -> String {
    let entities = [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&quot;"), ('\'', "&#39;")];
    entities.iter().fold(clean(text), |text, (char, entity)| text.replace(*char, entity))
}

/// Returns the start of an SVG image, up to and including its style sheet.
pub(crate) fn svg_header(width: u64, height: u64, title: &str, description: &str, style: &str) -> String {
    let title = xml(title);
    let description = xml(description);
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\" \
         role=\"img\" aria-labelledby=\"title desc\">\n<title id=\"title\">{title}</title>\n<desc id=\"desc\">{description}</desc>\n\
         <style>{style}</style>\n"
    )
}

/// Quotes `word` for the shell if necessary.
pub(crate) fn shell_word(word: &str) -> String {
    let plain = |char: char| char.is_ascii_alphanumeric() || "-_./:@%+=,".contains(char);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", clean(word).replace('\'', "'\\''"))
    }
}

/// Passes every key and string in `value` through `clean`, which also joins lines and truncates long text.
pub(crate) fn safe(value: Value) -> Value {
    match value {
        Value::String(text) => Value::String(clean(&text)),
        Value::Array(items) => items.into_iter().map(safe).collect(),
        Value::Object(fields) => fields.into_iter().map(|(key, value)| (clean(&key), safe(value))).collect(),
        other => other,
    }
}

/// Serializes indented JSON with terminal control characters escaped.
pub fn json_text(value: &Value) -> String {
    escaped(&serde_json::to_string_pretty(value).unwrap_or_default()) + "\n"
}

/// Serializes single-line JSON with terminal control characters escaped.
pub fn json_line(value: &impl Serialize) -> String {
    escaped(&serde_json::to_string(value).unwrap_or_default()) + "\n"
}

/// Escapes terminal control characters. In JSON they occur only inside strings, so the value is unchanged.
fn escaped(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    for char in json.chars() {
        if char != '\n' && is_hostile(char) {
            for unit in char.encode_utf16(&mut [0; 2]) {
                let _ = write!(out, "\\u{unit:04x}");
            }
        } else {
            out.push(char);
        }
    }
    out
}

/// Serializes YAML without terminal control characters.
pub fn yaml(value: &Value) -> String {
    serde_saphyr::to_string(&safe(value.clone())).unwrap_or_else(|_| json_text(value))
}

/// A text buffer that wraps and colours lines according to its options.
#[derive(Debug)]
pub(crate) struct Text {
    pub(crate) out: String,
    pub(crate) opts: Opts,
}

impl Text {
    pub(crate) fn new(opts: &Opts) -> Self {
        Self { out: String::new(), opts: *opts }
    }

    /// Adds a line without wrapping it.
    pub(crate) fn line(&mut self, line: &str) {
        self.out.push_str(line);
        self.out.push('\n');
    }

    /// Adds a line, wrapped to the width. Continuation lines begin with `indent` spaces.
    pub(crate) fn wrapped(&mut self, indent: usize, line: &str) {
        self.styled(Tone::Plain, indent, line);
    }

    /// Like [`Self::wrapped`], in the colour of `tone`.
    pub(crate) fn styled(&mut self, tone: Tone, indent: usize, line: &str) {
        self.line(&paint(self.opts.color, tone, &wrap(line, self.opts.width, indent)));
    }

    /// Adds an empty line, unless the buffer is empty.
    pub(crate) fn separate(&mut self) {
        if !self.out.is_empty() {
            self.out.push('\n');
        }
    }

    /// Adds a heading, followed by rendered lines such as a table.
    pub(crate) fn section(&mut self, title: &str, body: &str) {
        self.heading(title);
        self.out.push_str(body);
    }

    /// Starts the section for `items`, unless there are none.
    pub(crate) fn heading_if_any(&mut self, title: &str, items: impl IntoIterator) {
        if items.into_iter().next().is_some() {
            self.heading(title);
        }
    }

    /// Starts a section with a bold heading.
    pub(crate) fn heading(&mut self, title: &str) {
        self.separate();
        self.line(&paint(self.opts.color, Tone::Bold, title));
    }
}
