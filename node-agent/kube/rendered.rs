//! Renders the Kubernetes stack for the tests of the controllers, which parse the files with their own types.

use std::collections::BTreeMap;
use std::net::IpAddr;

use castrum_config::check::check;
use castrum_config::render::{ClusterContext, ComponentInputs, NodeContext, RenderInputs, Renderer};
use castrum_config::stack::Stack;
use castrum_config::{document, stacks};
use castrum_model::names::{ClusterId, NodeName, Role};
use castrum_model::os::Architecture;

const BLUEPRINT: &str = "
apiVersion: castrum/v1
name: shop
sites: {here: {provider: sim}}
groups: {masters: {role: master}, agents: {role: agent, ingress: true}}
https: {email: ops@example.org}
maintenance: {schedule: '0 3 * * SUN'}
backup: {to: 's3://safe'}
stack: {name: kubernetes, settings: {ingress: {reservedHosts: {shop.test: shop}}}}
";

/// A live config file of `masters-1`, at 192.0.2.1. The other node is the ingress node `agents-1`, at 192.0.2.2.
pub fn live_file(component: &str, file: &str) -> String {
    let blueprint = check(&document::read("cluster.yaml", BLUEPRINT.as_bytes())).unwrap().blueprint;
    let stack =
        Stack::read(&stacks::files("kubernetes").unwrap()).unwrap().without_disabled(&blueprint.stack);
    let stack = stack.with_sections(&blueprint);
    let inputs = RenderInputs {
        cluster: ClusterId::from_bytes([1; 6]),
        name: blueprint.name.clone(),
        components: stack.components.keys().map(|name| (name.clone(), ComponentInputs::default())).collect(),
        secrets: BTreeMap::new(),
        defaults_version: Some(1),
    };
    let renderer = Renderer::new(&blueprint, &stack, &inputs).unwrap();

    let names: [NodeName; 2] = ["agents-1", "masters-1"].map(|name| name.parse().unwrap());
    let labels = BTreeMap::from([("tier".to_owned(), "web".to_owned())]);
    let taints = ["dedicated=web:NoSchedule".to_owned()];
    let node = |name, role, group, host| NodeContext {
        name,
        role,
        architecture: Architecture::Amd64,
        address: IpAddr::from([192, 0, 2, host]),
        group,
        site: "here",
        zone: Some("a"),
        labels: &labels,
        taints: &taints,
        schedulable: role == Role::Agent,
        ingress: role == Role::Agent,
        disks: &[],
        instance: None,
        is_load_balanced: false,
        os_update: None,
    };
    let nodes = [node(&names[0], Role::Agent, "agents", 2), node(&names[1], Role::Master, "masters", 1)];

    let cluster = ClusterContext::new(&nodes);
    let mut session = renderer.session(&cluster);
    let rendered = session.render(&component.parse().unwrap(), &nodes[1]).unwrap();
    rendered.manifest().live_config[file].clone()
}
