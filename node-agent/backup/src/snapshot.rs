//! Snapshots of replicated stores such as etcd. They pass through this process as streams, and never touch its disk unencrypted.
//!
//! ```text
//! snapshot script ──▶ age ──▶ store ──▶ age ──▶ verify script ──▶ record
//! ```

mod streams;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Instant;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use castrum_model::backup::{
    Backup, BackupContent, BackupReason, BackupSubject, ComponentSnapshot, Verification,
};
use castrum_model::names::{ComponentName, Digest, NodeName, Timestamp};
use futures_util::future::join;
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::storage::ByteStream;
use crate::{Error, Result, Store, now};
use streams::{Cipher, QUEUED_CHUNKS, download, with_outcome};

/// Removes abandoned scratch directories, then creates, locks and enters a new one, which is deleted on exit.
pub const SCRIPT_PROLOGUE: &str = "set -eu; umask 077; base=/var/lib/castrum/script; exec 8>/run/castrum-script.lock; flock 8; \
    for old in $base.scratch-*; do [ -d $old ] || continue; \
    if [ ! -e $old/.lock ] || flock --nonblock $old/.lock true; then rm -rf $old; fi; done; \
    dir=$(mktemp -d $base.scratch-XXXXXXXX); exec 9>$dir/.lock; flock 9; exec 8>&-; \
    trap 'rm -rf $dir' EXIT; trap 'exit 1' HUP INT TERM PIPE; cd $dir; ";

/// The maximum size of a script's JSON output.
const MAX_JSON_BYTES: usize = 64 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Script {
    Snapshot,
    Verify,
}

impl Script {
    pub fn name(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshot",
            Self::Verify => "verify",
        }
    }

    /// Continues the shell command that runs the script. It prints a line of JSON, and then the snapshot if there is one.
    pub fn suffix(self) -> &'static str {
        match self {
            Self::Snapshot => {
                ">.content; printf '{\"size\":%s,\"sha256\":\"%s\",\"content\":%s}\\n' $(wc -c <snapshot) \
                 $(sha256sum <snapshot | cut -c1-64) \"$(cat .content)\"; cat snapshot"
            }
            Self::Verify => ">.content; cat .content",
        }
    }
}

/// Runs the backup scripts of one component on one master.
#[async_trait]
pub trait Scripts: Sync {
    /// Runs [`SCRIPT_PROLOGUE`], `sh -eu SCRIPT` and [`Script::suffix`] as one shell command, as root.
    ///
    /// Fails with [`Error::ScriptFailed`] only for an exit status. Dropping the future must stop the script.
    async fn run(
        &self,
        script: Script,
        stdin: mpsc::Receiver<Bytes>,
        stdout: mpsc::Sender<Bytes>,
    ) -> Result<()>;
}

/// The facts about a new snapshot that its script does not report.
#[derive(Debug, Clone)]
pub struct Origin {
    pub component: ComponentName,
    pub version: String,
    pub node: NodeName,
    pub reason: BackupReason,
    pub taken_at: Timestamp,
}

/// The line that precedes the bytes of a snapshot.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    size: u64,
    sha256: Digest,
    content: BTreeMap<String, Value>,
}

/// Takes a snapshot, stores it, and restores the stored object as a test. Discards it if any step fails.
pub async fn take(store: &Store, scripts: &dyn Scripts, origin: Origin) -> Result<Backup> {
    store.check_epoch().await?;
    if let Err(error) = store.remove_orphans(origin.taken_at).await {
        tracing::debug!("unfinished snapshots were not removed: {error}");
    }

    // The marker keeps the name from another writer that starts in the same second.
    let subject = BackupSubject::Component { component: origin.component.clone() };
    let name = store.unused_name(&subject, origin.taken_at).await?;
    let marker = store.key(&format!("snapshots/{name}.pending"));
    store.storage().write(&marker, Bytes::from(origin.node.to_string())).await?;

    let tested = Box::pin(store_and_test(store, scripts, origin, name.clone())).await;
    if matches!(tested, Err(Error::Storage { .. })) {
        return tested;
    }

    // `remove_orphans` catches up on a removal that is left out or fails.
    let _ = store.storage().remove(&marker).await;
    if tested.is_err() && matches!(store.get(&name).await, Err(Error::Missing { .. })) {
        let _ = store.storage().remove(&store.snapshot_key(&name)).await;
    }

    let backup = tested?;
    store.commit(&backup).await?;
    Ok(backup)
}

async fn store_and_test(
    store: &Store,
    scripts: &dyn Scripts,
    origin: Origin,
    name: String,
) -> Result<Backup> {
    let no_input = mpsc::channel(1).1;
    let (header, data) = split_header(run(scripts, Script::Snapshot, no_input)).await?;

    let Origin { component, version, node, reason, taken_at } = origin;
    let snapshot = ComponentSnapshot {
        component,
        version,
        bytes: header.size,
        sha256: header.sha256,
        summary: header.content,
    };
    let mut backup = Backup {
        name,
        cluster: store.cluster().clone(),
        taken_at,
        node,
        reason,
        key: store.keys().active_id(),
        content: BackupContent::Component(snapshot),
        verification: Verification::Readable,
    };

    upload(store, &backup, data).await?;
    backup.verification = test_restore(store, scripts, &backup).await?;
    Ok(backup)
}

