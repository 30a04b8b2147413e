//! Classifies API errors, and builds the failures that all clouds report. A failure never contains the request, which may
//! have user data.

use castrum_model::names::ResourcePath;
use castrum_provider::{Failure, FailureClass};

/// An error code pattern with its class and hint. In the pattern, `*` matches any text.
pub type ErrorRule = (&'static str, FailureClass, Option<&'static str>);

/// An error response of a cloud's API, or the error of a long-running operation.
#[derive(Debug, Clone, Copy)]
pub struct ErrorResponse<'a> {
    /// The cloud's name for the call, such as `CreateVpc`.
    pub operation: &'a str,
    pub status: u16,
    /// The cloud's error code; empty if there is none.
    pub code: &'a str,
    pub message: &'a str,
}

impl ErrorResponse<'_> {
    /// Classifies the error by the first rule that matches its code, or else by its HTTP status.
    pub fn classify(self, rules: &[ErrorRule]) -> Failure {
        let Self { operation, status, code, message } = self;
        let (class, hint) = match rules.iter().find(|(pattern, ..)| matches(pattern, code)) {
            Some((_, class, hint)) => (*class, *hint),
            None if matches!(status, 401 | 403) => (FailureClass::Denied, None),
            None if status == 429 => (FailureClass::Throttled, None),
            None if status == 408 || status >= 500 => (FailureClass::Transient, None),
            None => (FailureClass::Invalid, None),
        };
        let code = if code.is_empty() { format!("HTTP status {status}") } else { code.to_owned() };
        let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
        let text = format!("{operation} failed: {code}: {message}");
        Failure {
            hint: hint.map(str::to_owned),
            operation: Some(operation.to_owned()),
            ..Failure::new(class, text.trim_end_matches([':', ' ']))
        }
    }
}

/// Whether `code` matches `pattern`, in which `*` matches any text.
pub fn matches(pattern: &str, code: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once('*') else { return pattern == code };
    let Some(rest) = code.strip_prefix(start) else { return false };
    (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|rest| matches(pattern, rest))
}

/// The retryable failure of a call that got no response. It reports the innermost cause of `error`.
pub fn no_response(operation: &str, mut error: &dyn std::error::Error) -> Failure {
    while let Some(source) = error.source() {
        error = source;
    }
    let failure = Failure::transient(format!("{operation} received no response: {error}"));
    let failure = Failure { operation: Some(operation.to_owned()), ..failure };
    if failure.message.contains("UnknownIssuer") {
        return failure.with_hint("set `SSL_CERT_FILE` to a file with the CA of the API or of your proxy");
    }
    failure
}

/// The failure for a name that an object of another owner has.
pub fn name_conflict(object_type: impl std::fmt::Display, name: &str) -> Failure {
    Failure::not_owned(format!(
        "the {object_type} `{name}` already exists and does not belong to this cluster"
    ))
    .with_hint("delete it if it is no longer needed")
}

/// An object that keeps a resource from being deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dependent {
    /// The object's type and name, such as `instance i-0abc`.
    pub description: String,
    /// Whether the object belongs to this cluster, which is about to delete it.
    pub is_owned: bool,
}

impl Dependent {
    /// An object that does not belong to this cluster.
    pub fn foreign(description: String) -> Self {
        Self { description, is_owned: false }
    }
}

/// Fails if `path` has dependents: with `NotOwned` and their names if any has another owner, and else with `NotReady`.
pub fn require_unused(
    path: &ResourcePath,
    dependents: impl IntoIterator<Item = Dependent>,
) -> Result<(), Failure> {
    let (owned, foreign): (Vec<_>, Vec<_>) = dependents.into_iter().partition(|dependent| dependent.is_owned);
    if !foreign.is_empty() {
        let names = foreign.into_iter().map(|dependent| dependent.description).collect::<Vec<_>>().join(", ");
        return Err(Failure::not_owned(format!(
            "`{path}` is in use by objects that do not belong to this cluster: {names}"
        ))
        .with_hint("delete or detach these objects, then run the command again"));
    }
    owned.first().map_or(Ok(()), |first| {
        Err(Failure::not_ready(format!("`{path}` is in use by {}", first.description)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn star_in_error_code_pattern_matches_any_text() {
        for (pattern, code) in
            [("A", "A"), ("A*", "AB"), ("*B", "AB"), ("*B*", "ABA"), ("A*C*", "ABCD"), ("*", "")]
        {
            assert!(matches(pattern, code), "{pattern} and {code}");
        }
        for (pattern, code) in [("A", "AB"), ("*B", "BA"), ("A*C", "ABCD")] {
            assert!(!matches(pattern, code), "{pattern} and {code}");
        }
    }

    #[test]
    fn error_code_takes_precedence_over_the_http_status() {
        let rules = [("*Quota*", FailureClass::Exhausted, Some("raise it"))];
        let classify = |status, code| {
            ErrorResponse { operation: "Create", status, code, message: "no\nroom" }.classify(&rules)
        };
        let quota = classify(403, "OverQuota");
        assert_eq!(
            (quota.class, quota.message.as_str()),
            (FailureClass::Exhausted, "Create failed: OverQuota: no room")
        );
        let classes = [400, 403, 429, 503].map(|status| classify(status, "").class);
        assert_eq!(
            classes,
            [FailureClass::Invalid, FailureClass::Denied, FailureClass::Throttled, FailureClass::Transient]
        );
    }
}
