//! Each blocked item of a plan reports what it waits for: a typed condition, the time of the next check, and
//! the timeout.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use castrum::view::condition::WaitCondition as Awaited;
use castrum::view::get::ListKind;
use castrum_model::availability::{DecommissionProgress, DecommissionStep};
use castrum_model::manifest::Blob;
use castrum_model::names::{Digest, NodeName, Role, Timestamp};
use castrum_model::resource::{PowerState, UnobservedSite};
use castrum_model::status::{CheckResult, NodeStatus, Phase, Verdict};
use castrum_model::wire::ManifestVersion;
use castrum_planner::explain::WaitExplanation;
use castrum_planner::health::{ClusterHealth, ObservedApi};
use castrum_planner::history::WaitTracker;
use castrum_planner::observed::{FailedAttempt, Observed};
use castrum_planner::plan::{Blocked, Condition, Progress, StepId, WaitReason};
use castrum_provider::{Enrollment, Failure, Fleet, FleetEvent, NodeEndpoint, Publication};
use castrum_provider_sim::Settings;
use castrum_tests::cluster::{blob, site, small};
use castrum_tests::fixture::{PlanFixture, machine, name};
use castrum_tests::harness::{Harness, on_sim};

fn explain_wait(fixture: &PlanFixture, subject: &str) -> (Blocked, WaitExplanation) {
    let blocked = fixture.plan().blocked.into_iter().find(|blocked| blocked.subject.to_string() == subject);
    let blocked = blocked.unwrap_or_else(|| panic!("{subject} does not wait"));
    let explanation = blocked.explain(&fixture.desired, &fixture.observed);
    (blocked, explanation)
}

fn component(name: &str) -> castrum_model::names::ComponentName {
    name.parse().expect("a valid name")
}

#[test]
fn status_from_before_a_change_does_not_satisfy_a_wait() {
    let mut fixture = PlanFixture::converged(&small(1));
    let is_met = |fixture: &PlanFixture, condition: &str| {
        let condition: Awaited = condition.parse().expect("a condition");
        let health =
            ClusterHealth::new(&fixture.desired, &fixture.observed, &ObservedApi::Skipped, fixture.now);
        condition.evaluate(&fixture.desired, &health).is_ok()
    };
    let conditions = ["healthy", "node/agents-1/healthy", "component/runtime"];
    assert!(conditions.iter().all(|condition| is_met(&fixture, condition)));
    let observed_node = fixture.observed.nodes.get_mut(&name("agents-1")).expect("the node is observed");
    observed_node.published = Some(ManifestVersion { generation: 99, content: Digest::of(b"next") });
    assert!(!conditions.iter().any(|condition| is_met(&fixture, condition)));
    assert!(is_met(&fixture, "quorum") && is_met(&fixture, "node/masters-1/healthy"));
}

