//! Tests of `decide` in typical scenarios, and helpers for the other test modules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::manifest::{
    Assertion, Blob, Check, ComponentManifest, DirectoryManifest, Manifest, RestoreManifest,
};
use castrum_model::names::{ComponentName, Digest, Role, Timestamp};
use castrum_model::status::{CheckResult, Phase, Verdict};

use super::*;
use crate::bake::{Bake, should_bake};
use crate::changes::changed_components;
use crate::tests::model::apply;

const NOW: Timestamp = Timestamp(1_000_000);

fn name(text: &str) -> ComponentName {
    text.parse().expect("a name")
}

/// A component whose process reads `version`.
fn component(text: &str, wave: u32, requires: &[&str], version: u32) -> ComponentManifest {
    let digest = Digest::of(format!("{text} {version}").as_bytes());
    ComponentManifest {
        name: name(text),
        wave,
        requires: requires.iter().map(|r| name(r)).collect(),
        bundle: Some(Blob { digest, size: 10 }),
        account: Some(text.to_owned()),
        directories: vec![DirectoryManifest {
            path: format!("/var/lib/{text}"),
            owner: text.to_owned(),
            mode: 0o750,
        }],
        config: BTreeMap::from([("a.conf".to_owned(), format!("version = {version}"))]),
        bootstrap_config: std::collections::BTreeMap::new(),
        live_config: std::collections::BTreeMap::new(),
        unit: Some(format!("[Service]\nExecStart=/opt/castrum/active/{text}/store/run\n")),
        checks: vec![check("answers", 10)],
        restore: None,
        availability: None,
        credentials: None,
        digest: Digest::of(b""),
        secrets: None,
        sealed: None,
        os_update: None,
        digests: castrum_model::manifest::DigestCache::default(),
    }
}

fn check(text: &str, every: u32) -> Check {
    Check {
        name: text.to_owned(),
        assert: Assertion::Tcp("127.0.0.1:1".to_owned()),
        every,
        timeout: 5,
        upgrade_gate: false,
        restart_after: None,
    }
}

fn manifest(role: Role, generation: u64, components: Vec<ComponentManifest>) -> Manifest {
    Manifest {
        format_version: 1,
        cluster: "0123456789ab".parse().expect("an id"),
        cluster_name: "demo".parse().expect("a name"),
        node: "agents-1".parse().expect("a name"),
        role,
        generation,
        content: Digest::of(b""),
        agent: Blob { digest: Digest::of(b"agent"), size: 1 },
        masters: Vec::new(),
        preflight: None,
        member_operations: std::collections::BTreeMap::new(),
        batch_rollback: std::collections::BTreeMap::new(),
        prefetch: std::collections::BTreeMap::new(),
        incarnation: None,
        failed_peers: BTreeSet::new(),
        authorized_keys: Vec::new(),
        certificate_lifetime: None,
        other_agents: Vec::new(),
        hooks: None,
        bake: None,
        availability: castrum_model::availability::Availability::Active,
        credentials: None,
        components: components.into_iter().map(Arc::new).collect(),
    }
}

fn pair(generation: u64) -> Manifest {
    manifest(Role::Agent, generation, vec![component("base", 1, &[], 1), component("top", 2, &["base"], 1)])
}

fn ok() -> CheckResult {
    CheckResult { verdict: Verdict::Ok, since: NOW, at: NOW, output: "open".to_owned(), is_leader: false }
}

/// Makes the checks of every running process pass, and records the healthy components.
fn let_checks_pass(manifest: &Manifest, facts: &mut NodeFacts) {
    for component in &manifest.components {
        let Some(state) = facts.components.get_mut(&component.name) else { continue };
        if component.unit.is_none() || state.unit.state == UnitState::Active {
            state.checks = component.checks.iter().map(|c| (c.name.clone(), ok())).collect();
        }
    }
    record_healthy(manifest, facts);
}

fn record_healthy(manifest: &Manifest, facts: &mut NodeFacts) {
    for (name, progress) in decide(manifest, facts, NOW).phases {
        let component = manifest.components.iter().find(|c| c.name == name);
        if let (Phase::Healthy, Some(component)) = (progress.phase, component) {
            facts.components.get_mut(&name).expect("a healthy component is installed").healthy_with =
                Some(component.process_digest());
            facts.attempts.retain(|attempt| attempt.action.component() != Some(&name));
        }
    }
}

