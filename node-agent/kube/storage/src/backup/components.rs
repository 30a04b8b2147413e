//! Takes and tests the snapshots of components such as etcd on this master, without the Kubernetes API.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use castrum_backup::remote::{self, Scope};
use castrum_backup::snapshot::{self, Origin, SCRIPT_PROLOGUE, Script, Scripts};
use castrum_backup::{Error, Store, now, plan, recovery, storage};
use castrum_model::backup::{Backup, BackupReason, BackupSubject, Retention};
use castrum_model::names::ComponentName;
use futures_util::future::join3;
use itertools::Itertools as _;
use rustix::process::Signal;
use serde::Deserialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::messages::{clean, explain};
use crate::process_group::ProcessGroup;
use crate::volumes::disks;

const LOCAL_STORE: &str = "/var/lib/castrum/backups";
const LOCAL_RETENTION: Retention = Retention { last: 3, daily: 0, weekly: 0, monthly: 0 };
const LOCAL_INTERVAL: Duration = Duration::from_hours(12);
/// Also the delay of the first local snapshot, which keeps it out of an install or an upgrade.
const LOCAL_CHECK_INTERVAL: Duration = Duration::from_mins(10);
/// A snapshot exists up to three times during its test, and may be larger than the last one.
const ROOM_FACTOR: u64 = 4;
const ASSUMED_SNAPSHOT_BYTES: u64 = 64 << 20;

const SNAPSHOT_TIMEOUT: Duration = Duration::from_hours(2);
const CHUNK_BYTES: usize = 64 << 10;

/// The paths of a component's shell scripts.
#[derive(Clone, PartialEq, Deserialize)]
pub struct ComponentScripts {
    /// Prints the installed version.
    version: PathBuf,
    snapshot: PathBuf,
    verify: PathBuf,
}

fn scripts_of(cluster: &Cluster, component: &ComponentName) -> Result<ComponentScripts> {
    let scripts = cluster.config()?.components.remove(component);
    scripts.with_context(|| format!("the masters do not run {component}"))
}

/// Takes a scheduled snapshot, and tests it.
pub async fn back_up(cluster: &Cluster, store: &Store, component: &ComponentName) -> Result<Backup> {
    let scripts = scripts_of(cluster, component)?;
    let version = Command::new("sh").arg("-eu").arg(&scripts.version).kill_on_drop(true).output().await?;
    ensure!(
        version.status.success(),
        "failed to read the version of {component}: {}",
        last_lines(&version.stderr)
    );

    let origin = Origin {
        component: component.clone(),
        version: String::from_utf8_lossy(&version.stdout).trim().to_owned(),
        node: cluster.node.clone(),
        reason: BackupReason::Schedule,
        taken_at: now(),
    };
    let taken = timeout(SNAPSHOT_TIMEOUT, snapshot::take(store, &scripts, origin)).await;
    Ok(taken.context("the snapshot took too long")??)
}

pub async fn verify(
    cluster: &Cluster,
    store: &Store,
    component: &ComponentName,
    backup: &Backup,
) -> Result<Backup> {
    let scripts = scripts_of(cluster, component)?;
    Ok(snapshot::verify(store, &scripts, backup).await?)
}

/// Keeps a few snapshots of each component on this master's disk. Never returns.
pub async fn keep_local_snapshots(cluster: &Cluster) {
    loop {
        sleep(LOCAL_CHECK_INTERVAL).await;
        for component in cluster.config().into_iter().flat_map(|config| config.components.into_keys()) {
            if let Err(error) = renew_local_snapshot(cluster, &component).await {
                tracing::warn!("failed to take a local snapshot of {component}: {}", explain(&error));
            }
        }
    }
}

