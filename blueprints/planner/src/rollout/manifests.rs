//! Renders the desired manifest of each node, and caches it between rounds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use castrum_config::blueprint::Limits;
use castrum_config::firewall::PEERS_COMPONENT;
use castrum_config::render::{
    ClusterContext, ComponentVersion, NodeContext, RenderError, Rendered, Renderer, Session,
};
use castrum_model::availability::Availability;
use castrum_model::keys::{Credentials, PublicKeys};
use castrum_model::manifest::{BakePolicy, MANIFEST_FORMAT, Manifest, MemberOperation, Peer};
use castrum_model::membership::MemberLists;
use castrum_model::names::{ComponentName, Digest, NodeName, Role};
use castrum_model::peers::Peers;
use castrum_model::resource::CloudInstance;
use castrum_model::wireguard::ListedNode;

use crate::cluster::members;
use crate::cluster::nodes::{NodeState, NodeStates};
use crate::cluster::readiness::RestoreProgress;
use crate::desired::{Desired, DesiredNode};
use crate::draft::Draft;
use crate::firewall;
use crate::infra::enrollment;
use crate::observed::Observed;

/// The node-specific fields of a manifest, apart from its components.
#[derive(Debug, Default)]
pub(crate) struct NodeFields {
    /// The peers whose connectivity failures do not fail this node's preflight checks.
    pub(crate) excused: BTreeSet<NodeName>,
    /// Identifies the node's current machine among those that have had its name, once the node has reported it.
    pub(crate) incarnation: Option<String>,
    /// The member operations that the node must execute.
    pub(crate) member_operations: BTreeMap<ComponentName, MemberOperation>,
}

/// The rendered components of each node, and the inputs that they were rendered from.
#[derive(Debug, Default)]
pub(crate) struct RenderCache {
    is_disabled: bool,
    sampling: Sampling,
    renderer: Option<Arc<Renderer>>,
    declared: Arc<BTreeMap<NodeName, DesiredNode>>,
    masters: Vec<Master>,
    machines: Vec<MachineFacts>,
    peers: Peers,
    member_lists: MemberLists,
    restores: RestoreProgress,
    /// The versions that components keep instead of their pinned ones.
    held_versions: BTreeMap<ComponentName, ComponentVersion>,
    nodes: BTreeMap<NodeName, CachedNode>,
}

/// A master's address in the cluster, and its site and endpoint if it is a WireGuard peer.
#[derive(Debug, PartialEq)]
struct Master {
    peer: Peer,
    listed: Option<ListedNode>,
}

impl Master {
    fn of(node: &NodeContext<'_>, peers: &Peers) -> Self {
        let listed = peers.wireguard.as_ref().and_then(|list| list.nodes.get(node.name));
        // No manifest depends on the key.
        let listed = listed.map(|listed| ListedNode { key: None, ..listed.clone() });
        Self { peer: Peer::new(node.name.clone(), node.address), listed }
    }

    fn seen_from(&self, site: &str) -> Peer {
        match &self.listed {
            Some(listed) if listed.site.as_str() != site => listed.peer_from(site, &self.peer.name),
            _ => self.peer.clone(),
        }
    }
}

/// The new nodes that a preview does not render exactly.
#[derive(Debug, Default)]
pub(crate) struct Sampling {
    /// The nodes that get their group's sample components.
    pub(crate) sampled: BTreeSet<NodeName>,
    /// The nodes that are left out of the template variable `nodes`.
    pub(crate) unlisted: BTreeSet<NodeName>,
    /// Whether the previewed run continues a key rotation.
    pub(crate) has_rotation: bool,
}

/// The observed inputs of a node, on which any of its components may depend.
#[derive(Debug, PartialEq)]
struct MachineFacts {
    address: IpAddr,
    instance: Option<CloudInstance>,
}

impl MachineFacts {
    fn of(node: &NodeContext<'_>) -> Self {
        Self { address: node.address, instance: node.instance.cloned() }
    }
}

#[derive(Debug, Default)]
struct CachedNode {
    machine: Option<MachineFacts>,
    /// The keys from which `credentials` were taken.
    keys: Option<Arc<PublicKeys>>,
    credentials: Option<Arc<Credentials>>,
    content: Option<Arc<RenderedNode>>,
    /// The components that are still valid after `content` was invalidated.
    reusable: Vec<Rendered>,
}

