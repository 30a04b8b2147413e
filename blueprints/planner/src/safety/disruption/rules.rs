//! The availability rules, and the messages for rules that are broken or that a small cluster cannot keep.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, GroupName, NodeName, Role};

use super::capacity::{Post, Posts};
use super::{Breach, Hand, Notice, Proof, Rule, least_of_group};
use crate::desired::Desired;
use crate::plan::NodeList;

/// What a breach or a notice is about, beside its rule; of each, the first is told.
type About = (Rule, String);

/// Who counts for a rule.
type Counts<'n> = &'n dyn Fn(&Post<'_>) -> bool;

pub(super) struct Rules<'a> {
    desired: &'a Desired,
    /// What masters keep copies of for each other.
    replicated: Vec<&'a ComponentName>,
    masters: BTreeSet<&'a NodeName>,
    /// How many public and private agents are declared.
    public: usize,
    private: usize,
    /// By group and zone, how many agents are declared.
    groups: BTreeMap<&'a GroupName, BTreeMap<&'a str, usize>>,
    moments: usize,
    notices: BTreeMap<Words, BTreeSet<String>>,
    breaches: BTreeMap<About, Breach>,
}

/// Whether a quorum is kept while somebody is away.
enum Kept {
    Yes,
    No(Rule),
    /// It cannot be, with so few masters.
    TooFew(Words),
}

/// One moment: who serves, and what is taken away.
struct Moment<'n, 'a> {
    posts: &'n Posts<'a>,
    hand: &'n Hand<'a>,
    round: Option<usize>,
}

impl<'a> Rules<'a> {
    pub(super) fn new(desired: &'a Desired, posts: &Posts<'a>) -> Self {
        let renderer = &desired.renderer;
        let replicated = desired.carried[&Role::Master].iter();
        let replicated = replicated
            .filter(|name| renderer.is_quorum(name) || renderer.checks_for_changes(name).next().is_some());
        let declared = |role: Role| desired.nodes.iter().filter(move |(_, node)| node.role == role);
        let masters = declared(Role::Master).map(|(name, _)| name).collect();
        let to_be = |role: Role| desired.nodes.values().filter(|node| node.next_role == role).count();
        let (public, private) = (to_be(Role::PublicAgent), to_be(Role::Agent));
        let mut groups: BTreeMap<_, BTreeMap<_, usize>> = BTreeMap::new();
        for (group, zone) in
            posts.nodes.values().filter(|post| post.role != Role::Master).filter_map(Post::part)
        {
            *groups.entry(group).or_default().entry(zone).or_default() += 1;
        }
        let (replicated, notices, breaches) = (replicated.collect(), BTreeMap::new(), BTreeMap::new());
        Self { desired, replicated, masters, public, private, groups, moments: 0, notices, breaches }
    }

    /// Says what a restore takes from everybody, as whoever asked for it knows.
    pub(super) fn note_restores(&mut self) {
        let renderer = &self.desired.renderer;
        let refounded = self.desired.state.restores().keys().filter(|name| renderer.has_membership(name));
        refounded.for_each(|name| self.notice(Words::Refounded, name));
    }

    /// What was found.
    pub(super) fn finish(self) -> Proof {
        let notices = self.notices.iter().map(|(words, subjects)| words.notice(subjects)).collect();
        Proof { moments: self.moments, notices, breaches: self.breaches.into_values().collect() }
    }

    /// Looks at the worst moment of a round: all that our hand takes is away.
    pub(super) fn judge(&mut self, posts: &Posts<'a>, hand: &Hand<'a>, round: Option<usize>) {
        self.moments += 1;
        if hand.changed.is_empty() && hand.removed.is_empty() {
            return;
        }
        let moment = Moment { posts, hand, round };
        self.masters(&moment);
        self.batch(&moment);
        self.public_agents(&moment);
        self.private_agents(&moment);
        self.groups(&moment, hand.changed.keys().copied());
        self.groups(&moment, hand.removed.iter().copied());
    }

