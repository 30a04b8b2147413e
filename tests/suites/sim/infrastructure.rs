//! Cloud infrastructure such as networks, firewalls and load balancers: derived from the blueprint, then created,
//! changed and removed in dependency order.

use std::collections::BTreeSet;

use castrum_config::blueprint::{NodeKind, Site};
use castrum_config::open_port::{OpenPort, PortSource};
use castrum_config::stack::{PortScope, ServicePort};
use castrum_model::names::{ResourceKind, ResourcePath, Role};
use castrum_model::network::{AGENT_PORT, Port, Protocol};
use castrum_model::os::Architecture;
use castrum_model::resource::{Disk, FirewallRule, ResourceSpec, TrafficSource};
use castrum_planner::desired::resolve;
use castrum_planner::plan::{Action, Progress};
use castrum_provider_sim::{Faults, Settings};
use castrum_tests::assertions::assert_converged;
use castrum_tests::cluster::{Cluster, small};
use castrum_tests::fixture::PlanFixture;
use castrum_tests::harness::{Harness, on_sim};

fn cloud(agents: u32) -> Cluster {
    small(agents).cloud()
}

fn spec(cluster: &Cluster, path: &str) -> ResourceSpec {
    let path: ResourcePath = path.parse().expect("a path");
    cluster.desired().resources.get(&path).cloned().unwrap_or_else(|| panic!("`{path}` is not declared"))
}

#[test]
fn infrastructure_is_derived_from_the_blueprint() {
    let desired = cloud(3).desired();
    let line = |(path, spec): (&ResourcePath, &ResourceSpec)| {
        let needs: Vec<String> =
            spec.dependencies().iter().map(|(kind, name)| format!("{kind}/{name}")).collect();
        format!("{path} needs [{}]", needs.join(", "))
    };
    let lines: Vec<String> = desired.resources.iter().map(line).collect();
    insta::assert_snapshot!(lines.join("\n"));
}

#[test]
fn every_referenced_resource_is_declared() {
    for cluster in [cloud(3), cloud(0), small(3)] {
        let desired = cluster.desired();
        for (path, spec) in desired.resources.iter() {
            for (kind, name) in spec.dependencies() {
                let needed = ResourcePath { site: path.site.clone(), kind, name: name.to_owned() };
                assert!(desired.resources.contains_key(&needed), "{path} needs {needed}");
                assert!(needed < *path || kind == path.kind, "{path} comes before {needed}");
            }
        }
    }
}

#[test]
fn firewall_rules_are_derived_from_the_stack() {
    let ResourceSpec::Firewall(firewall) = spec(&cloud(3), "here/firewall/nodes") else {
        panic!("a firewall")
    };
    let line = |rule: &FirewallRule| format!("{} {} from {:?}", rule.to.as_str(), rule.ports, rule.from);
    insta::assert_snapshot!(firewall.rules.iter().map(line).collect::<Vec<_>>().join("\n"));
}

#[test]
fn port_range_is_only_opened_in_the_firewall_and_a_repeated_port_is_checked_once() {
    let mut cluster = cloud(1);
    let port = |number, last, from| ServicePort {
        number,
        last,
        protocol: Protocol::Tcp,
        from,
        purpose: String::new(),
        health_check: None,
    };
    cluster.stack.components.get_mut("edge").expect("a component").ports = vec![
        port(443, None, PortScope::Outside),
        port(443, None, PortScope::Cluster),
        port(30000, Some(32767), PortScope::Outside),
    ];
    let ResourceSpec::Firewall(firewall) = spec(&cluster, "here/firewall/nodes") else {
        panic!("a firewall")
    };
    let public = firewall.rules.iter().filter(|rule| rule.from == TrafficSource::Anywhere);
    assert_eq!(public.map(|rule| rule.ports.to_string()).collect::<Vec<_>>(), ["443/tcp", "30000-32767/tcp"]);
    let ResourceSpec::LoadBalancer(balancer) = spec(&cluster, "here/load-balancer/public") else {
        panic!("a load balancer")
    };
    assert_eq!(balancer.ports, [Port { number: 443, protocol: Protocol::Tcp }]);
    let desired = cluster.desired();
    let [served] =
        &desired.preflight[&(NodeKind::from(Role::PublicAgent), Architecture::Amd64)].requirements.ports[..]
    else {
        panic!("one port")
    };
    assert_eq!((served.port.number, &served.from), (443, &Role::ALL.into()));
}

#[test]
fn udp_port_is_health_checked_at_the_node_agent() {
    let mut cluster = cloud(1);
    let edges = cluster.blueprint.groups.get_mut("edges").expect("a group");
    edges.open_ports = [53, 54].map(|number| Port { number, protocol: Protocol::Udp }.into()).into();
    let ResourceSpec::Firewall(firewall) = spec(&cluster, "here/firewall/nodes") else {
        panic!("a firewall")
    };
    let balanced = firewall
        .rules
        .iter()
        .filter(|rule| (rule.to, &rule.from) == (Role::PublicAgent, &TrafficSource::LoadBalancer));
    let ports: BTreeSet<String> = balanced.map(|rule| rule.ports.to_string()).collect();
    assert!(ports.contains("53-54/udp") && ports.contains(&format!("{AGENT_PORT}/tcp")), "{ports:?}");
}

