//! The state of the simulated world, and the lifecycle of its machines: boot, join, update, freeze, power
//! loss.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_agent_core::{Envelope as _, needs_agent_update};
use castrum_model::manifest::Manifest;
use castrum_model::names::{ClusterId, Digest, NodeName, ResourcePath, Role, SiteName, Timestamp};
use castrum_model::resource::PowerState;
use castrum_model::status::FailedAgentUpdate;
use castrum_model::wire::ManifestVersion;

use crate::agent::NodeContext;
use crate::audit::{SimEvent, SimEventKind};
use crate::clock::EPOCH;
use crate::events::{EventQueue, NodeEvent, ScheduledEvent};
use crate::lazy::Lazy;
use crate::node::{AgentState, Node, NodeFaults, OsState};
use crate::peers::Peers;
use crate::rate_limit::{Bucket, CallClass};
use crate::resources::{ResourceHistory, ResourceStore};
use crate::settings::Settings;

/// The complete state of a simulated world.
#[derive(Debug, Clone)]
pub(crate) struct WorldState {
    pub(crate) cluster: ClusterId,
    /// The time up to which all events have been processed.
    pub(crate) time: Timestamp,
    pub(crate) resources: ResourceStore,
    pub(crate) nodes: BTreeMap<NodeName, Node>,
    /// The manifests that the masters store.
    pub(crate) stored: BTreeMap<NodeName, StoredManifest>,
    /// The previous manifest of each node, which a master that serves bad data replays.
    pub(crate) replaced: BTreeMap<NodeName, StoredManifest>,
    pub(crate) peers: Peers,
    pub(crate) queue: EventQueue,
    pub(crate) sites: BTreeMap<SiteName, SiteState>,
    /// The number of connected CLI runs, which approve join requests.
    pub(crate) attached: usize,
    /// The event log; `None` unless recording is enabled.
    pub(crate) event_log: Option<Vec<SimEvent>>,
    /// How often each `site/verb/resource` was called, so that a retry can have a different random outcome.
    pub(crate) calls: BTreeMap<String, u32>,
    /// Earlier states of resources, for stale reads.
    pub(crate) history: ResourceHistory,
    /// Deleted resources that stay visible.
    pub(crate) lingering: BTreeSet<ResourcePath>,
}

/// The time to download, verify and start a new node agent binary, in milliseconds.
const AGENT_UPDATE_MS: u64 = 1_500;
/// The delay before retrying the download of a node agent binary that no master has, in milliseconds.
const AGENT_FETCH_RETRY_MS: u64 = 1_000;

/// The settings and rate limiters of one site.
#[derive(Debug, Clone)]
pub(crate) struct SiteState {
    pub(crate) settings: Arc<Settings>,
    bucket: Option<Bucket>,
    buckets: BTreeMap<CallClass, Bucket>,
}

impl SiteState {
    pub(crate) fn new(settings: Arc<Settings>, now: Timestamp) -> Self {
        let buckets =
            settings.buckets.iter().map(|(class, limit)| (*class, Bucket::new(*limit, now))).collect();
        Self { bucket: settings.bucket.map(|limit| Bucket::new(limit, now)), buckets, settings }
    }

    /// Takes a token for a call of `class`, or returns the milliseconds until one is available.
    pub(crate) fn take_token(&mut self, class: CallClass, now: Timestamp) -> Result<(), u64> {
        let own = self.buckets.get_mut(&class);
        own.into_iter().chain(&mut self.bucket).try_for_each(|bucket| bucket.take(now))
    }
}

/// A manifest that the masters store.
#[derive(Debug, Clone)]
pub(crate) struct StoredManifest {
    pub(crate) manifest: Lazy<Arc<Manifest>>,
    /// The manifest's generation, content digest and role, which are known without parsing it.
    pub(crate) id: ManifestVersion,
    pub(crate) role: Role,
    /// The value of `Peers::version` when the manifest was stored.
    pub(crate) version: u64,
}

impl StoredManifest {
    pub(crate) fn new(manifest: Arc<Manifest>, version: u64) -> Self {
        Self { id: manifest.version(), role: manifest.role, manifest: manifest.into(), version }
    }
}

