//! Timeline tests for a finished run, a killed run and a run with many nodes.

use castrum_model::names::Timestamp;
use castrum_model::status::Phase;
use castrum_planner::event::{EVENT_FORMAT, Event, EventKind};
use castrum_planner::plan::{
    Blocked, Condition, FailureArea, FailureReason, PlanFailure, Progress, StepId, StepReason, Subject,
    WaitReason,
};
use castrum_planner::software::ReleaseAction;
use insta::assert_snapshot;

use super::fixtures::{T, component, node, opts, small};
use crate::view::json::timeline_json;
use crate::view::style::json_text;
use crate::view::timeline::{timeline, timeline_svg, timeline_text};

pub(super) fn at(ms: u64, kind: EventKind) -> Event {
    Event { format_version: EVENT_FORMAT, at: Timestamp(T + ms), run: "r1".to_owned(), kind }
}

fn ensure(path: &str) -> StepId {
    StepId::Ensure { path: path.parse().unwrap() }
}

fn begin(ms: u64, id: StepId) -> Event {
    at(ms, EventKind::StepStarted { id, reason: StepReason::Missing })
}

fn done(ms: u64, id: StepId) -> Event {
    at(ms, EventKind::StepDone { id, outcome: "created".to_owned() })
}

pub(super) fn phase(ms: u64, node_name: &str, name: &str, phase: Phase) -> Event {
    at(ms, EventKind::ComponentPhase { node: node(node_name), component: component(name), phase, note: None })
}

/// Returns the phase events of a component, from fetching to healthy.
fn component_run(from: u64, node_name: &str, name: &str) -> Vec<Event> {
    let phases = [Phase::Fetching, Phase::Preparing, Phase::Starting, Phase::Settling, Phase::Healthy];
    phases
        .into_iter()
        .zip(0..)
        .map(|(step, count)| phase(from + count * 800, node_name, name, step))
        .collect()
}

/// Returns the events of an `apply` of the small cluster, in which agents-2 never joins and one step fails
/// once.
pub(super) fn apply_events() -> Vec<Event> {
    let cluster = "0123456789ab".parse().unwrap();
    let mut events = vec![
        at(0, EventKind::RunStarted { command: "apply".to_owned(), cluster, user: None }),
        at(100, EventKind::Refreshed { resources: 0, reachable: 0, unobserved: 0 }),
        begin(150, ensure("here/image/debian-13")),
        begin(150, ensure("here/network/nodes")),
        done(400, ensure("here/network/nodes")),
        done(3_000, ensure("here/image/debian-13")),
    ];
    for name in ["masters-1", "masters-2", "masters-3", "agents-1", "agents-2", "public-1"] {
        let id = ensure(&format!("here/machine/{name}"));
        let later = if name.starts_with('m') { 0 } else { 1_500 };
        events.push(begin(3_050 + later, id.clone()));
        events.push(done(4_500 + later, id));
        if name.starts_with('m') {
            events.push(begin(4_600, StepId::Enroll { node: node(name) }));
            events.push(done(7_200, StepId::Enroll { node: node(name) }));
            events.push(at(7_300, EventKind::NodeJoined { node: node(name) }));
            events.push(at(7_900, EventKind::NodeReachable { node: node(name) }));
        } else if name != "agents-2" {
            events.push(at(12_000, EventKind::NodeReachable { node: node(name) }));
        }
        if name == "agents-1" {
            let message = "connection reset".to_owned();
            let retry_at = Some(Timestamp(T + 10_000));
            let id = StepId::Publish { node: node("agents-1"), generation: 1 };
            events.push(at(
                9_000,
                EventKind::StepFailed {
                    id,
                    message,
                    causes: Vec::new(),
                    hint: Some("check the network".to_owned()),
                    retry_at,
                    not_ready: false,
                },
            ));
        }
    }
    events.push(begin(8_000, StepId::Upload { node: node("masters-1") }));
    let id = StepId::Upload { node: node("masters-1") };
    events.push(at(9_000, EventKind::StepProgress { id, done: 40 << 20, total: 80 << 20 }));
    events.push(done(10_000, StepId::Upload { node: node("masters-1") }));
    for name in ["masters-1", "masters-2", "masters-3"] {
        events.push(begin(10_050, StepId::Publish { node: node(name), generation: 1 }));
        events.push(done(10_100, StepId::Publish { node: node(name), generation: 1 }));
        events.extend(component_run(10_200, name, "engine"));
        events.extend(component_run(14_200, name, "store"));
        events.extend(component_run(17_500, name, "tasks"));
    }
    for name in ["agents-1", "public-1"] {
        events.extend(component_run(12_100, name, "engine"));
        events.extend(component_run(17_500, name, "tasks"));
    }
    events.extend(component_run(20_800, "public-1", "edge"));
    events.push(waiting(20_000));
    let failure = PlanFailure {
        subject: Subject::Node { node: node("agents-2") },
        reason: FailureReason::MachinePaused,
        since: Timestamp(T + 6_000),
        area: FailureArea::Boot,
    };
    events.push(at(21_000, EventKind::MarkedFailed { failure: failure.clone() }));
    events.push(at(24_100, EventKind::Notice { text: "the edge is responding".to_owned() }));
    events.push(at(
        24_200,
        EventKind::RunFinished { progress: Some(Progress::Partial), failures: vec![failure], code: 30 },
    ));
    events.sort_by_key(|event| event.at);
    events
}

