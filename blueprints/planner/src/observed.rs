//! Observed: what was seen of the places and heard of the nodes, with the time of each.
//!
//! It is a value that grows by small pure steps ([`Observed::hear`], [`Observed::saw`], ...), so that a run that is told
//! things as they happen and a run that looks once hold the same thing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourceKind, ResourcePath, Role, Timestamp};
use castrum_model::resource::{Blind, PowerState, ResourceSeen};
use castrum_model::status::{ComponentStatus, NodeStatus, Phase};
use castrum_model::wire::Published;
use serde::{Deserialize, Serialize};

use crate::plan::StepId;

/// A status that was reported more than this many milliseconds after another one is not merely a delayed, older one.
const MAX_REORDERING_MS: u64 = 10_000;

/// What is known of the world. Times are by the installer's clock.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Observed {
    /// When the places were last looked at.
    pub taken_at: Timestamp,
    /// The resources that exist.
    pub resources: BTreeMap<ResourcePath, ResourceSeen>,
    /// What could not be looked at.
    pub blind: Vec<Blind>,
    /// Since when a run has listened to the nodes; whoever was silent before may still speak. `None` for a mere look.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listening_since: Option<Timestamp>,
    /// Nodes that a manifest is on its way to: what is known of them may be over in a moment.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub giving: BTreeSet<NodeName>,
    /// Nodes that were given a certificate of their own since the keyring was last asked.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub admitted: BTreeSet<NodeName>,
    /// How far nodes that leave for good were seen off in this run.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub leaving: BTreeMap<NodeName, Parting>,
    /// What is known of nodes.
    pub nodes: BTreeMap<NodeName, NodeSeen>,
    /// Steps that failed and have not succeeded since. Not serialized, because JSON keys must be strings.
    #[serde(skip)]
    pub failures: BTreeMap<StepId, StepFailure>,
}

/// What is known of one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeSeen {
    /// When its machine was switched on in this run; what was said before is ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switched_on_at: Option<Timestamp>,
    /// Whether it had another machine when this run began.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_anew: bool,
    /// Since when its machine has been up without a word of its agent.
    pub awaited_since: Option<Timestamp>,
    /// When the installer last brought the agent to it.
    pub enrolled_at: Option<Timestamp>,
    /// The last that was heard of it.
    pub heard: Option<Heard>,
    /// The newest manifest that a master holds for it.
    pub published: Option<Published>,
    /// When that manifest was first known to be held.
    pub published_at: Option<Timestamp>,
    /// When a newer one took the place of a manifest that was known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub told_at: Option<Timestamp>,
    /// That manifest itself, where it is a master's: what is asked of its members goes with what it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifest: Option<Arc<Manifest>>,
    /// The components that were opened on it; what is open stays open.
    pub opened: BTreeSet<ComponentName>,
    /// The blobs that the installer put into its depot in this run, until it says itself that they are there.
    pub filled: BTreeSet<Digest>,
    /// Since when each component is in its phase, as seen from here.
    pub since: BTreeMap<ComponentName, (Phase, Timestamp)>,
    /// What it has run since when without anything of it being unwell, as seen from here; `None` while something is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub well: Option<Well>,
    /// How far each component that is not healthy has come, and since when. One that falls back gains no time.
    #[serde(default)]
    pub striving: BTreeMap<ComponentName, (Phase, Timestamp)>,
    /// Since when its agent has said that something keeps it from going on, as heard from here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub troubled_since: Option<Timestamp>,
}

/// How far a node is that leaves for good.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Parting {
    /// It takes nothing more.
    Cordoned,
    /// So much workload did not end on it in time.
    Lingers(u32),
    /// It is a member of nothing any more.
    Gone,
}

/// What a node runs well.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Well {
    /// The content of its manifest.
    pub content: Digest,
    /// Since when.
    pub since: Timestamp,
}

/// A node's last word.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Heard {
    /// When it was said.
    pub at: Timestamp,
    /// What was said.
    pub status: Arc<NodeStatus>,
}

impl Heard {
    /// A time by the node's clock, by that of who heard it.
    pub fn by_our_clock(&self, at: Timestamp) -> Timestamp {
        Timestamp(self.at.0.saturating_sub(self.status.at.since(at)))
    }
}

