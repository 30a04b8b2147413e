//! Tracks which nodes serve which components, from the observed state through each round of a forecast.

use std::collections::BTreeMap;

use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{
    ComponentName, Digest, GroupName, NodeName, ResourceKind, ResourcePath, Role, Timestamp,
};
use castrum_model::resource::PowerState;
use castrum_model::status::Phase;

use crate::cluster::nodes::{occupant, role_of};
use crate::desired::Desired;
use crate::observed::{Heard, Observed};
use crate::plan::{Action, Plan};

/// Why nothing of a node serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Away {
    Off,
    Paused,
    Gone,
    /// Its machine is lent, and carries another node until that leaves.
    Occupied,
    Unheard,
    Silent,
}

impl Away {
    fn as_str(self) -> &'static str {
        match self {
            Self::Off => "its machine is off",
            Self::Paused => "its machine is paused",
            Self::Gone => "its machine is not there",
            Self::Occupied => "its machine carries another node",
            Self::Unheard => "its agent is not heard",
            Self::Silent => "its agent has been silent",
        }
    }

    /// Whether a machine that is made or switched on brings it back.
    fn ends_with_machine(self) -> bool {
        matches!(self, Self::Off | Self::Gone | Self::Occupied)
    }
}

/// One node.
#[derive(Debug)]
pub(super) struct Post<'a> {
    pub(super) role: Role,
    /// The group that declares it; `None`: it is not declared any more.
    pub(super) group: Option<&'a GroupName>,
    pub(super) zone: Option<&'a str>,
    /// Why nothing of it serves.
    pub(super) away: Option<Away>,
    /// What it holds, and whether that serves.
    held: BTreeMap<&'a ComponentName, Holds<'a>>,
}

/// How a node holds a component.
#[derive(Debug)]
struct Holds<'a> {
    applied: &'a Digest,
    restored: Option<&'a str>,
    /// How it is, if it does not serve.
    ill: Option<Phase>,
    /// Whether that it serves is only assumed, until its checks were run.
    settles: bool,
}

/// The part of a group that is in one zone.
pub(super) type Part<'a> = (&'a GroupName, &'a str);

/// Every node that is declared, or may still be there, and how many of them serve.
#[derive(Debug, Default)]
pub(super) struct Posts<'a> {
    pub(super) nodes: BTreeMap<&'a NodeName, Post<'a>>,
    pub(super) there: BTreeMap<Role, usize>,
    serving: BTreeMap<Role, usize>,
    parts: BTreeMap<Part<'a>, usize>,
}

impl<'a> Posts<'a> {
    /// From what is declared, and that as it is seen: with masters that are declared no more, until others have taken their place.
    pub(super) fn of(
        declared: &Desired,
        desired: &'a Desired,
        observed: &'a Observed,
        now: Timestamp,
    ) -> Self {
        let heard = |name: &NodeName| observed.nodes.get(name).and_then(|seen| seen.heard.as_ref());
        let planned = desired.nodes.iter().map(|(name, node)| {
            let away = away(desired, observed, &node.machine, heard(name), now);
            let group = declared.nodes.contains_key(name).then_some(&node.group);
            let zone = group.and_then(|_| desired.zone_of(node));
            (name, Post { role: node.role, group, zone, away, held: held(heard(name)) })
        });
        let mut posts: BTreeMap<_, _> = planned.collect();
        let machines = observed.resources.keys().filter(|path| path.kind == ResourceKind::Machine);
        for path in machines {
            let Some((name, seen)) = observed.nodes.get_key_value(path.name.as_str()) else { continue };
            let Some(heard) = seen.heard.as_ref().filter(|_| !desired.nodes.contains_key(name)) else {
                continue;
            };
            let away = away(desired, observed, path, Some(heard), now);
            let (role, held) = (role_of(desired, heard), held(Some(heard)));
            posts.insert(name, Post { role, group: None, zone: None, away, held });
        }
        let mut all = Self::default();
        for (name, post) in posts {
            all.put(name, post);
        }
        all
    }

    /// How many nodes of a role serve.
    pub(super) fn serving(&self, role: Role) -> usize {
        self.serving.get(&role).copied().unwrap_or_default()
    }

