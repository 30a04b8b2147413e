//! Shared formatting: colours, wrapping, durations, sizes and terminal-safe JSON.
//!
//! Durations and sizes are formatted here: `jiff` has no "two largest units" format, and `bytesize` would save ten lines.

use std::fmt::Write as _;

use castrum_engine::text::{clean, is_hostile};
use castrum_model::names::Timestamp;
use serde::Serialize;
use serde_json::Value;
use unicode_width::UnicodeWidthStr as _;

/// The style of a piece of text. The text must also be clear without colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

/// `text` shortened to `width` columns by dropping whole words, marked with `…`. A width of 0 keeps everything.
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

/// Splits `text` at spaces. A span in backticks, such as a command to copy, stays in one piece.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let balanced = text.matches('`').count().is_multiple_of(2);
    let mut quoted = false;
    text.split(move |char| {
        quoted ^= balanced && char == '`';
        char == ' ' && !quoted
    })
}

/// `text` in lines of at most `width` columns; all but the first begin with `indent` spaces.
/// A word that is longer than a line overflows it.
pub(crate) fn wrap(text: &str, width: usize, indent: usize) -> String {
    let max_width = width.max(indent + 20);
    if width == 0 || text.width() <= width {
        return text.to_owned();
    }
    let trimmed = text.trim_start();
    let lead = text.len() - trimmed.len();
    let (mut out, mut used) = (" ".repeat(lead), lead);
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

/// Formats the time since `since` in whole seconds. Returns `None` for the zero timestamp, which means
/// unknown.
pub(crate) fn age(since: Timestamp, now: Timestamp) -> Option<String> {
    let ms = now.since(since);
    (since != Timestamp(0)).then(|| if ms < 10_000 { format!("{}s", ms / 1000) } else { duration(ms) })
}

/// Formats a size: `512 B`, `1.4 MiB`.
pub fn bytes(count: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if count < 1024 {
        return format!("{count} B");
    }
    let mut unit = 0;
    let mut rest = count;
    while rest >= 1024 * 1024 && unit + 1 < UNITS.len() {
        rest /= 1024;
        unit += 1;
    }
    format!("{}.{} {}", rest / 1024, rest % 1024 * 10 / 1024, UNITS[unit])
}

/// `3 nodes`, `1 node`.
pub(crate) fn counted(count: usize, one: &str) -> String {
    match (count, one.strip_suffix('y')) {
        (1, _) => format!("1 {one}"),
        (_, Some(stem)) => format!("{count} {stem}ies"),
        (_, None) => format!("{count} {one}s"),
    }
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

/// Removes terminal control characters from every key and string in `value`.
pub(crate) fn safe(value: Value) -> Value {
    match value {
        Value::String(text) => Value::String(clean(&text)),
        Value::Array(items) => items.into_iter().map(safe).collect(),
        Value::Object(fields) => fields
            .into_iter()
            .map(|(key, value)| (clean(&key), safe(value)))
            .collect::<serde_json::Map<_, _>>()
            .into(),
        other => other,
    }
}

/// Serializes indented JSON with terminal control characters escaped.
pub fn json_text(value: &Value) -> String {
    let mut text = escaped(&serde_json::to_string_pretty(value).unwrap_or_default());
    text.push('\n');
    text
}

/// Serializes single-line JSON with terminal control characters escaped.
pub fn json_line(value: &impl Serialize) -> String {
    let mut text = escaped(&serde_json::to_string(value).unwrap_or_default());
    text.push('\n');
    text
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

/// A line-oriented text buffer.
#[derive(Debug, Default)]
pub(crate) struct Text(pub(crate) String);

impl Text {
    /// Adds a line.
    pub(crate) fn line(&mut self, line: &str) {
        self.0.push_str(line);
        self.0.push('\n');
    }

    /// Adds a heading, preceded by an empty line unless the buffer is empty.
    pub(crate) fn heading(&mut self, color: bool, text: &str) {
        if !self.0.is_empty() {
            self.0.push('\n');
        }
        self.line(&paint(color, Tone::Bold, text));
    }
}
