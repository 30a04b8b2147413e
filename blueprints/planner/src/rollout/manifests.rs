//! Renders the desired manifest of each node, and caches it between rounds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use castrum_config::blueprint::Limits;
use castrum_config::render::{
    ClusterContext, MembershipRole, NodeContext, RenderError, Rendered, Renderer, Session,
};
use castrum_model::availability::Availability;
use castrum_model::keys::Credentials;
use castrum_model::manifest::{
    BakePolicy, ComponentManifest, MANIFEST_FORMAT, Manifest, MemberOperation, PKI_DIR, Peer,
};
use castrum_model::membership::MemberLists;
use castrum_model::names::{ComponentName, Digest, NodeName, Role};

use crate::cluster::members;
use crate::cluster::nodes::{NodeState, NodeStates};
use crate::cluster::restores::RestoreProgress;
use crate::desired::{Desired, DesiredNode};
use crate::draft::Draft;
use crate::infra::enrollment;
use crate::observed::Observed;

/// The inputs that all cached manifests depend on. The cache is cleared when either changes.
type CacheKey = (Arc<Renderer>, Arc<BTreeMap<NodeName, DesiredNode>>);

/// The node-specific fields of a manifest, apart from its components.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NodeFields {
    /// The peers whose connectivity failures do not block this node's preflight.
    pub(crate) excused: BTreeSet<NodeName>,
    /// The incarnation of the target machine, once it has reported one.
    pub(crate) incarnation: Option<String>,
    /// The member operations that the node must execute.
    pub(crate) member_operations: BTreeMap<ComponentName, MemberOperation>,
}

impl NodeFields {
    fn matches(&self, manifest: &Manifest) -> bool {
        let Self { excused, incarnation, member_operations } = self;
        (&manifest.failed_peers, &manifest.incarnation, &manifest.member_operations)
            == (excused, incarnation, member_operations)
    }
}

/// The rendered components of each node, and the inputs that they were rendered from.
#[derive(Debug, Default)]
pub(crate) struct RenderCache {
    /// Whether to cache at all. A single plan caches nothing, to save memory.
    caching: bool,
    cache_key: Option<CacheKey>,
    masters: Vec<Peer>,
    addresses: Vec<IpAddr>,
    bootstrap_nodes: BTreeMap<ComponentName, NodeName>,
    member_lists: MemberLists,
    restores: RestoreProgress,
    nodes: BTreeMap<NodeName, CachedNode>,
}

#[derive(Debug, Default)]
struct CachedNode {
    /// The node's address, on which any of its components may depend.
    address: Option<IpAddr>,
    content: Option<Arc<RenderedNode>>,
    /// The components that are still valid after `content` was invalidated.
    reusable: Vec<Rendered>,
}

/// The rendered desired state of one node.
#[derive(Debug)]
pub(crate) struct RenderedNode {
    pub(crate) components: Vec<Rendered>,
    /// The manifest, without its generation.
    pub(crate) manifest: Manifest,
    pub(crate) digest: Digest,
}

impl RenderCache {
    /// A cache that keeps rendered manifests for later plans.
    pub(crate) fn persistent() -> Self {
        Self { caching: true, ..Self::default() }
    }