#[test]
fn every_command_suggested_by_a_wait_parses() {
    let fixture = PlanFixture::converged(&small(1));
    let node = name("agents-1");
    let check = "answers".to_owned();
    let names = ["store", "pool"].map(component);
    let mut conditions = vec![
        Condition::Canary { node: node.clone() },
        Condition::Agent { reconnect: true },
        Condition::Preflight,
        Condition::OperatorAction,
        Condition::Availability { workload: None },
    ];
    for component in names {
        let node = node.clone();
        let check = check.clone();
        conditions.push(Condition::Checks { component: component.clone() });
        conditions.push(Condition::Component { component: component.clone() });
        conditions.push(Condition::UpgradeGate { node, component, check });
    }
    for condition in conditions {
        let subject = castrum_planner::plan::Subject::Node { node: node.clone() };
        let node = Some(node.clone());
        let waits_for = WaitReason::Operator;
        let last_seen = String::new();
        let since = fixture.now;
        let stalled = false;
        let blocked = Blocked { subject, waits_for, condition, since, last_seen, node, stalled };
        let command = blocked.explain(&fixture.desired, &fixture.observed).command.expect("a command");
        let line = format!("castrum {command} -f cluster.yaml");
        let parsed = castrum::command().try_get_matches_from(line.split(' '));
        let parsed = parsed.unwrap_or_else(|error| panic!("{line}: {error}"));
        if let Some(("get", arguments)) = parsed.subcommand() {
            let kind = arguments.get_one::<String>("kind").expect("the kind to list");
            kind.parse::<ListKind>().unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }
}

#[test]
fn resource_component_and_site_waits_report_their_conditions() {
    let mut fixture = PlanFixture::empty(&small(1));
    let network = Condition::Resource { path: "here/network/nodes".parse().expect("a path") };
    assert_eq!(fixture.condition("here/machine/masters-1"), Some(network));
    let later = fixture.now.plus(500);
    let busy = FailedAttempt { message: "busy".to_owned(), call: None, retry_at: Some(later) };
    let ensure = StepId::Ensure { path: "here/network/nodes".parse().expect("a path") };
    fixture.observed.record_failure(&ensure, busy, fixture.now);
    assert_eq!(fixture.condition("ensure here/network/nodes"), Some(Condition::Retry { at: later }));
    let denied = FailedAttempt { message: "no".to_owned(), ..FailedAttempt::default() };
    fixture.observed.record_failure(&ensure, denied, fixture.now);
    assert_eq!(fixture.condition("ensure here/network/nodes"), Some(Condition::OperatorAction));

    let mut fixture = PlanFixture::converged(&small(1));
    fixture.disable("agents-1", "engine");
    fixture.set_phase("agents-1", "runtime", Phase::Settling);
    assert_eq!(
        fixture.condition("engine on agents-1"),
        Some(Condition::Component { component: component("runtime") })
    );
    assert_eq!(
        fixture.condition("runtime on agents-1"),
        Some(Condition::Checks { component: component("runtime") })
    );
    let bundle = blob("engine").digest;
    for master in ["masters-1", "masters-2", "masters-3"] {
        fixture.edit_status(master, |status| {
            status.blobs.remove(&bundle);
        });
        fixture.observed.nodes.get_mut(&name(master)).expect("the node is observed").uploaded.clear();
    }
    assert_eq!(
        fixture.condition("engine on agents-1"),
        Some(Condition::Bundle { component: component("engine") })
    );
    let observed_resource =
        fixture.observed.resources.get_mut(&machine("agents-1")).expect("the machine exists");
    observed_resource.machine.as_mut().expect("a machine").power = PowerState::Paused;
    assert_eq!(fixture.condition("node agents-1"), Some(Condition::Machine));
    let reason = "no response".to_owned();
    fixture.observed.unobserved.push(UnobservedSite { site: site(), kind: None, reason });
    assert_eq!(fixture.condition("here/network/nodes"), Some(Condition::Site { site: site() }));
}

#[test]
fn manifest_and_agent_waits_report_their_conditions() {
    let mut fixture = PlanFixture::converged(&small(1));
    let observed_node = fixture.observed.nodes.get_mut(&name("agents-1")).expect("the node is observed");
    let published = observed_node.published.as_mut().expect("the node has a manifest");
    published.generation += 1;
    published.content = castrum_model::names::Digest::of(b"other");
    let generation = published.generation;
    assert_eq!(fixture.condition("node agents-1"), Some(Condition::Manifest { generation }));
    let observed_node = fixture.observed.nodes.get_mut(&name("agents-1")).expect("the node is observed");
    (observed_node.heartbeat, observed_node.awaited_since) = (None, Some(fixture.now));
    assert_eq!(fixture.condition("node agents-1"), Some(Condition::Agent { reconnect: false }));
    fixture.observed.record_deletion(&machine("agents-1"));
    fixture.disable("masters-1", "panel");
    assert_eq!(fixture.condition("panel on masters-1"), Some(Condition::Addresses));
}

#[test]
fn failing_check_reports_its_next_run_and_its_timeout() {
    let mut fixture = PlanFixture::converged(&small(1));
    fixture.set_phase("agents-1", "gauge", Phase::Settling);
    let (check, every) = {
        let intervals = fixture.desired.renderer.check_intervals(&component("gauge"));
        let (check, every) = intervals.first_key_value().expect("a check");
        ((*check).to_owned(), u64::from(*every) * 1000)
    };
    fixture.edit_status("agents-1", |status| {
        let verdict = Verdict::Critical;
        let output = "refused".to_owned();
        let at = Timestamp(status.at.0 - 700);
        let result = CheckResult { verdict, since: at, at, output, is_leader: false };
        status
            .components
            .get_mut(&component("gauge"))
            .expect("the component is installed")
            .checks
            .insert(check, result);
    });
    let heartbeat = fixture.observed.nodes[&name("agents-1")].heartbeat.as_ref().expect("a heartbeat").at;
    let (_, explanation) = explain_wait(&fixture, "gauge on agents-1");
    assert_eq!(explanation.next_check, Some(Timestamp(heartbeat.0 + every - 700)));
    assert_eq!(explanation.last_seen_at, Some(heartbeat));
    let ready_timeout = fixture.desired.limits.ready_seconds;
    assert_eq!(explanation.timeout_seconds, Some(ready_timeout));
    let own =
        fixture.observed.nodes[&name("agents-1")].heartbeat.as_ref().expect("a heartbeat").status.clone();
    let since = own.components[&component("gauge")].since;
    assert_eq!(
        explanation.since,
        Timestamp(heartbeat.0 - own.at.since(since)),
        "the wait should start when the node says that the phase began"
    );
    assert_eq!(explanation.command.as_deref(), Some("node logs agents-1 gauge"));
    // A component without a process has no log, so the wait suggests `get checks` instead.
    fixture.set_phase("agents-1", "pool", Phase::Settling);
    assert_eq!(explain_wait(&fixture, "pool on agents-1").1.command.as_deref(), Some("get checks"));
    // A wait that has already failed has no timeout.
    fixture.now = fixture.now.plus(u64::from(ready_timeout) * 1000 * 2);
    for node in fixture.nodes() {
        fixture
            .observed
            .nodes
            .get_mut(&node)
            .expect("the node is observed")
            .heartbeat
            .as_mut()
            .expect("a heartbeat")
            .at = fixture.now;
    }
    let (blocked, explanation) = explain_wait(&fixture, "gauge on agents-1");
    assert_eq!((blocked.stalled, explanation.timeout_seconds), (true, None));
}

#[test]
fn wait_keeps_its_start_time_across_plans() {
    let mut fixture = PlanFixture::empty(&small(1));
    let mut waiting = WaitTracker::default();
    let mut plan = fixture.plan();
    waiting.track(&mut plan);
    let first = plan.blocked[0].since;
    fixture.observed.taken_at = fixture.observed.taken_at.plus(60_000);
    fixture.now = fixture.now.plus(60_000);
    let mut later = fixture.plan();
    assert!(later.blocked[0].since > first, "a single plan does not know the earlier start");
    waiting.track(&mut later);
    assert_eq!(later.blocked[0].since, first);
}

#[test]
fn stuck_node_agent_fails_with_its_own_message_after_the_ready_timeout() {
    let mut fixture = PlanFixture::converged(&small(2).limits(|limits| limits.ready_seconds = 5));
    let message = "write `/var/lib/castrum/state.json`: No space left on device: free up space on that disk";
    let report_problem = |fixture: &mut PlanFixture, problem: Option<&str>| {
        let heartbeat =
            fixture.observed.nodes[&name("agents-1")].heartbeat.as_ref().expect("the node has a heartbeat");
        let mut status = NodeStatus::clone(&heartbeat.status);
        (status.sequence, status.problem) = (status.sequence + 1, problem.map(str::to_owned));
        fixture.observed.record_status(status, 0, fixture.now);
    };
    report_problem(&mut fixture, Some(message));
    assert_eq!(fixture.plan().progress(), Progress::Pending);
    fixture.now = fixture.now.plus(4_000);
    report_problem(&mut fixture, Some(message));
    assert_eq!(fixture.plan().progress(), Progress::Pending, "the agent may still recover");
    fixture.now = fixture.now.plus(1_000);
    let reasons = |fixture: &PlanFixture| {
        let plan = fixture.plan();
        assert_eq!(plan.progress(), Progress::Partial, "{:#?}", plan.blocked);
        plan.failures.into_iter().map(|failure| failure.reason.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(reasons(&fixture), [format!("agents-1: {message}")]);

    fixture.edit_status("agents-1", |status| status.content = Some(Digest::of(b"older")));
    let observed_node = fixture.observed.nodes.get_mut(&name("agents-1")).expect("the node is observed");
    observed_node.published_at = Some(Timestamp(0));
    let generation = observed_node.published.as_ref().expect("the node has a manifest").generation;
    assert_eq!(
        reasons(&fixture),
        [format!("agents-1 has not applied manifest generation {generation}: {message}")]
    );

    let mut fixture = PlanFixture::converged(&small(2).limits(|limits| limits.ready_seconds = 5));
    report_problem(&mut fixture, Some(message));
    report_problem(&mut fixture, None);
    assert_eq!(fixture.plan().progress(), Progress::Converged, "the agent recovered");
}

/// A fleet that, like the real one, delivers no status until it has a master's address.
struct RelayedFleet {
    nodes: Arc<dyn Fleet>,
    reached: AtomicBool,
}

#[async_trait]
impl Fleet for RelayedFleet {
    fn set_endpoints(&self, nodes: Vec<NodeEndpoint>) {
        self.reached.fetch_or(nodes.iter().any(|reach| reach.role == Role::Master), Ordering::Relaxed);
        self.nodes.set_endpoints(nodes);
    }

    async fn wait_for_first_contact(&self) {
        self.nodes.wait_for_first_contact().await;
    }

    async fn enroll(&self, enrollment: &Enrollment) -> Result<(), Failure> {
        self.nodes.enroll(enrollment).await
    }

    async fn upload(
        &self,
        node: &NodeName,
        blobs: &[Blob],
        sent: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<(), Failure> {
        self.nodes.upload(node, blobs, sent).await
    }

    async fn publish(&self, manifests: &[Publication]) -> Result<BTreeMap<NodeName, String>, Failure> {
        self.nodes.publish(manifests).await
    }

    async fn decommission(
        &self,
        node: &NodeName,
        stage: DecommissionStep,
    ) -> Result<DecommissionProgress, Failure> {
        self.nodes.decommission(node, stage).await
    }

    async fn next_events(&self) -> Vec<FleetEvent> {
        if self.reached.load(Ordering::Relaxed) { self.nodes.next_events().await } else { pending().await }
    }
}

#[test]
fn wait_notices_masters_created_by_another_run() {
    on_sim(async {
        let harness = Harness::new(small(2), Settings::default());
        let (mut engine, _, _canceller) = harness.engine();
        engine.fleet = Arc::new(RelayedFleet { nodes: engine.fleet, reached: AtomicBool::new(false) });
        let desired = harness.desired();
        let healthy = async |observed: &Observed, now: Timestamp| {
            ClusterHealth::new(&desired, observed, &ObservedApi::Skipped, now).report().healthy
        };
        let within = |minutes: u64| harness.world.now().plus(minutes * 60_000);
        let stop_times = std::collections::BTreeMap::new();
        assert!(!engine.watch(&desired, &stop_times, within(1), healthy).await, "no run creates the cluster");
        let (became_healthy, applied) =
            tokio::join!(engine.watch(&desired, &stop_times, within(60), healthy), harness.apply());
        assert_eq!(applied.expect("manifests render").0.progress, Some(Progress::Converged));
        assert!(became_healthy, "the cluster is healthy, but the wait did not notice");

        let stop_times = [("agents-1".parse().expect("a name"), within(2))].into();
        assert!(!engine.watch(&desired, &stop_times, within(1), healthy).await, "an old heartbeat counted");
    });
}

#[test]
fn ready_timeout_starts_when_a_component_is_enabled() {
    let mut fixture = PlanFixture::converged(&small(1));
    fixture.disable("agents-1", "runtime");
    let long_ago = fixture.now.0 - u64::from(fixture.desired.limits.ready_seconds + 1) * 1000;
    let observed_node = fixture.observed.nodes.get_mut(&name("agents-1")).expect("the node is observed");
    observed_node.published_at = Some(Timestamp(long_ago));

    assert_eq!(fixture.newly_enabled("agents-1"), ["runtime"]);
    let failures = fixture.plan().failures;
    assert!(failures.is_empty(), "{failures:#?}");
}
