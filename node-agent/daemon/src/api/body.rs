//! Reads request bodies within a size and a time limit, and streams files as response bodies.
//!
//! axum's body extractors are not used: they have no timeout, and would read the body before a handler checks its caller.

use std::fs::File;
use std::io::{self, Read as _};

use axum::body::{Body, HttpBody as _};
use axum::http::StatusCode;
use axum::http::header::CONTENT_LENGTH;
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use serde::de::DeserializeOwned;
use tokio::sync::OwnedSemaphorePermit;

use super::Context;
use super::error::{ErrorResponse, Result};
use crate::artifact_store::Download;

/// Bytes read from a file at a time. Together with the TLS buffer, this bounds the memory of one download.
const CHUNK: usize = 64 * 1024;

pub(super) async fn read(ctx: &Context, body: Body, limit: usize) -> Result<Vec<u8>> {
    let too_large = || {
        ErrorResponse::new(StatusCode::PAYLOAD_TOO_LARGE, format!("the request body exceeds {limit} bytes"))
    };
    if body.size_hint().lower() > limit as u64 {
        return Err(too_large());
    }
    let all = async {
        let mut chunks = body.into_data_stream();
        let mut all = Vec::new();
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk
                .map_err(|_| ErrorResponse::new(StatusCode::BAD_REQUEST, "the request body is incomplete"))?;
            if all.len() + chunk.len() > limit {
                return Err(too_large());
            }
            all.extend_from_slice(&chunk);
        }
        Ok(all)
    };
    let late = |_| ErrorResponse::new(StatusCode::REQUEST_TIMEOUT, "timed out reading the request body");
    tokio::time::timeout(ctx.limits.body, all).await.map_err(late)?
}

pub(super) async fn json<T: DeserializeOwned>(ctx: &Context, body: Body, limit: usize) -> Result<T> {
    serde_json::from_slice(&read(ctx, body, limit).await?).map_err(|error| malformed(&error))
}

pub(super) fn malformed(error: &serde_json::Error) -> ErrorResponse {
    ErrorResponse::new(StatusCode::BAD_REQUEST, error.to_string())
}

/// Streams `file`, and holds `permit` until the response ends. Each read blocks, but too briefly to need another thread.
pub(super) fn stream(file: File, permit: OwnedSemaphorePermit) -> io::Result<Response> {
    let size = file.metadata()?.len();
    let chunks = stream::iter((0..size).step_by(CHUNK)).map(move |offset| {
        let _permit = &permit;
        let mut chunk = vec![0; usize::try_from(size - offset).map_or(CHUNK, |left| left.min(CHUNK))];
        (&file).read_exact(&mut chunk).map(|()| chunk)
    });
    Ok(([(CONTENT_LENGTH, size)], Body::from_stream(chunks)).into_response())
}

/// Streams a blob as it arrives on this node, and holds `permit` until the response ends.
pub(super) fn forward(download: Download, permit: OwnedSemaphorePermit) -> Response {
    let size = download.size;
    let chunks =
        stream::try_unfold((download, 0, permit), move |(mut download, offset, permit)| async move {
            if offset == size {
                return io::Result::Ok(None);
            }
            let chunk = download.read_at(offset, CHUNK).await?;
            let next = offset + chunk.len() as u64;
            Ok(Some((chunk, (download, next, permit))))
        });
    ([(CONTENT_LENGTH, size)], Body::from_stream(chunks)).into_response()
}