pub(super) fn waiting(ms: u64) -> Event {
    let blocked = ["agents-1", "public-1"].map(|name| Blocked {
        subject: Subject::Component { component: component("tasks"), node: node(name) },
        waits_for: WaitReason::Checks { component: component("tasks") },
        condition: Condition::Agent { reconnect: false },
        since: Timestamp(T + 17_500),
        last_seen: "tasks starting".to_owned(),
        node: Some(node(name)),
        stalled: false,
    });
    at(ms, EventKind::Waiting { blocked: blocked.into() })
}

#[test]
fn finished_run_is_drawn_as_text_json_and_svg() {
    let case = small();
    let timeline = timeline(&apply_events(), Some(&case.stack)).unwrap();
    assert_snapshot!(timeline_text(&timeline, &opts(100)));
    assert_snapshot!("a_run_as_svg", timeline_svg(&timeline));
    assert_snapshot!("a_run_as_json", json_text(&timeline_json(&timeline)["critical"]));
}

#[test]
fn critical_path_follows_dependencies() {
    let case = small();
    let timeline = timeline(&apply_events(), Some(&case.stack)).unwrap();
    let labels: Vec<_> = timeline.critical.iter().map(|link| link.label.clone()).collect();
    assert_eq!(labels.last().map(String::as_str), Some("edge"));
    assert_eq!(labels.first().map(String::as_str), Some("ensure here/image/debian-13"));
    let at = |name: &str| labels.iter().position(|label| label == name).unwrap();
    assert!(
        at("machine") < at("upload")
            && at("upload") < at("store")
            && at("store") < at("tasks")
            && at("tasks") < at("edge")
    );
}

#[test]
fn killed_run_is_drawn_with_unfinished_spans() {
    let events: Vec<_> = apply_events().into_iter().filter(|event| event.at.0 < T + 13_000).collect();
    let timeline = timeline(&events, None).unwrap();
    assert_eq!(timeline.code, None);
    assert_snapshot!(timeline_text(&timeline, &opts(100)));
    assert!(timeline_svg(&timeline).contains("killed or still running"));
    assert_eq!(timeline_json(&timeline)["finished"], false);
}

#[test]
fn timeline_is_drawn_wherever_the_event_log_ends() {
    let events = apply_events();
    assert!(timeline(&[], None).is_none());
    for count in 1..events.len() {
        let timeline = timeline(&events[..count], None).unwrap();
        for width in [0, 1, 20, 300] {
            assert!(timeline_text(&timeline, &opts(width)).ends_with('\n'));
        }
        assert!(timeline_svg(&timeline).ends_with("</svg>\n"));
    }
}

#[test]
fn many_nodes_share_rows() {
    let mut events = vec![at(0, EventKind::Interrupted)];
    for number in 1..=1000 {
        let name = format!("agents-{number}");
        events.push(begin(10, ensure(&format!("here/machine/{name}"))));
        events.push(done(1_000 + number, ensure(&format!("here/machine/{name}"))));
        events.push(at(3_000 + number, EventKind::NodeReachable { node: node(&name) }));
        events.extend(component_run(4_000 + number, &name, "engine"));
    }
    let timeline = timeline(&events, None).unwrap();
    assert_snapshot!(timeline_text(&timeline, &opts(100)));
    let svg = timeline_svg(&timeline);
    assert!(svg.contains("agents (1000)") && svg.len() < 20_000, "{} bytes", svg.len());
}

#[test]
fn run_that_changes_only_software_has_a_bar_for_each_release() {
    let text = |id: StepId| {
        timeline_text(&timeline(&[begin(0, id.clone()), done(4_000, id)], None).unwrap(), &opts(80))
    };
    let release = text(StepId::Release { name: "db".parse().unwrap(), action: ReleaseAction::Install });
    assert!(release.lines().any(|line| line.starts_with("db ") && line.contains("rrr|")), "{release}");
    let other = text(StepId::ResolveImages);
    assert!(!other.contains("unfinished\n"), "a run without bars should have no legend:\n{other}");
}