impl WorldState {
    pub(crate) fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            time: EPOCH,
            resources: ResourceStore::default(),
            nodes: BTreeMap::new(),
            stored: BTreeMap::new(),
            replaced: BTreeMap::new(),
            peers: Peers::default(),
            queue: EventQueue::default(),
            sites: BTreeMap::new(),
            attached: 0,
            event_log: None,
            calls: BTreeMap::new(),
            history: ResourceHistory::default(),
            lingering: BTreeSet::new(),
        }
    }

    /// Processes all events that are due by `now`.
    pub(crate) fn advance(&mut self, now: Timestamp) {
        while let Some((at, due)) = self.queue.pop_due(now) {
            self.time = self.time.max(at);
            self.handle(due);
        }
        self.time = self.time.max(now);
    }

    fn handle(&mut self, ScheduledEvent { node: name, boot_count, event }: ScheduledEvent) {
        let Some(node) = self.nodes.get_mut(&name) else { return };
        if node.run.boot_count != boot_count {
            return;
        }
        if node.is_frozen() {
            return node.run.deferred.push(event);
        }
        match event {
            NodeEvent::Booted => self.booted(&name),
            NodeEvent::Hang => self.freeze(&name, |node| node.hung = true),
            NodeEvent::RequestJoin => self.request_join(&name),
            NodeEvent::PullManifest => self.pull_manifest(&name),
            NodeEvent::UpdateAgent(agent) => self.finish_agent_update(&name, agent),
            other => {
                if let Some(mut context) = self.node_context(&name) {
                    context.handle(other);
                }
            }
        }
    }

    /// The context in which the node's agent runs.
    pub(crate) fn node_context(&mut self, name: &NodeName) -> Option<NodeContext<'_>> {
        let Self { cluster, resources, nodes, peers, queue, sites, event_log, time, .. } = self;
        let (name, node) = nodes.range_mut::<NodeName, _>(name..=name).next()?;
        let settings = &sites.get(&node.machine.site)?.settings;
        Some(NodeContext { cluster, resources, name, node, peers, queue, settings, event_log, now: *time })
    }

    /// Schedules the node's boot, starting in `after` milliseconds. A node in `never_boots` stays booting.
    pub(crate) fn boot(&mut self, name: &NodeName, after: u64) {
        let Some(node) = self.nodes.get_mut(name) else { return };
        node.system = OsState::Booting;
        node.powered_at = self.time;
        node.booted_at = None;

        let Some(SiteState { settings, .. }) = self.sites.get(&node.machine.site) else { return };
        if !settings.faults.never_boots.contains(name) {
            let millis = settings.rng().within(settings.latency.boot, ("boot", name, node.run.boot_count));
            self.queue.add(self.time.plus(after + millis), name, node.run.boot_count, NodeEvent::Booted);
        }
    }

    fn booted(&mut self, name: &NodeName) {
        let Some(node) = self.nodes.get_mut(name) else { return };
        node.system = OsState::Up;
        node.booted_at = Some(self.time);

        match node.agent {
            AgentState::Running => self.start_agent(name),
            AgentState::Absent if node.boot.is_none() => {}
            AgentState::Absent | AgentState::Joining => {
                node.agent = AgentState::Joining;
                let settings = &self.sites[&node.machine.site].settings;
                let millis =
                    settings.rng().within(settings.latency.join, ("join", name, node.run.boot_count));
                self.queue.add(self.time.plus(millis), name, node.run.boot_count, NodeEvent::RequestJoin);
            }
        }
    }

    /// Approves the node's join request if it reaches a master, a master serves the agent binary, and a CLI
    /// run is connected. Otherwise the request waits to be retried.
    fn request_join(&mut self, name: &NodeName) {
        let Some(node) = self.nodes.get_mut(name) else { return };
        let (AgentState::Joining, Some(boot)) = (node.agent, &node.boot) else { return };

        let reached = boot.masters.iter().any(|peer| self.peers.masters.contains_key(&peer.name));
        let served = boot.agent.as_ref().is_none_or(|agent| self.peers.serves(agent));
        if self.attached == 0 || !reached || !served || node.faults.cut_off {
            self.peers.waiting.insert(name.clone());
            return;
        }

        node.files.pinned.extend(boot.agent.clone());
        node.agent_binary.clone_from(&boot.agent);
        self.approve_join(name);
    }

    /// Approves the node's join request and starts its node agent.
    pub(crate) fn approve_join(&mut self, name: &NodeName) {
        let Some(node) = self.nodes.get_mut(name) else { return };
        node.agent = AgentState::Running;
        node.run.joined_at = self.time;
        self.peers.version += 1;
        self.peers.approved_joins.insert(self.peers.version, name.clone());
        self.peers.waiting.remove(name);
        self.log_event(name, || SimEventKind::JoinApproved);
        self.start_agent(name);
    }

    /// Starts a new node agent process, unless the node has not joined, is down or is frozen.
    pub(crate) fn start_agent(&mut self, name: &NodeName) {
        let Some(node) = self.nodes.get_mut(name).filter(|node| node.is_running()) else { return };
        node.start_agent(&self.cluster, self.time);
        self.reconnect(name);
    }

    /// Makes the node visible to its peers again. The node then pulls its manifest and converges.
    pub(crate) fn reconnect(&mut self, name: &NodeName) {
        let Some(node) = self.nodes.get(name).filter(|node| node.is_running()) else { return };
        if node.role == Role::Master && !node.faults.unreachable {
            self.peers.connected.extend((!node.faults.cut_off).then(|| name.clone()));
            self.peers.serve(name, node);
            self.retry_waiting_nodes();
        }
        self.pull_manifest(name);
        self.converge(name);
    }

    /// Retries pending joins and manifest pulls, because a master has come up or has new blobs.
    pub(crate) fn retry_waiting_nodes(&mut self) {
        let now = self.time;
        for name in std::mem::take(&mut self.peers.waiting) {
            if let Some(node) = self.nodes.get(&name) {
                self.queue.add(now, &name, node.run.boot_count, NodeEvent::RequestJoin);
            }
        }
        if self.peers.masters.len() == 1 {
            for (name, node) in &self.nodes {
                let stored = self.stored.get(name);
                if stored.is_some_and(|stored| stored.id.generation > node.generation()) {
                    self.queue.add(now, name, node.run.boot_count, NodeEvent::PullManifest);
                }
            }
        }
    }

    /// Offers the node its newest manifest, or first starts the node agent update that it requires.
    fn pull_manifest(&mut self, name: &NodeName) {
        let reaches = |node: &Node| node.is_running() && !node.faults.cut_off;
        if self.peers.masters.is_empty() || !self.nodes.get(name).is_some_and(reaches) {
            return;
        }

        let serves_bad_data =
            |name| self.nodes.get(name).is_some_and(|node: &Node| node.faults.serves_bad_data);
        if let Some(stored) = self.replaced.get(name)
            && self.peers.masters.keys().any(serves_bad_data)
        {
            self.offer(name, Arc::clone(&stored.manifest));
        }

        let Some(manifest) = self.stored.get(name).map(|stored| Arc::clone(&stored.manifest)) else { return };
        let is_older = self.nodes.get(name).is_none_or(|node| manifest.generation < node.generation());
        if is_older {
            return;
        }

        let awaits_update = self.begin_agent_update(name);
        if !awaits_update {
            self.offer(name, manifest);
        }
    }

    fn offer(&mut self, name: &NodeName, manifest: Arc<Manifest>) {
        let Some(node) = self.nodes.get_mut(name) else { return };
        let generation = manifest.generation;
        node.wake();
        if matches!(node.core.accept(manifest, self.time), Ok(true)) {
            self.log_event(name, || SimEventKind::ManifestAccepted(generation));
            self.converge(name);
        }
    }

    /// Runs the node agent until it has nothing more to do at this instant.
    pub(crate) fn converge(&mut self, name: &NodeName) {
        if let Some(mut context) = self.node_context(name) {
            context.converge();
        }
    }

    /// Schedules an update if the manifest names a different node agent binary. Returns whether the manifest
    /// is left for the new binary to accept.
    fn begin_agent_update(&mut self, name: &NodeName) -> bool {
        let (Some(node), Some(stored)) = (self.nodes.get_mut(name), self.stored.get(name)) else {
            return false;
        };
        let desired = &stored.manifest.agent;
        node.failed_agent_update.take_if(|failed| failed.agent != desired.digest);
        let Some(running) = &node.agent_binary else { return false };
        if !needs_agent_update(desired, running, node.failed_agent_update.as_ref()) {
            return false;
        }
        if node.run.pending_agent.as_ref() == Some(&desired.digest) {
            return true;
        }
        node.run.pending_agent = Some(desired.digest.clone());
        let millis = if self.peers.serves(&desired.digest) { AGENT_UPDATE_MS } else { AGENT_FETCH_RETRY_MS };
        let event = NodeEvent::UpdateAgent(desired.digest.clone());
        self.queue.add(self.time.plus(millis), name, node.run.boot_count, event);
        true
    }

    /// Restarts the node agent with the new binary, or with the old one on a node in `bad_agents`. If no
    /// master serves the binary, tries again later. Components keep running.
    fn finish_agent_update(&mut self, name: &NodeName, agent: Digest) {
        let Some(node) = self.nodes.get_mut(name).filter(|node| node.is_running()) else { return };
        if node.run.pending_agent.take().is_none_or(|pending| pending != agent) {
            return;
        }
        if !self.peers.serves(&agent) {
            return self.pull_manifest(name);
        }
        let site = self.sites.get(&node.machine.site);
        if site.is_some_and(|site| site.settings.faults.bad_agents.contains(name)) {
            let reason = "simulated: the new agent did not start".to_owned();
            node.failed_agent_update = Some(FailedAgentUpdate { agent: agent.clone(), reason });
        } else {
            node.files.pinned.insert(agent.clone());
            node.agent_binary = Some(agent.clone());
        }
        self.log_event(name, || SimEventKind::AgentUpdateAttempted(agent));
        self.start_agent(name);
    }

    /// Applies `stop` (a hang, a pause or a power loss) to the node, and makes it unreachable for its peers.
    pub(crate) fn freeze(&mut self, name: &NodeName, stop: impl FnOnce(&mut Node)) {
        let Some(node) = self.nodes.get_mut(name) else { return };
        if node.is_reporting() {
            node.last_heartbeat = self.time;
        }
        stop(node);
        let frozen = node.is_frozen();
        self.peers.forget(name);
        if frozen {
            self.log_event(name, || SimEventKind::Frozen(true));
        }
    }

    /// Resumes a paused or hung node.
    pub(crate) fn thaw(&mut self, name: &NodeName) {
        let Some(node) = self.nodes.get_mut(name) else { return };
        let was_frozen = node.is_frozen();
        node.paused = false;
        node.hung = false;

        for event in std::mem::take(&mut node.run.deferred) {
            self.queue.add(self.time, name, node.run.boot_count, event);
        }
        if was_frozen {
            self.log_event(name, || SimEventKind::Frozen(false));
        }
        self.reconnect(name);
    }

    pub(crate) fn lose_power(&mut self, name: &NodeName) {
        self.freeze(name, Node::lose_power);
        self.log_event(name, || SimEventKind::PoweredOff);
        self.peers.waiting.remove(name);
    }

    /// Deletes the node's machine and its data. Losing the last master also loses all stored manifests.
    pub(crate) fn lose_machine(&mut self, name: &NodeName, is_removed: bool) {
        self.lose_power(name);
        let Some(node) = self.nodes.remove(name) else { return };
        self.log_event(name, || SimEventKind::Deleted(is_removed));
        self.peers.updates.remove(&node.run.reported_version);
        if node.role == Role::Master && !self.nodes.values().any(|node| node.role == Role::Master) {
            self.stored.clear();
            self.replaced.clear();
        }
    }

    /// Switches a machine on or off, or pauses it.
    pub(crate) fn set_power(&mut self, path: &ResourcePath, desired: PowerState) {
        let Ok(name) = path.name.parse::<NodeName>() else { return };
        let Some(machine) = self.resources.find_mut(path).and_then(|resource| resource.machine.as_mut())
        else {
            return;
        };
        let before = std::mem::replace(&mut machine.power, desired);
        match (before, desired) {
            (PowerState::On, PowerState::Paused) => self.freeze(&name, |node| node.paused = true),
            (PowerState::Paused, PowerState::On) => self.thaw(&name),
            (_, PowerState::Off) if before != PowerState::Off => self.lose_power(&name),
            (PowerState::Off, PowerState::On) => {
                self.log_event(&name, || SimEventKind::PoweredOn);
                self.boot(&name, 0);
            }
            _ => {}
        }
    }

    pub(crate) fn change_faults(&mut self, name: &NodeName, change: impl FnOnce(&mut NodeFaults)) {
        let Some(node) = self.nodes.get_mut(name) else { return };
        let was_reporting = node.is_reporting();
        change(&mut node.faults);
        let is_reporting = node.is_reporting();
        let faults = node.faults;
        if was_reporting && !is_reporting {
            node.last_heartbeat = self.time;
        }
        self.log_event(name, || SimEventKind::FaultsChanged(faults));
        self.peers.forget(name);
        self.reconnect(name);
        if is_reporting
            && !was_reporting
            && let Some(mut context) = self.node_context(name)
        {
            context.report_status();
        }
    }

    /// Counts a call, and returns how many calls with this name have been made.
    pub(crate) fn count_call(&mut self, name: String) -> u32 {
        let count = self.calls.entry(name).or_insert(0);
        *count += 1;
        *count
    }

    pub(crate) fn log_event(&mut self, node: &NodeName, event: impl FnOnce() -> SimEventKind) {
        if let Some(record) = &mut self.event_log {
            record.push(SimEvent { at: self.time, node: node.clone(), kind: event() });
        }
    }
}
