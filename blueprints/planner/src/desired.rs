//! The fully resolved desired state, built from the blueprint, the stack, the lock file and the providers'
//! capabilities.

mod infrastructure;
mod masters;
mod site_moves;
mod workload_data;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use castrum_config::blueprint::{Blueprint, Group, Limits, NodeKind};
use castrum_config::firewall::FirewallExceptions;
use castrum_config::open_port::OpenPort;
use castrum_config::render::{ComponentInputs, NodeContext, RenderError, RenderInputs, Renderer};
use castrum_config::stack::{ServicePort, Stack, container_ranges};
use castrum_model::hooks::Hooks;
use castrum_model::keys::PublicKeys;
use castrum_model::manifest::Blob;
use castrum_model::names::{
    ClusterId, ClusterName, ComponentName, Digest, GroupName, NodeName, ResourceKind, ResourcePath, Role,
    SiteName,
};
use castrum_model::network::{ContainerRange, Port};
use castrum_model::os::{Architecture, OS_UPDATE_SECONDS};
use castrum_model::preflight::{Preflight, Requirements};
use castrum_model::resource::{
    Capabilities, CloudInstance, Disk, FirewallRule, ListedHost, MachineSpec, MachineWarnings, ResourceSpec,
};
use castrum_model::settings::Settings;
use itertools::Itertools;

use crate::observed::{DecommissionStage, Heartbeat, Observed};
use crate::record::network::{has_clear_traffic, host_addresses, is_api_open, is_wireguard_active};
use crate::record::{
    ClusterRecord, ClusterState, ImageKey, NodeLifecycle, Pins, StateChange, irreversibly_upgraded_bundles,
    machine_role, node_ordinals, site_machines, undeclared_hosts,
};
use crate::requirements::for_kind;
use infrastructure::{AGENT, Infrastructure};

pub(crate) use infrastructure::image_name;
pub use infrastructure::{CloudLayout, balancer_name};
pub use site_moves::SiteMoves;
pub use workload_data::WorkloadData;

/// The desired state of the cluster.
#[derive(Debug, Clone)]
pub struct Desired {
    pub cluster: ClusterId,
    pub name: ClusterName,
    pub resources: Arc<BTreeMap<ResourcePath, ResourceSpec>>,
    pub nodes: Arc<BTreeMap<NodeName, DesiredNode>>,
    /// The nodes that the groups with `autoscale` could add.
    pub spare_nodes: Arc<BTreeMap<NodeName, DesiredNode>>,
    /// The master on which the command runs. It reaches all nodes at their addresses inside the cluster.
    pub local_master: Option<NodeName>,
    /// The components that each kind of node runs, in boot order.
    pub components_by_kind: BTreeMap<NodeKind, Vec<ComponentName>>,
    /// The requirements that the machines of each kind of node must meet before anything is installed.
    pub preflight: BTreeMap<(NodeKind, Architecture), Arc<Preflight>>,
    /// The address ranges of container networks. No node may have an address in one.
    pub container_ranges: Arc<[ContainerRange]>,
    /// The state from the state file. A run and a forecast advance it with [`ClusterState::apply`].
    pub state: ClusterState,
    /// If set, the plan only cordons, drains or uncordons this node.
    pub only: Option<NodeName>,
    /// Listed hosts that are no longer declared and may still need to be released.
    pub undeclared_hosts: BTreeMap<ResourcePath, ListedHost>,
    /// The recorded node address of each SSH host.
    pub host_addresses: Arc<BTreeMap<ResourcePath, IpAddr>>,
    pub site_moves: Arc<SiteMoves>,
    /// The destructive side effects of creating or removing each machine, as its provider reports them.
    pub warnings: Arc<BTreeMap<ResourcePath, MachineWarnings>>,
    /// The data that workloads lose when a machine is removed.
    pub workload_data: Arc<WorkloadData>,
    /// The CPU architecture of the masters.
    pub architecture: Architecture,
    /// The node agent for each architecture that a node has.
    pub agents: BTreeMap<Architecture, Blob>,
    /// For each bundle of the masters from before the last upgrade, its builds for other architectures.
    pub previous_variants: Arc<BTreeMap<(Digest, Architecture), Blob>>,
    pub limits: Limits,
    /// The number of the last OS update of all nodes.
    pub os_update: Option<u32>,
    /// The seconds that an unfinished OS update, with its reboot, adds to the time in which a node must become healthy.
    pub os_update_seconds: u32,
    /// `certificates.lifetime`, in seconds.
    pub certificate_lifetime: Option<u64>,
    /// SSH public keys that may log in to the machines that Castrum created.
    pub authorized_keys: Vec<String>,
    /// The hooks of the groups that have any.
    pub hooks: BTreeMap<String, Arc<Hooks>>,
    /// The `openPorts` of each group.
    pub open_ports: Arc<BTreeMap<GroupName, Vec<OpenPort>>>,
    /// The virtual address of the ingress nodes.
    pub ingress_address: Option<Ipv4Addr>,
    /// The `cloudInit` of each group.
    pub cloud_init: Arc<BTreeMap<GroupName, Settings>>,
    /// For each node, the rolled-back generation to retry.
    pub retry: BTreeMap<NodeName, u64>,
    /// The unreachable masters that the operator has confirmed as lost. The run does not wait for them.
    pub confirmed_lost: BTreeSet<NodeName>,
    /// The public part of the keyring: the certificates and trust roots that nodes should have.
    pub keys: Arc<PublicKeys>,
    /// The sites whose provider is eventually consistent and may briefly omit existing resources.
    pub eventually_consistent_sites: BTreeSet<SiteName>,
    pub renderer: Arc<Renderer>,
}

