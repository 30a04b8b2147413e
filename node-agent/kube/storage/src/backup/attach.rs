//! Connects a job to a store that only the CLI can reach, such as a directory on the user's machine.

use std::cell::RefCell;
use std::future::pending;
use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context as _, Result};
use castrum_backup::remote;
use castrum_kube_api::backups::Attachment;
use tokio::io::{AsyncBufReadExt as _, BufReader, copy_buf, duplex, split};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use super::job::{AttachedStore, Job};
use super::stdio;
use super::waiting::wait_for;

/// Only root can enter the directory, and only the leader listens.
const SOCKET: &str = "/run/castrum-backup/attach";
/// How long the CLI may take to name its job, and how long that job may then take to start.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
const BUFFER_BYTES: usize = 256 * 1024;

type Connection = BufReader<UnixStream>;

/// The connection that waits for its job.
#[derive(Default)]
pub struct Attachments(RefCell<Option<(Attachment, Connection)>>);

impl Attachments {
    /// Returns only if the socket fails.
    pub async fn listen(&self) -> Result<()> {
        // The file remains from an earlier term, if there was one.
        let _ = std::fs::remove_file(SOCKET);
        let listener = UnixListener::bind(SOCKET).with_context(|| format!("failed to listen on {SOCKET}"))?;

        loop {
            let mut connection = BufReader::new(listener.accept().await?.0);
            let mut line = String::new();
            let _ = timeout(HANDOVER_TIMEOUT, connection.read_line(&mut line)).await;
            let Ok(attachment) = serde_json::from_str(&line) else { continue };

            self.0.replace(Some((attachment, connection)));
            let _ = timeout(HANDOVER_TIMEOUT, wait_for(|| self.0.borrow().is_none().then_some(()))).await;
            self.close();
        }
    }

    /// Closes a connection that no job has taken. Its CLI then attaches again.
    pub fn close(&self) {
        self.0.take();
    }

    fn is_waiting_for(&self, job: &Job) -> bool {
        self.0.borrow().as_ref().is_some_and(|(attachment, _)| attachment.job == job.name())
    }

    /// Gives `job` the store of its next connection. Returns when that connection has ended, or has a successor.
    pub async fn serve(&self, job: &Job) {
        let (attachment, connection) =
            wait_for(|| if self.is_waiting_for(job) { self.0.take() } else { None }).await;

        tokio::select! {
            _ = relay(job, attachment, connection) => {}
            () = wait_for(|| self.is_waiting_for(job).then_some(())) => {}
        }
        job.attached.take();
    }
}

/// All bytes pass through this future, so that it notices the end of the connection before any request fails.
async fn relay(job: &Job, attachment: Attachment, connection: Connection) -> Result<()> {
    let (near, far) = duplex(BUFFER_BYTES);
    let (from_cli, mut to_cli) = split(connection);
    let (from_job, mut to_job) = split(near);
    let mut from_cli = BufReader::with_capacity(BUFFER_BYTES, from_cli);
    let mut from_job = BufReader::with_capacity(BUFFER_BYTES, from_job);

    let connect = async {
        let storage = remote::connect(far, attachment.location).await?;
        job.attached.replace(Some(AttachedStore { storage, foreign_keys: attachment.foreign_keys }));
        pending::<Result<()>>().await
    };
    tokio::select! {
        _ = copy_buf(&mut from_cli, &mut to_job) => Ok(()),
        _ = copy_buf(&mut from_job, &mut to_cli) => Ok(()),
        result = connect => result,
    }
}

/// Copies between the standard streams and the socket, until the controller closes it. Does nothing on a follower.
pub fn connect_stdio() -> Result<()> {
    let socket = match std::os::unix::net::UnixStream::connect(SOCKET) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
            return Ok(());
        }
        socket => socket.with_context(|| format!("failed to connect to {SOCKET}"))?,
    };
    Ok(stdio::connect(&socket)?)
}
