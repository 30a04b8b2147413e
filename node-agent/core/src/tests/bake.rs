//! When a baking change passes, and when it is rolled back.

use castrum_model::manifest::BakePolicy;

use super::*;

/// Two manifests that differ in `base`, and the facts of a node that is healthy with the first.
fn change_fixture() -> (Manifest, Manifest, NodeFacts) {
    let policy =
        Some(BakePolicy { ready_timeout: 100, min_healthy: 10, drain_timeout: 0, ..BakePolicy::default() });
    let build = |version, generation| {
        let base = component("base", 1, &[], version).with_digest();
        let result =
            manifest(Role::Agent, generation, vec![base, component("top", 2, &["base"], 1).with_digest()]);
        Manifest { bake: policy.clone(), ..result }.with_digest()
    };
    let before = build(1, 1);
    let next = build(2, 2);
    let mut facts = NodeFacts::default();
    converge(&before, &mut facts);
    (before, next, facts)
}

fn evaluate(bake: &mut Bake, before: &Manifest, next: &Manifest, facts: &NodeFacts, at: u64) -> BakeOutcome {
    bake.evaluate(before, next, facts, &decide(next, facts, NOW), NOW.plus(at))
}

/// Evaluates the bake at every time that it requests, until `end`.
fn evaluate_until(bake: &mut Bake, before: &Manifest, next: &Manifest, facts: &NodeFacts, end: u64) {
    let mut at = 0;
    while at < end {
        let BakeOutcome::Pending(due) = evaluate(bake, before, next, facts, at) else {
            panic!("the bake ended early at {at}")
        };
        at = due.since(NOW);
    }
}

#[test]
fn change_passes_when_all_components_stay_healthy() {
    let (before, next, mut facts) = change_fixture();
    assert_eq!(changed_components(&before, &next).into_keys().collect::<Vec<_>>(), [name("base")]);
    let mut bake = Bake::new(NOW);
    assert_eq!(evaluate(&mut bake, &before, &next, &facts, 0), BakeOutcome::Pending(NOW.plus(4_000)));
    converge(&next, &mut facts);
    assert_eq!(evaluate(&mut bake, &before, &next, &facts, 5_000), BakeOutcome::Pending(NOW.plus(9_000)));
    facts.components.get_mut(&name("top")).expect("installed").checks.clear();
    assert_eq!(evaluate(&mut bake, &before, &next, &facts, 9_000), BakeOutcome::Pending(NOW.plus(13_000)));
    let_checks_pass(&next, &mut facts);
    assert_eq!(evaluate(&mut bake, &before, &next, &facts, 10_000), BakeOutcome::Pending(NOW.plus(14_000)));
    assert_eq!(evaluate(&mut bake, &before, &next, &facts, 19_000), BakeOutcome::Pending(NOW.plus(20_000)));
    assert_eq!(evaluate(&mut bake, &before, &next, &facts, 20_000), BakeOutcome::Passed);
}

#[test]
fn change_fails_after_the_ready_timeout_or_three_failed_starts_or_five_crashes() {
    let (before, next, mut facts) = change_fixture();
    let mut bake = Bake::new(NOW);
    evaluate_until(&mut bake, &before, &next, &facts, 100_000);
    assert!(
        matches!(evaluate(&mut bake, &before, &next, &facts, 100_000), BakeOutcome::Failed(reason) if reason.component() == Some(&name("base")))
    );
    let process = next.components[0].process_digest();
    for (count, fails) in [(2, false), (3, true)] {
        let action = Action::Restart { component: name("base"), process: process.clone() };
        facts.attempts =
            vec![Attempt { action, count, last: NOW, error: Some("it did not start".to_owned()) }];
        let outcome = evaluate(&mut bake, &before, &next, &facts, 1_000);
        assert_eq!(matches!(outcome, BakeOutcome::Failed(_)), fails, "{outcome:?}");
    }
    facts.attempts.clear();
    start_new_process(&next, &mut facts);
    for (restarts, fails) in [(4, false), (5, true)] {
        facts.components.get_mut(&name("base")).expect("installed").unit.restarts = restarts;
        let outcome = evaluate(&mut bake, &before, &next, &facts, 1_000);
        assert_eq!(matches!(outcome, BakeOutcome::Failed(_)), fails, "{outcome:?}");
    }
}

#[test]
fn component_that_turns_unhealthy_late_in_the_bake_may_recover_past_the_ready_timeout() {
    let (before, mut next, mut facts) = change_fixture();
    next.bake.as_mut().expect("a bake policy").min_healthy = 60;
    converge(&next, &mut facts);
    let healthy = facts.clone();
    let mut bake = Bake::new(NOW);
    let mut at = |facts: &NodeFacts, at: std::ops::Range<u64>| {
        let outcome = at.step_by(5).map(|at| evaluate(&mut bake, &before, &next, facts, at * 1000));
        outcome.last().expect("an outcome")
    };
    assert!(matches!(at(&healthy, 0..50), BakeOutcome::Pending(_)));
    facts.components.get_mut(&name("top")).expect("installed").checks.clear();
    assert!(matches!(at(&facts, 50..55), BakeOutcome::Pending(_)));
    assert!(matches!(at(&healthy, 55..110), BakeOutcome::Pending(_)));
    // The ready timeout has passed by now.
    assert!(matches!(at(&facts, 110..140), BakeOutcome::Pending(_)));
    assert!(matches!(at(&facts, 140..145), BakeOutcome::Failed(_)));
}

