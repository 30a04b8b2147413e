//! What must hold at every moment of a life, whatever goes wrong: held against all that happens, in its order.

use std::collections::BTreeMap;
use std::fmt;

use castrum_agent_core::Action;
use castrum_config::render::Renderer;
use castrum_model::availability::{Availability, Leave};
use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_planner::desired::{Desired, DesiredNode};
use castrum_provider_sim::{Happened, Happening, Joining};

use super::counters::Tally;
use super::scenario::Deed;
use track::Track;

mod members;
#[cfg(test)]
mod tests;
mod track;
mod trust;

/// Something that must not be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The rule that was broken.
    pub rule: &'static str,
    /// How.
    pub what: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.what)
    }
}

/// All that happened so far, as far as rules depend on it.
#[derive(Debug, Default)]
pub(super) struct Watch {
    tracks: BTreeMap<NodeName, Track>,
    members: members::Members,
    trust: trust::Trust,
    pub(super) findings: Vec<Finding>,
    pub(super) tally: Tally,
}

/// What the rules go by in one act.
pub(super) struct Ground<'a> {
    pub(super) desired: &'a Desired,
    /// How many installers work at once.
    pub(super) hands: usize,
    /// Whether nothing goes wrong.
    pub(super) quiet: bool,
    /// Whether an installer dies in its midst: then nobody may be there to take back what came too late.
    pub(super) dies: bool,
    /// For how many milliseconds a place may not show what is there.
    pub(super) late_ms: u64,
    /// What is done.
    pub(super) deed: &'a Deed,
}

impl Ground<'_> {
    /// Whether a backup takes the place of what there is: then all that differs comes to a node at once.
    fn restores(&self) -> bool {
        matches!(self.deed, Deed::Recover(_))
    }

    /// Whether the machine of a node is to be replaced.
    fn replaces(&self, node: &NodeName) -> bool {
        matches!(self.deed, Deed::Replace(replaced) if replaced == node)
    }
}

/// Whoever watches a node learns of its end so many milliseconds after its silence counts.
const LEARNS_MS: u64 = 20_000;
/// A look shows what was so long ago.
const LOOKS_MS: u64 = 5_000;

impl Watch {
    pub(super) fn find(&mut self, rule: &'static str, what: impl Into<String>) {
        self.findings.push(Finding { rule, what: what.into() });
    }

