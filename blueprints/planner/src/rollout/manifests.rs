//! Renders the desired manifest of each node, and caches it between rounds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use castrum_config::blueprint::Limits;
use castrum_config::render::{ClusterContext, NodeContext, Part, RenderError, Rendered, Renderer, Session};
use castrum_model::availability::Availability;
use castrum_model::keys::Credentials;
use castrum_model::manifest::{
    ComponentManifest, MANIFEST_FORMAT, Manifest, MemberOrder, PKI_DIR, Peer, ProbationTerms,
};
use castrum_model::membership::Charters;
use castrum_model::names::{ComponentName, Digest, NodeName, Role};
use castrum_model::planted;

use crate::cluster::members;
use crate::cluster::nodes::{Standing, Standings};
use crate::cluster::restores::Ready;
use crate::desired::{Desired, DesiredNode};
use crate::draft::Draft;
use crate::infra::enrollment;
use crate::observed::Observed;

/// What every content is rendered from; the same while both are the very same.
type Basis = (Arc<Renderer>, Arc<BTreeMap<NodeName, DesiredNode>>);

/// What a manifest says of its own node, beside components.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Own {
    /// What is lacking between the node and these is theirs to mend.
    pub(crate) excused: BTreeSet<NodeName>,
    /// The machine that it is for, once that was heard.
    pub(crate) incarnation: Option<String>,
    /// What it is asked to do about members.
    pub(crate) orders: BTreeMap<ComponentName, MemberOrder>,
}

impl Own {
    fn is_said_by(&self, manifest: &Manifest) -> bool {
        let Self { excused, incarnation, orders } = self;
        (&manifest.excused, &manifest.incarnation, &manifest.orders) == (excused, incarnation, orders)
    }
}

/// Rendered components by node, and what they were rendered from.
#[derive(Debug, Default)]
pub(crate) struct RenderCache {
    /// Whether there will be another plan; else nothing is kept, which is a matter of memory.
    keeps: bool,
    basis: Option<Basis>,
    masters: Vec<Peer>,
    addresses: Vec<IpAddr>,
    founders: BTreeMap<ComponentName, NodeName>,
    charters: Charters,
    restores: Ready,
    nodes: BTreeMap<NodeName, Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    /// The node's own address, which any of its components may have been rendered from.
    address: Option<IpAddr>,
    content: Option<Arc<Content>>,
    /// What is still good of a content that is not.
    spare: Vec<Rendered>,
}

/// What a node shall run, rendered.
#[derive(Debug)]
pub(crate) struct Content {
    pub(crate) components: Vec<Rendered>,
    /// The manifest, but for its generation.
    pub(crate) manifest: Manifest,
    pub(crate) digest: Digest,
}

impl RenderCache {
    /// One that keeps what it rendered for the next plan.
    pub(crate) fn for_many() -> Self {
        Self { keeps: true, ..Self::default() }
    }

