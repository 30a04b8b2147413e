//! Which manifest is taken: only a newer one, whoever hands it out.

use std::cmp::Ordering;

use castrum_model::names::Digest;
use castrum_model::planted;

/// How a manifest that is offered stands to the one that is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Offer {
    /// It is newer, and taken.
    Newer,
    /// It is the very one that is held.
    Held,
    /// It was replaced by the one that is held.
    Older,
    /// It says something else under the same generation.
    OtherContent,
}

/// Judges an offer. Both are a generation with the content that it stands for.
pub fn judge_offer(held: (u64, &Digest), offered: (u64, &Digest)) -> Offer {
    match offered.0.cmp(&held.0) {
        Ordering::Less if !planted!(OlderTaken) => Offer::Older,
        Ordering::Equal if offered.1 == held.1 => Offer::Held,
        Ordering::Equal => Offer::OtherContent,
        Ordering::Less | Ordering::Greater => Offer::Newer,
    }
}