#[test]
fn known_failure_excuses_only_its_own_component_and_no_new_version_that_crashes() {
    let is_kept = |known: &str, failing: &str, crashes| {
        let (before, mut next, mut facts) = change_fixture();
        next.bake.as_mut().expect("a bake policy").known_failures.insert(name(known));
        converge(&next, &mut facts);
        let mut bake = Bake::new(NOW);
        evaluate(&mut bake, &before, &next, &facts, 0);

        let state = facts.components.get_mut(&name(failing)).expect("installed");
        state.checks.clear();
        state.unit.restarts = crashes;
        let mut outcomes = (1..200).map(|second| evaluate(&mut bake, &before, &next, &facts, second * 1000));
        outcomes.find(|outcome| !matches!(outcome, BakeOutcome::Pending(_))).expect("an end")
            == BakeOutcome::Passed
    };
    assert!(is_kept("top", "top", 5));
    assert!(is_kept("base", "base", 0));
    assert!(!is_kept("top", "base", 0));
    assert!(!is_kept("base", "base", 5));
}

/// Makes `base` run with its configuration in `next`, before any check has passed.
fn start_new_process(next: &Manifest, facts: &mut NodeFacts) {
    let state = facts.components.get_mut(&name("base")).expect("installed");
    state.unit.started_with = Some(next.components[0].process_digest());
    state.checks.clear();
}

#[test]
fn crashes_before_a_change_do_not_count_against_it() {
    let (before, next, mut facts) = change_fixture();
    let mut bake = Bake::new(NOW);
    // Restart counts of the old process, then a reset by the new start, then crashes of the new process.
    for (at, (restarts, fails)) in
        [(9, false), (19, false), (0, false), (4, false), (5, true)].iter().enumerate()
    {
        if *restarts == 0 {
            start_new_process(&next, &mut facts);
        }
        facts.components.get_mut(&name("base")).expect("installed").unit.restarts = *restarts;
        let outcome = evaluate(&mut bake, &before, &next, &facts, 1_000 * at as u64);
        assert_eq!(matches!(outcome, BakeOutcome::Failed(_)), *fails, "{restarts}: {outcome:?}");
    }
    let mut bake = Bake::new(NOW);
    for (restarts, fails) in [(9, false), (14, true)] {
        facts.components.get_mut(&name("base")).expect("installed").unit.restarts = restarts;
        let outcome = evaluate(&mut bake, &before, &next, &facts, 1_000);
        assert_eq!(matches!(outcome, BakeOutcome::Failed(_)), fails, "{restarts}: {outcome:?}");
    }
}

/// When a change that never becomes healthy fails, if the agent pauses at `pause_at` for `pause_ms`.
fn fails_after(pause_at: u64, pause_ms: u64) -> u64 {
    let (before, next, facts) = change_fixture();
    let mut bake = Bake::new(NOW);
    evaluate_until(&mut bake, &before, &next, &facts, pause_at);
    let mut at = pause_at + pause_ms;
    while let BakeOutcome::Pending(next_at) = evaluate(&mut bake, &before, &next, &facts, at) {
        assert!(next_at > NOW.plus(at));
        at = next_at.since(NOW);
    }
    at
}

#[test]
fn time_while_the_agent_is_paused_does_not_count_as_bake_time() {
    assert_eq!(fails_after(40_000, 4_000), 100_000, "a short gap counts in full");
    let hour = 3_600_000;
    // The last evaluation was 4 s before the pause, and 10 s of the gap count.
    assert_eq!(fails_after(40_000, hour), hour + 40_000 + (100_000 - 46_000));
    assert_eq!(fails_after(96_000, hour), hour + 96_000 + 30_000, "checks get time to run again");
}

#[test]
fn bake_ends_even_if_the_node_pauses_repeatedly() {
    let (before, next, facts) = change_fixture();
    let mut bake = Bake::new(NOW);
    let hung = (0..100).map(|times| times * 60_000);
    let failed = hung.map(|at| evaluate(&mut bake, &before, &next, &facts, at));
    let pending = failed.take_while(|result| matches!(result, BakeOutcome::Pending(_))).count();
    assert!((8..20).contains(&pending), "{pending}");
}

#[test]
fn a_pause_of_a_healthy_node_does_not_fail_the_change() {
    let (before, next, mut facts) = change_fixture();
    converge(&next, &mut facts);
    let mut bake = Bake::new(NOW);
    assert!(matches!(evaluate(&mut bake, &before, &next, &facts, 0), BakeOutcome::Pending(_)));
    let at = 3_600_000;
    facts.components.get_mut(&name("top")).expect("installed").checks.clear();
    assert!(matches!(evaluate(&mut bake, &before, &next, &facts, at), BakeOutcome::Pending(_)));
    let_checks_pass(&next, &mut facts);
    assert!(matches!(evaluate(&mut bake, &before, &next, &facts, at + 1_000), BakeOutcome::Pending(_)));
    assert_eq!(evaluate(&mut bake, &before, &next, &facts, at + 11_000), BakeOutcome::Passed);
}