impl Desired {
    /// Adjusts the desired state to the machines that exist. A node whose machine is in another site keeps that
    /// machine, marked for replacement, until it is deleted. A node whose role or disks change keeps the old ones until then.
    /// Undeclared masters are kept until the declared ones hold enough votes. Firewalls admit the nodes that leave a site.
    #[must_use]
    pub fn adjusted_to(&self, observed: &Observed) -> Cow<'_, Self> {
        let moved = observed.machine_paths().filter_map(|path| {
            let (name, node) = self.nodes.get_key_value(path.name.as_str())?;
            let moved = node.machine != *path && !observed.resources.contains_key(&node.machine);
            moved.then_some((name, path))
        });
        let moved = moved.collect::<Vec<_>>();
        let needed = masters::still_needed(self, observed);
        let removed = masters::removed_members(self, observed);
        let is_moving = self.site_moves.is_in_progress(observed);

        let as_declared = moved.is_empty() && needed.is_empty() && removed.is_empty() && !is_moving;
        if as_declared
            && self.state.previous_roles().next().is_none()
            && self.state.previous_disks().is_empty()
        {
            return Cow::Borrowed(self);
        }

        let mut adjusted = self.clone();
        for node in removed.into_iter().chain(moved.iter().map(|&(name, _)| name.clone())) {
            adjusted.state.apply(StateChange::MarkForReplacement { node, requested: false });
        }
        if !needed.is_empty() {
            Arc::make_mut(&mut adjusted.nodes).extend(needed);
        }

        for (name, path) in moved {
            let Some(node) = Arc::make_mut(&mut adjusted.nodes).get_mut(name) else { continue };
            let declared = std::mem::replace(&mut node.machine, path.clone());
            let resources = Arc::make_mut(&mut adjusted.resources);
            if let Some(spec) = resources.remove(&declared) {
                resources.insert(path.clone(), spec);
            }
        }

