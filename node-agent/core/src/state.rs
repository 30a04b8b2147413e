//! The state that survives a restart of the agent or of the machine.
//!
//! It holds the accepted manifest and the configuration that each process was started with, so a restarted agent restarts no
//! process. Unknown fields are ignored, so that an older agent can read the state after a failed agent update.

use std::collections::BTreeMap;

use castrum_model::availability::AvailabilityRequest;
use castrum_model::names::{ComponentName, Digest};
use castrum_model::preflight::PreflightReport;
use castrum_model::status::RolledBack;
use serde::{Deserialize, Serialize};

use crate::facts::{CompletedRestore, UnitSnapshot, UnitState};
use crate::hooks::PendingHooks;

/// The version of the serialized [`NodeState`].
pub const STATE_FORMAT: u32 = 1;

/// The persistent state of a node. `E` is the [`Envelope`](crate::Envelope) in which manifests are stored.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeState<E> {
    /// The [`STATE_FORMAT`] that this state was written in.
    pub format_version: u32,
    /// The accepted manifest.
    pub manifest: Option<E>,
    /// The last good manifest. It is kept while the accepted one bakes, and after that one was rolled back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_good: Option<E>,
    /// The rollback of the accepted manifest, if there was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rolled_back: Option<RolledBack>,
    /// The last good manifest before a change that came in a batch. It is kept for a batch rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pre_batch: Option<E>,
    /// The digest of the unit files that systemd last loaded.
    pub units_loaded: Option<Digest>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preflight: Option<PreflightReport>,
    #[serde(default, skip_serializing_if = "PendingHooks::is_empty")]
    pub hooks: PendingHooks,
    /// Whether the node must install its distribution's updates before it activates the manifest.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub os_update_pending: bool,
    pub components: BTreeMap<ComponentName, ComponentState>,
}

impl<E> Default for NodeState<E> {
    fn default() -> Self {
        Self {
            format_version: STATE_FORMAT,
            manifest: None,
            last_good: None,
            rolled_back: None,
            pre_batch: None,
            units_loaded: None,
            preflight: None,
            hooks: PendingHooks::default(),
            os_update_pending: false,
            components: BTreeMap::new(),
        }
    }
}

/// The persistent state of one installed component.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComponentState {
    /// The position in the boot order.
    pub wave: u32,
    /// The digest of the component as it was last activated.
    pub applied: Option<Digest>,
    /// The process digest that the unit was started with.
    pub started: Option<Digest>,
    /// A start whose outcome is not known yet.
    pub intent: Option<StartIntent>,
    /// Whether the live config was written after the process last read it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_reload: bool,
    /// The last request to cordon, drain or uncordon the node.
    #[serde(default)]
    pub availability_request: AvailabilityRequest,
    /// The process digest with which the component was last healthy.
    pub healthy_with: Option<Digest>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored: Option<CompletedRestore>,
    /// The serial number of the last member change that this node made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_member_operation: Option<u64>,
}

/// A start, recorded before it is requested from systemd. If the agent dies, the next agent process uses the
/// unit's invocation ID to determine whether the start happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartIntent {
    /// The process digest to start with.
    pub process: Digest,
    /// The unit's systemd invocation ID before the start was requested; `None` if it had none.
    pub before: Option<String>,
}

impl ComponentState {
    /// Clears `intent`, and records the start if the unit has a new invocation ID.
    pub(crate) fn resolve_intent(&mut self, unit: &UnitSnapshot) {
        // Leave the intent unresolved while the old process is exiting: the start may still follow.
        if unit.state == UnitState::Deactivating {
            return;
        }
        let Some(intent) = self.intent.take() else { return };
        if unit.invocation.is_some() && unit.invocation != intent.before {
            self.record_start(intent.process);
        }
    }

    pub(crate) fn record_start(&mut self, process: Digest) {
        self.started = Some(process);
        self.intent = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invocation_id_shows_whether_an_intended_start_happened() {
        let process = Digest::of(b"new");
        let unit = |state, invocation: Option<&str>| UnitSnapshot {
            state,
            invocation: invocation.map(str::to_owned),
            ..UnitSnapshot::default()
        };
        let started = |before: Option<&str>, now: &UnitSnapshot| {
            let intent = StartIntent { process: process.clone(), before: before.map(str::to_owned) };
            let mut entry = ComponentState { intent: Some(intent), ..ComponentState::default() };
            entry.resolve_intent(now);
            (entry.started.is_some(), entry.intent.is_some())
        };
        assert_eq!(
            started(None, &unit(UnitState::Inactive, None)),
            (false, false),
            "the start was never requested"
        );
        assert_eq!(started(None, &unit(UnitState::Active, Some("a"))), (true, false));
        assert_eq!(
            started(Some("a"), &unit(UnitState::Active, Some("a"))),
            (false, false),
            "not restarted yet"
        );
        assert_eq!(started(Some("a"), &unit(UnitState::Activating, Some("b"))), (true, false));
        assert_eq!(
            started(Some("a"), &unit(UnitState::Deactivating, Some("a"))),
            (false, true),
            "the start may still follow"
        );
    }
}