impl CachedNode {
    /// Drops the node's components if its machine or its credentials have changed.
    fn update_inputs(&mut self, node: &NodeContext<'_>, keys: &Arc<PublicKeys>) {
        let machine = Some(MachineFacts::of(node));
        if self.machine == machine && self.keys.as_ref().is_some_and(|known| Arc::ptr_eq(known, keys)) {
            return;
        }

        let credentials = keys.credentials(node.name);
        if self.machine != machine || self.credentials != credentials {
            *self = Self { machine, credentials, ..Self::default() };
        }
        self.keys = Some(Arc::clone(keys));
    }
}

/// The rendered desired state of one node.
#[derive(Debug)]
pub(crate) struct RenderedNode {
    pub(crate) components: Vec<Rendered>,
    /// The node's [`Self::manifest`], but with the [outlines](Rendered::outline) of its components.
    pub(crate) outline: Manifest,
}

impl RenderCache {
    /// A cache that keeps nothing, to save memory when only one round is planned.
    pub(crate) fn disabled() -> Self {
        Self { is_disabled: true, ..Self::default() }
    }

    /// A cache for a preview.
    pub(crate) fn sampling(sampling: Sampling) -> Self {
        Self { sampling, ..Self::default() }
    }

    /// Gives `node` its group's sample components from now on, and no longer lists it. The files that list nodes thus change, as
    /// they do in a run while the node has no machine, even if it gets its old address again.
    pub(crate) fn sample(&mut self, node: &NodeName) {
        self.sampling.sampled.insert(node.clone());
        self.sampling.unlisted.insert(node.clone());
        self.nodes.remove(node);
    }

