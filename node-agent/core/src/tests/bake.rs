//! When a baking change passes, and when it is rolled back.

use castrum_model::manifest::ProbationTerms;

use super::*;

/// A node that was well with `before`, and has laid down and begun `next`, in which `base` is otherwise.
fn tried() -> (Manifest, Manifest, NodeFacts) {
    let terms = Some(ProbationTerms { settle: 100, steady: 10, drain: 0, ..ProbationTerms::default() });
    let sealed = |version, generation| {
        let base = component("base", 1, &[], version).sealed();
        let made = manifest(Role::Agent, generation, vec![base, component("top", 2, &["base"], 1).sealed()]);
        Manifest { probation: terms.clone(), ..made }.sealed()
    };
    let (before, next) = (sealed(1, 1), sealed(2, 2));
    let mut facts = NodeFacts::default();
    converge(&before, &mut facts);
    (before, next, facts)
}

fn judge(
    probation: &mut Bake,
    before: &Manifest,
    next: &Manifest,
    facts: &NodeFacts,
    at: u64,
) -> BakeOutcome {
    probation.judge(before, next, facts, &decide(next, facts, NOW), NOW.plus(at))
}

/// Judges it until then, as often as is asked for.
fn judge_until(probation: &mut Bake, before: &Manifest, next: &Manifest, facts: &NodeFacts, end: u64) {
    let mut at = 0;
    while at < end {
        let BakeOutcome::GoesOn(due) = judge(probation, before, next, facts, at) else {
            panic!("it is over at {at}")
        };
        at = due.since(NOW);
    }
}

#[test]
fn a_change_is_good_when_all_of_it_stays_healthy() {
    let (before, next, mut facts) = tried();
    assert_eq!(changed(&before, &next).into_keys().collect::<Vec<_>>(), [name("base")]);
    let mut probation = Bake::begun(NOW);
    assert_eq!(judge(&mut probation, &before, &next, &facts, 0), BakeOutcome::GoesOn(NOW.plus(4_000)));
    converge(&next, &mut facts);
    assert_eq!(judge(&mut probation, &before, &next, &facts, 5_000), BakeOutcome::GoesOn(NOW.plus(9_000)));
    facts.components.get_mut(&name("top")).expect("held").checks.clear();
    assert_eq!(judge(&mut probation, &before, &next, &facts, 9_000), BakeOutcome::GoesOn(NOW.plus(13_000)));
    let_checks_pass(&next, &mut facts);
    assert_eq!(judge(&mut probation, &before, &next, &facts, 10_000), BakeOutcome::GoesOn(NOW.plus(14_000)));
    assert_eq!(judge(&mut probation, &before, &next, &facts, 19_000), BakeOutcome::GoesOn(NOW.plus(20_000)));
    assert_eq!(judge(&mut probation, &before, &next, &facts, 20_000), BakeOutcome::Passed);
}

#[test]
fn a_change_fails_when_its_time_is_over_or_a_process_is_given_up() {
    let (before, next, mut facts) = tried();
    let mut probation = Bake::begun(NOW);
    judge_until(&mut probation, &before, &next, &facts, 100_000);
    assert!(
        matches!(judge(&mut probation, &before, &next, &facts, 100_000), BakeOutcome::Failed(why) if why.component() == Some(&name("base")))
    );
    let process = next.components[0].process_digest();
    for (count, fails) in [(2, false), (3, true)] {
        let action = Action::Restart { component: name("base"), process: process.clone() };
        facts.attempts =
            vec![Attempt { action, count, last: NOW, error: Some("it did not start".to_owned()) }];
        let judged = judge(&mut probation, &before, &next, &facts, 1_000);
        assert_eq!(matches!(judged, BakeOutcome::Failed(_)), fails, "{judged:?}");
    }
    facts.attempts.clear();
    for (restarts, fails) in [(4, false), (5, true)] {
        facts.components.get_mut(&name("base")).expect("held").unit.restarts = restarts;
        let judged = judge(&mut probation, &before, &next, &facts, 1_000);
        assert_eq!(matches!(judged, BakeOutcome::Failed(_)), fails, "{judged:?}");
    }
}

