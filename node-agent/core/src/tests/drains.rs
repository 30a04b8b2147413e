//! Drains: which restarts wait until nothing runs on the node any more.

use castrum_model::availability::{Asked, Availability};
use castrum_model::keys::Credentials;
use castrum_model::manifest::ProbationTerms;
use serde_json::json;

use super::*;

/// An agent with `engine`, which reads the node's credentials, and `pool`, whose workload runs in that.
fn agent(generation: u64, certificate: &str) -> Manifest {
    let keys = Credentials {
        certificate: Some(certificate.to_owned()),
        authorities: vec!["CA".to_owned()],
        former: Vec::new(),
        verify_keys: vec!["key".to_owned()],
        logins: Vec::new(),
        digest: Digest::of(b""),
    };
    let keys = keys.sealed();
    let engine =
        ComponentManifest { credentials: Some(keys.read_by_components()), ..component("engine", 1, &[], 1) };
    let call = json!({ "url": "http://localhost/" });
    let availability = json!({
        "members": { "call": call, "id": "/id", "version": "/version", "spec": "/spec" },
        "set": { "call": call, "key": "work", "active": "on", "cordoned": "held", "drained": "off" },
        "workload": call,
        "leave": {
            "alive": { "pointer": "/state", "equals": "ready" }, "tasks": call, "state": "/is", "ended": ["ended"],
            "forget": call, "own": call, "ownId": "/id",
        },
    });
    let membership = membership(0);
    let pool = ComponentManifest {
        unit: None,
        membership: Some(membership),
        availability: Some(serde_json::from_value(availability).expect("calls")),
        ..component("pool", 2, &["engine"], 1)
    };
    let probation = Some(ProbationTerms { settle: 100, steady: 10, drain: 60, ..ProbationTerms::default() });
    let made = manifest(Role::Agent, generation, vec![engine.sealed(), pool.sealed()]);
    Manifest { probation, credentials: Some(Arc::new(keys)), ..made }.sealed()
}

#[test]
fn a_restart_for_other_credentials_waits_for_workload_as_any_other() {
    let (before, next, mut facts) = (agent(1, "one"), agent(2, "two"), NodeFacts::default());
    let _ = converge(&before, &mut facts);
    facts.on_probation = true;
    let due = |facts: &NodeFacts| words(&[decide(&next, facts, NOW).actions]).remove(0);
    assert_eq!(due(&facts), "equip, ask pool", "a master hears the node with its next certificate");
    for action in decide(&next, &facts, NOW).actions {
        apply(&next, &mut facts, &action);
    }
    for left in [None, Some(2)] {
        facts.components.get_mut(&name("pool")).expect("held").workload = left;
        assert!(!due(&facts).contains("restart"), "{left:?}");
        assert_eq!(phase(&decide(&next, &facts, NOW), "engine"), Phase::Waiting);
    }
    let pool = facts.components.get_mut(&name("pool")).expect("held");
    assert!(pool.asked.is(Availability::Drained) && pool.asked != Asked::Nothing);
    pool.workload = Some(0);
    assert!(due(&facts).contains("restart engine"));
    assert!(words(&converge(&next, &mut facts)).contains(&"ask pool".to_owned()), "it takes workload again");
    // What is no longer tried has no end in time, and waits for nothing.
    let mut facts = NodeFacts::default();
    let _ = converge(&before, &mut facts);
    assert_eq!(words(&converge(&next, &mut facts))[..2], ["equip", "restart engine"]);
}