async fn renew_local_snapshot(cluster: &Cluster, component: &ComponentName) -> Result<()> {
    let store = cluster.store(storage::directory(Path::new(LOCAL_STORE)))?;
    let listing = store.list().await?;
    let stored = listing.of(&BackupSubject::Component { component: component.clone() });
    if stored.iter().any(|backup| Duration::from_millis(now().0.abs_diff(backup.taken_at.0)) < LOCAL_INTERVAL)
    {
        return Ok(());
    }

    let size = stored.last().copied().map_or(0, Backup::bytes).max(ASSUMED_SNAPSHOT_BYTES);
    ensure!(
        size * ROOM_FACTOR <= disks::free_bytes(Path::new(LOCAL_STORE)),
        "the disk of {LOCAL_STORE} has no room"
    );
    back_up(cluster, &store, component).await?;

    for expired in plan::expired(&store.list().await?, LOCAL_RETENTION, now()) {
        store.delete(&expired).await?;
    }
    Ok(())
}

/// Lets the CLI read the local snapshots.
pub async fn serve_local() -> Result<()> {
    let storage = storage::directory(Path::new(LOCAL_STORE));
    let scope = Scope { writable: None, readable: recovery::clusters(&*storage).await? };
    Ok(remote::serve(storage, scope, tokio::io::join(tokio::io::stdin(), tokio::io::stdout())).await?)
}

#[async_trait]
impl Scripts for ComponentScripts {
    async fn run(&self, script: Script, stdin: Receiver<Bytes>, stdout: Sender<Bytes>) -> Result<(), Error> {
        let path = match script {
            Script::Snapshot => &self.snapshot,
            Script::Verify => &self.verify,
        };
        let command = format!("{SCRIPT_PROLOGUE}sh -eu '{}' {}", path.display(), script.suffix());

        let (is_verdict, cause) = match run_shell(&command, stdin, stdout).await {
            Ok((status, _)) if status.success() => return Ok(()),
            // A shell reports a command that is missing or was killed with a code from 126 on.
            Ok((status, log)) => (status.code().is_some_and(|code| code < 126), format!("{log} ({status})")),
            Err(error) => (false, error.to_string()),
        };

        let message = format!("the {} script failed: {cause}", script.name());
        let hint = Some("check the masters' free disk space, and `castrum status`".to_owned());
        Err(if is_verdict {
            Error::ScriptFailed { message, hint }
        } else {
            Error::ScriptInterrupted { message, hint }
        })
    }
}

/// Returns the exit status and the end of the standard error.
async fn run_shell(
    script: &str,
    mut input: Receiver<Bytes>,
    output: Sender<Bytes>,
) -> io::Result<(ExitStatus, String)> {
    let mut command = Command::new("sh");
    command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut shell = ProcessGroup::spawn(&mut command, Signal::TERM)?;
    let mut stdin = shell.leader.stdin.take().expect("a pipe");
    let mut stdout = shell.leader.stdout.take().expect("a pipe");
    let mut stderr = shell.leader.stderr.take().expect("a pipe");

    let feed = async move {
        while let Some(chunk) = input.recv().await {
            // The exit status tells why the script has stopped reading.
            if stdin.write_all(&chunk).await.is_err() {
                break;
            }
        }
    };
    let drain = async move {
        loop {
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
            if stdout.read_buf(&mut chunk).await? == 0 || output.send(chunk.freeze()).await.is_err() {
                return io::Result::Ok(());
            }
        }
    };

    let mut log = Vec::new();
    let ((), drained, logged) = join3(feed, drain, stderr.read_to_end(&mut log)).await;
    drained.and(logged)?;
    Ok((shell.leader.wait().await?, last_lines(&log)))
}

fn last_lines(log: &[u8]) -> String {
    clean(&String::from_utf8_lossy(log).lines().tail(3).join("; "))
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::channel;

    use super::*;

    #[tokio::test]
    async fn shell_streams_its_data_and_reports_its_failure() {
        let ((feed, input), (output, mut received)) = (channel(1), channel(8));
        feed.send(Bytes::from("a")).await.unwrap();
        drop(feed);

        let (status, log) = run_shell("cat; seq 5 >&2; exit 3", input, output).await.unwrap();
        assert_eq!((status.code(), log.as_str()), (Some(3), "3; 4; 5"));
        assert_eq!(received.recv().await.unwrap(), "a");
    }
}