#[test]
fn who_was_well_for_long_is_given_time_for_what_passes() {
    let (before, mut next, mut facts) = tried();
    next.probation.as_mut().expect("terms").steady = 60;
    converge(&next, &mut facts);
    let well = facts.clone();
    let mut probation = Bake::begun(NOW);
    let mut at = |facts: &NodeFacts, at: std::ops::Range<u64>| {
        let judged = at.step_by(5).map(|at| judge(&mut probation, &before, &next, facts, at * 1000));
        judged.last().expect("judged")
    };
    assert!(matches!(at(&well, 0..50), BakeOutcome::GoesOn(_)));
    facts.components.get_mut(&name("top")).expect("held").checks.clear();
    assert!(matches!(at(&facts, 50..55), BakeOutcome::GoesOn(_)));
    assert!(matches!(at(&well, 55..110), BakeOutcome::GoesOn(_)));
    // Its time to become well is over by now.
    assert!(matches!(at(&facts, 110..140), BakeOutcome::GoesOn(_)));
    assert!(matches!(at(&facts, 140..145), BakeOutcome::Failed(_)));
}

#[test]
fn what_ended_again_and_again_before_the_change_says_nothing_of_it() {
    let (before, next, mut facts) = tried();
    let mut probation = Bake::begun(NOW);
    // The process of before, then a new start, then the processes that follow that.
    for (at, (restarts, fails)) in
        [(9, false), (13, false), (0, false), (4, false), (5, true)].iter().enumerate()
    {
        facts.components.get_mut(&name("base")).expect("held").unit.restarts = *restarts;
        let judged = judge(&mut probation, &before, &next, &facts, 1_000 * at as u64);
        assert_eq!(matches!(judged, BakeOutcome::Failed(_)), *fails, "{restarts}: {judged:?}");
    }
    let mut probation = Bake::begun(NOW);
    for (restarts, fails) in [(9, false), (14, true)] {
        facts.components.get_mut(&name("base")).expect("held").unit.restarts = restarts;
        let judged = judge(&mut probation, &before, &next, &facts, 1_000);
        assert_eq!(matches!(judged, BakeOutcome::Failed(_)), fails, "{restarts}: {judged:?}");
    }
}

/// When a change fails that is judged until `hangs`, then not for so long, and then again; nothing ever becomes well.
fn fails_after(hangs: u64, lasts: u64) -> u64 {
    let (before, next, facts) = tried();
    let mut probation = Bake::begun(NOW);
    judge_until(&mut probation, &before, &next, &facts, hangs);
    let mut at = hangs + lasts;
    while let BakeOutcome::GoesOn(next_at) = judge(&mut probation, &before, &next, &facts, at) {
        assert!(next_at > NOW.plus(at));
        at = next_at.since(NOW);
    }
    at
}

#[test]
fn time_in_which_nobody_judged_is_no_time_on_probation() {
    assert_eq!(fails_after(40_000, 4_000), 100_000, "nothing is left out");
    let hour = 3_600_000;
    // The last judgement was 4 s before, of 10 s that count.
    assert_eq!(fails_after(40_000, hour), hour + 40_000 + (100_000 - 46_000));
    assert_eq!(fails_after(96_000, hour), hour + 96_000 + 30_000, "checks are to run again");
}

#[test]
fn a_node_that_hangs_again_and_again_is_judged_in_the_end() {
    let (before, next, facts) = tried();
    let mut probation = Bake::begun(NOW);
    let hung = (0..100).map(|times| times * 60_000);
    let failed = hung.map(|at| judge(&mut probation, &before, &next, &facts, at));
    let goes_on = failed.take_while(|standing| matches!(standing, BakeOutcome::GoesOn(_))).count();
    assert!((8..20).contains(&goes_on), "{goes_on}");
}

#[test]
fn a_pause_of_a_healthy_node_does_not_fail_the_change() {
    let (before, next, mut facts) = tried();
    converge(&next, &mut facts);
    let mut probation = Bake::begun(NOW);
    assert!(matches!(judge(&mut probation, &before, &next, &facts, 0), BakeOutcome::GoesOn(_)));
    let at = 3_600_000;
    facts.components.get_mut(&name("top")).expect("held").checks.clear();
    assert!(matches!(judge(&mut probation, &before, &next, &facts, at), BakeOutcome::GoesOn(_)));
    let_checks_pass(&next, &mut facts);
    assert!(matches!(judge(&mut probation, &before, &next, &facts, at + 1_000), BakeOutcome::GoesOn(_)));
    assert_eq!(judge(&mut probation, &before, &next, &facts, at + 11_000), BakeOutcome::Passed);
}

