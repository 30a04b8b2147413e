//! Error responses. Clients expect a [`WireError`] as the body of every response other than 2xx.

use axum::Json;
use axum::body::to_bytes;
use axum::http::StatusCode;
use axum::http::header::{HeaderValue, RETRY_AFTER};
use axum::response::{IntoResponse, Response};
use castrum_model::wire::WireError;

use crate::error::chain;

pub(super) type Result<T> = std::result::Result<T, ErrorResponse>;

/// The status code and the message of a failed request.
#[derive(Debug)]
pub(super) struct ErrorResponse(StatusCode, String);

impl ErrorResponse {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self(status, message.into())
    }

    pub(super) fn not_found(message: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    /// A 503 response: the failure is temporary, and the client should retry.
    pub(super) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// Logs `error`, and returns it as a 500 response.
    pub(super) fn internal(error: &dyn std::error::Error) -> Self {
        tracing::error!(error = chain(error), "failed to handle a request");
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, chain(error))
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        (self.0, self.1).into_response()
    }
}

/// Converts a plain-text error response, from a handler or from an axum extractor, to the wire format.
pub(super) async fn to_wire(response: Response) -> Response {
    let status = response.status();
    if status.is_success() {
        return response;
    }
    let text = to_bytes(response.into_body(), usize::MAX).await.unwrap_or_default();
    let error = String::from_utf8_lossy(&text).into_owned();
    tracing::debug!(status = status.as_u16(), error, "rejected a request");
    let mut response = (status, Json(WireError { error })).into_response();
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}
