//! Makes the HTTP calls that a stack defines for the components on this node.

use std::sync::Arc;
use std::time::Duration;

use castrum_model::call::{Call, Target};
use rustls::ClientConfig;
use serde_json::Value;

use crate::http::{HttpError, HttpRequestOptions, HttpResponse, request};

/// How many characters of an error response are reported.
const MAX_ERROR_CHARS: usize = 200;

/// Why an HTTP call to a component failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The request could not be completed.
    #[error("failed to call {target}")]
    Transport {
        /// The method and URL.
        target: String,
        /// The underlying error.
        source: HttpError,
    },
    /// The component returned an error status.
    #[error("{target} returned {status}: {message}")]
    Refused {
        /// The method and URL.
        target: String,
        /// The status code.
        status: u16,
        /// The start of the response body, with secrets redacted.
        message: String,
    },
}

/// The parameters of a call that the stack's definition does not fix.
pub(super) struct CallOptions<'a> {
    /// The URL, with placeholders filled in.
    pub(super) url: String,
    /// The body, with placeholders filled in.
    pub(super) body: Option<&'a Value>,
    /// The timeout for the whole call.
    pub(super) timeout: Duration,
    /// The limit for the response body, in bytes.
    pub(super) max_bytes: usize,
}

/// Sends a call. The body of an error response is passed through `redact` before it is reported.
pub(super) async fn send(
    tls: Option<&Arc<ClientConfig>>,
    call: &Call,
    CallOptions { url, body, timeout, max_bytes }: CallOptions<'_>,
    redact: impl Fn(String) -> String,
) -> Result<HttpResponse, CallError> {
    let target = format!("{} {url}", call.method);
    let to = Target { socket: call.target.socket.clone(), url };
    let response =
        request(tls, &to, HttpRequestOptions { method: &call.method, body, timeout, max_bytes }).await;
    let response = response.map_err(|source| CallError::Transport { target: target.clone(), source })?;
    if accepted(call, response.status) {
        return Ok(response);
    }
    let message = redact(String::from_utf8_lossy(&response.body).trim().to_owned())
        .chars()
        .take(MAX_ERROR_CHARS)
        .collect();
    Err(CallError::Refused { target, status: response.status, message })
}

pub(super) fn accepted(call: &Call, status: u16) -> bool {
    if call.accept.is_empty() { (200..300).contains(&status) } else { call.accept.contains(&status) }
}
