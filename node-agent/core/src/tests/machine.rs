//! Tests of [`NodeMachine`] with an in-memory disk: rollback targets, failed saves and restarts of the agent.

use std::assert_matches;
use std::cell::Cell;
use std::io;
use std::rc::Rc;

use castrum_model::availability::Availability;
use castrum_model::hooks::{HookStage, Hooks};
use castrum_model::manifest::{BakePolicy, Batch};
use castrum_model::names::NodeName;
use castrum_model::status::{ComponentStatus, NodeStatus, RollbackReason};

use super::*;

#[derive(Debug, Clone)]
struct Disk {
    node: NodeName,
    full: Rc<Cell<bool>>,
    saved: NodeState<Arc<Manifest>>,
}

impl Backend for Disk {
    type Envelope = Arc<Manifest>;
    type VerifyError = !;
    type SaveError = io::Error;

    fn node(&self) -> &NodeName {
        &self.node
    }

    fn incarnation(&self) -> String {
        "1".to_owned()
    }

    fn is_trusted(&self, _: &Arc<Manifest>) -> bool {
        true
    }

    fn verify(&self, envelope: &Arc<Manifest>) -> Result<Arc<Manifest>, !> {
        Ok(Arc::clone(envelope))
    }

    fn save(&mut self, state: &NodeState<Arc<Manifest>>) -> io::Result<()> {
        if self.full.get() {
            return Err(io::Error::other("the disk is full"));
        }
        self.saved = state.clone();
        Ok(())
    }
}

type Machine = NodeMachine<Disk>;

const BOTH_CLOCKS: Now = Now { monotonic: NOW, wall: NOW };

fn new_machine() -> Machine {
    let disk = Disk { node: "agents-1".parse().unwrap(), full: Rc::default(), saved: NodeState::default() };
    NodeMachine::new(disk, NodeState::default())
}

/// The state machine of a new agent process, which knows only what was saved.
fn restarted(machine: &Machine) -> Machine {
    NodeMachine::new(machine.backend().clone(), machine.backend().saved.clone())
}

/// A manifest whose only component reads `version`.
fn versioned(generation: u64, version: u32) -> Arc<Manifest> {
    versioned_with(generation, version, |_| {})
}

fn versioned_with(generation: u64, version: u32, more: impl FnOnce(&mut Manifest)) -> Arc<Manifest> {
    let config = [("version".to_owned(), version.to_string())].into();
    let etcd = ComponentManifest { config, ..component("etcd", 1, &[], 1) }.with_digest();
    let bake =
        Some(BakePolicy { ready_timeout: 9, min_healthy: 1, drain_timeout: 0, ..BakePolicy::default() });
    let mut manifest = Manifest { bake, ..manifest(Role::Agent, generation, vec![etcd]) };
    more(&mut manifest);
    Arc::new(manifest.with_digest())
}

fn in_batch(manifest: &mut Manifest) {
    manifest.bake.as_mut().unwrap().batch = Some(Batch { name: "it".to_owned(), overlapping: [].into() });
}

/// The version that the node converges to.
fn version(machine: &Machine) -> String {
    machine.manifest().unwrap().components[0].config["version"].clone()
}

/// Marks the component as healthy with its current configuration.
fn mark_healthy(machine: &mut Machine) {
    let healthy_with = Some(machine.manifest().unwrap().components[0].process_digest());
    let mut disk = machine.backend().clone();
    disk.saved.components.insert(name("etcd"), ComponentState { healthy_with, ..ComponentState::default() });
    *machine = NodeMachine::new(disk.clone(), disk.saved);
}

fn timeout() -> RollbackReason {
    RollbackReason::DrainTimeout { seconds: 1, workloads: None, note: None }
}

/// Runs a round on a host on which all files are in place and the unit is `unit`.
fn round(machine: &mut Machine, unit: &UnitSnapshot) -> Round {
    round_with_checks(machine, unit, BTreeMap::new())
}

fn round_with_checks(
    machine: &mut Machine,
    unit: &UnitSnapshot,
    checks: BTreeMap<String, CheckResult>,
) -> Round {
    round_at(machine, unit, checks, NOW)
}

