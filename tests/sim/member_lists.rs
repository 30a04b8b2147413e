//! Charters: what is planned for members by what is written down of them, in worlds that are drawn by hand.

use std::collections::BTreeMap;

use castrum_config::stack::Stack;
use castrum_model::manifest::MemberOrder;
use castrum_model::membership::{MemberChange, Pending};
use castrum_model::names::{ComponentName, Role, Timestamp};
use castrum_model::resource::{ExistingMachine, ResourceSpec};
use castrum_model::status::Phase;
use castrum_planner::forecast::forecast;
use castrum_planner::membership::{OtherMasters, masters_to_pin};
use castrum_planner::plan::{Action, Area, Progress};
use castrum_planner::safety::prove;
use castrum_tests::cluster::{Cluster, small, with_masters};
use castrum_tests::fixture::{Sketch, machine, name};
use castrum_tests::state::{DesiredFixture as _, StateFixture as _};
use serde_json::json;

fn component(text: &str) -> ComponentName {
    text.parse().expect("a name")
}

#[test]
fn nobody_is_changed_while_members_that_are_declared_no_more_may_be_missed() {
    let whole = Sketch::whole(&with_masters(5));
    let mut fewer = with_masters(3).set("store", "quota", json!(11));
    fewer.lock.state.copy_membership(&whole.desired.state);
    let mut sketch = Sketch { desired: fewer.desired(), ..whole };
    for master in ["masters-4", "masters-5"] {
        sketch.phase(master, "store", Phase::Failing);
    }
    let steps = sketch.steps();
    assert!(
        !steps.iter().any(|step| step.starts_with("publish masters-")),
        "2 of 5 would be left: {steps:?}"
    );
    assert_eq!(sketch.waits("change of masters-1"), "masters-4 to be expelled first");
}

#[test]
fn who_is_a_member_of_nothing_yet_is_missed_by_nobody() {
    let whole = Sketch::whole(&with_masters(3));
    let mut grown = with_masters(5).set("runtime", "level", json!(2));
    grown.lock.state.copy_membership(&whole.desired.state);
    let mut sketch = Sketch { desired: grown.desired(), ..whole };
    for master in ["masters-2", "masters-3"] {
        sketch.phase(master, "panel", Phase::Failing);
    }
    let steps = sketch.steps();
    assert!(steps.iter().any(|step| step.starts_with("publish masters-2@")), "{steps:?}");
}

#[test]
fn who_leaves_and_is_silent_is_expelled_before_one_without_whom_it_is_missed() {
    let whole = Sketch::whole(&with_masters(3));
    let mut fewer = with_masters(1);
    fewer.lock.state.copy_membership(&whole.desired.state);
    fewer.lock.state.edit_members(|members| {
        let store = members.get_mut("store").expect("it has members");
        let (asked, node) = (name("masters-1"), name("masters-3"));
        let address = store.seats[&node].address;
        *store = store.asking(Pending { asked, what: MemberChange::Expel, node, address });
    });
    let mut sketch = Sketch { desired: fewer.desired(), ..whole };
    let expelled = |sketch: &Sketch| {
        sketch.plan().steps.into_iter().find_map(|step| match step.action {
            Action::Charter { charter, .. } => charter.change.map(|pending| pending.node),
            _ => None,
        })
    };
    assert_eq!(expelled(&sketch), None, "masters-3 is under way");
    let seen = sketch.observed.nodes.get_mut(&name("masters-2")).expect("known");
    seen.heard.as_mut().expect("heard").at = Timestamp(0);
    assert_eq!(expelled(&sketch), Some(name("masters-2")));
}

#[test]
fn who_lacks_a_seat_is_let_in_though_what_stands_on_that_has_one_for_it() {
    let whole = Sketch::whole(&with_masters(3));
    let mut cluster = with_masters(3);
    cluster.lock.state.copy_membership(&whole.desired.state);
    cluster.lock.state.edit_members(|members| {
        let store = members.get_mut("store").expect("it has members");
        store.seats.remove(&name("masters-3"));
    });
    let mut sketch = Sketch { desired: cluster.desired(), ..whole };
    for component in ["net", "pool", "store"] {
        sketch.close("masters-3", component);
    }
    // It is not well there before it is let in: only the others are asked whether all is well.
    let waits = sketch.waits("members of store");
    assert!(waits.starts_with("check members of store to be ok on masters-1"), "{waits}");
    assert!(waits.ends_with("before masters-3 is admitted"), "{waits}");
}

