//! A compacted change log: changes have increasing numbers, and only the newest change of each key is kept.

use std::collections::BTreeMap;

/// The newest change of each key, in order.
#[derive(Debug)]
pub(crate) struct ChangeLog<K> {
    newest: u64,
    by_number: BTreeMap<u64, K>,
    by_key: BTreeMap<K, u64>,
}

impl<K: Ord + Clone> ChangeLog<K> {
    /// Creates an empty log. `start` must exceed every number issued by a previous process, so that a client
    /// with an old cursor receives everything.
    pub(crate) fn new(start: u64) -> Self {
        Self { newest: start, by_number: BTreeMap::new(), by_key: BTreeMap::new() }
    }

    pub(crate) fn newest(&self) -> u64 {
        self.newest
    }

    /// Records a change of `key`, and returns its number.
    pub(crate) fn touch(&mut self, key: K) -> u64 {
        self.remove(&key);
        self.newest += 1;
        self.by_number.insert(self.newest, key.clone());
        self.by_key.insert(key, self.newest);
        self.newest
    }

    pub(crate) fn remove(&mut self, key: &K) {
        if let Some(number) = self.by_key.remove(key) {
            self.by_number.remove(&number);
        }
    }

    /// Returns the keys that changed after `after`. Returns all keys if that number has not been issued: it then
    /// comes from a previous process whose clock was ahead.
    pub(crate) fn since(&self, after: u64) -> impl Iterator<Item = &K> {
        let after = if after > self.newest { 0 } else { after };
        self.by_number.range(after.saturating_add(1)..).map(|(_, key)| key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_change_of_a_key_is_listed() {
        let mut changes = ChangeLog::new(1000);
        let first = changes.touch("a");
        changes.touch("b");
        let last = changes.touch("a");
        assert_eq!(changes.since(0).copied().collect::<Vec<_>>(), ["b", "a"]);
        assert_eq!(changes.since(first).copied().collect::<Vec<_>>(), ["b", "a"]);
        assert_eq!(changes.since(last).count(), 0);
        changes.remove(&"b");
        assert_eq!(changes.since(0).copied().collect::<Vec<_>>(), ["a"]);
    }

    #[test]
    fn cursor_from_a_previous_agent_process_lists_all_changes() {
        let mut changes = ChangeLog::new(1000);
        changes.touch("a");
        assert_eq!(changes.since(999).count(), 1);
        assert_eq!(changes.since(u64::MAX).count(), 1);
    }
}