/// Restores a snapshot as a test, and commits the result. A test that fails is such a result, and not an error.
pub async fn verify(store: &Store, scripts: &dyn Scripts, backup: &Backup) -> Result<Backup> {
    let verification = match test_restore(store, scripts, backup).await {
        Ok(restored) => restored,
        Err(Error::Damaged { cause, .. }) => Verification::Failed { at: now(), cause },
        Err(Error::ScriptFailed { message, .. }) if !lacks_room(&message) => {
            Verification::Failed { at: now(), cause: message }
        }
        Err(Error::ScriptFailed { message, .. } | Error::ScriptInterrupted { message, .. }) => {
            Verification::NotVerified { at: now(), cause: message }
        }
        Err(error) => return Err(error),
    };
    store.record_test(backup, verification).await
}

/// A script has only its output to tell a full disk from a bad snapshot.
fn lacks_room(message: &str) -> bool {
    message.to_lowercase().contains("no space left on device")
}

/// Streams the decrypted snapshot. It is complete and matches its record only if the stream ends without an error.
pub fn read(store: &Store, backup: &Backup) -> ByteStream<'static> {
    match Cipher::new(store, backup) {
        Ok(cipher) => cipher.decrypt(download(store.clone(), backup.name.clone())),
        Err(error) => stream::iter([Err(error)]).boxed(),
    }
}

/// Copies a snapshot and its record, and checks the data on the way. Replaces an earlier copy, which may be damaged.
///
/// In the store of another cluster, the copy belongs to that cluster, and has its active key.
pub async fn copy(from: &Store, to: &Store, backup: &Backup) -> Result<()> {
    let key = if to.keys().contains(&backup.key) { backup.key.clone() } else { to.keys().active_id() };
    let copy = Backup { cluster: to.cluster().clone(), key, ..backup.clone() };
    match to.get(&copy.name).await {
        Ok(stored) => to.require_same(&stored, &copy)?,
        Err(Error::Missing { .. } | Error::Damaged { .. }) => {}
        Err(error) => return Err(error),
    }

    upload(to, &copy, read(from, backup)).await?;
    to.commit(&copy).await
}

async fn upload(store: &Store, backup: &Backup, data: ByteStream<'_>) -> Result<()> {
    store.check_epoch().await?;
    let encrypted = Cipher::new(store, backup)?.encrypt(data);
    store.storage().upload(&store.snapshot_key(&backup.name), encrypted).await
}

async fn test_restore(store: &Store, scripts: &dyn Scripts, backup: &Backup) -> Result<Verification> {
    let expected = &content(backup)?.summary;
    let started = Instant::now();
    let (sender, stdin) = mpsc::channel(QUEUED_CHUNKS);
    let (fed, found) =
        join(feed(read(store, backup), sender), read_summary(run(scripts, Script::Verify, stdin))).await;

    // A damaged or unreachable object also makes the script fail, so report that first.
    fed?;
    let found = found?;
    if found != *expected {
        let cause = format!("the test restore found {}, expected {}", json!(found), json!(expected));
        return Err(Error::damaged(&backup.name, cause));
    }

    let restore_millis = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    Ok(Verification::Restored { at: now(), restore_millis, checked: true })
}

/// Reads to the end even if the script does not, because only the end proves that the object is intact.
async fn feed(mut data: ByteStream<'_>, stdin: mpsc::Sender<Bytes>) -> Result<()> {
    while let Some(chunk) = data.next().await {
        let _ = stdin.send(chunk?).await;
    }
    Ok(())
}

fn content(backup: &Backup) -> Result<&ComponentSnapshot> {
    backup
        .component()
        .ok_or_else(|| Error::Invalid(format!("`{}` is not the backup of a component", backup.name)))
}

fn run(scripts: &dyn Scripts, script: Script, stdin: mpsc::Receiver<Bytes>) -> ByteStream<'_> {
    let (stdout, output) = mpsc::channel(QUEUED_CHUNKS);
    with_outcome(output, scripts.run(script, stdin, stdout))
}

async fn split_header(mut output: ByteStream<'_>) -> Result<(Header, ByteStream<'_>)> {
    let mut received = BytesMut::new();
    while received.len() <= MAX_JSON_BYTES
        && let Some(chunk) = output.next().await
    {
        received.extend_from_slice(&chunk?);
        if let Some(end) = received.iter().position(|byte| *byte == b'\n') {
            let header = parse(Script::Snapshot, &received.split_to(end + 1))?;
            return Ok((header, stream::iter([Ok(received.freeze())]).chain(output).boxed()));
        }
    }
    Err(invalid_output(Script::Snapshot, "the header is missing"))
}

async fn read_summary(mut output: ByteStream<'_>) -> Result<BTreeMap<String, Value>> {
    let mut received = Vec::new();
    while let Some(chunk) = output.next().await {
        received.extend_from_slice(&chunk?);
        if received.len() > MAX_JSON_BYTES {
            return Err(invalid_output(Script::Verify, "it is too long"));
        }
    }
    parse(Script::Verify, &received)
}

fn parse<T: DeserializeOwned>(script: Script, json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).map_err(|error| invalid_output(script, &error.to_string()))
}

fn invalid_output(script: Script, cause: &str) -> Error {
    Error::ScriptInterrupted {
        message: format!("failed to parse the output of the {} script: {cause}", script.name()),
        hint: Some("the component's script must print one JSON object on one line".to_owned()),
    }
}
