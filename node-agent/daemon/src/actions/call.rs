//! Makes the HTTP calls that a stack defines for the components on this node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castrum_model::call::Call;
use rustls::ClientConfig;

use crate::http::{self, HttpError, HttpRequestOptions, HttpResponse};

const MAX_ERROR_CHARS: usize = 200;

/// Why an HTTP call to a component failed. `target` is the method and the URL.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("failed to call {target}")]
    Transport { target: String, source: HttpError },
    /// `message` is the start of the response body, with secrets redacted.
    #[error("{target} returned {status}: {message}")]
    Refused { target: String, status: u16, message: String },
}

/// Sends a call and returns the response, whatever its status. `max_bytes` limits the response body.
pub(crate) async fn request(
    tls: Option<&Arc<ClientConfig>>,
    call: &Call,
    timeout: Duration,
    max_bytes: usize,
) -> Result<HttpResponse, HttpError> {
    let options = HttpRequestOptions { method: &call.method, body: call.body.as_ref(), timeout, max_bytes };
    http::request(tls, &call.target, options).await
}

/// Returns the body if the status is in `call.accept` (default: 2xx). Otherwise fails with the redacted body.
pub(super) async fn send(
    tls: Option<&Arc<ClientConfig>>,
    call: &Call,
    timeout: Duration,
    max_bytes: usize,
    redact: impl Fn(String) -> String,
) -> Result<Bytes, CallError> {
    let target = format!("{} {}", call.method, call.target.url);
    let response = request(tls, call, timeout, max_bytes).await;
    let response = response.map_err(|source| CallError::Transport { target: target.clone(), source })?;
    if accepted(call, response.status) {
        return Ok(response.body);
    }
    let message = redact(String::from_utf8_lossy(&response.body).trim().to_owned());
    let message = message.chars().take(MAX_ERROR_CHARS).collect();
    Err(CallError::Refused { target, status: response.status, message })
}

pub(super) fn accepted(call: &Call, status: u16) -> bool {
    if call.accept.is_empty() { (200..300).contains(&status) } else { call.accept.contains(&status) }
}
