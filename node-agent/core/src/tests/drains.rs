//! Tests of which restarts wait for the node to drain.

use castrum_model::availability::{Availability, AvailabilityRequest, AvailabilityScripts};
use castrum_model::keys::Credentials;
use castrum_model::manifest::BakePolicy;

use super::*;

/// A manifest with `engine`, which reads the node's credentials, and `pool`, whose workloads run in `engine`.
fn agent(generation: u64, certificate: &str) -> Manifest {
    let keys = Credentials {
        certificate: Some(certificate.to_owned()),
        authorities: vec!["CA".to_owned()],
        former_cas: Vec::new(),
        verify_keys: vec!["key".to_owned()],
        login_keys: Vec::new(),
        digest: Digest::of(b""),
    };
    let keys = keys.with_digest();
    let engine =
        ComponentManifest { credentials: Some(keys.component_digest()), ..component("engine", 1, &[], 1) };
    let pool = ComponentManifest {
        unit: None,
        availability: Some(AvailabilityScripts {
            uncordon_after: [name("dns")].into(),
            ..AvailabilityScripts::default()
        }),
        ..component("pool", 2, &["engine"], 1)
    };
    let bake =
        Some(BakePolicy { ready_timeout: 100, min_healthy: 10, drain_timeout: 60, ..BakePolicy::default() });
    let base = manifest(Role::Agent, generation, vec![engine.with_digest(), pool.with_digest()]);
    Manifest { bake, credentials: Some(Arc::new(keys)), ..base }.with_digest()
}

#[test]
fn restart_for_new_credentials_waits_for_the_drain() {
    let before = agent(1, "one");
    let next = agent(2, "two");
    let mut facts = NodeFacts::default();
    let _ = converge(&before, &mut facts);
    facts.baking = true;
    let due = |facts: &NodeFacts| describe(&[decide(&next, facts, NOW).actions]).remove(0);
    assert_eq!(
        due(&facts),
        "install-credentials, set-availability pool",
        "the drain request uses the new certificate"
    );
    for action in decide(&next, &facts, NOW).actions {
        apply(&next, &mut facts, &action);
    }
    for left in [None, Some(2)] {
        facts.components.get_mut(&name("pool")).expect("installed").workload = left;
        assert!(!due(&facts).contains("restart"), "{left:?}");
        assert_eq!(phase(&decide(&next, &facts, NOW), "engine"), Phase::Waiting);
    }
    let pool = facts.components.get_mut(&name("pool")).expect("installed");
    assert!(
        pool.availability_request.confirms(Availability::Drained)
            && pool.availability_request != AvailabilityRequest::NotRequested
    );
    pool.workload = Some(0);
    assert!(due(&facts).contains("restart engine"));
    assert!(
        describe(&converge(&next, &mut facts)).contains(&"set-availability pool".to_owned()),
        "the node is reactivated"
    );
    // A change that is not baking has no timeout, so it does not wait for a drain.
    let mut facts = NodeFacts::default();
    let _ = converge(&before, &mut facts);
    assert_eq!(describe(&converge(&next, &mut facts))[..2], ["install-credentials", "restart engine"]);
}

#[test]
fn drained_node_is_uncordoned_only_after_the_listed_components_are_healthy() {
    let mut manifest = agent(1, "one");
    let mut facts = NodeFacts::default();
    manifest.components.push(Arc::new(component("dns", 3, &["pool"], 1)));
    let _ = converge(&manifest, &mut facts);
    let pool = facts.components.get_mut(&name("pool")).expect("installed");
    (pool.availability_request, pool.workload) =
        (AvailabilityRequest::Granted(Availability::Drained), Some(0));
    let desired = |facts: &NodeFacts| decide(&manifest, facts, NOW).availability.map(|status| status.desired);
    assert_eq!(desired(&facts), Some(Availability::Active));
    facts.components.get_mut(&name("dns")).expect("installed").unit.state = UnitState::Failed;
    assert_eq!(desired(&facts), Some(Availability::Drained));
}
