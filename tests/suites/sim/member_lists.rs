//! Membership changes that the planner derives from the recorded member lists, on hand-edited fixtures.

use std::collections::BTreeMap;

use castrum_model::manifest::MemberOperation;
use castrum_model::membership::{MemberChange, PendingMemberChange};
use castrum_model::names::{ComponentName, Role, Timestamp};
use castrum_model::resource::{ExistingMachine, ResourceSpec};
use castrum_model::status::Phase;
use castrum_planner::firewall::peers;
use castrum_planner::forecast::forecast;
use castrum_planner::membership::{MasterChangeError, masters_to_pin};
use castrum_planner::plan::{Action, FailureArea, Progress};
use castrum_planner::safety::check_disruption;
use castrum_tests::cluster::{Cluster, small, with_masters};
use castrum_tests::fixture::{PlanFixture, machine, name};
use castrum_tests::state::{DesiredFixture as _, StateFixture as _};
use serde_json::json;

fn component(text: &str) -> ComponentName {
    text.parse().expect("a valid name")
}

#[test]
fn config_change_of_masters_waits_until_failing_undeclared_members_are_removed() {
    let converged = PlanFixture::converged(&with_masters(5));
    let mut fewer = with_masters(3).set("store", "quota", json!(11));
    fewer.record.state.copy_membership(&converged.desired.state);
    let mut fixture = PlanFixture { desired: fewer.desired(), ..converged };
    for master in ["masters-4", "masters-5"] {
        fixture.set_phase(master, "store", Phase::Failing);
    }
    let steps = fixture.steps();
    assert!(
        !steps.iter().any(|step| step.starts_with("publish masters-")),
        "changing a master would leave only 2 of 5 members serving: {steps:?}"
    );
    assert_eq!(fixture.waits_for("change of masters-1"), "masters-4 to be removed as a member first");
}

#[test]
fn firewall_admits_undeclared_masters_while_they_are_members() {
    let three = PlanFixture::converged(&with_masters(3));
    let all = peers(&three.desired, &three.observed).masters;

    let mut one = with_masters(1);
    assert_ne!(peers(&one.desired(), &three.observed).masters, all);

    one.record.state.copy_membership(&three.desired.state);
    assert_eq!(peers(&one.desired(), &three.observed).masters, all);
}

#[test]
fn masters_that_have_not_joined_do_not_block_a_change() {
    let converged = PlanFixture::converged(&with_masters(3));
    let mut grown = with_masters(5).set("runtime", "level", json!(2));
    grown.record.state.copy_membership(&converged.desired.state);
    let mut fixture = PlanFixture { desired: grown.desired(), ..converged };
    for master in ["masters-2", "masters-3"] {
        fixture.set_phase(master, "panel", Phase::Failing);
    }
    let steps = fixture.steps();
    assert!(steps.iter().any(|step| step.starts_with("publish masters-2@")), "{steps:?}");
}

#[test]
fn unreachable_leaving_member_is_removed_before_a_healthy_one() {
    let converged = PlanFixture::converged(&with_masters(3));
    let mut fewer = with_masters(1);
    fewer.record.state.copy_membership(&converged.desired.state);
    fewer.record.state.edit_members(|members| {
        let store = members.get_mut("store").expect("the store has a member list");
        let executor = name("masters-1");
        let node = name("masters-3");
        let address = store.members[&node].address;
        *store =
            store.begin_change(PendingMemberChange { executor, kind: MemberChange::Remove, node, address });
    });
    let mut fixture = PlanFixture { desired: fewer.desired(), ..converged };
    let member_to_remove = |fixture: &PlanFixture| {
        fixture.plan().steps.into_iter().find_map(|step| match step.action {
            Action::SetMembers { member_list, .. } => member_list.change.map(|pending| pending.node),
            _ => None,
        })
    };
    assert_eq!(
        member_to_remove(&fixture),
        None,
        "no removal should start while that of masters-3 is pending"
    );
    let observed_node = fixture.observed.nodes.get_mut(&name("masters-2")).expect("the node is observed");
    observed_node.heartbeat.as_mut().expect("a heartbeat").at = Timestamp(0);
    assert_eq!(member_to_remove(&fixture), Some(name("masters-2")));
}