/// Lets every action succeed and every check pass until no action is due. Returns the actions of each round.
fn converge(manifest: &Manifest, facts: &mut NodeFacts) -> Vec<Vec<Action>> {
    facts.attempts.clear();
    let mut rounds = Vec::new();
    for _ in 0..40 {
        let decision = decide(manifest, facts, NOW);
        for action in &decision.actions {
            apply(manifest, facts, action);
        }
        let idle = decision.actions.is_empty();
        let_checks_pass(manifest, facts);
        if idle && decide(manifest, facts, NOW).actions.is_empty() {
            return rounds;
        }
        rounds.push(decision.actions);
    }
    panic!("no convergence after 40 rounds: {rounds:#?}");
}

fn describe(rounds: &[Vec<Action>]) -> Vec<String> {
    let describe_action = |a: &Action| match a.component() {
        Some(component) => format!("{} {component}", a.as_str()),
        None => a.as_str().to_owned(),
    };
    rounds.iter().map(|round| round.iter().map(describe_action).collect::<Vec<_>>().join(", ")).collect()
}

fn phase(decision: &Decision, text: &str) -> Phase {
    decision.phases[&name(text)].phase
}

#[test]
fn components_are_installed_in_boot_order() {
    let mut facts = NodeFacts::default();
    let rounds = converge(&pair(1), &mut facts);
    assert_eq!(
        describe(&rounds),
        [
            "fetch base, configure base, create-account base, fetch top, configure top, create-account top",
            "unpack base, create-directory base, unpack top, create-directory top",
            "activate",
            "reload",
            "start base",
            "start top",
        ]
    );
}

/// The manifest that precedes [`pair`], while `top` waits for a dependency.
fn pair_before_top() -> Manifest {
    let prefetch = [(name("top"), component("top", 2, &["base"], 1).bundle.expect("a bundle"))].into();
    Manifest { prefetch, ..manifest(Role::Agent, 1, vec![component("base", 1, &[], 1)]) }
}

#[test]
fn prefetched_bundle_is_kept_until_its_component_starts() {
    let mut facts = NodeFacts::default();
    let rounds = describe(&converge(&pair_before_top(), &mut facts));
    assert_eq!(rounds[2..], ["activate", "reload", "start base, fetch top", "unpack top"]);
    assert_eq!(
        describe(&converge(&pair(2), &mut facts)),
        ["configure top, create-account top", "create-directory top", "activate", "reload", "start top"]
    );
}

#[test]
fn failed_prefetch_is_not_retried_and_fails_no_component() {
    let manifest = pair_before_top();
    let mut facts = NodeFacts::default();
    let _ = converge(&Manifest { prefetch: BTreeMap::new(), ..manifest.clone() }, &mut facts);
    let fetch = Action::Fetch { component: name("top"), blob: manifest.prefetch[&name("top")].clone() };
    assert_eq!(decide(&manifest, &facts, NOW).actions, std::slice::from_ref(&fetch));

    facts.attempts.push(Attempt { action: fetch, count: 1, last: NOW, error: Some("not found".to_owned()) });
    let decision = decide(&manifest, &facts, NOW.plus(60_000));
    assert!(decision.actions.is_empty() && decision.wake_at.is_none(), "{decision:?}");
    assert!(decision.phases.values().all(|progress| progress.phase == Phase::Healthy), "{decision:?}");
}

#[test]
fn a_converged_node_needs_no_action() {
    let mut facts = NodeFacts::default();
    let _ = converge(&pair(1), &mut facts);
    let decision = decide(&pair(1), &facts, NOW);
    assert!(decision.actions.is_empty() && decision.wake_at.is_none(), "{decision:?}");
    assert!(decision.phases.values().all(|p| p.phase == Phase::Healthy && p.note.is_none()), "{decision:?}");
    assert_eq!(
        describe(&converge(&pair(2), &mut facts)),
        Vec::<String>::new(),
        "a generation alone changes nothing"
    );
}

