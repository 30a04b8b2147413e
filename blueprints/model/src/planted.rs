//! Bugs that are planted on purpose, so that it can be seen that the hunt in `tests/` finds them.
//!
//! Each is what a tired engineer could have written, at its place in the code as `planted!(Name)`. That is the constant
//! `false`, unless the crate is built with the feature `planted`, which only the tests ask for; then it is whether this
//! thread has chosen the bug.

/// A bug that can be planted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bug {
    /// What was rendered stays as it is when addresses of nodes change within a run.
    AddressesKept,
    /// One agent more than the limit is changed at once.
    BatchOneMore,
    /// What a place does not show because it does not answer counts as missing.
    BlindIsAbsent,
    /// A component opens before its bundle is in any depot.
    BundleNotAwaited,
    /// What workload runs in is restarted before that is gone.
    BusyRestarted,
    /// Who the members are to be is not written down before one is asked for it.
    CharterUnpinned,
    /// Others are let in before a dead member is expelled.
    DeadLast,
    /// A step that is given up is no debt.
    DebtForgotten,
    /// A destroy removes everything at once.
    DestroyUnordered,
    /// Every node founds the memberships that it takes part in.
    EverybodyFounds,
    /// A founder is not written down before it is asked to found.
    FounderUnpinned,
    /// Others join through a founder that is a member no more.
    FounderStays,
    /// Who has a certificate of the new CA trusts the old one no more, which others still show.
    FormerDropped,
    /// The next manifest has the generation of the one before.
    GenerationKept,
    /// Half of the masters are a majority.
    HalfIsEnough,
    /// A node that leaves is not seen off.
    LeftUnseen,
    /// A member whose checks are to be run anew becomes a member once more.
    JoinsAgain,
    /// Masters throw away bundles that they do not run themselves.
    MastersCollect,
    /// Machines are made before their boot data can name the masters.
    MastersUnnamed,
    /// The machine of a member is removed before it was expelled.
    MemberRemoved,
    /// The members of two components are changed at once.
    MembersAtOnce,
    /// A run does not look again before it ends.
    NoSecondLook,
    /// What a node said before it took up a change counts for the change.
    OldHealthCounts,
    /// A manifest that was replaced is taken again.
    OlderTaken,
    /// Public agents are changed however few of them serve.
    PublicIgnored,
    /// What was taken out of a manifest goes on running.
    RemovedRuns,
    /// That a machine was replaced is not written down.
    ReplacedForEver,
    /// Who is replaced is not seen off.
    ReplacedUndrained,
    /// A process whose checks are to be run anew is restarted.
    RestartUnchanged,
    /// What fails is tried again without end.
    RetriedForEver,
    /// A process starts when what it requires merely runs.
    StartsTooEarly,
    /// A machine is made anew under the name of a member that is not expelled yet.
    SuccessorEarly,
    /// Keys are turned once manifests that say so are published.
    TurnedOnceGiven,
    /// Keys are turned whoever is not heard.
    TurnedUnheard,
    /// Whoever waits for others that wait as well goes on to.
    VainAwaited,
    /// A member has a vote before it has caught up.
    VoteEarly,
    /// What somebody wants of a node's workload is not told it.
    WantUntold,
    /// A component opens whatever its node lacks.
    WavesIgnored,
}

impl Bug {
    /// All of them.
    pub const ALL: [Self; 38] = [
        Self::AddressesKept,
        Self::BatchOneMore,
        Self::BlindIsAbsent,
        Self::BundleNotAwaited,
        Self::BusyRestarted,
        Self::CharterUnpinned,
        Self::DeadLast,
        Self::DebtForgotten,
        Self::DestroyUnordered,
        Self::EverybodyFounds,
        Self::FounderUnpinned,
        Self::FounderStays,
        Self::FormerDropped,
        Self::GenerationKept,
        Self::HalfIsEnough,
        Self::LeftUnseen,
        Self::JoinsAgain,
        Self::MastersCollect,
        Self::MastersUnnamed,
        Self::MemberRemoved,
        Self::MembersAtOnce,
        Self::NoSecondLook,
        Self::OldHealthCounts,
        Self::OlderTaken,
        Self::PublicIgnored,
        Self::RemovedRuns,
        Self::ReplacedForEver,
        Self::ReplacedUndrained,
        Self::RestartUnchanged,
        Self::RetriedForEver,
        Self::StartsTooEarly,
        Self::SuccessorEarly,
        Self::TurnedOnceGiven,
        Self::TurnedUnheard,
        Self::VainAwaited,
        Self::VoteEarly,
        Self::WantUntold,
        Self::WavesIgnored,
    ];
}

/// Whether a bug is planted: `planted!(Name)`, with a name of [`Bug`](crate::planted::Bug).
#[macro_export]
macro_rules! planted {
    ($bug:ident) => {
        $crate::planted::is_planted($crate::planted::Bug::$bug)
    };
}

/// Whether the bug is planted: never.
#[cfg(not(feature = "planted"))]
pub const fn is_planted(_: Bug) -> bool {
    false
}

#[cfg(feature = "planted")]
pub use choice::{is_planted, with};

#[cfg(feature = "planted")]
mod choice {
    //! What each thread has chosen.

    use std::cell::Cell;

    use super::Bug;

    thread_local! {
        static CHOSEN: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Whether this thread has planted the bug.
    pub fn is_planted(bug: Bug) -> bool {
        CHOSEN.get() == Some(bug)
    }

    /// Does some work on this thread with a bug planted.
    pub fn with<R>(bug: Bug, work: impl FnOnce() -> R) -> R {
        CHOSEN.set(Some(bug));
        let result = work();
        CHOSEN.set(None);
        result
    }
}
