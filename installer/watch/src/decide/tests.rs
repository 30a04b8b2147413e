use std::collections::BTreeSet;

use castrum_model::maintenance::MaintenanceWindow;
use castrum_model::names::{Digest, NodeName, ResourcePath};
use castrum_model::package::LockedPackage;
use castrum_planner::record::{
    DownNode, LockedComponent, Patch, PatchFailure, PatchLog, PatchRun, PatchTarget, Pins,
};

use super::*;
use crate::facts::{FoundPatch, PatchSearch, Reboots};
use crate::node::tests::cluster;

/// A change to the facts, the expected action, and the names of the expected alerts.
type Case = (fn(&mut Facts), Option<Action>, &'static [&'static str]);

const NOW: Timestamp = Timestamp(3_600_000);

fn policy() -> WatchPolicy {
    WatchPolicy {
        reboot_after_seconds: 300,
        replace_after_seconds: 600,
        max_replacements_per_day: 1,
        max_unhealthy_percent: 40,
        ..WatchPolicy::default()
    }
}

fn name(index: usize) -> NodeName {
    format!("nodes-{}", index + 1).parse().unwrap()
}

/// Three masters and two agents, after every observation.
fn observed(down: &[usize]) -> Facts {
    Facts {
        nodes: cluster(2, down),
        has_ended_earlier_runs: true,
        health: Some(ClusterHealth::default()),
        scaling: Some(Ok(None)),
        software: Some(Ok(SoftwarePlan::default())),
        ..Facts::default()
    }
}

/// Records that the first agent has been down for an hour.
fn start_timer(facts: &mut Facts, rebooted_at: Option<Timestamp>) {
    let mut log = facts.state.repairs().clone();
    let down = DownNode { name: name(3), incarnation: Some("a".to_owned()), last_heartbeat: None };
    log.observe([down], Timestamp(0));
    if let Some(at) = rebooted_at {
        log.record_reboot(&name(3), at);
    }
    facts.state.apply(StateChange::SetRepairs(log));
}

#[track_caller]
fn check(start: impl Fn() -> Facts, cases: &[Case]) {
    for (index, (change, action, alerts)) in cases.iter().enumerate() {
        let mut facts = start();
        change(&mut facts);
        let decision = decide(&facts, &policy(), NOW);

        let raised: Vec<_> = decision.pass.alerts.keys().map(WatchAlert::name).collect();
        assert_eq!((&decision.action, raised.as_slice()), (action, *alerts), "case {index}");
    }
}

#[test]
fn healthy_cluster_is_observed_step_by_step_and_then_left_alone() {
    check(
        || observed(&[]),
        &[
            (|facts| facts.has_ended_earlier_runs = false, Some(Action::EndEarlierRuns), &[]),
            (|facts| facts.nodes[3].readiness = Readiness::NotAsked, None, &[]),
            (|facts| facts.health = None, Some(Action::ObserveHealth { may_taint: true }), &[]),
            (|facts| facts.scaling = None, Some(Action::ObserveDemand { may_remove: true }), &[]),
            (|facts| facts.software = None, Some(Action::ObserveSoftware), &[]),
            (|facts| facts.lacks_charts = true, None, &["waiting"]),
            (|facts| facts.scaling = Some(Err("no answer".to_owned())), None, &["check-failed"]),
            (|_| {}, None, &[]),
        ],
    );
}