#[test]
fn only_the_changed_process_is_restarted() {
    let mut facts = NodeFacts::default();
    let _ = converge(&pair(1), &mut facts);
    let changed =
        manifest(Role::Agent, 2, vec![component("base", 1, &[], 1), component("top", 2, &["base"], 2)]);
    assert_eq!(
        describe(&converge(&changed, &mut facts)),
        ["fetch top, configure top", "unpack top", "activate", "restart top", "collect-garbage"]
    );
}

#[test]
fn an_unchanged_component_stays_healthy_while_another_is_prepared() {
    let mut facts = NodeFacts::default();
    let _ = converge(&pair(1), &mut facts);
    let changed =
        manifest(Role::Agent, 2, vec![component("base", 1, &[], 1), component("top", 2, &["base"], 2)]);
    let decision = decide(&changed, &facts, NOW);
    assert_eq!((phase(&decision, "base"), phase(&decision, "top")), (Phase::Healthy, Phase::Fetching));
}

#[test]
fn removed_components_are_uninstalled_in_reverse_boot_order() {
    let mut facts = NodeFacts::default();
    let _ = converge(&pair(1), &mut facts);
    let rounds = converge(&manifest(Role::Agent, 2, Vec::new()), &mut facts);
    assert_eq!(
        describe(&rounds),
        ["stop top", "forget top", "stop base", "forget base", "activate", "reload", "collect-garbage"]
    );
    let Some(Action::CollectGarbage { blobs, .. }) = rounds.last().and_then(|round| round.first()) else {
        panic!("the last action must be garbage collection")
    };
    assert_eq!(blobs.len(), 2, "an agent keeps no blob that it does not need");
    assert_eq!(facts.stores.len(), 2, "the previous release is kept for a fast rollback");
}

#[test]
fn a_master_keeps_blobs_that_only_other_nodes_need() {
    let mut facts = NodeFacts::default();
    let stray = Digest::of(b"for a public agent");
    facts.blobs.insert(stray.clone());
    let _ = converge(&manifest(Role::Master, 1, vec![component("base", 1, &[], 1)]), &mut facts);
    assert!(facts.blobs.contains(&stray));
}

#[test]
fn reverting_a_change_reuses_the_previous_release() {
    let mut facts = NodeFacts::default();
    let _ = converge(&pair(1), &mut facts);
    let first = facts.active.clone();
    let changed =
        manifest(Role::Agent, 2, vec![component("base", 1, &[], 1), component("top", 2, &["base"], 2)]);
    let _ = converge(&changed, &mut facts);
    assert_ne!(facts.active, first);
    assert_eq!(describe(&converge(&pair(3), &mut facts)), ["activate", "restart top", "collect-garbage"]);
    assert_eq!(facts.active, first);
}

#[test]
fn waiting_component_reports_its_unhealthy_dependency() {
    let mut facts = NodeFacts::default();
    let pair = pair(1);
    for _ in 0..5 {
        for action in decide(&pair, &facts, NOW).actions {
            apply(&pair, &mut facts, &action);
        }
    }
    let refused = CheckResult { verdict: Verdict::Critical, output: "connection refused".to_owned(), ..ok() };
    let base = facts.components.get_mut(&name("base")).expect("base is installed");
    base.checks.insert("answers".to_owned(), refused);
    let decision = decide(&pair, &facts, NOW);
    assert!(decision.actions.is_empty());
    let top = &decision.phases[&name("top")];
    assert_eq!(top.phase, Phase::Waiting);
    let note = top.note.as_deref().expect("a wait names its reason");
    assert_eq!(note, "waits for `base`: settling: check `answers` is critical: connection refused");
}

#[test]
fn failed_unit_is_restarted_with_backoff() {
    let mut facts = NodeFacts::default();
    let pair = pair(1);
    let _ = converge(&pair, &mut facts);
    let start = Action::Start { component: name("base"), process: pair.components[0].process_digest() };
    facts.components.get_mut(&name("base")).expect("installed").unit.state = UnitState::Failed;
    let decision = decide(&pair, &facts, NOW);
    assert_eq!(decision.actions, std::slice::from_ref(&start), "the first restart is immediate");
    assert_eq!(phase(&decision, "base"), Phase::Failing);
    assert_eq!(phase(&decision, "top"), Phase::Healthy, "a running dependent stays healthy");
    facts.attempts.push(Attempt {
        action: start.clone(),
        count: 3,
        last: NOW,
        error: Some("exit 1".to_owned()),
    });
    let decision = decide(&pair, &facts, NOW);
    assert_eq!((decision.actions.len(), decision.wake_at), (0, Some(NOW.plus(800))));
    assert_eq!(decision.phases[&name("base")].note.as_deref(), Some("exit 1"));
    assert_eq!(decide(&pair, &facts, NOW.plus(800)).actions, [start]);
}

