//! Cloud infrastructure such as networks, subnets and firewalls: derived from the blueprint, then created,
//! changed and removed in dependency order.

use std::collections::BTreeSet;

use castrum_config::blueprint::Site;
use castrum_config::stack::{PortScope, ServicePort};
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_model::network::{AGENT_PORT, Protocol};
use castrum_model::resource::{Disk, ResourceSpec, TrafficSource};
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
    let cluster = cloud(3);
    let firewalls = cluster.desired();
    let firewalls = firewalls.resources.values().filter_map(|spec| match spec {
        ResourceSpec::Firewall(firewall) => Some(firewall.clone()),
        _ => None,
    });
    insta::assert_json_snapshot!(firewalls.collect::<Vec<_>>());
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
fn firewalls_allow_the_nodes_of_other_sites() {
    let mut cluster = with_remote_masters(&["10.2.0.0/16"]);
    let port = |number, from| ServicePort { number, protocol: Protocol::Tcp, from, purpose: String::new() };
    for component in cluster.stack.components.values_mut() {
        component.ports = vec![port(7946, PortScope::Cluster), port(9100, PortScope::Masters)];
    }
    let allowed = |firewall: &str, range: &str| -> BTreeSet<u16> {
        let ResourceSpec::Firewall(firewall) = spec(&cluster, firewall) else { panic!("a firewall") };
        let source = TrafficSource::Cidr(range.to_owned());
        firewall.rules.iter().filter(|rule| rule.from == source).map(|rule| rule.port.number).collect()
    };
    assert_eq!(allowed("here/firewall/agents", "10.2.0.0/16"), [22, 7946, 9100].into());
    assert_eq!(allowed("there/firewall/masters", "10.1.0.0/16"), [7946].into());
    assert_eq!(allowed("here/firewall/nodes", "10.2.0.0/16"), [AGENT_PORT].into());
    assert_eq!(allowed("there/firewall/nodes", "10.1.0.0/16"), [AGENT_PORT].into());
}

#[test]
fn site_with_firewalls_needs_the_node_ranges_of_other_sites() {
    let cluster = with_remote_masters(&[]);
    let refused = resolve(&cluster.blueprint, &cluster.stack, &cluster.lock, &cluster.capabilities(|_| {}));
    let message = refused.expect_err("the masters' addresses are unknown").to_string();
    assert!(message.contains("`sites.there.nodeRanges`"), "{message}");
}

#[test]
fn private_agent_gets_the_private_subnet_of_its_zone_and_no_fixed_address() {
    let cluster = cloud(3);
    let ResourceSpec::Machine(agent) = spec(&cluster, "here/machine/agents-2") else { panic!("a machine") };
    assert_eq!(agent.attached.subnet.as_deref(), Some("private-b"));
    assert_eq!((agent.attached.address, agent.zone.as_deref()), (None, Some("b")));
    assert_eq!(agent.attached.volumes, ["agents-2-1-b"]);
}

#[test]
fn master_gets_a_public_subnet_a_fixed_address_and_a_placement_group() {
    let cluster = cloud(3);
    let ResourceSpec::Machine(master) = spec(&cluster, "here/machine/masters-1") else { panic!("a machine") };
    assert_eq!(master.attached.address.as_deref(), Some("masters-1"));
    assert_eq!(master.attached.placement.as_deref(), Some("masters"));
    assert_eq!(master.attached.subnet.as_deref(), Some("public-a"));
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
            harness.cluster = Cluster { lock: harness.project.lock(), ..cloud(agents) };
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!((outcome.progress, recorder.failures()), (Some(Progress::Converged), 0), "{agents}");
            assert_converged(&harness);
        }
        // Dependencies between resources of the same kind are unknown, so an early removal fails and is
        // retried.
        let (outcome, recorder) = harness.destroy().await;
        assert_eq!(outcome.progress, Some(Progress::Converged));
        assert!(recorder.failures() <= 6, "{:#?}", recorder.all());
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
fn failed_resource_blocks_only_its_dependents() {
    on_sim(async {
        let denied = ["private-b".to_owned()].into();
        let faults = Faults { denied, ..Faults::default() };
        let harness = Harness::new(cloud(4), Settings { faults, ..Settings::instant() });
        let begun = harness.world.now();
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial));
        assert!(harness.world.now().since(begun) < 60_000, "the run fails without waiting");
        let waiting: BTreeSet<String> =
            outcome.plan.blocked.iter().map(|blocked| blocked.subject.to_string()).collect();
        let expected = ["ensure here/subnet/private-b", "here/machine/agents-2", "here/machine/agents-4"];
        assert_eq!(waiting, expected.map(String::from).into());
        let machines =
            harness.world.resources().into_iter().filter(|path| path.kind == ResourceKind::Machine);
        assert_eq!(machines.count(), 6, "the machines outside the failed subnet should exist");
    });
}

#[test]
fn a_site_with_subnets_and_without_zones_is_refused() {
    let mut cluster = cloud(1);
    let site = cluster.blueprint.sites.values_mut().next().expect("a site");
    site.settings.remove("zones");
    let capabilities = castrum_model::resource::Capabilities {
        kinds: ResourceKind::ALL.to_vec(),
        ..castrum_model::resource::Capabilities::default()
    };
    let capabilities = [(castrum_tests::cluster::site(), capabilities)].into();
    let (blueprint, stack, lock) = (&cluster.blueprint, &cluster.stack, &cluster.lock);
    let refused = castrum_planner::desired::resolve(blueprint, stack, lock, &capabilities);
    let message = refused.expect_err("there is no zone").to_string();
    assert!(message.contains("sites.here.settings.zones"), "{message}");
}

#[test]
fn volumes_attach_without_subnets_and_follow_the_zones_of_the_provider() {
    let mut cluster = small(3);
    let agents = cluster.blueprint.groups.get_mut("agents").expect("a group");
    agents.disks = vec![Disk { size_gib: 10, mount: "/data".to_owned() }];
    let volumes = |zones: &[&str]| {
        let capabilities = cluster.capabilities(|provider| {
            provider.kinds.push(ResourceKind::Volume);
            provider.zones = zones.iter().map(ToString::to_string).collect();
        });
        let desired =
            resolve(&cluster.blueprint, &cluster.stack, &cluster.lock, &capabilities).expect("it resolves");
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
