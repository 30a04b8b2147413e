//! Checks a forecast against the availability rules before anything is changed. It is independent of the rollout schedule.
//!
//! Steps of one round can run in any order, so each round is checked at its worst moment, with all of its disruptions at once.
//! Deferred changes ([`Withheld`]) are checked as if they were applied. A rule that the cluster is too small to keep gives a
//! [`Notice`]. A rule that the plan would break gives a [`Breach`], and the plan is refused. Nodes that are already down are
//! not a violation by themselves.

mod capacity;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use castrum_config::stack::Class;
use castrum_model::membership::{Charter, MemberChange};
use castrum_model::names::{ComponentName, NodeName, Timestamp};
use serde::{Deserialize, Serialize};

use crate::change::Change;
use crate::desired::Desired;
use crate::observed::Observed;
use crate::plan::{Action, Forecast, NodeList, Plan, Withheld};
use capacity::Posts;
use rules::Rules;

/// What was found of every moment of a plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[must_use]
pub struct Proof {
    /// How many moments were looked at.
    pub moments: usize,
    /// What cannot be kept up in a cluster of this size, whoever changes it.
    pub notices: Vec<Notice>,
    /// What could be kept up, and would not be.
    pub breaches: Vec<Breach>,
}

/// What must hold at every moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rule {
    /// A majority of masters has what is replicated over them.
    Quorum,
    /// It still has after one more failure.
    OneMoreFailure,
    /// Of public agents, as many serve as `rollout.minAvailable` says, and somebody does while others are removed.
    PublicMinimum,
    /// Of agents, somebody serves while others are removed.
    Agents,
    /// Somebody serves of a group that is spread over zones, and of one of private agents.
    Group,
    /// Of a group of private agents, half serve, where fewer at once would do.
    Half,
    /// No zone loses the last agent of a group, where one after the other would do.
    Zone,
    /// No more agents are changed at once than `rollout.maxUnavailable` says.
    Batch,
}

/// Something that a change interrupts, since there is not more of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// What cannot be kept.
    pub rule: Rule,
    /// What that means, in a sentence.
    pub text: String,
}

/// A moment at which something would not hold that could be kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Breach {
    /// What would not hold.
    pub rule: Rule,
    /// The round of the forecast, from 1; `None` for a change that is withheld.
    pub round: Option<usize>,
    /// Who is away already, of those that count.
    pub away: BTreeSet<NodeName>,
    /// Why the first of them is.
    pub why: Option<String>,
    /// Who would be taken away as well.
    pub taken: BTreeSet<NodeName>,
    /// What would then be.
    pub fails: String,
    /// What to do instead.
    pub remedy: String,
}

impl fmt::Display for Breach {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = |many: bool| if many { "are" } else { "is" };
        if !self.away.is_empty() {
            write!(f, "{} {} away already", NodeList::of(&self.away), number(self.away.len() > 1))?;
            if let Some(why) = &self.why {
                write!(f, " ({why})")?;
            }
            f.write_str("; ")?;
        }
        write!(f, "with {} taken down", NodeList::of(&self.taken))?;
        match (self.away.is_empty(), self.taken.len() > 1) {
            (false, _) => f.write_str(" as well")?,
            (true, true) => f.write_str(" at once")?,
            (true, false) => {}
        }
        write!(f, ", {}", self.fails)
    }
}

impl Proof {
    /// Whether all that can be kept is kept at every moment.
    pub fn holds(&self) -> bool {
        self.breaches.is_empty()
    }
}

/// Holds every moment of a forecast against what must hold. `changes` tells which components a change interrupts. Pure, and
/// linear in nodes and steps.
pub fn prove(
    desired: &Desired,
    observed: &Observed,
    forecast: &Forecast,
    changes: &[Change],
    now: Timestamp,
) -> Proof {
    let (declared, desired) = (desired, &*desired.as_seen(observed));
    let live = changes.iter().filter(|change| change.class <= Class::Reload);
    // A change of what has no process of its own restarts nothing.
    let without_process = desired.renderer.names().filter(|name| !desired.renderer.has_process(name));
    let live: BTreeSet<&ComponentName> =
        live.map(|change| &change.component).chain(without_process).collect();
    let mut posts = Posts::of(declared, desired, observed, now);
    let mut rules = Rules::new(desired, &posts);
    rules.note_restores();
    let below = Below::of(desired);
    for (at, round) in forecast.rounds.iter().enumerate() {
        let hand = below.hand(&posts, round, &live);
        rules.judge(&posts, &hand, Some(at + 1));
        posts.pass(round);
    }
    let left = forecast.rounds.last().map_or(&[][..], |round| &round.withheld);
    for withheld in left {
        rules.judge(&posts, &below.withheld(withheld, &live), None);
    }
    rules.finish()
}

