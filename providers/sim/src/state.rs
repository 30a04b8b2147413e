//! The state of the simulated world, and the lifecycle of its machines: boot, join, agent update, freeze and power loss.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_agent_core::{AgentDue, agent_due};
use castrum_model::manifest::Manifest;
use castrum_model::names::{ClusterId, Digest, NodeName, ResourcePath, Role, SiteName, Timestamp};
use castrum_model::resource::PowerState;
use castrum_model::status::GivenUp;

use crate::agent::Scene;
use crate::audit::{Happened, Happening};
use crate::clock::EPOCH;
use crate::events::{Agenda, Due, What};
use crate::faults::Trouble;
use crate::history::Past;
use crate::node::{Agent, Node, System};
use crate::peers::Around;
use crate::random::Dice;
use crate::rate_limit::{Bucket, Lane};
use crate::resources::Place;
use crate::settings::Settings;

/// Everything there is.
#[derive(Debug, Clone)]
pub(crate) struct State {
    pub(crate) cluster: ClusterId,
    /// Until when everything has happened.
    pub(crate) time: Timestamp,
    pub(crate) place: Place,
    pub(crate) nodes: BTreeMap<NodeName, Node>,
    /// The manifests that the masters hold.
    pub(crate) held: BTreeMap<NodeName, Held>,
    /// Those before them, which a master that lies hands out.
    pub(crate) replaced: BTreeMap<NodeName, Held>,
    pub(crate) around: Around,
    pub(crate) agenda: Agenda,
    pub(crate) sites: BTreeMap<SiteName, Rules>,
    /// How many installers are there to admit nodes.
    pub(crate) attached: usize,
    /// What happened, if anybody wants to know.
    pub(crate) record: Option<Vec<Happening>>,
    /// How often each call was made, so that a repeated call may fare differently.
    calls: BTreeMap<String, u32>,
    /// How the places looked before, as long as a look may be so old.
    pub(crate) past: Past,
    /// What is shown for ever, though it was removed.
    pub(crate) ghosts: BTreeSet<ResourcePath>,
}

/// An agent is fetched, says that it can go on, and is started in the place of another.
const SUCCESSION_MS: u64 = 1_500;
/// One that no master has is asked for again.
const SERVED_AGAIN_MS: u64 = 1_000;

/// The rules of one site.
#[derive(Debug, Clone)]
pub(crate) struct Rules {
    pub(crate) settings: Arc<Settings>,
    pub(crate) dice: Dice,
    pub(crate) bucket: Option<Bucket>,
    pub(crate) buckets: BTreeMap<Lane, Bucket>,
}

impl Rules {
    /// Takes a token for a call of `lane`, or says in how many milliseconds there is one.
    pub(crate) fn take(&mut self, lane: Lane, now: Timestamp) -> Result<(), u64> {
        let own = self.buckets.get_mut(&lane);
        own.into_iter().chain(&mut self.bucket).try_for_each(|bucket| bucket.take(now))
    }
}

/// A manifest that the masters hold.
#[derive(Debug, Clone)]
pub(crate) struct Held {
    pub(crate) manifest: Arc<Manifest>,
    pub(crate) version: u64,
}

