//! Parsing and evaluation of `wait-for` conditions.

use std::sync::Arc;

use castrum_model::names::Timestamp;

use super::fixtures::{NOW, blank, component, failing, make_healthy, node, small};
use crate::view::condition::{WaitCondition, WaitConditionError};

fn condition(text: &str) -> WaitCondition {
    text.parse().unwrap()
}

#[test]
fn parsed_conditions_print_as_they_were_written() {
    for text in [
        "healthy",
        "platform",
        "release/db",
        "quorum",
        "node/agents-1",
        "node/agents-1/healthy",
        "component/etcd",
        "role/public-agent",
    ] {
        assert_eq!(condition(text).to_string(), text);
    }
}

#[test]
fn malformed_conditions_are_rejected() {
    for text in
        ["", "health", "node", "node/", "node/A", "node/a-1/dead", "component/a/b", "role/king", "healthy/"]
    {
        assert!(text.parse::<WaitCondition>().is_err(), "{text}");
    }
}

#[test]
fn condition_on_an_undeclared_object_is_rejected() {
    let case = small();
    for valid in ["healthy", "quorum", "node/agents-1", "component/edge", "role/agent"] {
        assert_eq!(condition(valid).check(&case.desired, &[]), Ok(()));
    }
    for bad in ["node/agents-3", "node/agents-3/healthy", "component/etcd", "release/db"] {
        assert!(
            matches!(condition(bad).check(&case.desired, &[]), Err(WaitConditionError::Absent { .. })),
            "{bad}"
        );
    }
    let only_masters = blank(&[("masters", "master", 1)]);
    let error = condition("role/agent").check(&only_masters.desired, &[]).unwrap_err();
    assert_eq!(error.to_string(), "this cluster has no node of role `agent`; it has master");
}

#[test]
fn unmet_conditions_report_the_pending_nodes() {
    let case = small();
    let evaluate = |text: &str| condition(text).evaluate(&case.desired, &case.cluster().health(NOW));
    for open in [
        "quorum",
        "node/masters-1",
        "node/public-1",
        "node/agents-1/healthy",
        "component/store",
        "role/master",
    ] {
        assert_eq!(evaluate(open), Ok(()), "{open}");
    }
    for closed in [
        "healthy",
        "node/agents-2",
        "node/public-1/healthy",
        "component/edge",
        "component/tasks",
        "role/agent",
    ] {
        assert!(evaluate(closed).is_err(), "{closed}");
    }
    let healthy = evaluate("healthy").unwrap_err();
    assert_eq!(healthy.awaited, "every node to be healthy; 4 of 6 ready, pending: agents-2, public-1");
    assert_eq!(healthy.last_seen, "agents-2: its machine is paused");
    let edge = evaluate("component/edge").unwrap_err();
    assert_eq!(edge.last_seen, "public-1: edge failing: connection refused (check answers is critical)");
}

#[test]
fn quorum_condition_needs_the_store_healthy_on_a_majority_of_masters() {
    let mut case = small();
    for (count, open) in [(1, true), (2, false)] {
        let known = case.observed.nodes.get_mut(&node(&format!("masters-{count}"))).unwrap();
        let status = Arc::make_mut(&mut known.heartbeat.as_mut().unwrap().status);
        status.components.insert(component("store"), failing("no leader"));
        let awaited = WaitCondition::Quorum.evaluate(&case.desired, &case.cluster().health(NOW));
        assert_eq!(awaited.is_ok(), open, "{awaited:?}");
    }
}

#[test]
fn stale_heartbeats_do_not_satisfy_conditions() {
    let mut case = small();
    make_healthy(&mut case);
    let late = Timestamp(NOW.0 + 3_600_000);
    assert!(WaitCondition::Healthy.evaluate(&case.desired, &case.cluster().health(late)).is_err());
    assert!(WaitCondition::Quorum.evaluate(&case.desired, &case.cluster().health(late)).is_err());
}