    fn masters(&mut self, moment: &Moment<'_, 'a>) {
        let mut breaks: BTreeMap<(Rule, BTreeSet<&'a NodeName>), Vec<&'a ComponentName>> = BTreeMap::new();
        for name in self.replicated.clone() {
            let (serving, taken) = self.masters_with(moment, name);
            match self.quorum_without(serving, taken.len()) {
                _ if taken.is_empty() => {}
                _ if moment.hand.restored.contains(name) => self.notice(Words::Restore, name),
                Kept::Yes => {}
                Kept::TooFew(words) => self.notice(words, name),
                Kept::No(rule) => breaks.entry((rule, taken)).or_default().push(name),
            }
        }
        for ((rule, taken), names) in breaks {
            let (serving, _) = self.masters_with(moment, names[0]);
            let (all, left) = (self.masters.len(), serving - taken.len());
            let listed = names.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(", ");
            let (have, bear) = if names.len() > 1 { ("have", "bear") } else { ("has", "bears") };
            let fails = match rule {
                Rule::Quorum => {
                    format!("{listed} {have} {left} of {all} masters, and {} are needed", all / 2 + 1)
                }
                _ => format!("{listed} {have} {left} of {all} masters, and {bear} no further failure"),
            };
            let is_master = |post: &Post<'_>| post.role == Role::Master;
            self.breach((rule, String::new()), moment, &is_master, Some(names[0]), taken, fails);
        }
    }

    /// How many masters have a component, and who of them is taken away.
    fn masters_with(&self, moment: &Moment<'_, 'a>, name: &ComponentName) -> (usize, BTreeSet<&'a NodeName>) {
        let has = |node: &&NodeName| moment.posts.nodes.get(*node).is_some_and(|post| post.has(name));
        let serving = || self.masters.iter().copied().filter(has);
        let interrupted =
            |node: &NodeName| moment.hand.changed.get(node).is_some_and(|all| all.contains(name));
        (serving().count(), serving().filter(|node| interrupted(node)).collect())
    }

    fn quorum_without(&self, serving: usize, taken: usize) -> Kept {
        let (all, left) = (self.masters.len(), serving - taken);
        let needed = all / 2 + 1;
        match (serving >= needed && left < needed, serving > needed && left == needed) {
            (true, _) if all > needed => Kept::No(Rule::Quorum),
            (true, _) if all == 1 => Kept::TooFew(Words::SingleMaster),
            (true, _) => Kept::TooFew(Words::TwoMasters),
            (_, true) if all > needed + 1 => Kept::No(Rule::OneMoreFailure),
            (_, true) => Kept::TooFew(Words::FewMasters),
            _ => Kept::Yes,
        }
    }

    fn batch(&mut self, moment: &Moment<'_, 'a>) {
        let limit = self.desired.limits.agents_at_once as usize;
        let is_agent =
            |node: &NodeName| moment.posts.nodes.get(node).is_some_and(|post| post.role != Role::Master);
        let taken: BTreeSet<&NodeName> =
            moment.hand.changed.keys().copied().filter(|node| is_agent(node)).collect();
        if taken.len() > limit {
            let fails =
                format!("{} agents are changed, and `rollout.maxUnavailable` is {limit}", taken.len());
            self.breach((Rule::Batch, String::new()), moment, &|_| false, None, taken, fails);
        }
    }

    fn public_agents(&mut self, moment: &Moment<'_, 'a>) {
        let (serving, taken) = moment.of(Role::PublicAgent);
        if taken.is_empty() || self.public == 0 {
            return;
        }
        if moment.posts.there[&Role::PublicAgent] == 1 {
            return taken.iter().for_each(|node| self.notice(Words::SinglePublic, node));
        }
        let (least, left) = (self.desired.limits.public_least(self.public).max(1), serving - taken.len());
        let margin = moment.margin(&taken);
        if left < least + margin {
            let fails = format!("{left} public agents serve, and {least} must{}", also(margin));
            let counts = |post: &Post<'_>| post.role == Role::PublicAgent && post.group.is_some();
            self.breach((Rule::PublicMinimum, String::new()), moment, &counts, None, taken, fails);
        }
    }

    /// Who is removed may be the last that serves, while those that are declared are not up yet.
    fn private_agents(&mut self, moment: &Moment<'_, 'a>) {
        let (serving, taken) = moment.of(Role::Agent);
        let removes = taken.iter().any(|node| moment.hand.removed.contains(*node));
        if removes && moment.posts.there[&Role::Agent] == 1 {
            let groups = taken.iter().filter_map(|node| moment.posts.nodes.get(*node)?.group);
            return groups.for_each(|group| self.notice(Words::SingleOfGroup, group));
        }
        if removes && taken.len() == serving && self.private > 0 {
            let counts = |post: &Post<'_>| post.role == Role::Agent && post.group.is_some();
            let fails = "no private agent serves".to_owned();
            self.breach((Rule::Agents, String::new()), moment, &counts, None, taken, fails);
        }
    }

    fn groups(&mut self, moment: &Moment<'_, 'a>, taken: impl Iterator<Item = &'a NodeName>) {
        let mut touched: BTreeMap<_, BTreeMap<&'a str, BTreeSet<&'a NodeName>>> = BTreeMap::new();
        for node in taken {
            let Some(post) = moment.posts.nodes.get(node).filter(|post| post.serves()) else { continue };
            let Some((group, zone)) = post.part().filter(|_| post.role != Role::Master) else { continue };
            let key = (group, post.role == Role::Agent);
            touched.entry(key).or_default().entry(zone).or_default().insert(node);
        }
        for ((group, private), taken) in touched {
            let zones = &self.groups[group];
            if zones.values().sum::<usize>() == 1 {
                self.notice(Words::SingleOfGroup, group);
            } else if zones.len() > 1 || private {
                self.group(moment, group, private, &taken);
            }
        }
    }

    fn group(
        &mut self,
        moment: &Moment<'_, 'a>,
        group: &'a GroupName,
        private: bool,
        taken: &BTreeMap<&'a str, BTreeSet<&'a NodeName>>,
    ) {
        let zones = &self.groups[group];
        let (all, spread) = (zones.values().sum(), zones.len() > 1);
        let serving: usize = zones.keys().map(|zone| moment.posts.serving_in((group, zone))).sum();
        let together: BTreeSet<&NodeName> = taken.values().flatten().copied().collect();
        let counts = |post: &Post<'_>| post.group == Some(group);
        let left = serving - together.len();
        if left == 0 {
            let where_else = if spread { " in any of its zones" } else { "" };
            let fails = format!("nobody of the group {group} serves{where_else}");
            return self.breach((Rule::Group, group.to_string()), moment, &counts, None, together, fails);
        }
        // One after the other some have to be changed some time, however few are left.
        let (least, margin) = (least_of_group(all), moment.margin(&together));
        if private && moment.sure(&together) > 1 && left < least + margin {
            let fails =
                format!("{left} of {all} nodes of the group {group} serve, and {least} must{}", also(margin));
            self.breach((Rule::Half, group.to_string()), moment, &counts, None, together, fails);
        }
        for (zone, taken) in taken.iter().filter(|(_, taken)| taken.len() > 1) {
            if taken.len() == moment.posts.serving_in((group, zone)) {
                let counts = |post: &Post<'_>| post.part() == Some((group, *zone));
                let fails = format!("nobody of the group {group} serves in its zone {zone}");
                let about = (Rule::Zone, format!("{group} {zone}"));
                self.breach(about, moment, &counts, None, taken.clone(), fails);
            }
        }
    }

    fn notice(&mut self, words: Words, subject: &dyn std::fmt::Display) {
        self.notices.entry(words).or_default().insert(subject.to_string());
    }

    /// Records that `fails`. Of those that count, who does not serve, or lacks the component `of`, is away already.
    fn breach(
        &mut self,
        about: About,
        moment: &Moment<'_, 'a>,
        counts: Counts<'_>,
        of: Option<&ComponentName>,
        taken: BTreeSet<&NodeName>,
        fails: String,
    ) {
        if self.breaches.contains_key(&about) {
            return;
        }
        let serves = |post: &Post<'_>| of.map_or_else(|| post.serves(), |name| post.has(name));
        let away = moment.posts.nodes.iter().filter(|(_, post)| counts(post) && !serves(post));
        let why = away.clone().find_map(|(_, post)| post.why(of));
        let away: BTreeSet<NodeName> = away.map(|(name, _)| (*name).clone()).collect();
        let taken = taken.into_iter().cloned().collect();
        let remedy = remedy(about.0, &away, !moment.hand.removed.is_empty());
        let breach = Breach { rule: about.0, round: moment.round, away, why, taken, fails, remedy };
        self.breaches.insert(about, breach);
    }
}

/// What is said of a minimum that is to hold with so many more gone.
fn also(margin: usize) -> &'static str {
    if margin > 0 { ", also when one more fails" } else { "" }
}