    /// How many nodes of a part of a group serve.
    pub(super) fn serving_in(&self, part: Part<'_>) -> usize {
        self.parts.get(&part).copied().unwrap_or_default()
    }

    fn put(&mut self, name: &'a NodeName, post: Post<'a>) {
        *self.there.entry(post.role).or_default() += post.machines();
        if post.serves() {
            *self.serving.entry(post.role).or_default() += 1;
            post.part().into_iter().for_each(|part| *self.parts.entry(part).or_default() += 1);
        }
        self.nodes.insert(name, post);
    }

    fn take(&mut self, name: &NodeName) -> Option<(&'a NodeName, Post<'a>)> {
        let (name, post) = self.nodes.remove_entry(name)?;
        let less = |count: Option<&mut usize>| count.into_iter().for_each(|count| *count -= 1);
        *self.there.entry(post.role).or_default() -= post.machines();
        if post.serves() {
            less(self.serving.get_mut(&post.role));
            post.part().into_iter().for_each(|part| less(self.parts.get_mut(&part)));
        }
        Some((name, post))
    }

    /// Whether a node is declared.
    pub(super) fn is_declared(&self, node: &NodeName) -> bool {
        self.nodes.get(node).is_some_and(|post| post.group.is_some())
    }

    /// All that a node holds.
    pub(super) fn held_by(&self, node: &NodeName) -> impl Iterator<Item = &'a ComponentName> {
        self.nodes.get(node).into_iter().flat_map(|post| post.held.keys().copied())
    }

    /// What a manifest makes otherwise of what its node holds.
    pub(super) fn differing(&self, manifest: &'a Manifest) -> impl Iterator<Item = &'a ComponentName> {
        let post = self.nodes.get(&manifest.node);
        let held = post.into_iter().flat_map(|post| &post.held);
        held.filter_map(|(name, holds)| {
            let wanted = manifest.components.iter().find(|wanted| wanted.name == **name);
            wanted.is_none_or(|wanted| manifest.applied(wanted) != holds.applied).then_some(*name)
        })
    }

    /// What a manifest lays down of a backup on its node.
    pub(super) fn restored(&self, manifest: &'a Manifest) -> impl Iterator<Item = &'a ComponentName> {
        let post = self.nodes.get(&manifest.node);
        manifest.components.iter().filter_map(move |component| {
            let wanted = component.restore.as_ref()?.id.as_str();
            let holds = post?.held.get(&component.name)?;
            (holds.restored != Some(wanted)).then_some(&component.name)
        })
    }

    /// The node on a machine.
    pub(super) fn on(&self, path: &ResourcePath) -> Option<&'a NodeName> {
        self.nodes.get_key_value(&path.node()?).map(|(name, _)| *name)
    }

    /// Takes in that a round has come to its end: whatever it was to bring up is up.
    pub(super) fn pass(&mut self, round: &'a Plan) {
        for step in &round.steps {
            match &step.action {
                Action::Publish { manifest, .. } => {
                    self.change(&manifest.node, |post| post.take_up(manifest));
                }
                Action::Ensure(_) => self.bring_up(&step.action, Away::ends_with_machine),
                Action::Enroll { .. } | Action::Readmit { .. } => self.bring_up(&step.action, |_| true),
                Action::Remove { path } => self.remove(path),
                Action::Fill { .. }
                | Action::Found { .. }
                | Action::Charter { .. }
                | Action::EndRestore { .. }
                | Action::RestoreAgain { .. }
                | Action::Renew { .. }
                | Action::TurnKeys { .. }
                | Action::EndReplacement { .. }
                | Action::Leave { .. } => {}
            }
        }
    }

    /// A machine goes: for good, or until another is made in its place.
    fn remove(&mut self, path: &ResourcePath) {
        let Some(name) = self.on(path) else { return };
        if self.nodes.get(name).is_some_and(|post| post.group.is_some()) {
            self.change(name, |post| post.away = Some(Away::Gone));
        } else {
            self.take(name);
        }
    }

    fn bring_up(&mut self, action: &Action, ends: fn(Away) -> bool) {
        if let Some(node) = action.node() {
            self.change(&node, |post| {
                // A machine that is made anew holds nothing of what the one before had.
                if post.away == Some(Away::Gone) {
                    post.held.clear();
                }
                post.away = post.away.filter(|away| !ends(*away));
            });
        }
    }

    fn change(&mut self, node: &NodeName, change: impl FnOnce(&mut Post<'a>)) {
        if let Some((name, mut post)) = self.take(node) {
            change(&mut post);
            self.put(name, post);
        }
    }
}

impl<'a> Post<'a> {
    /// How many machines it is: two nodes that are to be on one after the other are one.
    fn machines(&self) -> usize {
        usize::from(self.away != Some(Away::Occupied))
    }

    /// The part of its group that it is in.
    pub(super) fn part(&self) -> Option<Part<'a>> {
        Some((self.group?, self.zone.unwrap_or_default()))
    }

    fn take_up(&mut self, manifest: &'a Manifest) {
        let holds = |component: &'a ComponentManifest| {
            let restored = component.restore.as_ref().map(|restore| restore.id.as_str());
            (
                &component.name,
                Holds { applied: manifest.applied(component), restored, ill: None, settles: false },
            )
        };
        (self.away, self.role) = (None, manifest.role);
        self.held = manifest.components.iter().map(|component| holds(component)).collect();
    }

    /// Whether a component serves here.
    pub(super) fn has(&self, name: &ComponentName) -> bool {
        self.away.is_none() && self.held.get(name).is_some_and(|holds| holds.ill.is_none())
    }

    /// Whether all that it holds serves.
    pub(super) fn serves(&self) -> bool {
        self.away.is_none() && !self.held.is_empty() && self.held.values().all(|holds| holds.ill.is_none())
    }

    /// The same, as its checks have found.
    pub(super) fn surely_serves(&self) -> bool {
        self.serves() && !self.held.values().any(|holds| holds.settles)
    }

    /// Why it does not serve, as far as that can be told.
    pub(super) fn why(&self, of: Option<&ComponentName>) -> Option<String> {
        if let Some(away) = self.away {
            return Some(away.as_str().to_owned());
        }
        let counts = |(name, _): &(&&'a ComponentName, &Holds<'a>)| of.is_none_or(|of| **name == of);
        let ill = self.held.iter().filter(counts).find_map(|(name, holds)| Some((name, holds.ill?)));
        ill.map(|(name, phase)| format!("{name} is {phase} there"))
    }
}

