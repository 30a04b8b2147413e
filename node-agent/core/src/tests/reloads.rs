//! Reloads: which change restarts nothing, and what becomes of one that is not taken up.

use castrum_model::manifest::ProbationTerms;

use super::*;

/// A component whose process reads `a.conf` of `version` again when it is told to, and `b.conf` when it is started.
fn reloading(version: u32) -> ComponentManifest {
    let mut made = component("base", 1, &[], 1);
    made.config =
        BTreeMap::from([("a.conf".to_owned(), version.to_string()), ("b.conf".to_owned(), String::new())]);
    made.reload = BTreeSet::from(["a.conf".to_owned()]);
    made
}

fn only(generation: u64, component: ComponentManifest) -> Manifest {
    let terms = Some(ProbationTerms { settle: 100, steady: 10, drain: 0, ..ProbationTerms::default() });
    Manifest { probation: terms, ..manifest(Role::Agent, generation, vec![component.sealed()]) }.sealed()
}

/// A node that is well with version 1.
fn well() -> NodeFacts {
    let mut facts = NodeFacts::default();
    let _ = converge(&only(1, reloading(1)), &mut facts);
    facts
}

fn tried(facts: &mut NodeFacts, next: &Manifest, count: u32) {
    let (component, process) = (name("base"), next.components[0].process_digest());
    let action = Action::ReloadUnit { component, process };
    let error = Some("it could not be told".to_owned());
    facts.attempts = vec![Attempt { action, count, last: Timestamp(0), error }];
}

fn due(next: &Manifest, facts: &NodeFacts) -> Vec<String> {
    words(&[decide(next, facts, NOW).actions])
}

#[test]
fn a_change_of_files_that_are_read_again_reloads_and_any_other_restarts() {
    let taken_up = |change: &dyn Fn(&mut ComponentManifest)| {
        let (mut facts, mut next) = (well(), reloading(2));
        change(&mut next);
        let rounds = words(&converge(&only(2, next), &mut facts));
        rounds.into_iter().find(|round| round.ends_with("base") && round.starts_with("re"))
    };
    assert_eq!(taken_up(&|_| {}).as_deref(), Some("reload-unit base"));
    let changes: [&dyn Fn(&mut ComponentManifest); 5] = [
        &|next| next.bundle = Some(Blob { digest: Digest::of(b"another"), size: 1 }),
        &|next| next.account = None,
        &|next| drop(next.config.insert("b.conf".to_owned(), "b".to_owned())),
        &|next| next.unit = Some("[Service]\nExecStart=/other\n".to_owned()),
        &|next| next.reload.clear(),
    ];
    for change in changes {
        assert_eq!(taken_up(change).as_deref(), Some("restart base"));
    }
    let read = Some(Digest::of(b"credentials"));
    assert_eq!(taken_up(&|next| next.credentials = read.clone()).as_deref(), Some("restart base"));
}

#[test]
fn what_was_found_before_a_reload_says_nothing_of_what_is_read_now() {
    let (mut facts, next) = (well(), only(2, reloading(2)));
    for _ in 0..3 {
        decide(&next, &facts, NOW).actions.iter().for_each(|action| apply(&next, &mut facts, action));
    }
    let decision = decide(&next, &facts, NOW);
    assert_eq!((decision.actions.len(), phase(&decision, "base")), (0, Phase::Settling));
}

#[test]
fn a_reload_that_fails_is_a_failed_start_and_the_node_goes_back() {
    let (before, next, mut facts) = (only(1, reloading(1)), only(2, reloading(2)), well());
    facts.on_probation = true;
    for _ in 0..2 {
        decide(&next, &facts, NOW).actions.iter().for_each(|action| apply(&next, &mut facts, action));
    }
    for (count, fails) in [(2, false), (3, true)] {
        tried(&mut facts, &next, count);
        assert_eq!(due(&next, &facts), ["reload-unit base"], "{count}");
        let decision = decide(&next, &facts, NOW);
        let judged = Bake::begun(NOW).judge(&before, &next, &facts, &decision, NOW);
        let failed =
            matches!(&judged, BakeOutcome::Failed(why) if why.to_string().contains("it could not be told"));
        assert_eq!(failed, fails, "{judged:?}");
    }
    // The process goes on with what it had read, so that nothing is left to do when the files are back.
    facts.attempts.clear();
    facts.on_probation = false;
    assert_eq!(words(&converge(&before, &mut facts)), ["activate"]);
}

#[test]
fn where_there_is_no_way_back_a_process_that_cannot_be_told_is_restarted() {
    let (next, mut facts) = (only(2, reloading(2)), well());
    for _ in 0..2 {
        decide(&next, &facts, NOW).actions.iter().for_each(|action| apply(&next, &mut facts, action));
    }
    tried(&mut facts, &next, 2);
    assert_eq!(due(&next, &facts), ["reload-unit base"]);
    tried(&mut facts, &next, 3);
    assert_eq!(due(&next, &facts), ["restart base"]);
}

#[test]
fn a_process_that_was_not_well_with_what_it_read_again_is_restarted_on_the_way_back() {
    let (before, next, mut facts) = (only(1, reloading(1)), only(2, reloading(2)), well());
    for _ in 0..3 {
        decide(&next, &facts, NOW).actions.iter().for_each(|action| apply(&next, &mut facts, action));
    }
    assert_eq!(words(&converge(&before, &mut facts)), ["activate", "restart base"]);
}

#[test]
fn an_agent_that_does_not_know_what_the_process_took_up_restarts_it() {
    let (next, mut facts) = (only(2, reloading(2)), well());
    facts.components.get_mut(&name("base")).expect("held").unit.fixed = None;
    let rounds = words(&converge(&next, &mut facts));
    assert!(rounds.contains(&"restart base".to_owned()), "{rounds:?}");
}