fn round_at(
    machine: &mut Machine,
    unit: &UnitSnapshot,
    checks: BTreeMap<String, CheckResult>,
    now: Timestamp,
) -> Round {
    let manifest = Arc::clone(machine.manifest().unwrap());
    let mut files = NodeFacts::default();
    converge(&manifest, &mut files);
    let observed = ComponentObservation { unit: unit.clone(), checks, ..ComponentObservation::default() };
    let components = [(name("etcd"), observed)].into();
    machine.resolve_starts(|_| Some(unit.clone())).unwrap();
    let observation = Observation { manifest, files, components, reading_logs: false };
    machine.reconcile(observation, Now { monotonic: now, wall: now }).unwrap().expect("no rollback")
}

/// A state machine that has activated its first manifest, and the round that asks to start the unit.
fn ready_to_start() -> (Machine, Round) {
    let mut machine = new_machine();
    machine.accept(versioned(1, 1), NOW).unwrap();
    loop {
        let round =
            round(&mut machine, &UnitSnapshot { state: UnitState::Inactive, ..UnitSnapshot::default() });
        let action = &round.decision.actions[0];
        if action.starts() {
            return (machine, round);
        }
        assert!(machine.begin_action(&round, action).unwrap());
        assert_eq!(machine.finish_action(action, Ok(None), BOTH_CLOCKS), None);
    }
}

fn active() -> UnitSnapshot {
    UnitSnapshot { state: UnitState::Active, invocation: Some("a".to_owned()), ..UnitSnapshot::default() }
}

/// Runs the unit from `start` for `seconds`, and then kills it. Returns the last status of the running process.
fn run_and_crash(machine: &mut Machine, start: u64, seconds: u64) -> ComponentStatus {
    let invocation = Some(start.to_string());
    let running = UnitSnapshot { invocation, ..active() };
    let exit = Some("signal: 8 (SIGFPE)".to_owned());
    let dead = UnitSnapshot { state: UnitState::Activating, awaits_restart: true, exit, ..running.clone() };
    let end = NOW.plus((start + seconds) * 1000);

    round_at(machine, &running, BTreeMap::new(), NOW.plus(start * 1000));
    let last = round_at(machine, &running, [("answers".to_owned(), ok())].into(), end);
    let Manifest { cluster, node, .. } = Manifest::clone(&last.manifest);
    let mut status = NodeStatus::initial(cluster, node, "1".into(), "boot".into(), NOW);
    machine.write_status(&last, &mut status, end);

    round_at(machine, &dead, BTreeMap::new(), end);
    status.components[&name("etcd")].clone()
}

#[test]
fn unit_that_is_healthy_between_its_crashes_is_in_a_crash_loop() {
    let (mut machine, round) = ready_to_start();
    let start = &round.decision.actions[0];
    assert!(machine.begin_action(&round, start).unwrap());
    machine.finish_action(start, Ok(None), BOTH_CLOCKS);

    let statuses: Vec<_> = (0..7).map(|run| run_and_crash(&mut machine, run * 6, 5)).collect();
    assert_eq!((statuses[1].phase, statuses[1].crash_loop), (Phase::Healthy, false));
    assert_eq!((statuses[6].phase, statuses[6].crash_loop), (Phase::Failing, true));
    assert_eq!(statuses[6].note.as_deref(), Some("signal: 8 (SIGFPE)"));

    let stable = run_and_crash(&mut machine, 42, 15);
    assert_eq!((stable.phase, stable.crash_loop), (Phase::Healthy, false));
}

#[test]
fn rollback_keeps_the_newest_live_config() {
    let with_peers = |generation, version, peers: &str| {
        versioned_with(generation, version, |manifest| {
            Arc::make_mut(&mut manifest.components[0])
                .live_config
                .insert("peers".to_owned(), peers.to_owned());
        })
    };
    let mut machine = new_machine();
    machine.accept(with_peers(1, 1, "a"), NOW).unwrap();
    mark_healthy(&mut machine);
    machine.accept(with_peers(2, 2, "b"), NOW).unwrap();
    machine.roll_back(timeout(), NOW).unwrap();
    for machine in [&machine, &restarted(&machine)] {
        assert_eq!(version(machine), "1");
        assert_eq!(machine.manifest().unwrap().components[0].live_config["peers"], "b");
    }
}

#[test]
fn a_unit_start_is_not_repeated_if_the_agent_crashes_during_it() {
    let (mut machine, due) = ready_to_start();
    let start = &due.decision.actions[0];
    machine.backend().full.set(true);
    assert!(machine.begin_action(&due, start).is_err() && machine.is_idle());
    machine.backend().full.set(false);
    assert!(machine.begin_action(&due, start).unwrap());
    assert!(!machine.begin_action(&due, start).unwrap(), "the start is already running");

    let mut machine = restarted(&machine);
    assert_eq!(round(&mut machine, &active()).decision.actions, []);
}

