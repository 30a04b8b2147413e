//! Tests of which changes reload instead of restart, and of failed reloads.

use castrum_model::manifest::BakePolicy;

use super::*;

/// A component that can reload `a.conf`, which contains `version`, and reads `b.conf` only at startup.
fn reloading(version: u32) -> ComponentManifest {
    let mut base = component("base", 1, &[], 1);
    base.config =
        BTreeMap::from([("a.conf".to_owned(), version.to_string()), ("b.conf".to_owned(), String::new())]);
    base.reload = BTreeSet::from(["a.conf".to_owned()]);
    base
}

fn only(generation: u64, component: ComponentManifest) -> Manifest {
    let policy =
        Some(BakePolicy { ready_timeout: 100, min_healthy: 10, drain_timeout: 0, ..BakePolicy::default() });
    Manifest { bake: policy, ..manifest(Role::Agent, generation, vec![component.with_digest()]) }
        .with_digest()
}

/// A node that is healthy with version 1.
fn healthy_node() -> NodeFacts {
    let mut facts = NodeFacts::default();
    let _ = converge(&only(1, reloading(1)), &mut facts);
    facts
}

fn fail_reloads(facts: &mut NodeFacts, next: &Manifest, count: u32) {
    let (component, process) = (name("base"), next.components[0].process_digest());
    let action = Action::ReloadUnit { component, process };
    let error = Some("reload failed".to_owned());
    facts.attempts = vec![Attempt { action, count, last: Timestamp(0), error }];
}

fn due(next: &Manifest, facts: &NodeFacts) -> Vec<String> {
    describe(&[decide(next, facts, NOW).actions])
}

#[test]
fn reloadable_files_cause_a_reload_and_other_changes_a_restart() {
    let applied_by = |change: &dyn Fn(&mut ComponentManifest)| {
        let (mut facts, mut next) = (healthy_node(), reloading(2));
        change(&mut next);
        let rounds = describe(&converge(&only(2, next), &mut facts));
        rounds.into_iter().find(|round| round.ends_with("base") && round.starts_with("re"))
    };
    assert_eq!(applied_by(&|_| {}).as_deref(), Some("reload-unit base"));
    let changes: [&dyn Fn(&mut ComponentManifest); 5] = [
        &|next| next.bundle = Some(Blob { digest: Digest::of(b"another"), size: 1 }),
        &|next| next.account = None,
        &|next| drop(next.config.insert("b.conf".to_owned(), "b".to_owned())),
        &|next| next.unit = Some("[Service]\nExecStart=/other\n".to_owned()),
        &|next| next.reload.clear(),
    ];
    for change in changes {
        assert_eq!(applied_by(change).as_deref(), Some("restart base"));
    }
    let read = Some(Digest::of(b"credentials"));
    assert_eq!(applied_by(&|next| next.credentials = read.clone()).as_deref(), Some("restart base"));
}

#[test]
fn reload_resets_check_results() {
    let (mut facts, next) = (healthy_node(), only(2, reloading(2)));
    for _ in 0..3 {
        decide(&next, &facts, NOW).actions.iter().for_each(|action| apply(&next, &mut facts, action));
    }
    let decision = decide(&next, &facts, NOW);
    assert_eq!((decision.actions.len(), phase(&decision, "base")), (0, Phase::Settling));
}

#[test]
fn repeatedly_failing_reload_rolls_the_change_back() {
    let (before, next, mut facts) = (only(1, reloading(1)), only(2, reloading(2)), healthy_node());
    facts.baking = true;
    for _ in 0..2 {
        decide(&next, &facts, NOW).actions.iter().for_each(|action| apply(&next, &mut facts, action));
    }
    for (count, fails) in [(2, false), (3, true)] {
        fail_reloads(&mut facts, &next, count);
        assert_eq!(due(&next, &facts), ["reload-unit base"], "{count}");
        let decision = decide(&next, &facts, NOW);
        let outcome = Bake::new(NOW).evaluate(&before, &next, &facts, &decision, NOW);
        let failed =
            matches!(&outcome, BakeOutcome::Failed(reason) if reason.to_string().contains("reload failed"));
        assert_eq!(failed, fails, "{outcome:?}");
    }
    // The process still has the old config, so reactivating the old release is enough.
    facts.attempts.clear();
    facts.baking = false;
    assert_eq!(describe(&converge(&before, &mut facts)), ["activate"]);
}

#[test]
fn repeatedly_failing_reload_falls_back_to_a_restart_if_no_rollback_is_possible() {
    let (next, mut facts) = (only(2, reloading(2)), healthy_node());
    for _ in 0..2 {
        decide(&next, &facts, NOW).actions.iter().for_each(|action| apply(&next, &mut facts, action));
    }
    fail_reloads(&mut facts, &next, 2);
    assert_eq!(due(&next, &facts), ["reload-unit base"]);
    fail_reloads(&mut facts, &next, 3);
    assert_eq!(due(&next, &facts), ["restart base"]);
}

#[test]
fn rollback_restarts_a_process_that_was_unhealthy_after_a_reload() {
    let (before, next, mut facts) = (only(1, reloading(1)), only(2, reloading(2)), healthy_node());
    for _ in 0..3 {
        decide(&next, &facts, NOW).actions.iter().for_each(|action| apply(&next, &mut facts, action));
    }
    assert_eq!(describe(&converge(&before, &mut facts)), ["activate", "restart base"]);
}

#[test]
fn process_with_unknown_restart_digest_is_restarted_not_reloaded() {
    let (next, mut facts) = (only(2, reloading(2)), healthy_node());
    facts.components.get_mut(&name("base")).expect("installed").unit.restart_digest = None;
    let rounds = describe(&converge(&next, &mut facts));
    assert!(rounds.contains(&"restart base".to_owned()), "{rounds:?}");
}
