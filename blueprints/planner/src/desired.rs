//! Desired: complete, nothing left to choose. Made from blueprint, stack, lock and the abilities of the places.

mod infrastructure;
mod masters;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_config::blueprint::{Blueprint, Group, Limits};
use castrum_config::overlaps::container_ranges;
use castrum_config::render::{ComponentInputs, RenderError, RenderInputs, Renderer};
use castrum_config::stack::{Reach, ServicePort, Stack};
use castrum_model::keys::Keys;
use castrum_model::manifest::Blob;
use castrum_model::names::{
    ClusterId, ClusterName, ComponentName, GroupName, NodeName, ResourceKind, ResourcePath, Role, SiteName,
};
use castrum_model::network::{AGENT_PORT, ContainerRange, Port, Protocol};
use castrum_model::os::RELEASE;
use castrum_model::preflight::{Conflict, Preflight, Subject};
use castrum_model::resource::{Abilities, ExistingMachine, ResourceSpec};

use crate::lock::{
    ClusterState, Lock, NodeLifecycle, Pins, StateChange, former_machines, left_for_good, numbered,
};
use crate::observed::Observed;
use infrastructure::Infrastructure;

/// The cluster as it shall be.
#[derive(Debug, Clone)]
pub struct Desired {
    /// Its identity.
    pub cluster: ClusterId,
    /// Its name.
    pub name: ClusterName,
    /// Every resource, with its properties.
    pub resources: Arc<BTreeMap<ResourcePath, ResourceSpec>>,
    /// Every node.
    pub nodes: Arc<BTreeMap<NodeName, DesiredNode>>,
    /// The components that nodes of a role carry, in boot order.
    pub carried: BTreeMap<Role, Vec<ComponentName>>,
    /// What the machines of a role must have before anything is laid down on them.
    pub preflight: BTreeMap<Role, Arc<Preflight>>,
    /// The address ranges of container networks. No node may have an address in one.
    pub container_ranges: Arc<[ContainerRange]>,
    /// The state from the lock file. A run and a forecast advance it with [`Desired::apply`].
    pub state: ClusterState,
    /// The only node whose availability is worked on, and nothing else; `None`: everything is.
    pub only: Option<NodeName>,
    /// Machines that were lent, are declared no more, and may not be released yet.
    pub lent: BTreeMap<ResourcePath, ExistingMachine>,
    /// The node agent's blob.
    pub agent: Blob,
    /// What may be disturbed or waited for.
    pub limits: Limits,
    /// SSH public keys that may log in to the machines that Castrum created.
    pub authorized_keys: Vec<String>,
    /// By node, the generation that it went back from and is to be given once more.
    pub retry: BTreeMap<NodeName, u64>,
    /// The public side of the keyring: what nodes shall show and trust.
    pub keys: Arc<Keys>,
    /// The sites that may for a while not show what is there.
    pub late: BTreeSet<SiteName>,
    /// Makes the components' manifests.
    pub renderer: Arc<Renderer>,
}

impl Desired {
    /// Applies `change` to the state. Manifests contain the epoch of their component, so the renderer follows a new one.
    pub fn apply(&mut self, change: StateChange) {
        self.state.apply(change);
        let names = self.renderer.names();
        let stale = names.filter(|name| self.renderer.founding(name) < self.state.epoch(name));
        for name in stale.cloned().collect::<Vec<_>>() {
            Arc::make_mut(&mut self.renderer).set_epoch(&name, self.state.epoch(&name));
        }
    }

