//! A node requests exactly the availability that its manifest names: single cases, and random sequences of requests and answers.

use std::collections::BTreeSet;

use castrum_model::availability::{Availability, AvailabilityRequest, AvailabilityStatus};
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Role, Timestamp};
use proptest::prelude::*;
use serde_json::json;

use crate::tests::model::apply;
use crate::{Action, Attempt, ComponentFacts, NodeFacts, decide};

const NOW: Timestamp = Timestamp(1_000_000);
const AVAILABILITIES: [Availability; 3] =
    [Availability::Active, Availability::Cordoned, Availability::Drained];

fn pool() -> ComponentName {
    "pool".parse().expect("a name")
}

/// A manifest with the given availability and one component, `pool`, which has workload and no process.
fn manifest(role: Role, desired: Availability) -> Manifest {
    let component = json!({
        "name": "pool", "wave": 1, "requires": [], "bundle": null, "account": null, "directories": [], "config": {},
        "unit": null, "checks": [], "digest": "0".repeat(64),
        "availability": { "set": "", "remove": "" },
    });
    let manifest = json!({
        "format_version": 1, "cluster": "0123456789ab", "cluster_name": "demo", "node": "agents-1", "role": role,
        "generation": 1, "content": "0".repeat(64), "agent": { "digest": "0".repeat(64), "size": 1 }, "masters": [], "availability": desired, "components": [component],
    });
    serde_json::from_value(manifest).expect("a manifest")
}

/// A fully installed node on which `pool` has the given state.
fn facts(manifest: &Manifest, state: ComponentFacts) -> NodeFacts {
    let mut facts = NodeFacts::default();
    facts.components.insert(pool(), state);
    for _ in 0..4 {
        for action in decide(manifest, &facts, NOW).actions {
            if !matches!(action, Action::SetAvailability { .. }) {
                apply(manifest, &mut facts, &action);
            }
        }
    }
    facts
}

fn member(request: AvailabilityRequest, workload: Option<u32>) -> ComponentFacts {
    ComponentFacts { availability_request: request, workload, ..ComponentFacts::default() }
}

/// The availabilities that a node requests, and the availability status that it reports.
fn requests_and_status(
    role: Role,
    desired: Availability,
    state: ComponentFacts,
) -> (Vec<Availability>, Option<AvailabilityStatus>) {
    let manifest = manifest(role, desired);
    let decision = decide(&manifest, &facts(&manifest, state), NOW);
    let requests = decision.actions.into_iter().filter_map(|action| match action {
        Action::SetAvailability { desired, .. } => Some(desired),
        _ => None,
    });
    (requests.collect(), decision.availability)
}

#[test]
fn node_requests_its_desired_availability_until_it_is_reached() {
    use Availability::{Active, Cordoned, Drained};
    let status =
        |desired, reached, workload| Some(AvailabilityStatus { desired, reached, workload, note: None });
    let cases = [
        (Active, AvailabilityRequest::NotRequested, None, vec![], None),
        (Cordoned, AvailabilityRequest::NotRequested, None, vec![Cordoned], status(Cordoned, false, None)),
        (Cordoned, AvailabilityRequest::Unconfirmed, None, vec![Cordoned], status(Cordoned, false, None)),
        (Cordoned, AvailabilityRequest::Granted(Cordoned), Some(3), vec![], status(Cordoned, true, None)),
        (Drained, AvailabilityRequest::Granted(Cordoned), None, vec![Drained], status(Drained, false, None)),
        (Drained, AvailabilityRequest::Granted(Drained), None, vec![Drained], status(Drained, false, None)),
        (
            Drained,
            AvailabilityRequest::Granted(Drained),
            Some(2),
            vec![Drained],
            status(Drained, false, Some(2)),
        ),
        (Drained, AvailabilityRequest::Granted(Drained), Some(0), vec![], status(Drained, true, Some(0))),
        (Active, AvailabilityRequest::Granted(Drained), None, vec![Active], status(Active, false, None)),
        (Active, AvailabilityRequest::Unconfirmed, None, vec![Active], status(Active, false, None)),
        (Active, AvailabilityRequest::Granted(Active), None, vec![], None),
    ];
    for (desired, request, workload, requests, reported) in cases {
        assert_eq!(
            requests_and_status(Role::Agent, desired, member(request, workload)),
            (requests, reported),
            "{desired} {request:?} {workload:?}"
        );
    }
}