#[test]
fn nobody_joins_through_a_master_whose_machine_is_gone() {
    let mut sketch = Sketch::whole(&with_masters(3));
    let lost = sketch.desired.state.bootstrap_nodes()["pool"].clone();
    sketch.observed.gone(&machine(lost.as_str()));
    sketch.observed.nodes.get_mut(&lost).expect("known").heard = None;
    let next = sketch.plan().steps.into_iter().find_map(|step| match step.action {
        Action::Found { component, node, instead_of } if component.as_str() == "pool" => {
            Some((node, instead_of))
        }
        _ => None,
    });
    let (next, former) = next.expect("another founder");
    assert!(next != lost && former == Some(lost), "{next}");
}

#[test]
fn of_two_masters_that_are_replaced_the_one_that_is_furthest_comes_back_first() {
    let mut sketch = Sketch::whole(&with_masters(5));
    let (slow, fast) = (name("masters-2"), name("masters-4"));
    sketch.desired.state.mark_for_replacement([slow.clone(), fast.clone()]);
    sketch.desired.state.edit_members(|members| {
        for (component, charter) in members {
            charter.seats.remove(&fast);
            if component.as_str() != "store" {
                charter.seats.remove(&slow);
            }
        }
    });
    let steps = sketch.steps();
    assert!(steps.iter().any(|step| step.ends_with("masters-4")), "{steps:?}");
    assert_eq!(sketch.waits("members of store"), "", "masters-2 stays in it for now");
}

#[test]
fn a_change_is_asked_of_one_member_at_a_time_and_of_another_when_that_is_gone() {
    let mut sketch = Sketch::whole(&small(1));
    let mut grown = small(1);
    grown.blueprint.groups.get_mut("masters").expect("a group").count = 5;
    let whole = sketch.desired.clone();
    sketch.desired = grown.desired();
    sketch.desired.state.copy_membership(&whole.state);
    let asks = |sketch: &Sketch| -> BTreeMap<String, Action> {
        let steps = sketch.plan().steps.into_iter();
        steps
            .filter(|step| step.id.to_string().starts_with("members of"))
            .map(|step| (step.id.to_string(), step.action))
            .collect()
    };
    assert_eq!(asks(&sketch), BTreeMap::new(), "nobody new is heard yet");
    // The machine of a member is gone for good: it is expelled by another, and by a third when that goes as well.
    let mut sketch = Sketch { desired: whole, ..Sketch::whole(&small(1)) };
    let gone = |sketch: &mut Sketch, node: &str| {
        sketch.observed.gone(&machine(node));
        sketch.observed.nodes.get_mut(&name(node)).expect("known").heard = None;
    };
    gone(&mut sketch, "masters-3");
    let begun = asks(&sketch);
    assert_eq!(begun.len(), 1, "{begun:?}");
    let Some(Action::Charter { component, charter }) = begun.into_values().next() else {
        panic!("no charter")
    };
    let asked = charter.change.as_ref().expect("a change").asked.clone();
    assert_eq!((component.as_str(), asked.as_str()), ("store", "masters-1"));
    sketch.desired = sketch.desired.with_members(component.clone(), charter);
    assert_eq!(asks(&sketch), BTreeMap::new(), "the next is not begun beside it");
    gone(&mut sketch, "masters-1");
    let again = asks(&sketch);
    let Some(Action::Charter { charter, .. }) = again.into_values().next() else { panic!("no charter") };
    assert_eq!(charter.change.expect("a change").asked.as_str(), "masters-2");
}

