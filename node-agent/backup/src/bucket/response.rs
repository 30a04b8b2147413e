//! Reads the XML error document that S3, Google Cloud Storage and Azure Blob Storage have in common.

const MAX_CODE_CHARS: usize = 64;
const MAX_QUOTE_CHARS: usize = 300;
/// Keys, signatures and tokens have runs of at least this many letters and digits.
const SECRET_RUN: usize = 20;
pub(super) const REDACTED: &str = "[redacted]";

/// The text of the first element called `name`. `None` if it is missing or empty.
pub(super) fn element(document: &str, name: &str) -> Option<String> {
    let (_, rest) = document.split_once(&format!("<{name}>"))?;
    let (escaped, _) = rest.split_once(&format!("</{name}>"))?;
    let text = quick_xml::escape::unescape(escaped.trim()).ok()?;
    (!text.is_empty()).then(|| text.into_owned())
}

/// The store's error code and message as one short line that is safe to print. The other elements may repeat the request.
pub(super) fn quote(document: &str) -> Option<String> {
    let code = element(document, "Code").filter(|code| is_code(code))?;
    let Some(message) = element(document, "Message") else { return Some(code) };

    // Azure appends lines with the request's ID and time.
    let line = message.lines().next()?.replace(|char: char| !char.is_ascii_graphic(), " ");
    let words: Vec<_> =
        line.split_whitespace().map(|word| if may_be_secret(word) { REDACTED } else { word }).collect();
    Some(format!("{code}: {}", words.join(" ")).chars().take(MAX_QUOTE_CHARS).collect())
}

fn is_code(text: &str) -> bool {
    text.len() <= MAX_CODE_CHARS
        && text.chars().all(|char| char.is_ascii_alphanumeric() || ".-_".contains(char))
}

fn may_be_secret(word: &str) -> bool {
    let is_random = |run: &str| run.len() >= SECRET_RUN && run.contains(|char: char| char.is_ascii_digit());
    word.contains(['=', '%']) || word.split(|char: char| !char.is_ascii_alphanumeric()).any(is_random)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quote_has_the_code_and_the_message_but_no_secret() {
        for (elements, expected) in [
            ("<Message></Message><Token-0>token</Token-0>", "Denied"),
            ("<Message>It&apos;s not\u{1b}[2Jallowed\nRequestId:1</Message>", "Denied: It's not [2Jallowed"),
            ("<Message>GET /a?sv=1&amp;sig=abc failed</Message>", "Denied: GET [redacted] failed"),
            ("<Message>Bearer ya29.a0AfH6SMBx7Kq2Lm9Pz4Rt8Vw</Message>", "Denied: Bearer [redacted]"),
            (
                "<Message>arn:aws:iam::123456789012:user/ada</Message>",
                "Denied: arn:aws:iam::123456789012:user/ada",
            ),
        ] {
            assert_eq!(quote(&format!("<Error><Code>Denied</Code>{elements}</Error>")).unwrap(), expected);
        }
        assert_eq!(quote("<Code>XAmzContentSHA256Mismatch</Code>").unwrap(), "XAmzContentSHA256Mismatch");
        assert_eq!(quote("<html>Authorization: secret</html>"), None);
    }
}
