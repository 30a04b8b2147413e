//! The planner's list of WireGuard peers, and the switch of a running cluster. `make test-wireguard` has the real tunnel.

use castrum_model::names::{Role, Timestamp};
use castrum_model::wireguard::{PathCondition, PathReport, PeerList, Report};
use castrum_planner::plan::Action;
use castrum_planner::record::StateChange;
use castrum_planner::wireguard::paths::{self, PathCause};
use castrum_tests::cluster::kubernetes;
use castrum_tests::fixture::{PlanFixture, machine, name};

fn converged() -> PlanFixture {
    let cluster = kubernetes("wireguard").group("masters", Role::Master, 1).group("agents", Role::Agent, 2);
    PlanFixture::converged(&cluster)
}

fn recorded(fixture: &PlanFixture) -> PeerList {
    fixture.desired.state.wireguard().expect("a list").clone()
}

fn planned_list(fixture: &PlanFixture) -> Option<PeerList> {
    fixture.plan().steps.into_iter().find_map(|step| match step.action {
        Action::SetPeers { list, .. } => Some(list),
        _ => None,
    })
}

fn edit_report(fixture: &mut PlanFixture, node: &str, change: impl FnOnce(&mut Report)) {
    fixture.edit_status(node, |status| change(status.wireguard.as_mut().expect("a report")));
}

fn report_silence(fixture: &mut PlanFixture, node: &str, peer: &str) {
    let path = PathReport { peer: name(peer), condition: PathCondition::Silent };
    edit_report(fixture, node, |report| report.paths = vec![path]);
}

#[test]
fn node_can_change_its_key_but_not_take_that_of_another() {
    let mut fixture = converged();
    let list = recorded(&fixture);
    assert!(list.is_active && list.nodes.values().all(|node| node.key.is_some()), "{list:?}");

    let stolen = list.nodes["masters-1"].key.clone().expect("a key");
    edit_report(&mut fixture, "agents-1", |report| report.public_key = stolen);
    assert_eq!(planned_list(&fixture), None);

    let new = Report::assumed(&name("other"), 0).public_key;
    edit_report(&mut fixture, "agents-1", |report| report.public_key = new.clone());
    let next = planned_list(&fixture).expect("a new list");
    assert_eq!(next.nodes["agents-1"].key, Some(new));
    assert!(next.serial > list.serial);
}

#[test]
fn silent_node_keeps_its_key_until_it_is_removed() {
    let mut fixture = converged();
    fixture.observed.nodes.remove("agents-2");
    assert_eq!(planned_list(&fixture), None);

    std::sync::Arc::make_mut(&mut fixture.desired.nodes).remove("agents-2");
    assert_eq!(planned_list(&fixture), None, "its volumes may still have to move");

    fixture.observed.record_deletion(&machine("agents-2"));
    assert!(!planned_list(&fixture).expect("a new list").nodes.contains_key("agents-2"));
}

#[test]
fn run_waits_until_every_node_has_applied_the_list() {
    let mut fixture = converged();
    edit_report(&mut fixture, "agents-1", |report| report.serial = 1);

    let blocked = fixture.plan().blocked;
    assert!(blocked.iter().any(|wait| wait.last_seen.contains("newest list of peers")), "{blocked:?}");
}

#[test]
fn switch_waits_for_every_node_and_every_path() {
    let mut fixture = converged();
    let list = recorded(&fixture);
    fixture.desired.state.apply(StateChange::SetPeers(PeerList {
        serial: list.serial + 1,
        is_active: false,
        ..list
    }));
    let switches = |fixture: &PlanFixture| planned_list(fixture).is_some_and(|list| list.is_active);
    assert!(switches(&fixture));

    let mut blocked = fixture.clone();
    report_silence(&mut blocked, "agents-1", "masters-1");
    assert!(!switches(&blocked));

    fixture.observed.nodes.remove("agents-2");
    assert!(!switches(&fixture));
}

#[test]
fn heartbeats_tell_a_blocked_port_from_a_dead_peer() {
    let mut fixture = converged();
    report_silence(&mut fixture, "agents-1", "agents-2");
    let cause = |fixture: &PlanFixture| {
        paths::of_node(&fixture.desired, &fixture.observed, &name("agents-1"))[0].cause
    };
    assert_eq!(cause(&fixture), PathCause::BlockedUdp);

    fixture.edit_status("agents-2", |status| status.wireguard = None);
    assert_eq!(cause(&fixture), PathCause::PeerNotConfigured);

    let peer = fixture.observed.nodes.get_mut("agents-2").and_then(|node| node.heartbeat.as_mut());
    peer.expect("a heartbeat").at = Timestamp(fixture.now.0 - 25_000);
    assert_eq!(cause(&fixture), PathCause::DeadPeer);
}