    /// Updates the inputs and drops the cached components that depend on a changed one.
    pub(crate) fn update_inputs(
        &mut self,
        desired: &Desired,
        masters: &[Peer],
        nodes: &[NodeContext<'_>],
        restores: &RestoreProgress,
    ) {
        let same = |(renderer, known): &CacheKey| {
            Arc::ptr_eq(renderer, &desired.renderer) && *known == desired.nodes
        };
        if !self.cache_key.as_ref().is_some_and(same) || self.masters != masters {
            let cache_key = Some((Arc::clone(&desired.renderer), Arc::clone(&desired.nodes)));
            *self = Self { caching: self.caching, cache_key, masters: masters.to_vec(), ..Self::default() };
        }
        let mut stale = BTreeSet::new();
        if !self.addresses.iter().copied().eq(nodes.iter().map(|node| node.address)) {
            self.addresses = nodes.iter().map(|node| node.address).collect();
            stale.extend(desired.renderer.names().filter(|name| desired.renderer.needs_nodes(name)).cloned());
        }
        if self.bootstrap_nodes != *desired.state.bootstrap_nodes() {
            let other = |name: &&ComponentName| {
                self.bootstrap_nodes.get(*name) != desired.state.bootstrap_nodes().get(*name)
            };
            stale.extend(desired.renderer.names().filter(other).cloned());
            self.bootstrap_nodes.clone_from(desired.state.bootstrap_nodes());
        }
        if self.member_lists != *desired.state.members() {
            // The bootstrap config lists the members.
            stale.extend(desired.renderer.components_with_member_list().into_iter().cloned());
            self.member_lists.clone_from(desired.state.members());
        }
        if self.restores != *restores {
            let other = |name: &&ComponentName| self.restores.get(name) != restores.get(name);
            stale.extend(desired.renderer.names().filter(other).cloned());
            self.restores.clone_from(restores);
        }
        if !stale.is_empty() {
            self.nodes.values_mut().for_each(|cached| cached.drop_stale(&stale));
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
        let credentials = desired.keys.credentials(node.name);
        if !self.caching {
            let render = |name: &&ComponentName| {
                rendered(session, name, node, join_mode(desired, &self.masters, node, name), &self.restores)
            };
            let rendered = enabled.iter().map(render).collect::<Result<_, _>>()?;
            return Ok(Arc::new(RenderedNode::new(
                desired,
                &self.masters,
                node,
                rendered,
                node_fields,
                credentials,
            )));
        }
        if !self.nodes.contains_key(node.name) {
            self.nodes.insert(node.name.clone(), CachedNode::default());
        }
        let (masters, restores) = (&self.masters, &self.restores);
        let cached = self.nodes.get_mut(node.name).expect("the entry was just inserted");
        let other = |content: &Arc<RenderedNode>| content.manifest.credentials != credentials;
        if cached.address != Some(node.address) || cached.content.as_ref().is_some_and(other) {
            *cached = CachedNode { address: Some(node.address), ..CachedNode::default() };
        }
        if let Some(content) = &cached.content
            && content.manifest.availability == desired_availability(desired, node.name)
            && content.components.iter().map(|rendered| &rendered.manifest.name).eq(enabled.iter().copied())
            && node_fields.matches(&content.manifest)
        {
            return Ok(Arc::clone(content));
        }
        let known = cached.content.take().map_or_else(Vec::new, |content| content.components.clone());
        let known: Vec<Rendered> = known.into_iter().chain(cached.reusable.drain(..)).collect();
        let render = |name: &&ComponentName| {
            let known = known.iter().find(|rendered| rendered.manifest.name == **name);
            let render_fresh =
                || rendered(session, name, node, join_mode(desired, masters, node, name), restores);
            known.cloned().map_or_else(render_fresh, Ok)
        };
        let rendered = enabled.iter().map(render).collect::<Result<_, _>>()?;
        let content = Arc::new(RenderedNode::new(desired, masters, node, rendered, node_fields, credentials));
        cached.content = Some(Arc::clone(&content));
        Ok(content)
    }
}

impl CachedNode {
    fn drop_stale(&mut self, stale: &BTreeSet<ComponentName>) {
        let is_stale = |rendered: &Rendered| stale.contains(&rendered.manifest.name);
        if self.content.as_ref().is_some_and(|content| content.components.iter().any(is_stale)) {
            let content = self.content.take();
            self.reusable = content.into_iter().flat_map(|content| content.components.clone()).collect();
        }
        self.reusable.retain(|rendered| !is_stale(rendered));
    }
}

impl RenderedNode {
    fn new(
        desired: &Desired,
        masters: &[Peer],
        node: &NodeContext<'_>,
        components: Vec<Rendered>,
        node_fields: NodeFields,
        credentials: Option<Arc<Credentials>>,
    ) -> Self {
        let read = credentials.as_ref().map(|credentials| credentials.component_digest());
        let components: Vec<Rendered> = match &read {
            Some(read) => components.into_iter().map(|rendered| with_credentials(rendered, read)).collect(),
            None => components,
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
            agent: desired.agent.clone(),
            masters: masters.to_vec(),
            preflight: desired.preflight.get(&node.role).cloned(),
            failed_peers: node_fields.excused,
            authorized_keys: desired.authorized_keys.clone(),
            bake: Some(bake_policy(&desired.limits)),
            availability: desired_availability(desired, node.name),
            credentials,
            member_operations: node_fields.member_operations,
            batch_rollback: BTreeMap::new(),
            components: components.iter().map(|rendered| Arc::clone(&rendered.manifest)).collect(),
        };
        let manifest = manifest.with_digest();
        let digest = manifest.content.clone();
        Self { components, manifest, digest }
    }
}

/// Renders a component for a node, including its pending restore.
fn rendered(
    session: &mut Session<'_>,
    name: &ComponentName,
    node: &NodeContext<'_>,
    part: MembershipRole,
    restores: &RestoreProgress,
) -> Result<Rendered, RenderError> {
    let bootstraps = part == MembershipRole::Bootstrap;
    let rendered = session.render(name, node, part)?;
    match restores.get(name) {
        // Only the bootstrap node restores a bootstrapped component. The other nodes join it.
        Some(restore) if bootstraps || rendered.manifest.membership.is_none() => {
            session.with_restore(&rendered, node, &restore.id, &restore.snapshot)
        }
        _ => Ok(rendered),
    }
}

/// Adds the credentials digest to a component that reads the node's certificates, so that it restarts when
/// they change.
fn with_credentials(rendered: Rendered, read: &Digest) -> Rendered {
    let component = &rendered.manifest;
    let mut texts = component.config.values().chain(&component.unit);
    if !texts.any(|text| text.contains(PKI_DIR)) || component.credentials.as_ref() == Some(read) {
        return rendered;
    }
    let manifest =
        ComponentManifest { credentials: Some(read.clone()), ..(**component).clone() }.with_digest();
    let digest = manifest.digest.clone();
    Rendered { manifest: Arc::new(manifest), digest }
}

/// The node's bake policy. Its timeouts are shorter than the CLI's, so that the node has rolled back before
/// the CLI stops waiting.
fn bake_policy(limits: &Limits) -> BakePolicy {
    BakePolicy {
        ready_timeout: (limits.ready_seconds - limits.ready_seconds / 10).max(1),
        min_healthy: limits.min_ready_seconds,
        drain_timeout: limits.drain_seconds - limits.drain_seconds / 10,
        irreversible: BTreeSet::new(),
        batch: None,
    }
}

/// Whether the node should be active, cordoned or drained.
fn desired_availability(desired: &Desired, node: &NodeName) -> Availability {
    let pinned = desired.state.cordons().get(node);
    pinned.map_or(Availability::Active, |pinned| pinned.desired)
}

/// Whether the node bootstraps the component, joins it, or neither.
fn join_mode(
    desired: &Desired,
    masters: &[Peer],
    node: &NodeContext<'_>,
    name: &ComponentName,
) -> MembershipRole {
    match desired.state.bootstrap_nodes().get(name) {
        Some(bootstrap_node) if bootstrap_node != node.name => {
            let peer = masters.iter().find(|peer| peer.name == *bootstrap_node).cloned();
            let member_address =
                || members::find_member(desired, bootstrap_node).map(|member| member.address);
            let left = || Some(Peer { name: bootstrap_node.clone(), address: member_address()? });
            peer.or_else(left).map_or(MembershipRole::None, MembershipRole::Join)
        }
        Some(_) => MembershipRole::Bootstrap,
        None => MembershipRole::None,
    }
}

/// The template context of a node. A member without a machine keeps its recorded address until it is removed.
pub(super) fn context<'a>(
    desired: &Desired,
    name: &'a NodeName,
    node_state: &NodeState<'a>,
) -> Option<NodeContext<'a>> {
    let node = node_state.node;
    let member = || members::find_member(desired, name).map(|member| member.address);
    let (role, address) = (node.role, node_state.address.or_else(member)?);
    Some(NodeContext { name, role, address, group: node.group.as_str(), labels: &node.labels })
}

