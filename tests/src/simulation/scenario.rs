//! A life as it is drawn from its seed: a cluster, its acts, and what goes wrong in each.

use castrum_config::blueprint::Limits;
use castrum_model::availability::Availability;
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_provider_sim::{Component, Latencies, Range, Settings};

use super::rng::Chance;
use crate::cluster::Cluster;
use crate::interceptor::Moment;

/// A whole life.
#[derive(Debug, Clone)]
pub struct Script {
    /// What it was drawn from.
    pub seed: u64,
    /// The cluster as it is made at first.
    pub cluster: Cluster,
    /// The place while nothing is wrong with it.
    pub place: Settings,
    /// What is done with it, one after the other; the last is its end.
    pub acts: Vec<Act>,
}

/// One command, and what goes wrong meanwhile.
#[derive(Debug, Clone)]
pub struct Act {
    /// What it is about.
    pub deed: Deed,
    /// Where the installer dies: it is started again each time, and the last one lives.
    pub deaths: Vec<(usize, Moment)>,
    /// After how many milliseconds a second installer does the same.
    pub beside: Option<u64>,
    /// What goes wrong.
    pub faults: Vec<Fault>,
    /// So many milliseconds after that begins, the command is given.
    pub late: u64,
}

/// What is done with a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Deed {
    /// It is made.
    Install,
    /// A component gets another value of a setting.
    Configure(&'static str, &'static str, u32),
    /// A component gets another bundle.
    Upgrade(&'static str),
    /// Components are taken out of the stack.
    Remove(&'static [&'static str]),
    /// Those that were taken out are put back.
    Restore,
    /// A group gets another size.
    Scale(&'static str, u32),
    /// A group gets another name, and with that other nodes.
    Rename(&'static str, &'static str),
    /// A node is to take workload, or none.
    Want(NodeName, Availability),
    /// What is in a backup takes the place of what a component has.
    Recover(&'static str),
    /// A machine is lost for good, and another is made.
    Lose(NodeName),
    /// The machine of a node is replaced by another.
    Replace(NodeName),
    /// Other keys take the place of those that there are.
    Rotate,
    /// Nothing is new.
    Again,
    /// It is removed.
    Destroy,
}

/// Something that goes wrong. Times are milliseconds from the beginning of the act.
#[derive(Debug, Clone, PartialEq)]
pub enum Fault {
    /// Calls of the place fail with these probabilities, before their effect or after it.
    Calls(f64, f64),
    /// No call about one node's machine works.
    Dead(NodeName),
    /// Looks show the past, up to so many milliseconds.
    Stale(u64),
    /// Looks see nothing with this probability.
    Blind(f64),
    /// The installer can write nothing, from the first to the second.
    OwnDisk(u64, u64),
    /// The installer's clock is ahead by so many milliseconds.
    OwnClock(i64),
    /// A node is not well with this level of its runtime, as all others are.
    Odd(NodeName, u32),
    /// Something happens to a node.
    Node(NodeName, u64, Harm),
}

/// What happens to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Harm {
    /// Its power is cut.
    Off,
    /// Its machine is lost; that of a master only where it is missed by no majority.
    Lost,
    /// It hangs for so long.
    Hangs(u64),
    /// Its agent is killed.
    Killed,
    /// A component's process ends.
    Crashes(ComponentName),
    /// Nobody reaches it, it reaches nobody, or both, for so long.
    Cut(bool, bool, u64),
    /// Its disk is full for so long.
    DiskFull(u64),
    /// It serves wrong bytes and old manifests for so long.
    Lies(u64),
    /// Its clock is ahead by so many milliseconds, to the end of the act.
    Clock(i64),
}

/// Ten minutes, which is more than anything here is waited for.
const OFF_BY_MS: i64 = 600_000;

