//! Recovering a cluster whose keyring was lost: how labels and agent reports are evaluated, and in which
//! order nodes get new keys.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{Digest, NodeName, Role};
use castrum_model::resource::{PowerState, UnobservedSite};
use castrum_model::status::Phase;
use castrum_planner::plan::{Plan, Progress};
use castrum_planner::recover::{
    Confidence, Finding, OldCaNodes, ProbeResult, ProbeResults, ReportedIdentity, assess, forecast_recover,
    is_refused, old_ca_nodes, plan_recover,
};
use castrum_tests::cluster::{site, small};
use castrum_tests::fixture::{PlanFixture, machine, name};

/// The CA of the keyring that was lost.
fn lost_ca() -> Digest {
    Digest::of(b"the lost CA")
}

fn agent_report(fixture: &PlanFixture, node: &str) -> ReportedIdentity {
    ReportedIdentity {
        cluster: fixture.desired.cluster.clone(),
        node: name(node),
        generation: 3,
        authority: Some(lost_ca()),
        former: BTreeSet::new(),
        unhealthy: BTreeSet::new(),
    }
}

/// Probe results in which every node agent's report matches its machine's label.
fn matching_probes(fixture: &PlanFixture) -> ProbeResults {
    let nodes = fixture.nodes();
    let answer = |node: &NodeName| {
        (machine(node.as_str()), ProbeResult::Identified(agent_report(fixture, node.as_str())))
    };
    ProbeResults { answers: nodes.iter().map(answer).collect(), authority: None }
}

fn finding(fixture: &PlanFixture, probes: &ProbeResults, node: &str) -> Finding {
    let findings = assess(&fixture.desired, &fixture.observed, probes);
    findings.into_iter().find(|finding| finding.resource == machine(node)).expect("a finding")
}

#[test]
fn confidence_in_a_machine_label_depends_on_what_its_node_agent_reports() {
    let converged = PlanFixture::converged(&small(2));
    let other = |change: fn(&mut ReportedIdentity)| {
        let mut report = agent_report(&converged, "agents-1");
        change(&mut report);
        ProbeResult::Identified(report)
    };
    let unreachable = ProbeResult::Unreachable("it cannot be reached".to_owned());
    let table: [(&str, ProbeResult, Confidence); 8] = [
        ("both agree", other(|_| {}), Confidence::Certain),
        ("another node", other(|report| report.node = name("masters-1")), Confidence::Ambiguous),
        (
            "another cluster",
            other(|report| report.cluster = "ba9876543210".parse().expect("a valid id")),
            Confidence::Ambiguous,
        ),
        (
            "a CA of its own",
            other(|report| report.authority = Some(Digest::of(b"mine"))),
            Confidence::Ambiguous,
        ),
        ("another host key", ProbeResult::HostKeyMismatch("SHA256:x".to_owned()), Confidence::Ambiguous),
        ("an unknown host key", ProbeResult::UnknownHostKey("SHA256:x".to_owned()), Confidence::Likely),
        ("unreachable", unreachable, Confidence::Likely),
        ("no agent", ProbeResult::NoAgent, Confidence::Likely),
    ];
    for (case, answer, expected) in table {
        let mut probes = matching_probes(&converged);
        probes.answers.insert(machine("agents-1"), answer);
        let finding = finding(&converged, &probes, "agents-1");
        assert_eq!(finding.confidence, expected, "{case}: {finding:?}");
        assert!(expected != Confidence::Ambiguous || finding.hint.is_some(), "{case}: no hint");
        let findings = assess(&converged.desired, &converged.observed, &probes);
        assert_eq!(is_refused(&converged.desired, &findings), expected == Confidence::Ambiguous, "{case}");
    }
}