impl<'a> Moment<'_, 'a> {
    /// How many of these are known to serve.
    fn sure(&self, nodes: &BTreeSet<&NodeName>) -> usize {
        nodes.iter().filter(|node| self.posts.nodes[**node].surely_serves()).count()
    }

    /// How many more than at the least are to be left: one may fail while several of these are changed.
    fn margin(&self, taken: &BTreeSet<&'a NodeName>) -> usize {
        let changed = taken.iter().copied().filter(|node| self.hand.changed.contains_key(node)).collect();
        usize::from(self.sure(&changed) > 1)
    }

    /// How many nodes of a role serve, and who of them is taken away.
    fn of(&self, role: Role) -> (usize, BTreeSet<&'a NodeName>) {
        let hand = self.hand.changed.keys().chain(&self.hand.removed).copied();
        let serves = |node: &&NodeName| {
            self.posts.nodes.get(*node).is_some_and(|post| post.role == role && post.serves())
        };
        (self.posts.serving(role), hand.filter(serves).collect())
    }
}

/// What a cluster is too small for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Words {
    /// Of components: they are replicated over one master.
    SingleMaster,
    /// Of components: they are replicated over two masters.
    TwoMasters,
    /// Of components: they are replicated over three or four masters.
    FewMasters,
    /// Of components: all masters get what a backup holds.
    Restore,
    /// Of components: everybody leaves what there is for what a backup holds.
    Refounded,
    /// Of a public agent: there is no other.
    SinglePublic,
    /// Of groups: they have one node.
    SingleOfGroup,
}