    /// Whether something has been wrong with a declared node for longer than anybody may overlook it, whose looks may be so
    /// late.
    pub(super) fn impaired<'a>(
        &self,
        desired: &'a Desired,
        now: Timestamp,
        late_ms: u64,
    ) -> Option<&'a NodeName> {
        let known = known_before(desired, now);
        let seen = Timestamp(now.0.saturating_sub(late_ms.saturating_add(LOOKS_MS)));
        let wrong = |(name, node): &(&NodeName, &DesiredNode)| {
            let Some(track) = self.tracks.get(*name) else { return false };
            let silent = track.off.is_none() && !track.is_heard(node.role);
            track.impaired.is_some_and(|since| silent && since < known)
                || track.off.is_some_and(|since| since < seen)
        };
        desired.nodes.iter().find(wrong).map(|(name, _)| name)
    }

    /// A declared node that takes workload otherwise than somebody wants it to.
    pub(super) fn unwanted(&self, desired: &Desired) -> Option<String> {
        let wants =
            |node: &NodeName| desired.state.cordons().get(node).map_or_else(Default::default, |it| it.want);
        let mut workers = desired.nodes.iter().filter(|(_, node)| node.role != Role::Master);
        workers.find_map(|(name, _)| {
            let (is, shall) = (self.tracks.get(name)?.granted, wants(name));
            (is != shall).then(|| format!("{name} is {is}, and shall be {shall}"))
        })
    }

    /// Takes in what happened next.
    pub(super) fn happened(&mut self, ground: &Ground<'_>, happening: &Happening) {
        self.tally.happenings += 1;
        let Happening { at, node, what } = happening;
        let track = self.tracks.entry(node.clone()).or_default();
        track.takes_in(*at, what);
        match what {
            Happened::Made => {
                // The masters hold the manifest of the one before, which is none for the next machine.
                let published = std::mem::take(track).published;
                (track.published, track.last_impaired) = (published, *at);
                self.made_beside_itself(node);
                self.trust.made(node);
            }
            Happened::Admitted => self.trust.admitted(node),
            Happened::Equipped(credentials) => self.equipped(ground, node, credentials),
            Happened::Gone(is_removed) => {
                self.trust.gone(node);
                if *is_removed && *ground.deed != Deed::Destroy {
                    self.removed(ground, node);
                }
            }
            Happened::Published(generation, components) => {
                self.published(ground, (node, *at), *generation, components);
            }
            Happened::PublishedForAnother(generation) => {
                let before = std::mem::replace(&mut track.published.0, *generation);
                self.is_newer(node, before, *generation);
            }
            Happened::TookUp(generation) => self.took_up((node, *at), *generation),
            Happened::Restarting(component, before, next) => {
                if before.as_ref() == Some(next) {
                    self.find("nothing is restarted without a change", format!("{component} on {node}"));
                }
                self.in_order(ground, node, component);
                self.restarting(ground, node, component);
            }
            Happened::Starting(component) => self.in_order(ground, node, component),
            Happened::Healthy(_)
                if track.impaired.is_some() && !track.healthy.is_empty() && is_back(ground, node, track) =>
            {
                track.recovers(*at);
            }
            Happened::SeenOff(leave) if *leave > Leave::Cordon => track.joined.clear(),
            Happened::Joined(component, Joining::Joined) => {
                track.joined.insert(component.clone());
                if !self.tracks.values().any(|track| track.was_healthy.contains(component)) {
                    self.find("founded before joined", format!("{node} joined {component}"));
                }
            }
            Happened::Seated(component, what, whom, address) => {
                self.seated(ground, (node, component), (*what, &(whom.clone(), *address)));
            }
            // Who joins what another one is yet to found from the backup tries again.
            Happened::Failed(action, error)
                if ground.quiet && !(ground.restores() && matches!(action, Action::Join { .. })) =>
            {
                self.find("nothing fails where nothing is wrong", format!("{node}: {action:?}: {error}"));
            }
            Happened::Off
            | Happened::On
            | Happened::Frozen(_)
            | Happened::Troubled(_)
            | Happened::Crashed(_)
            | Happened::Started(_)
            | Happened::Healthy(_)
            | Happened::Failed(..)
            | Happened::Granted(..)
            | Happened::SeenOff(_)
            | Happened::Joined(_, Joining::Founded)
            | Happened::Succeeded(_) => {}
        }
    }

    fn published(
        &mut self,
        ground: &Ground<'_>,
        (node, at): (&NodeName, Timestamp),
        generation: u64,
        components: &[ComponentName],
    ) {
        let track = &self.tracks[node];
        let (before, opened) = (track.published.0, track.opened.clone());
        self.is_newer(node, before, generation);
        self.trust.signs(node, generation);
        for component in components.iter().filter(|component| !opened.contains(*component)) {
            if let Some(required) = self.lacks(ground.desired, node, component) {
                self.find("the order of waves", format!("{component} opened on {node} before {required}"));
            }
        }
        let track = self.tracks.get_mut(node).expect("it is known");
        track.published = (generation, at);
        track.opened = components.iter().cloned().collect();
    }

    fn took_up(&mut self, (node, at): (&NodeName, Timestamp), generation: u64) {
        let track = self.tracks.get_mut(node).expect("it is known");
        let before = std::mem::replace(&mut track.took_up, generation);
        track.late = (track.last_impaired >= track.published.1).then_some(at);
        if before >= generation {
            self.find("generations only grow", format!("{node} went from {before} to {generation}"));
        }
        self.is_signed_for(node, generation);
    }

    fn is_newer(&mut self, node: &NodeName, before: u64, generation: u64) {
        if before >= generation {
            self.find("generations only grow", format!("{node} was given {generation} after {before}"));
        }
    }

    /// An installer removed a machine: whose it was has left, and was to.
    fn removed(&mut self, ground: &Ground<'_>, node: &NodeName) {
        let renderer = &ground.desired.renderer;
        let mut known = renderer.names().filter(|name| renderer.has_availability(name));
        if let Some(component) = known.find(|name| self.tracks[node].joined.contains(*name)) {
            self.find("who leaves is seen off", format!("{node} was removed as a member of {component}"));
        }
        if let Some(component) = self.members.seat_of(node) {
            let what = format!("{node} was removed with a seat in {component}");
            self.find("no member is removed before it is expelled", what);
        }
        let stays = ground.desired.nodes.contains_key(node) && !ground.replaces(node);
        // Whose place hides it, and who is silent for longer than that counts, is taken for gone.
        let silence_ms = u64::from(ground.desired.limits.silence_seconds) * 1000;
        let track = &self.tracks[node];
        let silent =
            track.gone.zip(track.impaired).is_some_and(|(gone, since)| gone.since(since) >= silence_ms);
        if stays && !(silent && ground.late_ms > silence_ms) {
            self.find("what is declared is not removed", node.as_str());
        }
    }

    /// What a component requires and was never healthy where it is needed.
    fn lacks(&self, desired: &Desired, node: &NodeName, component: &ComponentName) -> Option<String> {
        let renderer = &desired.renderer;
        if !renderer.names().any(|known| known == component) {
            return None;
        }
        let role = desired.nodes.get(node)?.role;
        let was = |node: &NodeName, required| {
            self.tracks.get(node).is_some_and(|t| t.was_healthy.contains(required))
        };
        renderer.requires(component).iter().find_map(|required| {
            let here = renderer.roles(required).contains(&role);
            let voters = self.voters(desired, required);
            let there = voters.iter().filter(|voter| was(voter, required)).count();
            let quorum = renderer.is_quorum(required) && there <= voters.len() / 2;
            ((here && !was(node, required)) || quorum).then(|| required.to_string())
        })
    }

    /// A process is about to run anew: what it requires on its node is there.
    fn in_order(&mut self, ground: &Ground<'_>, node: &NodeName, component: &ComponentName) {
        let (renderer, track) = (&ground.desired.renderer, &self.tracks[node]);
        if !renderer.names().any(|known| known == component) {
            return;
        }
        let Some(role) = ground.desired.nodes.get(node).map(|node| node.role) else { return };
        let here =
            renderer.requires(component).iter().filter(|required| renderer.roles(required).contains(&role));
        let missing: Vec<String> =
            here.filter(|required| !track.healthy.contains(*required)).map(ToString::to_string).collect();
        if !missing.is_empty() {
            let missing = missing.join(", ");
            self.find("the order on a node", format!("{component} was started on {node} before {missing}"));
        }
    }

    /// A change interrupts something on a node.
    fn restarting(&mut self, ground: &Ground<'_>, node: &NodeName, component: &ComponentName) {
        let Some(role) = ground.desired.nodes.get(node).map(|node| node.role) else { return };
        self.tally.restarts += 1;
        let track = self.tracks.get_mut(node).expect("it is known");
        if !track.healthy.remove(component) {
            return;
        }
        if !track.is_undisturbed() {
            // Who was away in its turn is not to make its change when others are known to be away.
            if let Some(at) = track.late.filter(|_| role == Role::Master && !ground.dies) {
                self.quorum(ground, (node, at), component);
            }
            return;
        }
        if ground.restores() {
            return;
        }
        track.by_hand.insert(component.clone());
        let published = track.published.1;
        let is_master =
            |name: &NodeName| ground.desired.nodes.get(name).is_some_and(|n| n.role == Role::Master);
        let (masters, others): (Vec<NodeName>, Vec<NodeName>) = self.down().partition(is_master);
        let counts = (masters.len(), others.len());
        if role == Role::Master {
            self.tally.masters_down = self.tally.masters_down.max(counts.0);
            if counts.0 > ground.hands {
                let names: Vec<&str> = masters.iter().map(NodeName::as_str).collect();
                self.find("masters are changed one at a time", names.join(", "));
            }
            self.quorum(ground, (node, published), component);
            return;
        }
        self.tally.workers_down = self.tally.workers_down.max(counts.1);
        let limit = ground.desired.limits.agents_at_once as usize * ground.hands;
        if counts.1 > limit {
            self.find("no more at once than the limit", format!("{} of {limit}", counts.1));
        }
        self.busy(ground, node, component);
        self.zone(ground, node, &others);
        self.enough(ground, node, &others);
    }

    /// What workload runs in is not interrupted before that is gone.
    fn busy(&mut self, ground: &Ground<'_>, node: &NodeName, component: &ComponentName) {
        let (renderer, track) = (&ground.desired.renderer, &self.tracks[node]);
        let busy = |of: &&ComponentName| renderer.has_availability(of) && stands_on(renderer, of, component);
        let member = track.joined.iter().find(busy).filter(|_| track.granted != Availability::Drained);
        if let Some(member) = member {
            let what = format!("{component} on {node}, which takes workload of {member}");
            self.find("nothing is restarted under workload", what);
        }
    }

    /// Not all of a group in a zone are interrupted at once, where one after the other would do.
    fn zone(&mut self, ground: &Ground<'_>, node: &NodeName, down: &[NodeName]) {
        let part = |name: &NodeName| {
            let node = ground.desired.nodes.get(name)?;
            Some((&node.group, ground.desired.zone_of(node)?))
        };
        let Some(own) = part(node) else { return };
        let all = ground.desired.nodes.keys().filter(|name| part(name) == Some(own)).count();
        let down = down.iter().filter(|name| part(name) == Some(own)).count();
        if all > 1 && down == all && ground.hands == 1 {
            self.find("no zone loses all of a group", format!("{all} of {} in {}", own.0, own.1));
        }
    }

    /// Half of a group of private agents goes on serving, and as many public ones as are to. While several are away, one more may
    /// fail.
    fn enough(&mut self, ground: &Ground<'_>, node: &NodeName, down: &[NodeName]) {
        let declared = &ground.desired.nodes;
        let (role, group) = (declared[node].role, &declared[node].group);
        let is_public = role == Role::PublicAgent;
        let counts = |name: &&NodeName| {
            declared.get(*name).is_some_and(|it| it.role == role && (is_public || it.group == *group))
        };
        let (all, down) = (declared.keys().filter(counts).count(), down.iter().filter(counts).count());
        let least = if is_public { ground.desired.limits.public_least(all) } else { all / 2 }.max(1);
        if all > 1 && ground.hands == 1 && all - down < least + usize::from(down > 1) {
            self.find("enough go on serving", format!("{down} of {all} like {node} are down"));
        }
    }

    /// The nodes that a change interrupts now. One on which something has crashed is down already: its change may come to it.
    fn down(&self) -> impl Iterator<Item = NodeName> {
        let down =
            |track: &Track| !track.by_hand.is_empty() && track.crashed.is_empty() && track.is_undisturbed();
        self.tracks.iter().filter(move |(_, track)| down(track)).map(|(name, _)| name.clone())
    }

    /// Whether a node serves with a component, as far as anybody could know.
    fn serves(&self, node: &NodeName, component: &ComponentName, known: Timestamp) -> bool {
        let Some(track) = self.tracks.get(node) else { return false };
        // What was lost since the change was decided upon could not be known.
        track.last_impaired > known || (!track.is_hindered() && track.healthy.contains(component))
    }

    /// A change does not take the quorum of what it interrupts, as far as anybody could know.
    fn quorum(
        &mut self,
        ground: &Ground<'_>,
        (node, published): (&NodeName, Timestamp),
        component: &ComponentName,
    ) {
        if !ground.desired.renderer.is_quorum(component) {
            return;
        }
        let known = known_before(ground.desired, published);
        let voters = self.voters(ground.desired, component);
        let (all, others) = (voters.len(), voters.iter().filter(|voter| *voter != node));
        let others = others.filter(|voter| self.serves(voter, component, known)).count();
        let majority = all / 2 + 1;
        if others + 1 >= majority && others < majority && all > 2 {
            self.find(
                "no quorum is lost by our hand",
                format!("{component} on {node}: {others} of {all} are left"),
            );
        }
    }
}

/// Whether a component cannot be there without another one on its node.
fn stands_on(renderer: &Renderer, component: &ComponentName, other: &ComponentName) -> bool {
    component == other
        || renderer.requires(component).iter().any(|required| stands_on(renderer, required, other))
}

/// What could be known when something was decided at `now`.
fn known_before(desired: &Desired, now: Timestamp) -> Timestamp {
    let learns = u64::from(desired.limits.silence_seconds) * 1000 + LEARNS_MS;
    Timestamp(now.0.saturating_sub(learns))
}

fn masters(desired: &Desired) -> impl Iterator<Item = &NodeName> {
    desired.nodes.iter().filter(|(_, node)| node.role == Role::Master).map(|(name, _)| name)
}

/// Whether all that a node carries is healthy again.
fn is_back(ground: &Ground<'_>, node: &NodeName, track: &Track) -> bool {
    let Some(role) = ground.desired.nodes.get(node).map(|node| node.role) else { return true };
    let with_process = |name: &&ComponentName| track.opened.contains(*name);
    ground.desired.carried[&role].iter().filter(with_process).all(|name| track.healthy.contains(name))
}
