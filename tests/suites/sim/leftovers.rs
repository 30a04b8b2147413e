//! The objects that remain of a machine whose instance is gone.

use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_model::resource::ObservedResource;
use castrum_planner::destroy::plan_destroy;
use castrum_planner::forecast::forecast;
use castrum_planner::plan::Progress;
use castrum_planner::recover::{Confidence, ProbeResults, assess, is_refused};
use castrum_tests::cluster::small;
use castrum_tests::fixture::{PlanFixture, machine, rounds};

/// A converged cloud cluster in which only a leftover of `node` exists.
fn with_leftover(node: &str) -> PlanFixture {
    let mut fixture = PlanFixture::converged(&small(2).cloud());
    fixture.observed.record_deletion(&machine(node));
    fixture.observed.nodes.remove(node);
    fixture.observed.record_resource(ObservedResource {
        path: ResourcePath { kind: ResourceKind::Leftover, ..machine(node) },
        id: "nic-1".to_owned(),
        spec: None,
        ready: false,
        note: Some("only its network interface is left".to_owned()),
        machine: None,
        address: None,
    });
    fixture
}

#[test]
fn leftover_is_deleted_before_its_machine_is_created_again() {
    let fixture = with_leftover("agents-1");
    let forecast = forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render");
    let rounds = rounds(&forecast);
    let round_of = |step: &str| {
        let round = rounds.iter().position(|round| round.iter().any(|planned| planned == step));
        round.unwrap_or_else(|| panic!("`{step}` is not in {rounds:#?}"))
    };
    assert!(round_of("remove here/leftover/agents-1") < round_of("ensure here/machine/agents-1"));
    assert_eq!(forecast.progress, Progress::Converged);
}

#[test]
fn leftover_of_an_undeclared_node_is_deleted_without_a_decommission() {
    assert_eq!(with_leftover("agents-9").steps(), ["remove here/leftover/agents-9"]);
}

#[test]
fn destroy_deletes_a_leftover_before_the_resources_that_it_uses() {
    let PlanFixture { mut observed, now, .. } = with_leftover("agents-1");
    observed.resources.retain(|path, _| path.kind != ResourceKind::Machine);
    let steps: Vec<_> = plan_destroy(&observed, now).steps.iter().map(|step| step.id.to_string()).collect();
    assert_eq!(steps, ["remove here/leftover/agents-1"]);
}

#[test]
fn leftover_does_not_block_recovery() {
    let PlanFixture { desired, observed, .. } = with_leftover("agents-1");
    let findings = assess(&desired, &observed, &ProbeResults::default());
    let leftover = findings.iter().find(|finding| finding.resource.kind == ResourceKind::Leftover);
    assert_eq!(leftover.map(|finding| finding.confidence), Some(Confidence::Surplus));
    assert!(!is_refused(&desired, &findings));
}
