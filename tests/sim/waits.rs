//! Waits: each says as data what it waits for, and what is known of when that will be looked at, given up, or opened.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use castrum::view::condition::Gate as Awaited;
use castrum::view::get::Subject;
use castrum_model::availability::{Leave, Left};
use castrum_model::manifest::Blob;
use castrum_model::names::{Digest, NodeName, Role, Timestamp};
use castrum_model::resource::{Blind, PowerState};
use castrum_model::status::{CheckResult, NodeStatus, Phase, Verdict};
use castrum_model::wire::Published;
use castrum_planner::explain::Outlook;
use castrum_planner::history::Waiting;
use castrum_planner::observed::{Failed, Observed};
use castrum_planner::plan::{Blocked, Gate, Progress, StepId, WaitReason};
use castrum_provider::{Enrollment, Failure, Fleet, News, Publication, Reach};
use castrum_provider_sim::Settings;
use castrum_tests::cluster::{blob, site, small};
use castrum_tests::fixture::{Sketch, machine, name};
use castrum_tests::harness::{Rig, on_sim};
use castrum_tests::state::DesiredFixture as _;

fn outlook(sketch: &Sketch, subject: &str) -> (Blocked, Outlook) {
    let blocked = sketch.plan().blocked.into_iter().find(|blocked| blocked.subject.to_string() == subject);
    let blocked = blocked.unwrap_or_else(|| panic!("{subject} does not wait"));
    let outlook = blocked.outlook(&sketch.desired, &sketch.observed);
    (blocked, outlook)
}

fn component(name: &str) -> castrum_model::names::ComponentName {
    name.parse().expect("a name")
}

#[test]
fn what_ran_before_a_change_opens_nothing_that_is_waited_for() {
    let mut sketch = Sketch::whole(&small(1));
    let open = |sketch: &Sketch, gate: &str| {
        let gate: Awaited = gate.parse().expect("a gate");
        gate.evaluate(&sketch.desired, &sketch.observed, sketch.now).open
    };
    let gates = ["healthy", "node/agents-1/healthy", "component/runtime"];
    assert!(gates.iter().all(|gate| open(&sketch, gate)));
    let seen = sketch.observed.nodes.get_mut(&name("agents-1")).expect("known");
    seen.published = Some(Published { generation: 99, content: Digest::of(b"next") });
    assert!(!gates.iter().any(|gate| open(&sketch, gate)));
    assert!(open(&sketch, "quorum") && open(&sketch, "node/masters-1/healthy"));
}