#[test]
fn adding_a_store_member_waits_for_checks_on_the_existing_members_only() {
    let converged = PlanFixture::converged(&with_masters(3));
    let mut cluster = with_masters(3);
    cluster.record.state.copy_membership(&converged.desired.state);
    cluster.record.state.edit_members(|members| {
        let store = members.get_mut("store").expect("the store has a member list");
        store.members.remove(&name("masters-3"));
    });
    let mut fixture = PlanFixture { desired: cluster.desired(), ..converged };
    for component in ["net", "pool", "store"] {
        fixture.disable("masters-3", component);
    }
    // The node cannot be healthy before it is added, so only the other members are checked.
    let waits = fixture.waits_for("members of store");
    assert!(waits.starts_with("check members of store to pass on masters-1"), "{waits}");
    assert!(waits.ends_with("before masters-3 is added"), "{waits}");
}

#[test]
fn master_replacement_with_the_most_progress_finishes_before_another_continues() {
    let mut fixture = PlanFixture::converged(&with_masters(5));
    let slow = name("masters-2");
    let fast = name("masters-4");
    fixture.desired.state.mark_for_replacement([slow.clone(), fast.clone()]);
    fixture.desired.state.edit_members(|members| {
        for (component, member_list) in members {
            member_list.members.remove(&fast);
            if component.as_str() != "store" {
                member_list.members.remove(&slow);
            }
        }
    });
    let steps = fixture.steps();
    assert!(steps.iter().any(|step| step.ends_with("masters-4")), "{steps:?}");
    assert_eq!(
        fixture.waits_for("members of store"),
        "",
        "the removal of masters-2 from the store should not start yet"
    );
}

#[test]
fn member_operation_goes_to_one_member_and_moves_if_that_member_is_lost() {
    let mut fixture = PlanFixture::converged(&small(1));
    let mut grown = small(1);
    grown.blueprint.groups.get_mut("masters").expect("a group").count = 5;
    let converged = fixture.desired.clone();
    fixture.desired = grown.desired();
    fixture.desired.state.copy_membership(&converged.state);
    let member_steps = |fixture: &PlanFixture| -> BTreeMap<String, Action> {
        let steps = fixture.plan().steps.into_iter();
        steps
            .filter(|step| step.id.to_string().starts_with("record members of"))
            .map(|step| (step.id.to_string(), step.action))
            .collect()
    };
    assert_eq!(member_steps(&fixture), BTreeMap::new(), "no new master has joined yet");
    // A member's machine is lost. A second member removes it, and a third takes over when the second is lost
    // too.
    let mut fixture = PlanFixture { desired: converged, ..PlanFixture::converged(&small(1)) };
    let gone = |fixture: &mut PlanFixture, node: &str| {
        fixture.observed.record_deletion(&machine(node));
        fixture.observed.nodes.get_mut(&name(node)).expect("the node is observed").heartbeat = None;
    };
    gone(&mut fixture, "masters-3");
    let begun = member_steps(&fixture);
    assert_eq!(begun.len(), 1, "{begun:?}");
    let Some(Action::SetMembers { component, member_list }) = begun.into_values().next() else {
        panic!("no member list step")
    };
    let executor = member_list.change.as_ref().expect("a change").executor.clone();
    assert_eq!((component.as_str(), executor.as_str()), ("store", "masters-1"));
    fixture.desired = fixture.desired.with_members(component.clone(), member_list);
    assert_eq!(member_steps(&fixture), BTreeMap::new(), "no second change starts concurrently");
    gone(&mut fixture, "masters-1");
    let again = member_steps(&fixture);
    let Some(Action::SetMembers { member_list, .. }) = again.into_values().next() else {
        panic!("no member list step")
    };
    assert_eq!(member_list.change.expect("a change").executor.as_str(), "masters-2");
}