#[test]
fn what_was_not_there_before_is_no_part_of_the_trial_and_without_terms_nothing_is() {
    let (before, next, mut facts) = tried();
    let components = next.components.iter().cloned().chain([Arc::new(component("new", 3, &[], 1).sealed())]);
    let next = Manifest { components: components.collect(), ..next };
    converge(&next, &mut facts);
    facts.components.get_mut(&name("new")).expect("held").checks.clear();
    let mut probation = Bake::begun(NOW);
    assert!(matches!(judge(&mut probation, &before, &next, &facts, 0), BakeOutcome::GoesOn(_)));
    assert_eq!(judge(&mut probation, &before, &next, &facts, 10_000), BakeOutcome::Passed);
    facts.components.get_mut(&name("base")).expect("held").checks.clear();
    let free = Manifest { probation: None, ..next };
    assert_eq!(judge(&mut Bake::begun(NOW), &before, &free, &facts, 0), BakeOutcome::Passed);
}

#[test]
fn a_node_does_not_go_back_over_a_version_for_good_once_it_was_started() {
    let (before, next, mut facts) = tried();
    let with = |bundle: &str, manifest: &Manifest| {
        let mut made = manifest.clone();
        Arc::make_mut(&mut made.components[0]).bundle =
            Some(Blob { digest: Digest::of(bundle.as_bytes()), size: 8 });
        let terms = made.probation.as_mut().expect("it has terms");
        terms.for_good = [name("base")].into();
        made
    };
    let (before, next) = (with("3.4", &before), with("3.5", &next));
    converge(&before, &mut facts);
    let end = |facts: &NodeFacts| {
        let mut probation = Bake::begun(NOW);
        judge_until(&mut probation, &before, &next, facts, 100_000);
        judge(&mut probation, &before, &next, facts, 100_000)
    };
    assert!(matches!(end(&facts), BakeOutcome::Failed(_)), "the one before still runs");
    let base = facts.components.get_mut(&name("base")).expect("held");
    base.unit.started_with = Some(next.components[0].process_digest());
    assert!(matches!(end(&facts), BakeOutcome::Stays(why) if why.component() == Some(&name("base"))));
    let (before, next) = (with("3.5", &before), next.clone());
    let mut probation = Bake::begun(NOW);
    judge_until(&mut probation, &before, &next, &facts, 100_000);
    let judged = judge(&mut probation, &before, &next, &facts, 100_000);
    assert!(matches!(judged, BakeOutcome::Failed(_)), "it is the same version: {judged:?}");
}

#[test]
fn what_cannot_be_as_it_was_again_is_not_tried() {
    let (before, next, _) = tried();
    assert!(is_tried(&before, &next) && !is_tried(&before, &before));
    assert!(!is_tried(&before, &Manifest { probation: None, ..next.clone() }));
    let with = |change: &dyn Fn(&mut ComponentManifest)| {
        let mut components = next.components.clone();
        change(Arc::make_mut(&mut components[0]));
        Manifest { components, ..next.clone() }
    };
    let snapshot = Blob { digest: Digest::of(b"snapshot"), size: 8 };
    let restore = RestoreManifest { id: "one".to_owned(), snapshot, script: String::new() };
    assert!(!is_tried(&before, &with(&|component| component.restore = Some(restore.clone()))));
    let membership = membership(2);
    assert!(!is_tried(&before, &with(&|component| component.membership = Some(membership.clone()))));
}

#[test]
fn what_is_told_of_a_change_that_failed_is_its_cause_and_not_who_waits_for_that() {
    let (before, next, facts) = tried();
    let mut decision = decide(&next, &facts, NOW);
    let said = |phase, note: &str| Progress { phase, note: Some(note.to_owned()) };
    decision.phases.insert(name("base"), said(Phase::Waiting, "waits for the files of `top`"));
    decision.phases.insert(name("top"), said(Phase::Preparing, "no space is left"));
    let judged = |decision: &Decision| {
        let mut probation = Bake::begun(NOW);
        let at = |second: u64| NOW.plus(second * 1_000);
        let mut each = (0..=100).map(|s| probation.judge(&before, &next, &facts, decision, at(s)));
        each.find(|standing| !matches!(standing, BakeOutcome::GoesOn(_))).expect("it ends")
    };
    let BakeOutcome::Failed(why) = judged(&decision) else { panic!("the change must fail") };
    assert_eq!(why.component(), Some(&name("top")));
    assert_eq!(why.to_string(), "top preparing: no space is left");
    decision.phases.insert(name("top"), said(Phase::Waiting, "waits for `base`"));
    assert!(
        matches!(judged(&decision), BakeOutcome::Failed(why) if why.to_string().starts_with("base waiting"))
    );
}
