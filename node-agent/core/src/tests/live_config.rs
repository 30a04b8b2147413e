//! Tests of when live config is written and reloaded.

use super::*;

/// A manifest whose only component has the live config `peers`, and a unit with the line `extra`.
fn with_peers(peers: &str, extra: &str) -> Manifest {
    let base = ComponentManifest {
        live_config: [("peers".to_owned(), peers.to_owned())].into(),
        unit: Some(format!("[Service]\n{extra}\n")),
        ..component("base", 1, &[], 1)
    };
    manifest(Role::Agent, 1, vec![base.with_digest()]).with_digest()
}

const RELOAD: &str = "ExecReload=/bin/true";

#[test]
fn live_config_change_reloads_a_reloadable_unit_and_restarts_nothing() {
    for (extra, expected) in [
        (RELOAD, &["write-live-config base", "reload-live-config base"][..]),
        ("", &["write-live-config base"]),
    ] {
        let before = with_peers("a", extra);
        let next = with_peers("a b", extra);
        let mut facts = NodeFacts::default();
        assert_eq!(describe(&converge(&before, &mut facts)).last().unwrap(), "start base");
        assert!(before.content != next.content && changed_components(&before, &next).is_empty());
        assert_eq!(phase(&decide(&next, &facts, NOW), "base"), Phase::Settling);
        assert_eq!(describe(&converge(&next, &mut facts)), expected);
        assert_eq!(phase(&decide(&next, &facts, NOW), "base"), Phase::Healthy);
    }
}

#[test]
fn process_starts_only_after_its_live_config_is_written() {
    let manifest = with_peers("a", RELOAD);
    let mut facts = NodeFacts::default();
    let _ = converge(&manifest, &mut facts);
    facts.live_configs.clear();
    facts.components.get_mut(&name("base")).unwrap().unit.state = UnitState::Inactive;
    assert_eq!(describe(&converge(&manifest, &mut facts)), ["write-live-config base", "start base"]);
}

#[test]
fn failed_reload_of_live_config_is_reported_and_retried() {
    let next = with_peers("a b", RELOAD);
    let mut facts = NodeFacts::default();
    let _ = converge(&with_peers("a", RELOAD), &mut facts);
    let write = decide(&next, &facts, NOW).actions.remove(0);
    apply(&next, &mut facts, &write);
    let reload = decide(&next, &facts, NOW).actions.remove(0);
    facts.attempts.push(Attempt {
        action: reload.clone(),
        count: 9,
        last: NOW,
        error: Some("exit 1".to_owned()),
    });
    let decision = decide(&next, &facts, NOW);
    let note = Some("failed to apply its live config: exit 1".to_owned());
    assert_eq!(decision.phases[&name("base")], ComponentProgress { phase: Phase::Failing, note });
    assert_eq!(decide(&next, &facts, decision.wake_at.unwrap()).actions, [reload]);
}