#[test]
fn an_order_that_was_carried_out_after_all_is_undone_by_the_one_in_its_place() {
    let (store, whole) = (component("store"), Sketch::whole(&with_masters(3)));
    let mut grown = with_masters(5);
    grown.lock.state.copy_membership(&whole.desired.state);
    let (asked, node, address) = (name("masters-1"), name("masters-4"), "10.0.0.99".parse().expect("one"));
    let pending = Pending { asked, what: MemberChange::Admit, node: node.clone(), address };
    let charter = whole.desired.state.members()[&store].asking(pending);
    let mut sketch = Sketch { desired: grown.desired().with_members(store.clone(), charter), ..whole };
    let next = |sketch: &Sketch| {
        sketch.plan().steps.into_iter().find_map(|step| match step.action {
            Action::Charter { charter, .. } => Some(charter),
            _ => None,
        })
    };
    assert_eq!(next(&sketch), None, "it is waited for");
    sketch.observed.gone(&machine("masters-3"));
    sketch.observed.nodes.get_mut(&name("masters-3")).expect("known").heard = None;
    let instead = next(&sketch).expect("nobody is let in beside a dead one");
    let change = instead.change.clone().expect("a change");
    assert_eq!((change.asked.as_str(), change.what, &change.node), ("masters-1", MemberChange::Expel, &node));
    // Whoever was asked before and may still do it keeps everything else from being asked for.
    let mut elsewhere = sketch.clone();
    let other = elsewhere.observed.nodes.get_mut(&name("masters-2")).expect("known");
    let manifest = std::sync::Arc::make_mut(other.manifest.as_mut().expect("held"));
    let (what, script) = (MemberChange::Admit, String::new());
    let order = MemberOrder { serial: instead.serial - 1, what, node: node.clone(), address, script };
    manifest.orders.insert(store.clone(), order);
    assert_eq!(next(&elsewhere), None);
    sketch.desired = sketch.desired.with_members(store.clone(), instead.clone());
    let has_done = |sketch: &mut Sketch, serial| {
        sketch.says("masters-1", |status| {
            status.components.get_mut(&store).expect("carried").seated = Some(serial);
        });
    };
    has_done(&mut sketch, instead.serial - 1);
    assert_eq!(next(&sketch), None, "it has let the other in, and not expelled it yet");
    has_done(&mut sketch, instead.serial);
    let done = next(&sketch).expect("it has done that");
    assert!(done.change.is_none() && !done.seats.contains_key(&node), "{done:?}");
}

#[test]
fn masters_of_whom_nothing_is_written_down_stay() {
    // Those that are not declared any more are kept, and nobody is let in.
    let whole = Sketch::whole(&small(1));
    for (count, touched) in [(1, "masters-3"), (5, "masters-4")] {
        let mut other = small(1);
        other.blueprint.groups.get_mut("masters").expect("a group").count = count;
        let mut sketch = whole.clone();
        sketch.desired = other.desired().with_bootstrap_nodes(whole.desired.state.bootstrap_nodes());
        assert!(!sketch.steps().iter().any(|step| step.contains(touched)), "{:?}", sketch.steps());
        // Where it is written down, both are worked on.
        sketch.desired.state.set_members(whole.desired.state.members());
        let plan = sketch.plan();
        let worked_on = plan.steps.iter().map(|step| format!("{} {}", step.id, step.reason));
        let mut all = worked_on.chain(plan.blocked.iter().map(|blocked| blocked.subject.to_string()));
        assert!(all.any(|text| text.contains(touched)), "{plan:#?}");
        assert!(!plan.debt.iter().any(|debt| debt.area == Area::Safety), "{:#?}", plan.debt);
    }
}

#[test]
fn who_has_no_majority_lets_nobody_in() {
    let whole = Sketch::whole(&small(1));
    let pinned = ["masters-1", "masters-2", "masters-3"].map(name).into();
    let declaring = |change: &dyn Fn(&mut castrum_config::blueprint::Blueprint)| {
        let mut cluster = small(1);
        change(&mut cluster.blueprint);
        let mut desired = cluster.desired();
        desired.state.set_members(whole.desired.state.members());
        desired
    };
    let masters = |count| {
        declaring(&move |blueprint| blueprint.groups.get_mut("masters").expect("a group").count = count)
    };
    for count in [1, 5] {
        assert!(masters_to_pin(&pinned, &masters(count), &whole.observed).is_ok(), "{count}");
    }
    let renamed = declaring(&|blueprint| {
        let group = blueprint.groups.remove("masters").expect("a group");
        blueprint.groups.insert("heads".parse().expect("a name"), group);
    });
    let heads = Ok(["heads-1", "heads-2", "heads-3"].map(name).into());
    assert_eq!(masters_to_pin(&pinned, &renamed, &whole.observed), heads, "the former ones let them in");
    let mut observed = whole.observed.clone();
    observed.gone(&machine("masters-3"));
    assert!(masters_to_pin(&pinned, &masters(5), &observed).is_ok(), "a majority is there");
    observed.gone(&machine("masters-2"));
    let refused = masters_to_pin(&pinned, &masters(5), &observed);
    assert_eq!(refused, Err(OtherMasters::NoMajority { there: 1, all: 3 }));
    let mut observed = whole.observed.clone();
    observed.gone(&machine("masters-1"));
    assert!(masters_to_pin(&pinned, &masters(1), &observed).is_ok(), "those that go let it in anew");
}