#[test]
fn recover_reports_surplus_missing_unreachable_and_duplicate_machines() {
    let mut fixture = PlanFixture::converged(&small(2));
    let mut probes = matching_probes(&fixture);
    let mut extra = fixture.observed.resources[&machine("agents-1")].clone();
    extra.path = machine("agents-9");
    fixture.observed.record_resource(extra);
    fixture.observed.record_deletion(&machine("agents-1"));
    let mut off = fixture.observed.resources[&machine("agents-2")].clone();
    off.machine.as_mut().expect("a machine").power = PowerState::Off;
    fixture.observed.record_resource(off);
    probes.answers.remove(&machine("agents-2"));
    probes
        .answers
        .insert(machine("masters-3"), ProbeResult::Unreachable("it refused every identity".to_owned()));
    let mut twice = fixture.observed.resources[&machine("masters-2")].clone();
    twice.note = Some("also found on `10.0.0.9`".to_owned());
    fixture.observed.record_resource(twice);
    let findings = assess(&fixture.desired, &fixture.observed, &probes);
    let opts = castrum::view::Opts { width: 100, color: false, verbose: false, now: fixture.now };
    insta::assert_snapshot!("findings", castrum::view::recover::findings_text(&findings, &opts));
    assert!(
        is_refused(&fixture.desired, &findings),
        "two machines with the same label should stop the recovery"
    );
}

#[test]
fn resources_of_an_unobserved_site_are_not_reported_as_lost() {
    let mut fixture = PlanFixture::converged(&small(1));
    fixture.observed.resources.clear();
    fixture.observed.unobserved.push(UnobservedSite {
        site: site(),
        kind: None,
        reason: "no response".to_owned(),
    });
    let findings = assess(&fixture.desired, &fixture.observed, &ProbeResults::default());
    assert!(findings.iter().all(|finding| finding.confidence == Confidence::Unobserved), "{findings:#?}");
}

#[test]
fn recover_does_not_trust_a_ca_that_only_one_node_reports() {
    let fixture = PlanFixture::converged(&small(1));
    let mut probes = matching_probes(&fixture);
    let injected = Digest::of(b"injected");
    let mut report = agent_report(&fixture, "masters-1");
    report.former.insert(injected.clone());
    probes.answers.insert(machine("masters-1"), ProbeResult::Identified(report));
    assert_eq!(probes.accepted_cas(&fixture.desired.cluster), BTreeSet::from([lost_ca()]));
    assert_eq!(finding(&fixture, &probes, "masters-1").confidence, Confidence::Certain);
}

/// A cluster right after its keyring was lost, with no node reachable.
fn after_keyring_loss(agents: u32) -> (PlanFixture, OldCaNodes) {
    let mut fixture = PlanFixture::converged(&small(agents));
    let old_nodes = old_ca_nodes(&fixture.desired, &fixture.observed, &matching_probes(&fixture));
    fixture.observed.nodes.clear();
    fixture.observed.listening_since = Some(fixture.now);
    (fixture, old_nodes)
}

fn steps(fixture: &PlanFixture, old_ca_nodes: &OldCaNodes) -> (Vec<String>, Plan) {
    let plan = plan_recover(&fixture.desired, &fixture.observed, old_ca_nodes, fixture.now);
    (plan.steps.iter().map(|step| step.id.to_string()).collect(), plan)
}

/// Re-enrolls a node and restores its status from the converged fixture.
fn reenroll(fixture: &mut PlanFixture, converged: &PlanFixture, node: &str) {
    fixture.now = fixture.now.plus(1000);
    let mut observed_node = converged.observed.nodes[&name(node)].clone();
    observed_node.enrolled_at = Some(fixture.now);
    let heartbeat = observed_node.heartbeat.as_mut().expect("the node has a heartbeat");
    heartbeat.at = fixture.now;
    let status = std::sync::Arc::make_mut(&mut heartbeat.status);
    let checks = status.components.values_mut().flat_map(|component| component.checks.values_mut());
    checks.for_each(|check| check.at = status.started_at);
    fixture.observed.nodes.insert(name(node), observed_node);
}

