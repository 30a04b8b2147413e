//! A node requests exactly the availability that its manifest names: single cases, and random sequences of requests and answers.

use std::collections::BTreeSet;

use castrum_model::availability::{Asked, Availability, AvailabilityStatus};
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Role, Timestamp};
use proptest::prelude::*;
use serde_json::json;

use crate::effects::model::apply;
use crate::{Action, Attempt, HeldFacts, NodeFacts, decide};

const NOW: Timestamp = Timestamp(1_000_000);
const WANTS: [Availability; 3] = [Availability::Active, Availability::Cordoned, Availability::Drained];

fn pool() -> ComponentName {
    "pool".parse().expect("a name")
}

/// A node that carries `pool`, which has workload and no process, and wants this availability of it.
fn manifest(role: Role, want: Availability) -> Manifest {
    let call = json!({ "url": "http://localhost/" });
    let component = json!({
        "name": "pool", "wave": 1, "requires": [], "bundle": null, "account": null, "folders": [], "config": {},
        "unit": null, "facts": {}, "checks": [], "digest": "0".repeat(64),
        "membership": { "member": { "exec": ["true"] }, "calls": [], "facts_from": null },
        "availability": {
            "members": { "call": call, "id": "/id", "version": "/version", "spec": "/spec" },
            "set": { "call": call, "key": "work", "active": "on", "cordoned": "held", "drained": "off" },
            "workload": call,
            "leave": {
                "alive": { "pointer": "/state", "equals": "ready" }, "tasks": call, "state": "/is", "ended": ["ended"],
                "forget": call, "own": call, "ownId": "/id",
            },
        },
    });
    let manifest = json!({
        "format_version": 1, "cluster": "0123456789ab", "cluster_name": "demo", "node": "agents-1", "role": role,
        "generation": 1, "content": "0".repeat(64), "agent": { "digest": "0".repeat(64), "size": 1 }, "masters": [], "availability": want, "components": [component],
    });
    serde_json::from_value(manifest).expect("a manifest")
}

/// A node on which everything is laid down, and `pool` is as `held` says.
fn facts(manifest: &Manifest, held: HeldFacts) -> NodeFacts {
    let mut facts = NodeFacts::default();
    facts.components.insert(pool(), held);
    for _ in 0..4 {
        for action in decide(manifest, &facts, NOW).actions {
            if !matches!(action, Action::Ask { .. } | Action::Join { .. }) {
                apply(manifest, &mut facts, &action);
            }
        }
    }
    facts
}

fn member(asked: Asked, workload: Option<u32>) -> HeldFacts {
    HeldFacts { member: true, asked, workload, ..HeldFacts::default() }
}

/// What a node asks for, and what it says of its availability.
fn told(role: Role, want: Availability, held: HeldFacts) -> (Vec<Availability>, Option<AvailabilityStatus>) {
    let manifest = manifest(role, want);
    let decision = decide(&manifest, &facts(&manifest, held), NOW);
    let asks = decision.actions.into_iter().filter_map(|action| match action {
        Action::Ask { want, .. } => Some(want),
        _ => None,
    });
    (asks.collect(), decision.availability)
}

#[test]
fn a_node_asks_until_it_is_as_wanted_and_then_leaves_it() {
    use Availability::{Active, Cordoned, Drained};
    let status = |want, reached, workload| Some(AvailabilityStatus { want, reached, workload, note: None });
    let cases = [
        (Active, Asked::Nothing, None, vec![], None),
        (Cordoned, Asked::Nothing, None, vec![Cordoned], status(Cordoned, false, None)),
        (Cordoned, Asked::Unsure, None, vec![Cordoned], status(Cordoned, false, None)),
        (Cordoned, Asked::Granted(Cordoned), Some(3), vec![], status(Cordoned, true, None)),
        (Drained, Asked::Granted(Cordoned), None, vec![Drained], status(Drained, false, None)),
        (Drained, Asked::Granted(Drained), None, vec![], status(Drained, false, None)),
        (Drained, Asked::Granted(Drained), Some(2), vec![Drained], status(Drained, false, Some(2))),
        (Drained, Asked::Granted(Drained), Some(0), vec![], status(Drained, true, Some(0))),
        (Active, Asked::Granted(Drained), None, vec![Active], status(Active, false, None)),
        (Active, Asked::Unsure, None, vec![Active], status(Active, false, None)),
        (Active, Asked::Granted(Active), None, vec![], None),
    ];
    for (want, asked, workload, asks, said) in cases {
        assert_eq!(
            told(Role::Agent, want, member(asked, workload)),
            (asks, said),
            "{want} {asked:?} {workload:?}"
        );
    }
}

#[test]
fn masters_ask_for_nothing_and_whoever_is_no_member_says_so() {
    assert_eq!(told(Role::Master, Availability::Drained, member(Asked::Nothing, None)), (Vec::new(), None));
    let (asks, said) = told(Role::Agent, Availability::Drained, HeldFacts::default());
    let said = said.expect("it is not drained");
    assert!(asks.is_empty() && !said.reached && said.note.is_some(), "{said:?}");
}

#[test]
fn why_no_master_does_it_is_said_and_it_is_not_asked_all_the_time() {
    let manifest = manifest(Role::Agent, Availability::Drained);
    let mut facts = facts(&manifest, member(Asked::Unsure, None));
    let action = Action::Ask { component: pool(), want: Availability::Drained };
    let error = Some("no master answers".to_owned());
    facts.attempts.push(Attempt { action, count: 1, last: NOW, error: error.clone() });
    let decision = decide(&manifest, &facts, NOW);
    assert_eq!((decision.actions.len(), decision.wake_at), (0, Some(NOW.plus(2_000))));
    assert_eq!(decision.availability.expect("not drained").note, error);
}

proptest! {
    /// Whatever was wanted, granted and lost on the way: what is wanted last comes to be, by asking for nothing else.
    #[test]
    fn what_is_wanted_last_comes_to_be(wishes in proptest::collection::vec((0..3_usize, 0..4_u8, 0..4_u32), 1..12)) {
        let mut held = member(Asked::Nothing, None);
        for (wish, luck, workload) in wishes {
            let want = WANTS[wish];
            let (asks, said) = told(Role::Agent, want, held.clone());
            prop_assert!(asks.iter().all(|ask| *ask == want) && BTreeSet::from_iter(&asks).len() == asks.len());
            prop_assert!(said.is_some() || (want.is_active() && held.asked.is(want)));
            // The answer comes, is lost with or without its effect, or nothing was asked yet.
            held.asked = match (asks.is_empty(), luck) {
                (false, 0 | 1) => Asked::Granted(want),
                (false, 2) => Asked::Unsure,
                _ => held.asked,
            };
            let counted = want == Availability::Drained && held.asked.is(want);
            held.workload = counted.then_some(workload);
        }
        for want in WANTS {
            let mut held = held.clone();
            for _ in 0..2 {
                if told(Role::Agent, want, held.clone()).0 == [want] {
                    held.asked = Asked::Granted(want);
                }
                held.workload = (want == Availability::Drained).then_some(0);
            }
            let (asks, said) = told(Role::Agent, want, held);
            prop_assert!(asks.is_empty() && said.is_none_or(|said| said.reached));
        }
    }
}
