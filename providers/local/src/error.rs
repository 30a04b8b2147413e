//! Builds the failures of the `local` provider, each with the class that tells the engine whether to retry.

use std::io::{self, ErrorKind};
use std::path::Path;

use castrum_provider::{Failure, FailureClass};

pub(crate) type Result<T, E = Failure> = std::result::Result<T, E>;

/// Returns a `map_err` adapter for a failed file operation.
pub(crate) fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| Failure::new(io_class(&error), format!("failed to {action} `{}`: {error}", path.display()))
}

/// Returns a `map_err` adapter for a program that could not be run.
pub(crate) fn spawn(program: &str) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let class =
            if error.kind() == ErrorKind::NotFound { FailureClass::Unsupported } else { io_class(&error) };
        Failure::new(class, format!("failed to run `{program}`: {error}"))
    }
}

fn io_class(error: &io::Error) -> FailureClass {
    match error.kind() {
        ErrorKind::PermissionDenied => FailureClass::Denied,
        ErrorKind::StorageFull => FailureClass::Exhausted,
        _ => FailureClass::Transient,
    }
}

pub(crate) fn parse(source: &str, error: &serde_json::Error) -> Failure {
    let hint = format!("if the file is damaged, move `{source}` away and apply again");
    invalid(format!("failed to parse `{source}`: {error}"), hint)
}

pub(crate) fn not_owned(subject: &str) -> Failure {
    Failure::not_owned(format!("{subject} does not belong to this cluster"))
}

pub(crate) fn invalid(message: String, hint: impl Into<String>) -> Failure {
    Failure::invalid(message).with_hint(hint)
}

pub(crate) fn exhausted(message: String, hint: impl Into<String>) -> Failure {
    Failure::exhausted(message).with_hint(hint)
}

pub(crate) fn unsuitable_host(message: impl Into<String>, hint: impl Into<String>) -> Failure {
    Failure::unsupported(message).with_hint(hint)
}
