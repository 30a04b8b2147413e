//! Serves the static files, which contain no cluster data.

use std::borrow::Cow;

use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use include_dir::{Dir, include_dir};

static ASSETS: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/src/ui/assets");

pub async fn get(uri: Uri) -> Response {
    let path = match uri.path() {
        "/" => "index.html",
        path => path.trim_start_matches('/'),
    };
    let media_type = match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "application/octet-stream",
    };
    match contents(path) {
        Some(contents) => ([(header::CONTENT_TYPE, media_type)], contents).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

/// A debug build reads the files from `CASTRUM_UI_ASSETS` if that is set, but only those that are also embedded.
fn contents(path: &str) -> Option<Cow<'static, [u8]>> {
    let embedded = ASSETS.get_file(path)?;
    #[cfg(debug_assertions)]
    if let Some(dir) = std::env::var_os("CASTRUM_UI_ASSETS") {
        return std::fs::read(std::path::Path::new(&dir).join(embedded.path())).ok().map(Cow::Owned);
    }
    Some(Cow::Borrowed(embedded.contents()))
}
