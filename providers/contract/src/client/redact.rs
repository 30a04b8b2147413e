//! Sanitizes text from a provider process before it is shown or logged: one printable line, without user data.
//!
//! User data holds a join token, and a faulty provider may echo it in a log line or an error.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use crate::UserData;

/// Words in user data of at least this length are treated as secrets. Shorter ones are ordinary words.
const MIN_SECRET_LEN: usize = 16;
/// The placeholder that replaces a secret.
pub(crate) const REDACTED: &str = "[user data]";
/// Longer texts are truncated to this many characters.
const MAX_TEXT_LEN: usize = 400;

/// Removes known user data from text.
#[derive(Default)]
pub(crate) struct Redactor {
    secrets: Mutex<Secrets>,
}

#[derive(Default)]
struct Secrets {
    /// Whether any text contained a secret.
    leaked: bool,
    words: BTreeSet<String>,
    encoded: BTreeSet<String>,
}

impl Redactor {
    /// Registers user data to redact from now on.
    pub(crate) fn register(&self, user_data: &UserData) {
        let mut secrets = self.secrets.lock().unwrap_or_else(PoisonError::into_inner);
        secrets.words.extend(long_words(user_data.expose()).map(str::to_owned));
        secrets.encoded.insert(BASE64_STANDARD.encode(user_data.expose()));
    }

    /// Whether any text passed to `redact` so far contained user data.
    pub(crate) fn leaked(&self) -> bool {
        self.secrets.lock().unwrap_or_else(PoisonError::into_inner).leaked
    }

    /// Returns the text as one printable line, redacted and truncated.
    pub(crate) fn redact(&self, text: &str) -> String {
        let mut text: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
        let mut secrets = self.secrets.lock().unwrap_or_else(PoisonError::into_inner);
        if long_words(&text).next().is_some() {
            for word in &secrets.words {
                if text.contains(word.as_str()) {
                    text = text.replace(word, REDACTED);
                }
            }
            let encoded = |word: &&str| secrets.encoded.iter().any(|known| known.contains(*word));
            let found: Vec<String> = long_words(&text).filter(encoded).map(str::to_owned).collect();
            for word in found {
                text = text.replace(&word, REDACTED);
            }
        }
        secrets.leaked |= text.contains(REDACTED);
        drop(secrets);
        let text = text.trim();
        match text.char_indices().nth(MAX_TEXT_LEN) {
            Some((at, _)) => format!("{} ...", &text[..at]),
            None => text.to_owned(),
        }
    }
}

/// The alphanumeric words of `text` that are long enough to be secrets.
fn long_words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| word.len() >= MIN_SECRET_LEN)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "0123456789abcdef0123456789abcdef";

    fn redactor() -> Redactor {
        let redactor = Redactor::default();
        redactor.register(&UserData::new(format!("#cloud-config\nwrite_files: [{{content: {TOKEN}}}]\n")));
        redactor
    }

    #[test]
    fn user_data_is_redacted_in_every_encoding() {
        let encoded = BASE64_STANDARD.encode(format!("#cloud-config\nwrite_files: [{{content: {TOKEN}}}]\n"));
        let json = serde_json::to_string(&format!("a\n{TOKEN}\nb")).expect("JSON");
        for leak in [TOKEN.to_owned(), format!("x{TOKEN}y"), json, encoded.clone(), encoded[8..64].to_owned()]
        {
            let shown = redactor().redact(&format!("user data: {leak}"));
            assert!(shown.contains(REDACTED), "{shown}");
            assert!(!shown.contains(TOKEN) && !shown.contains(&encoded[8..64]), "{shown}");
        }
    }

    #[test]
    fn other_text_is_kept_as_one_printable_line() {
        assert_eq!(
            redactor().redact(" no such image:\n\u{1b}[31mdebian-12\n"),
            "no such image:  [31mdebian-12"
        );
        assert_eq!(redactor().redact(&"x".repeat(MAX_TEXT_LEN + 1)).len(), MAX_TEXT_LEN + 4);
        let digest = "f".repeat(64);
        assert_eq!(
            redactor().redact(&digest),
            digest,
            "a digest that is not in the user data must not be redacted"
        );
    }
}