        if is_moving {
            self.site_moves.adjust(Arc::make_mut(&mut adjusted.resources), observed);
        }
        adjusted.keep_roles_and_disks(observed);
        Cow::Owned(adjusted)
    }

    /// Gives each node the role and the data disks that it joined with, for as long as its machine exists.
    fn keep_roles_and_disks(&mut self, observed: &Observed) {
        for (name, node) in Arc::make_mut(&mut self.nodes) {
            if !self.state.is_replaced(name) || !observed.resources.contains_key(&node.machine) {
                continue;
            }
            if let Some(role) = self.state.lifecycles()[name].previous_role() {
                node.role = role;
            }
            if let Some(disks) = self.state.previous_disks().get(name) {
                node.disks.clone_from(disks);
            }
        }
    }

    /// The node agent that `node` should run. For an undeclared node, that of the masters.
    pub fn agent(&self, node: &NodeName) -> &Blob {
        &self.agents[&self.nodes.get(node).map_or(self.architecture, |node| node.architecture)]
    }

    /// The components that nodes of `kind` run, in boot order.
    pub fn components(&self, kind: NodeKind) -> &[ComponentName] {
        &self.components_by_kind[&kind]
    }

    /// The components that some declared node runs. The masters would delete the bundles of the others after some hours.
    pub fn used_components(&self) -> BTreeSet<&ComponentName> {
        if self.nodes.values().any(|node| node.role != node.next_role) {
            return self.renderer.names().collect();
        }
        let kinds: BTreeSet<_> = self.nodes.values().map(DesiredNode::kind).collect();
        kinds.into_iter().flat_map(|kind| self.components(kind)).collect()
    }

    pub fn preflight_of(&self, node: &DesiredNode) -> &Arc<Preflight> {
        &self.preflight[&(node.kind(), node.architecture)]
    }

    pub fn masters(&self) -> impl Iterator<Item = (&NodeName, &DesiredNode)> {
        self.nodes.iter().filter(|(_, node)| node.role == Role::Master)
    }

    /// Whether the nodes are in several sites, or move from one to another.
    pub fn has_several_sites(&self) -> bool {
        !self.site_moves.departures.is_empty()
            || !self.nodes.values().map(|node| &node.machine.site).all_equal()
    }

    /// Whether the masters may hold data, because the initial members are recorded.
    pub fn is_bootstrapped(&self) -> bool {
        self.state.members().values().any(|list| !list.members.is_empty())
    }

    /// Whether the machine is marked for replacement.
    pub fn is_replaced(&self, path: &ResourcePath) -> bool {
        path.kind == ResourceKind::Machine
            && self.state.lifecycles().get(path.name.as_str()).is_some_and(NodeLifecycle::is_replaced)
    }

    /// Returns a copy in which every node retries the change that it rolled back.
    #[must_use]
    pub fn with_retries(&self, observed: &Observed) -> Self {
        let rollbacks = observed.nodes.iter().filter_map(|(name, observation)| {
            Some((name.clone(), observation.heartbeat.as_ref()?.status.rolled_back.as_ref()?.generation))
        });
        Self { retry: rollbacks.collect(), ..self.clone() }
    }

    #[must_use]
    pub fn with_keys(self, keys: PublicKeys) -> Self {
        Self { keys: Arc::new(keys), ..self }
    }

    /// Restricts planning to cordoning, draining or uncordoning one node.
    #[must_use]
    pub fn only(self, node: NodeName) -> Self {
        Self { only: Some(node), ..self }
    }

    /// If `path` is declared on a listed host, returns the undeclared machine that still uses that host.
    pub(crate) fn occupant<'a>(
        &self,
        observed: &'a Observed,
        path: &ResourcePath,
    ) -> Option<&'a ResourcePath> {
        if observed.resources.contains_key(path) {
            return None;
        }
        self.host_users(path, observed).into_iter().find(|other| !self.resources.contains_key(*other))
    }

    /// Infers an undeclared node's role from its role-exclusive components. Defaults to private agent. An agent with
    /// `ingress: true` runs the same components as a public agent, and counts as one.
    pub(crate) fn infer_role(&self, heartbeat: &Heartbeat) -> Role {
        let renderer = &self.renderer;
        let runs_component_exclusive_to = |role: Role| {
            let mut known = renderer.names().filter(|name| heartbeat.status.components.contains_key(*name));
            known.any(|name| {
                Role::ALL.into_iter().filter(|&other| renderer.runs_on(name, other.into())).eq([role])
            })
        };
        let mut roles = [Role::Master, Role::PublicAgent].into_iter();
        roles.find(|role| runs_component_exclusive_to(*role)).unwrap_or(Role::Agent)
    }

    /// The observed machines on the SSH or inventory host that is listed for `path`. May include `path`.
    pub(crate) fn host_users<'a>(
        &self,
        path: &ResourcePath,
        observed: &'a Observed,
    ) -> Vec<&'a ResourcePath> {
        let Some(ResourceSpec::Machine(spec)) = self.resources.get(path) else { return Vec::new() };
        if let Some(host) = &spec.existing {
            let id = host.id();
            let on_host = observed.resources.values().filter(|resource| resource.id == id);
            return on_host.map(|resource| &resource.path).collect();
        }
        let Some(host) = &spec.host else { return Vec::new() };
        let is_same = |former: &ListedHost| former.inventory().is_some_and(|former| former.name == host.name);
        let on_host = self.undeclared_hosts.iter().filter(|(_, former)| is_same(former));
        on_host.filter_map(|(path, _)| Some(&observed.resources.get(path)?.path)).collect()
    }

    pub fn machine_spec(&self, node: &DesiredNode) -> Option<&MachineSpec> {
        match self.resources.get(&node.machine)? {
            ResourceSpec::Machine(spec) => Some(spec),
            _ => None,
        }
    }

    /// The node's zone, if it has one.
    pub fn zone_of(&self, node: &DesiredNode) -> Option<&str> {
        self.machine_spec(node)?.zone.as_deref()
    }

    /// Whether the node runs on an SSH host that the blueprint lists.
    pub fn is_existing_host(&self, node: &DesiredNode) -> bool {
        self.machine_spec(node).is_some_and(|spec| spec.existing.is_some())
    }

    /// The machines whose nodes keep their keys. An SSH host that this run has decommissioned is not among them, because
    /// it can refuse its release.
    pub fn machines_with_access<'a>(&self, observed: &'a Observed) -> Vec<&'a ResourcePath> {
        let has_left = |path: &ResourcePath| {
            self.undeclared_hosts.get(path).and_then(ListedHost::ssh).is_some()
                && observed.decommissioning.get(path.name.as_str()) == Some(&DecommissionStage::Removed)
        };
        observed.machine_paths().filter(|path| !has_left(path)).collect()
    }

    /// The components that can cordon and drain `node`. A master has none unless it is schedulable.
    pub fn drainable_components(&self, node: &DesiredNode) -> impl Iterator<Item = &ComponentName> {
        let runs_workloads = node.role != Role::Master || node.schedulable;
        let components = if runs_workloads { self.components_by_kind.get(&node.kind()) } else { None };
        components.into_iter().flatten().filter(|name| self.renderer.has_availability(name))
    }
}

