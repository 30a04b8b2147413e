//! Turns errors into the messages of a job's status and of alerts.

use anyhow::anyhow;
use castrum_kube_runtime::status::describe;
use castrum_model::diagnostic::is_unprintable;

/// Messages can contain text from tenants and nodes.
const MAX_MESSAGE_BYTES: usize = 800;

/// An error with its causes and the store's hint, as one line of bounded length.
pub fn explain(error: &anyhow::Error) -> String {
    let hint = error.chain().find_map(|cause| cause.downcast_ref::<castrum_backup::Error>()?.hint());
    let cause = describe(error);
    clean(&match hint {
        Some(hint) => format!("{cause}; {hint}"),
        None => cause,
    })
}

pub fn with_hint(error: &anyhow::Error, hint: &str) -> anyhow::Error {
    anyhow!("{}; {hint}", explain(error))
}

/// Removes control characters. Shortens a long text in the middle, because the cause and the hint are at its end.
pub fn clean(text: &str) -> String {
    shorten(&text.replace(is_unprintable, " "), MAX_MESSAGE_BYTES)
}

pub fn shorten(text: &str, max_bytes: usize) -> String {
    if text.len() <= max_bytes {
        return text.to_owned();
    }

    let start = &text[..text.floor_char_boundary(max_bytes / 2)];
    let end = &text[text.ceil_char_boundary(text.len() - max_bytes / 2)..];
    format!("{start} ... {end}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_message_keeps_its_cause_and_its_hint() {
        let cleaned = clean(&format!("cause\x1b\u{202e}{}hint", "€".repeat(9000)));
        assert!(cleaned.starts_with("cause  €") && cleaned.ends_with("hint") && cleaned.len() < 1000);
    }
}
