//! Formats errors for logs, status reports and API responses.

/// Joins the messages of an error and of its sources into one line.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text = format!("{text}: {error}");
        if error.downcast_ref().is_some_and(is_full) {
            text.push_str(": free up space on that disk");
        }
        source = error.source();
    }
    text
}

fn is_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
}