/// The desired state of one node.
#[derive(Debug, Clone, PartialEq)]
pub struct DesiredNode {
    pub role: Role,
    /// The role of the node's next machine. It differs from `role` if the blueprint changed the role after
    /// the machine was created.
    pub next_role: Role,
    pub architecture: Architecture,
    pub group: GroupName,
    pub machine: ResourcePath,
    /// The site of its next machine. It differs from the site of `machine` while the node moves.
    pub next_site: SiteName,
    /// Whether the machine reads user data. If not, or on a master, the CLI installs the agent over SSH.
    pub user_data: bool,
    /// Labels for workloads.
    pub labels: BTreeMap<String, String>,
    /// Taints, as `KEY[=VALUE]:EFFECT`.
    pub taints: Vec<String>,
    /// Whether the node runs ordinary workloads.
    pub schedulable: bool,
    /// The group's field as written. [`DesiredNode::kind`] applies the default of the current role.
    pub ingress: Option<bool>,
    pub zone: Option<String>,
    pub disks: Vec<Disk>,
    /// Whether the node is behind a load balancer of its provider.
    pub is_load_balanced: bool,
    /// The only address that an agent on an SSH host may report, once it is installed. The host reports its address
    /// itself, and could otherwise get certificates for that of an API server or of another node.
    pub installed_address: Option<IpAddr>,
    /// The `nodeName` of an SSH host, in the form in which a cloud reports such a name. The host has no say in it.
    pub named_instance: Option<CloudInstance>,
    /// The node installs its distribution's updates when this number grows.
    pub os_update: Option<u32>,
}

