//! Generates a scenario from a seed: a cluster, a sequence of steps, and the faults of each step.

use castrum_config::blueprint::Limits;
use castrum_model::availability::Availability;
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_provider_sim::{ComponentBehavior, Latencies, Range, Settings};

use super::rng::SeededRng;
use crate::cluster::Cluster;
use crate::interceptor::KillPoint;

/// The lifecycle of one cluster, from install to destroy.
#[derive(Debug, Clone)]
pub struct Scenario {
    /// The seed that generated the scenario.
    pub seed: u64,
    /// The initial cluster.
    pub cluster: Cluster,
    /// The provider settings without faults.
    pub settings: Settings,
    /// The steps, in order. The last one destroys the cluster.
    pub steps: Vec<ScenarioStep>,
}

/// One command and the faults injected while it runs.
#[derive(Debug, Clone)]
pub struct ScenarioStep {
    /// The command to run.
    pub command: ScenarioCommand,
    /// Where the CLI is killed. It is restarted after each kill, and the last run completes.
    pub kills: Vec<(usize, KillPoint)>,
    /// The delay in milliseconds after which a second CLI runs the same command.
    pub concurrent_after_ms: Option<u64>,
    /// The injected faults.
    pub faults: Vec<Fault>,
    /// The delay in milliseconds between the start of the step and the command.
    pub delay_ms: u64,
}

/// A change that the operator makes to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScenarioCommand {
    /// Creates the cluster.
    Install,
    /// Changes a setting. The fields are the component, the setting and the new value.
    Configure(&'static str, &'static str, u32),
    /// Changes the bundle of a component.
    Upgrade(&'static str),
    /// Removes components from the stack.
    Remove(&'static [&'static str]),
    /// Adds the removed components back.
    Reinstall,
    /// Resizes a group.
    Scale(&'static str, u32),
    /// Renames a group, which replaces its nodes.
    Rename(&'static str, &'static str),
    /// Cordons, drains or uncordons a node.
    SetAvailability(NodeName, Availability),
    /// Restores a component from a backup.
    Recover,
    /// Destroys a machine without Castrum's knowledge, so that `apply` re-creates it.
    Lose(NodeName),
    /// Replaces the machine of a node.
    Replace(NodeName),
    /// Changes the store's quota, after the current one has stopped working on all masters.
    Repair,
    /// Rotates the keys.
    Rotate,
    /// Applies without a change.
    Reapply,
    /// Destroys the cluster.
    Destroy,
}

/// An injected fault. Times are in milliseconds from the start of the step.
#[derive(Debug, Clone, PartialEq)]
pub enum Fault {
    /// Provider calls fail at random. The fields are the probabilities of failing before and after the
    /// effect.
    FlakyCalls(f64, f64),
    /// All provider calls for one node's machine fail.
    MachineCallsFail(NodeName),
    /// Observations are stale by up to this many milliseconds.
    Stale(u64),
    /// Observations fail with this probability.
    ObserveFails(f64),
    /// The CLI's disk is full between these two times.
    CliDiskFull(u64, u64),
    /// The CLI's clock is ahead by this many milliseconds.
    CliClockSkew(i64),
    /// The component `runtime` breaks on this node only, when its `level` setting has this value.
    BreaksOneNode(NodeName, u32),
    /// A fault hits a node at the given time.
    Node(NodeName, u64, InjectedNodeFault),
}

/// A fault on one node. Durations are in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InjectedNodeFault {
    /// The power is cut.
    Off,
    /// The machine is lost. A master is lost only if a majority remains.
    Lost,
    /// The node hangs for this duration.
    Hangs(u64),
    /// The node agent process is killed.
    Killed,
    /// A component's process crashes.
    Crashes(ComponentName),
    /// Traffic is blocked. The fields are: block inbound, block outbound, and the duration.
    Partition(bool, bool, u64),
    /// The disk is full for this duration.
    DiskFull(u64),
    /// The master serves corrupt blobs and old manifests for this duration.
    ServesBadData(u64),
    /// The clock is ahead by this many milliseconds until the step ends.
    Clock(i64),
}

/// Ten minutes, which exceeds every timeout in a scenario.
const CLOCK_SKEW_MS: i64 = 600_000;