#[test]
fn master_requests_its_drain_and_reports_the_blocker() {
    let blocker = Some("a budget blocks web".to_owned());
    let granted = member(AvailabilityRequest::Granted(Availability::Drained), Some(1));
    let state = ComponentFacts { drain_blocker: blocker.clone(), ..granted };
    let (requests, reported) = requests_and_status(Role::Master, Availability::Drained, state);
    assert_eq!((requests, reported.expect("it is draining").note), (vec![Availability::Drained], blocker));
}

#[test]
fn drained_node_stays_drained_while_it_counts_again() {
    let granted = member(AvailabilityRequest::Granted(Availability::Drained), Some(0));
    let state = ComponentFacts { recount_workload: true, ..granted };
    let (requests, reported) = requests_and_status(Role::Agent, Availability::Drained, state);
    assert_eq!((requests, reported.expect("it is drained").reached), (vec![Availability::Drained], true));
}

#[test]
fn failed_drain_request_is_reported_and_retried_with_backoff() {
    let manifest = manifest(Role::Agent, Availability::Drained);
    let mut facts = facts(&manifest, member(AvailabilityRequest::Unconfirmed, None));
    let action = Action::SetAvailability { component: pool(), desired: Availability::Drained };
    let error = Some("no master answers".to_owned());
    facts.attempts.push(Attempt { action, count: 1, last: NOW, error: error.clone() });
    let decision = decide(&manifest, &facts, NOW);
    assert_eq!((decision.actions.len(), decision.wake_at), (0, Some(NOW.plus(1_000))));
    assert_eq!(decision.availability.expect("not drained").note, error);
}

proptest! {
    /// After any sequence of granted and lost requests, the node reaches the last desired availability and
    /// requests no other.
    #[test]
    fn node_converges_to_the_last_desired_availability(requests in proptest::collection::vec((0..3_usize, 0..4_u8, 0..4_u32), 1..12)) {
        let mut state = member(AvailabilityRequest::NotRequested, None);
        for (availability_index, outcome, workload) in requests {
            let desired = AVAILABILITIES[availability_index];
            let (requests, reported) = requests_and_status(Role::Agent, desired, state.clone());
            prop_assert!(requests.iter().all(|ask| *ask == desired) && BTreeSet::from_iter(&requests).len() == requests.len());
            prop_assert!(reported.is_some() || (desired.is_active() && state.availability_request.confirms(desired)));
            // The request is granted, or its response is lost, or it has not been sent yet.
            state.availability_request = match (requests.is_empty(), outcome) {
                (false, 0 | 1) => AvailabilityRequest::Granted(desired),
                (false, 2) => AvailabilityRequest::Unconfirmed,
                _ => state.availability_request,
            };
            let counted = desired == Availability::Drained && state.availability_request.confirms(desired);
            state.workload = counted.then_some(workload);
        }
        for desired in AVAILABILITIES {
            let mut state = state.clone();
            for _ in 0..2 {
                if requests_and_status(Role::Agent, desired, state.clone()).0 == [desired] {
                    state.availability_request = AvailabilityRequest::Granted(desired);
                }
                state.workload = (desired == Availability::Drained).then_some(0);
            }
            let (requests, reported) = requests_and_status(Role::Agent, desired, state);
            prop_assert!(requests.is_empty() && reported.is_none_or(|reported| reported.reached));
        }
    }
}
