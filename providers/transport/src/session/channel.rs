//! The write half of an SSH channel, and the standard input that is sent on it.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use russh::client::Msg;
use russh::{ChannelReadHalf, ChannelWriteHalf};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::error::SshError;
use crate::runtime::{RUNTIME, detached};
use crate::session::Session;

/// The maximum number of bytes that are read from a reader at once.
const READ_CHUNK_SIZE: usize = 128 * 1024;
/// How long a command waits for others to end, before it gets another connection. They may be waiting for it.
const FREE_CHANNEL_TIMEOUT: Duration = Duration::from_secs(30);
const FIRST_POLL_DELAY: Duration = Duration::from_millis(20);
const MAX_POLL_DELAY: Duration = Duration::from_secs(1);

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
                let length =
                    reader.read_buf(&mut buffer).await.map_err(|error| SshError::Source(error.into()))?;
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
        // Closing is async, so it needs a task. The caller's runtime may be shutting down while the session goes on.
        if let Some(half) = self.half.take() {
            RUNTIME.spawn(async move {
                let _ = half.close().await;
            });
        }
    }
}

impl Session {
    /// Opens a channel for a command or a shell. If the connection has as many as the server allows, waits for one to end.
    /// That takes polling: the server also counts a closed channel until its process has exited.
    pub(crate) fn channel(&self) -> BoxFuture<'_, Result<(ChannelReadHalf, Writer), SshError>> {
        async move {
            let deadline = Instant::now() + FREE_CHANNEL_TIMEOUT;
            let mut channels = self.0.channels.lock().await;

            let mut delay = FIRST_POLL_DELAY;
            let overflow = loop {
                if let Some(channel) = self.request_channel().await? {
                    channels.has_opened = true;
                    return Ok(channel);
                }
                if !channels.has_opened {
                    return Err(SshError::Refused {
                        address: self.address().to_owned(),
                        request: "a channel".to_owned(),
                        reason: "`MaxSessions` in its `sshd_config` must not be 0".to_owned(),
                    });
                }

                match &channels.overflow {
                    Some(overflow) if !overflow.is_closed() => break overflow.clone(),
                    _ if Instant::now() >= deadline => {
                        channels.overflow = Some((self.0.log_in_again)().await?);
                    }
                    _ => sleep(delay).await,
                }
                delay = (2 * delay).min(MAX_POLL_DELAY);
            };

            drop(channels);
            overflow.channel().await
        }
        .boxed()
    }

    /// `None` if the server refuses.
    async fn request_channel(&self) -> Result<Option<(ChannelReadHalf, Writer)>, SshError> {
        let session = self.clone();
        // A channel that opens after its caller has left must be closed again, which only its `Writer` does.
        let opened = detached(async move {
            let (reader, half) = session.0.handle.channel_open_session().await?.split();
            Ok((reader, Writer { half: Some(half), session }))
        });
        match opened.await {
            Ok(channel) => Ok(Some(channel)),
            Err(russh::Error::ChannelOpenFailure(_)) => Ok(None),
            Err(_) => Err(self.lost()),
        }
    }
}
