//! An interactive shell on a remote pseudo-terminal.

use std::sync::Arc;

use bytes::Bytes;

use crate::error::SshError;
use crate::session::channel::Writer;
use crate::session::exec::Streaming;
use crate::session::launch::Reader;
use crate::session::{CHANNEL_OPEN_TIMEOUT, Session};

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TerminalSize {
    pub columns: u16,
    pub rows: u16,
}

/// The input side of an interactive shell.
pub struct ShellInput(Arc<Writer>);

impl ShellInput {
    pub async fn send(&self, bytes: Bytes) -> Result<(), SshError> {
        self.0.send(bytes).await
    }

    pub async fn resize(&self, size: TerminalSize) -> Result<(), SshError> {
        let change = self.0.half()?.window_change(size.columns.into(), size.rows.into(), 0, 0);
        change.await.map_err(|_| self.0.session.lost())
    }

    pub async fn end(&self) -> Result<(), SshError> {
        self.0.half()?.eof().await.map_err(|_| self.0.session.lost())
    }
}

impl Session {
    /// Starts the login shell on a pseudo-terminal; `terminal` is the value of `TERM`.
    pub async fn shell(
        &self,
        terminal: &str,
        size: TerminalSize,
    ) -> Result<(ShellInput, Streaming), SshError> {
        let start = async {
            let (reader, writer) = self.channel().await?;
            let columns = size.columns.into();
            let rows = size.rows.into();
            let half = writer.half()?;
            half.request_pty(true, terminal, columns, rows, 0, 0, &[]).await.map_err(|_| self.lost())?;
            half.request_shell(true).await.map_err(|_| self.lost())?;
            let streaming = Streaming::new(Reader::unfiltered(reader), writer);
            Ok((ShellInput(streaming.writer.clone()), streaming))
        };
        self.within(CHANNEL_OPEN_TIMEOUT, "starting a shell", start).await
    }
}
