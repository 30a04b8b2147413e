//! Limits how much longer a route's rewrites can make a URL. Traefik holds the result in memory, and a chain of
//! rewrites that each repeat the path grows it exponentially.

use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{AssertionKind, Ast};
use serde_json::Value;

/// The ingress accepts a request head of 128 KiB, so a URL stays within about 8 MiB.
const MAX_FACTOR: usize = 64;
/// Traefik percent-encodes the URL for the query of an error page.
const ESCAPED_BYTES: usize = 3;

/// The highest factors by which one Middleware can lengthen a URL.
#[derive(Clone, Copy)]
pub struct Growth {
    rewrite: usize,
    /// For a redirect or an error page. No later Middleware sees that URL, so two of these do not multiply.
    last_use: usize,
}

impl Growth {
    pub fn of(spec: &Value) -> Self {
        let error_page = spec["errors"]["query"].as_str().unwrap_or_default();
        let last_use =
            factor(&spec["redirectRegex"]).max(ESCAPED_BYTES * error_page.matches("{url}").count());
        Self { rewrite: factor(&spec["replacePathRegex"]), last_use }
    }

    /// The error is a message for the owner of the route.
    pub fn check(chain: impl Iterator<Item = Self>) -> Result<(), String> {
        let mut rewrites: usize = 1;
        for Self { rewrite, last_use } in chain {
            rewrites = rewrites.saturating_mul(rewrite);
            if rewrites.saturating_mul(last_use) > MAX_FACTOR {
                return Err(format!(
                    "the route's Middlewares could make a URL over {MAX_FACTOR} times as long: \
                     begin each regex with ^, and insert the URL or its parts less often"
                ));
            }
        }
        Ok(())
    }
}

/// Each `$` can insert the whole match. An expression without an anchor can match at every character.
fn factor(fields: &Value) -> usize {
    let replacement = fields["replacement"].as_str().unwrap_or_default();
    let is_anchored = fields["regex"].as_str().is_some_and(is_anchored);
    if is_anchored { replacement.matches('$').count().max(1) } else { replacement.len().max(1) }
}

fn is_anchored(regex: &str) -> bool {
    let Ok(Ast::Concat(sequence)) = &Parser::new().parse(regex) else { return false };
    matches!(sequence.asts.first(), Some(Ast::Assertion(first)) if first.kind == AssertionKind::StartLine)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn error_page_cannot_repeat_the_url_often() {
        let is_admitted = |count: usize| {
            let growth = Growth::of(&json!({ "errors": { "query": "{url}".repeat(count) } }));
            Growth::check([growth].into_iter()).is_ok()
        };
        assert_eq!([2, 800].map(is_admitted), [true, false]);
    }

    #[test]
    fn chain_that_multiplies_a_url_is_refused() {
        let target = "https://www.example.org/$1";
        for (kind, regex, replacement, repeats, is_admitted) in [
            ("replacePathRegex", "^/old/(.*)", "/new/$1", 16, true),
            ("replacePathRegex", "/old/(.*)", "/new/$1", 2, true),
            ("redirectRegex", "https://example.org/(.*)", target, 16, true),
            ("replacePathRegex", "^(.*)$", "$1$1", 7, false),
            ("replacePathRegex", "a", "aaaaaaaaa", 2, false),
            ("replacePathRegex", "^a|a", "aaaaaaaaa", 2, false),
            ("replacePathRegex", "^?a", "aaaaaaaaa", 2, false),
            ("redirectRegex", "", target.repeat(3).as_str(), 1, false),
        ] {
            let growth = Growth::of(&json!({ kind: { "regex": regex, "replacement": replacement } }));
            assert_eq!(Growth::check(std::iter::repeat_n(growth, repeats)).is_ok(), is_admitted, "{regex}");
        }
    }
}
