//! TCP forwarding (`direct-tcpip`) as an async byte stream.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use russh::client::Msg;
use russh::{ChannelOpenFailure, ChannelStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::error::SshError;
use crate::session::Session;

/// A tunnel (`direct-tcpip`). It keeps its session alive and fails when the session ends. The caller must
/// keep reading, because unread data blocks the whole session.
pub struct Tunnel {
    stream: ChannelStream<Msg>,
    session: Session,
    /// Futures that complete when the session ends: index 0 for reading, 1 for writing. A shared future would
    /// wake only the task that polled it last.
    closed: [Pin<Box<dyn Future<Output = ()> + Send + Sync>>; 2],
    was_lost: bool,
}

impl Session {
    /// Opens a TCP connection from the remote machine to `host` on `port`, forwarded over this session.
    pub async fn tunnel(&self, host: &str, port: u16, time_limit: Duration) -> Result<Tunnel, SshError> {
        self.within(time_limit, &format!("a tunnel to `{host}:{port}`"), self.open_tunnel(host, port)).await
    }

    pub(crate) async fn open_tunnel(&self, host: &str, port: u16) -> Result<Tunnel, SshError> {
        let opened = self.0.handle.channel_open_direct_tcpip(host, port.into(), "127.0.0.1", 0).await;
        let address = self.address().to_owned();
        let destination = format!("{host}:{port}");
        let channel = opened.map_err(|error| match error {
            russh::Error::ChannelOpenFailure(ChannelOpenFailure::AdministrativelyProhibited) => {
                SshError::ForwardingProhibited { address, destination }
            }
            russh::Error::ChannelOpenFailure(reason) => {
                SshError::TunnelRefused { address, destination, reason }
            }
            _ => self.lost(),
        });
        let stream = channel?.into_stream();
        let closed = [self.closed(), self.closed()].map(|closed| Box::pin(closed) as Pin<Box<_>>);
        Ok(Tunnel { stream, session: self.clone(), closed, was_lost: false })
    }
}

impl Tunnel {
    fn lost(&self) -> io::Error {
        io::Error::new(io::ErrorKind::ConnectionReset, self.session.lost())
    }

    /// Whether the session has ended; wakes the task when it does.
    fn poll_lost(&mut self, direction: usize, cx: &mut Context<'_>) -> bool {
        // A completed future must not be polled again.
        self.was_lost = self.was_lost || self.closed[direction].as_mut().poll(cx).is_ready();
        self.was_lost
    }
}

impl AsyncRead for Tunnel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        // A lost session looks like EOF on the channel, but must be reported as an error.
        if buf.filled().len() == before && buf.remaining() > 0 && self.poll_lost(0, cx) {
            return Poll::Ready(Err(self.lost()));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if buf.is_empty() {
            return Poll::Ready(Ok(0));
        }
        if self.poll_lost(1, cx) {
            return Poll::Ready(Err(self.lost()));
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.poll_lost(1, cx) {
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
