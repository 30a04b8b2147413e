//! Runs a component's backup scripts on a master over SSH, each in a scratch directory that is removed afterwards.
//!
//! ```text
//! take:    (nothing in)   ──▶ {"size":…,"sha256":…,"content":{…}} and then the bytes of `snapshot`
//! verify:  the snapshot   ──▶ {…}: what was found in it
//! ```
//! A script locks its directory. The next script removes unlocked directories, which a power loss leaves behind.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use castrum_model::names::{ComponentName, Digest, NodeName};
use castrum_planner::backup::Content;
use castrum_transport::{Chunk, ExitStatus, Session, Stdin, Streaming, quote};
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::BackupError;

/// A script says nothing while it copies or restores; larger stores take longer than small ones.
const SILENCE: Duration = Duration::from_mins(20);
/// How much is kept of what a script says of its trouble.
const SAID: usize = 2000;
/// No announcement is longer.
const LONGEST_LINE: usize = 64 * 1024;

/// Makes a scratch folder and goes there. The lock is held by everything that the script leaves running, too.
const BEGIN: &str = "set -eu; umask 077; base=/var/lib/castrum/backup; exec 8>/run/castrum-backup.lock; flock 8; \
    for old in $base.scratch-*; do [ -d $old ] || continue; \
    if [ ! -e $old/.lock ] || flock --nonblock $old/.lock true; then rm -rf $old; fi; done; \
    dir=$(mktemp -d $base.scratch-XXXXXXXX); exec 9>$dir/.lock; flock 9; exec 8>&-; \
    trap 'rm -rf $dir' EXIT; trap 'exit 1' HUP INT TERM PIPE; cd $dir; ";
/// What is sent of a snapshot.
const SEND: &str = "; printf '{\"size\":%s,\"sha256\":\"%s\",\"content\":%s}\\n' $(stat -c %s snapshot) \
    $(sha256sum <snapshot | cut -c1-64) \"$(cat .content)\"; cat snapshot";

/// Runs the scripts of one component on one master.
pub struct ScriptRunner<'a> {
    /// The session.
    pub session: &'a Session,
    /// The node.
    pub node: &'a NodeName,
    /// The component.
    pub component: &'a ComponentName,
}

/// What is announced of a snapshot that is about to come.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Announced {
    /// How many bytes.
    pub size: u64,
    /// Their digest.
    pub sha256: Digest,
    /// What the component says of it.
    pub content: Content,
}

impl ScriptRunner<'_> {
    async fn start(
        &self,
        script: &str,
        after: &str,
        stdin: impl Into<Stdin>,
    ) -> Result<Streaming, BackupError> {
        let failed = |source| BackupError::Session { node: self.node.clone(), source: Box::new(source) };
        let script = quote(script).map_err(failed)?;
        let whole = format!("{BEGIN}sh -euc {script} >.content{after}");
        let command = self.session.as_root(&whole).map_err(failed)?;
        self.session.exec_streaming(&command, stdin).await.map_err(failed)
    }

    async fn next(&self, streaming: &mut Streaming) -> Result<Option<Chunk>, BackupError> {
        let silent = |_| BackupError::Silent { node: self.node.clone(), seconds: SILENCE.as_secs() };
        let chunk = timeout(SILENCE, streaming.next()).await.map_err(silent)?;
        chunk.map_err(|source| BackupError::Session { node: self.node.clone(), source: Box::new(source) })
    }

    fn ended(&self, what: &'static str, status: &ExitStatus, said: &[u8]) -> Result<(), BackupError> {
        if status.is_success() {
            return Ok(());
        }
        let said = String::from_utf8_lossy(said);
        let said = said.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or("nothing");
        let said = format!("{} ({status})", crate::text::clean(said.trim()));
        let (component, node) = (self.component.clone(), self.node.clone());
        Err(BackupError::Script { what, component, node, said })
    }

    fn torn(&self, why: impl Into<String>) -> BackupError {
        BackupError::Torn { node: self.node.clone(), why: why.into() }
    }

    /// Takes a snapshot: `begin` is told what is announced, then `take` is given its bytes. That these are what was announced
    /// is for the caller to see.
    pub async fn take(
        &self,
        script: &str,
        mut sink: impl FnMut(Received<'_>) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let mut streaming = self.start(script, SEND, ()).await?;
        let (mut head, mut announced, mut said) = (BytesMut::new(), false, Vec::new());
        while let Some(chunk) = self.next(&mut streaming).await? {
            match chunk {
                Chunk::Stdout(bytes) if announced => sink(Received::Bytes(&bytes))?,
                Chunk::Stdout(bytes) => {
                    head.extend_from_slice(&bytes);
                    let Some(end) = head.iter().position(|byte| *byte == b'\n') else {
                        if head.len() > LONGEST_LINE {
                            return Err(self.torn("it announces nothing"));
                        }
                        continue;
                    };
                    let line = head.split_to(end + 1);
                    sink(Received::Announced(self.parse(&line)?))?;
                    announced = true;
                    sink(Received::Bytes(&head))?;
                }
                Chunk::Stderr(bytes) => keep_end(&mut said, &bytes),
                Chunk::Exit(status) => self.ended("take", &status, &said)?,
            }
        }
        if announced { Ok(()) } else { Err(self.torn("it announces nothing")) }
    }

    /// Tries a snapshot that comes through `pieces`; what was found in it.
    pub async fn verify(&self, script: &str, pieces: mpsc::Receiver<Bytes>) -> Result<Content, BackupError> {
        let mut streaming = self.start(script, "; cat .content", Stdin::pieces(pieces)).await?;
        let (mut found, mut said) = (Vec::new(), Vec::new());
        while let Some(chunk) = self.next(&mut streaming).await? {
            match chunk {
                Chunk::Stdout(bytes) if found.len() < LONGEST_LINE => found.extend_from_slice(&bytes),
                Chunk::Stdout(_) => return Err(self.torn("it says too much of what it found")),
                Chunk::Stderr(bytes) => keep_end(&mut said, &bytes),
                Chunk::Exit(status) => self.ended("verify", &status, &said)?,
            }
        }
        self.parse(&found)
    }

    fn parse<T: serde::de::DeserializeOwned>(&self, line: &[u8]) -> Result<T, BackupError> {
        serde_json::from_slice(line).map_err(|error| self.torn(format!("it cannot be read: {error}")))
    }
}

/// What comes of a snapshot, in this order.
pub enum Received<'a> {
    /// First, what is to come.
    Announced(Announced),
    /// Then its bytes.
    Bytes(&'a [u8]),
}

fn keep_end(said: &mut Vec<u8>, more: &[u8]) {
    said.extend_from_slice(more);
    said.drain(..said.len().saturating_sub(SAID));
}
