//! Selects the master that this node talks to.
//!
//! All tasks fail over together, so a long poll does not keep waiting on a master that the heartbeat found dead.

use castrum_model::manifest::Peer;
use castrum_model::names::NodeName;
use tokio::sync::watch;

/// The masters other than this node, and the one that is currently selected.
#[derive(Debug)]
pub struct MasterSelector {
    me: NodeName,
    state: watch::Sender<State>,
}

#[derive(Debug, Default, PartialEq)]
struct State {
    list: Vec<Peer>,
    /// How many masters at the start of `list` are members. The others are fallbacks.
    members: usize,
    current: usize,
}

impl MasterSelector {
    /// Creates the selector for the node `me`. The first choice depends on the node name, to spread the load.
    pub fn new(me: &NodeName, masters: &[Peer]) -> Self {
        let this = Self { me: me.clone(), state: watch::Sender::new(State::default()) };
        this.replace(&[], masters);
        this
    }

    /// Replaces the list of masters. The selected master stays selected if it is in the new list, unless it has just stopped
    /// being a member: its machine is about to be deleted, together with this node's last status.
    pub fn replace(&self, members: &[Peer], fallbacks: &[Peer]) {
        let mut list: Vec<Peer> = members.iter().filter(|peer| peer.name != self.me).cloned().collect();
        let member_count = list.len();
        list.extend(fallbacks.iter().filter(|peer| peer.name != self.me && !members.contains(peer)).cloned());

        self.state.send_if_modified(|state| {
            if state.list == list && state.members == member_count {
                return false;
            }

            let was_member = state.current < state.members;
            let candidates = if was_member { &list[..member_count] } else { &list[..] };
            let retained =
                state.list.get(state.current).and_then(|now| candidates.iter().position(|peer| peer == now));
            let spread =
                self.me.as_str().bytes().fold(0_usize, |sum, byte| sum * 31 % 65_521 + usize::from(byte));
            let current = retained.unwrap_or(spread % candidates.len().max(1));
            *state = State { list, members: member_count, current };
            true
        });
    }

    /// Returns the selected master, or `None` if there is no other master.
    pub fn current(&self) -> Option<Peer> {
        let state = self.state.borrow();
        state.list.get(state.current).cloned()
    }

    /// Returns all masters except this node, starting with the selected one.
    pub fn all(&self) -> Vec<Peer> {
        let state = self.state.borrow();
        let (before, after) = state.list.split_at(state.current.min(state.list.len()));
        after.iter().chain(before).cloned().collect()
    }

    /// Like [`Self::all`], without the fallbacks, which may have been removed from the cluster.
    pub fn members(&self) -> Vec<Peer> {
        let mut all = self.all();
        let state = self.state.borrow();
        all.retain(|peer| state.list[..state.members].contains(peer));
        all
    }

    /// Selects the next master if `peer` is the selected one. `peer` stays in the rotation.
    pub fn mark_failed(&self, peer: &Peer) {
        self.state.send_if_modified(|state| {
            let is_current = state.list.get(state.current) == Some(peer);
            if is_current {
                state.current = (state.current + 1) % state.list.len();
            }
            is_current && state.list.len() > 1
        });
    }

    /// Waits until a master other than `peer` is selected.
    pub async fn wait_for_failover(&self, peer: &Peer) {
        let mut state = self.state.subscribe();
        // `wait_for` cannot fail, because `self` owns the sender.
        drop(state.wait_for(|state| state.list.get(state.current) != Some(peer)).await);
    }

    pub async fn wait_for_master(&self) -> Peer {
        let mut state = self.state.subscribe();
        loop {
            if let Some(peer) = self.current() {
                return peer;
            }
            drop(state.changed().await);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(names: &[&str]) -> Vec<Peer> {
        let peer = |name: &&str| Peer::new(name.parse().unwrap(), [127, 0, 0, 1].into());
        names.iter().map(peer).collect()
    }

    #[test]
    fn repeated_failure_reports_fail_over_only_once() {
        let list = peers(&["m-1", "m-2", "m-3"]);
        let masters = MasterSelector::new(&"a-1".parse().unwrap(), &list);
        let first = masters.current().unwrap();
        masters.mark_failed(&first);
        let second = masters.current().unwrap();
        assert_ne!(first, second);
        masters.mark_failed(&first);
        assert_eq!(
            masters.current().unwrap(),
            second,
            "a late failure report for the first master is ignored"
        );
        assert_eq!(masters.all().len(), 3);
        assert_eq!(masters.all()[0], second);
    }

    #[test]
    fn node_leaves_a_master_that_stops_being_a_member() {
        let enrolled = peers(&["old-1"]);
        let masters = MasterSelector::new(&"a-1".parse().unwrap(), &enrolled);
        masters.replace(&peers(&["new-1", "old-1"]), &enrolled);
        assert_eq!(masters.all(), peers(&["old-1", "new-1"]));
        masters.replace(&peers(&["new-1"]), &enrolled);
        assert_eq!(masters.all(), peers(&["new-1", "old-1"]));
    }

    #[test]
    fn replacing_the_list_keeps_the_selected_master() {
        let masters = MasterSelector::new(&"m-2".parse().unwrap(), &peers(&["m-1", "m-2", "m-3"]));
        let now = masters.current().unwrap();
        assert_eq!(masters.all().len(), 2, "the list excludes the node itself");
        masters.replace(&peers(&["m-0", "m-1", "m-2", "m-3"]), &[]);
        assert_eq!(masters.current().unwrap(), now);
        masters.replace(&peers(&["m-0"]), &[]);
        assert_eq!(masters.current().unwrap().name.as_str(), "m-0");
        masters.replace(&[], &[]);
        assert_eq!(masters.current(), None);
    }
}