impl DesiredNode {
    pub fn kind(&self) -> NodeKind {
        NodeKind::new(self.role, self.ingress)
    }

    /// Whether `rollout.minAvailable` counts the node's next machine.
    pub(crate) fn will_be_public(&self) -> bool {
        NodeKind::new(self.next_role, self.ingress).counts_as_public_agent()
    }

    /// The node's template variables.
    pub fn context<'a>(
        &'a self,
        name: &'a NodeName,
        address: IpAddr,
        instance: Option<&'a CloudInstance>,
    ) -> NodeContext<'a> {
        NodeContext {
            name,
            role: self.role,
            architecture: self.architecture,
            address,
            group: self.group.as_str(),
            site: self.machine.site.as_str(),
            zone: self.zone.as_deref(),
            labels: &self.labels,
            taints: &self.taints,
            schedulable: self.schedulable,
            ingress: self.kind().ingress,
            disks: &self.disks,
            instance: instance.or(self.named_instance.as_ref()),
            is_load_balanced: self.is_load_balanced,
            os_update: self.os_update,
        }
    }

    /// Whether the CLI installs the agent over SSH. It does so on masters, which all other nodes download
    /// from, and on machines that read no user data.
    pub fn is_enrolled_over_ssh(&self) -> bool {
        self.role == Role::Master || !self.user_data
    }
}

/// Why a blueprint cannot be resolved.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    #[error("{item} is not pinned in the lock file")]
    NotPinned { item: String },
    #[error("the capabilities of site `{site}` are unknown")]
    UnknownSite { site: SiteName },
    #[error("provider `{provider}` cannot boot machines from an image file: remove `{field}.image`")]
    ImageUnsupported { field: String, provider: String },
    #[error("provider `{provider}` cannot choose the operating system of machines: remove `{field}.os`")]
    OsUnsupported { field: String, provider: String },
    #[error(
        "the firewalls of site `{site}` must allow the nodes of site `{other}`, but their addresses are unknown: set \
         the site's `cidr` if Castrum creates its network, or else list their ranges in `sites.{other}.nodeRanges`"
    )]
    UnknownNodeRanges { site: SiteName, other: SiteName },
    #[error(
        "the provider of group `{group}` does not pass user data to machines: remove `groups.{group}.cloudInit`"
    )]
    CloudInitUnsupported { group: GroupName },
    #[error("provider `{provider}` has no {architecture} machines: change `groups.{group}.architecture`")]
    ArchitectureUnsupported { group: GroupName, provider: String, architecture: Architecture },
    #[error(
        "the CPU architecture of running nodes cannot change: set `groups.{group}.architecture` to {applied}; to move agents, add \
         a new group and then remove the old one"
    )]
    ArchitectureChanged { group: GroupName, applied: Architecture },
    #[error(
        "running agents cannot move between a cloud's private and public subnets: undo the change of `groups.{group}.ingress`, \
         and add a new group with that value"
    )]
    IngressChanged { group: GroupName },
    #[error(
        "the traffic between the nodes is encrypted, and cannot return to clear text: set `stack.settings.pod-network.backend` \
         to `wireguard`"
    )]
    WireGuardRemoved,
    #[error(
        "the nodes that leave site `{site}` cannot switch to WireGuard during the move: first apply only the change of \
         `stack.settings.pod-network.backend`, and then move the groups"
    )]
    SwitchDuringMove { site: SiteName },
    #[error("failed to render the stack")]
    Render(#[from] RenderError),
}

