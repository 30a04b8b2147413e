//! The template variables. `docs/extending/writing-a-stack.md` describes them.

use std::collections::BTreeSet;

use castrum_model::manifest::{ACTIVE_DIR, BOOTSTRAP_CONFIG_DIR, LIVE_CONFIG_DIR, PKI_DIR};
use castrum_model::names::ComponentName;
use castrum_model::network::{AGENT_PORT, Port, Protocol};
use castrum_model::os::Architecture;
use castrum_model::resource::{Disk, ListedHost};
use castrum_model::secrets::SECRETS_DIR;
use serde_json::{Map, Value, json};

use super::{ClusterContext, NodeContext, PreparedComponent, RenderInputs};
use crate::blueprint::{Blueprint, Group, NodeKind};
use crate::stack::{PortScope, Stack, Variables};

/// The variables of the component `name` that depend only on a node's architecture. `components` has only the entries in `read`,
/// because Handlebars copies all variables for each partial.
pub(super) fn constants(
    name: &ComponentName,
    read: &Variables,
    stack: &Stack,
    blueprint: &Blueprint,
    inputs: &RenderInputs,
    architecture: Architecture,
) -> Value {
    let config = &blueprint.stack;
    let store = |name: &ComponentName| format!("{ACTIVE_DIR}/{name}/store");
    let live_config = |name: &ComponentName| format!("{LIVE_CONFIG_DIR}/{name}");
    let bundle = |name: &ComponentName| inputs.components.get(name)?.bundles.get(&architecture);

    let mut components = Map::new();
    for (other, _) in stack.declared_components() {
        if read.contains(&format!("components.{other}")) {
            let variables = json!({
                "enabled": stack.components.contains_key(other),
                "settings": stack.settings(other.as_str(), config),
                "store": store(other),
                "config": format!("{ACTIVE_DIR}/{other}/config"),
                "bundle": bundle(other).map_or_default(|bundle| bundle.digest.to_string()),
                "liveConfig": live_config(other),
            });
            components.insert(other.to_string(), variables);
        }
    }

    json!({
        "alerts": stack.alerts,
        "backup": stack.backup_settings(),
        "cluster": {
            "id": inputs.cluster,
            "name": inputs.name,
            "defaultsVersion": inputs.defaults_version,
            "privateProviders": private_providers(blueprint),
        },
        "component": name,
        "components": components,
        "groups": read.contains("groups").then(|| groups(blueprint, stack)),
        "https": stack.https,
        "maintenance": stack.maintenance,
        "settings": stack.settings(name.as_str(), config),
        "store": store(name),
        "config": format!("{ACTIVE_DIR}/{name}/config"),
        "bootstrapConfig": format!("{BOOTSTRAP_CONFIG_DIR}/{name}"),
        "liveConfig": live_config(name),
        "secrets": format!("{ACTIVE_DIR}/{name}/{SECRETS_DIR}"),
        "pki": PKI_DIR,
        "libraryDir": format!("usr/{}", architecture.library_dir()),
    })
}

/// The providers of the sites that have no public addresses.
fn private_providers(blueprint: &Blueprint) -> BTreeSet<&str> {
    let private =
        blueprint.sites.values().filter(|site| site.settings.get("private") == Some(&Value::Bool(true)));
    private.map(|site| site.provider.as_str()).collect()
}

fn groups(blueprint: &Blueprint, stack: &Stack) -> Value {
    let value = |group: &Group| {
        let open_ports: Vec<_> = group.open_ports.iter().map(|open| open.port.to_string()).collect();
        let node_names: Vec<_> = group.machines.iter().filter_map(ListedHost::node_name).collect();
        json!({
            "role": group.role,
            "nodeNames": node_names,
            "schedulable": group.is_schedulable(),
            "ingress": group.kind().ingress,
            "openPorts": open_ports,
            "platformPorts": platform_ports(group, stack),
        })
    };
    blueprint.groups.iter().map(|(name, group)| (name.as_str(), value(group))).collect()
}

/// The single ports on which other machines reach SSH, the node agent and the components of the group's nodes.
fn platform_ports(group: &Group, stack: &Stack) -> BTreeSet<String> {
    let ssh = group.machines.iter().filter_map(|host| host.ssh()?.port);
    let own = ssh.chain([22, AGENT_PORT]).map(|number| Port { number, protocol: Protocol::Tcp });

    // An add-on's port is a range of one.
    let declared = stack
        .ports(group.kind())
        .filter(|port| port.from != PortScope::Node && port.range().last == port.number)
        .map(|port| Port { number: port.number, protocol: port.protocol });
    own.chain(declared).map(|port| port.to_string()).collect()
}

/// The variables of the component `name` on `node`, except `nodes`.
pub(super) fn for_node(
    name: &ComponentName,
    prepared: &PreparedComponent,
    node: &NodeContext<'_>,
    cluster: &ClusterContext<'_>,
) -> Value {
    let mut variables = prepared.constants[&node.architecture].clone();
    variables["node"] = node.value();
    if prepared.read.contains("masters") {
        variables["masters"] = cluster.masters.as_slice().into();
    }
    if prepared.read.contains("members") || prepared.read.contains("existing") {
        let (members, existing) = cluster.members(name, node);
        variables["members"] = members.into_owned().into();
        variables["existing"] = existing.into();
    }
    if prepared.read.contains("leaving") {
        variables["leaving"] = (cluster.leaving_member(name) == Some(node.name)).into();
    }
    if prepared.read.contains("leavingMember") {
        let leaving = cluster.leaving_member(name);
        let declared = cluster.all.iter().find(|other| Some(other.name) == leaving);
        variables["leavingMember"] = declared.map(NodeContext::value).into();
    }
    variables
}

impl NodeContext<'_> {
    pub fn kind(&self) -> NodeKind {
        NodeKind { role: self.role, ingress: self.ingress }
    }

    pub(super) fn registered_name(&self) -> &str {
        let required_name = self.instance.and_then(|instance| instance.node_name.as_deref());
        required_name.unwrap_or(self.name.as_str())
    }

    pub(super) fn provider_id(&self) -> &str {
        self.instance.map_or("", |instance| &instance.provider_id)
    }

    /// The zone that the provider reports, or else that of the blueprint. Empty if there is none.
    pub(super) fn effective_zone(&self) -> &str {
        let reported = self.instance.and_then(|instance| instance.zone.as_deref());
        reported.or(self.zone).unwrap_or_default()
    }

    pub(super) fn value(&self) -> Value {
        let disk = |disk: &Disk| json!({ "mount": disk.mount, "sizeGiB": disk.size_gib });
        json!({
            "name": self.name,
            "registeredName": self.registered_name(),
            "providerId": self.provider_id(),
            "loadBalanced": self.is_load_balanced,
            "role": self.role,
            "address": self.address,
            "group": self.group,
            "site": self.site,
            "zone": self.effective_zone(),
            "labels": self.labels,
            "taints": self.taints,
            "schedulable": self.schedulable,
            "ingress": self.ingress,
            "disks": self.disks.iter().map(disk).collect::<Value>(),
        })
    }
}
