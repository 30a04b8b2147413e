//! The byte stream under a session, which can be aborted at any time.
//!
//! The russh task may be blocked writing to a peer that does not read, and dropping our handle would then leak the task and its
//! socket. Aborting the stream makes its next poll fail, which ends the task.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The transport of a session: a TCP connection, or a tunnel through another session.
pub(crate) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A signal that aborts a stream from another task.
#[derive(Default)]
pub(crate) struct AbortSignal {
    done: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl AbortSignal {
    pub(crate) fn abort(&self) {
        self.done.store(true, Ordering::Release);
        self.reader.wake();
        self.writer.wake();
    }

    /// Fails if aborted. Registers the waker first, so that a concurrent abort is not missed.
    fn check(&self, waker: &AtomicWaker, cx: &Context<'_>) -> io::Result<()> {
        waker.register(cx.waker());
        if self.done.load(Ordering::Acquire) {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the session was closed locally"));
        }
        Ok(())
    }
}

/// Aborts the stream when a session, or an unfinished connection attempt, is dropped.
#[derive(Default)]
pub(crate) struct AbortOnDrop(pub(crate) Arc<AbortSignal>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A byte stream that fails once its abort signal is set.
pub(crate) struct AbortableStream {
    pub(crate) inner: Box<dyn ByteStream>,
    pub(crate) abort: Arc<AbortSignal>,
}

impl AsyncRead for AbortableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.abort.check(&self.abort.reader, cx)?;
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for AbortableStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.abort.check(&self.abort.writer, cx)?;
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.abort.check(&self.abort.writer, cx)?;
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.abort.check(&self.abort.writer, cx)?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