impl Scenario {
    /// Generates the scenario for `seed`.
    pub fn generate(seed: u64) -> Self {
        let mut rng = SeededRng::new(seed);
        let masters = rng.pick(&[1, 3, 3, 3, 3, 5]);
        let agents = rng.count(1, 4);
        // Give every fifth seed enough public agents that several may be down at once.
        let (edges, min_available) = match seed % 5 {
            3 => (rng.count(3, 5), Some(1)),
            _ => (rng.count(0, 2), None),
        };
        let limits = Limits {
            min_available,
            boot_seconds: rng.count(60, 180),
            ready_seconds: rng.count(30, 120),
            heartbeat_seconds: rng.count(15, 40),
            max_unavailable: rng.count(1, 3),
            // The first random number is unused. Not drawing it would change the scenario of every regression
            // seed.
            min_ready_seconds: (rng.count(1, 2), rng.count(0, 10)).1,
            ..Limits::default()
        };
        let mut stack = crate::stack::stack_with_certificates();
        if seed % 8 == 7 {
            crate::stack::add_second_member_list(&mut stack);
        }
        let mut cluster =
            Cluster::new(stack).group("masters", Role::Master, masters).group("agents", Role::Agent, agents);
        if edges > 0 {
            cluster = cluster.group("edges", Role::PublicAgent, edges);
        }
        if rng.percent(25) {
            cluster = cluster.cloud();
        }
        let cluster = cluster.limits(|current| *current = limits);
        let mut settings = random_settings(seed, &mut rng);
        let maintenance = seed % 7 == 6;
        if maintenance {
            (settings.component.tasks, settings.component.end) = (rng.count(0, 5), Range::between(0, 30_000));
        }
        let mut shape = ClusterShape {
            masters,
            most_masters: masters,
            fewest_masters: masters,
            agents,
            edges,
            removed: false,
            maintenance,
            names: ["masters", "agents"],
            previous: ["masters", "agents"],
        };
        // Breaking changes draw from their own generator, so they do not alter the scenarios of the
        // regression seeds.
        let mut extra_rng = SeededRng::new(!seed);
        let mut steps = vec![shape.random_step(ScenarioCommand::Install, &mut rng)];
        for _ in 0..rng.between(1, 5) {
            (shape.most_masters, shape.fewest_masters) = (shape.masters, shape.masters);
            shape.previous = shape.names;
            let command = shape.random_command(&mut rng);
            let mut step = shape.random_step(command, &mut rng);
            step.faults.extend(shape.breaking_change_fault(&step.command, &mut extra_rng));
            steps.push(step);
        }
        if extra_rng.percent(33) {
            // The machines answer, so every run that is not killed must converge.
            let step = shape.random_step(ScenarioCommand::Repair, &mut extra_rng);
            steps.push(ScenarioStep { faults: Vec::new(), ..step });
        }
        steps.push(shape.random_step(ScenarioCommand::Destroy, &mut rng));
        Self { seed, cluster, settings, steps }
    }
}

/// The two names that the master group alternates between. `AGENT_GROUPS` is the same for agent nodes.
const MASTER_GROUPS: [&str; 2] = ["masters", "heads"];
const AGENT_GROUPS: [&str; 2] = ["agents", "hands"];

impl ScenarioCommand {
    /// Whether the command changes the set of masters.
    fn changes_masters(&self) -> bool {
        matches!(self, Self::Scale(group, _) | Self::Rename(group, _) if MASTER_GROUPS.contains(group))
    }
}

impl ScenarioStep {
    /// Whether the step changes the set of masters. Two concurrent CLIs would reject each other's changes.
    fn changes_members(&self) -> bool {
        self.command.changes_masters() || self.loses_master()
    }

    fn loses_master(&self) -> bool {
        let is_master = |node: &NodeName| MASTER_GROUPS.iter().any(|group| node.as_str().starts_with(group));
        let lost =
            |fault: &Fault| matches!(fault, Fault::Node(node, _, InjectedNodeFault::Lost) if is_master(node));
        matches!(&self.command, ScenarioCommand::Lose(node) if is_master(node))
            || self.faults.iter().any(lost)
    }
}

fn random_settings(seed: u64, rng: &mut SeededRng) -> Settings {
    let mut settings = Settings { seed, ..Settings::default() };
    match rng.below(4) {
        0 => return Settings { seed, ..Settings::instant() },
        1 => {
            settings.component =
                ComponentBehavior { check: Range::between(500, 8_000), ..ComponentBehavior::default() }
        }
        2 => {
            let publish = Range::between(20, 400);
            let deliver = Range::between(5, 900);
            settings.latency = Latencies { publish, deliver, report: deliver, ..Latencies::default() };
        }
        _ => {}
    }
    settings
}