fn held(heard: Option<&Heard>) -> BTreeMap<&ComponentName, Holds<'_>> {
    let known = heard.into_iter().flat_map(|heard| &heard.status.components);
    let holds = known.map(|(name, status)| {
        // What is only awaited anew after its agent came back may be in use.
        let serves = matches!(status.phase, Phase::Healthy | Phase::Settling);
        let ill = (!serves).then_some(status.phase);
        let settles = status.phase == Phase::Settling;
        (name, Holds { applied: &status.applied, restored: status.restored.as_deref(), ill, settles })
    });
    holds.collect()
}

/// Why nothing of a node serves.
fn away(
    desired: &Desired,
    observed: &Observed,
    path: &ResourcePath,
    heard: Option<&Heard>,
    now: Timestamp,
) -> Option<Away> {
    let machine = observed.resources.get(path).and_then(|seen| seen.machine.as_ref());
    match machine.map(|machine| machine.power) {
        Some(PowerState::Off) => return Some(Away::Off),
        Some(PowerState::Paused) => return Some(Away::Paused),
        Some(PowerState::On | PowerState::Unknown) | None => {}
    }
    let silence = u64::from(desired.limits.silence_seconds) * 1000;
    let heard_lately = heard.is_some_and(|heard| heard.at.plus(silence) > now);
    // The last word of a machine that is gone says nothing; one that its place does not show may be there.
    let may_be_there = machine.is_some() || observed.blind_to(path).is_some();
    match (machine, heard) {
        _ if heard_lately && may_be_there => None,
        (None, _) if occupant(desired, observed, path).is_some() => Some(Away::Occupied),
        (None, _) => Some(Away::Gone),
        (Some(_), None) => Some(Away::Unheard),
        (Some(_), Some(_)) => Some(Away::Silent),
    }
}
