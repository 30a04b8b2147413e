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
mod dispatch;
mod garbage;
mod job;
mod locks;
mod messages;
mod mount;
mod operations;
mod options;
mod report;
mod restore;
mod schedule;
mod stdio;
mod stored_files;
mod tasks;
mod temporary;
mod verify;
mod waiting;
mod watchdog;
mod worker;

use std::rc::Rc;

use anyhow::Result;
use castrum_kube_api::backups::{BackupJob, LEASE};
use castrum_kube_runtime::controller::Controller;
use castrum_kube_runtime::lease::{self, Candidate};
use castrum_kube_runtime::status::StatusFile;
use futures_util::future::join3;

use cluster::Cluster;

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
        Command::Controller(args) => run_controller(args).await,
        Command::Attach => attach::connect_stdio(),
        Command::ServeLocal => components::serve_local().await,
        Command::Node(command) => worker::run(command).await,
    }
}

async fn run_controller(args: cluster::Args) -> Result<()> {
    let cluster = Rc::new(Cluster::new(args).await?);
    // Later problems raise alerts. A failing health check would block the rollout or the restore that solves them.
    StatusFile::new()?.report(&Ok(()))?;

    tokio::select! {
        result = lead_when_elected(&cluster) => result,
        () = components::keep_local_snapshots(&cluster) => Ok(()),
    }
}

async fn lead_when_elected(cluster: &Rc<Cluster>) -> Result<()> {
    let controller = Controller::default();
    let cache = controller.watch_all(&cluster.client, |job: &BackupJob| Some(job.clone()));
    let duration = || cluster.lease_duration();
    let candidate =
        Candidate { client: &cluster.client, lease: LEASE, node: cluster.node.as_str(), duration: &duration };

    loop {
        let term = lease::acquire(&candidate).await;
        tracing::info!("this master has the Lease");

        let work = join3(
            dispatch::run(cluster, &controller, &cache),
            schedule::run(cluster, &cache),
            garbage::collect_garbage(cluster),
        );
        tokio::select! {
            // After a suspension of the process, the term must end before any work continues.
            biased;
            cause = term.keep(&candidate) => tracing::warn!("lost the Lease, and stopped all work: {cause}"),
            result = cluster.attachments.listen() => result?,
            _ = work => {}
        }
        cluster.attachments.close();
    }
}
