//! Decides who may use the dashboard.
//!
//! The link's token is exchanged once for a session key. The browser keeps that key in `localStorage`, which belongs
//! to one port, and sends it as a bearer token. A cookie would also reach every other server on this host
//! (RFC 6265, section 8.5), and would allow cross-site request forgery.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Json;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use castrum_model::names::Digest;
use castrum_project::error::Error;
use serde_json::{Value, json};

use crate::random::random_key;

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

pub struct Access {
    /// The token for the link.
    pub token: String,
    is_token_used: AtomicBool,
    session: String,
}

impl Access {
    pub fn new() -> Result<Self, Error> {
        Ok(Self { token: random_key()?, is_token_used: AtomicBool::new(false), session: random_key()? })
    }
}

/// Compares digests, so that the time of the comparison says nothing about `key`.
fn presents(headers: &HeaderMap, key: &str) -> bool {
    let given =
        headers.get(header::AUTHORIZATION).and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    given.is_some_and(|given| Digest::of(given) == Digest::of(key.as_bytes()))
}

pub async fn open_session(
    State(access): State<Arc<Access>>,
    headers: HeaderMap,
) -> Result<Json<Value>, StatusCode> {
    if presents(&headers, &access.token) && !access.is_token_used.swap(true, Ordering::Relaxed) {
        Ok(Json(json!({ "session": access.session })))
    } else {
        Err(StatusCode::UNAUTHORIZED)
    }
}

pub async fn require_session(State(access): State<Arc<Access>>, request: Request, next: Next) -> Response {
    if presents(request.headers(), &access.session) {
        next.run(request).await
    } else {
        StatusCode::UNAUTHORIZED.into_response()
    }
}

/// Adds the security headers, and refuses other host names: a web site can point its own name at 127.0.0.1 (DNS
/// rebinding). Any port is accepted, because an SSH tunnel may change it.
pub async fn protect(request: Request, next: Next) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let mut response = match host.split(':').next() {
        Some("127.0.0.1" | "localhost") => next.run(request).await,
        _ => (StatusCode::MISDIRECTED_REQUEST, "Open the dashboard at 127.0.0.1 or localhost.\n")
            .into_response(),
    };
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