    /// The same cluster, in which each node that is declared in another site than its machine is in has that machine still,
    /// and is to be replaced: its next machine is made where it is declared once the former is gone. Whose machine was made with
    /// another role has that role until then. Masters that are declared no more are masters still while those that are declared
    /// need them.
    #[must_use]
    pub fn as_seen(&self, observed: &Observed) -> Cow<'_, Self> {
        let machines = observed.resources.keys().filter(|path| path.kind == ResourceKind::Machine);
        let moved = machines.filter_map(|path| {
            let (name, node) = self.nodes.get_key_value(path.name.as_str())?;
            let moved = node.machine != *path && !observed.resources.contains_key(&node.machine);
            moved.then_some((name, path))
        });
        let (moved, needed) = (moved.collect::<Vec<_>>(), masters::still_needed(self, observed));
        let removed = masters::removed_members(self, observed);
        let as_declared = moved.is_empty() && needed.is_empty() && removed.is_empty();
        if as_declared && self.state.previous_roles().next().is_none() {
            return Cow::Borrowed(self);
        }
        let mut seen = self.clone();
        for node in removed.into_iter().chain(moved.iter().map(|&(name, _)| name.clone())) {
            seen.state.apply(StateChange::MarkForReplacement { node, requested: false });
        }
        if !needed.is_empty() {
            Arc::make_mut(&mut seen.nodes).extend(needed);
        }
        for (name, path) in moved {
            let Some(node) = Arc::make_mut(&mut seen.nodes).get_mut(name) else { continue };
            let declared = std::mem::replace(&mut node.machine, path.clone());
            let resources = Arc::make_mut(&mut seen.resources);
            if let Some(spec) = resources.remove(&declared) {
                resources.insert(path.clone(), spec);
            }
        }
        seen.keep_roles(observed);
        Cow::Owned(seen)
    }

    /// A node joins with its role, and has it for as long as its machine is there.
    fn keep_roles(&mut self, observed: &Observed) {
        let nodes = Arc::make_mut(&mut self.nodes);
        for (name, role) in self.state.previous_roles().filter(|(name, _)| self.state.is_replaced(name)) {
            if let Some(node) =
                nodes.get_mut(name).filter(|node| observed.resources.contains_key(&node.machine))
            {
                node.role = role;
            }
        }
    }

    /// Whether a machine is to go before another is made in its place.
    pub fn is_replaced(&self, path: &ResourcePath) -> bool {
        path.kind == ResourceKind::Machine
            && self.state.lifecycles().get(path.name.as_str()).is_some_and(NodeLifecycle::is_replaced)
    }

    /// The same cluster, in which every node tries once more what it went back from by now.
    #[must_use]
    pub fn tried_again(&self, observed: &Observed) -> Self {
        let falls = observed.nodes.iter().filter_map(|(name, seen)| {
            Some((name.clone(), seen.heard.as_ref()?.status.fell_back.as_ref()?.generation))
        });
        Self { retry: falls.collect(), ..self.clone() }
    }

    /// The same cluster with these keys.
    #[must_use]
    pub fn with_keys(self, keys: Keys) -> Self {
        Self { keys: Arc::new(keys), ..self }
    }

    /// Nothing but the availability of one node.
    #[must_use]
    pub fn only(self, node: NodeName) -> Self {
        Self { only: Some(node), ..self }
    }

    /// The zone of its site that a node is in, where that is chosen.
    pub fn zone_of(&self, node: &DesiredNode) -> Option<&str> {
        match self.resources.get(&node.machine)? {
            ResourceSpec::Machine(spec) => spec.zone.as_deref(),
            _ => None,
        }
    }

    /// The components by which workload can be kept from nodes of a role; masters take none in the first place.
    pub fn availability_of(&self, role: Role) -> impl Iterator<Item = &ComponentName> {
        let carried = self.carried.get(&role).filter(|_| role != Role::Master).into_iter().flatten();
        carried.filter(|name| self.renderer.has_availability(name))
    }
}

/// One node as it shall be.
#[derive(Debug, Clone, PartialEq)]
pub struct DesiredNode {
    /// What it is for.
    pub role: Role,
    /// What its next machine is for: the same, unless the blueprint declares another role than its machine was made with.
    pub next_role: Role,
    /// The group that declares it.
    pub group: GroupName,
    /// The machine that it runs on.
    pub machine: ResourcePath,
    /// The site of its next machine. It differs from the site of `machine` while the node moves.
    pub next_site: SiteName,
    /// Whether its machine reads boot data; if not, the installer brings the agent over SSH.
    pub boot_data: bool,
    /// Labels for workloads.
    pub labels: BTreeMap<String, String>,
}