impl Script {
    /// Draws the life of `seed`.
    pub fn draw(seed: u64) -> Self {
        let mut chance = Chance::new(seed);
        let (masters, agents) = (chance.pick(&[1, 3, 3, 3, 3, 5]), chance.count(1, 4));
        // Where there are more public agents, some may go at once.
        let (edges, public_minimum) = match seed % 5 {
            3 => (chance.count(3, 5), Some(1)),
            _ => (chance.count(0, 2), None),
        };
        let limits = Limits {
            public_minimum,
            boot_seconds: chance.count(60, 180),
            settle_seconds: chance.count(30, 120),
            silence_seconds: chance.count(15, 40),
            agents_at_once: chance.count(1, 3),
            // The first draw is unused. Removing it would change the scenario of every regression seed.
            canary_seconds: (chance.count(1, 2), chance.count(0, 10)).1,
            ..Limits::default()
        };
        let mut cluster = Cluster::new(crate::stack::reading())
            .group("masters", Role::Master, masters)
            .group("agents", Role::Agent, agents);
        if edges > 0 {
            cluster = cluster.group("edges", Role::PublicAgent, edges);
        }
        if chance.percent(25) {
            cluster = cluster.cloud();
        }
        let cluster = cluster.limits(|of| *of = limits);
        let mut place = place(seed, &mut chance);
        let tended = seed % 7 == 6;
        if tended {
            (place.component.tasks, place.component.end) = (chance.count(0, 5), Range::between(0, 30_000));
        }
        let mut shape = Shape {
            masters,
            most_masters: masters,
            fewest_masters: masters,
            agents,
            edges,
            removed: false,
            tended,
            names: ["masters", "agents"],
            former: ["masters", "agents"],
        };
        // By a chance of its own, so that the seeds that tests name stay the lives that they were.
        let mut aside = Chance::new(!seed);
        let mut acts = vec![shape.act(Deed::Install, &mut chance)];
        for _ in 0..chance.between(1, 5) {
            (shape.most_masters, shape.fewest_masters) = (shape.masters, shape.masters);
            shape.former = shape.names;
            let deed = shape.deed(&mut chance);
            let mut act = shape.act(deed, &mut chance);
            act.faults.extend(shape.oddity(&act.deed, &mut aside));
            acts.push(act);
        }
        acts.push(shape.act(Deed::Destroy, &mut chance));
        Self { seed, cluster, place, acts }
    }
}

/// The names that the group of the masters has in its life, and that of the agents.
const HEADS: [&str; 2] = ["masters", "heads"];
const HANDS: [&str; 2] = ["agents", "hands"];

impl Deed {
    /// Whether other nodes are to be masters than before.
    fn changes_masters(&self) -> bool {
        matches!(self, Self::Scale(group, _) | Self::Rename(group, _) if HEADS.contains(group))
    }
}

impl Act {
    /// Whether members come or go in it: two installers at once refuse each other then.
    fn changes_members(&self) -> bool {
        self.deed.changes_masters() || self.loses_master()
    }

    fn loses_master(&self) -> bool {
        let is_master = |node: &NodeName| HEADS.iter().any(|group| node.as_str().starts_with(group));
        let lost = |fault: &Fault| matches!(fault, Fault::Node(node, _, Harm::Lost) if is_master(node));
        matches!(&self.deed, Deed::Lose(node) if is_master(node)) || self.faults.iter().any(lost)
    }
}

fn place(seed: u64, chance: &mut Chance) -> Settings {
    let mut place = Settings { seed, ..Settings::default() };
    match chance.below(4) {
        0 => return Settings { seed, ..Settings::instant() },
        1 => place.component = Component { check: Range::between(500, 8_000), ..Component::default() },
        2 => {
            let (publish, deliver) = (Range::between(20, 400), Range::between(5, 900));
            place.latency = Latencies { publish, deliver, report: deliver, ..Latencies::default() };
        }
        _ => {}
    }
    place
}

