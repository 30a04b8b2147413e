//! The state of one node, reconstructed from its events.

use std::collections::BTreeSet;

use castrum_model::availability::Availability;
use castrum_model::names::{ComponentName, Role, Timestamp};
use castrum_provider_sim::{NodeFaults, SimEventKind};

/// The invariant checker's view of one node.
#[derive(Debug, Default)]
pub(super) struct TrackedNode {
    /// The components that are healthy now.
    pub(super) healthy: BTreeSet<ComponentName>,
    /// The components that have been healthy at least once.
    pub(super) was_healthy: BTreeSet<ComponentName>,
    /// The components in the last manifest that was published for the node.
    pub(super) enabled: BTreeSet<ComponentName>,
    /// The components that have been healthy, until the node is decommissioned.
    pub(super) joined: BTreeSet<ComponentName>,
    /// The generation and publication time of the last manifest that was published for the node.
    pub(super) published: (u64, Timestamp),
    pub(super) accepted_generation: u64,
    /// When the node accepted its manifest, if a fault delayed that.
    pub(super) accepted_late_at: Option<Timestamp>,
    /// The components that a change is restarting.
    pub(super) restarting: BTreeSet<ComponentName>,
    /// When the current injected fault began.
    pub(super) impaired_since: Option<Timestamp>,
    /// The components that crashed and have not recovered.
    pub(super) crashed: BTreeSet<ComponentName>,
    /// Whether the node hangs.
    frozen: bool,
    /// The node's active network, disk, clock and bad-data faults.
    faults: NodeFaults,
    /// When the node was last affected by a fault.
    pub(super) last_impaired: Timestamp,
    /// When the node lost power. Unlike other faults, the provider reports this one directly.
    pub(super) off_since: Option<Timestamp>,
    /// Whether the node is still recovering from a power loss.
    recovering: bool,
    /// When the machine was deleted or lost.
    pub(super) gone_since: Option<Timestamp>,
    /// Whether the node accepts workload.
    pub(super) availability: Availability,
}

impl TrackedNode {
    /// Whether the node has no active fault, and had none since its last manifest was published.
    pub(super) fn is_undisturbed(&self) -> bool {
        self.impaired_since.is_none() && self.last_impaired < self.published.1
    }

    /// Updates the state from an event.
    pub(super) fn update(&mut self, at: Timestamp, kind: &SimEventKind) {
        match kind {
            SimEventKind::PoweredOff => {
                self.impair(at);
                (self.off_since, self.healthy, self.frozen, self.recovering) =
                    (Some(at), BTreeSet::new(), false, true);
            }
            SimEventKind::PoweredOn => self.off_since = None,
            SimEventKind::Deleted(_) => self.gone_since = Some(at),
            SimEventKind::Frozen(frozen) => self.frozen = *frozen,
            SimEventKind::AvailabilitySet(_, availability) => self.availability = *availability,
            SimEventKind::FaultsChanged(faults) => self.faults = *faults,
            SimEventKind::Crashed(component) => {
                self.healthy.remove(component);
                self.crashed.insert(component.clone());
                self.last_impaired = at;
            }
            SimEventKind::Started(component) => {
                self.off_since = None;
                self.healthy.remove(component);
            }
            SimEventKind::Healthy(component) => {
                self.healthy.insert(component.clone());
                if self.was_healthy.insert(component.clone()) {
                    self.joined.insert(component.clone());
                }
                self.restarting.remove(component);
                if self.crashed.remove(component) {
                    self.last_impaired = at;
                }
            }
            _ => {}
        }
        match kind {
            SimEventKind::Frozen(false)
            | SimEventKind::FaultsChanged(NodeFaults { unreachable: false, cut_off: false, .. }) => {
                self.impaired_since = self.impaired_since.filter(|_| self.recovering);
            }
            SimEventKind::Frozen(true) | SimEventKind::FaultsChanged(_) => self.impair(at),
            _ => {}
        }
    }

    /// Whether the node cannot serve even with healthy components. Members can still communicate across a
    /// one-way partition.
    pub(super) fn is_isolated(&self) -> bool {
        self.frozen || self.faults.unreachable && self.faults.cut_off
    }

    /// Whether heartbeats still arrive. The CLI also polls masters, so a one-way partition does not hide a
    /// master.
    pub(super) fn is_reachable(&self, role: Role) -> bool {
        let NodeFaults { unreachable, cut_off, .. } = self.faults;
        !self.frozen && if role == Role::Master { !(unreachable && cut_off) } else { !cut_off }
    }

    /// Records that all components are healthy again.
    pub(super) fn recover(&mut self, at: Timestamp) {
        (self.impaired_since, self.last_impaired, self.recovering) = (None, at, false);
    }

    fn impair(&mut self, at: Timestamp) {
        self.impaired_since = self.impaired_since.or(Some(at));
        self.last_impaired = at;
        self.restarting.clear();
    }
}
