//! Formats timestamps, errors and untrusted text for messages.

use castrum_model::names::Timestamp;

/// Untrusted text is truncated to this many characters.
const MAX_CHARS: usize = 2000;

/// Sanitizes untrusted text for the terminal: joins lines, replaces control and invisible characters, and
/// truncates. Also removes the Unix times from TLS errors.
pub fn clean(text: &str) -> String {
    let mut out = String::with_capacity(text.len().min(MAX_CHARS));
    for (count, char) in text.chars().enumerate() {
        if count >= MAX_CHARS {
            out.push('…');
            break;
        }
        match char {
            '\n' | '\r' | '\t' => out.push(' '),
            _ if is_hostile(char) => out.push('\u{fffd}'),
            _ => out.push(char),
        }
    }
    out.truncate(out.trim_end().len());

    while let Some(shorter) = without_unix_times(&out) {
        out = shorter;
    }
    out
}

/// Shortens rustls's `expired: verification time 9 (UNIX), but certificate is not valid after 7 (2 seconds ago)` to
/// `expired (2 seconds ago)`. Nodes report the error as text.
fn without_unix_times(text: &str) -> Option<String> {
    let (before, times) = text.split_once(": verification time ")?;
    let (_, after) = times.split_once("(UNIX)")?.1.split_once('(')?;
    Some(format!("{before} ({after}"))
}

/// Like [`clean`] for a whole message that may quote untrusted text. Keeps its lines, tabs and length.
pub fn clean_lines(text: &str) -> String {
    text.replace("\r\n", "\n").replace(|char| is_hostile(char) && !matches!(char, '\n' | '\t'), "\u{fffd}")
}

/// Whether `char` is a control character, a direction mark, a zero-width character, or a blank that is no white space.
pub fn is_hostile(char: char) -> bool {
    char.is_control()
        || matches!(char,
            '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{fe00}'..='\u{fe0f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}'
            | '\u{115f}' | '\u{1160}' | '\u{2800}' | '\u{3164}' | '\u{ffa0}' | '\u{e0000}'..='\u{e0fff}')
}

/// A point in time as UTC, to the second.
pub fn utc(at: Timestamp) -> String {
    let millis = i64::try_from(at.0 / 1000 * 1000).unwrap_or(i64::MAX);
    jiff::Timestamp::from_millisecond(millis).map_or_else(|_| at.0.to_string(), |at| at.to_string())
}

/// An error with its causes, in one line.
pub fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |&cause| cause.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
