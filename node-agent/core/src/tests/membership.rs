//! The order in which a node leaves, joins and restores clusters.

use super::*;

/// A manifest with a process `base`, a membership `pool` that depends on it, and a process `top` that depends
/// on `pool`.
fn pool_manifest(generation: u64, epoch: u64, restore: Option<&str>) -> Manifest {
    let membership = membership(epoch);
    let snapshot = Blob { digest: Digest::of(b"snapshot"), size: 8 };
    let restore = restore.map(|id| RestoreManifest {
        id: id.to_owned(),
        snapshot,
        script: "restore-snapshot".to_owned(),
    });
    let pool = ComponentManifest {
        bundle: None,
        unit: None,
        membership: Some(membership),
        restore,
        ..component("pool", 2, &["base"], 1)
    };
    let (base, top) = (component("base", 1, &[], 1), component("top", 3, &["pool"], 1));
    manifest(Role::Master, generation, vec![base, pool, top])
}

#[test]
fn new_epoch_stops_dependents_then_leaves_and_rejoins() {
    let mut facts = NodeFacts::default();
    let _ = converge(&pool_manifest(1, 0, None), &mut facts);
    let rounds = describe(&converge(&pool_manifest(2, 1, None), &mut facts));
    assert_eq!(rounds[..4], ["stop top", "leave pool", "join pool", "start top"]);
    assert_eq!(describe(&converge(&pool_manifest(2, 1, None), &mut facts)), NONE);
    let mut fresh = NodeFacts::default();
    let rounds = describe(&converge(&pool_manifest(2, 1, None), &mut fresh));
    assert!(rounds.contains(&"join pool".to_owned()), "{rounds:?}");
    assert!(!rounds.iter().any(|round| round.contains("leave")), "a new node has no cluster to leave");
}

#[test]
fn restoring_a_cluster_makes_the_node_a_member() {
    let mut facts = NodeFacts::default();
    let _ = converge(&pool_manifest(1, 0, None), &mut facts);
    let with_restore = pool_manifest(2, 1, Some("one"));
    let rounds = describe(&converge(&with_restore, &mut facts));
    assert_eq!(rounds[..4], ["fetch pool", "stop top", "restore pool", "start top"], "{rounds:?}");
    assert_eq!(describe(&converge(&with_restore, &mut facts)), NONE, "the restore runs only once");
    assert_eq!(describe(&converge(&pool_manifest(3, 1, None), &mut facts)), NONE, "the node stays a member");
    let mut fresh = NodeFacts::default();
    let rounds = describe(&converge(&with_restore, &mut fresh));
    let at = |action: &str| rounds.iter().position(|round| round == action);
    assert!(at("start base") < at("restore pool") && at("restore pool") < at("start top"), "{rounds:?}");
    assert_eq!(at("join pool"), None, "the node does not bootstrap a second cluster");
}

#[test]
fn rejoining_a_cluster_also_rejoins_nested_memberships() {
    let with = |generation, epoch, restore| {
        let net = ComponentManifest {
            bundle: None,
            unit: None,
            membership: Some(membership(0)),
            ..component("net", 3, &["pool"], 1)
        };
        let base = pool_manifest(generation, epoch, restore);
        let components = base.components.iter().map(|component| (**component).clone());
        manifest(Role::Master, generation, components.chain([net]).collect())
    };
    for (restore, becomes) in [(Some("one"), "restore pool"), (None, "join pool")] {
        let mut facts = NodeFacts::default();
        let _ = converge(&with(1, 0, None), &mut facts);
        let rounds = describe(&converge(&with(2, 1, restore), &mut facts));
        let at = |action: &str| rounds.iter().position(|round| round.contains(action));
        assert!(at("join net").is_some() && at(becomes) < at("join net"), "{rounds:?}");
        assert_eq!(describe(&converge(&with(2, 1, restore), &mut facts)), NONE);
    }
}

#[test]
fn leave_and_restore_wait_until_dependents_have_stopped() {
    for (state, restore) in [(UnitState::Deactivating, None), (UnitState::Unknown, Some("one"))] {
        let mut facts = NodeFacts::default();
        let _ = converge(&pool_manifest(1, 0, None), &mut facts);
        let next = pool_manifest(2, 1, restore);
        for _ in 0..5 {
            facts.components.get_mut(&name("top")).expect("installed").unit.state = state;
            let decided = decide(&next, &facts, NOW).actions;
            let early = |action: &Action| matches!(action, Action::Leave { .. } | Action::Restore { .. });
            assert!(!decided.iter().any(early), "{state:?}: {decided:?}");
            for action in &decided {
                apply(&next, &mut facts, action);
            }
        }
        facts.components.get_mut(&name("top")).expect("installed").unit.state = UnitState::Inactive;
        let rounds = describe(&converge(&next, &mut facts));
        assert!(["leave pool", "restore pool"].contains(&rounds[0].as_str()), "{rounds:?}");
    }
}

#[test]
fn partial_join_is_undone_before_joining_a_newer_epoch() {
    let join = Action::Join { component: name("pool") };
    let restore_action = Action::Restore { component: name("pool"), id: "one".to_owned() };
    for (action, restore) in [(join, None), (restore_action, Some("one"))] {
        let (first, mut facts) = (pool_manifest(2, 1, restore), NodeFacts::default());
        let _ = converge(&pool_manifest(1, 0, None), &mut facts);
        apply(&first, &mut facts, &Action::Leave { component: name("pool") });
        begin(&first, &mut facts, &action);
        let again = describe(&converge(&first, &mut facts.clone()));
        assert!(
            !again.contains(&"leave pool".to_owned()),
            "a retry in the same epoch must not leave first: {again:?}"
        );
        let rounds = describe(&converge(&pool_manifest(3, 2, None), &mut facts));
        assert_eq!(rounds[..4], ["stop top", "leave pool", "join pool", "start top"], "{action:?}");
    }
}
