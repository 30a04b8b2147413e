//! Runs remote commands, with buffered or streamed output.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::error::{ExitStatus, SshError};
use crate::session::Session;
use crate::session::channel::{Stdin, Writer};
use crate::session::launch::Reader;

/// How many characters of a command and of its standard error an error message shows.
const SHOWN_CHARS: usize = 400;

/// How long a command may run, and how much of its output is kept; the rest is read and dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The time limit, measured from opening the channel until the command ends.
    pub deadline: Duration,
    /// How many leading bytes of standard output are kept.
    pub stdout: usize,
    /// How many leading bytes of standard error are kept.
    pub stderr: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { deadline: Duration::from_mins(1), stdout: 1 << 20, stderr: 64 << 10 }
    }
}

impl Limits {
    /// The default output limits with the given deadline.
    pub fn time_limit(deadline: Duration) -> Self {
        Self { deadline, ..Self::default() }
    }
}

/// The exit status and output of a finished command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    pub status: ExitStatus,
    /// Standard output, truncated to the limit.
    pub stdout: Bytes,
    /// Standard error, truncated to the limit.
    pub stderr: Bytes,
}

/// A piece of a running command's output, or its end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Chunk {
    Stdout(Bytes),
    Stderr(Bytes),
    Exit(ExitStatus),
}

impl Session {
    /// Runs `command` in `sh`. The output of the login shell's startup files is dropped. A non-zero exit status
    /// is not an error. Dropping the future closes the command's channel.
    pub async fn exec(
        &self,
        command: &str,
        stdin: impl Into<Stdin>,
        limits: &Limits,
    ) -> Result<Output, SshError> {
        let operation = format!("`{}`", shortened(command));
        self.within(limits.deadline, &operation, Box::pin(self.run(command, stdin.into(), limits))).await
    }

    /// Like [`Self::exec`], but a non-zero exit status is an error.
    pub async fn check(
        &self,
        command: &str,
        stdin: impl Into<Stdin>,
        limits: &Limits,
    ) -> Result<Output, SshError> {
        let output = self.exec(command, stdin, limits).await?;
        if output.status.is_success() {
            return Ok(output);
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let stderr = stderr.trim();
        let from = stderr.char_indices().rev().nth(SHOWN_CHARS).map_or(0, |(at, _)| at);
        Err(SshError::CommandFailed {
            address: self.address().to_owned(),
            command: shortened(command),
            status: output.status,
            stderr: stderr[from..].to_owned(),
        })
    }

    /// Starts `command` and streams its output. The caller must keep reading, because unread output blocks
    /// the whole session.
    pub async fn exec_streaming(
        &self,
        command: &str,
        stdin: impl Into<Stdin>,
    ) -> Result<Streaming, SshError> {
        let stdin = stdin.into();
        let (reader, writer) = self.launch(command).await?;
        let mut streaming = Streaming::new(reader, writer);
        let writer = streaming.writer.clone();
        streaming.feeding = Some(tokio::spawn(async move { writer.feed(stdin).await }));
        Ok(streaming)
    }

    async fn run(&self, command: &str, stdin: Stdin, limits: &Limits) -> Result<Output, SshError> {
        let (mut reader, writer) = self.launch(command).await?;

        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        let mut status = None;

        let mut feeding = pin!(writer.feed(stdin));
        let mut fed = false;
        loop {
            tokio::select! {
                chunk = reader.next(self) => match chunk? {
                    Some(Chunk::Stdout(data)) => append(&mut stdout, &data, limits.stdout),
                    Some(Chunk::Stderr(data)) => append(&mut stderr, &data, limits.stderr),
                    Some(Chunk::Exit(exit)) => status = Some(exit),
                    None => break,
                },
                result = &mut feeding, if !fed => {
                    fed = true;
                    result?;
                }
            }
        }

        let status = status.ok_or_else(|| self.lost())?;
        Ok(Output { status, stdout: stdout.into(), stderr: stderr.into() })
    }
}

/// Appends as much of `data` as keeps `buffer` within `limit` bytes.
fn append(buffer: &mut Vec<u8>, data: &[u8], limit: usize) {
    let kept = limit.saturating_sub(buffer.len()).min(data.len());
    buffer.extend_from_slice(&data[..kept]);
}

fn shortened(command: &str) -> String {
    match command.char_indices().nth(SHOWN_CHARS) {
        Some((at, _)) => format!("{}...", &command[..at]),
        None => command.to_owned(),
    }
}

/// A running command. Dropping it closes the command's channel.
pub struct Streaming {
    reader: Reader,
    pub(crate) writer: Arc<Writer>,
    feeding: Option<tokio::task::JoinHandle<Result<(), SshError>>>,
    ended: bool,
}

impl Streaming {
    pub(crate) fn new(reader: Reader, writer: Writer) -> Self {
        Self { reader, writer: Arc::new(writer), feeding: None, ended: false }
    }

    /// The next chunk; `None` follows [`Chunk::Exit`]. Cancel-safe. There is no timeout, because a log may be
    /// idle; keepalives detect a dead machine.
    pub async fn next(&mut self) -> Result<Option<Chunk>, SshError> {
        let chunk = self.reader.next(&self.writer.session).await?;
        self.ended |= matches!(chunk, Some(Chunk::Exit(_)));
        if chunk.is_none() && !self.ended { Err(self.writer.session.lost()) } else { Ok(chunk) }
    }
}

impl Drop for Streaming {
    fn drop(&mut self) {
        if let Some(feeding) = &self.feeding {
            feeding.abort();
        }
    }
}
