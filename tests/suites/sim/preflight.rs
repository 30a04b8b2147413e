//! Preflight failures: which node is marked as failed, and which nodes that blocks.

use std::sync::Arc;

use castrum_config::blueprint::NodeKind;
use castrum_model::diagnostic::Severity;
use castrum_model::names::{Digest, Role, Timestamp};
use castrum_model::os::Architecture;
use castrum_model::preflight::{PreflightCategory, PreflightFailure, PreflightReport};
use castrum_model::status::Phase;
use castrum_planner::plan::{Action, Condition, FailureArea, FailureReason, Progress};
use castrum_tests::cluster::small;
use castrum_tests::fixture::{PlanFixture, machine, name};

#[test]
fn node_fails_after_three_failed_preflight_attempts() {
    let mut fixture = PlanFixture::converged(&small(2));
    fixture.set_phase("agents-1", "runtime", Phase::Waiting);
    fixture.observed.listening_since = None;
    let requirements =
        fixture.desired.preflight[&(NodeKind::from(Role::Agent), Architecture::Amd64)].digest.clone();
    let problem = PreflightFailure {
        category: PreflightCategory::Ports,
        severity: Severity::Error,
        message: "port 1/tcp is in use by `nc` (pid 7)".to_owned(),
        hint: "stop that process".to_owned(),
        peer: None,
    };
    let report = |digest: &Digest, attempt, blocking| PreflightReport {
        requirements_digest: digest.clone(),
        at: Timestamp(0),
        attempt,
        failures: vec![problem.clone()],
        paths: Vec::new(),
        blocks_install: blocking,
    };
    let mut plan_with = |report: PreflightReport| {
        fixture.edit_status("agents-1", |status| status.preflight = Some(report));
        let plan = fixture.plan();
        let failure = plan.failures.iter().find(|failure| failure.subject.to_string() == "agents-1").cloned();
        let waits = plan
            .blocked
            .iter()
            .any(|b| b.condition == Condition::Preflight && b.stalled == failure.is_some());
        (failure, waits, plan.progress())
    };
    let (failure, waits, progress) = plan_with(report(&requirements, 2, true));
    assert_eq!((failure, waits, progress), (None, true, Progress::Pending));
    let (failure, waits, progress) = plan_with(report(&requirements, 3, true));
    let failure = failure.expect("a failure");
    assert_eq!((failure.area, waits, progress), (FailureArea::Preflight, true, Progress::Partial));
    let reason = "preflight: ports: port 1/tcp is in use by `nc` (pid 7): stop that process";
    assert_eq!(failure.reason.to_string(), reason);
    // A report for other requirements, or from a node that already runs components, is ignored.
    assert!(matches!(plan_with(report(&Digest::of(b"other"), 9, true)), (None, false, Progress::Pending)));
    assert!(matches!(plan_with(report(&requirements, 9, false)), (None, false, Progress::Pending)));
}

#[test]
fn preflight_failure_from_before_the_run_is_rechecked_first() {
    let mut fixture = PlanFixture::converged(&small(2));
    report_unreachable_peers(&mut fixture, &[("agents-1", &["agents-2"])]);
    let report_at = |fixture: &mut PlanFixture, at| {
        fixture.edit_status("agents-1", |status| {
            status.preflight.as_mut().expect("a report").at = Timestamp(at);
            status.at = Timestamp(60_000);
        });
        fixture
            .observed
            .nodes
            .get_mut(&name("agents-1"))
            .expect("the node is observed")
            .heartbeat
            .as_mut()
            .expect("a heartbeat")
            .at = fixture.now;
    };
    fixture.observed.listening_since = Some(fixture.now);
    report_at(&mut fixture, 55_000);
    assert_eq!(failed_nodes(&fixture), Vec::<String>::new());
    assert_eq!(fixture.plan().wake_at, Some(fixture.now.plus(20_000)));
    report_at(&mut fixture, 60_000);
    assert_eq!(failed_nodes(&fixture), ["agents-1"]);
    // A node that does not repeat its preflight still fails.
    report_at(&mut fixture, 55_000);
    fixture.observed.listening_since = Some(Timestamp(fixture.now.0 - 20_000));
    assert_eq!(failed_nodes(&fixture), ["agents-1"]);
}

/// Makes each node report that it cannot reach the listed peers.
fn report_unreachable_peers(fixture: &mut PlanFixture, reports: &[(&str, &[&str])]) {
    fixture.observed.listening_since = None;
    for (node, peers) in reports {
        let role = fixture.desired.nodes[&name(node)].role;
        let digest = fixture.desired.preflight[&(NodeKind::from(role), Architecture::Amd64)].digest.clone();
        let problem = |peer: &&str| PreflightFailure {
            category: PreflightCategory::Reach,
            severity: Severity::Error,
            message: format!("{peer} cannot be reached"),
            hint: "allow the traffic".to_owned(),
            peer: Some(name(peer)),
        };
        let problems = peers.iter().map(problem).collect();
        let report = PreflightReport {
            requirements_digest: digest,
            at: Timestamp(0),
            attempt: 3,
            failures: problems,
            paths: Vec::new(),
            blocks_install: true,
        };
        fixture.edit_status(node, |status| status.preflight = Some(report));
    }
}

