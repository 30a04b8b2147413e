//! Reads and writes newline-delimited messages, with a limit on their length.

use std::io;

use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc::UnboundedReceiver;

/// The longest line of the protocol, in bytes.
pub(crate) const LINE_LIMIT: usize = 16 * 1024 * 1024;

/// Why no further line can be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LineError {
    #[error("a line is longer than {0} bytes")]
    TooLong(usize),
    #[error("failed to read a line")]
    Read(#[from] io::Error),
}

/// Reads up to the next line feed, or returns `None` at the end of the input. The last line needs no line
/// feed.
///
/// Cancel-safe: a partial line stays in `line`, and the next call continues from there.
pub(crate) async fn next_line(
    reader: &mut (impl AsyncBufRead + Unpin),
    line: &mut Vec<u8>,
    limit: usize,
) -> Result<Option<Vec<u8>>, LineError> {
    loop {
        let chunk = reader.fill_buf().await?;
        if chunk.is_empty() {
            return Ok((!line.is_empty()).then(|| std::mem::take(line)));
        }
        let end = chunk.iter().position(|byte| *byte == b'\n');
        let taken = end.unwrap_or(chunk.len());
        if line.len() + taken > limit {
            return Err(LineError::TooLong(limit));
        }
        line.extend_from_slice(&chunk[..taken]);
        reader.consume(end.map_or(taken, |end| end + 1));
        if end.is_some() {
            return Ok(Some(std::mem::take(line)));
        }
    }
}

/// Writes queued lines until the channel closes or a write fails. The reading side detects and reports a
/// closed peer.
pub(crate) async fn write_lines(mut writer: impl AsyncWrite + Unpin, mut lines: UnboundedReceiver<String>) {
    while let Some(line) = lines.recv().await {
        let written = writer.write_all(line.as_bytes()).await;
        if written.is_err() || writer.flush().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::BufReader;

    use super::*;

    async fn all(text: &str, limit: usize) -> Result<Vec<String>, LineError> {
        let mut reader = BufReader::with_capacity(3, text.as_bytes());
        let mut line = vec![];
        let mut lines = vec![];
        while let Some(line) = next_line(&mut reader, &mut line, limit).await? {
            lines.push(String::from_utf8(line).expect("UTF-8"));
        }
        Ok(lines)
    }

    #[tokio::test]
    async fn lines_are_reassembled_across_chunks() {
        assert_eq!(
            all("one\n\nthree is long\nfour", 20).await.expect("lines"),
            ["one", "", "three is long", "four"]
        );
        assert!(all("", 20).await.expect("nothing").is_empty());
    }

    #[tokio::test]
    async fn line_over_the_length_limit_is_rejected() {
        assert!(matches!(all("ok\n0123456789", 9).await, Err(LineError::TooLong(9))));
        assert_eq!(all("012345678\n", 9).await.expect("a line of exactly the limit").len(), 1);
    }
}