/// Builds the desired state. The same input always gives the same output.
pub fn resolve(
    blueprint: &Blueprint,
    stack: &Stack,
    record: &ClusterRecord,
    capabilities: &BTreeMap<SiteName, Capabilities>,
) -> Result<Desired, ResolveError> {
    let pins = &record.pins;
    check_architectures(blueprint, &record.state)?;
    check_wireguard(blueprint, stack, record)?;
    let not_pinned = || ResolveError::NotPinned { item: "the node agent".to_owned() };
    let architecture = blueprint.master_architecture();
    let mut agents = BTreeMap::from([(architecture, pins.agent.clone().ok_or_else(not_pinned)?)]);
    for other in blueprint.other_architectures().into_keys() {
        agents.insert(other, pins.agent_variants.get(&other).cloned().ok_or_else(not_pinned)?);
    }

    let guarded =
        capabilities.iter().filter(|(_, provider)| provider.kinds.contains(&ResourceKind::Firewall));
    let exceptions = FirewallExceptions {
        guarded_sites: guarded.map(|(site, _)| site.clone()).collect(),
        is_api_open: is_api_open(blueprint, stack, &record.state),
    };
    let renderer = Arc::new(renderer(blueprint, stack, record)?.with_firewall_exceptions(exceptions));

    let mut resources = BTreeMap::new();
    let mut nodes = BTreeMap::new();
    let mut spare_nodes = BTreeMap::new();
    for site in blueprint.sites.keys() {
        let provider =
            capabilities.get(site).ok_or_else(|| ResolveError::UnknownSite { site: site.clone() })?;
        let infrastructure = Infrastructure { blueprint, stack, site, capabilities: provider };
        infrastructure.check()?;
        resources.append(&mut infrastructure.resources());
        for (name, group) in blueprint.groups.iter().filter(|(_, group)| group.site == *site) {
            let key = ImageKey::of(blueprint, group);
            let image = if provider.image_names { Some(pinned_image(pins, &key)?) } else { None };
            if !group.cloud_init.is_empty() && !provider.user_data {
                return Err(ResolveError::CloudInitUnsupported { group: name.clone() });
            }
            let applied = record.state.applied_machines().get(name);
            if applied.is_some_and(|applied| applied.changes_subnet(group, provider)) {
                return Err(ResolveError::IngressChanged { group: name.clone() });
            }

            let is_load_balanced = infrastructure.balancer_spec(machine_role(group, provider)).is_some();
            let scaled_nodes = record.scaled_nodes(name, group);
            for (ordinal, host) in node_ordinals(&pins.sites, name, group) {
                let node_name = NodeName::of(name, ordinal);
                let node = DesiredNode {
                    role: group.role,
                    next_role: group.role,
                    architecture: group.architecture,
                    group: name.clone(),
                    machine: ResourcePath::machine(site, &node_name),
                    next_site: site.clone(),
                    user_data: provider.user_data,
                    labels: group.labels.clone(),
                    taints: group.taints.clone(),
                    schedulable: group.is_schedulable(),
                    ingress: group.ingress,
                    zone: infrastructure.zone(group, ordinal),
                    disks: group.disks.clone(),
                    is_load_balanced,
                    installed_address: installed_address(record, group, &node_name, host),
                    named_instance: pins.host(&node_name).or(host).and_then(named_instance),
                    os_update: record.state.os_updates().number_of(&node_name, pins.os_update),
                };
                if scaled_nodes.as_ref().is_some_and(|declared| !declared.contains(&node_name)) {
                    spare_nodes.insert(node_name, node);
                } else {
                    resources.extend(infrastructure.machine(name, group, ordinal, host, image));
                    nodes.insert(node_name, node);
                }
            }
        }
    }
    let components = |kind| (kind, stack.components_of(kind).into_iter().cloned().collect());
    let platforms = NodeKind::all().into_iter().cartesian_product(agents.keys().copied());
    let preflight = platforms.map(|(kind, architecture)| {
        ((kind, architecture), Arc::new(Preflight::new(for_kind(kind, architecture, blueprint, stack, pins))))
    });
    let undeclared = pins.sites.keys().flat_map(|site| undeclared_hosts(blueprint, &pins.sites, site));
    let eventually_consistent = capabilities.iter().filter(|(_, provider)| provider.stale_ms > 0);
    let groups = || blueprint.groups.iter();
    let hooks = groups().filter_map(|(name, group)| Some((name.to_string(), group.hooks.clone()?.into())));
    let open_ports = groups().map(|(name, group)| (name.clone(), group.open_ports.clone()));
    let cloud_init = groups().map(|(name, group)| (name.clone(), group.cloud_init.clone()));
    let limits = blueprint.limits.for_agents(nodes.values().filter(|node| node.role != Role::Master).count());
    Ok(Desired {
        cluster: pins.cluster_id.clone(),
        name: blueprint.name.clone(),
        resources: Arc::new(resources),
        nodes: Arc::new(nodes),
        spare_nodes: Arc::new(spare_nodes),
        local_master: None,
        components_by_kind: NodeKind::all().into_iter().map(components).collect(),
        preflight: preflight.collect(),
        container_ranges: container_ranges(blueprint, stack).into(),
        state: record.state.clone(),
        only: None,
        ingress_address: stack.kubernetes().and_then(|stack| stack.ingress_address(&blueprint.stack)),
        undeclared_hosts: undeclared.collect(),
        host_addresses: Arc::new(host_addresses(pins)),
        site_moves: Arc::new(SiteMoves::new(blueprint, stack, pins, capabilities)?),
        warnings: Arc::new(machine_warnings(capabilities)),
        workload_data: Arc::new(WorkloadData::new(blueprint, stack)),
        architecture,
        agents,
        previous_variants: Arc::new(previous_variants(pins)),
        limits,
        os_update: pins.os_update,
        os_update_seconds: if record.is_updating_os() {
            OS_UPDATE_SECONDS.saturating_add(blueprint.limits.boot_seconds)
        } else {
            0
        },
        certificate_lifetime: blueprint.certificate_lifetime,
        authorized_keys: blueprint.access.authorized_keys.clone(),
        hooks: hooks.collect(),
        open_ports: Arc::new(open_ports.collect()),
        cloud_init: Arc::new(cloud_init.collect()),
        retry: BTreeMap::new(),
        confirmed_lost: BTreeSet::new(),
        keys: Arc::default(),
        eventually_consistent_sites: eventually_consistent.map(|(site, _)| site.clone()).collect(),
        renderer,
    })
}

