//! Masters and agents with `ingress: true`.

use castrum_config::blueprint::StackConfig;
use castrum_config::stack::{PortScope, ServicePort, Stack};
use castrum_model::names::{ResourcePath, Role};
use castrum_model::resource::{ResourceSpec, TrafficSource};
use castrum_planner::desired::{ResolveError, resolve};
use castrum_planner::forecast::forecast;
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, Progress};
use castrum_planner::record::{StateChange, machine_configs};
use castrum_planner::safety::check_disruption;
use castrum_provider_sim::Settings;
use castrum_tests::assertions::assert_converged;
use castrum_tests::cluster::Cluster;
use castrum_tests::fixture::PlanFixture;
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::state::StateFixture as _;
use serde_json::json;

/// Masters of the test stack, in which `edge` follows the groups' `ingress`.
fn servers(count: u32) -> Cluster {
    let mut files = castrum_tests::stack::files();
    let text = files.get_mut("stack.yaml").expect("the stack");
    *text = text.replace("roles: [public-agent]", "ingress: true");
    Cluster::new(Stack::read(&files).expect("the stack is valid")).group("servers", Role::Master, count)
}

fn with_ingress(mut cluster: Cluster, group: &str) -> Cluster {
    let group = cluster.blueprint.groups.get_mut(group).expect("a group");
    group.ingress = Some(true);
    group.schedulable = Some(true);
    cluster
}

/// Checks the plan for `cluster` and applies it. Returns the nodes on which `edge` is healthy afterwards.
async fn change(harness: &mut Harness, observed: &mut Observed, cluster: Cluster) -> Vec<String> {
    harness.cluster = cluster;
    let now = harness.world.now();
    let preview = forecast(&harness.desired(), observed, now).expect("manifests render");
    let report = check_disruption(&harness.desired(), observed, &preview, &[], now);
    assert!(report.is_safe(), "{:#?}", report.violations);

    let (outcome, _) = harness.apply().await.expect("manifests render");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    assert_converged(harness);
    *observed = outcome.observed;

    let mut nodes = harness.world.summary();
    nodes.retain(|_, lines| lines.iter().any(|line| line == "edge healthy"));
    nodes.keys().map(ToString::to_string).collect()
}

#[test]
fn one_server_grows_to_three_and_to_agents_and_keeps_its_machine() {
    on_sim(async {
        let mut harness = Harness::new(servers(1), Settings::default());
        let mut observed = harness.apply().await.expect("manifests render").0.observed;
        let created = harness.world.audit().created;

        let one = || with_ingress(servers(1), "servers");
        assert_eq!(change(&mut harness, &mut observed, one()).await, ["servers-1"]);
        let edited = one().set("edge", "page", json!("other"));
        assert_eq!(change(&mut harness, &mut observed, edited).await, ["servers-1"]);

        let three = with_ingress(servers(3), "servers");
        assert_eq!(change(&mut harness, &mut observed, three).await.len(), 3);

        let separate = || with_ingress(servers(3).group("agents", Role::Agent, 2), "agents");
        assert_eq!(change(&mut harness, &mut observed, with_ingress(separate(), "servers")).await.len(), 5);
        assert_eq!(change(&mut harness, &mut observed, separate()).await, ["agents-1", "agents-2"]);

        assert_eq!(harness.world.audit().created - created, 4, "no machine was replaced");
    });
}

