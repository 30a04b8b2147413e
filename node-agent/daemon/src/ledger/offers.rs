//! Manifests on their way into the ledger. Whoever has brought one does not bring it again, so one that could not be written
//! down waits here until there is room for it.

use castrum_model::manifest::SignedManifest;
use castrum_model::names::Timestamp;

use super::{Book, Refusal};
use crate::identity::Identity;

/// How long until it is tried again, in milliseconds.
const AGAIN: u64 = 2_000;

/// The manifest that waits, if one does.
#[derive(Debug, Default)]
pub(crate) struct Offers {
    waiting: Option<(SignedManifest, Timestamp)>,
}

impl Offers {
    /// Has a manifest written down. True if it is a new one.
    pub(crate) fn take(
        &mut self,
        signed: SignedManifest,
        (book, identity): (&mut Book, &Identity),
        now: Timestamp,
    ) -> Result<bool, Refusal> {
        let (kept, generation) = (signed.clone(), signed.generation);
        let taken = book.accept(signed, identity);
        match &taken {
            Err(Refusal::Ledger(_)) => self.waiting = Some((kept, now.plus(AGAIN))),
            Ok(_) => drop(self.waiting.take_if(|(waiting, _)| waiting.generation <= generation)),
            // What waits is as good as it was.
            Err(_) => {}
        }
        taken
    }

    /// What waits, once it is time to try it again.
    pub(crate) fn due(&mut self, now: Timestamp) -> Option<SignedManifest> {
        self.waiting.take_if(|(_, again)| *again <= now).map(|(signed, _)| signed)
    }

    /// When that is.
    pub(crate) fn wake(&self) -> Option<Timestamp> {
        self.waiting.as_ref().map(|(_, again)| *again)
    }
}