#[test]
fn new_keys_go_to_one_master_at_a_time_and_then_to_agents() {
    let (mut fixture, old_ca_nodes) = after_keyring_loss(3);
    let converged = PlanFixture::converged(&small(3));
    for master in ["masters-1", "masters-2", "masters-3"] {
        assert_eq!(steps(&fixture, &old_ca_nodes).0, [format!("re-enroll {master}")]);
        reenroll(&mut fixture, &converged, master);
        let began =
            fixture.observed.nodes[&name(master)].heartbeat.as_ref().expect("a heartbeat").status.started_at;
        fixture.set_phase(master, "store", Phase::Settling);
        assert!(steps(&fixture, &old_ca_nodes).0.is_empty(), "{master} is not healthy yet");
        fixture.set_phase(master, "store", Phase::Healthy);
        fixture.edit_status(master, |status| status.started_at = began.plus(1));
        assert!(steps(&fixture, &old_ca_nodes).0.is_empty(), "no check has run since {master} switched keys");
        fixture.edit_status(master, |status| status.started_at = began);
    }
    assert_eq!(
        steps(&fixture, &old_ca_nodes).0,
        ["re-enroll agents-1", "re-enroll agents-2", "re-enroll agents-3", "re-enroll edges-1"]
    );
    fixture.desired.limits.max_unavailable = 2;
    assert_eq!(steps(&fixture, &old_ca_nodes).0.len(), 2, "agents come in bounded batches");
    for agent in ["agents-1", "agents-2", "agents-3", "edges-1"] {
        reenroll(&mut fixture, &converged, agent);
    }
    assert_eq!(steps(&fixture, &old_ca_nodes).1.progress(), Progress::Converged);
}

#[test]
fn master_unhealthy_after_reenrollment_stops_the_recovery() {
    let (mut fixture, old_ca_nodes) = after_keyring_loss(1);
    let converged = PlanFixture::converged(&small(1));
    reenroll(&mut fixture, &converged, "masters-1");
    fixture.set_phase("masters-1", "store", Phase::Failing);
    assert_eq!(steps(&fixture, &old_ca_nodes).1.progress(), Progress::Pending);
    fixture.now = fixture.now.plus(u64::from(fixture.desired.limits.ready_seconds) * 1000);
    let (ids, plan) = steps(&fixture, &old_ca_nodes);
    assert!(ids.is_empty() && plan.progress() == Progress::Partial, "{plan:#?}");
    assert!(plan.failures[0].reason.to_string().contains("store is failing"), "{:?}", plan.failures);
    let mut already_failing = old_ca_nodes;
    already_failing
        .reachable
        .get_mut(&name("masters-1"))
        .expect("a node with the old CA")
        .insert("store".parse().expect("a valid name"));
    assert_eq!(
        steps(&fixture, &already_failing).0,
        ["re-enroll masters-2"],
        "a component that was already failing should not stop the recovery"
    );
}

#[test]
fn node_that_cannot_be_queried_fails_without_blocking_others() {
    let (fixture, mut old_ca_nodes) = after_keyring_loss(1);
    old_ca_nodes.reachable.remove(&name("masters-1"));
    old_ca_nodes.unreachable.insert(name("masters-1"), "its machine is off".to_owned());
    let forecast = forecast_recover(&fixture.desired, &fixture.observed, &old_ca_nodes, fixture.now);
    let rounds: Vec<Vec<String>> = forecast
        .rounds
        .iter()
        .map(|round| round.steps.iter().map(|step| step.id.to_string()).collect())
        .collect();
    let agents = vec!["re-enroll agents-1", "re-enroll edges-1"];
    assert_eq!(rounds, [vec!["re-enroll masters-2"], vec!["re-enroll masters-3"], agents, vec![]]);
    assert_eq!(forecast.progress, Progress::Partial);
    assert!(forecast.rounds[0].failures[0].reason.to_string().contains("its machine is off"));
}

#[test]
fn node_with_the_current_ca_needs_no_reenrollment() {
    let fixture = PlanFixture::converged(&small(1));
    let mut probes = matching_probes(&fixture);
    probes.authority = Some(lost_ca());
    let pending = old_ca_nodes(&fixture.desired, &fixture.observed, &probes);
    assert_eq!(pending, OldCaNodes::default());
    probes.authority = Some(Digest::of(b"new"));
    let pending: BTreeMap<_, _> = old_ca_nodes(&fixture.desired, &fixture.observed, &probes).reachable;
    assert_eq!(pending.len(), fixture.desired.nodes.len());
    assert!(fixture.desired.nodes.values().any(|node| node.role == Role::Master));
}