#[test]
fn component_without_check_results_is_settling_not_failing() {
    let mut facts = NodeFacts::default();
    let pair = pair(1);
    let _ = converge(&pair, &mut facts);
    facts.components.get_mut(&name("base")).expect("installed").checks.clear();
    assert_eq!(
        phase(&decide(&pair, &facts, NOW), "base"),
        Phase::Settling,
        "a restarted agent has no check results yet"
    );
    let unknown = CheckResult { verdict: Verdict::Unknown, ..ok() };
    facts.components.get_mut(&name("base")).expect("installed").checks.insert("answers".to_owned(), unknown);
    assert_eq!(phase(&decide(&pair, &facts, NOW), "base"), Phase::Failing);
}

#[test]
fn crashing_process_is_not_healthy_between_crashes() {
    let mut facts = NodeFacts::default();
    let pair = pair(1);
    let _ = converge(&pair, &mut facts);
    let unit = &mut facts.components.get_mut(&name("base")).expect("installed").unit;
    (unit.restarts, unit.since) = (2, NOW);
    let decision = decide(&pair, &facts, NOW.plus(2999));
    assert_eq!((phase(&decision, "base"), decision.wake_at), (Phase::Failing, Some(NOW.plus(3000))));
    assert_eq!(phase(&decide(&pair, &facts, NOW.plus(3000)), "base"), Phase::Healthy);

    let mut unchecked = component("base", 1, &[], 1);
    unchecked.checks.clear();
    let manifest = manifest(Role::Agent, 2, vec![unchecked]);
    let unit = &mut facts.components.get_mut(&name("base")).expect("installed").unit;
    (unit.restarts, unit.since) = (0, NOW);
    assert_ne!(phase(&decide(&manifest, &facts, NOW.plus(999)), "base"), Phase::Healthy);
}

#[test]
fn oneshot_unit_is_starting_while_it_runs_and_healthy_as_soon_as_it_succeeds() {
    let unit = Some("[Service]\nType=oneshot\nRemainAfterExit=yes\n".to_owned());
    let task = ComponentManifest { unit, checks: Vec::new(), ..component("task", 1, &[], 1) };
    let manifest = manifest(Role::Agent, 1, vec![task]);
    let mut facts = NodeFacts::default();
    let _ = converge(&manifest, &mut facts);
    for (state, restarts, expected) in
        [(UnitState::Activating, 0, Phase::Starting), (UnitState::Active, 2, Phase::Healthy)]
    {
        let unit = &mut facts.components.get_mut(&name("task")).expect("installed").unit;
        (unit.state, unit.restarts, unit.since) = (state, restarts, NOW);
        let decision = decide(&manifest, &facts, NOW);
        assert_eq!((decision.actions.len(), phase(&decision, "task")), (0, expected));
    }
}

#[test]
fn new_manifest_restarts_a_crash_looping_unit() {
    let mut facts = NodeFacts::default();
    let _ = converge(&pair(1), &mut facts);
    facts.components.get_mut(&name("base")).expect("installed").unit.state = UnitState::Activating;
    let fixed =
        manifest(Role::Agent, 2, vec![component("base", 1, &[], 2), component("top", 2, &["base"], 1)]);
    assert!(describe(&converge(&fixed, &mut facts)).contains(&"restart base".to_owned()));
}

#[test]
fn component_without_a_process_waits_for_its_dependencies() {
    let mut probe = component("probe", 2, &["base"], 1);
    (probe.unit, probe.bundle, probe.account) = (None, None, None);
    (probe.config, probe.directories) = (BTreeMap::new(), Vec::new());
    let manifest = manifest(Role::Agent, 1, vec![component("base", 1, &[], 1), probe]);
    let mut facts = NodeFacts::default();
    let rounds = describe(&converge(&manifest, &mut facts));
    assert_eq!(rounds.last().map(String::as_str), Some("start base"));
    let base = facts.components.get_mut(&name("base")).expect("installed");
    base.checks.clear();
    assert_eq!(phase(&decide(&manifest, &facts, NOW), "probe"), Phase::Healthy, "base still runs");
    facts.components.get_mut(&name("base")).expect("installed").unit.state = UnitState::Inactive;
    assert_eq!(phase(&decide(&manifest, &facts, NOW), "probe"), Phase::Waiting);
}