    /// Drops what was rendered from something that is otherwise now.
    pub(crate) fn turn_to(
        &mut self,
        desired: &Desired,
        masters: &[Peer],
        nodes: &[NodeContext<'_>],
        restores: &Ready,
    ) {
        let same =
            |(renderer, known): &Basis| Arc::ptr_eq(renderer, &desired.renderer) && *known == desired.nodes;
        if !self.basis.as_ref().is_some_and(same) || self.masters != masters {
            let basis = Some((Arc::clone(&desired.renderer), Arc::clone(&desired.nodes)));
            *self = Self { keeps: self.keeps, basis, masters: masters.to_vec(), ..Self::default() };
        }
        let mut stale = BTreeSet::new();
        if !self.addresses.iter().copied().eq(nodes.iter().map(|node| node.address))
            && !planted!(AddressesKept)
        {
            self.addresses = nodes.iter().map(|node| node.address).collect();
            stale.extend(desired.renderer.names().filter(|name| desired.renderer.needs_nodes(name)).cloned());
        }
        if self.founders != *desired.state.bootstrap_nodes() {
            let other = |name: &&ComponentName| {
                self.founders.get(*name) != desired.state.bootstrap_nodes().get(*name)
            };
            stale.extend(desired.renderer.names().filter(other).cloned());
            self.founders.clone_from(desired.state.bootstrap_nodes());
        }
        if self.charters != *desired.state.members() {
            // What is read at the first start names members.
            stale.extend(desired.renderer.chartered().into_iter().cloned());
            self.charters.clone_from(desired.state.members());
        }
        if self.restores != *restores {
            let other = |name: &&ComponentName| self.restores.get(name) != restores.get(name);
            stale.extend(desired.renderer.names().filter(other).cloned());
            self.restores.clone_from(restores);
        }
        if !stale.is_empty() {
            self.nodes.values_mut().for_each(|kept| kept.drop_stale(&stale));
        }
    }

    /// What `node` shall run when the components `open` are open on it.
    pub(crate) fn content(
        &mut self,
        desired: &Desired,
        session: &mut Session<'_>,
        node: &NodeContext<'_>,
        open: &[&ComponentName],
        own: Own,
    ) -> Result<Arc<Content>, RenderError> {
        let credentials = desired.keys.credentials(node.name);
        if !self.keeps {
            let render = |name: &&ComponentName| {
                rendered(session, name, node, part(desired, &self.masters, node, name), &self.restores)
            };
            let rendered = open.iter().map(render).collect::<Result<_, _>>()?;
            return Ok(Arc::new(Content::of(desired, &self.masters, node, rendered, own, credentials)));
        }
        if !self.nodes.contains_key(node.name) {
            self.nodes.insert(node.name.clone(), Kept::default());
        }
        let (masters, restores) = (&self.masters, &self.restores);
        let kept = self.nodes.get_mut(node.name).expect("it was just put there");
        let other = |content: &Arc<Content>| content.manifest.credentials != credentials;
        if kept.address != Some(node.address) || kept.content.as_ref().is_some_and(other) {
            *kept = Kept { address: Some(node.address), ..Kept::default() };
        }
        if let Some(content) = &kept.content
            && content.manifest.availability == wanted(desired, node.name)
            && content.components.iter().map(|rendered| &rendered.manifest.name).eq(open.iter().copied())
            && own.is_said_by(&content.manifest)
        {
            return Ok(Arc::clone(content));
        }
        let known = kept.content.take().map_or_else(Vec::new, |content| content.components.clone());
        let known: Vec<Rendered> = known.into_iter().chain(kept.spare.drain(..)).collect();
        let render = |name: &&ComponentName| {
            let known = known.iter().find(|rendered| rendered.manifest.name == **name);
            let anew = || rendered(session, name, node, part(desired, masters, node, name), restores);
            known.cloned().map_or_else(anew, Ok)
        };
        let rendered = open.iter().map(render).collect::<Result<_, _>>()?;
        let content = Arc::new(Content::of(desired, masters, node, rendered, own, credentials));
        kept.content = Some(Arc::clone(&content));
        Ok(content)
    }
}

impl Kept {
    fn drop_stale(&mut self, stale: &BTreeSet<ComponentName>) {
        let is_stale = |rendered: &Rendered| stale.contains(&rendered.manifest.name);
        if self.content.as_ref().is_some_and(|content| content.components.iter().any(is_stale)) {
            let content = self.content.take();
            self.spare = content.into_iter().flat_map(|content| content.components.clone()).collect();
        }
        self.spare.retain(|rendered| !is_stale(rendered));
    }
}

impl Content {
    fn of(
        desired: &Desired,
        masters: &[Peer],
        node: &NodeContext<'_>,
        components: Vec<Rendered>,
        own: Own,
        credentials: Option<Arc<Credentials>>,
    ) -> Self {
        let read = credentials.as_ref().map(|credentials| credentials.read_by_components());
        let components: Vec<Rendered> = match &read {
            Some(read) => components.into_iter().map(|rendered| reading(rendered, read)).collect(),
            None => components,
        };
        let manifest = Manifest {
            format_version: MANIFEST_FORMAT,
            cluster: desired.cluster.clone(),
            cluster_name: desired.name.clone(),
            node: node.name.clone(),
            role: node.role,
            incarnation: own.incarnation,
            generation: 0,
            content: Digest::of(b""),
            agent: desired.agent.clone(),
            masters: masters.to_vec(),
            preflight: desired.preflight.get(&node.role).cloned(),
            excused: own.excused,
            authorized_keys: desired.authorized_keys.clone(),
            probation: Some(terms(&desired.limits)),
            availability: wanted(desired, node.name),
            credentials,
            orders: own.orders,
            recall: BTreeMap::new(),
            components: components.iter().map(|rendered| Arc::clone(&rendered.manifest)).collect(),
        };
        let manifest = manifest.sealed();
        let digest = manifest.content.clone();
        Self { components, manifest, digest }
    }
}

/// A component as a node shall run it, and what its data is to be replaced by.
fn rendered(
    session: &mut Session<'_>,
    name: &ComponentName,
    node: &NodeContext<'_>,
    part: Part,
    restores: &Ready,
) -> Result<Rendered, RenderError> {
    let founds = part == Part::Founder;
    let rendered = session.render(name, node, part)?;
    match restores.get(name) {
        // What is founded by one is laid down by that one, and joined by everybody else.
        Some(restore) if founds || rendered.manifest.membership.is_none() => {
            session.restoring(&rendered, node, &restore.id, &restore.snapshot)
        }
        _ => Ok(rendered),
    }
}

/// The same component, which is to be restarted with other credentials if its process reads any.
fn reading(rendered: Rendered, read: &Digest) -> Rendered {
    let component = &rendered.manifest;
    let mut texts = component.config.values().chain(&component.unit);
    if !texts.any(|text| text.contains(PKI_DIR)) || component.credentials.as_ref() == Some(read) {
        return rendered;
    }
    let manifest = ComponentManifest { credentials: Some(read.clone()), ..(**component).clone() }.sealed();
    let digest = manifest.digest.clone();
    Rendered { manifest: Arc::new(manifest), digest }
}

/// The node is back before whoever waits for it stops to.
fn terms(limits: &Limits) -> ProbationTerms {
    ProbationTerms {
        settle: (limits.settle_seconds - limits.settle_seconds / 10).max(1),
        steady: limits.canary_seconds,
        drain: limits.drain_seconds - limits.drain_seconds / 10,
        for_good: BTreeSet::new(),
        batch: None,
    }
}

/// Whether a node shall take workload.
fn wanted(desired: &Desired, node: &NodeName) -> Availability {
    let pinned = desired.state.cordons().get(node).filter(|_| !planted!(WantUntold));
    pinned.map_or(Availability::Active, |pinned| pinned.want)
}

/// How a node takes part in a component's membership.
fn part(desired: &Desired, masters: &[Peer], node: &NodeContext<'_>, name: &ComponentName) -> Part {
    match desired.state.bootstrap_nodes().get(name) {
        Some(founder) if founder != node.name && !planted!(EverybodyFounds) => {
            let peer = masters.iter().find(|peer| peer.name == *founder).cloned();
            let seated = || members::seat_of(desired, founder).map(|seat| seat.address);
            let left = || Some(Peer { name: founder.clone(), address: seated()? });
            peer.or_else(left).map_or(Part::None, Part::Joiner)
        }
        Some(_) => Part::Founder,
        None => Part::None,
    }
}

/// A member whose machine is gone is known to the others by the address that it had, until it is expelled.
pub(super) fn context<'a>(
    desired: &Desired,
    name: &'a NodeName,
    standing: &Standing<'a>,
) -> Option<NodeContext<'a>> {
    let node = standing.node;
    let seat = || members::seat_of(desired, name).map(|seat| seat.address);
    let (role, address) = (node.role, standing.address.or_else(seat)?);
    Some(NodeContext { name, role, address, group: node.group.as_str(), labels: &node.labels })
}