impl DesiredNode {
    /// Whether the installer itself brings the agent, over SSH: to masters, which all others fetch from, and to
    /// machines that read no boot data.
    pub fn enrolled_by_installer(&self) -> bool {
        self.role == Role::Master || !self.boot_data
    }
}

/// Why a blueprint cannot be resolved.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    /// Something is not pinned yet.
    #[error("{what} is not pinned in the lock file")]
    NotPinned {
        /// What.
        what: String,
    },
    /// Nothing is known of what a site can do.
    #[error("nothing is known of what the site `{site}` can do")]
    UnknownSite {
        /// The site.
        site: SiteName,
    },
    /// A site with subnets has no zone to make them in.
    #[error("the site `{site}` has no zone to make subnets in: list them as `sites.{site}.settings.zones`")]
    NoZones {
        /// The site.
        site: SiteName,
    },
    /// A template or a setting of the stack does not work.
    #[error("the stack cannot be rendered")]
    Render(#[from] RenderError),
}

/// Makes the desired cluster. Pure: the same input gives the same output.
pub fn resolve(
    blueprint: &Blueprint,
    stack: &Stack,
    lock: &Lock,
    abilities: &BTreeMap<SiteName, Abilities>,
) -> Result<Desired, ResolveError> {
    let agent = lock
        .pins
        .agent
        .clone()
        .ok_or_else(|| ResolveError::NotPinned { what: "the node agent".to_owned() })?;
    let renderer = Arc::new(renderer(blueprint, stack, lock)?);
    let (mut resources, mut nodes) = (BTreeMap::new(), BTreeMap::new());
    for (site, declared) in &blueprint.sites {
        let ability = abilities.get(site);
        let ability = ability.ok_or_else(|| ResolveError::UnknownSite { site: site.clone() })?;
        let infrastructure = Infrastructure::new(blueprint, stack, site, declared, ability)?;
        let image = ability.image_names.then(|| pinned_image(&lock.pins, site)).transpose()?;
        resources.append(&mut infrastructure.resources());
        for (name, group) in blueprint.groups.iter().filter(|(_, group)| group.site == *site) {
            for (ordinal, existing) in numbered(&lock.pins.sites, name, group) {
                resources.extend(infrastructure.machine(name, group, ordinal, existing, image));
                let node = NodeName::of(name, ordinal);
                nodes.insert(node.clone(), desired_node(name, group, &node, ability));
            }
        }
    }
    let carried = Role::ALL
        .into_iter()
        .map(|role| (role, stack.components_of(role).into_iter().cloned().collect()))
        .collect();
    let asked = |role| {
        (role, Arc::new(Preflight::new(crate::requirements::of_role(role, blueprint, stack, &lock.pins))))
    };
    let preflight = Role::ALL.into_iter().map(asked).collect();
    let lent =
        lock.pins.sites.keys().flat_map(|site| former_machines(blueprint, &lock.pins.sites, site)).collect();
    let (name, limits) = (blueprint.name.clone(), blueprint.limits);
    let (resources, nodes) = (Arc::new(resources), Arc::new(nodes));
    let late = abilities.iter().filter(|(_, ability)| ability.stale_ms > 0).map(|(site, _)| site.clone());
    let (late, retry) = (late.collect(), BTreeMap::new());
    Ok(Desired {
        cluster: lock.pins.cluster_id.clone(),
        name,
        resources,
        nodes,
        carried,
        preflight,
        container_ranges: container_ranges(blueprint, stack).into(),
        state: lock.state.clone(),
        only: None,
        lent,
        agent,
        limits,
        authorized_keys: blueprint.access.authorized_keys.clone(),
        retry,
        keys: Arc::default(),
        late,
        renderer,
    })
}