#[test]
fn units_are_not_restarted_while_systemd_does_not_respond() {
    let mut facts = NodeFacts::default();
    let pair = pair(1);
    let _ = converge(&pair, &mut facts);
    for state in facts.components.values_mut() {
        state.unit.state = UnitState::Unknown;
    }
    let decision = decide(&pair, &facts, NOW);
    assert!(decision.actions.is_empty(), "{decision:?}");
    assert!(decision.phases.values().all(|p| p.phase != Phase::Healthy));
}

#[test]
fn removing_a_unit_from_a_component_stops_its_process() {
    let mut facts = NodeFacts::default();
    let _ = converge(&pair(1), &mut facts);
    let mut bare = component("top", 2, &["base"], 1);
    bare.unit = None;
    let manifest = manifest(Role::Agent, 2, vec![component("base", 1, &[], 1), bare]);
    assert!(describe(&converge(&manifest, &mut facts)).contains(&"stop top".to_owned()));
}

#[test]
fn component_without_a_process_is_not_healthy_before_its_dependencies() {
    let mut chain = vec![component("base", 1, &[], 1), component("mid", 2, &["base"], 1)];
    chain[1].unit = None;
    chain.push(component("top", 3, &["mid"], 1));
    let manifest = manifest(Role::Agent, 1, chain);
    let mut facts = NodeFacts::default();
    let _ = converge(&manifest, &mut facts);
    for state in facts.components.values_mut() {
        (state.unit.state, state.healthy_with) = (UnitState::Inactive, None);
    }
    assert_eq!(
        describe(&[decide(&manifest, &facts, NOW).actions]),
        ["start base"],
        "top must wait although the checks of mid pass"
    );
}

#[test]
fn facts_and_actions_round_trip_through_json() {
    let mut facts = NodeFacts::default();
    let rounds = converge(&pair(1), &mut facts);
    let text = serde_json::to_string(&(&facts, &rounds)).expect("facts serialize to JSON");
    let read: (NodeFacts, Vec<Vec<Action>>) = serde_json::from_str(&text).expect("the JSON parses");
    assert_eq!(read, (facts, rounds));
}

#[test]
fn upgrade_gate_does_not_affect_health() {
    let mut top = component("top", 1, &[], 1);
    top.checks.push(Check { upgrade_gate: true, ..check("alarms", 5) });
    let manifest = manifest(Role::Master, 1, vec![top.clone()]);
    let mut facts = NodeFacts::default();
    converge(&manifest, &mut facts);
    assert_eq!(phase(&decide(&manifest, &facts, NOW), "top"), Phase::Healthy);
    for result in [None, Some(CheckResult { verdict: Verdict::Critical, ..ok() })] {
        let checks = &mut facts.components.get_mut(&name("top")).expect("installed").checks;
        checks.remove("alarms");
        checks.extend(result.map(|result| ("alarms".to_owned(), result)));
        let decision = decide(&manifest, &facts, NOW);
        assert_eq!(phase(&decision, "top"), Phase::Healthy);
        assert!(decision.actions.is_empty(), "{decision:?}");
    }
}

#[test]
fn restart_discards_the_check_results_of_dependents() {
    let components = || {
        let mut top = component("top", 3, &["middle"], 1);
        top.unit = None;
        vec![
            component("base", 1, &[], 1),
            component("middle", 2, &["base"], 1),
            top,
            component("other", 1, &[], 1),
        ]
    };
    let before = manifest(Role::Agent, 1, components());
    let mut facts = NodeFacts::default();
    converge(&before, &mut facts);
    let mut changed = components();
    changed[0] = component("base", 1, &[], 2);
    let after = manifest(Role::Agent, 2, changed);
    while !facts.components[&name("base")].checks.is_empty() {
        for action in decide(&after, &facts, NOW).actions {
            apply(&after, &mut facts, &action);
        }
    }
    let decision = decide(&after, &facts, NOW);
    let phases = ["base", "middle", "top", "other"].map(|name| phase(&decision, name));
    assert_eq!(phases, [Phase::Settling, Phase::Settling, Phase::Settling, Phase::Healthy]);
}

