//! Building blocks for messages about user input: severity, safe quoting and spelling suggestions.

use serde::{Deserialize, Serialize};

/// How bad it is, what was found: of a blueprint, or of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// The blueprint, or the machine, cannot be used.
    Error,
    /// It can be used, and somebody should know something.
    Warning,
}

impl Severity {
    /// The word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
        }
    }
}

/// User text for a message: in backticks, short, and without characters that a terminal would act on.
pub fn quote(text: &str) -> String {
    if text.contains("PRIVATE KEY") {
        return "a private key".to_owned();
    }
    if names_a_user(text) {
        return "an address with a user in it".to_owned();
    }
    format!("`{}`", clip(text))
}

/// Whether a text holds an address with a user in it, and so maybe a password.
pub fn names_a_user(text: &str) -> bool {
    text.match_indices("://").any(|(at, _)| {
        let host = text[at + 3..].split(['/', ' ', '"', '\'', '?', '#', '\n']).next().unwrap_or_default();
        host.contains('@')
    })
}

/// The first 60 characters of `text`, made safe for a terminal.
pub fn clip(text: &str) -> String {
    let mut out: String = text.chars().take(60).map(shown).collect();
    if text.chars().nth(60).is_some() {
        out.push('…');
    }
    out
}

/// `c`, or a mark in place of what must not reach a terminal.
pub fn shown(c: char) -> char {
    match c {
        '\t' => ' ',
        c if is_unshowable(c) => '\u{fffd}',
        c => c,
    }
}

/// Whether `c` would move the cursor, hide text or turn its direction, and so has no place in a blueprint.
pub fn is_unshowable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}

/// Among more words than these nobody looks for one: a hostile file could declare very many.
const LOOKED_AT: usize = 200;

/// The closest of `known` to `written`, if one is close.
pub fn closest<'a>(written: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    if written.len() > 60 {
        return None;
    }
    let written = folded(written);
    let allowed = (written.chars().count() / 3).max(1);
    let scored = known.into_iter().take(LOOKED_AT).map(|word| {
        let word_folded = folded(word);
        let begins =
            written.len() >= 3 && (word_folded.starts_with(&written) || written.starts_with(&word_folded));
        let distance = strsim::damerau_levenshtein(&written, &word_folded);
        (if begins { distance.min(allowed) } else { distance }, word)
    });
    scored
        .filter(|(distance, _)| *distance <= allowed)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, word)| word)
}

/// A hint that names the closest of `known`.
pub fn did_you_mean<'a>(written: &str, known: impl IntoIterator<Item = &'a str>) -> Option<String> {
    closest(written, known).map(|word| format!("did you mean {}?", quote(word)))
}

/// Spelling aside: `open_ports` and `openports` are meant as `openPorts`.
fn folded(word: &str) -> String {
    word.chars().filter(|c| !matches!(c, '-' | '_')).map(|c| c.to_ascii_lowercase()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_text_cannot_steer_a_terminal() {
        assert_eq!(quote("a\u{1b}[2Jb"), "`a\u{fffd}[2Jb`");
        assert_eq!(quote(&"x".repeat(80)).chars().count(), 63);
    }

    #[test]
    fn the_closest_word_is_offered_and_no_far_one() {
        let known = ["openPorts", "count", "role", "zones"];
        assert_eq!(closest("open_ports", known), Some("openPorts"));
        assert_eq!(closest("cuont", known), Some("count"));
        assert_eq!(closest("zone", known), Some("zones"));
        assert_eq!(closest("replicas", known), None);
        assert_eq!(closest(&"x".repeat(10_000), known), None);
    }
}
