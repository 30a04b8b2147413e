//! What machines lack: who is set aside for it, and whom that holds up.

use castrum_model::diagnostic::Severity;
use castrum_model::names::{Digest, Role, Timestamp};
use castrum_model::preflight::{Lack, Report, Subject};
use castrum_model::status::Phase;
use castrum_planner::plan::{Action, Area, Gate, Progress};
use castrum_tests::cluster::small;
use castrum_tests::fixture::{Sketch, name};

#[test]
fn a_machine_that_lacks_something_is_set_aside_after_some_looks_and_holds_up_nobody_else() {
    let mut sketch = Sketch::whole(&small(2));
    sketch.phase("agents-1", "runtime", Phase::Waiting);
    sketch.observed.listening_since = None;
    let asked = sketch.desired.preflight[&Role::Agent].of.clone();
    let lack = Lack {
        subject: Subject::Ports,
        severity: Severity::Error,
        said: "port 1/tcp is held by `nc` (pid 7)".to_owned(),
        remedy: "stop that program".to_owned(),
        peer: None,
    };
    let report = |of: &Digest, attempt, holds| Report {
        of: of.clone(),
        at: Timestamp(0),
        attempt,
        lacks: vec![lack.clone()],
        holds,
    };
    let mut judged = |report: Report| {
        sketch.says("agents-1", |status| status.preflight = Some(report));
        let plan = sketch.plan();
        let debt = plan.debt.iter().find(|debt| debt.subject.to_string() == "agents-1").cloned();
        let waits = plan.blocked.iter().any(|b| b.gate == Gate::Preflight && b.by_debt == debt.is_some());
        (debt, waits, plan.progress())
    };
    let (debt, waits, progress) = judged(report(&asked, 2, true));
    assert_eq!((debt, waits, progress), (None, true, Progress::Pending));
    let (debt, waits, progress) = judged(report(&asked, 3, true));
    let debt = debt.expect("debt");
    assert_eq!((debt.area, waits, progress), (Area::Preflight, true, Progress::Partial));
    let reason = "preflight: ports: port 1/tcp is held by `nc` (pid 7): stop that program";
    assert_eq!(debt.reason.to_string(), reason);
    // What it found for other demands, or while it carries something, says nothing of now.
    assert!(matches!(judged(report(&Digest::of(b"other"), 9, true)), (None, false, Progress::Pending)));
    assert!(matches!(judged(report(&asked, 9, false)), (None, false, Progress::Pending)));
}

#[test]
fn what_was_lacking_before_a_run_began_is_looked_at_again_first() {
    let mut sketch = Sketch::whole(&small(2));
    complaining(&mut sketch, &[("agents-1", &["agents-2"])]);
    let report_at = |sketch: &mut Sketch, at| {
        sketch.says("agents-1", |status| {
            status.preflight.as_mut().expect("a report").at = Timestamp(at);
            status.at = Timestamp(60_000);
        });
        sketch.observed.nodes.get_mut(&name("agents-1")).expect("known").heard.as_mut().expect("heard").at =
            sketch.now;
    };
    sketch.observed.listening_since = Some(sketch.now);
    report_at(&mut sketch, 55_000);
    assert_eq!(set_aside(&sketch), Vec::<String>::new());
    assert_eq!(sketch.plan().wake_at, Some(sketch.now.plus(20_000)));
    report_at(&mut sketch, 60_000);
    assert_eq!(set_aside(&sketch), ["agents-1"]);
    // One that does not look again is judged all the same.
    report_at(&mut sketch, 55_000);
    sketch.observed.listening_since = Some(Timestamp(sketch.now.0 - 20_000));
    assert_eq!(set_aside(&sketch), ["agents-1"]);
}

/// What nodes of the sketch that carry nothing yet found of each other.
fn complaining(sketch: &mut Sketch, complaints: &[(&str, &[&str])]) {
    sketch.observed.listening_since = None;
    for (node, peers) in complaints {
        let role = sketch.desired.nodes[&name(node)].role;
        let of = sketch.desired.preflight[&role].of.clone();
        let lack = |peer: &&str| Lack {
            subject: Subject::Reach,
            severity: Severity::Error,
            said: format!("{peer} cannot be reached"),
            remedy: "let packets pass".to_owned(),
            peer: Some(name(peer)),
        };
        let lacks = peers.iter().map(lack).collect();
        let report = Report { of, at: Timestamp(0), attempt: 3, lacks, holds: true };
        sketch.says(node, |status| status.preflight = Some(report));
    }
}

fn set_aside(sketch: &Sketch) -> Vec<String> {
    sketch.plan().debt.into_iter().map(|debt| debt.subject.to_string()).collect()
}

#[test]
fn of_nodes_that_do_not_reach_each_other_the_one_is_set_aside_of_whom_most_complain() {
    let mut sketch = Sketch::whole(&small(3));
    let all = ["masters-1", "masters-3", "agents-1"];
    complaining(
        &mut sketch,
        &[("masters-2", &all), ("masters-1", &["masters-2"]), ("masters-3", &["masters-2"])],
    );
    complaining(&mut sketch, &[("agents-1", &["masters-2"])]);
    assert_eq!(set_aside(&sketch), ["masters-2"]);
    // The others are excused what is between them and it.
    let excused = |sketch: &Sketch, node: &str| {
        let published = sketch.plan().steps.into_iter().find_map(|step| match step.action {
            Action::Publish { manifest, .. } if manifest.node.as_str() == node => Some(manifest),
            _ => None,
        });
        published.map(|manifest| manifest.excused.iter().map(ToString::to_string).collect::<Vec<_>>())
    };
    assert_eq!(excused(&sketch, "agents-1"), Some(vec!["masters-2".to_owned()]));
    // Once one of them goes on, its complaint sets nobody aside, and it stays excused.
    sketch.says("agents-1", |status| status.preflight.as_mut().expect("a report").holds = false);
    assert_eq!(excused(&sketch, "agents-1"), Some(vec!["masters-2".to_owned()]));
}

#[test]
fn of_two_nodes_that_do_not_reach_each_other_an_agent_is_set_aside_rather_than_a_master() {
    let mut sketch = Sketch::whole(&small(2));
    complaining(&mut sketch, &[("masters-1", &["agents-1"]), ("agents-1", &["masters-1"])]);
    assert_eq!(set_aside(&sketch), ["agents-1"]);
    // One that goes on already is never the one.
    sketch.says("agents-1", |status| status.preflight = None);
    assert_eq!(set_aside(&sketch), ["masters-1"]);
    complaining(&mut sketch, &[("masters-1", &[])]);
    assert_eq!(set_aside(&sketch), Vec::<String>::new());
}

#[test]
fn nobody_is_judged_by_those_alone_who_have_looked_first() {
    let mut sketch = Sketch::whole(&small(3));
    complaining(&mut sketch, &[("masters-1", &["masters-2", "masters-3"]), ("masters-2", &["masters-1"])]);
    complaining(&mut sketch, &[("masters-3", &["masters-2", "agents-1"]), ("agents-1", &["masters-2"])]);
    let looked = |sketch: &mut Sketch, attempt| {
        sketch.says("agents-1", |status| status.preflight.as_mut().expect("a report").attempt = attempt);
    };
    looked(&mut sketch, 2);
    assert_eq!(set_aside(&sketch), Vec::<String>::new());
    looked(&mut sketch, 3);
    assert_eq!(set_aside(&sketch), ["masters-3", "masters-2"]);
}