/// The state of the declared cluster that scenario generation depends on.
struct ClusterShape {
    masters: u32,
    /// The highest and lowest number of masters during the current step.
    most_masters: u32,
    fewest_masters: u32,
    agents: u32,
    edges: u32,
    removed: bool,
    /// Whether the scenario includes cordons, drains, restores and group renames.
    maintenance: bool,
    /// The names of the master and agent groups, now and before the current step.
    names: [&'static str; 2],
    previous: [&'static str; 2],
}

impl ClusterShape {
    fn random_command(&mut self, rng: &mut SeededRng) -> ScenarioCommand {
        match rng.below(10) {
            0 | 1 => {
                let others: &[u32] = match self.masters {
                    3 => &[1, 5, 5],
                    _ => &[3],
                };
                let count = rng.pick(others);
                self.most_masters = self.masters.max(count);
                self.fewest_masters = self.masters.min(count);
                self.masters = count;
                ScenarioCommand::Scale(self.names[0], count)
            }
            2 => {
                let worker = self.worker(rng);
                let master = self.master(rng);
                let lost = if self.masters < 3 { worker.clone() } else { master };
                rng.pick(&[ScenarioCommand::Replace(worker), ScenarioCommand::Lose(lost)])
            }
            3 => ScenarioCommand::Rotate,
            _ => self.common_command(rng),
        }
    }

    fn common_command(&mut self, rng: &mut SeededRng) -> ScenarioCommand {
        match rng.below(10) {
            0..=2 => {
                let (component, setting) =
                    rng.pick(&[("runtime", "level"), ("runtime", "level"), ("store", "quota")]);
                ScenarioCommand::Configure(component, setting, rng.count(100, 999))
            }
            3 => ScenarioCommand::Upgrade(rng.pick(&["store", "runtime", "engine", "gauge"])),
            4 if self.removed => {
                self.removed = false;
                ScenarioCommand::Reinstall
            }
            4 => {
                self.removed = true;
                let panel: &[&str] = &["panel"];
                ScenarioCommand::Remove(rng.pick(&[panel, &["panel", "gauge"], &["edge"]]))
            }
            5 | 6 => {
                self.agents = rng.count(1, 5);
                ScenarioCommand::Scale(self.names[1], self.agents)
            }
            7 => ScenarioCommand::Lose(self.worker(rng)),
            _ if self.maintenance => self.maintenance_command(rng),
            _ => ScenarioCommand::Reapply,
        }
    }

    fn maintenance_command(&mut self, rng: &mut SeededRng) -> ScenarioCommand {
        if rng.percent(60) {
            let availabilities = [Availability::Drained, Availability::Cordoned, Availability::Active];
            return ScenarioCommand::SetAvailability(self.worker(rng), rng.pick(&availabilities));
        }
        if rng.percent(40) {
            return ScenarioCommand::Recover;
        }
        let (group, names) = rng.pick(&[(0, MASTER_GROUPS), (1, AGENT_GROUPS)]);
        let previous = self.names[group];
        self.names[group] = if previous == names[0] { names[1] } else { names[0] };
        ScenarioCommand::Rename(previous, self.names[group])
    }

    /// The current or, at random, the previous name of a group.
    fn group_name(&self, group: usize, rng: &mut SeededRng) -> &'static str {
        let name = self.names[group];
        let previous = self.previous[group];
        if name != previous && rng.percent(50) { previous } else { name }
    }

    fn worker(&self, rng: &mut SeededRng) -> NodeName {
        if self.edges > 0 && rng.percent(30) {
            return node_name("edges", rng.count(1, self.edges));
        }
        node_name(self.group_name(1, rng), rng.count(1, self.agents))
    }

    fn node(&self, rng: &mut SeededRng) -> NodeName {
        if rng.percent(50) { self.master(rng) } else { self.worker(rng) }
    }

    fn master(&self, rng: &mut SeededRng) -> NodeName {
        node_name(self.group_name(0, rng), rng.count(1, self.most_masters))
    }

    /// Generates the faults for a command. A third of the steps have none.
    fn random_step(&self, command: ScenarioCommand, rng: &mut SeededRng) -> ScenarioStep {
        let mut step = ScenarioStep {
            command,
            kills: Vec::new(),
            concurrent_after_ms: None,
            faults: Vec::new(),
            delay_ms: 0,
        };
        if rng.percent(33) {
            return step;
        }
        if rng.percent(25) {
            step.delay_ms = rng.between(1_000, 120_000);
        }
        // Make the loss of a master more likely while the masters are changing.
        if step.command.changes_masters() && self.can_lose(&step) && rng.percent(25) {
            step.faults.push(Fault::Node(self.master(rng), rng.below(40_000), InjectedNodeFault::Lost));
        }
        for _ in 0..rng.between(1, 3) {
            match rng.below(10) {
                0 | 1 => {
                    let point =
                        rng.pick(&[KillPoint::Before, KillPoint::AfterEffect, KillPoint::AfterResponse]);
                    step.kills
                        .push((usize::try_from(rng.below(140)).expect("the value fits in usize"), point));
                }
                // Add a second CLI, except in a rotation (the keyring has one writer) or a membership change.
                2 if !step.changes_members() && step.command != ScenarioCommand::Rotate => {
                    step.concurrent_after_ms = Some(rng.below(20_000));
                }
                2 => {}
                3 => {
                    let probability = |rng: &mut SeededRng| f64::from(rng.count(0, 40)) / 100.0;
                    let calls = Fault::FlakyCalls(probability(rng), probability(rng));
                    let gone = Fault::MachineCallsFail(self.worker(rng));
                    step.faults.push(rng.pick(&[calls.clone(), calls, gone]));
                }
                4 => step.faults.push(rng.pick(&[
                    Fault::Stale(60_000),
                    Fault::Stale(5_000),
                    Fault::ObserveFails(0.5),
                    Fault::ObserveFails(1.0),
                ])),
                5 => {
                    let begin = rng.below(60_000);
                    step.faults.push(rng.pick(&[
                        Fault::CliDiskFull(begin, begin + 30_000),
                        Fault::CliClockSkew(CLOCK_SKEW_MS),
                        Fault::CliClockSkew(-CLOCK_SKEW_MS),
                    ]));
                }
                _ => {
                    let can_lose_master = self.can_lose(&step);
                    let fault = self.node_fault(can_lose_master, rng);
                    step.faults.push(fault);
                }
            }
        }
        step
    }

    /// For half of the configuration changes to the `runtime` component, a fault that breaks one agent node.
    fn breaking_change_fault(&self, command: &ScenarioCommand, rng: &mut SeededRng) -> Option<Fault> {
        let ScenarioCommand::Configure("runtime", _, level) = command else { return None };
        rng.percent(50).then(|| Fault::BreaksOneNode(self.worker(rng), *level))
    }

    /// Whether `step` may lose a master: 3 or more exist, none is lost, one CLI runs, and it is no install.
    fn can_lose(&self, step: &ScenarioStep) -> bool {
        let already_loses_master = step.loses_master();
        self.fewest_masters >= 3
            && !already_loses_master
            && step.concurrent_after_ms.is_none()
            && step.command != ScenarioCommand::Install
    }

    /// Generates a node fault. A master can be lost only if `can_lose_master` is set.
    fn node_fault(&self, can_lose_master: bool, rng: &mut SeededRng) -> Fault {
        let mut node = self.node(rng);
        let at = rng.pick(&[40, 3, 8]) * rng.between(0, 1_000);
        let long = rng.between(60_000, 400_000);
        let duration_ms = rng.pick(&[long, 5_000, 20_000]);
        let component = rng.pick(&["store", "runtime", "engine", "gauge"]);
        let direction = rng.below(3);
        let fault = match rng.below(10) {
            0 | 1 => InjectedNodeFault::Off,
            9 => InjectedNodeFault::Lost,
            2 | 3 => InjectedNodeFault::Hangs(duration_ms),
            4 => InjectedNodeFault::Killed,
            5 => InjectedNodeFault::Crashes(component.parse().expect("a valid name")),
            6 => InjectedNodeFault::Partition(direction != 0, direction != 1, duration_ms),
            7 => rng.pick(&[
                InjectedNodeFault::DiskFull(duration_ms),
                InjectedNodeFault::Clock(CLOCK_SKEW_MS),
                InjectedNodeFault::Clock(-CLOCK_SKEW_MS),
            ]),
            _ => InjectedNodeFault::ServesBadData(duration_ms),
        };
        match fault {
            InjectedNodeFault::ServesBadData(_) => node = self.master(rng),
            InjectedNodeFault::Lost if can_lose_master && rng.percent(30) => node = self.master(rng),
            InjectedNodeFault::Lost => node = self.worker(rng),
            _ => {}
        }
        Fault::Node(node, at, fault)
    }
}

fn node_name(group: &str, number: u32) -> NodeName {
    format!("{group}-{number}").parse().expect("a valid name")
}
