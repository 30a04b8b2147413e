//! Who holds up others: a member that hangs, one that was expelled and is declared again, a machine that cannot be made, and what a
//! place does not show.

use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use castrum_engine::reconcile::Outcome;
use castrum_model::membership::Charter;
use castrum_model::names::ResourceKind;
use castrum_model::resource::Blind;
use castrum_planner::plan::{Action, Debt, Progress};
use castrum_provider::Provider as _;
use castrum_provider_sim::{Happened, Settings, World};
use castrum_tests::assertions::assert_whole;
use castrum_tests::cluster::{Cluster, site, small, with_masters};
use castrum_tests::fixture::{Sketch, machine, name};
use castrum_tests::harness::{Rig, on_sim};
use castrum_tests::state::{DesiredFixture as _, StateFixture as _};

/// Of three masters, with what the place does to them.
async fn founded(settings: &Settings) -> Rig {
    let rig = Rig::new(with_masters(3), settings.clone());
    let outcome = rig.apply_until_seen().await.expect("rendered");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    rig.world.record();
    rig
}

/// A run that comes to its end.
async fn apply(rig: &Rig) -> Outcome {
    let run = tokio::time::timeout(Duration::from_hours(4), rig.apply()).await;
    run.expect("it ends").expect("rendered").0
}

fn store(rig: &Rig) -> Charter {
    rig.project.lock().state.members()["store"].clone()
}

/// How often the machine of a node was made.
fn made(rig: &Rig, node: &str) -> usize {
    let happenings = rig.world.happenings();
    happenings.iter().filter(|h| h.node.as_str() == node && matches!(h.what, Happened::Made)).count()
}

#[test]
fn a_master_that_hangs_is_replaced_also_where_others_are_to_come() {
    for masters in [3, 5] {
        on_sim(async {
            let mut rig = founded(&Settings::default()).await;
            rig.world.hang(&name("masters-2"));
            rig.cluster = with_masters(masters);
            rig.project.change(|lock| lock.state.request_replacement(&name("masters-2")));
            let outcome = apply(&rig).await;
            assert_eq!(outcome.progress, Some(Progress::Converged), "{masters}: {:#?}", outcome.plan);
            assert_eq!((made(&rig, "masters-2"), store(&rig).voters().count()), (1, masters as usize));
            assert_whole(&rig);
        });
    }
}

/// Masters that hang, and are to be replaced.
const HUNG: [&str; 2] = ["masters-2", "masters-3"];

async fn two_of_five_hang() -> Rig {
    let rig = Rig::new(with_masters(5), Settings::default());
    apply(&rig).await;
    rig.world.record();
    for node in HUNG {
        rig.world.hang(&name(node));
        rig.project.change(|lock| lock.state.request_replacement(&name(node)));
    }
    rig
}

/// Each of them has another machine, and all five are members.
fn assert_replaced(rig: &Rig, outcome: &Outcome) {
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    assert_eq!((HUNG.map(|node| made(rig, node)), store(rig).voters().count()), ([1; 2], 5));
    assert_whole(rig);
}

#[test]
fn masters_that_hang_do_not_hold_up_each_other() {
    on_sim(async {
        let rig = two_of_five_hang().await;
        assert_replaced(&rig, &apply(&rig).await);
    });
}

#[test]
fn masters_that_live_again_when_half_of_them_is_gone_are_replaced_all_the_same() {
    on_sim(async {
        let rig = two_of_five_hang().await;
        let members = |of: &str| rig.project.lock().state.members()[of].seats.len();
        let (engine, _, _canceller) = rig.engine();
        let mut run = pin!(engine.converge(rig.desired()));
        until(run.as_mut(), || members("pool") == 3).await;
        assert_eq!(members("store"), 5);
        for node in HUNG {
            rig.world.thaw(&name(node));
        }
        let outcome = tokio::time::timeout(Duration::from_hours(4), run).await.expect("it ends");
        assert_replaced(&rig, &outcome.expect("rendered"));
    });
}

/// The same with the group of masters under another name.
fn renamed(masters: u32) -> Cluster {
    let mut cluster = with_masters(masters);
    let group = cluster.blueprint.groups.remove("masters").expect("a group");
    cluster.blueprint.groups.insert("heads".parse().expect("a name"), group);
    cluster
}

#[test]
fn a_master_that_hangs_or_has_no_power_goes_also_where_all_get_other_names() {
    for harm in [World::hang, World::cut_power] {
        on_sim(async move {
            let mut rig = founded(&Settings::default()).await;
            harm(&rig.world, &name("masters-2"));
            rig.cluster = renamed(3);
            let outcome = apply(&rig).await;
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            let members: Vec<String> = store(&rig).seats.keys().map(ToString::to_string).collect();
            assert_eq!(members, ["heads-1", "heads-2", "heads-3"]);
            assert_whole(&rig);
        });
    }
}

