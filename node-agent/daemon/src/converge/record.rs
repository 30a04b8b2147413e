//! What the ledger is told before an action and after it: an agent may die in between, and another manifest may come.

use castrum_agent_core::{Action, Restored, joins};
use castrum_model::availability::Asked;
use castrum_model::manifest::Manifest;
use castrum_model::names::ComponentName;

use super::Converger;
use crate::ledger::{Intent, LedgerError};

impl Converger {
    /// What has to be written down before an action is begun.
    pub(super) fn before(&mut self, manifest: &Manifest, action: &Action) -> Result<(), LedgerError> {
        if let Some((component, founding)) = joins(manifest, action) {
            self.actor.context.listeners.close(component);
            return self.book.update_entry(component, |entry| entry.joining = Some(founding));
        }
        match action {
            Action::Activate { .. } => {
                self.book.update(|ledger| {
                    for component in &manifest.components {
                        let entry = ledger.components.entry(component.name.clone()).or_default();
                        entry.wave = component.wave;
                        entry.applied = Some(component.digest.clone());
                    }
                })?;
                self.adopt();
                Ok(())
            }
            Action::Start { component, process } | Action::Restart { component, process } => {
                self.actor.context.listeners.close(component);
                let before = self.actor.systemd.snapshot(component).invocation;
                let intent = Intent { process: process.clone(), before };
                self.book.update_entry(component, |entry| entry.intent = Some(intent))
            }
            Action::Ask { component, .. } => {
                self.book.update_entry(component, |entry| entry.asked = Asked::Unsure)
            }
            _ => Ok(()),
        }
    }

    /// What is written down once an action has succeeded.
    pub(super) fn after(&mut self, action: &Action) -> Result<(), LedgerError> {
        match action {
            Action::Start { component, process } | Action::Restart { component, process } => {
                self.book.update_entry(component, |entry| entry.has_started(process.clone()))
            }
            Action::ReloadUnit { component, process } => {
                self.book.update_entry(component, |entry| entry.started = Some(process.clone()))
            }
            Action::Reload { units } => self.book.update(|ledger| ledger.units_loaded = Some(units.clone())),
            Action::Join { component } => self.joined(component, None),
            Action::Leave { component } => {
                self.book.update_entry(component, |entry| (entry.member, entry.joining) = (false, None))
            }
            Action::Restore { component, id } => self.restored(component, id),
            Action::Seat { component, serial } => {
                self.book.update_entry(component, |entry| entry.seated = Some(*serial))
            }
            Action::Ask { component, want } => {
                self.book.update_entry(component, |entry| entry.asked = Asked::Granted(*want))
            }
            Action::Equip { .. } => {
                self.equipped = true;
                Ok(())
            }
            Action::Forget { component } => {
                self.book.update(|ledger| drop(ledger.components.remove(component)))?;
                self.adopt();
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn restored(&mut self, component: &ComponentName, id: &str) -> Result<(), LedgerError> {
        let manifest = self.book.manifest().cloned();
        let named = manifest.iter().flat_map(|manifest| &manifest.components).find(|c| c.name == *component);
        let Some(restore) = named.and_then(|component| component.restore.as_ref()).filter(|r| r.id == id)
        else {
            // Another manifest has come meanwhile; what it names is laid down by itself, and what was founded here is left.
            return Ok(());
        };
        let restored = Restored { id: id.to_owned(), snapshot: restore.snapshot.digest.clone() };
        if named.is_some_and(|component| component.membership.is_some()) {
            return self.joined(component, Some(restored));
        }
        self.book.update_entry(component, |entry| entry.restored = Some(restored))
    }

    /// The node is a member anew. What has a membership in that of its own is founded there, or joined, once more.
    fn joined(&mut self, component: &ComponentName, laid_down: Option<Restored>) -> Result<(), LedgerError> {
        let manifest = self.book.manifest().cloned();
        self.book.update(|ledger| {
            for above in manifest.iter().flat_map(|manifest| manifest.founded_on(component)) {
                ledger.components.get_mut(above).into_iter().for_each(|entry| entry.member = false);
            }
            if let Some(entry) = ledger.components.get_mut(component) {
                entry.restored = laid_down.or(entry.restored.take());
                entry.has_joined();
            }
        })
    }
}
