//! Situations that could block other nodes: a hung member, a removed member that is declared again, a machine
//! that cannot be created, and unobserved resources.

use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use castrum_model::membership::MemberList;
use castrum_model::names::ResourceKind;
use castrum_model::resource::UnobservedSite;
use castrum_planner::plan::{Action, PlanFailure, Progress};
use castrum_provider::Provider as _;
use castrum_provider_sim::{Settings, SimEventKind, World};
use castrum_reconcile::Outcome;
use castrum_tests::assertions::assert_converged;
use castrum_tests::cluster::{Cluster, site, small, with_masters};
use castrum_tests::fixture::{PlanFixture, machine, name};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::state::StateFixture as _;

/// A converged cluster of three masters with these provider settings.
async fn converged_cluster(settings: &Settings) -> Harness {
    let harness = Harness::new(with_masters(3), settings.clone());
    let outcome = harness.apply_until_observed().await.expect("manifests render");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    harness.world.record();
    harness
}

/// Runs `apply` and panics if it does not terminate.
async fn apply(harness: &Harness) -> Outcome {
    let run = tokio::time::timeout(Duration::from_hours(4), harness.apply()).await;
    run.expect("the run ends").expect("manifests render").0
}

fn store(harness: &Harness) -> MemberList {
    harness.project.cluster_record().state.members()["store"].clone()
}

/// How often the machine of a node was created since event recording began.
fn times_created(harness: &Harness, node: &str) -> usize {
    let events = harness.world.events();
    events
        .iter()
        .filter(|event| event.node.as_str() == node && matches!(event.kind, SimEventKind::Created))
        .count()
}

#[test]
fn hung_master_is_replaced_even_during_a_scale_up() {
    for masters in [3, 5] {
        on_sim(async {
            let mut harness = converged_cluster(&Settings::default()).await;
            harness.world.hang(&name("masters-2"));
            harness.cluster = with_masters(masters);
            harness.project.change(|record| record.state.request_replacement(&name("masters-2")));
            let outcome = apply(&harness).await;
            assert_eq!(outcome.progress, Some(Progress::Converged), "{masters}: {:#?}", outcome.plan);
            assert_eq!(
                (times_created(&harness, "masters-2"), store(&harness).voters().count()),
                (1, masters as usize)
            );
            assert_converged(&harness);
        });
    }
}

/// The masters that `two_of_five_hang` freezes and marks for replacement.
const HUNG: [&str; 2] = ["masters-2", "masters-3"];

async fn two_of_five_hang() -> Harness {
    let stack = castrum_tests::stack::stack_with_two_member_lists();
    let harness = Harness::new(Cluster { stack, ..with_masters(5) }, Settings::default());
    apply(&harness).await;
    harness.world.record();
    for node in HUNG {
        harness.world.hang(&name(node));
        harness.project.change(|record| record.state.request_replacement(&name(node)));
    }
    harness
}

/// Asserts that both hung masters were replaced and that all five masters are members.
fn assert_replaced(harness: &Harness, outcome: &Outcome) {
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    assert_eq!((HUNG.map(|node| times_created(harness, node)), store(harness).voters().count()), ([1; 2], 5));
    assert_converged(harness);
}

#[test]
fn hung_masters_do_not_block_each_other() {
    on_sim(async {
        let harness = two_of_five_hang().await;
        assert_replaced(&harness, &apply(&harness).await);
    });
}

#[test]
fn masters_that_recover_halfway_through_removal_are_still_replaced() {
    on_sim(async {
        let harness = two_of_five_hang().await;
        let members =
            |component: &str| harness.project.cluster_record().state.members()[component].members.len();
        let (engine, _, _canceller) = harness.engine();
        let mut run = pin!(engine.converge(harness.desired()));
        until(run.as_mut(), || members("pool") == 3).await;
        assert_eq!(members("store"), 5);
        for node in HUNG {
            harness.world.thaw(&name(node));
        }
        let outcome = tokio::time::timeout(Duration::from_hours(4), run).await.expect("the run ends");
        assert_replaced(&harness, &outcome.expect("manifests render"));
    });
}

/// A cluster whose master group is renamed to `heads`.
fn renamed(masters: u32) -> Cluster {
    let mut cluster = with_masters(masters);
    let group = cluster.blueprint.groups.remove("masters").expect("a group");
    cluster.blueprint.groups.insert("heads".parse().expect("a valid name"), group);
    cluster
}

#[test]
fn hung_or_powered_off_master_is_removed_during_a_group_rename() {
    for inject_fault in [World::hang, World::cut_power] {
        on_sim(async move {
            let mut harness = converged_cluster(&Settings::default()).await;
            inject_fault(&harness.world, &name("masters-2"));
            harness.cluster = renamed(3);
            let outcome = apply(&harness).await;
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            let members: Vec<String> = store(&harness).members.keys().map(ToString::to_string).collect();
            assert_eq!(members, ["heads-1", "heads-2", "heads-3"]);
            assert_converged(&harness);
        });
    }
}