#[test]
fn superseded_member_addition_is_undone_by_a_removal() {
    let store = component("store");
    let converged = PlanFixture::converged(&with_masters(3));
    let mut grown = with_masters(5);
    grown.record.state.copy_membership(&converged.desired.state);
    let executor = name("masters-1");
    let node = name("masters-4");
    let address = "10.0.0.99".parse().expect("a valid address");
    let pending = PendingMemberChange { executor, kind: MemberChange::Add, node: node.clone(), address };
    let member_list = converged.desired.state.members()[&store].begin_change(pending);
    let mut fixture =
        PlanFixture { desired: grown.desired().with_members(store.clone(), member_list), ..converged };
    let next = |fixture: &PlanFixture| {
        fixture.plan().steps.into_iter().find_map(|step| match step.action {
            Action::SetMembers { member_list, .. } => Some(member_list),
            _ => None,
        })
    };
    assert_eq!(next(&fixture), None, "the pending addition should be awaited");
    fixture.observed.record_deletion(&machine("masters-3"));
    fixture.observed.nodes.get_mut(&name("masters-3")).expect("the node is observed").heartbeat = None;
    let removal = next(&fixture).expect("no member is added while another is dead");
    let change = removal.change.clone().expect("a change");
    assert_eq!(
        (change.executor.as_str(), change.kind, &change.node),
        ("masters-1", MemberChange::Remove, &node)
    );
    // A member that may still run an earlier operation blocks all new operations.
    let mut elsewhere = fixture.clone();
    let other = elsewhere.observed.nodes.get_mut(&name("masters-2")).expect("the node is observed");
    let manifest = std::sync::Arc::make_mut(other.manifest.as_mut().expect("a manifest"));
    let kind = MemberChange::Add;
    let script = String::new();
    let operation = MemberOperation { serial: removal.serial - 1, kind, node: node.clone(), address, script };
    manifest.member_operations.insert(store.clone(), operation);
    assert_eq!(next(&elsewhere), None);
    fixture.desired = fixture.desired.with_members(store.clone(), removal.clone());
    let report_completed_operation = |fixture: &mut PlanFixture, serial| {
        fixture.edit_status("masters-1", |status| {
            status.components.get_mut(&store).expect("the component is installed").last_member_operation =
                Some(serial);
        });
    };
    report_completed_operation(&mut fixture, removal.serial - 1);
    assert_eq!(next(&fixture), None, "the addition ran, but the removal has not");
    report_completed_operation(&mut fixture, removal.serial);
    let done = next(&fixture).expect("the completed removal is recorded");
    assert!(done.change.is_none() && !done.members.contains_key(&node), "{done:?}");
}

#[test]
fn masters_are_unchanged_without_a_recorded_member_list() {
    // Undeclared masters are kept, and new ones are not added.
    let converged = PlanFixture::converged(&small(1));
    for (count, touched) in [(1, "masters-3"), (5, "masters-4")] {
        let mut other = small(1);
        other.blueprint.groups.get_mut("masters").expect("a group").count = count;
        let mut fixture = converged.clone();
        fixture.desired = other.desired();
        assert!(!fixture.steps().iter().any(|step| step.contains(touched)), "{:?}", fixture.steps());
        // With a recorded member list, both changes are planned.
        fixture.desired.state.set_members(converged.desired.state.members());
        let plan = fixture.plan();
        let worked_on = plan.steps.iter().map(|step| format!("{} {}", step.id, step.reason));
        let mut all = worked_on.chain(plan.blocked.iter().map(|blocked| blocked.subject.to_string()));
        assert!(all.any(|text| text.contains(touched)), "{plan:#?}");
        assert!(
            !plan.failures.iter().any(|failure| failure.area == FailureArea::Safety),
            "{:#?}",
            plan.failures
        );
    }
}

#[test]
fn masters_cannot_be_added_without_a_majority() {
    let converged = PlanFixture::converged(&small(1));
    let pinned = ["masters-1", "masters-2", "masters-3"].map(name).into();
    let declaring = |change: &dyn Fn(&mut castrum_config::blueprint::Blueprint)| {
        let mut cluster = small(1);
        change(&mut cluster.blueprint);
        let mut desired = cluster.desired();
        desired.state.set_members(converged.desired.state.members());
        desired
    };
    let masters = |count| {
        declaring(&move |blueprint| blueprint.groups.get_mut("masters").expect("a group").count = count)
    };
    for count in [1, 5] {
        assert!(masters_to_pin(&pinned, &masters(count), &converged.observed).is_ok(), "{count}");
    }
    let renamed = declaring(&|blueprint| {
        let group = blueprint.groups.remove("masters").expect("a group");
        blueprint.groups.insert("heads".parse().expect("a valid name"), group);
    });
    let heads = Ok(["heads-1", "heads-2", "heads-3"].map(name).into());
    assert_eq!(
        masters_to_pin(&pinned, &renamed, &converged.observed),
        heads,
        "the old masters add the new ones"
    );
    let mut observed = converged.observed.clone();
    observed.record_deletion(&machine("masters-3"));
    assert!(masters_to_pin(&pinned, &masters(5), &observed).is_ok(), "two of three masters are a majority");
    observed.record_deletion(&machine("masters-2"));
    let refused = masters_to_pin(&pinned, &masters(5), &observed);
    assert_eq!(refused, Err(MasterChangeError::NoMajority { present: 1, all: 3 }));
    let mut observed = converged.observed.clone();
    observed.record_deletion(&machine("masters-1"));
    assert!(
        masters_to_pin(&pinned, &masters(1), &observed).is_ok(),
        "the two leaving masters can add the re-created masters-1"
    );
}

