//! Makes the node a member of a component's cluster, and rejoins when that cluster is bootstrapped again.
//! Each bootstrap starts a new *epoch*. Also carries out the manifest's requests to add or remove other members.
//!
//! ```text
//! no member ──Join──▶ member ──new epoch──▶ Stop the dependents ──▶ Leave ──▶ Join ──▶ Start the dependents
//! ```
//! Dependents are stopped because they use resources of the old cluster, such as its networks.

use castrum_model::manifest::ComponentManifest;
use castrum_model::names::ComponentName;
use castrum_model::status::Phase;

use super::Decider;
use crate::facts::{Action, ComponentFacts, UnitState};

/// Whether the node needs to join the component's cluster.
pub(super) fn needs_join(component: &ComponentManifest, state: &ComponentFacts) -> bool {
    component.membership.is_some() && (!state.member || has_stale_membership(component, state))
}

/// Whether the node is, or may be, a member of an earlier bootstrap (epoch) of the component's cluster. The
/// component itself cannot tell, so this relies on the epoch that the agent saved.
fn has_stale_membership(component: &ComponentManifest, state: &ComponentFacts) -> bool {
    let mut epochs = state.member.then_some(state.epoch).into_iter().chain(state.joining);
    component.membership.as_ref().is_some_and(|desired| epochs.any(|epoch| epoch != desired.epoch))
}

impl Decider<'_> {
    /// Once `switched`, schedules a join. In an outdated cluster, first stops the dependents and leaves it.
    pub(super) fn join(&mut self, component: &ComponentManifest, state: &ComponentFacts, switched: bool) {
        let name = component.name.clone();
        let is_stale = has_stale_membership(component, state);
        if is_stale && switched && self.stop_dependents(&component.name) {
            let note = "stopping dependent components".to_owned();
            return self.set_phase(&name, Phase::Joining, Some(note));
        }
        let action =
            if is_stale { Action::Leave { component: name } } else { Action::Join { component: name } };
        let note = self.error_of(&action);
        if switched {
            self.schedule(action);
        }
        self.set_phase(&component.name, Phase::Joining, note);
    }

    /// Schedules a stop of each running dependent. Returns whether any has not stopped yet.
    pub(super) fn stop_dependents(&mut self, dependency: &ComponentName) -> bool {
        let (manifest, facts) = (self.manifest, self.facts);
        let mut any_running = false;
        for dependent in manifest.dependents(dependency) {
            let has_unit = manifest.components.iter().any(|c| c.name == *dependent && c.unit.is_some());
            let Some(state) = facts.components.get(dependent).filter(|_| has_unit) else { continue };
            match state.unit.state {
                UnitState::Inactive | UnitState::Failed => {}
                UnitState::Active | UnitState::Activating => {
                    any_running = true;
                    self.schedule(Action::Stop { component: dependent.clone() });
                }
                UnitState::Deactivating | UnitState::Unknown => any_running = true,
            }
        }
        any_running
    }

    /// Schedules the manifest's requests to add, promote or remove other members, until each succeeds once.
    pub(super) fn run_member_operations(&mut self) {
        let manifest = self.manifest;
        for (name, operation) in &manifest.member_operations {
            let Some(state) = self.facts.components.get(name) else { continue };
            // An unhealthy member may be cut off from the quorum, so it must not change the membership.
            if state.last_member_operation == Some(operation.serial) || !self.decision.is_healthy(name) {
                continue;
            }
            let action = Action::ChangeMembers { component: name.clone(), serial: operation.serial };
            if let (Some(error), Some(progress)) =
                (self.error_of(&action), self.decision.phases.get_mut(name))
            {
                progress.note = Some(error);
            }
            self.schedule(action);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::tests::model::apply;
    use crate::{Action, Attempt, ComponentFacts, NodeFacts, decide};
    use castrum_model::manifest::Manifest;
    use castrum_model::names::{ComponentName, Timestamp};

    const NOW: Timestamp = Timestamp(1_000_000);

    fn manifest(serial: u64) -> Manifest {
        let component = json!({
            "name": "net", "wave": 1, "requires": [], "bundle": null, "account": null, "directories": [], "config": {},
            "unit": null, "outputs": {}, "digest": "0".repeat(64), "membership": null,
            "checks": [{ "name": "there", "assert": { "exec": ["true"] }, "every": 9, "timeout": 9 }],
        });
        let operation =
            json!({ "serial": serial, "kind": "remove", "node": "b-1", "address": "10.0.0.2", "script": "" });
        let manifest = json!({
            "format_version": 1, "cluster": "0123456789ab", "cluster_name": "demo", "node": "a-1", "role": "master",
            "generation": 1, "content": "0".repeat(64), "agent": { "digest": "0".repeat(64), "size": 1 }, "masters": [],
            "member_operations": { "net": operation }, "components": [component],
        });
        serde_json::from_value(manifest).expect("a manifest")
    }

    fn due_operations(manifest: &Manifest, facts: &NodeFacts) -> Vec<u64> {
        let serial = |action| match action {
            Action::ChangeMembers { serial, .. } => Some(serial),
            _ => None,
        };
        decide(manifest, facts, NOW).actions.into_iter().filter_map(serial).collect()
    }

    #[test]
    fn healthy_member_retries_a_member_operation_and_completes_it_once() {
        let (first, net): (_, ComponentName) = (manifest(4), "net".parse().expect("a name"));
        let mut facts = NodeFacts::default();
        for _ in 0..4 {
            let due = decide(&first, &facts, NOW).actions;
            for action in &due {
                apply(&first, &mut facts, action);
            }
        }
        assert_eq!(due_operations(&first, &facts), Vec::<u64>::new(), "the health check has not run yet");
        let ok = json!({ "verdict": "ok", "since": 1, "at": 1, "output": "" });
        let state: &mut ComponentFacts = facts.components.get_mut(&net).expect("installed");
        state.checks.insert("there".to_owned(), serde_json::from_value(ok).expect("a result"));
        assert_eq!(due_operations(&first, &facts), [4]);
        // After a recent failure, the node reports the error and retries later.
        let action = Action::ChangeMembers { component: net.clone(), serial: 4 };
        let error = Some("no leader".to_owned());
        facts.attempts.push(Attempt { action: action.clone(), count: 1, last: NOW, error });
        let decision = decide(&first, &facts, NOW);
        assert_eq!((decision.actions.len(), decision.phases[&net].note.as_deref()), (0, Some("no leader")));
        assert!(decision.wake_at.is_some_and(|at| at > NOW));
        facts.attempts.clear();
        apply(&first, &mut facts, &action);
        assert_eq!(due_operations(&first, &facts), Vec::<u64>::new(), "the operation runs only once");
        assert_eq!(due_operations(&manifest(6), &facts), [6], "a new serial is a new operation");
    }
}
