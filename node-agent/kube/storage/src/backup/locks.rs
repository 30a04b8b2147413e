//! Keeps conflicting operations apart, and bounds how many run at once.

use std::cell::RefCell;
use std::collections::BTreeSet;

use castrum_model::names::NodeName;
use tokio::sync::Notify;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lock {
    /// A subject's data and repositories. Claims with the same name share the lock.
    Subject(String),
    /// The data of the backup with this name, which a restore reads or a prune rewrites.
    Backup(String),
    Verification,
    /// A namespace's one place in the queue for [`Self::Verification`]. `None` is the platform.
    VerificationQueue(Option<String>),
    Pruning,
    /// A backup of claims takes one of each of the following. So neither a node nor a tenant can take all of another's.
    Upload,
    Node(NodeName),
    Namespace(String),
    NamespaceOnNode(String, NodeName),
}

impl Lock {
    /// Takes a subject or the name of a claim.
    pub fn subject(name: &impl ToString) -> Self {
        Self::Subject(name.to_string())
    }

    fn capacity(&self) -> usize {
        match self {
            Self::Upload => 4,
            Self::Node(_) | Self::Namespace(_) | Self::Pruning => 2,
            Self::Subject(_)
            | Self::Backup(_)
            | Self::Verification
            | Self::VerificationQueue(_)
            | Self::NamespaceOnNode(..) => 1,
        }
    }
}

#[derive(Default)]
pub struct Locks {
    /// One entry for each guard.
    taken: RefCell<Vec<BTreeSet<Lock>>>,
    released: Notify,
}

pub struct LockGuard<'a> {
    locks: &'a Locks,
    taken: BTreeSet<Lock>,
}

impl Locks {
    /// Takes all locks at once. An operation has none of them while it waits, so a queue delays no other operation.
    pub async fn acquire(&self, wanted: impl IntoIterator<Item = Lock>) -> LockGuard<'_> {
        let wanted: BTreeSet<_> = wanted.into_iter().collect();
        while !wanted.iter().all(|lock| self.is_free(lock)) {
            self.released.notified().await;
        }

        self.taken.borrow_mut().push(wanted.clone());
        LockGuard { locks: self, taken: wanted }
    }

    fn is_free(&self, lock: &Lock) -> bool {
        self.taken.borrow().iter().filter(|taken| taken.contains(lock)).count() < lock.capacity()
    }
}

impl Drop for LockGuard<'_> {
    fn drop(&mut self) {
        let mut all = self.locks.taken.borrow_mut();
        if let Some(index) = all.iter().position(|taken| *taken == self.taken) {
            all.swap_remove(index);
        }
        self.locks.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn queued_operation_does_not_block_its_subject() {
        let locks = Locks::default();
        let subject = || Lock::Subject("shop/db".to_owned());
        let running = locks.acquire([Lock::Verification]).now_or_never().unwrap();
        let mut queued = Box::pin(locks.acquire([subject(), Lock::Verification]));
        assert!(queued.as_mut().now_or_never().is_none());

        let restore = locks.acquire([subject()]).now_or_never().unwrap();
        drop(running);
        assert!(queued.as_mut().now_or_never().is_none());

        drop(restore);
        assert!(queued.as_mut().now_or_never().is_some());
    }
}
