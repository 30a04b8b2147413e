//! Feeds hand-written event sequences to the invariant checker.

use castrum_model::membership::{Member, MemberChange, MemberList, MemberOrigin, PendingMemberChange};
use castrum_model::names::{ComponentName, Timestamp};
use castrum_provider_sim::{SimEvent, SimEventKind};

use super::{InvariantChecker, ScenarioCommand, StepContext};
use crate::cluster::small;
use crate::fixture::name;

fn component(text: &str) -> ComponentName {
    text.parse().expect("a valid name")
}

/// The invariants that a sequence of events violates.
fn violated_invariants(events: &[(&str, SimEventKind)], member_lists: &[MemberList]) -> Vec<&'static str> {
    let desired = small(2).desired();
    let fault_free = false;
    let has_kills = false;
    let stale_ms = 0;
    let command = &ScenarioCommand::Reapply;
    let context = StepContext { desired: &desired, cli_count: 1, fault_free, has_kills, stale_ms, command };
    let mut checker = InvariantChecker::default();
    for member_list in member_lists {
        checker.on_member_list(&context, &component("store"), member_list);
    }
    for (nth, (node, kind)) in (1..).zip(events) {
        let at = Timestamp(nth * 100_000);
        let node = name(node);
        let kind = kind.clone();
        checker.on_event(&context, &SimEvent { at, node, kind });
    }
    checker.violations.into_iter().map(|violation| violation.rule).collect()
}

#[test]
fn manifest_for_a_previous_machine_enables_no_components() {
    let all = || vec![component("runtime"), component("engine")];
    let created = SimEventKind::Created;
    let healthy = SimEventKind::Healthy(component("runtime"));
    let again = [("agents-1", created.clone()), ("agents-1", healthy), ("agents-1", created)];
    let with = |last: SimEventKind| violated_invariants(&[&again[..], &[("agents-1", last)]].concat(), &[]);
    assert_eq!(with(SimEventKind::PublishedForOtherMachine(2)), Vec::<&str>::new());
    assert_eq!(with(SimEventKind::Published(2, all())), ["components are enabled in dependency order"]);
}

#[test]
fn checker_flags_a_member_removal_without_a_majority_and_a_deleted_member_machine() {
    let address = |nth: u8| std::net::IpAddr::from([10, 0, 0, nth]);
    let member = |nth| Member { address: address(nth), origin: MemberOrigin::Bootstrap, is_learner: false };
    let members = (1..=3).map(|nth| (name(&format!("masters-{nth}")), member(nth)));
    let first = MemberList { members: members.collect(), ..MemberList::default() };
    let kind = MemberChange::Remove;
    let node = name("masters-3");
    let removing = first.begin_change(PendingMemberChange {
        executor: name("masters-1"),
        kind,
        node,
        address: address(3),
    });
    let member_lists = [first, removing];
    let healthy = ["masters-1", "masters-2", "masters-3"];
    let healthy = healthy.map(|node| (node, SimEventKind::Healthy(component("store"))));
    let member_removed =
        ("masters-1", SimEventKind::MembersChanged(component("store"), kind, name("masters-3"), address(3)));
    let with =
        |more: &[(&str, SimEventKind)]| violated_invariants(&[&healthy[..], more].concat(), &member_lists);
    assert_eq!(with(std::slice::from_ref(&member_removed)), Vec::<&str>::new());
    let removed = ("masters-3", SimEventKind::Deleted(true));
    let violations = with(&[removed]);
    assert_eq!(violations, ["members are removed before their machines", "declared nodes are not removed"]);
    let published = SimEventKind::Published(1, Vec::new());
    let off = [
        ("masters-2", SimEventKind::PoweredOff),
        ("masters-3", SimEventKind::PoweredOff),
        ("masters-1", published),
    ];
    let majority = "membership changes need and keep a majority";
    assert_eq!(with(&[&off[..], &[member_removed]].concat()), [majority, majority]);
}