/// A step that failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepFailure {
    /// When it failed first.
    pub first: Timestamp,
    /// How often it was tried.
    pub attempts: u32,
    /// How often of these it failed at each call of the place; the name is empty where that is not known.
    pub at: BTreeMap<String, u32>,
    /// When it may be tried again; `None`: never, it is of no use.
    pub retry_at: Option<Timestamp>,
    /// The last error, in a line.
    pub message: String,
}

/// More calls of a place than one step makes.
const CALLS: u32 = 32;

/// How a step just failed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Failed {
    /// The error, in a line.
    pub message: String,
    /// The call of the place at which it failed.
    pub at: Option<String>,
    /// When it may be tried again; `None`: never.
    pub retry_at: Option<Timestamp>,
}

impl Observed {
    /// Takes in a node's status that is `age_ms` old. Older words than the one held are ignored.
    pub fn hear(&mut self, status: NodeStatus, age_ms: u64, now: Timestamp) -> bool {
        let at = Timestamp(now.0.saturating_sub(age_ms));
        let seen = self.nodes.entry(status.node.clone()).or_default();
        if seen.switched_on_at.is_some_and(|on| at < on) {
            return false;
        }
        let order = |s: &NodeStatus| (s.started_at, s.sequence);
        if let Some(held) = &mut seen.heard {
            // An agent that restarts after its clock was set back reports an earlier `started_at` than its predecessor.
            let has_restarted = held.status.incarnation == status.incarnation
                && held.status.started_at != status.started_at
                && at.since(held.at) > MAX_REORDERING_MS;
            if order(&held.status) > order(&status) && !has_restarted {
                return false;
            }
            if order(&held.status) == order(&status) {
                held.at = held.at.max(at);
                if status.at > held.status.at {
                    Arc::make_mut(&mut held.status).at = status.at;
                }
                return false;
            }
        }
        // Somebody else made another machine: what was known is of the one before.
        if seen.heard.as_ref().is_some_and(|held| held.status.incarnation != status.incarnation) {
            seen.made_anew();
        }
        // It is not late for what the machine before it was given.
        if seen.is_anew && seen.heard.is_none() {
            seen.published_at = seen.published_at.map(|_| now);
        }
        for (name, component) in &status.components {
            let since = seen.since.entry(name.clone()).or_insert((component.phase, now));
            if since.0 != component.phase {
                *since = (component.phase, now);
            }
            if component.phase == Phase::Healthy {
                seen.striving.remove(name);
                continue;
            }
            let furthest = seen.striving.entry(name.clone()).or_insert((component.phase, now));
            if component.phase > furthest.0 {
                *furthest = (component.phase, now);
            }
        }
        seen.since.retain(|name, _| status.components.contains_key(name));
        seen.striving.retain(|name, _| status.components.contains_key(name));
        let known = seen.heard.is_some();
        seen.well = seen.well.take().filter(|well| Some(&well.content) == status.content.as_ref());
        match &status.content {
            Some(content) if status.given_up.is_none() && status.components.values().all(is_healthy) => {
                let since = if known { now } else { Timestamp(at.0.saturating_sub(steady_for(&status))) };
                seen.well.get_or_insert(Well { content: content.clone(), since });
            }
            _ => seen.well = None,
        }
        seen.filled.retain(|blob| !status.blobs.contains(blob));
        seen.troubled_since = status.problem.as_ref().map(|_| seen.troubled_since.unwrap_or(now));
        seen.awaited_since = None;
        seen.heard = Some(Heard { at, status: Arc::new(status) });
        true
    }

    /// Takes in a resource as a provider just described it.
    pub fn saw(&mut self, resource: ResourceSeen) {
        self.resources.insert(resource.path.clone(), resource);
    }

    /// Takes in that a resource is gone.
    pub fn gone(&mut self, path: &ResourcePath) {
        self.resources.remove(path);
        if path.kind == ResourceKind::Machine {
            self.leaving.remove(path.name.as_str());
        }
    }

    /// What kept a resource from being looked at, if something did: then that it was not seen says nothing.
    pub fn blind_to(&self, path: &ResourcePath) -> Option<&Blind> {
        self.blind.iter().find(|it| it.site == path.site && it.kind.is_none_or(|kind| kind == path.kind))
    }