impl Words {
    pub(super) fn notice(self, subjects: &BTreeSet<String>) -> Notice {
        let many = subjects.len() > 1;
        let names = subjects.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        let is = if many { "are" } else { "is" };
        let (rule, text) = match self {
            Self::SingleMaster => {
                (Rule::Quorum, format!("there is a single master: its change interrupts {names}"))
            }
            Self::TwoMasters => (
                Rule::Quorum,
                format!("of two masters both are needed: the change of each interrupts {names}"),
            ),
            Self::FewMasters => {
                let bear = if many { "bear" } else { "bears" };
                let text = format!(
                    "{names} {bear} no further failure while one of the masters is changed; with five masters, {}",
                    if many { "they would" } else { "it would" }
                );
                (Rule::OneMoreFailure, text)
            }
            Self::Restore => (
                Rule::Quorum,
                format!("a restore is laid down on all masters together: {names} {is} away meanwhile"),
            ),
            Self::Refounded => (
                Rule::Quorum,
                format!(
                    "{names} {is} founded from a backup: every node leaves what there is and joins, and what runs is started anew"
                ),
            ),
            Self::SinglePublic => (
                Rule::PublicMinimum,
                format!("{names} is the only public agent: nobody serves while it is changed"),
            ),
            Self::SingleOfGroup if many => (
                Rule::Group,
                format!(
                    "the groups {names} have one node each: what runs only there is away while it is changed"
                ),
            ),
            Self::SingleOfGroup => (
                Rule::Group,
                format!("the group {names} has one node: what runs only there is away while it is changed"),
            ),
        };
        Notice { rule, text }
    }
}

/// What to do so that `rule` holds.
fn remedy(rule: Rule, away: &BTreeSet<NodeName>, removes: bool) -> String {
    let serve = if away.len() > 1 { "serve" } else { "serves" };
    match (rule, removes, away.is_empty()) {
        (Rule::PublicMinimum | Rule::Agents, true, false) => format!(
            "remove what is to go only when {} {serve}: declare it as well until then, and apply",
            NodeList::of(away)
        ),
        (Rule::PublicMinimum | Rule::Agents, true, true) => {
            "apply the change first, with what is to go declared as well, and remove it then".to_owned()
        }
        (Rule::Half, ..) => "change fewer of them at once".to_owned(),
        (Rule::Batch, ..) => "change fewer at once, or raise `rollout.maxUnavailable`".to_owned(),
        (_, _, true) => "change one after the other".to_owned(),
        (_, _, false) => {
            format!(
                "bring {} back first, or replace it with `castrum node replace`, and apply then; `castrum status` says what is wrong",
                NodeList::of(away)
            )
        }
    }
}