#[test]
fn an_action_counts_as_failed_if_its_success_cannot_be_saved() {
    let (mut machine, due) = ready_to_start();
    let start = &due.decision.actions[0];
    assert!(machine.begin_action(&due, start).unwrap());
    machine.backend().full.set(true);
    assert_eq!(machine.finish_action(start, Ok(None), BOTH_CLOCKS).as_deref(), Some("the disk is full"));
    assert!(machine.is_idle() && machine.state().components[&name("etcd")].started.is_none());
}

#[test]
fn failing_member_changes_and_drain_requests_keep_their_backoff_while_the_component_is_healthy() {
    let (mut machine, due) = ready_to_start();
    let start = &due.decision.actions[0];
    assert!(machine.begin_action(&due, start).unwrap());
    assert_eq!(machine.finish_action(start, Ok(None), BOTH_CLOCKS), None);
    let requests = [
        Action::SetAvailability { component: name("etcd"), desired: Availability::Drained },
        Action::ChangeMembers { component: name("etcd"), serial: 1 },
    ];
    let healthy_round = |machine: &mut Machine| {
        let round = round_with_checks(machine, &active(), [("answers".to_owned(), ok())].into());
        assert_eq!(phase(&round.decision, "etcd"), Phase::Healthy);
        round
    };
    for _ in 0..3 {
        for request in &requests {
            assert!(machine.begin_action(&due, request).unwrap());
            assert!(machine.finish_action(request, Err("no leader".to_owned()), BOTH_CLOCKS).is_some());
        }
        healthy_round(&mut machine);
    }
    let attempts = healthy_round(&mut machine).facts.attempts.into_iter();
    let attempts = attempts.filter(|attempt| attempt.action.component().is_some());
    let counts: Vec<_> = attempts.map(|attempt| (attempt.action, attempt.count)).collect();
    assert_eq!(counts, requests.map(|request| (request, 3)), "only the backoff of the start is reset");
}

#[test]
fn a_restarted_agent_keeps_the_previous_status_until_its_checks_have_run() {
    let (mut machine, due) = ready_to_start();
    let cluster = due.manifest.cluster.clone();
    let node = due.manifest.node.clone();
    let initial =
        |boot: &str| NodeStatus::initial(cluster.clone(), node.clone(), "1".into(), boot.into(), NOW);
    let mut last = initial("first");
    assert!(update_status(&mut last, None, NOW, |status| machine.write_status(&due, status, NOW)));
    let later = NOW.plus(1);
    assert!(!update_status(&mut last, None, later, |status| machine.write_status(&due, status, later)));

    let deadline = NOW.plus(5_000);
    for (boot, pending, at, expected) in [
        ("first", true, NOW, Some(deadline)),
        ("first", true, deadline, None),
        ("first", false, NOW, None),
        ("second", true, NOW, None),
    ] {
        machine.start(&resume_status(initial(boot), Some(last.clone())), NOW);
        assert_eq!(machine.warming_up(&due, pending, at), expected, "{boot} {pending} {at:?}");
    }
}

#[test]
fn a_manifest_that_cannot_be_saved_is_retried() {
    let mut machine = new_machine();
    assert!(machine.accept(versioned(1, 1), Timestamp(0)).unwrap());
    assert_eq!(machine.retry_unsaved_at(), None);

    machine.backend().full.set(true);
    let mut now = Timestamp(1_000);
    let mut manifest = versioned(2, 1);
    for _ in 0..3 {
        let accepted = machine.accept(manifest, now);
        assert_matches!(accepted, Err(Rejection::Save(_)));
        assert_eq!((machine.generation(), machine.take_unsaved(now)), (1, None));
        now = machine.retry_unsaved_at().unwrap();
        manifest = machine.take_unsaved(now).expect("it is retried");
    }
    assert!(machine.accept(versioned(3, 1), now).is_err());
    assert!(!machine.accept(versioned(1, 1), now).unwrap(), "the accepted manifest is not new");
    machine.backend().full.set(false);
    manifest = machine.take_unsaved(now.plus(60_000)).expect("the newest is retried");
    assert!(machine.accept(manifest, now).unwrap());
    assert_eq!((machine.generation(), machine.retry_unsaved_at()), (3, None));
}