    /// Takes in how far a node which leaves for good is.
    pub fn seen_off(&mut self, node: &NodeName, parting: Parting) {
        self.leaving.insert(node.clone(), parting);
    }

    /// Since when somebody listens to the nodes, who for a mere look has only just begun.
    pub fn listening_since(&self) -> Timestamp {
        self.listening_since.unwrap_or(self.taken_at)
    }

    /// Takes in the newest manifest that a master holds for a node.
    pub fn published(&mut self, node: &NodeName, published: Published, now: Timestamp) {
        let seen = self.nodes.entry(node.clone()).or_default();
        if seen.published.as_ref().is_none_or(|held| held.generation < published.generation) {
            seen.told_at = seen.published.replace(published).map(|_| now);
            seen.published_at = Some(now);
            seen.manifest = None;
        }
    }

    /// Takes in the manifest of a master, if it is the newest that is held for it.
    pub fn holds(&mut self, manifest: &Arc<Manifest>) {
        let newest = |published: &Published| {
            (published.generation, &published.content) == (manifest.generation, &manifest.content)
        };
        if let Some(seen) = self.nodes.get_mut(&manifest.node).filter(|_| manifest.role == Role::Master)
            && seen.published.as_ref().is_some_and(newest)
        {
            seen.manifest = Some(Arc::clone(manifest));
        }
    }

    /// Takes in which components a manifest opened on its node: none, where that is another machine by now.
    pub fn opened(&mut self, manifest: &Manifest) {
        let seen = self.nodes.entry(manifest.node.clone()).or_default();
        let is_there = seen.heard.as_ref().map(|heard| &heard.status.incarnation);
        if manifest.incarnation.as_ref().zip(is_there).is_none_or(|(meant, there)| meant == there) {
            seen.opened.extend(manifest.components.iter().map(|component| component.name.clone()));
        }
    }

    /// Takes in which blobs were put into a node's depot.
    pub fn filled(&mut self, node: &NodeName, blobs: impl IntoIterator<Item = Digest>) {
        self.nodes.entry(node.clone()).or_default().filled.extend(blobs);
    }

    /// Notes since when each node whose machine is on has been awaited.
    pub fn await_agents<'a>(
        &mut self,
        nodes: impl Iterator<Item = (&'a NodeName, &'a ResourcePath)>,
        now: Timestamp,
    ) {
        for (name, machine) in nodes {
            let machine = self.resources.get(machine).and_then(|seen| seen.machine.as_ref());
            let Some(machine) = machine.filter(|machine| machine.power == PowerState::On) else { continue };
            if !self.nodes.contains_key(name) {
                self.nodes.insert(name.clone(), NodeSeen::default());
            }
            let Some(seen) = self.nodes.get_mut(name) else { continue };
            let heard = seen.heard.as_ref().is_some_and(|heard| heard.at >= machine.created_at);
            if !heard && seen.awaited_since.is_none() {
                seen.awaited_since = Some(now);
            }
        }
    }

    /// Takes in that a node's machine was made or switched on: its agent is awaited from now on, and what it said before
    /// tells nothing.
    pub fn switched_on(&mut self, node: &NodeName, now: Timestamp) {
        let seen = self.nodes.entry(node.clone()).or_default();
        (seen.heard, seen.well, seen.switched_on_at, seen.awaited_since) = (None, None, Some(now), Some(now));
        seen.since.clear();
        seen.striving.clear();
        seen.filled.clear();
    }

    /// Takes in that a machine was made: nothing of what was known of the node is of this one, but the number of its manifest. What
    /// failed with the one before is tried anew, once: a place may take away each machine that it makes.
    pub fn made_anew(&mut self, node: &NodeName) {
        let Some(seen) = self.nodes.get_mut(node) else { return };
        if !seen.is_anew {
            self.failures.retain(|step, _| {
                let is_about_machine = matches!(
                    step,
                    StepId::Ensure { .. } | StepId::Remove { .. } | StepId::EndReplacement { .. }
                );
                is_about_machine || step.node().as_ref() != Some(node)
            });
        }
        seen.made_anew();
    }

    /// How often a step has failed at one call of the place. Who fails at another one than before has got further, or at least
    /// not stayed where it was; each call counts by itself, so that in the end pauses grow whatever happens.
    pub fn failed_at(&self, step: &StepId, at: Option<&str>) -> u32 {
        let Some(known) = self.failures.get(step) else { return 0 };
        // A provider may name no two calls alike.
        known.at.get(at.unwrap_or_default()).copied().unwrap_or(0).max(known.attempts / CALLS)
    }

    /// Takes in that a step failed.
    pub fn failed(&mut self, step: &StepId, failed: Failed, now: Timestamp) {
        let failure = self.failures.entry(step.clone()).or_insert(StepFailure {
            first: now,
            attempts: 0,
            at: BTreeMap::new(),
            retry_at: None,
            message: String::new(),
        });
        failure.attempts += 1;
        let at = failed.at.filter(|at| failure.at.len() < CALLS as usize || failure.at.contains_key(at));
        *failure.at.entry(at.unwrap_or_default()).or_insert(0) += 1;
        failure.retry_at = failed.retry_at;
        failure.message = failed.message;
    }

    /// Takes in that a step succeeded.
    pub fn succeeded(&mut self, step: &StepId) {
        self.failures.remove(step);
    }
}