#[test]
fn a_machine_that_was_lent_is_no_master_of_another_name() {
    let whole = Sketch::whole(&small(1));
    let pinned = ["masters-1", "masters-2", "masters-3"].map(name).into();
    let mut cluster = small(1);
    let group = cluster.blueprint.groups.remove("masters").expect("a group");
    cluster.blueprint.groups.insert("heads".parse().expect("a name"), group);
    let mut desired = cluster.desired();
    desired.state.set_members(whole.desired.state.members());
    let lent = whole.observed.resources[&machine("masters-2")].id.clone();
    for (path, spec) in std::sync::Arc::make_mut(&mut desired.resources).iter_mut() {
        if let (ResourceSpec::Machine(spec), "heads-1") = (spec, path.name.as_str()) {
            let (address, none) = (lent.clone(), None::<String>);
            let (user, key, host_key) = (none.clone(), none.clone(), none);
            spec.existing =
                Some(ExistingMachine { address, private_address: None, port: None, user, key, host_key });
        }
    }
    let refused = masters_to_pin(&pinned, &desired, &whole.observed);
    let (node, member) = (name("heads-1"), name("masters-2"));
    assert_eq!(refused, Err(OtherMasters::OtherName { node, member }));
}

/// Those that go are not missed when they are gone.
#[test]
fn the_way_to_masters_of_other_names_is_proven() {
    let stack = Stack::read(&castrum_config::stacks::files("swarm").expect("a stack")).expect("valid");
    let cluster = |masters| Cluster::new(stack.clone()).group(masters, Role::Master, 3);
    let whole = Sketch::whole(&cluster("masters"));
    let mut other = cluster("heads");
    other.lock.state.copy_membership(&whole.desired.state);
    let desired = other.desired();
    let foreseen = forecast(&desired, &whole.observed, whole.now).expect("rendered");
    assert_eq!(foreseen.progress, Progress::Converged);
    let proof = prove(&desired, &whole.observed, &foreseen, &[], whole.now);
    assert!(proof.holds(), "{:#?}", proof.breaches);
}

/// What the stack asks a member for, on a cluster of three of which one was lost.
#[test]
fn the_scripts_of_the_stack_are_rendered_for_the_member_that_is_asked() {
    let stack = Stack::read(&castrum_config::stacks::files("swarm").expect("a stack")).expect("valid");
    let cluster = Cluster::new(stack).group("masters", Role::Master, 3);
    let mut sketch = Sketch::whole(&cluster);
    let address = sketch.desired.state.members()[&component("etcd")].seats[&name("masters-3")].address;
    for (component, what) in [
        ("etcd", MemberChange::Admit),
        ("etcd", MemberChange::Promote),
        ("etcd", MemberChange::Expel),
        ("swarm", MemberChange::Expel),
    ] {
        let component = self::component(component);
        let pending = Pending { asked: name("masters-1"), what, node: name("masters-3"), address };
        let charter = sketch.desired.state.members()[&component].asking(pending);
        let whole = sketch.desired.clone();
        sketch.desired = whole.with_members(component.clone(), charter);
        let mut asked = sketch.plan().steps.into_iter().filter_map(|step| match step.action {
            Action::Publish { manifest, .. } => Some((manifest.node.clone(), manifest.orders.clone())),
            _ => None,
        });
        let (node, orders) = asked.next().expect("somebody is asked");
        assert_eq!((node.as_str(), orders.len(), asked.next()), ("masters-1", 1, None));
        let script = &orders[&component].script;
        assert!(!script.contains("{{node") && script.contains("/opt/castrum/active/"), "{script}");
        let parsed = std::process::Command::new("sh").args(["-n", "-c", script]).output().expect("a shell");
        assert!(parsed.status.success(), "{script}");
        sketch.desired = whole;
    }
}
