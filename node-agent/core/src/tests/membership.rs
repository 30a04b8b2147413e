//! The order in which a node leaves, joins and restores clusters.

use super::*;

/// A process, what every node is a member of on it, and a process that stands on that.
fn founded(generation: u64, founding: u64, restore: Option<&str>) -> Manifest {
    let membership = membership(founding);
    let snapshot = Blob { digest: Digest::of(b"snapshot"), size: 8 };
    let restore =
        restore.map(|id| RestoreManifest { id: id.to_owned(), snapshot, script: "lay it down".to_owned() });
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
fn who_is_a_member_by_an_earlier_founding_leaves_that_first_and_what_stands_on_it_is_started_anew() {
    let mut facts = NodeFacts::default();
    let _ = converge(&founded(1, 0, None), &mut facts);
    let rounds = words(&converge(&founded(2, 1, None), &mut facts));
    assert_eq!(rounds[..4], ["stop top", "leave pool", "join pool", "start top"]);
    assert_eq!(words(&converge(&founded(2, 1, None), &mut facts)), NONE);
    let mut fresh = NodeFacts::default();
    let rounds = words(&converge(&founded(2, 1, None), &mut fresh));
    assert!(rounds.contains(&"join pool".to_owned()), "{rounds:?}");
    assert!(!rounds.iter().any(|round| round.contains("leave")), "who is new leaves nothing");
}

#[test]
fn whoever_lays_down_what_has_a_membership_is_a_member_of_it() {
    let mut facts = NodeFacts::default();
    let _ = converge(&founded(1, 0, None), &mut facts);
    let begun = founded(2, 1, Some("one"));
    let rounds = words(&converge(&begun, &mut facts));
    assert_eq!(rounds[..4], ["fetch pool", "stop top", "restore pool", "start top"], "{rounds:?}");
    assert_eq!(words(&converge(&begun, &mut facts)), NONE, "once");
    assert_eq!(words(&converge(&founded(3, 1, None), &mut facts)), NONE, "and it stays one");
    let mut fresh = NodeFacts::default();
    let rounds = words(&converge(&begun, &mut fresh));
    let at = |word: &str| rounds.iter().position(|round| round == word);
    assert!(at("start base") < at("restore pool") && at("restore pool") < at("start top"), "{rounds:?}");
    assert_eq!(at("join pool"), None, "it founds nothing beside it");
}

#[test]
fn whoever_is_a_member_anew_founds_anew_what_stands_on_that() {
    let with = |generation, founding, restore| {
        let net = ComponentManifest {
            bundle: None,
            unit: None,
            membership: Some(membership(0)),
            ..component("net", 3, &["pool"], 1)
        };
        let known = founded(generation, founding, restore);
        let components = known.components.iter().map(|component| (**component).clone());
        manifest(Role::Master, generation, components.chain([net]).collect())
    };
    for (restore, becomes) in [(Some("one"), "restore pool"), (None, "join pool")] {
        let mut facts = NodeFacts::default();
        let _ = converge(&with(1, 0, None), &mut facts);
        let rounds = words(&converge(&with(2, 1, restore), &mut facts));
        let at = |word: &str| rounds.iter().position(|round| round.contains(word));
        assert!(at("join net").is_some() && at(becomes) < at("join net"), "{rounds:?}");
        assert_eq!(words(&converge(&with(2, 1, restore), &mut facts)), NONE);
    }
}

#[test]
fn nothing_is_left_while_what_stands_on_it_does_not_end() {
    for (state, restore) in [(UnitState::Deactivating, None), (UnitState::Unknown, Some("one"))] {
        let mut facts = NodeFacts::default();
        let _ = converge(&founded(1, 0, None), &mut facts);
        let next = founded(2, 1, restore);
        for _ in 0..5 {
            facts.components.get_mut(&name("top")).expect("held").unit.state = state;
            let decided = decide(&next, &facts, NOW).actions;
            let early = |action: &Action| matches!(action, Action::Leave { .. } | Action::Restore { .. });
            assert!(!decided.iter().any(early), "{state:?}: {decided:?}");
            for action in &decided {
                apply(&next, &mut facts, action);
            }
        }
        facts.components.get_mut(&name("top")).expect("held").unit.state = UnitState::Inactive;
        let rounds = words(&converge(&next, &mut facts));
        assert!(["leave pool", "restore pool"].contains(&rounds[0].as_str()), "{rounds:?}");
    }
}

#[test]
fn what_was_begun_for_one_founding_is_left_before_the_next_is_joined() {
    let join = Action::Join { component: name("pool") };
    let lay_down = Action::Restore { component: name("pool"), id: "one".to_owned() };
    for (action, restore) in [(join, None), (lay_down, Some("one"))] {
        let (first, mut facts) = (founded(2, 1, restore), NodeFacts::default());
        let _ = converge(&founded(1, 0, None), &mut facts);
        apply(&first, &mut facts, &Action::Leave { component: name("pool") });
        begin(&first, &mut facts, &action);
        let again = words(&converge(&first, &mut facts.clone()));
        assert!(!again.contains(&"leave pool".to_owned()), "the same is tried again as it is: {again:?}");
        let rounds = words(&converge(&founded(3, 2, None), &mut facts));
        assert_eq!(rounds[..4], ["stop top", "leave pool", "join pool", "start top"], "{action:?}");
    }
}
