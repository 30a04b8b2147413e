//! The agent that is to succeed this one, while it is brought here: the loop goes on beside it, with what it holds.

use std::sync::Arc;
use std::time::{Duration, Instant};

use castrum_model::manifest::{Blob, SignedManifest};
use castrum_model::names::Digest;
use castrum_model::status::GivenUp;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::Converger;
use crate::actions::Actor;
use crate::error::chain;
use crate::self_update::{SuccessionError, prepare, trial};

/// How long to wait after trouble that may pass.
const AGAIN: Duration = Duration::from_secs(5);
/// For how long, and how often at the least, one is asked that ends without a word or says nothing in time.
const SILENCE: (Duration, u32) = (Duration::from_mins(2), 4);

/// A successor on its way.
#[derive(Debug)]
pub(super) struct Successor {
    signed: SignedManifest,
    blob: Blob,
    task: JoinHandle<()>,
    turns: mpsc::Receiver<Turn>,
}

impl Drop for Successor {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// What became of it.
#[derive(Debug)]
pub(super) enum Turn {
    /// It can take over.
    Ready,
    /// It was hindered, and is tried again.
    Hindered(SuccessionError),
    /// It is not what this node can go on with.
    Unfit(SuccessionError),
}

/// The next turn of a successor; never, if there is none.
pub(super) async fn turn(successor: &mut Option<Successor>) -> Turn {
    match successor {
        Some(successor) => match successor.turns.recv().await {
            Some(turn) => turn,
            None => std::future::pending().await,
        },
        None => std::future::pending().await,
    }
}

impl Converger {
    /// Whether the manifest names another agent, which is to read the rest of it: then that one is brought here.
    pub(super) fn yields_to(&mut self, signed: &SignedManifest) -> bool {
        self.successor = None;
        let identity = &self.actor.context.identity;
        let Ok(head) = identity.vouch(signed) else { return false };
        let before = self.machine.generation();
        if head.node != identity.node || head.generation < before {
            return false;
        }
        let due = self.succession.due(&head.agent);
        if let Err(error) = &due {
            tracing::warn!(error = chain(error), "cannot forget an agent that was given up");
        }
        self.status.self_update(self.succession.given_up(), None);
        let Ok(Some(blob)) = due else { return false };
        tracing::info!(agent = blob.digest.short(), "another agent shall run");
        self.bring(signed.clone(), blob, Duration::ZERO);
        true
    }

    fn bring(&mut self, signed: SignedManifest, blob: Blob, after: Duration) {
        let (tell, turns) = mpsc::channel(1);
        let task = tokio::spawn(bring(Arc::clone(&self.actor), signed.clone(), blob.clone(), after, tell));
        self.successor = Some(Successor { signed, blob, task, turns });
    }

    /// The program of the successor, which is not to be dropped from the depot.
    pub(super) fn coming(&self) -> Option<Digest> {
        self.successor.as_ref().map(|successor| successor.blob.digest.clone())
    }

    /// Whether this agent is to end, for the next to take over.
    pub(super) fn turned(&mut self, turn: Turn) -> bool {
        match turn {
            Turn::Ready => return self.give_way(),
            Turn::Hindered(error) => self.hindered(&error),
            Turn::Unfit(error) => self.resign(&error),
        }
        false
    }

    fn hindered(&mut self, error: &dyn std::error::Error) {
        let trouble = chain(error);
        tracing::warn!(trouble, "the next agent is hindered");
        let hindrance = format!("another agent shall run: {trouble}");
        self.status.self_update(self.succession.given_up(), Some(hindrance));
    }

    fn give_way(&mut self) -> bool {
        let Some(successor) = self.successor.take() else { return false };
        if let Err(error) = trial::begin(&self.actor.paths, &successor.blob.digest) {
            self.hindered(&error);
            self.bring(successor.signed.clone(), successor.blob.clone(), AGAIN);
            return false;
        }
        tracing::info!("this agent ends for another to take over; what runs on this node goes on");
        true
    }

    /// Goes on in the place of a successor that is not fit.
    fn resign(&mut self, error: &SuccessionError) {
        let Some(successor) = self.successor.take() else { return };
        let given_up = GivenUp { agent: successor.blob.digest.clone(), reason: chain(error) };
        tracing::error!(agent = given_up.agent.short(), reason = given_up.reason, "gave up another agent");
        if let Err(error) = self.succession.give_up(given_up) {
            tracing::error!(error = chain(&error), "cannot remember that an agent was given up");
        }
        self.status.self_update(self.succession.given_up(), None);
        self.accept(successor.signed.clone());
    }
}

async fn bring(
    actor: Arc<Actor>,
    signed: SignedManifest,
    blob: Blob,
    after: Duration,
    tell: mpsc::Sender<Turn>,
) {
    tokio::time::sleep(after).await;
    let mut silence = None;
    loop {
        let turn = match prepare(&actor, &signed, &blob).await {
            Ok(()) => Turn::Ready,
            Err(error) => judge(error, &mut silence, Instant::now()),
        };
        let again = matches!(turn, Turn::Hindered(_));
        // The loop is gone only when the agent ends.
        drop(tell.send(turn).await);
        if !again {
            return;
        }
        tokio::time::sleep(AGAIN).await;
    }
}

/// Whether a successor that cannot take over now may do so later.
/// `silence` is since when it has said nothing, and how often.
fn judge(error: SuccessionError, silence: &mut Option<(Instant, u32)>, now: Instant) -> Turn {
    let (since, times) = silence.unwrap_or((now, 0));
    *silence = error.is_silence().then_some((since, times + 1));
    let (longest, most) = SILENCE;
    let in_vain = silence.is_some_and(|(since, times)| now.duration_since(since) >= longest && times >= most);
    if error.is_final() || in_vain { Turn::Unfit(error) } else { Turn::Hindered(error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_that_never_says_anything_is_given_up_after_a_while() {
        let (mut silence, begin) = (None, Instant::now());
        let mut after = |seconds, error| judge(error, &mut silence, begin + Duration::from_secs(seconds));
        assert!(matches!(after(0, SuccessionError::Late), Turn::Hindered(_)));
        assert!(matches!(after(100, SuccessionError::Late), Turn::Hindered(_)));
        assert!(matches!(after(110, SuccessionError::NoThread), Turn::Hindered(_)));
        assert!(matches!(after(130, SuccessionError::Late), Turn::Hindered(_)), "it was asked anew");
        for seconds in [250, 251] {
            assert!(
                matches!(after(seconds, SuccessionError::Late), Turn::Hindered(_)),
                "time may have jumped"
            );
        }
        assert!(matches!(after(252, SuccessionError::Late), Turn::Unfit(_)));
    }
}