#[test]
fn every_command_that_a_wait_names_is_one() {
    let sketch = Sketch::whole(&small(1));
    let (node, check) = (name("agents-1"), "answers".to_owned());
    let names = ["store", "pool"].map(component);
    let mut gates = vec![
        Gate::Canary { node: node.clone() },
        Gate::Agent { again: true },
        Gate::Preflight,
        Gate::Somebody,
        Gate::Availability { workload: None },
    ];
    for component in names {
        let (node, check) = (node.clone(), check.clone());
        gates.push(Gate::Checks { component: component.clone() });
        gates.push(Gate::Component { component: component.clone() });
        gates.push(Gate::Replication { node, component, check });
    }
    for gate in gates {
        let (subject, node) =
            (castrum_planner::plan::Subject::Node { node: node.clone() }, Some(node.clone()));
        let (waits_for, last_seen, since, by_debt) = (WaitReason::Operator, String::new(), sketch.now, false);
        let blocked = Blocked { subject, waits_for, gate, since, last_seen, node, by_debt };
        let command = blocked.outlook(&sketch.desired, &sketch.observed).command.expect("a command");
        let line = format!("castrum {command} -f cluster.yaml");
        let parsed = castrum::command().try_get_matches_from(line.split(' '));
        let parsed = parsed.unwrap_or_else(|error| panic!("{line}: {error}"));
        if let Some(("get", arguments)) = parsed.subcommand() {
            let what = arguments.get_one::<String>("what").expect("what is listed");
            what.parse::<Subject>().unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }
}

#[test]
fn every_wait_says_its_gate() {
    let mut sketch = Sketch::empty(&small(1));
    let network = Gate::Resource { path: "here/network/nodes".parse().expect("a path") };
    assert_eq!(sketch.gate("here/machine/masters-1"), Some(network));
    let later = sketch.now.plus(500);
    let busy = Failed { message: "busy".to_owned(), at: None, retry_at: Some(later) };
    let ensure = StepId::Ensure { path: "here/network/nodes".parse().expect("a path") };
    sketch.observed.failed(&ensure, busy, sketch.now);
    assert_eq!(sketch.gate("ensure here/network/nodes"), Some(Gate::NextTry { at: later }));
    let denied = Failed { message: "no".to_owned(), ..Failed::default() };
    sketch.observed.failed(&ensure, denied, sketch.now);
    assert_eq!(sketch.gate("ensure here/network/nodes"), Some(Gate::Somebody));

    let mut sketch = Sketch::whole(&small(1));
    sketch.close("agents-1", "engine");
    sketch.phase("agents-1", "runtime", Phase::Settling);
    assert_eq!(sketch.gate("engine on agents-1"), Some(Gate::Component { component: component("runtime") }));
    assert_eq!(sketch.gate("runtime on agents-1"), Some(Gate::Checks { component: component("runtime") }));
    let bundle = blob("engine").digest;
    for master in ["masters-1", "masters-2", "masters-3"] {
        sketch.says(master, |status| {
            status.blobs.remove(&bundle);
        });
        sketch.observed.nodes.get_mut(&name(master)).expect("known").filled.clear();
    }
    assert_eq!(sketch.gate("engine on agents-1"), Some(Gate::Bundle { component: component("engine") }));
    let seen = sketch.observed.resources.get_mut(&machine("agents-1")).expect("made");
    seen.machine.as_mut().expect("a machine").power = PowerState::Paused;
    assert_eq!(sketch.gate("node agents-1"), Some(Gate::Machine));
    let reason = "no answer".to_owned();
    sketch.observed.blind.push(Blind { site: site(), kind: None, reason });
    assert_eq!(sketch.gate("here/network/nodes"), Some(Gate::Site { site: site() }));
}

#[test]
fn memberships_manifests_and_agents_have_their_gates() {
    let mut sketch = Sketch::whole(&small(1));
    sketch.close_everywhere("edge");
    sketch.close_everywhere("net");
    sketch.close_everywhere("pool");
    let pinned = [(component("pool"), name("masters-2"))].into();
    sketch.desired = sketch.desired.with_bootstrap_nodes(&pinned);
    assert_eq!(sketch.gate("pool on agents-1"), Some(Gate::Founding { component: component("pool") }));

    let mut sketch = Sketch::whole(&small(1));
    let seen = sketch.observed.nodes.get_mut(&name("agents-1")).expect("known");
    let published = seen.published.as_mut().expect("published");
    published.generation += 1;
    published.content = castrum_model::names::Digest::of(b"other");
    let generation = published.generation;
    assert_eq!(sketch.gate("node agents-1"), Some(Gate::Manifest { generation }));
    let seen = sketch.observed.nodes.get_mut(&name("agents-1")).expect("known");
    (seen.heard, seen.awaited_since) = (None, Some(sketch.now));
    assert_eq!(sketch.gate("node agents-1"), Some(Gate::Agent { again: false }));
    sketch.observed.gone(&machine("agents-1"));
    sketch.close("masters-1", "panel");
    assert_eq!(sketch.gate("panel on masters-1"), Some(Gate::Addresses));
}

#[test]
fn a_failing_check_says_when_it_is_run_next_and_how_long_it_is_waited_for() {
    let mut sketch = Sketch::whole(&small(1));
    sketch.phase("agents-1", "gauge", Phase::Settling);
    let (check, every) = {
        let intervals = sketch.desired.renderer.check_intervals(&component("gauge"));
        let (check, every) = intervals.first_key_value().expect("a check");
        ((*check).to_owned(), u64::from(*every) * 1000)
    };
    sketch.says("agents-1", |status| {
        let (verdict, seen) = (Verdict::Critical, "refused".to_owned());
        let at = Timestamp(status.at.0 - 700);
        let result = CheckResult { verdict, since: at, at, seen, leads: false };
        status.components.get_mut(&component("gauge")).expect("carried").checks.insert(check, result);
    });
    let heard = sketch.observed.nodes[&name("agents-1")].heard.as_ref().expect("heard").at;
    let (_, outlook) = outlook(&sketch, "gauge on agents-1");
    assert_eq!(outlook.next_check, Some(Timestamp(heard.0 + every - 700)));
    assert_eq!(outlook.last_seen_at, Some(heard));
    let settle = sketch.desired.limits.settle_seconds;
    assert_eq!(outlook.patience_seconds, Some(settle));
    let own = sketch.observed.nodes[&name("agents-1")].heard.as_ref().expect("heard").status.clone();
    let since = own.components[&component("gauge")].since;
    assert_eq!(outlook.since, Timestamp(heard.0 - own.at.since(since)), "as the node says");
    assert_eq!(outlook.command.as_deref(), Some("node logs agents-1 gauge"));
    // What has no process has no log.
    sketch.phase("agents-1", "pool", Phase::Settling);
    assert_eq!(self::outlook(&sketch, "pool on agents-1").1.command.as_deref(), Some("get checks"));
    // What is set aside is not given up again.
    sketch.now = sketch.now.plus(u64::from(settle) * 1000 * 2);
    for node in sketch.nodes() {
        sketch.observed.nodes.get_mut(&node).expect("known").heard.as_mut().expect("heard").at = sketch.now;
    }
    let (blocked, outlook) = self::outlook(&sketch, "gauge on agents-1");
    assert_eq!((blocked.by_debt, outlook.patience_seconds), (true, None));
}

#[test]
fn waits_go_back_to_when_they_were_first_seen() {
    let mut sketch = Sketch::empty(&small(1));
    let mut waiting = Waiting::default();
    let mut plan = sketch.plan();
    waiting.note(&mut plan);
    let first = plan.blocked[0].since;
    sketch.observed.taken_at = sketch.observed.taken_at.plus(60_000);
    sketch.now = sketch.now.plus(60_000);
    let mut later = sketch.plan();
    assert!(later.blocked[0].since > first, "a look of its own knows no better");
    waiting.note(&mut later);
    assert_eq!(later.blocked[0].since, first);
}

#[test]
fn an_agent_that_cannot_go_on_is_named_with_what_it_says_and_waited_for_no_longer_than_its_node() {
    let mut sketch = Sketch::whole(&small(2).limits(|limits| limits.settle_seconds = 5));
    let said = "write `/var/lib/castrum/ledger.json`: No space left on device: make room on that disk";
    let says = |sketch: &mut Sketch, problem: Option<&str>| {
        let heard = sketch.observed.nodes[&name("agents-1")].heard.as_ref().expect("it was heard");
        let mut status = NodeStatus::clone(&heard.status);
        (status.sequence, status.problem) = (status.sequence + 1, problem.map(str::to_owned));
        sketch.observed.hear(status, 0, sketch.now);
    };
    says(&mut sketch, Some(said));
    assert_eq!(sketch.plan().progress(), Progress::Pending);
    sketch.now = sketch.now.plus(4_000);
    says(&mut sketch, Some(said));
    assert_eq!(sketch.plan().progress(), Progress::Pending, "it may go on by itself");
    sketch.now = sketch.now.plus(1_000);
    let told = |sketch: &Sketch| {
        let plan = sketch.plan();
        assert_eq!(plan.progress(), Progress::Partial, "{:#?}", plan.blocked);
        plan.debt.into_iter().map(|debt| debt.reason.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(told(&sketch), [format!("agents-1: {said}")]);

    sketch.says("agents-1", |status| status.content = Some(Digest::of(b"older")));
    let seen = sketch.observed.nodes.get_mut(&name("agents-1")).expect("known");
    seen.published_at = Some(Timestamp(0));
    let generation = seen.published.as_ref().expect("published").generation;
    assert_eq!(told(&sketch), [format!("agents-1 has not taken up generation {generation}: {said}")]);

    let mut sketch = Sketch::whole(&small(2).limits(|limits| limits.settle_seconds = 5));
    says(&mut sketch, Some(said));
    says(&mut sketch, None);
    assert_eq!(sketch.plan().progress(), Progress::Converged, "it goes on");
}

/// Nodes of whom only masters tell, as real ones do: nothing is heard before somebody was told where a master is.
struct ByMasters {
    nodes: Arc<dyn Fleet>,
    reached: AtomicBool,
}

#[async_trait]
impl Fleet for ByMasters {
    fn reach(&self, nodes: Vec<Reach>) {
        self.reached.fetch_or(nodes.iter().any(|reach| reach.role == Role::Master), Ordering::Relaxed);
        self.nodes.reach(nodes);
    }

    async fn first_contact(&self) {
        self.nodes.first_contact().await;
    }

    async fn enroll(&self, enrollment: &Enrollment) -> Result<(), Failure> {
        self.nodes.enroll(enrollment).await
    }

    async fn fill(
        &self,
        node: &NodeName,
        blobs: &[Blob],
        sent: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<(), Failure> {
        self.nodes.fill(node, blobs, sent).await
    }

    async fn publish(&self, manifests: &[Publication]) -> Result<BTreeMap<NodeName, String>, Failure> {
        self.nodes.publish(manifests).await
    }

    async fn leave(&self, node: &NodeName, leave: Leave) -> Result<Left, Failure> {
        self.nodes.leave(node, leave).await
    }

    async fn news(&self) -> Vec<News> {
        if self.reached.load(Ordering::Relaxed) { self.nodes.news().await } else { pending().await }
    }
}

#[test]
fn masters_that_are_made_while_somebody_waits_are_heard() {
    on_sim(async {
        let rig = Rig::new(small(2), Settings::default());
        let (mut engine, _, _canceller) = rig.engine();
        engine.fleet = Arc::new(ByMasters { nodes: engine.fleet, reached: AtomicBool::new(false) });
        let desired = rig.desired();
        let healthy =
            |observed: &Observed, now: Timestamp| Awaited::Healthy.evaluate(&desired, observed, now).open;
        let within = |minutes: u64| rig.world.now().plus(minutes * 60_000);
        assert!(!engine.watch(&desired, within(1), healthy).await, "nobody makes it");
        let (is_open, applied) = tokio::join!(engine.watch(&desired, within(60), healthy), rig.apply());
        assert_eq!(applied.expect("rendered").0.progress, Some(Progress::Converged));
        assert!(is_open, "it is healthy, and nobody heard of it");
    });
}