#[test]
fn cloud_opens_only_the_ingress_to_everyone() {
    let cluster = servers(1).group("web", Role::Agent, 1).group("agents", Role::Agent, 1).cloud();
    let mut cluster = with_ingress(with_ingress(cluster, "servers"), "web");
    let api = ServicePort {
        number: 6443,
        from: PortScope::Outside,
        ..cluster.stack.components["edge"].ports[0].clone()
    };
    cluster.stack.components.get_mut("store").expect("a component").ports.push(api);
    let desired = cluster.desired();

    let path: ResourcePath = "here/firewall/nodes".parse().expect("a path");
    let ResourceSpec::Firewall(firewall) = &desired.resources[&path] else { panic!("a firewall") };
    let public = firewall.rules.iter().filter(|rule| rule.from == TrafficSource::Anywhere);
    let public: Vec<_> = public.map(|rule| (rule.to, rule.ports.first)).collect();
    assert_eq!(public, [(Role::Master, 443), (Role::PublicAgent, 443)]);

    for (node, balancer) in [("servers-1", Some("masters")), ("web-1", Some("public")), ("agents-1", None)] {
        let spec = desired.machine_spec(&desired.nodes[node]).expect("a machine");
        assert_eq!(spec.attached.balancer.as_deref(), balancer);
        assert_eq!(spec.open_ports.iter().any(|port| port.number == 443), balancer.is_some());
    }
}

#[test]
fn only_running_agents_of_a_cloud_cannot_change_their_ingress() {
    let is_refused = |mut cluster: Cluster, group: &str| {
        let capabilities = cluster.capabilities(|_| ());
        let applied = machine_configs(&cluster.blueprint, &capabilities);
        cluster.record.state.apply(StateChange::SetAppliedMachines(applied));

        let cluster = with_ingress(cluster, group);
        let result = resolve(&cluster.blueprint, &cluster.stack, &cluster.record, &capabilities);
        matches!(result, Err(ResolveError::IngressChanged { .. }))
    };
    let cluster = || servers(1).group("agents", Role::Agent, 1);

    assert!(is_refused(cluster().cloud(), "agents"));
    assert!(!is_refused(cluster().cloud(), "servers"));
    assert!(!is_refused(cluster(), "agents"));
}

#[test]
fn ingress_cannot_use_a_port_of_the_masters() {
    let mut files = castrum_config::stacks::files("kubernetes").expect("the stack is bundled");
    let text = files.get_mut("ingress/ingress-proxy/component.yaml").expect("a component");
    *text = text.replace("6442", "6445");

    let findings = Stack::read(&files).expect_err("the ports clash").findings;
    assert!(findings[0].contains("port 6445/tcp also belongs to `ingress-gateway`"), "{findings:?}");
}

#[test]
fn new_server_listens_only_behind_its_firewall() {
    let files = castrum_config::stacks::files("kubernetes").expect("the stack is bundled");
    let stack = Stack::read(&files).expect("the stack is valid").without_disabled(&StackConfig::default());
    let cluster = with_ingress(Cluster::new(stack).group("servers", Role::Master, 1), "servers");
    let PlanFixture { desired, observed, now } = PlanFixture::empty(&cluster);

    let preview = forecast(&desired, &observed, now).expect("manifests render");
    let start_of = |name: &str| {
        let name = name.parse().expect("a valid name");
        let starts = |action: &Action| matches!(action, Action::Publish { manifest, .. } if manifest.component(&name).is_some());
        preview.steps().position(|step| starts(&step.action)).expect("the component starts")
    };
    for name in ["etcd", "node-exporter", "ingress"] {
        assert!(start_of("firewall") < start_of(name), "{name}");
    }
}

#[test]
fn min_available_counts_agents_with_ingress() {
    let cluster = servers(1).group("web", Role::Agent, 2).group("edges", Role::PublicAgent, 2);
    let cluster = with_ingress(cluster, "web").limits(|limits| limits.min_available = Some(3));
    let fixture = PlanFixture::converged(&cluster);
    let mut desired = cluster.set("edge", "page", json!("other")).desired();
    desired.state.set_members(fixture.desired.state.members());

    let preview = forecast(&desired, &fixture.observed, fixture.now).expect("manifests render");
    let sizes = preview.rounds.iter().map(|round| round.steps.len());
    assert_eq!(sizes.filter(|size| *size > 0).collect::<Vec<_>>(), [1; 4]);

    let report = check_disruption(&desired, &fixture.observed, &preview, &[], fixture.now);
    assert!(report.is_safe(), "{:#?}", report.violations);
}