/// Who is to be a member no more.
fn expelled(charter: &Charter) -> Option<&NodeName> {
    let pending = charter.change.as_ref()?;
    (pending.what == MemberChange::Expel).then_some(&pending.node)
}

/// What our own hand takes away at one moment.
#[derive(Debug, Default)]
struct Hand<'a> {
    /// By node, the components that its change interrupts.
    changed: BTreeMap<&'a NodeName, BTreeSet<&'a ComponentName>>,
    /// Whose machine is removed.
    removed: BTreeSet<&'a NodeName>,
    /// What is laid down on all masters together, with what stands on it.
    restored: BTreeSet<&'a ComponentName>,
}

/// By component, itself and all that stands on it.
struct Below<'a>(BTreeMap<&'a ComponentName, BTreeSet<&'a ComponentName>>);

impl<'a> Below<'a> {
    fn of(desired: &'a Desired) -> Self {
        let renderer = &desired.renderer;
        let mut names: Vec<&ComponentName> = renderer.names().collect();
        names.sort_by_key(|name| std::cmp::Reverse(renderer.wave(name)));
        let mut below: BTreeMap<_, BTreeSet<&ComponentName>> = BTreeMap::new();
        for name in names {
            let above: BTreeSet<_> = below.get(name).into_iter().flatten().copied().chain([name]).collect();
            for required in renderer.requires(name) {
                below.entry(required).or_default().extend(&above);
            }
            below.insert(name, above);
        }
        Self(below)
    }

    /// What is interrupted where `differing` are changed.
    fn interrupted(
        &self,
        differing: impl IntoIterator<Item = &'a ComponentName>,
        live: &BTreeSet<&ComponentName>,
    ) -> BTreeSet<&'a ComponentName> {
        let restarted = differing.into_iter().filter(|name| !live.contains(name));
        restarted.flat_map(|name| self.0.get(name).into_iter().flatten().copied().chain([name])).collect()
    }

    fn hand(&self, posts: &Posts<'a>, round: &'a Plan, live: &BTreeSet<&ComponentName>) -> Hand<'a> {
        let mut hand = Hand::default();
        for step in &round.steps {
            match &step.action {
                Action::Publish { manifest, .. } if !manifest.is_for_no_machine() => {
                    let restored: BTreeSet<_> = posts.restored(manifest).collect();
                    hand.restored.extend(self.interrupted(restored.iter().copied(), &BTreeSet::new()));
                    let mut interrupted = self.interrupted(posts.differing(manifest), live);
                    interrupted.extend(self.interrupted(restored.iter().copied(), live));
                    if !interrupted.is_empty() {
                        hand.changed.insert(&manifest.node, interrupted);
                    }
                }
                Action::Charter { charter, .. } => {
                    if let Some(node) = expelled(charter).filter(|node| posts.is_declared(node)) {
                        hand.changed.entry(node).or_default().extend(posts.held_by(node));
                    }
                }
                Action::Remove { path } => hand.removed.extend(posts.on(path)),
                _ => {}
            }
        }
        hand
    }

    fn withheld(&self, withheld: &'a Withheld, live: &BTreeSet<&ComponentName>) -> Hand<'a> {
        let interrupted = self.interrupted(&withheld.differing, live);
        let changed = if interrupted.is_empty() { None } else { Some((&withheld.node, interrupted)) };
        Hand { changed: changed.into_iter().collect(), ..Hand::default() }
    }
}

/// How many of a group of private agents go on serving while others of it are changed or replaced.
pub(crate) fn least_of_group(all: usize) -> usize {
    (all / 2).max(1)
}
