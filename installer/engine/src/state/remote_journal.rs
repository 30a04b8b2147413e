//! The journal in the state bucket: each run's events are written in immutable chunks, one object per chunk.
//!
//! Chunk names hold the fencing token, the run id and a sequence number, so they sort chronologically. A background task writes
//! them every few seconds. A failed write is retried with the next chunk and never blocks the run; the local journal is complete.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castrum_planner::event::Event;
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::sync::{mpsc, oneshot};

use super::backend::{Place, PlaceError, When};
use super::lease_guard::Tenure;
use crate::events::Listener;

/// How long an event waits for others.
const GATHER: Duration = Duration::from_secs(3);
/// So many pieces are read at once.
const AT_ONCE: usize = 16;

/// What the task is told.
pub enum Entry {
    /// A line.
    Line(Vec<u8>),
    /// The run is over: write what is left.
    End(oneshot::Sender<()>),
}

/// Hands events to the task.
pub struct Chronicle(pub mpsc::UnboundedSender<Entry>);

impl Listener for Chronicle {
    fn hear(&mut self, event: &Event) {
        let Ok(mut line) = serde_json::to_vec(event) else { return };
        line.push(b'\n');
        // The task ends before its run only with the process.
        let _ = self.0.send(Entry::Line(line));
    }
}

/// Writes pieces named `journal/{name}/...` as long as the lease is held.
pub async fn write(
    place: Arc<dyn Place>,
    tenure: Arc<Tenure>,
    name: String,
    mut entries: mpsc::UnboundedReceiver<Entry>,
) {
    let (mut lines, mut piece, mut number, mut warned) = (Vec::new(), Vec::new(), 1_u32, false);
    loop {
        let ended = gather(&mut entries, &mut lines).await;
        if piece.is_empty() {
            std::mem::swap(&mut piece, &mut lines);
        }
        while !piece.is_empty() && tenure.holds() {
            let object = format!("journal/{name}/{number:06}.jsonl");
            match place.write(&object, Bytes::from(piece.clone()), When::Absent).await {
                // There already: the answer of the last time was lost. A piece stays as it was when it was first sent.
                Ok(_) | Err(PlaceError::Conflict { .. }) => {
                    piece = std::mem::take(&mut lines);
                    number += 1;
                }
                Err(error) => {
                    if !std::mem::replace(&mut warned, true) {
                        tracing::warn!(%error, "the journal cannot be written to the place of the state");
                    }
                    break;
                }
            }
        }
        match ended {
            Gathered::More => {}
            Gathered::End(answer) => {
                if !piece.is_empty() {
                    tracing::warn!("the end of this run's journal is only in the folder `.castrum/`");
                }
                let _ = answer.send(());
                return;
            }
            Gathered::Left => return,
        }
    }
}

enum Gathered {
    More,
    End(oneshot::Sender<()>),
    Left,
}

async fn gather(entries: &mut mpsc::UnboundedReceiver<Entry>, lines: &mut Vec<u8>) -> Gathered {
    let mut pause = std::pin::pin!(tokio::time::sleep(GATHER));
    loop {
        tokio::select! {
            entry = entries.recv() => match entry {
                Some(Entry::Line(line)) => lines.extend(line),
                Some(Entry::End(answer)) => return Gathered::End(answer),
                None => return Gathered::Left,
            },
            () = &mut pause => return Gathered::More,
        }
    }
}

/// Pieces that were read, by name: none of them changes.
#[derive(Debug, Default)]
pub struct Pieces(BTreeMap<String, Bytes>);

impl Pieces {
    /// Reads the pieces that are new since the last time: of all runs, or of the `last` one only.
    pub async fn refresh(&mut self, place: &dyn Place, last: bool) -> Result<(), PlaceError> {
        let mut names = place.list("journal").await?;
        let run = |name: &str| name.rsplit_once('/').map(|(run, _)| run.to_owned());
        if let Some(newest) = names.iter().max().filter(|_| last).and_then(|name| run(name)) {
            names.retain(|name| run(name).as_ref() == Some(&newest));
        }
        let new = names.into_iter().filter(|name| !self.0.contains_key(name));
        let read = |name: String| async move {
            let kept = place.read(&name).await?;
            Ok::<_, PlaceError>((name, kept.map(|kept| kept.bytes).unwrap_or_default()))
        };
        let read: Vec<_> = futures_util::stream::iter(new.map(read)).buffered(AT_ONCE).try_collect().await?;
        self.0.extend(read);
        Ok(())
    }

    /// All lines, oldest first.
    pub fn lines(&self) -> impl Iterator<Item = &[u8]> {
        self.0.values().flat_map(|piece| piece.split(|byte| *byte == b'\n')).filter(|line| !line.is_empty())
    }
}