const IMAGE: &str = RELEASE;

/// The ports that something will listen on, on each machine of a site, by the path of its resource.
pub fn listening_ports(
    blueprint: &Blueprint,
    stack: &Stack,
    pins: &Pins,
    site: &SiteName,
) -> BTreeMap<ResourcePath, BTreeSet<Port>> {
    let agent = Port { number: AGENT_PORT, protocol: Protocol::Tcp };
    let mut listening = BTreeMap::new();
    for (name, group) in blueprint.groups.iter().filter(|(_, group)| group.site == *site) {
        let ports: BTreeSet<Port> = stack.ports(group.role).map(ServicePort::port).chain([agent]).collect();
        let numbers = numbered(&pins.sites, name, group).into_iter().map(|(number, _)| number);
        let paths = numbers.map(|number| ResourcePath::machine(site, &NodeName::of(name, number)));
        listening.extend(paths.map(|path| (path, ports.clone())));
    }
    listening
}

/// The software that must not be on each machine of a site, by resource path. Empty if the blueprint ignores conflicts.
pub fn conflicting_software(
    blueprint: &Blueprint,
    stack: &Stack,
    pins: &Pins,
    site: &SiteName,
) -> BTreeMap<ResourcePath, Vec<Conflict>> {
    let mut conflicts = BTreeMap::new();
    if blueprint.preflight.ignored.contains(&Subject::Conflicts) {
        return conflicts;
    }
    for (name, group) in blueprint.groups.iter().filter(|(_, group)| group.site == *site) {
        let demands = crate::requirements::of_role(group.role, blueprint, stack, pins);
        for (number, _) in numbered(&pins.sites, name, group) {
            conflicts
                .insert(ResourcePath::machine(site, &NodeName::of(name, number)), demands.conflicts.clone());
        }
    }
    conflicts
}

fn desired_node(name: &GroupName, group: &Group, node: &NodeName, ability: &Abilities) -> DesiredNode {
    DesiredNode {
        role: group.role,
        next_role: group.role,
        group: name.clone(),
        machine: ResourcePath::machine(&group.site, node),
        next_site: group.site.clone(),
        boot_data: ability.boot_data,
        labels: group.labels.clone(),
    }
}

fn pinned_image<'a>(pins: &'a Pins, site: &SiteName) -> Result<&'a str, ResolveError> {
    let pinned = pins.images.get(site).map(|image| image.id.as_str());
    pinned.ok_or_else(|| ResolveError::NotPinned { what: format!("the image of the site `{site}`") })
}

/// The ports of a group's nodes that are reachable from outside: those of the stack and those that the group adds.
fn open_ports(stack: &Stack, group: &Group) -> Vec<Port> {
    let of_stack = stack.ports(group.role).filter(|port| port.from == Reach::Outside).map(ServicePort::port);
    let mut ports: Vec<Port> = of_stack.chain(group.open_ports.iter().copied()).collect();
    ports.sort_unstable();
    ports.dedup();
    ports
}

/// Creates the renderer for `stack` with the blueprint's settings and the lock file's pins.
pub fn renderer(blueprint: &Blueprint, stack: &Stack, lock: &Lock) -> Result<Renderer, RenderError> {
    let components = stack.components.iter().map(|(name, component)| {
        let inputs = ComponentInputs {
            founding: lock.state.epoch(name),
            bundle: lock.pins.components.get(name).and_then(|pinned| pinned.bundle.clone()),
            left_for_good: left_for_good(name, component, lock),
        };
        (name.clone(), inputs)
    });
    let inputs = RenderInputs {
        cluster: lock.pins.cluster_id.clone(),
        name: lock.pins.cluster_name.clone(),
        components: components.collect(),
    };
    Renderer::new(blueprint, stack, &inputs)
}
