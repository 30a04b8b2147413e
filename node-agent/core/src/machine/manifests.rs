//! Accepts or rejects manifests, and keeps the earlier ones that a rollback may need.

use std::sync::Arc;

use castrum_model::manifest::Manifest;
use castrum_model::names::{NodeName, Timestamp};
use castrum_model::status::{RollbackReason, RollbackTarget, RolledBack};

use super::{Backend, NodeMachine};
use crate::bake::{Bake, should_bake};
use crate::batch_rollback::{apply_batch_rollback, needs_pre_batch_manifest, rollback_target};
use crate::changes::changed_components;
use crate::generation::{Envelope as _, Offer, compare_offer};

/// The pause before a manifest that could not be saved is tried again, in milliseconds.
const RETRY_SAVE_MS: u64 = 2_000;

/// Why a manifest is not accepted.
#[derive(Debug, thiserror::Error)]
pub enum Rejection<B: Backend> {
    #[error("failed to verify the manifest")]
    Unverified(#[source] B::VerifyError),
    #[error("the manifest is for `{0}`")]
    OtherNode(NodeName),
    #[error("the manifest is for another machine with this node name (incarnation {0})")]
    OtherMachine(String),
    #[error("the manifest has generation {offered}, but this node already has generation {current}")]
    Older { offered: u64, current: u64 },
    #[error("the manifest differs from the one that this node already has for generation {0}")]
    OtherContent(u64),
    #[error("failed to save the manifest")]
    Save(#[source] B::SaveError),
}

/// A stored manifest together with its parsed form.
type Stored<B> = (<B as Backend>::Envelope, Arc<Manifest>);

impl<B: Backend> NodeMachine<B> {
    /// The manifest that the node converges to: the accepted one, or the last good one after a rollback.
    pub fn manifest(&self) -> Option<&Arc<Manifest>> {
        let before = if self.state.rolled_back.is_some() { self.last_good.as_ref() } else { None };
        before.or(self.accepted.as_ref())
    }

    /// The generation of the accepted manifest, even after a rollback; 0 if there is none.
    pub fn generation(&self) -> u64 {
        self.state.manifest.as_ref().map_or(0, |stored| stored.version().generation)
    }

    /// Accepts a manifest if it is authentic, meant for this host and not outdated. Returns whether it is new.
    ///
    /// A manifest that cannot be saved is kept in memory; see [`Self::take_unsaved`].
    pub fn accept(&mut self, envelope: B::Envelope, now: Timestamp) -> Result<bool, Rejection<B>> {
        let manifest = self.verify(&envelope)?;
        let other_machine = manifest.incarnation.clone().filter(|named| *named != self.backend.incarnation());
        if let Some(incarnation) = other_machine {
            return Err(Rejection::OtherMachine(incarnation));
        }

        let offered = envelope.version();
        // Compare with the stored manifest even if it cannot be parsed, but not if it is no longer trusted.
        let current = self.state.manifest.as_ref().filter(|current| self.backend.is_trusted(current));
        let is_new = match current.map(|current| compare_offer(&current.version(), &offered)) {
            None | Some(Offer::Newer) => true,
            Some(Offer::Same) => self.accepted.is_none(),
            Some(Offer::Older) => {
                return Err(Rejection::Older { offered: offered.generation, current: self.generation() });
            }
            Some(Offer::OtherContent) => return Err(Rejection::OtherContent(self.generation())),
        };

        if is_new {
            if let Err(error) = self.store(envelope.clone(), manifest) {
                self.unsaved = Some((envelope, now.plus(RETRY_SAVE_MS)));
                return Err(Rejection::Save(error));
            }
            self.attempts.clear();
            self.restart_bake(now);
        }

        self.unsaved.take_if(|(unsaved, _)| unsaved.version().generation <= offered.generation);
        Ok(is_new)
    }

    /// The manifest that could not be saved, once it is time to pass it to [`Self::accept`] again.
    pub fn take_unsaved(&mut self, now: Timestamp) -> Option<B::Envelope> {
        self.unsaved.take_if(|(_, retry_at)| *retry_at <= now).map(|(envelope, _)| envelope)
    }

    /// When [`Self::take_unsaved`] will return a manifest.
    pub fn retry_unsaved_at(&self) -> Option<Timestamp> {
        self.unsaved.as_ref().map(|(_, retry_at)| *retry_at)
    }

    /// Replaces the accepted manifest with the same one under a signature that the backend trusts. Nothing else changes.
    pub fn replace_signature(&mut self, envelope: B::Envelope) -> Result<(), Rejection<B>> {
        let manifest = self.verify(&envelope)?;
        if let Some(current) = &self.state.manifest {
            let current = current.version();
            let offered = envelope.version();
            if offered.generation < current.generation {
                return Err(Rejection::Older { offered: offered.generation, current: current.generation });
            }
            if offered != current {
                return Err(Rejection::OtherContent(current.generation));
            }
        }
        self.update(|state| state.manifest = Some(envelope)).map_err(Rejection::Save)?;
        self.accepted = Some(apply_batch_rollback(manifest, self.pre_batch.as_deref()));
        Ok(())
    }

    /// The batch rollback that is possible from the accepted manifest.
    pub(crate) fn rollback_target(&self) -> Option<RollbackTarget> {
        rollback_target(self.pre_batch.as_ref()?, self.accepted.as_ref()?)
    }

    /// The last good manifest and the accepted one; `None` unless the accepted one is baking.
    pub(crate) fn baking(&self) -> Option<(Arc<Manifest>, Arc<Manifest>)> {
        let before = self.last_good.as_ref()?;
        let next = self.accepted.as_ref()?;
        self.state.rolled_back.is_none().then(|| (Arc::clone(before), Arc::clone(next)))
    }

    pub(super) fn restart_bake(&mut self, now: Timestamp) {
        self.bake = self.baking().map(|_| Bake::new(now));
    }

    /// Makes the accepted manifest final, by dropping the one that a rollback would have returned to.
    pub(crate) fn end_bake(&mut self) -> Result<(), B::SaveError> {
        self.update(|state| state.last_good = None)?;
        self.last_good = None;
        self.bake = None;
        Ok(())
    }

    /// Returns to the last good manifest, until a newer one is accepted.
    pub(crate) fn roll_back(&mut self, reason: RollbackReason, at: Timestamp) -> Result<(), B::SaveError> {
        let Some((before, next)) = self.baking() else { return Ok(()) };
        let log = reason.component().map_or_default(|name| self.crashes.log(name));
        let rolled_back = RolledBack {
            generation: next.generation,
            components: changed_components(&before, &next),
            reason,
            log,
            at,
        };
        let hooks = self.state.hooks.for_rollback();
        self.update(|state| {
            state.rolled_back = Some(rolled_back);
            state.hooks = hooks;
            state.os_update_pending = false;
        })?;
        self.bake = None;
        self.attempts.clear();
        self.keep_newest_live_config();
        Ok(())
    }

    /// After a rollback, gives the last good manifest the live config of the accepted one. Live config describes the
    /// cluster, such as its masters, and the cluster is not rolled back.
    pub(super) fn keep_newest_live_config(&mut self) {
        if self.state.rolled_back.is_some()
            && let (Some(last_good), Some(accepted)) = (&mut self.last_good, &self.accepted)
        {
            *last_good = Arc::new((**last_good).clone().with_live_config_of(accepted));
        }
    }

    fn verify(&self, envelope: &B::Envelope) -> Result<Arc<Manifest>, Rejection<B>> {
        let manifest = self.backend.verify(envelope).map_err(Rejection::Unverified)?;
        if manifest.node != *self.backend.node() {
            return Err(Rejection::OtherNode(manifest.node.clone()));
        }
        Ok(manifest)
    }

    /// Saves a manifest together with the earlier ones that a rollback or a batch rollback would return to.
    fn store(&mut self, envelope: B::Envelope, manifest: Arc<Manifest>) -> Result<(), B::SaveError> {
        let manifest = apply_batch_rollback(manifest, self.pre_batch.as_deref());
        let last_good = self.last_good_for(&manifest);
        let hooks = self.state.hooks.for_manifest(self.manifest().map(AsRef::as_ref), &manifest);
        let os_update_pending = self.needs_os_update(&manifest);
        let retained = self.state.pre_batch.clone().zip(self.pre_batch.clone());
        let target = self.rollback_target();
        let retained =
            retained.filter(|(_, pre_batch)| needs_pre_batch_manifest(pre_batch, target.as_ref(), &manifest));
        let pre_batch = retained.or_else(|| {
            last_good.clone().filter(|(_, last_good)| rollback_target(last_good, &manifest).is_some())
        });
        let (stored_last_good, last_good) = last_good.unzip();
        let (stored_pre_batch, pre_batch) = pre_batch.unzip();
        self.update(|state| {
            state.manifest = Some(envelope);
            state.rolled_back = None;
            state.hooks = hooks;
            state.last_good = stored_last_good;
            state.pre_batch = stored_pre_batch;
            state.os_update_pending = os_update_pending;
        })?;

        self.accepted = Some(manifest);
        self.last_good = last_good;
        self.pre_batch = pre_batch;
        Ok(())
    }

    /// Whether `next` begins or continues an OS update. A new machine joins without one, so that a replacement does not depend
    /// on a package mirror. Neither does a restore.
    fn needs_os_update(&self, next: &Manifest) -> bool {
        let Some(current) = self.manifest().filter(|current| !current.components.is_empty()) else {
            return false;
        };
        let continues = self.state.os_update_pending && next.os_update() == current.os_update();
        let restores = next.components.iter().any(|component| component.restore.is_some());
        (continues || next.os_update() > current.os_update()) && !restores
    }

    /// The manifest to roll back to if `next` fails; `None` if `next` applies without a bake or rollback.
    fn last_good_for(&self, next: &Manifest) -> Option<Stored<B>> {
        let before = self.state.last_good.as_ref().zip(self.last_good.as_ref());
        // If the node is healthy with a manifest that is still baking, a revert of that manifest is baked like any change.
        let accepted = self
            .accepted
            .as_ref()
            .filter(|current| self.state.rolled_back.is_none() && self.was_healthy(current, next));
        let accepted = accepted.and_then(|current| {
            let stored =
                if current.batch_rollback.is_empty() { &self.state.manifest } else { &self.state.pre_batch };
            Some((stored.as_ref()?, current))
        });
        let (stored, candidate) =
            before.into_iter().chain(accepted).find(|(_, candidate)| should_bake(candidate, next))?;
        Some((stored.clone(), Arc::clone(candidate)))
    }

    /// Whether every component of `manifest` has been healthy with its configuration in that manifest, apart from
    /// the known failures of `next`.
    fn was_healthy(&self, manifest: &Manifest, next: &Manifest) -> bool {
        manifest.components.iter().all(|component| {
            let state = self.state.components.get(&component.name);
            next.is_known_failure(&component.name)
                || state.is_some_and(|state| state.healthy_with == Some(component.process_digest()))
        })
    }
}