#[test]
fn a_run_whose_only_master_is_lost_while_it_gets_another_name_ends_and_says_so() {
    on_sim(async {
        let mut rig = Rig::new(with_masters(1), Settings::default());
        assert_eq!(apply(&rig).await.progress, Some(Progress::Converged));
        rig.world.cut_power(&name("masters-1"));
        rig.cluster = renamed(1);
        let outcome = apply(&rig).await;
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert!(outcome.plan.blocked.iter().all(|wait| wait.by_debt), "{:#?}", outcome.plan.blocked);
        let says = |debt: &Debt| {
            debt.subject.to_string().starts_with("members of")
                && debt.reason.to_string().contains("masters-1")
        };
        assert!(outcome.plan.debt.iter().any(says), "{:#?}", outcome.plan.debt);
    });
}

#[test]
fn what_a_lost_member_breaks_for_all_does_not_keep_it_and_an_alarm_is_not_waited_for_for_ever() {
    on_sim(async {
        let mut rig = founded(&Settings::default()).await;
        let mut settings = Settings::default();
        settings.component.alarmed_on = ["masters-1", "masters-3"].map(name).into();
        rig.settle(settings);
        rig.world.hang(&name("masters-2"));
        rig.project.change(|lock| lock.state.request_replacement(&name("masters-2")));
        let outcome = apply(&rig).await;
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert_eq!(made(&rig, "masters-2"), 1, "it was not let go");
        let waits = &outcome.plan.blocked;
        assert!(waits.iter().any(|wait| wait.waits_for.to_string().contains("check")), "{waits:#?}");
    });
}

/// Goes on with a run until something is so, and leaves it there.
async fn until<T>(run: impl Future<Output = T>, holds: impl Fn() -> bool) {
    let mut run = pin!(run);
    let step = |cx: &mut Context<'_>| {
        assert!(run.as_mut().poll(cx).is_pending(), "it ended before that");
        if holds() { Poll::Ready(()) } else { Poll::Pending }
    };
    std::future::poll_fn(step).await;
}

#[test]
fn a_master_that_was_expelled_and_is_declared_again_comes_back_on_another_machine() {
    on_sim(async {
        let mut rig = Rig::new(with_masters(5), Settings::default());
        apply(&rig).await;
        rig.world.record();
        rig.cluster = with_masters(3);
        let (engine, _, canceller) = rig.engine();
        until(engine.converge(rig.desired()), || store(&rig).seats.len() == 4).await;
        drop((engine, canceller));
        rig.cluster = with_masters(5);
        let outcome = apply(&rig).await;
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        // The next may have been asked to go by then.
        let stayed = ["masters-1", "masters-2", "masters-3"].map(|node| made(&rig, node));
        assert_eq!((made(&rig, "masters-5"), stayed), (1, [0; 3]));
        assert_whole(&rig);
    });
}

#[test]
fn agents_are_made_while_the_machine_of_a_master_cannot_be() {
    on_sim(async {
        let mut rig = founded(&Settings::default()).await;
        for lost in ["masters-2", "agents-2"] {
            rig.sim.remove(&machine(lost)).await.expect("lost");
        }
        let mut settings = Settings::default();
        settings.faults.dead.insert("masters-2".to_owned());
        rig.settle(settings);
        let outcome = apply(&rig).await;
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert_eq!((made(&rig, "agents-2"), made(&rig, "masters-2")), (1, 0));
    });
}

#[test]
fn what_a_place_does_not_show_is_neither_made_anew_nor_waited_for_nor_taken_from_under_machines() {
    let cluster = small(2).cloud();
    let mut sketch = Sketch::whole(&cluster);
    let hidden = |kind| Blind { site: site(), kind: Some(kind), reason: "no answer".to_owned() };
    sketch.observed.blind = vec![hidden(ResourceKind::LoadBalancer)];
    sketch.observed.resources.retain(|path, _| path.kind != ResourceKind::LoadBalancer);
    let plan = sketch.plan();
    assert_eq!((plan.steps.len(), plan.progress()), (0, Progress::Partial), "{plan:#?}");

    // The disks of agents that are declared no more, whose machines may be there.
    let mut sketch = Sketch::whole(&cluster);
    sketch.desired = small(1).cloud().desired().with_bootstrap_nodes(sketch.desired.state.bootstrap_nodes());
    sketch.observed.blind = vec![hidden(ResourceKind::Machine)];
    sketch.observed.resources.retain(|path, _| path.kind != ResourceKind::Machine);
    let plan = sketch.plan();
    let removed = plan.steps.iter().find(|step| matches!(step.action, Action::Remove { .. }));
    assert!(removed.is_none(), "{removed:#?}");
    let said =
        |debt: &castrum_planner::plan::Debt| debt.reason.to_string().contains("a machine may still use it");
    assert!(plan.debt.iter().any(said), "{:#?}", plan.debt);
}