#[test]
fn dead_node_is_rebooted_unless_it_may_serve_or_repairs_have_stopped() {
    let start = || {
        let mut facts = observed(&[3]);
        start_timer(&mut facts, None);
        facts
    };
    let deletion = |facts: &mut Facts| {
        facts.blocked_removals.insert(ResourcePath::machine(&"here".parse().unwrap(), &name(4)));
    };
    let failed_reboot =
        |facts: &mut Facts| facts.failed_reboots = [(name(3), Some("denied".to_owned()))].into();
    check(
        start,
        &[
            (|_| {}, Some(Action::Reboot(name(3))), &["node-down"]),
            (|facts| facts.nodes[3].readiness = Readiness::NotAsked, Some(Action::ObserveReadiness), &[]),
            (|facts| facts.nodes[3].readiness = Readiness::Ready, None, &["node-down"]),
            (|facts| facts.nodes[3].readiness = Readiness::Unknown, None, &["node-down"]),
            (|facts| facts.nodes[3].last_heartbeat = Some(Timestamp(1)), None, &["node-down"]),
            (|facts| facts.nodes[3].is_cordoned = true, None, &["node-down"]),
            (|facts| facts.nodes[3].is_local = true, None, &["node-down"]),
            (|facts| facts.nodes = cluster(2, &[0, 3, 4]), None, &["paused"]),
            (|facts| facts.obstacle = Some(waiting("it failed")), None, &["waiting", "node-down"]),
            (deletion, None, &["waiting", "node-down"]),
            (failed_reboot, None, &["node-down", "repair-failed"]),
        ],
    );
}

#[test]
fn rebooted_node_is_replaced_within_the_limits_and_before_scaling() {
    let start = || {
        let mut facts = observed(&[3]);
        start_timer(&mut facts, Some(Timestamp(0)));
        facts
    };
    let spend_budget = |facts: &mut Facts| {
        let mut log = facts.state.repairs().clone();
        assert!(log.spend_budget(&[name(4)], &policy(), NOW));
        facts.state.apply(StateChange::SetRepairs(log));
    };
    let demand = |facts: &mut Facts| facts.scaling = Some(Ok(Some(Repair::AddNodes(vec![name(5)]))));
    let replace = Action::Run(Repair::Replace(name(3)));
    check(
        start,
        &[
            (|_| {}, Some(replace.clone()), &["node-down"]),
            (demand, Some(replace), &["node-down"]),
            (|facts| facts.scaling = None, Some(Action::ObserveDemand { may_remove: false }), &["node-down"]),
            (|facts| start_timer(facts, Some(NOW)), None, &["node-down"]),
            (|facts| facts.nodes[3].data_loss = Some("loses data".to_owned()), None, &["node-down"]),
            (spend_budget, None, &["node-down"]),
        ],
    );
}

#[test]
fn timers_are_saved_once_and_not_after_a_failed_apply() {
    for (has_health, has_obstacle, is_saved) in
        [(false, false, true), (true, false, false), (false, true, false)]
    {
        let mut facts = observed(&[3]);
        facts.health.take_if(|_| !has_health);
        facts.obstacle = has_obstacle.then(|| waiting("it failed"));

        let change = decide(&facts, &policy(), NOW).change;
        let has_timer = matches!(change, Some(StateChange::SetRepairs(log)) if log.has_timer(&name(3)));
        assert_eq!(has_timer, is_saved, "{has_health} {has_obstacle}");
    }
}

/// A healthy cluster in its maintenance window, for whose components `first` and `second` a search has found patches.
fn with_patches() -> Facts {
    let pins = |version: &str| {
        let mut pins = Pins::new("0123456789ab".parse().unwrap(), "demo".parse().unwrap());
        for name in ["first", "second"] {
            let packages = vec![LockedPackage {
                name: name.to_owned(),
                version: version.to_owned(),
                architecture: "amd64".to_owned(),
                sha256: Digest::of(b""),
                size: 0,
                path: None,
            }];
            pins.components
                .insert(name.parse().unwrap(), LockedComponent { packages, ..LockedComponent::default() });
        }
        pins
    };
    let found = ["first", "second"].map(|name| FoundPatch {
        patch: Patch::between(PatchTarget::Component(name.parse().unwrap()), &pins("1"), &pins("2")).unwrap(),
        releases: BTreeSet::new(),
        pins: pins("2"),
    });

    Facts {
        patch_window: Some(MaintenanceWindow { schedule: "0 1 * * *".to_owned(), duration_seconds: 60 }),
        patches: Some(PatchSearch { found: found.into(), errors: BTreeSet::new() }),
        ..observed(&[])
    }
}

