//! Takes, tests, prunes and restores backups.
//!
//! The master that has the Lease runs the [`schedule`] and each [`job`]. Both use the same [`operations`], and only a job
//! can [`restore`]. That master alone uses the store. The [`worker`] of each node reads and writes the files of volumes on
//! its request.

mod attach;
mod claims;
mod client;
mod cluster;
mod components;
mod csi;
mod job;
mod locks;
mod mount;
mod operations;
mod options;
mod report;
mod restore;
mod schedule;
mod stdio;
mod temporary;
mod verify;
mod watchdog;
pub(crate) mod worker;

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use castrum_kube_api::backups::{BackupJob, LEASE};
use castrum_model::diagnostic::is_unprintable;
use futures_util::future::join3;
use kube::Api;
use tokio::time::{Instant, sleep};

use crate::controller::Controller;
use crate::lease::{self, Candidate};
use crate::status::{StatusFile, describe};
use cluster::Cluster;
use job::Job;

/// Messages can contain text from tenants and nodes.
const MAX_MESSAGE_BYTES: usize = 800;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Subcommand)]
pub enum Command {
    /// Keep local snapshots. With the Lease, also run the schedule and the jobs
    Controller(cluster::Args),
    /// Connect standard input and output to this master's controller
    Attach,
    /// Serve this master's local snapshots on standard input and output
    ServeLocal,
    #[command(flatten)]
    Node(worker::Command),
}

pub async fn run(command: Command) -> Result<()> {
    match command {
        Command::Controller(args) => Box::pin(run_controller(args)).await,
        Command::Attach => attach::connect_stdio(),
        Command::ServeLocal => Box::pin(components::serve_local()).await,
        Command::Node(command) => Box::pin(worker::run(command)).await,
    }
}

async fn run_controller(args: cluster::Args) -> Result<()> {
    let cluster = Rc::new(Cluster::new(args).await?);
    // Later problems raise alerts. A failing health check would block the rollout or the restore that solves them.
    StatusFile::new()?.report(&Ok(()))?;

    tokio::select! {
        result = Box::pin(lead_when_elected(&cluster)) => result,
        () = Box::pin(components::keep_local_snapshots(&cluster)) => Ok(()),
    }
}

async fn lead_when_elected(cluster: &Rc<Cluster>) -> Result<()> {
    let controller = Controller::default();
    let cache = controller.watch(Api::all(cluster.client.clone()), "", |job: &BackupJob| Some(job.clone()));
    let duration = || cluster.lease_duration();
    let candidate =
        Candidate { client: &cluster.client, lease: LEASE, node: cluster.node.as_str(), duration: &duration };

    loop {
        let term = Box::pin(lease::acquire(&candidate)).await;
        tracing::info!("this master has the Lease");

        let work = join3(
            Box::pin(job::dispatch::run(cluster, &controller, &cache)),
            Box::pin(schedule::run(cluster, &cache)),
            Box::pin(temporary::collect_garbage(cluster)),
        );
        tokio::select! {
            // After a suspension of the process, the term must end before any work continues.
            biased;
            cause = Box::pin(term.keep(&candidate)) => tracing::warn!("lost the Lease, and stopped all work: {cause}"),
            result = cluster.attachments.listen() => result?,
            _ = work => {}
        }
        cluster.attachments.close();
    }
}

/// An error with its causes and the store's hint, as one line of bounded length.
fn explain(error: &anyhow::Error) -> String {
    let hint = error.chain().find_map(|cause| cause.downcast_ref::<castrum_backup::Error>()?.hint());
    let cause = describe(error);
    clean(&match hint {
        Some(hint) => format!("{cause}; {hint}"),
        None => cause,
    })
}

fn with_hint(error: &anyhow::Error, hint: &str) -> anyhow::Error {
    anyhow!("{}; {hint}", explain(error))
}

/// Removes control characters. Shortens a long text in the middle, because the cause and the hint are at its end.
fn clean(text: &str) -> String {
    shorten(&text.replace(is_unprintable, " "), MAX_MESSAGE_BYTES)
}

fn shorten(text: &str, max_bytes: usize) -> String {
    if text.len() <= max_bytes {
        return text.to_owned();
    }

    let start = &text[..text.floor_char_boundary(max_bytes / 2)];
    let end = &text[text.ceil_char_boundary(text.len() - max_bytes / 2)..];
    format!("{start} ... {end}")
}

/// Repeats `attempt` until it succeeds. After `limit`, returns its last error.
async fn retry<T>(limit: Duration, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + limit;
    loop {
        match Box::pin(attempt()).await {
            Err(_) if Instant::now() < deadline => {}
            result => return result,
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits for a value that another future of this process provides.
async fn wait_for<T>(mut value: impl FnMut() -> Option<T>) -> T {
    loop {
        if let Some(value) = value() {
            return value;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_message_keeps_its_cause_and_its_hint() {
        let cleaned = clean(&format!("cause\x1b\u{202e}{}hint", "€".repeat(9000)));
        assert!(cleaned.starts_with("cause  €") && cleaned.ends_with("hint") && cleaned.len() < 1000);
    }
}
