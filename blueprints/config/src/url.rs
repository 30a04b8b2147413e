//! Checks of the URLs in blueprints and stacks.

/// Whether `text` is an HTTP or file URL without credentials.
pub fn is_download_url(text: &str) -> bool {
    after_http_scheme(text).or_else(|| text.strip_prefix("file:///")).is_some_and(is_anonymous_location)
}

/// Whether the part of a URL after its scheme has neither a user nor a query, either of which may hold credentials.
pub(crate) fn is_anonymous_location(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_graphic() && !matches!(b, b'@' | b'?'))
}

pub(crate) fn after_http_scheme(text: &str) -> Option<&str> {
    text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"))
}