impl State {
    pub(crate) fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            time: EPOCH,
            place: Place::default(),
            nodes: BTreeMap::new(),
            held: BTreeMap::new(),
            replaced: BTreeMap::new(),
            around: Around::default(),
            agenda: Agenda::default(),
            sites: BTreeMap::new(),
            attached: 0,
            record: None,
            calls: BTreeMap::new(),
            past: Past::default(),
            ghosts: BTreeSet::new(),
        }
    }

    /// Lets everything happen that is due until `now`.
    pub(crate) fn advance(&mut self, now: Timestamp) {
        while let Some((at, due)) = self.agenda.pop_due(now) {
            self.time = self.time.max(at);
            self.happens(due);
        }
        self.time = self.time.max(now);
    }

    fn happens(&mut self, Due { node: name, life, what }: Due) {
        let Some(node) = self.nodes.get_mut(&name) else { return };
        if node.run.life != life {
            return;
        }
        if node.is_frozen() {
            return node.run.deferred.push(what);
        }
        match what {
            What::Booted => self.booted(&name),
            What::Hangs => self.freeze(&name, |node| node.hung = true),
            What::Joins => self.joins(&name),
            What::Pulls => self.pulls(&name),
            What::Succeeds(agent) => self.succeeds(&name, agent),
            other => {
                if let Some(mut scene) = self.scene(&name) {
                    scene.happens(other);
                }
            }
        }
    }

    /// One node with what is around it.
    pub(crate) fn scene(&mut self, name: &NodeName) -> Option<Scene<'_>> {
        let Self { cluster, place, nodes, around, agenda, sites, record, time, .. } = self;
        let (found, node) = nodes.range_mut(name.clone()..).next()?;
        let rules = sites.get(&node.machine.site).filter(|_| found == name)?;
        let (settings, dice, now) = (&*rules.settings, rules.dice, *time);
        Some(Scene { cluster, place, name: found, node, around, agenda, settings, dice, record, now })
    }

    /// Makes a node boot, `after` so many milliseconds.
    pub(crate) fn boot(&mut self, name: &NodeName, after: u64) {
        let (now, Some(node)) = (self.time, self.nodes.get_mut(name)) else { return };
        node.system = System::Booting;
        let Some(rules) = self.sites.get(&node.machine.site) else { return };
        if rules.settings.faults.never_boots.contains(name) {
            return;
        }
        let millis = rules.dice.within(rules.settings.latency.boot, ("boot", name, node.run.life));
        self.agenda.add(now.plus(after + millis), name, node.run.life, What::Booted);
    }

    fn booted(&mut self, name: &NodeName) {
        let (now, Some(node)) = (self.time, self.nodes.get_mut(name)) else { return };
        node.system = System::Up;
        match node.agent {
            Agent::Running => self.agent_runs(name),
            Agent::Absent if node.boot.is_none() => {}
            Agent::Absent | Agent::Joining => {
                node.agent = Agent::Joining;
                let site = &self.sites[&node.machine.site];
                let millis = site.dice.within(site.settings.latency.join, ("join", name, node.run.life));
                self.agenda.add(now.plus(millis), name, node.run.life, What::Joins);
            }
        }
    }

    /// A node asks to be admitted: there must be a master that serves the agent, and an installer that decides.
    fn joins(&mut self, name: &NodeName) {
        let Some(node) = self.nodes.get_mut(name) else { return };
        let Some(boot) = node.boot.as_ref().filter(|_| node.agent == Agent::Joining) else { return };
        let reached = boot.masters.iter().any(|peer| self.around.masters.contains_key(&peer.name));
        let served = boot.agent.as_ref().is_none_or(|agent| self.around.serves(agent));
        if self.attached == 0 || !reached || !served || node.trouble.cut_off {
            self.around.waiting.insert(name.clone());
            return;
        }
        node.files.pinned.extend(boot.agent.clone());
        node.program.clone_from(&boot.agent);
        self.admit(name);
    }

    /// The node has its certificate, and its agent runs.
    pub(crate) fn admit(&mut self, name: &NodeName) {
        let (now, Some(node)) = (self.time, self.nodes.get_mut(name)) else { return };
        node.agent = Agent::Running;
        node.run.admitted_at = now;
        self.around.version += 1;
        self.around.admitted.insert(self.around.version, name.clone());
        self.around.waiting.remove(name);
        self.record(name, || Happened::Admitted);
        self.agent_runs(name);
    }

    /// An agent has begun to work, or goes on with it.
    pub(crate) fn agent_runs(&mut self, name: &NodeName) {
        let (now, Some(node)) = (self.time, self.nodes.get_mut(name)) else { return };
        if !node.is_awake() {
            return;
        }
        node.start_agent(&self.cluster, now);
        self.reappears(name);
    }

    /// A node is there again for the others; it pulls its manifest and decides.
    pub(crate) fn reappears(&mut self, name: &NodeName) {
        let Some(node) = self.nodes.get(name).filter(|node| node.is_awake()) else { return };
        for (component, held) in &node.core.state().components {
            if held.member && !node.trouble.unreachable {
                self.around.members.entry(component.clone()).or_default().insert(name.clone());
            }
        }
        if node.role == Role::Master && !node.trouble.unreachable {
            self.around.connected.extend((!node.trouble.cut_off).then(|| name.clone()));
            self.around.serve(name, node);
            self.master_serves();
        }
        self.pulls(name);
        self.converge(name);
    }

    /// A master serves something new: those who waited for it try again.
    pub(crate) fn master_serves(&mut self) {
        let now = self.time;
        for name in std::mem::take(&mut self.around.waiting) {
            if let Some(node) = self.nodes.get(&name) {
                self.agenda.add(now, &name, node.run.life, What::Joins);
            }
        }
        if self.around.masters.len() == 1 {
            for (name, node) in &self.nodes {
                if self.held.get(name).is_some_and(|held| held.manifest.generation > node.core.generation()) {
                    self.agenda.add(now, name, node.run.life, What::Pulls);
                }
            }
        }
    }

    /// The node takes the newest manifest that the masters hold for it; it refuses an older one.
    fn pulls(&mut self, name: &NodeName) {
        let reaches = |node: &Node| node.is_awake() && !node.trouble.cut_off;
        if self.around.masters.is_empty() || !self.nodes.get(name).is_some_and(reaches) {
            return;
        }
        let lies = |name| self.nodes.get(name).is_some_and(|node: &Node| node.trouble.lies);
        let replayed = self.replaced.get(name).filter(|_| self.around.masters.keys().any(lies));
        if let Some(held) = replayed.cloned() {
            self.offer(name, held.manifest);
        }
        let Some(held) = self.held.get(name).cloned() else { return };
        let is_older =
            self.nodes.get(name).is_none_or(|node| held.manifest.generation < node.core.generation());
        if !is_older && !self.yields(name) {
            self.offer(name, held.manifest);
        }
    }

    /// Offers a manifest to the node's agent.
    fn offer(&mut self, name: &NodeName, manifest: Arc<Manifest>) {
        let (now, generation) = (self.time, manifest.generation);
        if self.nodes.get_mut(name).is_some_and(|node| matches!(node.core.accept(manifest, now), Ok(true))) {
            self.record(name, || Happened::TookUp(generation));
            self.converge(name);
        }
    }

    /// Lets the node's agent react to a change.
    pub(crate) fn converge(&mut self, name: &NodeName) {
        if let Some(mut scene) = self.scene(name) {
            scene.converge();
        }
    }

    /// Whether the node's manifest names another agent, which is to read the rest of it.
    fn yields(&mut self, name: &NodeName) -> bool {
        let (Some(node), Some(held)) = (self.nodes.get_mut(name), self.held.get(name)) else { return false };
        let wanted = &held.manifest.agent;
        node.given_up.take_if(|given_up| given_up.agent != wanted.digest);
        let Some(running) = &node.program else { return false };
        let AgentDue::Succession(blob) = agent_due(wanted, running, node.given_up.as_ref()) else {
            return false;
        };
        if node.run.successor.as_ref() == Some(&blob.digest) {
            return true;
        }
        node.run.successor = Some(blob.digest.clone());
        let millis = if self.around.serves(&blob.digest) { SUCCESSION_MS } else { SERVED_AGAIN_MS };
        let what = What::Succeeds(blob.digest.clone());
        self.agenda.add(self.time.plus(millis), name, node.run.life, what);
        true
    }

    /// The agent takes over, if the masters have it: what the one before had in memory is gone, and what runs goes on.
    fn succeeds(&mut self, name: &NodeName, agent: Digest) {
        let Some(node) = self.nodes.get_mut(name).filter(|node| node.is_awake()) else { return };
        if node.run.successor.take().is_none_or(|successor| successor != agent) {
            return;
        }
        if !self.around.serves(&agent) {
            return self.pulls(name);
        }
        let rules = self.sites.get(&node.machine.site);
        if rules.is_some_and(|rules| rules.settings.faults.bad_agents.contains(name)) {
            let reason = "simulated: it does not come up".to_owned();
            node.given_up = Some(GivenUp { agent: agent.clone(), reason });
        } else {
            node.files.pinned.insert(agent.clone());
            node.program = Some(agent.clone());
        }
        self.record(name, || Happened::Succeeded(agent));
        self.agent_runs(name);
    }

    /// The node stops in the middle of what it does.
    pub(crate) fn freeze(&mut self, name: &NodeName, how: impl FnOnce(&mut Node)) {
        let (now, Some(node)) = (self.time, self.nodes.get_mut(name)) else { return };
        if node.is_heard() {
            node.silent_since = now;
        }
        how(node);
        let frozen = node.is_frozen();
        self.around.forget(name);
        if frozen {
            self.record(name, || Happened::Frozen(true));
        }
    }

    /// The node goes on where it stopped.
    pub(crate) fn thaw(&mut self, name: &NodeName) {
        let (now, Some(node)) = (self.time, self.nodes.get_mut(name)) else { return };
        let was_frozen = node.is_frozen();
        (node.paused, node.hung) = (false, false);
        let (life, deferred) = (node.run.life, std::mem::take(&mut node.run.deferred));
        for what in deferred {
            self.agenda.add(now, name, life, what);
        }
        if was_frozen {
            self.record(name, || Happened::Frozen(false));
        }
        self.reappears(name);
    }

    /// The node's power goes.
    pub(crate) fn lose_power(&mut self, name: &NodeName) {
        self.freeze(name, Node::lose_power);
        self.record(name, || Happened::Off);
        self.around.waiting.remove(name);
    }

    /// The node's machine is gone, with all on it. With the last master go the manifests.
    pub(crate) fn lose_machine(&mut self, name: &NodeName, is_removed: bool) {
        self.lose_power(name);
        let Some(node) = self.nodes.remove(name) else { return };
        self.record(name, || Happened::Gone(is_removed));
        self.around.words.remove(&node.run.said);
        if node.role == Role::Master && !self.nodes.values().any(|node| node.role == Role::Master) {
            self.held.clear();
            self.replaced.clear();
        }
    }

    /// Switches a machine on or off, or pauses it.
    pub(crate) fn set_power(&mut self, path: &ResourcePath, wanted: PowerState) {
        let Ok(name) = path.name.parse::<NodeName>() else { return };
        let Some(machine) = self.place.find_mut(path).and_then(|resource| resource.machine.as_mut()) else {
            return;
        };
        let before = std::mem::replace(&mut machine.power, wanted);
        match (before, wanted) {
            (PowerState::On, PowerState::Paused) => self.freeze(&name, |node| node.paused = true),
            (PowerState::Paused, PowerState::On) => self.thaw(&name),
            (_, PowerState::Off) if before != PowerState::Off => self.lose_power(&name),
            (PowerState::Off, PowerState::On) => {
                self.record(&name, || Happened::On);
                self.boot(&name, 0);
            }
            _ => {}
        }
    }

    /// Changes the faults of a node.
    pub(crate) fn trouble(&mut self, name: &NodeName, change: impl FnOnce(&mut Trouble)) {
        let (now, Some(node)) = (self.time, self.nodes.get_mut(name)) else { return };
        let was_heard = node.is_heard();
        change(&mut node.trouble);
        let (is_heard, trouble) = (node.is_heard(), node.trouble);
        if was_heard && !is_heard {
            node.silent_since = now;
        }
        self.record(name, || Happened::Troubled(trouble));
        self.around.forget(name);
        self.reappears(name);
        if is_heard
            && !was_heard
            && let Some(mut scene) = self.scene(name)
        {
            scene.says();
        }
    }

    /// How many calls there were of each name, as `site/verb/resource`.
    pub(crate) fn calls(&self) -> &BTreeMap<String, u32> {
        &self.calls
    }

    /// The number of this call among those of its name.
    pub(crate) fn call(&mut self, name: String) -> u32 {
        let count = self.calls.entry(name).or_insert(0);
        *count += 1;
        *count
    }

    pub(crate) fn record(&mut self, node: &NodeName, what: impl FnOnce() -> Happened) {
        if let Some(record) = &mut self.record {
            record.push(Happening { at: self.time, node: node.clone(), what: what() });
        }
    }
}