fn named_instance(host: &ListedHost) -> Option<CloudInstance> {
    let node_name = Some(host.node_name()?.to_owned());
    Some(CloudInstance { provider_id: String::new(), node_name, zone: None })
}

/// See [`DesiredNode::installed_address`]. The member lists have the addresses of the masters.
fn installed_address(
    record: &ClusterRecord,
    group: &Group,
    node: &NodeName,
    host: Option<&ListedHost>,
) -> Option<IpAddr> {
    let is_declared = host?.ssh()?.private_address.is_some();
    if is_declared || group.role == Role::Master || record.state.is_replaced(node) {
        return None;
    }
    record.pins.sites.get(&group.site)?.node_addresses.get(node).copied()
}

/// Fails if a running node would get programs that it cannot run.
fn check_architectures(blueprint: &Blueprint, state: &ClusterState) -> Result<(), ResolveError> {
    let applied = state.applied_machines();
    let masters = applied.values().find(|config| config.role == Some(Role::Master));
    for (name, group) in &blueprint.groups {
        let running = if group.role == Role::Master { masters } else { applied.get(name) };
        if let Some(config) =
            running.filter(|config| config.count > 0 && config.architecture != group.architecture)
        {
            return Err(ResolveError::ArchitectureChanged {
                group: name.clone(),
                applied: config.architecture,
            });
        }
    }
    Ok(())
}

fn check_wireguard(blueprint: &Blueprint, stack: &Stack, record: &ClusterRecord) -> Result<(), ResolveError> {
    if !stack.has_wireguard() && is_wireguard_active(&record.state) {
        return Err(ResolveError::WireGuardRemoved);
    }

    let is_switching = stack.has_wireguard() && has_clear_traffic(&record.state);
    match record.pins.departing_groups(blueprint).next() {
        Some((site, ..)) if is_switching => Err(ResolveError::SwitchDuringMove { site: site.clone() }),
        _ => Ok(()),
    }
}