#[test]
fn existing_host_cannot_become_a_master_under_another_name() {
    let converged = PlanFixture::converged(&small(1));
    let pinned = ["masters-1", "masters-2", "masters-3"].map(name).into();
    let mut cluster = small(1);
    let group = cluster.blueprint.groups.remove("masters").expect("a group");
    cluster.blueprint.groups.insert("heads".parse().expect("a valid name"), group);
    let mut desired = cluster.desired();
    desired.state.set_members(converged.desired.state.members());
    let host_id = converged.observed.resources[&machine("masters-2")].id.clone();
    for (path, spec) in std::sync::Arc::make_mut(&mut desired.resources).iter_mut() {
        if let (ResourceSpec::Machine(spec), "heads-1") = (spec, path.name.as_str()) {
            let address = host_id.clone();
            let none = None::<String>;
            let user = none.clone();
            let key = none.clone();
            let host_key = none;
            spec.existing = Some(ExistingMachine {
                public_address: None,
                address,
                node_name: None,
                private_address: None,
                port: None,
                user,
                key,
                host_key,
            });
        }
    }
    let refused = masters_to_pin(&pinned, &desired, &converged.observed);
    let node = name("heads-1");
    let member = name("masters-2");
    assert_eq!(refused, Err(MasterChangeError::HostRenamed { node, member }));
}

/// Removed masters no longer count towards quorum.
#[test]
fn renaming_the_master_group_passes_the_disruption_check() {
    let stack = castrum_tests::stack::example();
    let cluster = |masters| Cluster::new(stack.clone()).group(masters, Role::Master, 3);
    let converged = PlanFixture::converged(&cluster("masters"));
    let mut other = cluster("heads");
    other.record.state.copy_membership(&converged.desired.state);
    let desired = other.desired();
    let preview = forecast(&desired, &converged.observed, converged.now).expect("manifests render");
    assert_eq!(preview.progress, Progress::Converged);
    let report = check_disruption(&desired, &converged.observed, &preview, &[], converged.now);
    assert!(report.is_safe(), "{:#?}", report.violations);
}

/// Renders the membership scripts of the example stack for a cluster of three masters.
#[test]
fn membership_scripts_are_rendered_for_the_executing_member() {
    let stack = castrum_tests::stack::example();
    let cluster = Cluster::new(stack).group("masters", Role::Master, 3);
    let mut fixture = PlanFixture::converged(&cluster);
    let address = fixture.desired.state.members()[&component("etcd")].members[&name("masters-3")].address;
    for kind in [MemberChange::Add, MemberChange::Promote, MemberChange::Remove] {
        let component = component("etcd");
        let pending =
            PendingMemberChange { executor: name("masters-1"), kind, node: name("masters-3"), address };
        let member_list = fixture.desired.state.members()[&component].begin_change(pending);
        let converged = fixture.desired.clone();
        fixture.desired = converged.with_members(component.clone(), member_list);
        let mut recipients = fixture.plan().steps.into_iter().filter_map(|step| match step.action {
            Action::Publish { manifest, .. } => {
                Some((manifest.node.clone(), manifest.member_operations.clone()))
            }
            _ => None,
        });
        let (node, operations) = recipients.next().expect("a member receives the operation");
        assert_eq!((node.as_str(), operations.len(), recipients.next()), ("masters-1", 1, None));
        let script = &operations[&component].script;
        assert!(!script.contains("{{node") && script.contains("/opt/castrum/active/"), "{script}");
        let parsed = std::process::Command::new("sh").args(["-n", "-c", script]).output().expect("a shell");
        assert!(parsed.status.success(), "{script}");
        fixture.desired = converged;
    }
}
