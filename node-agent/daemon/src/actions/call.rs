//! Makes the HTTP calls that a stack defines for the components on this node.

use std::sync::Arc;
use std::time::Duration;

use castrum_model::call::{Call, Target};
use rustls::ClientConfig;
use serde_json::Value;

use crate::http::{Answer, Ask, HttpError, request};

/// How much of a refusal is told.
const SAID: usize = 200;

/// Why a call came to nothing.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// It was not made.
    #[error("call {target}")]
    Unmade {
        /// What was called.
        target: String,
        /// Why not.
        source: HttpError,
    },
    /// It was refused.
    #[error("{target} answered {status}: {said}")]
    Refused {
        /// What was called.
        target: String,
        /// The status code.
        status: u16,
        /// The beginning of the answer, without what is secret.
        said: String,
    },
}

/// What a call is made with, beside what is described.
pub(super) struct With<'a> {
    /// Its URL, with what was to be filled in.
    pub(super) url: String,
    /// Its body, likewise.
    pub(super) body: Option<&'a Value>,
    /// The timeout for the whole call.
    pub(super) timeout: Duration,
    /// The limit for the response body, in bytes.
    pub(super) cap: usize,
}

/// Makes a call. What is told of a refusal is what `strike` leaves of it.
pub(super) async fn make(
    tls: Option<&Arc<ClientConfig>>,
    call: &Call,
    With { url, body, timeout, cap }: With<'_>,
    strike: impl Fn(String) -> String,
) -> Result<Answer, CallError> {
    let target = format!("{} {url}", call.method);
    let to = Target { socket: call.target.socket.clone(), url };
    let answer = request(tls, &to, Ask { method: &call.method, body, timeout, cap }).await;
    let answer = answer.map_err(|source| CallError::Unmade { target: target.clone(), source })?;
    if accepted(call, answer.status) {
        return Ok(answer);
    }
    let said = strike(String::from_utf8_lossy(&answer.body).trim().to_owned()).chars().take(SAID).collect();
    Err(CallError::Refused { target, status: answer.status, said })
}

pub(super) fn accepted(call: &Call, status: u16) -> bool {
    if call.accept.is_empty() { (200..300).contains(&status) } else { call.accept.contains(&status) }
}
