//! Finds the requests that a refused or guarded route was meant to receive. A route with a shorter path would otherwise
//! pass them to the same backend, without the access rule.

use castrum_kube_api::ingress::{MATCHER_ANNOTATION, options};
use k8s_openapi::api::networking::v1::Ingress;

use crate::route::PathMatch;

pub const ALL_PATHS: &str = "^/";
/// Traefik does not decode a slash, but many backends take `/a/..%2Fadmin` for `/admin`.
/// Tomcat also drops the parameters of each segment, as in `/admin;a` and `/a/..;/admin`.
pub const AMBIGUOUS_PATHS: &str = "(?i)%2f|%3b|;";
/// Those ambiguous paths that may lead to any other, because they have a dot segment.
pub const TRAVERSALS: &str = r"(?i)(/|%2f)\.\.?(%2f|%3b|;)|%2f\.\.?(/|$)";
/// The text that some backend takes for one slash.
const SEPARATOR: &str = "(/|%2f|(%3b|;)[^/]*)";

/// A regular expression for `path` in all spellings that are common in attacks, such as `/ADMIN`, `/admin;a` and `/%2Fadmin`.
pub fn lookalike_pattern(path: &PathMatch) -> String {
    let end = match path {
        PathMatch::Exact(_) => format!("{SEPARATOR}*$"),
        PathMatch::Prefix(_) => format!("({SEPARATOR}|$)"),
        PathMatch::Regex(pattern) => return format!("(?i){pattern}"),
    };

    let segments = path.text().split('/').filter(|segment| !segment.is_empty());
    let parts: Vec<_> =
        segments.map(|segment| format!("{SEPARATOR}+{}", regex_syntax::escape(segment))).collect();
    format!("(?i)^{}{end}", parts.concat())
}

/// How the Ingress's own controller would read its paths.
#[derive(Clone, Copy, PartialEq)]
pub enum PathSyntax {
    Standard,
    /// ingress-nginx then takes paths of all types for regular expressions.
    Regex,
    /// Traefik's `PathRegexp` matches anywhere in the path.
    UnanchoredRegex,
}

impl PathSyntax {
    pub fn of(ingress: &Ingress) -> Self {
        let mut keys = ingress.metadata.annotations.iter().flat_map(|annotations| annotations.keys());
        if options(ingress).get(MATCHER_ANNOTATION).is_some_and(|matcher| matcher == "PathRegexp") {
            Self::UnanchoredRegex
        } else if keys.any(|key| key.ends_with("-regex") || key.ends_with("/rewrite-target")) {
            Self::Regex
        } else {
            Self::Standard
        }
    }

    /// A regular expression that matches at least the requests for a path. It has only the path's plain beginning,
    /// because Traefik drops a route whose expression it cannot compile.
    pub fn pattern(self, text: &str, path_type: &str) -> String {
        // Kong marks a regular expression with `/~`.
        if has_outer_alternative(text) || text.starts_with("/~") {
            return ALL_PATHS.to_owned();
        }

        let is_special = |letter: char| !letter.is_ascii_alphanumeric() && !"/-_.".contains(letter);
        let (mut plain, rest) = text.split_at(text.find(is_special).unwrap_or(text.len()));
        if rest.starts_with(['*', '?', '{']) {
            plain = &plain[..plain.len().saturating_sub(1)];
        }

        let is_literal = self == Self::Standard && rest.is_empty();
        match path_type {
            "Exact" if is_literal => format!("(?i)^{plain}$"),
            "Prefix" if is_literal => format!("(?i)^{}(/|$)", plain.trim_end_matches('/')),
            _ if self == Self::UnanchoredRegex => format!("(?i){plain}"),
            _ => format!("(?i)^{plain}"),
        }
    }
}

/// Whether the expression has a `|` outside of all parentheses.
fn has_outer_alternative(expression: &str) -> bool {
    let mut depth = 0;
    for letter in expression.chars() {
        match letter {
            '(' => depth += 1,
            ')' => depth -= 1,
            '|' if depth <= 0 => return true,
            _ => {}
        }
    }
    false
}
