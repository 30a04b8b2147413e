//! The controller's side of the workers' protocol. Dropping a future closes its connection, which stops the work on the node.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use castrum_backup::Repository;
use castrum_backup::restic::{Permission, Server};
use castrum_kube_runtime::wire::{self, ClientStream};
use castrum_model::backup::ResticSnapshot;
use castrum_model::names::{NodeName, Timestamp};
use futures_util::future::{join, try_join_all};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufRead, AsyncWriteExt as _, BufReader};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::messages::explain;
use super::worker::protocol::{
    self, BARRIERS, BUFFER_BYTES, CloneReport, Failure, NodeVolumes, PORT, Request,
};
pub use super::worker::protocol::{Damaged, NoRoom, ResticAction, Source};
pub use crate::volumes::location::FileLocation;

const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The worker first waits up to a minute for the kubelet to unmount the volume.
const ACTIVATE_TIMEOUT: Duration = Duration::from_mins(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// A worker sends the reason before it deletes clones, so the reason arrives at about the time at which their backup fails.
const LOSS_REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// The worker of one node. Each `progress` function gets the number of bytes that were transferred so far.
#[derive(Clone)]
pub struct Worker {
    pub node: NodeName,
    pub address: IpAddr,
    pub connector: TlsConnector,
}

impl Worker {
    pub async fn inventory(&self) -> Result<NodeVolumes> {
        self.call(&Request::Inventory, CALL_TIMEOUT).await
    }

    /// Freezes the node's pods that mount the volumes, for at most `max_pause`.
    pub async fn freeze(&self, locations: &[FileLocation], max_pause: Duration) -> Result<Frozen> {
        let mut connection = self.send(&Request::Freeze { locations: locations.to_vec(), max_pause }).await?;
        self.receive::<()>(&mut connection).await?;
        Ok(Frozen { worker: self.clone(), connection })
    }

    /// Replaces the files of a local volume by those staged under `id`, in one step, unless that has happened.
    pub async fn activate(&self, volume: &str, id: &str) -> Result<()> {
        let request = Request::Activate { volume: volume.to_owned(), id: id.to_owned() };
        self.call(&request, ACTIVATE_TIMEOUT).await
    }

    /// Deletes the staged files of a local volume, if there are any.
    pub async fn discard(&self, volume: &str) -> Result<()> {
        self.call(&Request::Discard { volume: volume.to_owned() }, CALL_TIMEOUT).await
    }

    /// Creates the repository, unless it exists. The worker must be a master's.
    pub async fn init(&self, repository: &Repository) -> Result<()> {
        if !repository.exists().await? {
            repository.prepare_init().await?;
            self.run_restic(repository, ResticAction::Init, &drop).await?;
        }
        Ok(())
    }

    /// Checks the repository's structure, and a random sample of its data.
    pub async fn check_sample(&self, repository: &Repository) -> Result<()> {
        self.run_restic(repository, ResticAction::Check { all_data: false }, &drop).await.map(drop)
    }

    pub async fn back_up(
        &self,
        source: Source,
        repository: &Repository,
        progress: &dyn Fn(u64),
    ) -> Result<ResticSnapshot> {
        match self.run_restic(repository, ResticAction::BackUp(source), progress).await {
            Err(error) if error.is::<Damaged>() => {
                // The cause can also lie in the volume, so only a check decides.
                self.check_sample(repository).await?;
                bail!("{error}")
            }
            snapshot => snapshot?.with_context(|| format!("{} has not reported a snapshot", self.node)),
        }
    }

    /// Serves the repository to the node until the action ends. Marks the repository if it is damaged.
    pub async fn run_restic(
        &self,
        repository: &Repository,
        action: ResticAction,
        progress: &dyn Fn(u64),
    ) -> Result<Option<ResticSnapshot>> {
        let permission = match action {
            ResticAction::BackUp(_) => Permission::Append,
            ResticAction::Init | ResticAction::Prune => Permission::Manage,
            _ => Permission::Read,
        };
        let server = Arc::new(Server::new(repository.clone(), permission));
        let request = Request::Restic { password: repository.password().to_owned(), action };
        let (mut from_node, to_node) = tokio::io::split(self.send(&request).await?);
        // The server closes its end when restic exits, but the node may have more to do.
        let (server_end, relay_end) = tokio::io::duplex(BUFFER_BYTES);
        let (responses, requests) = tokio::io::split(relay_end);
        let serving = Arc::clone(&server).serve_until_store_fails(server_end);

        let outcome = async {
            protocol::read_frames(&mut from_node, requests).await.with_context(|| self.disconnected())?;
            self.receive::<Option<ResticSnapshot>>(BufReader::new(from_node)).await
        };
        let report_progress = async {
            loop {
                sleep(PROGRESS_INTERVAL).await;
                progress(server.transferred_bytes());
            }
        };
        let background = join(protocol::forward(responses, to_node), report_progress);
        let result = tokio::select! {
            // A failure of the store must not pass for damage. Restic would also retry it for 15 minutes.
            biased;
            error = serving => return Err(error.into()),
            outcome = outcome => outcome,
            (_, never) = background => never,
        };

        if let Err(error) = &result
            && error.is::<Damaged>()
            && permission != Permission::Append
        {
            tracing::warn!("the repository `{}` is damaged: {}", repository.location(), explain(error));
            // A restore may have only the right to read.
            if let Err(error) = repository.mark_damaged().await {
                tracing::warn!("failed to mark the repository: {error}");
            }
        }

        let generation = repository.generation();
        let added_bytes = server.added_bytes();
        Ok(result?.map(|snapshot| ResticSnapshot { generation, added_bytes, ..snapshot }))
    }

    async fn call<T: DeserializeOwned>(&self, request: &Request, limit: Duration) -> Result<T> {
        let response = async { self.receive::<T>(self.send(request).await?).await };
        timeout(limit, response).await.with_context(|| format!("{} does not answer", self.node))?
    }

    async fn send(&self, request: &Request) -> Result<Box<ClientStream>> {
        let send = async {
            let mut connection = Box::new(wire::connect(&self.connector, self.address, PORT).await?);
            protocol::limit_retransmissions(connection.get_ref().get_ref().0)?;
            wire::write_line(&mut connection, request).await?;
            anyhow::Ok(connection)
        };
        send.await.with_context(|| format!("volume-backup on {} is unreachable", self.node))
    }

    async fn receive<T: DeserializeOwned>(&self, connection: impl AsyncBufRead + Unpin) -> Result<T> {
        let response: Result<T, Failure> =
            wire::read_line(connection).await.with_context(|| self.disconnected())?;
        response.map_err(|failure| failure.to_error(&self.node))
    }

    fn disconnected(&self) -> String {
        format!("lost the connection to volume-backup on {}", self.node)
    }
}

/// Captures the volumes of each worker, all at one instant. The inner error tells why a node cannot do that, with a hint.
pub async fn clone_volumes(
    shares: &[(Worker, Vec<FileLocation>)],
    max_pause: Duration,
) -> Result<Result<Vec<Clones>, String>> {
    let requested_at = castrum_backup::now();
    let has_peers = shares.len() > 1;
    let requests = shares.iter().map(async |(worker, locations)| {
        let connection =
            worker.send(&Request::Clone { locations: locations.clone(), max_pause, has_peers }).await?;
        anyhow::Ok((worker.clone(), connection))
    });
    let mut connections = try_join_all(requests).await?;

    let barriers = if has_peers { BARRIERS } else { 0 };
    for _ in 0..barriers {
        if let Err(cause) = pass_barrier(&mut connections).await? {
            return Ok(Err(cause));
        }
    }

    let mut clones = Vec::new();
    for (worker, mut connection) in connections {
        let report: Result<CloneReport, String> = worker.receive(&mut connection).await?;
        let CloneReport { delay, pause, sources } = match report {
            Ok(report) => report,
            Err(cause) => return Ok(Err(cause)),
        };

        // Retention depends on this time, so the node's clock has no say.
        let delay = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        let taken_at = requested_at.plus(delay).min(castrum_backup::now());
        clones.push(Clones { taken_at, pause, sources, worker, connection, loss: None });
    }
    Ok(Ok(clones))
}

/// Waits until all workers have reached their next barrier, and lets them continue.
async fn pass_barrier(connections: &mut [(Worker, Box<ClientStream>)]) -> Result<Result<(), String>> {
    for (worker, connection) in &mut *connections {
        match worker.receive::<Option<Result<CloneReport, String>>>(connection).await? {
            None => {}
            Some(Err(cause)) => return Ok(Err(cause)),
            Some(Ok(_)) => {
                return Ok(Err(format!(
                    "{} has not waited for the other nodes: run `castrum apply`",
                    worker.node
                )));
            }
        }
    }

    for (worker, connection) in connections {
        connection.write_u8(0).await.with_context(|| worker.disconnected())?;
        connection.flush().await.with_context(|| worker.disconnected())?;
    }
    Ok(Ok(()))
}

/// The files of several volumes at one instant. The node deletes them when this value is dropped.
pub struct Clones {
    pub taken_at: Timestamp,
    /// How long the pods were frozen.
    pub pause: Duration,
    sources: Vec<Source>,
    pub worker: Worker,
    connection: Box<ClientStream>,
    /// Why the node has deleted the clones early.
    loss: Option<Failure>,
}

impl Clones {
    /// Backs up the clone of the location at `index`. Fails with [`NoRoom`] if the node had to delete the clones.
    pub async fn back_up(
        &mut self,
        index: usize,
        repository: &Repository,
        progress: &dyn Fn(u64),
    ) -> Result<ResticSnapshot> {
        let source = self.sources.get(index).context("the node has not cloned every volume")?;
        let snapshot = self.worker.back_up(source.clone(), repository, progress).await;

        if snapshot.is_err()
            && let Ok(Ok(loss)) = timeout(LOSS_REPORT_TIMEOUT, wire::read_line(&mut self.connection)).await
        {
            self.loss = Some(loss);
        }
        snapshot.map_err(|error| self.loss.as_ref().map_or(error, |loss| loss.to_error(&self.worker.node)))
    }
}

/// Frozen pods. Dropping this value also thaws them.
pub struct Frozen {
    worker: Worker,
    connection: Box<ClientStream>,
}

impl Frozen {
    /// Returns whether all pods of the volumes were frozen until now.
    pub async fn thaw(mut self) -> Result<bool> {
        self.connection.shutdown().await.with_context(|| self.worker.disconnected())?;
        self.worker.receive(self.connection).await
    }
}
