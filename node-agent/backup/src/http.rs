//! The HTTP/2 settings that the restic server and the remote storage share.

use std::ops::Range;

use hyper::HeaderMap;
use hyper::header::RANGE;
use hyper::server::conn::http2;
use hyper_util::rt::TokioExecutor;

/// How many bytes the peer may send before they have been read.
pub const WINDOW_BYTES: u32 = 8 << 20;
pub(crate) const FRAME_BYTES: u32 = 1 << 18;

/// `max_requests` bounds the memory, because each request can hold one object.
pub(crate) fn server(max_requests: u32) -> http2::Builder<TokioExecutor> {
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .initial_connection_window_size(WINDOW_BYTES)
        .initial_stream_window_size(WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .max_concurrent_streams(max_requests);
    builder
}

/// Parses `bytes=FIRST-LAST`. For a whole file, restic sends `bytes=0-`.
pub(crate) fn requested_range(headers: &HeaderMap) -> Option<Range<u64>> {
    let (first, last) = headers.get(RANGE)?.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
    Some(first.parse().ok()?..last.parse::<u64>().ok()?.saturating_add(1))
}