    /// The template contexts of the nodes that appear in the configuration of other nodes.
    pub(super) fn listed_nodes<'a>(
        &self,
        desired: &Desired,
        node_states: &NodeStates<'a>,
    ) -> Vec<NodeContext<'a>> {
        let listed =
            node_states.iter().filter(|(name, state)| members::is_listed_to_peers(desired, name, state.node));
        let contexts = listed.filter_map(|(name, state)| context(desired, name, state));
        contexts.filter(|node| !self.sampling.unlisted.contains(node.name)).collect()
    }

    /// Updates the inputs and drops the cached components that depend on a changed one.
    pub(crate) fn update_inputs(
        &mut self,
        desired: &Desired,
        nodes: &[NodeContext<'_>],
        peers: &Peers,
        restores: &RestoreProgress,
    ) {
        let masters = nodes.iter().filter(|node| node.role == Role::Master);
        let masters: Vec<_> = masters.map(|node| Master::of(node, peers)).collect();
        let has_same_renderer =
            self.renderer.as_ref().is_some_and(|known| Arc::ptr_eq(known, &desired.renderer));
        let has_same_nodes = Arc::ptr_eq(&self.declared, &desired.nodes) || self.declared == desired.nodes;
        let declared_masters = self.declared.iter().filter(|(_, node)| node.role == Role::Master);
        let has_same_masters =
            self.masters == masters && (has_same_nodes || declared_masters.eq(desired.masters()));
        if !has_same_renderer || !has_same_masters {
            let renderer = Some(Arc::clone(&desired.renderer));
            let sampling = std::mem::take(&mut self.sampling);
            *self = Self { is_disabled: self.is_disabled, sampling, renderer, masters, ..Self::default() };
        } else if !has_same_nodes {
            self.nodes.retain(|name, _| self.declared.get(name) == desired.nodes.get(name));
        }
        self.declared = Arc::clone(&desired.nodes);

        let mut stale = BTreeSet::new();
        let machines: Vec<_> = nodes.iter().map(MachineFacts::of).collect();
        if self.machines != machines || !has_same_nodes {
            self.machines = machines;
            stale.extend(desired.renderer.names().filter(|name| desired.renderer.needs_nodes(name)).cloned());
        }
        if self.peers != *peers {
            self.peers.clone_from(peers);
            stale.extend(desired.renderer.names().filter(|name| name.as_str() == PEERS_COMPONENT).cloned());
        }
        if self.member_lists != *desired.state.members() {
            // Render these components again, because their bootstrap config lists the members.
            stale.extend(desired.renderer.components_with_member_list().into_iter().cloned());
            self.member_lists.clone_from(desired.state.members());
        }
        if self.restores != *restores {
            let changed = |name: &&ComponentName| self.restores.get(*name) != restores.get(*name);
            stale.extend(desired.renderer.names().filter(changed).cloned());
            self.restores.clone_from(restores);
        }

        if stale.is_empty() {
            return;
        }
        let is_stale = |rendered: &Rendered| stale.contains(&rendered.outline().name);
        for cached in self.nodes.values_mut() {
            if let Some(content) = cached.content.take_if(|content| content.components.iter().any(is_stale)) {
                cached.reusable.clone_from(&content.components);
            }
            cached.reusable.retain(|rendered| !is_stale(rendered));
        }
    }

    /// Renders these components with the given versions instead of their pinned ones. Call it after
    /// [`Self::update_inputs`].
    pub(crate) fn hold_versions(&mut self, versions: BTreeMap<ComponentName, ComponentVersion>) {
        if self.held_versions != versions {
            self.held_versions = versions;
            self.nodes.clear();
        }
    }

    /// Renders the manifest of `node` with the `enabled` components.
    pub(crate) fn content(
        &mut self,
        desired: &Desired,
        session: &mut Session<'_>,
        node: &NodeContext<'_>,
        enabled: &[&ComponentName],
        node_fields: NodeFields,
    ) -> Result<Arc<RenderedNode>, RenderError> {
        let masters = &self.masters;
        let restores = &self.restores;
        let mut uncached = CachedNode::default();
        let cached =
            if self.is_disabled { &mut uncached } else { self.nodes.entry(node.name.clone()).or_default() };

        cached.update_inputs(node, &desired.keys);

        if let Some(content) = &cached.content
            && content.outline.availability == desired_availability(desired, node.name)
            && content.components.iter().map(|rendered| &rendered.outline().name).eq(enabled.iter().copied())
            && content.outline.failed_peers == node_fields.excused
            && content.outline.incarnation == node_fields.incarnation
            && content.outline.member_operations == node_fields.member_operations
        {
            return Ok(Arc::clone(content));
        }

        let mut reusable = cached.content.take().map_or_else(Vec::new, |content| content.components.clone());
        reusable.append(&mut cached.reusable);
        let is_sampled = self.sampling.sampled.contains(node.name);
        // The nodes of a group share their samples, unless a rotation must restart those.
        let shares_components = is_sampled && !self.sampling.has_rotation;
        let credentials = if shares_components { None } else { cached.credentials.as_ref() };
        let credentials = credentials.map(|credentials| credentials.component_digest());

        let render = |&name: &&ComponentName| {
            if let Some(rendered) = reusable.iter().find(|old| old.outline().name == *name) {
                return Ok(rendered.clone());
            }

            let reads_credentials = desired.renderer.depends_on_certificates(name);
            let credentials = if reads_credentials { credentials.as_ref() } else { None };
            let mut rendered = render_component(session, name, node, credentials, is_sampled)?;

            // A removed master that returns must keep running the component that notices its removal.
            let is_excluded = node.role == Role::Master && members::excludes(desired, name, node.name);
            if !is_excluded && let Some(restore) = restores.get(name) {
                rendered = session.with_restore(&rendered, node, &restore.id, &restore.snapshot)?;
            }

            let mut held = self.held_versions.get(name).cloned();
            if node.architecture != desired.architecture {
                held = held.and_then(|mut held| {
                    let key = (held.bundle.digest.clone(), node.architecture);
                    held.bundle.clone_from(desired.previous_variants.get(&key)?);
                    Some(held)
                });
            }
            Ok(match held {
                Some(version) => rendered.with_version(version),
                None => rendered,
            })
        };
        let rendered = enabled.iter().map(render).collect::<Result<_, _>>()?;

        let credentials = cached.credentials.clone();
        let content = Arc::new(RenderedNode::new(desired, masters, node, rendered, node_fields, credentials));
        cached.content = Some(Arc::clone(&content));
        Ok(content)
    }
}

impl RenderedNode {
    fn new(
        desired: &Desired,
        masters: &[Master],
        node: &NodeContext<'_>,
        components: Vec<Rendered>,
        node_fields: NodeFields,
        credentials: Option<Arc<Credentials>>,
    ) -> Self {
        let agent = &desired.agents[&node.architecture];
        let other_agents = match node.role {
            Role::Master => desired.agents.values().filter(|other| *other != agent).cloned().collect(),
            Role::Agent | Role::PublicAgent => Vec::new(),
        };

        let manifest = Manifest {
            format_version: MANIFEST_FORMAT,
            cluster: desired.cluster.clone(),
            cluster_name: desired.name.clone(),
            node: node.name.clone(),
            role: node.role,
            incarnation: node_fields.incarnation,
            generation: 0,
            content: Digest::of(b""),
            agent: agent.clone(),
            other_agents,
            masters: masters.iter().map(|master| master.seen_from(node.site)).collect(),
            preflight: desired.preflight.get(&(node.kind(), node.architecture)).cloned(),
            failed_peers: node_fields.excused,
            certificate_lifetime: desired.certificate_lifetime,
            authorized_keys: desired.authorized_keys.clone(),
            hooks: desired.hooks.get(node.group).cloned(),
            bake: Some(bake_policy(&desired.limits)),
            availability: desired_availability(desired, node.name),
            credentials,
            member_operations: node_fields.member_operations,
            batch_rollback: BTreeMap::new(),
            prefetch: BTreeMap::new(),
            components: components.iter().map(|rendered| Arc::clone(rendered.outline())).collect(),
        };

        let digests: Vec<_> = components.iter().map(|rendered| &rendered.digest).collect();
        Self { outline: manifest.with_component_digests(&digests), components }
    }

