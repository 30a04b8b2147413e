//! Provider errors, classified by what the caller should do about them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The category of a failure, which decides whether the caller retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FailureClass {
    /// The backend is rate limiting calls. `retry_after_ms` may give the delay.
    Throttled,
    /// A temporary network or server error. The call may or may not have taken effect.
    Transient,
    /// The call must wait for another resource, which is still in use or not ready yet.
    NotReady,
    /// A quota or the backend's capacity is exhausted.
    Exhausted,
    /// Credentials are missing or invalid, or do not permit the call.
    Denied,
    /// The request is invalid, so retrying cannot help.
    Invalid,
    /// The resource belongs to another owner, or its owner cannot be determined.
    NotOwned,
    Unsupported,
}

impl FailureClass {
    /// Whether the same call may succeed later without operator action.
    pub fn is_retryable(self) -> bool {
        matches!(self, Self::Throttled | Self::Transient | Self::NotReady)
    }
}

/// The error of one provider call. Must not contain secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error, JsonSchema)]
#[error("{message}")]
pub struct Failure {
    pub class: FailureClass,
    /// One line that names the operation and the cause.
    pub message: String,
    /// The suggested next step for the operator, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The delay that the backend requests before a retry, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    /// The name of the backend API operation that failed, if the provider method calls several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<String>,
    /// Whether a run continues despite this result of `preflight`. Only built-in providers set it.
    #[serde(skip)]
    pub is_warning: bool,
}

impl Failure {
    pub fn new(class: FailureClass, message: impl Into<String>) -> Self {
        Self {
            class,
            message: message.into(),
            hint: None,
            retry_after_ms: None,
            operation: None,
            is_warning: false,
        }
    }

    pub fn transient(message: impl Into<String>) -> Self {
        Self::new(FailureClass::Transient, message)
    }

    pub fn not_ready(message: impl Into<String>) -> Self {
        Self::new(FailureClass::NotReady, message)
    }

    pub fn exhausted(message: impl Into<String>) -> Self {
        Self::new(FailureClass::Exhausted, message)
    }

    pub fn denied(message: impl Into<String>) -> Self {
        Self::new(FailureClass::Denied, message)
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(FailureClass::Invalid, message)
    }

    pub fn not_owned(message: impl Into<String>) -> Self {
        Self::new(FailureClass::NotOwned, message)
    }

    pub fn unsupported(message: impl Into<String>) -> Self {
        Self::new(FailureClass::Unsupported, message)
    }

    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// The message and the hint as one line, for a field that has no separate hint.
    pub fn into_line(self) -> String {
        match self.hint {
            Some(hint) => format!("{}; {hint}", self.message),
            None => self.message,
        }
    }
}