/// What is declared, as far as draws depend on it.
struct Shape {
    masters: u32,
    /// How many there are at the most and at the least while their number changes.
    most_masters: u32,
    fewest_masters: u32,
    agents: u32,
    edges: u32,
    removed: bool,
    /// Whether somebody also says which nodes take workload, and gives groups other names.
    tended: bool,
    /// What the groups of masters and agents are called, and what they were before the present act.
    names: [&'static str; 2],
    former: [&'static str; 2],
}

impl Shape {
    fn deed(&mut self, chance: &mut Chance) -> Deed {
        match chance.below(10) {
            0 | 1 => {
                let others: &[u32] = match self.masters {
                    3 => &[1, 5, 5],
                    _ => &[3],
                };
                let count = chance.pick(others);
                self.most_masters = self.masters.max(count);
                self.fewest_masters = self.masters.min(count);
                self.masters = count;
                Deed::Scale(self.names[0], count)
            }
            2 => {
                let (worker, master) = (self.worker(chance), self.master(chance));
                let lost = if self.masters < 3 { worker.clone() } else { master };
                chance.pick(&[Deed::Replace(worker), Deed::Lose(lost)])
            }
            3 => Deed::Rotate,
            _ => self.usual_deed(chance),
        }
    }

    fn usual_deed(&mut self, chance: &mut Chance) -> Deed {
        match chance.below(10) {
            0..=2 => {
                let (component, setting) =
                    chance.pick(&[("runtime", "level"), ("runtime", "level"), ("store", "quota")]);
                Deed::Configure(component, setting, chance.count(100, 999))
            }
            3 => Deed::Upgrade(chance.pick(&["store", "runtime", "engine", "gauge"])),
            4 if self.removed => {
                self.removed = false;
                Deed::Restore
            }
            4 => {
                self.removed = true;
                let panel: &[&str] = &["panel"];
                Deed::Remove(chance.pick(&[panel, &["panel", "gauge"], &["edge"]]))
            }
            5 | 6 => {
                self.agents = chance.count(1, 5);
                Deed::Scale(self.names[1], self.agents)
            }
            7 => Deed::Lose(self.worker(chance)),
            _ if self.tended => self.tending(chance),
            _ => Deed::Again,
        }
    }

    fn tending(&mut self, chance: &mut Chance) -> Deed {
        if chance.percent(60) {
            let wants = [Availability::Drained, Availability::Cordoned, Availability::Active];
            return Deed::Want(self.worker(chance), chance.pick(&wants));
        }
        if chance.percent(40) {
            return Deed::Recover(chance.pick(&["store", "pool"]));
        }
        let (group, names) = chance.pick(&[(0, HEADS), (1, HANDS)]);
        let former = self.names[group];
        self.names[group] = if former == names[0] { names[1] } else { names[0] };
        Deed::Rename(former, self.names[group])
    }

    /// What a group is called, or was a moment ago.
    fn called(&self, group: usize, chance: &mut Chance) -> &'static str {
        let (name, former) = (self.names[group], self.former[group]);
        if name != former && chance.percent(50) { former } else { name }
    }

    fn worker(&self, chance: &mut Chance) -> NodeName {
        if self.edges > 0 && chance.percent(30) {
            return named("edges", chance.count(1, self.edges));
        }
        named(self.called(1, chance), chance.count(1, self.agents))
    }

    fn node(&self, chance: &mut Chance) -> NodeName {
        if chance.percent(50) { self.master(chance) } else { self.worker(chance) }
    }

    fn master(&self, chance: &mut Chance) -> NodeName {
        named(self.called(0, chance), chance.count(1, self.most_masters))
    }

    /// What goes wrong in an act; in a third of them nothing does.
    fn act(&self, deed: Deed, chance: &mut Chance) -> Act {
        let mut act = Act { deed, deaths: Vec::new(), beside: None, faults: Vec::new(), late: 0 };
        if chance.percent(33) {
            return act;
        }
        if chance.percent(25) {
            act.late = chance.between(1_000, 120_000);
        }
        // What is being changed anyway is lost more often than by chance alone.
        if act.deed.changes_masters() && self.can_lose(&act) && chance.percent(25) {
            act.faults.push(Fault::Node(self.master(chance), chance.below(40_000), Harm::Lost));
        }
        for _ in 0..chance.between(1, 3) {
            match chance.below(10) {
                0 | 1 => {
                    let moment = chance.pick(&[Moment::Before, Moment::Effect, Moment::Answer]);
                    act.deaths.push((usize::try_from(chance.below(140)).expect("small"), moment));
                }
                // The keyring has one writer, who holds the state.
                2 if !act.changes_members() && act.deed != Deed::Rotate => {
                    act.beside = Some(chance.below(20_000));
                }
                2 => {}
                3 => {
                    let probability = |chance: &mut Chance| f64::from(chance.count(0, 40)) / 100.0;
                    let calls = Fault::Calls(probability(chance), probability(chance));
                    let gone = Fault::Dead(self.worker(chance));
                    act.faults.push(chance.pick(&[calls.clone(), calls, gone]));
                }
                4 => act.faults.push(chance.pick(&[
                    Fault::Stale(60_000),
                    Fault::Stale(5_000),
                    Fault::Blind(0.5),
                    Fault::Blind(1.0),
                ])),
                5 => {
                    let begin = chance.below(60_000);
                    act.faults.push(chance.pick(&[
                        Fault::OwnDisk(begin, begin + 30_000),
                        Fault::OwnClock(OFF_BY_MS),
                        Fault::OwnClock(-OFF_BY_MS),
                    ]));
                }
                _ => {
                    let spare = self.can_lose(&act);
                    let fault = self.harm(spare, chance);
                    act.faults.push(fault);
                }
            }
        }
        act
    }

    /// An agent that is not well with what a deed brings.
    fn oddity(&self, deed: &Deed, chance: &mut Chance) -> Option<Fault> {
        let Deed::Configure("runtime", _, level) = deed else { return None };
        chance.percent(50).then(|| Fault::Odd(self.worker(chance), *level))
    }

    /// Whether one more master can be lost for good in an act, and the others go on.
    fn can_lose(&self, act: &Act) -> bool {
        let is_one_more = act.loses_master();
        self.fewest_masters >= 3 && !is_one_more && act.beside.is_none() && act.deed != Deed::Install
    }

    /// Something that happens to a node; a master may be lost where there is one to spare.
    fn harm(&self, spare: bool, chance: &mut Chance) -> Fault {
        let (mut node, at) = (self.node(chance), chance.pick(&[40, 3, 8]) * chance.between(0, 1_000));
        let long = chance.between(60_000, 400_000);
        let lasts = chance.pick(&[long, 5_000, 20_000]);
        let (component, ways) = (chance.pick(&["store", "runtime", "engine", "gauge"]), chance.below(3));
        let harm = match chance.below(10) {
            0 | 1 => Harm::Off,
            9 => Harm::Lost,
            2 | 3 => Harm::Hangs(lasts),
            4 => Harm::Killed,
            5 => Harm::Crashes(component.parse().expect("a name")),
            6 => Harm::Cut(ways != 0, ways != 1, lasts),
            7 => chance.pick(&[Harm::DiskFull(lasts), Harm::Clock(OFF_BY_MS), Harm::Clock(-OFF_BY_MS)]),
            _ => Harm::Lies(lasts),
        };
        match harm {
            Harm::Lies(_) => node = self.master(chance),
            Harm::Lost if spare && chance.percent(30) => node = self.master(chance),
            Harm::Lost => node = self.worker(chance),
            _ => {}
        }
        Fault::Node(node, at, harm)
    }
}

fn named(group: &str, number: u32) -> NodeName {
    format!("{group}-{number}").parse().expect("a name")
}