pub(super) fn masters(desired: &Desired, standings: &Standings<'_>) -> Vec<Peer> {
    let masters = standings.iter().filter(|(_, s)| s.node.role == Role::Master);
    let counted = masters.filter(|(name, s)| members::is_counted(desired, name, s.node));
    let contexts = counted.filter_map(|(name, s)| context(desired, name, s));
    contexts.map(|node| Peer { name: node.name.clone(), address: node.address }).collect()
}

/// What the nodes of which `which` holds are to run of that which they run by their last word. Who never spoke or has no address is
/// left out.
pub(crate) fn intended(
    desired: &Desired,
    observed: &Observed,
    which: impl Fn(&NodeName) -> bool,
) -> Result<BTreeMap<NodeName, Manifest>, RenderError> {
    let desired = &*desired.as_seen(observed);
    let standings = enrollment::plan(&mut Draft::new(desired, observed, observed.taken_at));
    let counted = standings.iter().filter(|(name, s)| members::is_counted(desired, name, s.node));
    let contexts: Vec<NodeContext<'_>> = counted.filter_map(|(name, s)| context(desired, name, s)).collect();
    let mut cache = RenderCache::default();
    cache.turn_to(desired, &masters(desired, &standings), &contexts, &Ready::default());
    let cluster = ClusterContext::new(&contexts).with_charters(desired.state.members());
    let mut session = desired.renderer.session(&cluster);
    let mut all = BTreeMap::new();
    for (name, standing) in standings.iter().filter(|(name, _)| which(name)) {
        let last = standing.seen.and_then(|seen| seen.heard.as_ref());
        let Some((node, last)) = context(desired, name, standing).zip(last) else { continue };
        let carried = desired.carried[&standing.node.role].iter();
        let runs: Vec<&ComponentName> =
            carried.filter(|name| last.status.components.contains_key(*name)).collect();
        let content = cache.content(desired, &mut session, &node, &runs, Own::default())?;
        all.insert((*name).clone(), content.manifest.clone());
    }
    Ok(all)
}
