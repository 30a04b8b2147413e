//! TCP forwarding as an async byte stream.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use russh::ChannelOpenFailure;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::error::SshError;
use crate::runtime::{RUNTIME, detached};
use crate::session::stream::ByteStream;
use crate::session::{Relay, Session};

/// A TCP connection over SSH. It keeps its session alive and fails when the session ends.
pub struct Tunnel {
    stream: Box<dyn ByteStream>,
    _relay: Option<Arc<Relay>>,
    session: Session,
    /// Futures that complete when the session ends: index 0 for reading, 1 for writing. A shared future would
    /// wake only the task that polled it last.
    closed: [Pin<Box<dyn Future<Output = ()> + Send + Sync>>; 2],
    was_lost: bool,
}

impl Session {
    /// Opens a TCP connection from the node to `host` on `port`, forwarded over this session. If the SSH server prohibits that,
    /// the node agent relays the connection, but only to loopback.
    pub async fn tunnel(&self, host: &str, port: u16, time_limit: Duration) -> Result<Tunnel, SshError> {
        let session = self.clone();
        let host = host.to_owned();
        let destination = format!("{host}:{port}");
        let operation = format!("a tunnel to `{destination}`");

        let open = async move {
            if !session.has_relay().await {
                match session.open_tunnel(&host, port).await {
                    Err(SshError::ForwardingProhibited { .. }) => {}
                    forwarded => return forwarded,
                }
            }
            let (stream, relay) = session.relay(&destination).await?;
            Ok(Tunnel::new(session, stream, Some(relay)))
        };
        self.within(time_limit, &operation, detached(open.boxed())).await
    }

    /// Opens a `direct-tcpip` channel.
    pub(crate) async fn open_tunnel(&self, host: &str, port: u16) -> Result<Tunnel, SshError> {
        let session = self.clone();
        let host = host.to_owned();

        // A channel that opens after its caller has left must be closed again, which only its `Tunnel` does.
        let open = async move {
            let opened = session.0.handle.channel_open_direct_tcpip(&host, port.into(), "127.0.0.1", 0).await;
            let destination = format!("{host}:{port}");
            match opened {
                Ok(channel) => Ok(Tunnel::new(session, Box::new(channel.into_stream()), None)),
                Err(russh::Error::ChannelOpenFailure(ChannelOpenFailure::AdministrativelyProhibited)) => {
                    Err(session.prohibited(&destination))
                }
                Err(russh::Error::ChannelOpenFailure(reason)) => Err(SshError::TunnelRefused {
                    address: session.address().to_owned(),
                    destination,
                    reason,
                }),
                Err(_) => Err(session.lost()),
            }
        };
        detached(open).await
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        // `russh` closes the channel in a task on the current runtime, which may be shutting down while the session goes on.
        let stream = std::mem::replace(&mut self.stream, Box::new(tokio::io::empty()));
        RUNTIME.spawn(async move { drop(stream) });
    }
}

impl Tunnel {
    fn new(session: Session, stream: Box<dyn ByteStream>, relay: Option<Arc<Relay>>) -> Self {
        let closed = [session.closed(), session.closed()].map(|closed| Box::pin(closed) as Pin<Box<_>>);
        Self { stream, _relay: relay, session, closed, was_lost: false }
    }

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
