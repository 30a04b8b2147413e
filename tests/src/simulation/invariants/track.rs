//! What is known of one node, by all that happened to it.

use std::collections::BTreeSet;

use castrum_model::availability::Availability;
use castrum_model::names::{ComponentName, Role, Timestamp};
use castrum_provider_sim::{Happened, Trouble};

/// What is known of one node.
#[derive(Debug, Default)]
pub(super) struct Track {
    /// What is healthy on it now, and what was since its machine was made.
    pub(super) healthy: BTreeSet<ComponentName>,
    pub(super) was_healthy: BTreeSet<ComponentName>,
    pub(super) opened: BTreeSet<ComponentName>,
    /// What it is a member of for others.
    pub(super) joined: BTreeSet<ComponentName>,
    pub(super) published: (u64, Timestamp),
    pub(super) took_up: u64,
    /// When it took that up, if something was wrong with it when it should have.
    pub(super) late: Option<Timestamp>,
    /// What is being replaced on it by a change.
    pub(super) by_hand: BTreeSet<ComponentName>,
    /// Since when something is wrong with it that no installer did.
    pub(super) impaired: Option<Timestamp>,
    /// What crashed and is not healthy again.
    pub(super) crashed: BTreeSet<ComponentName>,
    /// Whether it hangs.
    frozen: bool,
    /// What is wrong with it beside that.
    trouble: Trouble,
    /// When something was last wrong with it.
    pub(super) last_impaired: Timestamp,
    /// Since when it has had no power, which every look shows.
    pub(super) off: Option<Timestamp>,
    /// Whether it has lost its power, and not all that it carries is healthy again.
    rises: bool,
    /// Since when its machine is gone.
    pub(super) gone: Option<Timestamp>,
    /// Whether it takes workload.
    pub(super) granted: Availability,
}

impl Track {
    /// Whether what happens to it now is what the last manifest for it was meant to do.
    pub(super) fn is_undisturbed(&self) -> bool {
        self.impaired.is_none() && self.last_impaired < self.published.1
    }

    /// Takes in what befalls it, and what it does.
    pub(super) fn takes_in(&mut self, at: Timestamp, what: &Happened) {
        match what {
            Happened::Off => {
                self.impair(at);
                (self.off, self.healthy, self.frozen, self.rises) = (Some(at), BTreeSet::new(), false, true);
            }
            Happened::On => self.off = None,
            Happened::Gone(_) => self.gone = Some(at),
            Happened::Frozen(is) => self.frozen = *is,
            Happened::Granted(_, want) => self.granted = *want,
            Happened::Troubled(trouble) => self.trouble = *trouble,
            Happened::Crashed(component) => {
                self.healthy.remove(component);
                self.crashed.insert(component.clone());
                self.last_impaired = at;
            }
            Happened::Started(component) => {
                self.off = None;
                self.healthy.remove(component);
            }
            Happened::Healthy(component) => {
                self.healthy.insert(component.clone());
                self.was_healthy.insert(component.clone());
                self.by_hand.remove(component);
                if self.crashed.remove(component) {
                    self.last_impaired = at;
                }
            }
            _ => {}
        }
        match what {
            Happened::Frozen(false)
            | Happened::Troubled(Trouble { unreachable: false, cut_off: false, .. }) => {
                self.impaired = self.impaired.filter(|_| self.rises);
            }
            Happened::Frozen(true) | Happened::Troubled(_) => self.impair(at),
            _ => {}
        }
    }

    /// Whether nothing serves on it, however healthy that is. Members that one of two can call talk both ways.
    pub(super) fn is_hindered(&self) -> bool {
        self.frozen || self.trouble.unreachable && self.trouble.cut_off
    }

    /// Whether it is still heard to be well, though it is cut off one way: of masters an installer hears by calling them as well.
    pub(super) fn is_heard(&self, role: Role) -> bool {
        let Trouble { unreachable, cut_off, .. } = self.trouble;
        !self.frozen && if role == Role::Master { !(unreachable && cut_off) } else { !cut_off }
    }

    /// All that it carries is healthy again.
    pub(super) fn recovers(&mut self, at: Timestamp) {
        (self.impaired, self.last_impaired, self.rises) = (None, at, false);
    }

    fn impair(&mut self, at: Timestamp) {
        self.impaired = self.impaired.or(Some(at));
        self.last_impaired = at;
        self.by_hand.clear();
    }
}
