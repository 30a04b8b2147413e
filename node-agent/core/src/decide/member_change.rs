//! Adds, promotes or removes a member of a component. The node does so once, while the component is healthy, and retries on failure.

use castrum_model::status::Phase;

use super::Round;
use crate::Action;

impl Round<'_> {
    pub(super) fn seat(&mut self) {
        let manifest = self.manifest;
        for (name, order) in &manifest.orders {
            let Some(held) = self.facts.components.get(name) else { continue };
            let healthy =
                self.decision.phases.get(name).is_some_and(|progress| progress.phase == Phase::Healthy);
            // Who is not healthy may be the one that the others do without.
            if held.seated == Some(order.serial) || !healthy {
                continue;
            }
            let action = Action::Seat { component: name.clone(), serial: order.serial };
            let note = self.error_of(&action);
            if let (Some(progress), Some(note)) = (self.decision.phases.get_mut(name), note) {
                progress.note = Some(note);
            }
            self.want(action);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::effects::model::apply;
    use crate::{Action, Attempt, HeldFacts, NodeFacts, decide};
    use castrum_model::manifest::Manifest;
    use castrum_model::names::{ComponentName, Timestamp};

    const NOW: Timestamp = Timestamp(1_000_000);

    fn manifest(serial: u64) -> Manifest {
        let component = json!({
            "name": "net", "wave": 1, "requires": [], "bundle": null, "account": null, "folders": [], "config": {},
            "unit": null, "facts": {}, "digest": "0".repeat(64), "membership": null,
            "checks": [{ "name": "there", "assert": { "exec": ["true"] }, "every": 9, "timeout": 9 }],
        });
        let order =
            json!({ "serial": serial, "what": "expel", "node": "b-1", "address": "10.0.0.2", "script": "" });
        let manifest = json!({
            "format_version": 1, "cluster": "0123456789ab", "cluster_name": "demo", "node": "a-1", "role": "master",
            "generation": 1, "content": "0".repeat(64), "agent": { "digest": "0".repeat(64), "size": 1 }, "masters": [],
            "orders": { "net": order }, "components": [component],
        });
        serde_json::from_value(manifest).expect("a manifest")
    }

    fn seats(manifest: &Manifest, facts: &NodeFacts) -> Vec<u64> {
        let serial = |action| match action {
            Action::Seat { serial, .. } => Some(serial),
            _ => None,
        };
        decide(manifest, facts, NOW).actions.into_iter().filter_map(serial).collect()
    }

    #[test]
    fn a_change_is_made_once_by_who_is_healthy_and_tried_until_it_succeeds() {
        let (first, net): (_, ComponentName) = (manifest(4), "net".parse().expect("a name"));
        let mut facts = NodeFacts::default();
        for _ in 0..4 {
            let due = decide(&first, &facts, NOW).actions;
            for action in &due {
                apply(&first, &mut facts, action);
            }
        }
        assert_eq!(seats(&first, &facts), Vec::<u64>::new(), "its check was not run");
        let ok = json!({ "verdict": "ok", "since": 1, "at": 1, "seen": "" });
        let held: &mut HeldFacts = facts.components.get_mut(&net).expect("held");
        held.checks.insert("there".to_owned(), serde_json::from_value(ok).expect("a result"));
        assert_eq!(seats(&first, &facts), [4]);
        // It failed a moment ago: it is tried again later, and says why.
        let action = Action::Seat { component: net.clone(), serial: 4 };
        let error = Some("no leader".to_owned());
        facts.attempts.push(Attempt { action: action.clone(), count: 1, last: NOW, error });
        let decision = decide(&first, &facts, NOW);
        assert_eq!((decision.actions.len(), decision.phases[&net].note.as_deref()), (0, Some("no leader")));
        assert!(decision.wake_at.is_some_and(|at| at > NOW));
        facts.attempts.clear();
        apply(&first, &mut facts, &action);
        assert_eq!(seats(&first, &facts), Vec::<u64>::new(), "once");
        assert_eq!(seats(&manifest(6), &facts), [6], "the next is another");
    }
}
