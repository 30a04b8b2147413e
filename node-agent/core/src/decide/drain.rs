//! Draining before a change: what runs on a node goes elsewhere before that which it runs in is restarted, and the node takes
//! workload again when all of that is healthy.
//!
//! ```text
//!          the files of a change are there       nothing runs here any more      all that workload runs in is healthy
//! active ─────────────────────────────▶ draining ────────────────────▶ drained, restarting ──────────────────▶ active
//!    ▲                                     │ not in time                      │ not well with it
//!    └─────────── what ran before ◀────────┴──────────────────────────────────┘
//! ```
//!
//! The node does so by itself, as it goes back by itself: an installer that is killed in the middle leaves nobody drained, and
//! what somebody else wants of the node comes first. Only a change on probation waits: it has an end in time.

use castrum_model::availability::Availability;
use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::Role;
use castrum_model::planted;
use castrum_model::status::Phase;

use super::Round;
use super::reload::takes_up;
use crate::facts::{NodeFacts, UnitState, set_digest, units_digest};

impl Round<'_> {
    /// What of its availability the node sees to now.
    pub(super) fn wish(&self, prepared: bool) -> Availability {
        let wanted = self.manifest.availability;
        if !self.drains() || wanted == Availability::Drained {
            return wanted;
        }
        let sent_away = |component: &&ComponentManifest| {
            let held = self.facts.components.get(&component.name);
            held.is_some_and(|held| held.member && held.asked.is(Availability::Drained))
        };
        let unwell = |component: &&ComponentManifest| {
            let phase = self.decision.phases.get(&component.name).map(|progress| progress.phase);
            phase.is_some_and(|phase| phase != Phase::Healthy)
        };
        let restarts = prepared && restarts_workload(self.manifest, self.facts, |_| true);
        let mut drained = with_workload(self.manifest).filter(sent_away);
        let stays = drained.any(|c| below(self.manifest, c).any(|c| unwell(&c)));
        if restarts || stays { Availability::Drained } else { wanted }
    }

    fn drains(&self) -> bool {
        self.manifest.role != Role::Master
            && self.manifest.probation.as_ref().is_some_and(|terms| terms.drain > 0)
    }
}

/// Whether a change waits for the node's workload to be gone.
pub fn awaits_drain(manifest: &Manifest, facts: &NodeFacts) -> bool {
    let drains =
        manifest.role != Role::Master && manifest.probation.as_ref().is_some_and(|terms| terms.drain > 0);
    let gone = |component: &ComponentManifest| {
        let held = facts.components.get(&component.name).filter(|held| held.member);
        held.is_none_or(|held| held.asked.is(Availability::Drained) && held.workload == Some(0))
    };
    // Once the set is switched to, what is to be restarted is about to be; what other credentials restart knows no switch.
    let switched = is_switched(manifest, facts);
    let waits = |component: &ComponentManifest| !switched || component.credentials.is_some();
    drains
        && !planted!(BusyRestarted)
        && manifest.availability != Availability::Drained
        && restarts_workload(manifest, facts, waits)
        && !with_workload(manifest).all(gone)
}

/// The components by which workload can be kept from the node.
fn with_workload(manifest: &Manifest) -> impl Iterator<Item = &ComponentManifest> {
    manifest.components.iter().map(AsRef::as_ref).filter(|component| component.availability.is_some())
}

/// A component, and what it stands on.
fn below<'a>(
    manifest: &'a Manifest,
    component: &'a ComponentManifest,
) -> impl Iterator<Item = &'a ComponentManifest> {
    let names = manifest.below(&component.name);
    manifest.components.iter().map(AsRef::as_ref).filter(move |c| names.contains(&c.name))
}

/// Whether a process of those is to be restarted that workload runs in, or stands on.
fn restarts_workload(
    manifest: &Manifest,
    facts: &NodeFacts,
    counts: impl Fn(&ComponentManifest) -> bool,
) -> bool {
    let restarts = |component: &&ComponentManifest| {
        let other = |started: &castrum_model::names::Digest| *started != component.process_digest();
        component.unit.is_some()
            && counts(component)
            && facts.components.get(&component.name).is_some_and(|held| {
                held.unit.state == UnitState::Active
                    && held.unit.started_with.as_ref().is_some_and(other)
                    && !takes_up(component, held)
            })
    };
    let member = |component: &&ComponentManifest| {
        facts.components.get(&component.name).is_some_and(|held| held.member)
    };
    facts.on_probation
        && with_workload(manifest)
            .filter(member)
            .any(|component| below(manifest, component).any(|c| restarts(&c)))
}

/// Whether the service manager reads what the manifest says.
fn is_switched(manifest: &Manifest, facts: &NodeFacts) -> bool {
    let digest = set_digest(manifest);
    let active = facts.active.as_ref().and_then(|set| set.rsplit('-').next());
    active == Some(digest.short()) && facts.units_loaded.as_ref() == Some(&units_digest(manifest))
}
