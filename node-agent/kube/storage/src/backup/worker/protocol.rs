//! The messages between the controller and a worker.
//!
//! A connection carries one [`Request`] and its response, a `Result` with a [`Failure`], each as a line of JSON. The worker
//! stops its work when the controller closes the connection.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::anyhow;
use castrum_model::backup::ResticSnapshot;
use castrum_model::names::NodeName;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::backup::messages::explain;
use crate::volumes::location::FileLocation;

pub const PORT: u16 = 6451;
pub const BUFFER_BYTES: usize = 256 << 10;
/// Nodes that clone together wait for each other after their first copy, after they have caught up with the changes during that
/// wait, and once their pods are frozen.
pub const BARRIERS: usize = 3;
const DEAD_PEER_MILLIS: u32 = 45_000;

/// Has no `Debug`, because it can hold a secret.
#[derive(Serialize, Deserialize)]
pub enum Request {
    /// The response is a [`NodeVolumes`].
    Inventory,
    /// The response is a `Result` of a [`CloneReport`] and the reason for declining. The clones last as long as the connection,
    /// or until the worker sends a [`Failure`].
    Clone {
        locations: Vec<FileLocation>,
        max_pause: Duration,
        /// Whether other nodes clone at the same instant. The worker then first responds [`BARRIERS`] times with `null`, and
        /// waits each time for a byte from the controller.
        #[serde(default)]
        has_peers: bool,
    },
    /// When the controller closes its direction, a second response tells whether the freeze has held.
    Freeze {
        locations: Vec<FileLocation>,
        max_pause: Duration,
    },
    /// Restic's HTTP/2 follows. The worker's direction has frames, so that the response can follow too: a [`ResticSnapshot`] for
    /// a backup, and otherwise `null`.
    Restic {
        password: String,
        action: ResticAction,
    },
    Activate {
        volume: String,
        id: String,
    },
    Discard {
        volume: String,
    },
}

#[derive(Serialize, Deserialize)]
pub enum ResticAction {
    Init,
    BackUp(Source),
    /// A local volume is staged beside its current files under `id`, until [`Request::Activate`] or [`Request::Discard`].
    /// Images are added to the existing ones. A mounted volume is overwritten.
    Restore {
        snapshot: ResticSnapshot,
        target: FileLocation,
        id: String,
    },
    /// Restores into a temporary directory.
    TestRestore(ResticSnapshot),
    Check {
        all_data: bool,
    },
    /// Deletes the data that no snapshot refers to. The worker may then delete any file, so it must be a master's.
    Prune,
}

/// The files that a backup reads.
#[derive(Clone, Serialize, Deserialize)]
pub enum Source {
    Live(FileLocation),
    /// A volume that no pod had mounted. The backup fails unless the files still have this fingerprint at its end.
    Unmounted {
        location: FileLocation,
        fingerprint: u64,
    },
    /// The scratch directory of a clone.
    Clone(PathBuf),
}

#[derive(Serialize, Deserialize)]
pub struct CloneReport {
    /// The time from the request to the instant that the clones show.
    pub delay: Duration,
    pub pause: Duration,
    /// One for each requested location.
    pub sources: Vec<Source>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NodeVolumes {
    /// The local volumes whose files the node has.
    pub volumes: BTreeSet<String>,
    /// The volumes whose disk has only its reserve left.
    pub full: BTreeSet<String>,
    /// The space for a new volume.
    pub free_bytes: u64,
    pub has_images: bool,
}

/// The work would use a disk's reserve.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoRoom(pub String);

/// Restic has refused the data, although the store and the connection worked.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Damaged(pub String);

#[derive(Serialize, Deserialize)]
pub enum Failure {
    NoRoom(String),
    Damaged(String),
    Other(String),
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        let message = explain(&error);
        if error.is::<NoRoom>() {
            Self::NoRoom(message)
        } else if error.is::<Damaged>() {
            Self::Damaged(message)
        } else {
            Self::Other(message)
        }
    }
}

impl Failure {
    pub fn to_error(&self, node: &NodeName) -> anyhow::Error {
        match self {
            Self::NoRoom(message) => NoRoom(format!("{node}: {message}")).into(),
            Self::Damaged(message) => Damaged(format!("{node}: {message}")).into(),
            Self::Other(message) => anyhow!("{node}: {message}"),
        }
    }
}

/// TCP sends no keepalives while data is unacknowledged, and would retransmit it for 15 minutes (tcp(7)).
pub fn limit_retransmissions(socket: &TcpStream) -> io::Result<()> {
    Ok(rustix::net::sockopt::set_tcp_user_timeout(socket, DEAD_PEER_MILLIS)?)
}

/// Sends all of `from` in frames that start with their length. The last frame is empty.
pub async fn write_frames(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let length = from.read(&mut buffer).await?;
        to.write_u64(length as u64).await?;
        to.write_all(&buffer[..length]).await?;
        to.flush().await?;
        if length == 0 {
            return Ok(());
        }
    }
}

pub async fn read_frames(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let length = usize::try_from(from.read_u64().await?).unwrap_or(usize::MAX);
        if length == 0 {
            return Ok(());
        }
        let frame = buffer.get_mut(..length).ok_or(io::ErrorKind::InvalidData)?;
        from.read_exact(frame).await?;
        deliver(frame, &mut to).await;
    }
}

/// Copies until `from` ends, and leaves `to` open.
pub async fn forward(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match from.read(&mut buffer).await? {
            0 => return Ok(()),
            length => deliver(&buffer[..length], &mut to).await,
        }
    }
}

/// Restic and its server may each leave while the other still sends. Only the response tells whether that was a failure.
async fn deliver(bytes: &[u8], mut to: impl AsyncWrite + Unpin) {
    let _ = to.write_all(bytes).await;
    let _ = to.flush().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn response_follows_the_frames_and_truncation_is_an_error() {
        let data = vec![7; BUFFER_BYTES + 1];
        let mut sent = Vec::new();
        write_frames(&data[..], &mut sent).await.unwrap();
        sent.extend(b"response");

        let mut rest = &sent[..];
        let mut received = Vec::new();
        read_frames(&mut rest, &mut received).await.unwrap();
        assert_eq!((received, rest), (data, &b"response"[..]));
        assert!(read_frames(&sent[..BUFFER_BYTES + 8], Vec::new()).await.is_err());
    }
}