fn patch_run(index: usize) -> PatchRun {
    PatchRun {
        patch: with_patches().patches.unwrap().found.remove(index).patch,
        releases: BTreeSet::new(),
        already_unhealthy: BTreeSet::new(),
        window: NOW,
        is_rolling_back: false,
    }
}

fn begin_patch(index: usize) -> Action {
    let pins = with_patches().patches.unwrap().found.remove(index).pins;
    Action::BeginPatch { run: Box::new(patch_run(index)), pins: Box::new(pins) }
}

fn edit_patch_log(facts: &mut Facts, edit: impl FnOnce(&mut PatchLog)) {
    let mut log = facts.state.patches().clone();
    edit(&mut log);
    facts.state.apply(StateChange::SetPatches(log.into()));
}

fn fail_first_patch(facts: &mut Facts, failure: PatchFailure) {
    edit_patch_log(facts, |log| log.record_failure(patch_run(0).patch, failure));
}

fn close_window(facts: &mut Facts) {
    facts.patch_window = Some(MaintenanceWindow { schedule: "0 0 * * *".to_owned(), duration_seconds: 60 });
}

#[test]
fn patch_begins_only_in_the_window_of_a_healthy_cluster_but_is_finished_at_any_time() {
    let unfinished = |facts: &mut Facts| {
        close_window(facts);
        edit_patch_log(facts, |log| log.run = Some(patch_run(0)));
    };
    let reboot_without_a_turn = |facts: &mut Facts| {
        facts.reboots = Reboots::Pending;
        facts.patches = None;
        facts.patch_window =
            Some(MaintenanceWindow { schedule: "0 0 * * *".to_owned(), duration_seconds: 7200 });
    };
    let without_api = |facts: &mut Facts| facts.health.as_mut().unwrap().api_error = Some(String::new());
    check(
        with_patches,
        &[
            (|facts| facts.patches = None, Some(Action::ObservePatches), &[]),
            (|_| {}, Some(begin_patch(0)), &[]),
            (|facts| facts.patch_window = None, None, &[]),
            (close_window, None, &[]),
            (|facts| facts.reboots = Reboots::Pending, None, &[]),
            (|facts| facts.reboots = Reboots::InProgress, None, &[]),
            (reboot_without_a_turn, Some(Action::ObservePatches), &[]),
            (|facts| facts.nodes = cluster(2, &[3]), None, &["node-down"]),
            (without_api, None, &[]),
            (|facts| facts.obstacle = Some(waiting("it failed")), None, &["waiting"]),
            (|facts| facts.memory.searched_patches_at = Some(Timestamp(1)), None, &[]),
            (unfinished, Some(Action::Run(Repair::FinishPatch)), &[]),
        ],
    );
}

#[test]
fn failed_patch_holds_up_no_other_and_only_a_postponed_one_is_tried_again() {
    fn postponed(at: Timestamp) -> PatchFailure {
        PatchFailure::Postponed { at, cause: String::new() }
    }
    let rolled_back =
        |facts: &mut Facts| fail_first_patch(facts, PatchFailure::RolledBack { cause: String::new() });
    let unobserved_release = |facts: &mut Facts| {
        facts.lacks_charts = true;
        facts.software = None;
        facts.patches.as_mut().unwrap().found[0].releases.insert("db".parse().unwrap());
    };
    check(
        with_patches,
        &[
            (rolled_back, Some(begin_patch(1)), &["patch-failed"]),
            (|facts| fail_first_patch(facts, PatchFailure::Undone), Some(begin_patch(1)), &[]),
            (|facts| fail_first_patch(facts, postponed(NOW)), Some(begin_patch(1)), &["patch-failed"]),
            (
                |facts| fail_first_patch(facts, postponed(Timestamp(0))),
                Some(begin_patch(0)),
                &["patch-failed"],
            ),
            (unobserved_release, Some(begin_patch(1)), &["waiting"]),
        ],
    );
}
