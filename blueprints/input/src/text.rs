//! Decodes text.

use std::borrow::Cow;
use std::io;

use encoding_rs::UTF_8;

use crate::Limit;

/// Bytes that are neither UTF-8 nor UTF-16 with a byte order mark. The message quotes nothing, because they may be a secret.
#[derive(Debug, thiserror::Error)]
#[error("line {} {cause}; save the file as UTF-8", before.matches('\n').count() + 1)]
pub struct Undecodable {
    /// The text up to the fault.
    pub before: String,
    /// Completes the sentence "this line ...".
    pub cause: String,
}

impl Limit {
    /// Decodes UTF-8, or UTF-16 with a byte order mark, and removes the mark. Fails with
    /// [`io::ErrorKind::FileTooLarge`], or with an error that wraps [`Undecodable`].
    pub fn decode(self, bytes: &[u8]) -> io::Result<Cow<'_, str>> {
        self.check(bytes.len() as u64)?;

        let (text, encoding, is_malformed) = UTF_8.decode(bytes);
        let (fault, cause) = if is_malformed {
            (text.find(char::REPLACEMENT_CHARACTER), format!("is not valid {}", encoding.name()))
        } else {
            (
                text.find('\0'),
                "has a NUL character, as UTF-32 and UTF-16 without a byte order mark do".to_owned(),
            )
        };

        match fault {
            Some(at) => {
                let undecodable = Undecodable { before: text[..at].to_owned(), cause };
                Err(io::Error::new(io::ErrorKind::InvalidData, undecodable))
            }
            None => Ok(text),
        }
    }

    /// Like [`Self::decode`], but keeps the buffer of plain UTF-8.
    pub fn decode_owned(self, mut bytes: Vec<u8>) -> io::Result<String> {
        match self.decode(&bytes)? {
            Cow::Borrowed(text) if text.len() == bytes.len() => {}
            text => return Ok(text.into_owned()),
        }
        bytes.shrink_to_fit();
        String::from_utf8(bytes).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use crate::limits::VALUES;

    const TEXT: &str = "a: 1\r\ncity: Köln 🏰\r\n";

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn utf8_and_marked_utf16_give_the_same_text() {
        let marked = format!("\u{feff}{TEXT}");
        let little_endian = utf16(&marked, u16::to_le_bytes);
        let big_endian = utf16(&marked, u16::to_be_bytes);
        for bytes in [TEXT.as_bytes().to_vec(), marked.into_bytes(), little_endian, big_endian] {
            assert_eq!(VALUES.decode_owned(bytes).unwrap(), TEXT);
        }
    }

    #[test]
    fn other_encodings_are_refused_with_the_line_and_the_cause() {
        let utf32 = "\u{feff}a: 1".chars().flat_map(|character| u32::from(character).to_le_bytes());
        for (bytes, expected) in [
            (b"a: 1\ncity: K\xf6ln\n".to_vec(), "line 2 is not valid UTF-8; save the file as UTF-8"),
            (b"\xff\xfea\0\n\0b".to_vec(), "line 2 is not valid UTF-16LE"),
            (utf16("a: 1", u16::to_le_bytes), "line 1 has a NUL character"),
            (utf32.collect(), "line 1 has a NUL character"),
        ] {
            let error = VALUES.decode(&bytes).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