#[test]
fn unhealthy_newly_added_component_does_not_fail_the_bake() {
    let (before, next, mut facts) = change_fixture();
    let components =
        next.components.iter().cloned().chain([Arc::new(component("new", 3, &[], 1).with_digest())]);
    let next = Manifest { components: components.collect(), ..next };
    converge(&next, &mut facts);
    facts.components.get_mut(&name("new")).expect("installed").checks.clear();
    let mut bake = Bake::new(NOW);
    assert!(matches!(evaluate(&mut bake, &before, &next, &facts, 0), BakeOutcome::Pending(_)));
    assert_eq!(evaluate(&mut bake, &before, &next, &facts, 10_000), BakeOutcome::Passed);
}

#[test]
fn change_without_a_bake_policy_passes_even_if_unhealthy() {
    let (before, next, mut facts) = change_fixture();
    converge(&next, &mut facts);
    facts.components.get_mut(&name("base")).expect("installed").checks.clear();
    let without_policy = Manifest { bake: None, ..next };
    assert_eq!(evaluate(&mut Bake::new(NOW), &before, &without_policy, &facts, 0), BakeOutcome::Passed);
}

#[test]
fn irreversible_upgrade_is_not_rolled_back_once_started() {
    let (before, next, mut facts) = change_fixture();
    let with = |bundle: &str, manifest: &Manifest| {
        let mut result = manifest.clone();
        Arc::make_mut(&mut result.components[0]).bundle =
            Some(Blob { digest: Digest::of(bundle.as_bytes()), size: 8 });
        let policy = result.bake.as_mut().expect("a bake policy");
        policy.irreversible = [name("base")].into();
        result
    };
    let before = with("3.4", &before);
    let next = with("3.5", &next);
    converge(&before, &mut facts);
    let end = |facts: &NodeFacts| {
        let mut bake = Bake::new(NOW);
        evaluate_until(&mut bake, &before, &next, facts, 100_000);
        evaluate(&mut bake, &before, &next, facts, 100_000)
    };
    assert!(matches!(end(&facts), BakeOutcome::Failed(_)), "the old version still runs");
    let base = facts.components.get_mut(&name("base")).expect("installed");
    base.unit.started_with = Some(next.components[0].process_digest());
    assert!(
        matches!(end(&facts), BakeOutcome::FailedIrreversibly(reason) if reason.component() == Some(&name("base")))
    );
    let before = with("3.5", &before);
    let next = next.clone();
    let mut bake = Bake::new(NOW);
    evaluate_until(&mut bake, &before, &next, &facts, 100_000);
    let outcome = evaluate(&mut bake, &before, &next, &facts, 100_000);
    assert!(matches!(outcome, BakeOutcome::Failed(_)), "it is the same version: {outcome:?}");
}

#[test]
fn restores_and_rebootstraps_apply_without_a_bake_or_rollback() {
    let (before, next, _) = change_fixture();
    assert!(should_bake(&before, &next) && !should_bake(&before, &before));
    assert!(!should_bake(&before, &Manifest { bake: None, ..next.clone() }));
    let with = |change: &dyn Fn(&mut ComponentManifest)| {
        let mut components = next.components.clone();
        change(Arc::make_mut(&mut components[0]));
        Manifest { components, ..next.clone() }
    };
    let snapshot = Blob { digest: Digest::of(b"snapshot"), size: 8 };
    let restore = RestoreManifest { id: "one".to_owned(), snapshot, script: String::new() };
    assert!(!should_bake(&before, &with(&|component| component.restore = Some(restore.clone()))));
}

#[test]
fn rollback_reason_names_the_failing_component_not_a_waiting_one() {
    let (before, next, facts) = change_fixture();
    let mut decision = decide(&next, &facts, NOW);
    let progress = |phase, note: &str| ComponentProgress { phase, note: Some(note.to_owned()) };
    decision.phases.insert(name("base"), progress(Phase::Waiting, "waits for the files of `top`"));
    decision.phases.insert(name("top"), progress(Phase::Preparing, "no space is left"));
    let outcome = |decision: &Decision| {
        let mut bake = Bake::new(NOW);
        let at = |second: u64| NOW.plus(second * 1_000);
        let mut each = (0..=100).map(|s| bake.evaluate(&before, &next, &facts, decision, at(s)));
        each.find(|result| !matches!(result, BakeOutcome::Pending(_))).expect("the bake ends")
    };
    let BakeOutcome::Failed(reason) = outcome(&decision) else { panic!("the change must fail") };
    assert_eq!(reason.component(), Some(&name("top")));
    assert_eq!(reason.to_string(), "top preparing: no space is left");
    decision.phases.insert(name("top"), progress(Phase::Waiting, "waits for `base`"));
    assert!(
        matches!(outcome(&decision), BakeOutcome::Failed(reason) if reason.to_string().starts_with("base waiting"))
    );
}
