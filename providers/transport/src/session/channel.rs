//! The write half of an SSH channel, and the standard input that is sent on it.

use bytes::{Bytes, BytesMut};
use russh::client::Msg;
use russh::{ChannelReadHalf, ChannelWriteHalf};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::mpsc;

use crate::error::SshError;
use crate::session::Session;

/// The maximum number of bytes that are read from a reader at once.
const READ_CHUNK_SIZE: usize = 128 * 1024;

/// A command's standard input. Pass secrets here, never on the command line.
pub struct Stdin(Source);

enum Source {
    /// In-memory input; `None` if there is none, or once it has been sent.
    Bytes(Option<Bytes>),
    Reader(Box<dyn AsyncRead + Send + Unpin>),
    Pieces(mpsc::Receiver<Bytes>),
}

impl Stdin {
    /// Streams from `reader`, holding only one chunk in memory at a time.
    pub fn reader(reader: impl AsyncRead + Send + Unpin + 'static) -> Self {
        Self(Source::Reader(Box::new(reader)))
    }

    /// Sends the chunks from `pieces` until all senders are dropped.
    pub fn pieces(pieces: mpsc::Receiver<Bytes>) -> Self {
        Self(Source::Pieces(pieces))
    }

    /// The next chunk, or `None` at the end of the input.
    async fn next(&mut self) -> Result<Option<Bytes>, SshError> {
        match &mut self.0 {
            Source::Bytes(bytes) => Ok(bytes.take()),
            Source::Pieces(pieces) => Ok(pieces.recv().await),
            Source::Reader(reader) => {
                let mut buffer = BytesMut::with_capacity(READ_CHUNK_SIZE);
                let length = reader.read_buf(&mut buffer).await.map_err(SshError::Source)?;
                Ok((length > 0).then(|| buffer.freeze()))
            }
        }
    }
}

impl From<()> for Stdin {
    fn from((): ()) -> Self {
        Self(Source::Bytes(None))
    }
}

impl From<Vec<u8>> for Stdin {
    fn from(bytes: Vec<u8>) -> Self {
        Self(Source::Bytes(Some(bytes.into())))
    }
}

impl From<String> for Stdin {
    fn from(text: String) -> Self {
        text.into_bytes().into()
    }
}

impl From<&str> for Stdin {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

/// The write half of a channel. Dropping it closes the channel.
pub(crate) struct Writer {
    half: Option<ChannelWriteHalf<Msg>>,
    /// Keeps the session alive.
    pub(crate) session: Session,
}

impl Writer {
    pub(crate) fn half(&self) -> Result<&ChannelWriteHalf<Msg>, SshError> {
        self.half.as_ref().ok_or_else(|| self.session.lost())
    }

    /// Sends all of `stdin`, then EOF. A closed channel is not an error here, because the read half reports
    /// it.
    pub(crate) async fn feed(&self, mut stdin: Stdin) -> Result<(), SshError> {
        let half = self.half()?;
        while let Some(chunk) = stdin.next().await? {
            if half.data_bytes(chunk).await.is_err() {
                return Ok(());
            }
        }
        let _ = half.eof().await;
        Ok(())
    }

    /// Sends `bytes`, waiting for the channel's flow control. Fails if the session ends first.
    pub(crate) async fn send(&self, bytes: Bytes) -> Result<(), SshError> {
        tokio::select! {
            biased;
            sent = self.half()?.data_bytes(bytes) => sent.map_err(|_| self.session.lost()),
            () = self.session.closed() => Err(self.session.lost()),
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // Closing is async, so it needs a task. Without a Tokio runtime, the session is ending anyway.
        if let (Some(half), Ok(runtime)) = (self.half.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(async move {
                let _ = half.close().await;
            });
        }
    }
}

impl Session {
    pub(crate) async fn channel(&self) -> Result<(ChannelReadHalf, Writer), SshError> {
        let channel = self.0.handle.channel_open_session().await;
        let channel = channel.map_err(|error| match error {
            russh::Error::ChannelOpenFailure(reason) => SshError::Refused {
                address: self.address().to_owned(),
                request: "a channel".to_owned(),
                reason: format!("{reason:?}"),
            },
            _ => self.lost(),
        });
        let (reader, half) = channel?.split();
        Ok((reader, Writer { half: Some(half), session: self.clone() }))
    }
}