mod convergence;

/// The manifest of `pair`, with a restore of `base` if `id` is given.
fn restoring(generation: u64, role: Role, id: Option<&str>) -> Manifest {
    let snapshot = Blob { digest: Digest::of(b"snapshot"), size: 8 };
    let script = "restore-snapshot".to_owned();
    let restore = id.map(|id| RestoreManifest { id: id.to_owned(), snapshot, script });
    let base = ComponentManifest { restore, ..component("base", 1, &[], 1) };
    manifest(role, generation, vec![base, component("top", 2, &["base"], 1)])
}

#[test]
fn pending_restore_ends_a_crash_loop() {
    let running = restoring(1, Role::Master, None);
    let mut facts = NodeFacts::default();
    let _ = converge(&running, &mut facts);
    facts.components.get_mut(&name("base")).expect("installed").unit.state = UnitState::Activating;

    let mut crashes = crate::crash_loop::Crashes::default();
    for (manifest, is_looping) in [(running, true), (restoring(2, Role::Master, Some("one")), false)] {
        let decision = decide(&manifest, &facts, NOW);
        for start in 0..10_u64 {
            let unit = UnitSnapshot { invocation: Some(start.to_string()), ..UnitSnapshot::default() };
            let units = BTreeMap::from([(name("base"), unit)]);
            crashes.observe(&manifest, &facts, &decision, &units, NOW.plus(start * 5_000));
        }
        assert_eq!(crashes.is_looping(&name("base")), is_looping);
    }
}

#[test]
fn restore_runs_once_per_id_while_the_process_is_stopped() {
    let has = |facts: &NodeFacts| facts.blobs.contains(&Digest::of(b"snapshot"));
    for role in [Role::Master, Role::Agent] {
        let mut facts = NodeFacts::default();
        let _ = converge(&restoring(1, role, None), &mut facts);
        let with_restore = restoring(2, role, Some("one"));
        let rounds = describe(&converge(&with_restore, &mut facts));
        assert_eq!(
            rounds[..6],
            ["fetch base", "stop top", "stop base", "restore base", "start base", "start top"],
            "{role}"
        );
        assert_eq!(describe(&converge(&with_restore, &mut facts)), NONE, "the restore runs only once");
        assert_eq!(has(&facts), role == Role::Master, "masters keep the snapshot for other nodes");
        let _ = converge(&restoring(3, role, None), &mut facts);
        assert_eq!(has(&facts), role == Role::Master, "on a master, only the relay deletes the snapshot");
        facts.blobs.remove(&Digest::of(b"snapshot"));
        let again = describe(&converge(&restoring(4, role, Some("two")), &mut facts));
        assert_eq!(again, rounds, "a new restore ID repeats the restore");
    }
}

#[test]
fn interrupted_restore_resumes_from_any_unit_state() {
    let mut facts = NodeFacts::default();
    let _ = converge(&restoring(1, Role::Master, None), &mut facts);
    let with_restore = restoring(2, Role::Master, Some("one"));
    facts.blobs.insert(Digest::of(b"snapshot"));
    facts.components.get_mut(&name("top")).expect("installed").unit.state = UnitState::Inactive;
    let unit = |facts: &mut NodeFacts, state| {
        facts.components.get_mut(&name("base")).expect("installed").unit.state = state;
        decide(&with_restore, facts, NOW)
    };
    for (state, due) in [
        (UnitState::Active, "stop base"),
        (UnitState::Activating, "stop base"),
        (UnitState::Deactivating, ""),
        (UnitState::Unknown, ""),
        (UnitState::Failed, "restore base"),
        (UnitState::Inactive, "restore base"),
    ] {
        let decision = unit(&mut facts, state);
        assert_eq!(describe(std::slice::from_ref(&decision.actions)), [due], "{state:?}");
        assert_eq!(phase(&decision, "base"), Phase::Starting, "{state:?}");
    }
}

const NONE: [&str; 0] = [];

mod bake;
mod digests;
mod drains;
mod live_config;
mod machine;
pub(crate) mod model;
mod renewal;
mod secrets;
