//! Carries out the manifest's requests to add, promote or remove other members.

use super::Decider;
use crate::facts::Action;

impl Decider<'_> {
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
                (self.facts.error_of(&action), self.decision.phases.get_mut(name))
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
            "unit": null, "digest": "0".repeat(64),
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
        let first = manifest(4);
        let net: ComponentName = "net".parse().expect("a name");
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