impl NodeSeen {
    /// The newest manifest that a master holds for the node, as long as it has not said that it runs that; never one which only takes
    /// back those before it.
    pub fn awaited(&self) -> Option<&Published> {
        let taken_back = self.manifest.as_ref().is_some_and(|manifest| manifest.is_for_no_machine());
        let published = self.published.as_ref().filter(|_| !taken_back)?;
        // By the number as well: what it was given in between, and may be about to run, can have been another one.
        let taken_up = self.heard.as_ref().is_some_and(|Heard { status, .. }| {
            status.content.as_ref() == Some(&published.content) && status.generation >= published.generation
        });
        (!taken_up).then_some(published)
    }

    fn made_anew(&mut self) {
        let (published, published_at) = (self.published.take(), self.published_at);
        *self = Self { published, published_at, is_anew: true, ..Self::default() };
    }
}

fn is_healthy(component: &ComponentStatus) -> bool {
    component.phase == Phase::Healthy
}

/// For how many milliseconds no component has changed its phase, by the node's own clock.
fn steady_for(status: &NodeStatus) -> u64 {
    let last = status.components.values().map(|component| component.since).max();
    status.at.since(last.unwrap_or(status.started_at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_call_counts_by_itself_until_the_step_succeeds() {
        let mut observed = Observed::default();
        let step = StepId::ResolvePackages;
        let mut told = Vec::new();
        for at in
            [Some("make"), None, Some("make"), Some("tag"), Some("make"), Some("tag"), None, Some("open")]
        {
            told.push(observed.failed_at(&step, at));
            let failed = Failed { at: at.map(str::to_owned), ..Failed::default() };
            observed.failed(&step, failed, Timestamp(0));
        }
        assert_eq!(told, [0, 0, 1, 0, 2, 1, 1, 0]);
        assert_eq!(observed.failures[&step].attempts, 8);
        for number in 0..2_000 {
            let failed = Failed { at: Some(format!("call {number}")), ..Failed::default() };
            observed.failed(&step, failed, Timestamp(0));
        }
        assert!(observed.failed_at(&step, Some("another")) > 8, "in the end it waits as long as can be");
        assert!(observed.failures[&step].at.len() <= 33);
        observed.succeeded(&step);
        assert_eq!(observed.failed_at(&step, Some("make")), 0);
    }

    #[test]
    fn what_failed_with_the_machine_before_is_tried_anew_once() {
        let mut observed = Observed::default();
        let node: NodeName = "agents-1".parse().expect("a name");
        observed.nodes.insert(node.clone(), NodeSeen::default());
        let steps = [
            StepId::Enroll { node: node.clone() },
            StepId::Publish { node: node.clone(), generation: 3 },
            StepId::Enroll { node: "agents-11".parse().expect("a name") },
            StepId::Ensure { path: "here/machine/agents-1".parse().expect("a path") },
        ];
        for left in [2, 4] {
            for step in &steps {
                observed.failed(step, Failed::default(), Timestamp(0));
            }
            observed.made_anew(&node);
            assert_eq!(observed.failures.len(), left, "{:?}", observed.failures);
        }
    }
}
