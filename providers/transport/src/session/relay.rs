//! The client of `castrum-agent forward`, which reaches a node's own ports if its SSH server has `AllowTcpForwarding no`.

use std::sync::Arc;
use std::time::Duration;

use castrum_model::boot::AGENT_FILE;
use http_body_util::Empty;
use hyper::client::conn::http2::Builder;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use russh::ChannelOpenFailure;
use tokio::io::AsyncWriteExt as _;
use tokio::task::JoinSet;

use crate::error::{ExitStatus, SshError};
use crate::session::channel::Stdin;
use crate::session::exec::Chunk;
use crate::session::stream::ByteStream;
use crate::session::{Relay, Session};

const PIPE_BYTES: usize = 256 * 1024;
/// Far more than the window of one connection, so that a stalled one does not block the others.
const WINDOW_BYTES: u32 = 1 << 30;
/// How long a relay without connections waits for the next one, before it frees its channel.
const LINGER: Duration = Duration::from_secs(10);
/// The shell's exit status for a missing program.
const NOT_FOUND: ExitStatus = ExitStatus::Code(127);

impl Session {
    pub(crate) async fn has_relay(&self) -> bool {
        self.0.relay.lock().await.strong_count() > 0
    }

    /// Connects to `destination` through the session's relay, which the caller must hold for as long as the stream.
    pub(crate) async fn relay(
        &self,
        destination: &str,
    ) -> Result<(Box<dyn ByteStream>, Arc<Relay>), SshError> {
        let relay = self.running_relay(destination).await?;
        let held = Arc::clone(&relay);
        tokio::spawn(async move {
            tokio::time::sleep(LINGER).await;
            drop(held);
        });

        let request =
            Request::connect(destination).body(Empty::new()).map_err(|_| self.prohibited(destination))?;
        let response = relay.requests.clone().send_request(request).await.map_err(|_| self.lost())?;
        match response.status() {
            StatusCode::OK => {}
            StatusCode::BAD_GATEWAY => return Err(self.nothing_listens(destination)),
            _ => return Err(self.prohibited(destination)),
        }

        let stream = hyper::upgrade::on(response).await.map_err(|_| self.lost())?;
        Ok((Box::new(TokioIo::new(stream)), relay))
    }

    async fn running_relay(&self, destination: &str) -> Result<Arc<Relay>, SshError> {
        let mut current = self.0.relay.lock().await;
        if let Some(relay) = current.upgrade().filter(|relay| !relay.requests.is_closed()) {
            return Ok(relay);
        }

        let relay = Arc::new(self.start_relay(destination).await?);
        *current = Arc::downgrade(&relay);
        Ok(relay)
    }

    async fn start_relay(&self, destination: &str) -> Result<Relay, SshError> {
        let (local_end, remote_end) = tokio::io::duplex(PIPE_BYTES);
        let (stdin, mut stdout) = tokio::io::split(remote_end);
        let mut output =
            self.exec_streaming(&format!("exec {AGENT_FILE} forward"), Stdin::reader(stdin)).await?;

        // An HTTP/2 server speaks first. Without a node agent, no component listens either.
        let mut chunk = loop {
            match output.next().await? {
                Some(Chunk::Stderr(_)) => {}
                Some(Chunk::Stdout(bytes)) => break Chunk::Stdout(bytes),
                Some(Chunk::Exit(NOT_FOUND)) => return Err(self.nothing_listens(destination)),
                Some(Chunk::Exit(_)) | None => return Err(self.prohibited(destination)),
            }
        };

        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            loop {
                if let Chunk::Stdout(bytes) = &chunk
                    && stdout.write_all(bytes).await.is_err()
                {
                    return;
                }
                let Ok(Some(next)) = output.next().await else { return };
                chunk = next;
            }
        });

        let mut builder = Builder::new(TokioExecutor::new());
        builder.initial_connection_window_size(WINDOW_BYTES);
        let (requests, connection) =
            builder.handshake(TokioIo::new(local_end)).await.map_err(|_| self.lost())?;
        tasks.spawn(async move { drop(connection.await) });
        Ok(Relay { requests, _tasks: tasks })
    }

    pub(crate) fn prohibited(&self, destination: &str) -> SshError {
        SshError::ForwardingProhibited {
            address: self.address().to_owned(),
            destination: destination.to_owned(),
        }
    }

    fn nothing_listens(&self, destination: &str) -> SshError {
        SshError::TunnelRefused {
            address: self.address().to_owned(),
            destination: destination.to_owned(),
            reason: ChannelOpenFailure::ConnectFailed,
        }
    }
}