pub(super) fn masters(desired: &Desired, node_states: &NodeStates<'_>) -> Vec<Peer> {
    let masters = node_states.iter().filter(|(_, s)| s.node.role == Role::Master);
    let counted = masters.filter(|(name, s)| members::is_listed_to_peers(desired, name, s.node));
    let contexts = counted.filter_map(|(name, s)| context(desired, name, s));
    contexts.map(|node| Peer { name: node.name.clone(), address: node.address }).collect()
}

/// Renders the desired manifests of the nodes selected by `which`, limited to the components that they last
/// reported. Skips nodes that never reported or have no address.
pub(crate) fn desired_manifests(
    desired: &Desired,
    observed: &Observed,
    which: impl Fn(&NodeName) -> bool,
) -> Result<BTreeMap<NodeName, Manifest>, RenderError> {
    let desired = &*desired.adjusted_to(observed);
    let node_states = enrollment::plan(&mut Draft::new(desired, observed, observed.taken_at));
    let counted = node_states.iter().filter(|(name, s)| members::is_listed_to_peers(desired, name, s.node));
    let contexts: Vec<NodeContext<'_>> = counted.filter_map(|(name, s)| context(desired, name, s)).collect();
    let mut cache = RenderCache::default();
    cache.update_inputs(desired, &masters(desired, &node_states), &contexts, &RestoreProgress::default());
    let cluster = ClusterContext::new(&contexts).with_member_lists(desired.state.members());
    let mut session = desired.renderer.session(&cluster);
    let mut all = BTreeMap::new();
    for (name, node_state) in node_states.iter().filter(|(name, _)| which(name)) {
        let last = node_state.observed.and_then(|observation| observation.heartbeat.as_ref());
        let Some((node, last)) = context(desired, name, node_state).zip(last) else { continue };
        let components = desired.role_components[&node_state.node.role].iter();
        let runs: Vec<&ComponentName> =
            components.filter(|name| last.status.components.contains_key(*name)).collect();
        let content = cache.content(desired, &mut session, &node, &runs, NodeFields::default())?;
        all.insert((*name).clone(), content.manifest.clone());
    }
    Ok(all)
}