/// A cloud cluster whose masters are in the site `there`, on the given ranges. The other nodes are in 10.1.0.0/16.
fn with_remote_masters(ranges: &[&str]) -> Cluster {
    let mut cluster = cloud(2);
    let here = cluster.blueprint.sites.get_mut("here").expect("a site");
    here.node_ranges = vec!["10.1.0.0/16".to_owned()];
    let there = Site { node_ranges: ranges.iter().map(ToString::to_string).collect(), ..here.clone() };
    let masters = cluster.blueprint.groups.get_mut("masters").expect("a group");
    masters.site = "there".parse().expect("a valid name");
    cluster.blueprint.sites.insert(masters.site.clone(), there);
    cluster
}

#[test]
fn port_with_a_source_is_open_to_neither_the_internet_nor_the_load_balancer() {
    let port = Port { number: 5432, protocol: Protocol::Tcp };
    let range = |text: &str| TrafficSource::Cidr(text.to_owned());
    for (from, expected) in [
        (PortSource::Admin, vec![TrafficSource::Admin]),
        (PortSource::Cluster, vec![TrafficSource::Nodes, range("10.2.0.0/16")]),
        (PortSource::Masters, vec![range("10.2.0.0/16")]),
        (PortSource::Cidr("10.9.0.0/24".to_owned()), vec![range("10.9.0.0/24")]),
    ] {
        let mut cluster = with_remote_masters(&["10.2.0.0/16"]);
        cluster.blueprint.groups.get_mut("edges").expect("a group").open_ports =
            vec![OpenPort { port, from }];
        let ResourceSpec::Firewall(firewall) = spec(&cluster, "here/firewall/nodes") else {
            panic!("a firewall")
        };
        let rules = firewall.rules.into_iter().filter(|rule| rule.ports == port.into());
        assert_eq!(rules.map(|rule| rule.from).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn firewalls_allow_the_nodes_of_other_sites() {
    let mut cluster = with_remote_masters(&["10.2.0.0/16"]);
    let port = |number, from| ServicePort {
        number,
        last: None,
        protocol: Protocol::Tcp,
        from,
        purpose: String::new(),
        health_check: None,
    };
    for component in cluster.stack.components.values_mut() {
        component.ports = vec![port(7946, PortScope::Cluster), port(9100, PortScope::Masters)];
    }
    let allowed = |site: &str, role: Role, range: &str| -> BTreeSet<u16> {
        let ResourceSpec::Firewall(firewall) = spec(&cluster, &format!("{site}/firewall/nodes")) else {
            panic!("a firewall")
        };
        let source = TrafficSource::Cidr(range.to_owned());
        firewall
            .rules
            .iter()
            .filter(|rule| rule.to == role && rule.from == source)
            .map(|rule| rule.ports.first)
            .collect()
    };
    assert_eq!(allowed("here", Role::Agent, "10.2.0.0/16"), [22, AGENT_PORT, 7946, 9100].into());
    assert_eq!(allowed("there", Role::Master, "10.1.0.0/16"), [AGENT_PORT, 7946].into());
}

#[test]
fn site_with_firewalls_needs_the_node_ranges_of_other_sites() {
    let cluster = with_remote_masters(&[]);
    let refused = resolve(&cluster.blueprint, &cluster.stack, &cluster.record, &cluster.capabilities(|_| {}));
    let message = refused.expect_err("the masters' addresses are unknown").to_string();
    assert!(message.contains("`sites.there.nodeRanges`"), "{message}");
}

#[test]
fn private_agent_gets_volumes_in_its_zone_and_no_fixed_address() {
    let cluster = cloud(3);
    let ResourceSpec::Machine(agent) = spec(&cluster, "here/machine/agents-2") else { panic!("a machine") };
    assert_eq!((agent.attached.address, agent.zone.as_deref()), (None, Some("b")));
    assert_eq!(agent.attached.volumes, ["agents-2-1-b"]);
}

#[test]
fn master_gets_a_fixed_address() {
    let cluster = cloud(3);
    let ResourceSpec::Machine(master) = spec(&cluster, "here/machine/masters-1") else { panic!("a machine") };
    assert_eq!(master.attached.address.as_deref(), Some("masters-1"));
}

#[test]
fn resources_are_created_and_removed_in_dependency_order() {
    on_sim(async {
        let mut harness = Harness::new(cloud(4), Settings::default());
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!((outcome.progress, recorder.failures()), (Some(Progress::Converged), 0));
        assert_converged(&harness);
        let (_, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(recorder.started(), Vec::<String>::new(), "a second apply does nothing");
        for agents in [6, 1, 0, 2] {
            harness.cluster = Cluster { record: harness.project.cluster_record(), ..cloud(agents) };
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!((outcome.progress, recorder.failures()), (Some(Progress::Converged), 0), "{agents}");
            assert_converged(&harness);
        }
        let (outcome, recorder) = harness.destroy().await;
        assert_eq!(outcome.progress, Some(Progress::Converged));
        assert_eq!(recorder.failures(), 0, "{:#?}", recorder.all());
        assert_eq!(harness.world.audit().resources, 0);
    });
}

#[test]
fn scale_up_touches_only_new_resources() {
    let before = PlanFixture::converged(&cloud(2));
    let grown = PlanFixture { desired: cloud(3).desired(), ..before };
    let created: BTreeSet<String> = grown
        .plan()
        .steps
        .into_iter()
        .filter(|step| matches!(step.action, Action::Ensure(_)))
        .map(|step| step.id.to_string())
        .collect();
    // The network is updated with the number of nodes that it must fit.
    let expected = ["ensure here/network/nodes", "ensure here/volume/agents-3-1-a"];
    assert_eq!(created, expected.map(str::to_owned).into());
}

#[test]
fn new_port_updates_the_load_balancer_and_then_every_machine_of_the_role() {
    let mut cluster = cloud(1).group("ingress", Role::PublicAgent, 1);
    let before = PlanFixture::converged(&cluster);
    let ingress = cluster.blueprint.groups.get_mut("ingress").expect("a group");
    ingress.open_ports = vec![Port { number: 8080, protocol: Protocol::Tcp }.into()];
    let plan = PlanFixture { desired: cluster.desired(), ..before }.plan();
    let ensured = plan.steps.iter().filter(|step| matches!(step.action, Action::Ensure(_)));
    let ensured: Vec<_> = ensured.map(|step| step.id.to_string()).collect();
    assert_eq!(ensured, ["ensure here/firewall/nodes", "ensure here/load-balancer/public"]);
    let waiting: Vec<_> = plan.blocked.iter().map(|blocked| blocked.subject.to_string()).collect();
    assert!(waiting.iter().any(|subject| subject.ends_with("machine/edges-1")), "{waiting:?}");
    let ResourceSpec::Machine(edge) = spec(&cluster, "here/machine/edges-1") else { panic!("a machine") };
    assert!(edge.open_ports.iter().any(|port| port.number == 8080), "{:?}", edge.open_ports);
}

#[test]
fn failed_resource_blocks_only_its_dependents() {
    on_sim(async {
        let denied = ["agents-2-1-b".to_owned()].into();
        let faults = Faults { denied, ..Faults::default() };
        let harness = Harness::new(cloud(4), Settings { faults, ..Settings::instant() });
        let begun = harness.world.now();
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial));
        assert!(harness.world.now().since(begun) < 60_000, "the run fails without waiting");
        let waiting: BTreeSet<String> =
            outcome.plan.blocked.iter().map(|blocked| blocked.subject.to_string()).collect();
        let expected = ["ensure here/volume/agents-2-1-b", "here/machine/agents-2"];
        assert_eq!(waiting, expected.map(String::from).into());
        let machines =
            harness.world.resources().into_iter().filter(|path| path.kind == ResourceKind::Machine);
        assert_eq!(machines.count(), 7, "the machines that do not need the failed volume should exist");
    });
}

#[test]
fn site_with_an_existing_network_refers_to_no_network() {
    let cluster = cloud(1);
    let capabilities =
        cluster.capabilities(|provider| provider.kinds.retain(|kind| *kind != ResourceKind::Network));
    let desired =
        resolve(&cluster.blueprint, &cluster.stack, &cluster.record, &capabilities).expect("it resolves");
    let mut needed = desired.resources.values().flat_map(ResourceSpec::dependencies);
    assert!(needed.all(|(kind, _)| kind != ResourceKind::Network));
}

#[test]
fn volumes_attach_without_firewalls_and_follow_the_zones_of_the_provider() {
    let mut cluster = small(3);
    let agents = cluster.blueprint.groups.get_mut("agents").expect("a group");
    agents.disks = vec![Disk { size_gib: 10, mount: "/data".to_owned() }];
    let volumes = |zones: &[&str]| {
        let capabilities = cluster.capabilities(|provider| {
            provider.kinds.push(ResourceKind::Volume);
            provider.zones = zones.iter().map(ToString::to_string).collect();
        });
        let desired =
            resolve(&cluster.blueprint, &cluster.stack, &cluster.record, &capabilities).expect("it resolves");
        let mut names = Vec::new();
        for (path, spec) in desired.resources.iter() {
            let ResourceSpec::Machine(machine) = spec else { continue };
            for name in &machine.attached.volumes {
                let path = ResourcePath { kind: ResourceKind::Volume, name: name.clone(), ..path.clone() };
                let ResourceSpec::Volume(volume) = &desired.resources[&path] else { panic!("a volume") };
                assert_eq!(volume.zone, machine.zone.clone().unwrap_or_default());
                names.push(path.name);
            }
        }
        names
    };
    assert_eq!(volumes(&[]), ["agents-1-1", "agents-2-1", "agents-3-1"]);
    assert_eq!(volumes(&["a", "b"]), ["agents-1-1-a", "agents-2-1-b", "agents-3-1-a"]);
}
