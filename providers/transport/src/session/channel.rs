//! The write half of an SSH channel. Dropping it closes the channel.

use std::pin::pin;

use bytes::{Bytes, BytesMut};
use futures_util::future::{Either, select};
use russh::client::Msg;
use russh::{ChannelReadHalf, ChannelWriteHalf};
use tokio::io::AsyncReadExt as _;

use crate::error::SshError;
use crate::session::Session;
use crate::session::exec::{Source, Stdin};

/// How much is read from a source at once.
const READ_CHUNK_SIZE: usize = 128 * 1024;

/// The write half of a channel.
pub(crate) struct Writer {
    half: Option<ChannelWriteHalf<Msg>>,
    /// The channel needs its session alive.
    session: Session,
}

impl Writer {
    pub(crate) fn session(&self) -> &Session {
        &self.session
    }

    pub(crate) fn half(&self) -> Result<&ChannelWriteHalf<Msg>, SshError> {
        self.half.as_ref().ok_or_else(|| self.session.lost())
    }

    /// Sends all of `stdin`, then EOF. A closed channel is not an error here, because the read half reports
    /// it.
    pub(crate) async fn feed(&self, stdin: Stdin) -> Result<(), SshError> {
        let half = self.half()?;
        let sent = match stdin.0 {
            Source::Empty => Ok(()),
            Source::Bytes(bytes) => half.data_bytes(bytes).await,
            Source::Pieces(mut pieces) => {
                let mut sent = Ok(());
                while sent.is_ok()
                    && let Some(piece) = pieces.recv().await
                {
                    sent = half.data_bytes(piece).await;
                }
                sent
            }
            Source::Reader(mut reader) => {
                let mut sent = Ok(());
                let mut buffer = BytesMut::new();
                while sent.is_ok() {
                    buffer.reserve(READ_CHUNK_SIZE);
                    if reader.read_buf(&mut buffer).await.map_err(SshError::Source)? == 0 {
                        break;
                    }
                    sent = half.data_bytes(buffer.split().freeze()).await;
                }
                sent
            }
        };
        if sent.is_ok() {
            let _ = half.eof().await;
        }
        Ok(())
    }

    /// Sends `bytes` as far as the window allows; ends with an error when the session does.
    pub(crate) async fn send(&self, bytes: Bytes) -> Result<(), SshError> {
        let sending = pin!(self.half()?.data_bytes(bytes));
        let gone = pin!(self.session.closed());
        match select(sending, gone).await {
            Either::Left((Ok(()), _)) => Ok(()),
            _ => Err(self.session.lost()),
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // Closing is a message, so it needs a task; without a runtime the session is ending anyway.
        if let (Some(half), Ok(runtime)) = (self.half.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(async move {
                let _ = half.close().await;
            });
        }
    }
}

impl Session {
    /// Opens a session channel.
    pub(crate) async fn channel(&self) -> Result<(ChannelReadHalf, Writer), SshError> {
        let channel = self.handle().channel_open_session().await;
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