    /// The node's manifest, without its generation.
    pub(crate) fn manifest(&self) -> Manifest {
        let components = self.components.iter().map(|rendered| Arc::clone(rendered.manifest())).collect();
        Manifest { components, ..self.outline.clone() }
    }
}

/// Renders a component for a node. It restarts when the digest of the `credentials` changes.
fn render_component(
    session: &mut Session<'_>,
    name: &ComponentName,
    node: &NodeContext<'_>,
    credentials: Option<&Digest>,
    is_sampled: bool,
) -> Result<Rendered, RenderError> {
    match (is_sampled, credentials) {
        (false, None) => session.render(name, node),
        (false, Some(credentials)) => session.render_with_credentials(name, node, credentials),
        (true, None) => session.render_sample(name, node),
        (true, Some(credentials)) => Ok(session.render_sample(name, node)?.with_credentials(credentials)),
    }
}

/// The policy by which a node keeps or rolls back a change. Its timeouts are shorter than the CLI's, so that
/// the node has rolled back before the CLI stops waiting.
fn bake_policy(limits: &Limits) -> BakePolicy {
    BakePolicy {
        ready_timeout: (limits.ready_seconds - limits.ready_seconds / 10).max(1),
        min_healthy: limits.min_ready_seconds,
        drain_timeout: limits.drain_seconds - limits.drain_seconds / 10,
        irreversible: BTreeSet::new(),
        known_failures: BTreeSet::new(),
        is_repair: false,
        batch: None,
    }
}

fn desired_availability(desired: &Desired, node: &NodeName) -> Availability {
    let pinned = desired.state.cordons().get(node);
    pinned.map_or(Availability::Active, |pinned| pinned.desired)
}

/// The template context of a node. A member without a machine keeps its recorded address until it is removed.
pub(super) fn context<'a>(
    desired: &Desired,
    name: &'a NodeName,
    node_state: &NodeState<'a>,
) -> Option<NodeContext<'a>> {
    let node = node_state.node;
    let member = || members::find_member(desired, name).map(|member| member.address);
    Some(node.context(name, node_state.address.or_else(member)?, node_state.instance))
}

/// Renders the desired manifests of the nodes, limited to the components that they last reported. Skips nodes that
/// never reported or have no address.
pub(crate) fn desired_manifests(
    desired: &Desired,
    observed: &Observed,
    cache: &mut RenderCache,
) -> Result<BTreeMap<NodeName, Arc<RenderedNode>>, RenderError> {
    let desired = &*desired.adjusted_to(observed);
    let node_states = enrollment::plan(&mut Draft::new(desired, observed, observed.taken_at));

    let contexts = cache.listed_nodes(desired, &node_states);
    let peers = firewall::peers(desired, observed);
    cache.update_inputs(desired, &contexts, &peers, &RestoreProgress::default());
    let cluster = ClusterContext::new(&contexts).with_member_lists(desired.state.members()).with_peers(peers);
    let mut session = desired.renderer.session(&cluster);

    let mut manifests = BTreeMap::new();
    for (name, node_state) in &node_states {
        let Some(node) = context(desired, name, node_state) else { continue };
        let Some(last) = node_state.last_heartbeat() else { continue };

        let components = desired.components(node_state.node.kind()).iter();
        let reported: Vec<&ComponentName> =
            components.filter(|name| last.status.components.contains_key(*name)).collect();
        let fields =
            NodeFields { incarnation: Some(last.status.incarnation.clone()), ..NodeFields::default() };
        let content = cache.content(desired, &mut session, &node, &reported, fields)?;
        manifests.insert((*name).clone(), content);
    }
    Ok(manifests)
}
