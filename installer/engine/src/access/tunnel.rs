//! Forwards a local port through SSH to a master whose firewall does not admit this machine.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use castrum_model::names::NodeName;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_transport::{Session, SshError};
use futures_util::future::select_ok;
use tokio::io::copy_bidirectional;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::node::NodeAccess;

const TUNNEL_TIMEOUT: Duration = Duration::from_secs(15);

/// A port on loopback, which is forwarded until `task` is dropped.
pub(crate) struct LocalForward {
    pub(crate) address: SocketAddr,
    pub(crate) task: JoinSet<()>,
}

impl LocalForward {
    /// Fails if the SSH server prohibits forwarding. Nothing needs to listen on `port` yet.
    pub(crate) async fn open(session: Session, port: u16) -> Result<Self, Error> {
        // `forward` can only close a connection, which would hide this cause.
        if let Err(error @ SshError::ForwardingProhibited { .. }) =
            session.tunnel("127.0.0.1", port, TUNNEL_TIMEOUT).await
        {
            return Err(unreachable(port, &error));
        }

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.with_class(ErrorClass::Other)?;
        let address = listener.local_addr().with_class(ErrorClass::Other)?;
        let mut task = JoinSet::new();
        task.spawn(forward(listener, session, port));
        Ok(Self { address, task })
    }
}

impl NodeAccess<'_> {
    /// The first master on which a tunnel reaches `port`.
    pub(crate) async fn master_serving(&self, port: u16) -> Result<(&NodeName, Session), Error> {
        let mut attempts = Vec::new();
        for (name, _) in self.desired.masters() {
            attempts.push(Box::pin(async move {
                let session = self.session(name).await?;
                let opened = session.tunnel("127.0.0.1", port, TUNNEL_TIMEOUT).await;
                opened.map(|_| (name, session)).map_err(|error| unreachable(port, &error))
            }));
        }
        Ok(select_ok(attempts).await?.0)
    }
}

fn unreachable(port: u16, error: &SshError) -> Error {
    let message = format!("the masters do not answer directly on port {port}, and {error}");
    Error::new(ErrorClass::Platform, message).with_hints(error.hint())
}

/// Forwards every connection of `listener` to `port` on the other end of `session`.
async fn forward(listener: TcpListener, session: Session, port: u16) {
    let mut connections = JoinSet::new();
    while let Ok((mut local, _)) = listener.accept().await {
        let session = session.clone();
        connections.spawn(async move {
            if let Ok(mut remote) = session.tunnel("127.0.0.1", port, TUNNEL_TIMEOUT).await {
                let _ = copy_bidirectional(&mut local, &mut remote).await;
            }
        });
    }
}