fn failed_nodes(fixture: &PlanFixture) -> Vec<String> {
    fixture.plan().failures.into_iter().map(|failure| failure.subject.to_string()).collect()
}

#[test]
fn node_that_several_peers_cannot_reach_is_marked_as_failed_instead_of_those_peers() {
    let mut fixture = PlanFixture::converged(&small(3));
    let all = ["masters-1", "masters-3", "agents-1"];
    report_unreachable_peers(
        &mut fixture,
        &[("masters-2", &all), ("masters-1", &["masters-2"]), ("masters-3", &["masters-2"])],
    );
    report_unreachable_peers(&mut fixture, &[("agents-1", &["masters-2"])]);
    assert_eq!(failed_nodes(&fixture), ["masters-2"]);
    // The other nodes may ignore their failure to reach that node.
    let exempt_peers = |fixture: &PlanFixture, node: &str| {
        let published = fixture.plan().steps.into_iter().find_map(|step| match step.action {
            Action::Publish { manifest, .. } if manifest.node.as_str() == node => Some(manifest),
            _ => None,
        });
        published.map(|manifest| manifest.failed_peers.iter().map(ToString::to_string).collect::<Vec<_>>())
    };
    assert_eq!(exempt_peers(&fixture, "agents-1"), Some(vec!["masters-2".to_owned()]));
    // Once agents-1 has passed preflight, its manifest still exempts it from reaching masters-2.
    fixture.edit_status("agents-1", |status| {
        status.preflight.as_mut().expect("a report").blocks_install = false;
    });
    assert_eq!(exempt_peers(&fixture, "agents-1"), Some(vec!["masters-2".to_owned()]));
}

#[test]
fn agent_rather_than_master_fails_when_they_cannot_reach_each_other() {
    let mut fixture = PlanFixture::converged(&small(2));
    report_unreachable_peers(&mut fixture, &[("masters-1", &["agents-1"]), ("agents-1", &["masters-1"])]);
    assert_eq!(failed_nodes(&fixture), ["agents-1"]);
    // A node that has passed preflight is never the one that fails.
    fixture.edit_status("agents-1", |status| status.preflight = None);
    assert_eq!(failed_nodes(&fixture), ["masters-1"]);
    report_unreachable_peers(&mut fixture, &[("masters-1", &[])]);
    assert_eq!(failed_nodes(&fixture), Vec::<String>::new());
}

#[test]
fn reachability_is_decided_only_after_all_nodes_finish_their_attempts() {
    let mut fixture = PlanFixture::converged(&small(3));
    report_unreachable_peers(
        &mut fixture,
        &[("masters-1", &["masters-2", "masters-3"]), ("masters-2", &["masters-1"])],
    );
    report_unreachable_peers(
        &mut fixture,
        &[("masters-3", &["masters-2", "agents-1"]), ("agents-1", &["masters-2"])],
    );
    let set_attempt = |fixture: &mut PlanFixture, attempt| {
        fixture
            .edit_status("agents-1", |status| status.preflight.as_mut().expect("a report").attempt = attempt);
    };
    set_attempt(&mut fixture, 2);
    assert_eq!(failed_nodes(&fixture), Vec::<String>::new());
    set_attempt(&mut fixture, 3);
    assert_eq!(failed_nodes(&fixture), ["masters-3", "masters-2"]);
}

#[test]
fn agent_that_reports_the_address_of_a_master_gets_no_manifest_for_it() {
    let mut fixture = PlanFixture::converged(&small(2));
    let agent = name("agents-1");
    let [own, forged] = ["agents-1", "masters-1"]
        .map(|node| fixture.observed.machine(&machine(node)).expect("a machine").address);
    Arc::make_mut(&mut fixture.desired.nodes).get_mut("agents-1").expect("a node").installed_address = own;
    assert_eq!(fixture.plan().progress(), Progress::Converged);

    let resource = fixture.observed.resources.get_mut(&machine("agents-1")).expect("a resource");
    resource.machine.as_mut().expect("a machine").address = forged;

    let plan = fixture.plan();
    assert!(
        plan.failures.iter().any(|failure| matches!(failure.reason, FailureReason::AddressChanged { .. }))
    );
    assert!(plan.steps.iter().all(|step| step.action.node().as_ref() != Some(&agent)));
}