#[test]
fn the_last_good_manifest_is_kept_until_the_next_one_has_baked() {
    let mut machine = new_machine();
    assert!(machine.accept(versioned(1, 1), NOW).unwrap());
    assert!(machine.accept(versioned(2, 2), NOW).unwrap());
    assert!(machine.baking().is_none(), "the node was never healthy with the first manifest");
    mark_healthy(&mut machine);
    assert!(machine.accept(versioned(3, 2), NOW).unwrap() && machine.baking().is_none(), "nothing differs");
    assert!(machine.accept(versioned(4, 4), NOW).unwrap() && machine.baking().is_some());
    // A second change during the bake time does not replace the last good manifest.
    assert!(machine.accept(versioned(5, 5), NOW).unwrap());
    machine = restarted(&machine);
    assert_eq!((version(&machine), machine.baking().is_some()), ("5".to_owned(), true));
    machine.roll_back(timeout(), Timestamp(7)).unwrap();
    for _ in 0..2 {
        assert_eq!(
            (version(&machine), machine.generation(), machine.baking().is_some()),
            ("2".to_owned(), 5, false)
        );
        let rollback = machine.state().rolled_back.as_ref().unwrap();
        assert_eq!((rollback.generation, &rollback.reason, rollback.components.len()), (5, &timeout(), 1));
        assert!(!machine.accept(versioned(5, 5), NOW).unwrap(), "the same manifest is not new");
        machine = restarted(&machine);
    }
    // The same change in a newer generation bakes again. A return to the last good manifest does not.
    assert!(machine.accept(versioned(6, 5), NOW).unwrap());
    assert_eq!((version(&machine), machine.baking().is_some()), ("5".to_owned(), true));
    machine.end_bake().unwrap();
    assert!(restarted(&machine).baking().is_none() && version(&restarted(&machine)) == "5");
    mark_healthy(&mut machine);
    assert!(machine.accept(versioned(7, 8), NOW).unwrap() && machine.baking().is_some());
    assert!(machine.accept(versioned(8, 5), NOW).unwrap() && machine.baking().is_none());
    assert!(machine.state().last_good.is_none() && machine.state().rolled_back.is_none());
}

#[test]
fn reverting_a_healthy_change_during_its_bake_time_is_baked_too() {
    let mut machine = new_machine();
    for (generation, version) in [(1, 1), (2, 2), (3, 1)] {
        assert!(machine.accept(versioned(generation, version), NOW).unwrap());
        mark_healthy(&mut machine);
    }
    let (before, _) = machine.baking().expect("otherwise the node would not be drained for it");
    assert_eq!(before.generation, 2);
}

#[test]
fn a_batch_rollback_returns_to_the_manifest_before_the_batch_until_another_change_arrives() {
    let run = |machine: &mut Machine, manifest| {
        *machine = restarted(machine);
        assert!(machine.accept(manifest, NOW).unwrap());
        let runs = version(machine);
        let bakes = machine.baking().is_some();
        assert_eq!(version(&restarted(machine)), runs);
        mark_healthy(machine);
        machine.end_bake().unwrap();
        (runs, bakes)
    };
    let mut machine = new_machine();
    run(&mut machine, versioned(0, 1));
    run(&mut machine, versioned_with(1, 2, in_batch));
    run(&mut machine, versioned_with(2, 2, in_batch));
    let before =
        restarted(&machine).rollback_target().expect("it is still reported after the bake time").before;
    let revert =
        |generation| versioned_with(generation, 2, |manifest| manifest.batch_rollback = before.clone());
    assert_eq!(run(&mut machine, revert(3)), ("1".to_owned(), true));
    machine = restarted(&machine);
    assert_eq!((machine.generation(), machine.rollback_target()), (3, None));
    machine.replace_signature(revert(3)).unwrap();
    assert_eq!(version(&machine), "1");
    // If the next change fails, the node returns to the result of the batch rollback.
    assert!(machine.accept(versioned(4, 4), NOW).unwrap());
    machine.roll_back(timeout(), Timestamp(7)).unwrap();
    assert_eq!(version(&restarted(&machine)), "1");
    assert_eq!(run(&mut machine, revert(5)).0, "2", "the manifest before the batch was dropped");
}