#[test]
fn losing_the_only_master_during_a_rename_ends_the_run_with_a_failure() {
    on_sim(async {
        let mut harness = Harness::new(with_masters(1), Settings::default());
        assert_eq!(apply(&harness).await.progress, Some(Progress::Converged));
        harness.world.cut_power(&name("masters-1"));
        harness.cluster = renamed(1);
        let outcome = apply(&harness).await;
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert!(outcome.plan.blocked.iter().all(|wait| wait.stalled), "{:#?}", outcome.plan.blocked);
        let names_master = |failure: &PlanFailure| {
            failure.subject.to_string().starts_with("members of")
                && failure.reason.to_string().contains("masters-1")
        };
        assert!(outcome.plan.failures.iter().any(names_master), "{:#?}", outcome.plan.failures);
    });
}

#[test]
fn hung_master_is_replaced_although_an_upgrade_gate_fails_on_the_others() {
    on_sim(async {
        let mut harness = converged_cluster(&Settings::default()).await;
        let mut settings = Settings::default();
        settings.component.alarmed_on = ["masters-1", "masters-3"].map(name).into();
        harness.set_settings(settings);
        harness.world.hang(&name("masters-2"));
        harness.project.change(|record| record.state.request_replacement(&name("masters-2")));
        let outcome = apply(&harness).await;
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert_eq!(times_created(&harness, "masters-2"), 1, "the hung master should be replaced");
        let waits = &outcome.plan.blocked;
        assert!(waits.iter().any(|wait| wait.waits_for.to_string().contains("check")), "{waits:#?}");
    });
}

/// Polls `run` until `condition` holds.
async fn until<T>(run: impl Future<Output = T>, condition: impl Fn() -> bool) {
    let mut run = pin!(run);
    let step = |cx: &mut Context<'_>| {
        assert!(run.as_mut().poll(cx).is_pending(), "the run ended before the condition held");
        if condition() { Poll::Ready(()) } else { Poll::Pending }
    };
    std::future::poll_fn(step).await;
}

#[test]
fn removed_master_that_is_declared_again_gets_a_new_machine() {
    on_sim(async {
        let mut harness = Harness::new(with_masters(5), Settings::default());
        apply(&harness).await;
        harness.world.record();
        harness.cluster = with_masters(3);
        let (engine, _, canceller) = harness.engine();
        until(engine.converge(harness.desired()), || store(&harness).members.len() == 4).await;
        drop((engine, canceller));
        harness.cluster = with_masters(5);
        let outcome = apply(&harness).await;
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        // The removal of masters-4 may already have started, so it is not checked.
        let stayed = ["masters-1", "masters-2", "masters-3"].map(|node| times_created(&harness, node));
        assert_eq!((times_created(&harness, "masters-5"), stayed), (1, [0; 3]));
        assert_converged(&harness);
    });
}

#[test]
fn agents_are_created_while_a_master_machine_fails_to_create() {
    on_sim(async {
        let mut harness = converged_cluster(&Settings::default()).await;
        for lost in ["masters-2", "agents-2"] {
            harness.sim.remove(&machine(lost)).await.expect("the machine is deleted");
        }
        let mut settings = Settings::default();
        settings.faults.dead.insert("masters-2".to_owned());
        harness.set_settings(settings);
        let outcome = apply(&harness).await;
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert_eq!((times_created(&harness, "agents-2"), times_created(&harness, "masters-2")), (1, 0));
    });
}

#[test]
fn resources_that_cannot_be_listed_are_neither_recreated_nor_awaited() {
    let cluster = small(2).cloud();
    let mut fixture = PlanFixture::converged(&cluster);
    let hidden = |kind| UnobservedSite { site: site(), kind: Some(kind), reason: "no response".to_owned() };
    fixture.observed.unobserved = vec![hidden(ResourceKind::LoadBalancer)];
    fixture.observed.resources.retain(|path, _| path.kind != ResourceKind::LoadBalancer);
    let plan = fixture.plan();
    assert_eq!((plan.steps.len(), plan.progress()), (0, Progress::Partial), "{plan:#?}");
}

#[test]
fn disks_of_undeclared_agents_are_kept_while_machines_cannot_be_listed() {
    let cluster = small(2).cloud();
    let hidden = |kind| UnobservedSite { site: site(), kind: Some(kind), reason: "no response".to_owned() };
    let mut fixture = PlanFixture::converged(&cluster);
    fixture.desired = small(1).cloud().desired();
    fixture.observed.unobserved = vec![hidden(ResourceKind::Machine)];
    fixture.observed.resources.retain(|path, _| path.kind != ResourceKind::Machine);
    let plan = fixture.plan();
    let removed = plan.steps.iter().find(|step| matches!(step.action, Action::Remove { .. }));
    assert!(removed.is_none(), "{removed:#?}");
    let is_in_use = |failure: &castrum_planner::plan::PlanFailure| {
        failure.reason.to_string().contains("a machine may still use the resource")
    };
    assert!(plan.failures.iter().any(is_in_use), "{:#?}", plan.failures);
}
