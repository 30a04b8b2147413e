//! The hooks that a node owes for a change.
//!
//! ```text
//! accept ──▶ files are ready ──▶ `before` ──▶ drain, restart ──▶ all components are healthy ──▶ `after`
//! ```
//!
//! A failed hook rolls back a baking change. Without a bake, the node repeats the hook until it succeeds.

use std::collections::BTreeSet;

use castrum_model::hooks::{HookRun, HookStage};
use castrum_model::manifest::Manifest;
use castrum_model::names::ComponentName;
use serde::{Deserialize, Serialize};

use crate::changes::changed_components;

const UPDATE: &str = "update";
const ROLLBACK: &str = "rollback";

/// The hooks that have not succeeded yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingHooks {
    pub before: Option<HookRun>,
    pub after: Option<HookRun>,
}

impl PendingHooks {
    pub fn is_empty(&self) -> bool {
        self.next().is_none()
    }

    pub(crate) fn next(&self) -> Option<&HookRun> {
        self.before.as_ref().or(self.after.as_ref())
    }

    /// The hooks that are pending once `next` replaces `current`. An unfinished change continues with the hooks of
    /// `next`, so that the operator can correct or remove a failing hook.
    pub(crate) fn for_manifest(&self, current: Option<&Manifest>, next: &Manifest) -> Self {
        // A hook that needs a working cluster must not block a repair or a restore.
        if next.is_repair() || next.components.iter().any(|component| component.restore.is_some()) {
            return Self::default();
        }

        let Some((hooks, current)) = next.hooks.as_ref().zip(current) else { return Self::default() };
        let changed = affected_components(current, next);
        let unfinished = self.next().into_iter().flat_map(|run| run.components.split(' '));
        let names: BTreeSet<&str> = changed.iter().map(|name| name.as_str()).chain(unfinished).collect();
        if names.is_empty() {
            return Self::default();
        }
        let components = Vec::from_iter(names).join(" ");
        let runs_before = !changed.is_empty() || self.before.is_some();
        Self {
            before: if runs_before { hooks.run(HookStage::Before, UPDATE, &components) } else { None },
            after: hooks.run(HookStage::After, UPDATE, &components),
        }
    }

    /// The hooks that are pending after a rollback. `after` still runs if `before` has succeeded.
    pub(crate) fn for_rollback(&self) -> Self {
        let after = if self.before.is_none() { self.after.clone() } else { None };
        Self { before: None, after: after.map(|run| HookRun { change: ROLLBACK.to_owned(), ..run }) }
    }

    /// Records the end of `run`. The hook after a rollback is not repeated, so that it cannot keep the node unhealthy.
    pub(crate) fn finish(&mut self, run: &HookRun, succeeded: bool) {
        for pending in [&mut self.before, &mut self.after] {
            pending.take_if(|pending| *pending == *run && (succeeded || run.change == ROLLBACK));
        }
    }
}

/// The components that `next` restarts, removes or adds. Components that are only added do not count, because
/// an installation adds them one after another.
fn affected_components<'a>(current: &'a Manifest, next: &'a Manifest) -> BTreeSet<&'a ComponentName> {
    let changed = current.components.iter().filter(|old| {
        next.component(&old.name).is_none_or(|new| new.process_digest() != old.process_digest())
    });
    let changes_existing = !changed_components(current, next).is_empty();
    let added =
        next.components.iter().filter(|new| changes_existing && current.component(&new.name).is_none());
    changed.chain(added).map(|component| &component.name).collect()
}