#[test]
fn no_batch_rollback_is_offered_for_a_change_that_adds_a_component_or_changes_credentials() {
    let can_roll_back = |more: fn(&mut Manifest)| {
        let mut machine = new_machine();
        machine.accept(versioned(1, 1), NOW).unwrap();
        mark_healthy(&mut machine);
        let next = versioned_with(2, 2, |manifest| {
            in_batch(manifest);
            more(manifest);
        });
        machine.accept(next, NOW).unwrap();
        machine.rollback_target().is_some()
    };
    assert!(can_roll_back(|_| {}));
    assert!(!can_roll_back(|manifest| {
        let other = ComponentManifest { name: name("other"), ..(*manifest.components[0]).clone() };
        manifest.components.push(Arc::new(other.with_digest()));
    }));
    assert!(!can_roll_back(|manifest| {
        let keys =
            serde_json::json!({"authorities": ["CA"], "verify_keys": ["key"], "digest": Digest::of(b"")});
        manifest.credentials = Some(serde_json::from_value(keys).unwrap());
    }));
}

fn with_hooks(generation: u64, version: u32, script: &str) -> Arc<Manifest> {
    let script = Some(script.to_owned());
    let hooks = Hooks { before: script.clone(), after: script, timeout_seconds: 5 };
    versioned_with(generation, version, |manifest| manifest.hooks = Some(Arc::new(hooks)))
}

/// Runs rounds with passing checks until no action is due or the node rolls back. The hook at the stage `failing`
/// fails. Returns the hooks and restarts.
fn run_change(machine: &mut Machine, failing: Option<HookStage>) -> Vec<String> {
    let mut done = Vec::new();
    loop {
        let manifest = Arc::clone(machine.manifest().unwrap());
        let mut files = NodeFacts::default();
        converge(&manifest, &mut files);
        let checks = [("answers".to_owned(), ok())].into();
        let observed = ComponentObservation { unit: active(), checks, ..ComponentObservation::default() };
        let components = [(name("etcd"), observed)].into();
        let observation = Observation { manifest, files, components, reading_logs: false };
        let Some(round) = machine.reconcile(observation, BOTH_CLOCKS).unwrap() else { return done };
        let Some(action) = round.decision.actions.first() else { return done };
        assert!(machine.begin_action(&round, action).unwrap());
        let mut result = Ok(None);
        if let Action::RunHook { run } = action {
            assert_ne!(phase(&round.decision, "etcd"), Phase::Healthy, "the rollout must wait for the hook");
            done.push(format!("{} {} {}", run.stage, run.change, run.components));
            if failing == Some(run.stage) {
                result = Err("refused".to_owned());
            }
        } else if action.starts() {
            done.push("restart".to_owned());
        }
        machine.finish_action(action, result, BOTH_CLOCKS);
    }
}

/// A healthy node that has accepted a change with hooks.
fn changing_with_hooks() -> Machine {
    let (mut machine, _) = ready_to_start();
    run_change(&mut machine, None);
    machine.accept(with_hooks(2, 1, "old"), NOW).unwrap();
    assert_eq!(run_change(&mut machine, None), NONE, "a new hook alone runs and restarts nothing");
    machine.accept(with_hooks(3, 2, "new"), NOW).unwrap();
    machine
}

#[test]
fn hooks_run_once_around_a_restart_even_if_the_agent_restarts() {
    let mut machine = restarted(&changing_with_hooks());
    assert_eq!(run_change(&mut machine, None), ["before update etcd", "restart", "after update etcd"]);
    assert_eq!(run_change(&mut restarted(&machine), None), NONE);
}

#[test]
fn failed_before_hook_rolls_back_without_a_restart() {
    let mut machine = changing_with_hooks();
    assert_eq!(run_change(&mut machine, Some(HookStage::Before)), ["before update etcd"]);
    let reason = machine.state().rolled_back.as_ref().unwrap().reason.to_string();
    assert_eq!(reason, "the `before` hook failed: refused");
    assert_eq!(run_change(&mut machine, None), NONE);
}

#[test]
fn failed_after_hook_rolls_back_and_then_runs_only_once_more() {
    let mut machine = changing_with_hooks();
    let failing = Some(HookStage::After);
    assert_eq!(run_change(&mut machine, failing), ["before update etcd", "restart", "after update etcd"]);
    assert_eq!(run_change(&mut machine, failing), ["restart", "after rollback etcd"]);
    assert!(version(&machine) == "1" && machine.state().hooks.is_empty());
}