fn previous_variants(pins: &Pins) -> BTreeMap<(Digest, Architecture), Blob> {
    let variants = pins.previous_components.values().flat_map(|locked| {
        locked.variants.iter().filter_map(|(&architecture, variant)| {
            Some(((locked.bundle.clone()?.digest, architecture), variant.bundle.clone()?))
        })
    });
    variants.collect()
}

/// The warnings of all providers, by the path of the machine.
pub fn machine_warnings(
    capabilities: &BTreeMap<SiteName, Capabilities>,
) -> BTreeMap<ResourcePath, MachineWarnings> {
    let warnings = capabilities.iter().flat_map(|(site, provider)| {
        provider.warnings.iter().map(|(node, warnings)| (ResourcePath::machine(site, node), warnings.clone()))
    });
    warnings.collect()
}

/// The ports that will be in use on each machine of a site, by resource path.
pub fn listening_ports(
    blueprint: &Blueprint,
    stack: &Stack,
    pins: &Pins,
    site: &SiteName,
) -> BTreeMap<ResourcePath, BTreeSet<Port>> {
    let ports = |kind| stack.ports(kind).filter_map(ServicePort::port).chain([AGENT]).collect();
    site_machines(blueprint, &pins.sites, site).map(|(path, group, _)| (path, ports(group.kind()))).collect()
}

/// The inbound traffic that each listed host of a site must allow, by resource path.
pub fn host_firewall_rules(
    blueprint: &Blueprint,
    stack: &Stack,
    pins: &Pins,
    site: &SiteName,
) -> BTreeMap<ResourcePath, Vec<FirewallRule>> {
    site_machines(blueprint, &pins.sites, site)
        .filter(|(_, group, _)| !group.machines.is_empty())
        .map(|(path, group, _)| (path, infrastructure::host_rules(blueprint, stack, group)))
        .collect()
}

/// The requirements on each listed host of a site, by resource path. [`listening_ports`] has their ports.
pub fn host_requirements(
    blueprint: &Blueprint,
    stack: &Stack,
    pins: &Pins,
    site: &SiteName,
) -> BTreeMap<ResourcePath, Requirements> {
    let hosts =
        site_machines(blueprint, &pins.sites, site).filter(|(_, group, _)| !group.machines.is_empty());
    let requirements = hosts.map(|(path, group, _)| {
        let all = for_kind(group.kind(), group.architecture, blueprint, stack, pins);
        (path, Requirements { ports: Vec::new(), ..all })
    });
    requirements.collect()
}

fn pinned_image<'a>(pins: &'a Pins, key: &ImageKey) -> Result<&'a str, ResolveError> {
    let pinned = pins.images.get(key).map(|image| image.id.as_str());
    pinned.ok_or_else(|| ResolveError::NotPinned { item: format!("the image of the site `{key}`") })
}

/// Creates the renderer for `stack` with the blueprint's settings and the lock file's pins.
pub fn renderer(
    blueprint: &Blueprint,
    stack: &Stack,
    record: &ClusterRecord,
) -> Result<Renderer, RenderError> {
    let components = stack.components.iter().map(|(name, component)| {
        let bundle =
            |architecture| Some((architecture, record.pins.component(name, architecture)?.bundle.clone()?));
        let inputs = ComponentInputs {
            bundles: Architecture::ALL.into_iter().filter_map(bundle).collect(),
            retired_bundles: irreversibly_upgraded_bundles(name, component, record),
            emulation: component.emulation_config(record.pins.emulated_version()),
        };
        (name.clone(), inputs)
    });
    let inputs = RenderInputs {
        cluster: record.pins.cluster_id.clone(),
        name: record.pins.cluster_name.clone(),
        components: components.collect(),
        secrets: record.pins.secrets.clone(),
        defaults_version: record.pins.defaults_version,
    };
    Renderer::new(blueprint, stack, &inputs)
}
