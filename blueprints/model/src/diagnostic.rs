//! Building blocks for messages about user input: severity, safe quoting and spelling suggestions.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The severity of a problem in a blueprint or on a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Severity {
    /// The blueprint or machine cannot be used.
    Error,
    /// The blueprint or machine can be used, but needs the operator's attention.
    Warning,
}

/// Formats user input for a message: in backticks, truncated, and without terminal control characters. A
/// private key or a URL with credentials is replaced by a description. Other secrets are not detected.
pub fn quote(text: &str) -> String {
    if is_private_key(text) {
        return "a private key".to_owned();
    }
    if has_url_credentials(text) {
        return "a URL with credentials".to_owned();
    }
    format!("`{}`", clip(text))
}

/// Whether `text` has a part of a private key in the PEM format or in that of age.
pub fn is_private_key(text: &str) -> bool {
    text.contains("PRIVATE KEY") || text.contains("AGE-SECRET-KEY-")
}

/// Whether `text` contains a URL with a user name, and therefore possibly a password.
pub fn has_url_credentials(text: &str) -> bool {
    text.match_indices("://").any(|(at, _)| {
        let host = text[at + 3..].split(['/', ' ', '"', '\'', '?', '#', '\n']).next().unwrap_or_default();
        host.contains('@')
    })
}

/// The first 60 characters of `text`, made safe for a terminal, with an ellipsis if there are more.
pub fn clip(text: &str) -> String {
    let mut out: String = text.chars().take(60).map(sanitize_char).collect();
    if text.chars().nth(60).is_some() {
        out.push('…');
    }
    out
}

/// Returns `c`, or a replacement character if `c` is not safe to print on a terminal.
pub fn sanitize_char(c: char) -> char {
    match c {
        '\t' => ' ',
        c if is_unprintable(c) => '\u{fffd}',
        c => c,
    }
}

/// Whether `c` could move the cursor, hide text or change the text direction. Blueprints must not contain
/// such characters.
pub fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}

/// How many names a spelling suggestion considers, because a hostile file could declare very many.
const MAX_CANDIDATES: usize = 200;

/// The name in `known` that is closest to `input`, if any is close enough to be a typo.
pub fn closest<'a>(input: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    if input.len() > 60 {
        return None;
    }
    let input = normalize(input);
    let allowed = (input.chars().count() / 3).max(1);
    let scored = known.into_iter().take(MAX_CANDIDATES).map(|candidate| {
        let normalized = normalize(candidate);
        let shares_prefix =
            input.len() >= 3 && (normalized.starts_with(&input) || input.starts_with(&normalized));
        let distance = strsim::damerau_levenshtein(&input, &normalized);
        (if shares_prefix { distance.min(allowed) } else { distance }, candidate)
    });
    let (distance, nearest) = scored.min_by_key(|(distance, _)| *distance)?;
    (distance <= allowed).then_some(nearest)
}

/// A "did you mean" hint with the name in `known` that is closest to `input`; `None` if no name is similar.
pub fn did_you_mean<'a>(input: &str, known: impl IntoIterator<Item = &'a str>) -> Option<String> {
    closest(input, known).map(|name| format!("did you mean {}?", quote(name)))
}

/// Drops case and separators, so that `open_ports` and `openports` match `openPorts`.
pub fn normalize(name: &str) -> String {
    name.chars().filter(|c| !matches!(c, '-' | '_')).map(|c| c.to_ascii_lowercase()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quote_replaces_control_characters_and_truncates() {
        assert_eq!(quote("a\u{1b}[2Jb"), "`a\u{fffd}[2Jb`");
        assert_eq!(quote(&"x".repeat(80)).chars().count(), 63);
    }

    #[test]
    fn closest_suggests_a_known_name_only_for_a_likely_typo() {
        let known = ["openPorts", "count", "role", "zones"];
        assert_eq!(closest("open_ports", known), Some("openPorts"));
        assert_eq!(closest("cuont", known), Some("count"));
        assert_eq!(closest("zone", known), Some("zones"));
        assert_eq!(closest("replicas", known), None);
        assert_eq!(closest(&"x".repeat(10_000), known), None);
    }
}
