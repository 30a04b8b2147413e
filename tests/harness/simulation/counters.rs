//! Statistics of simulation runs.

use std::collections::BTreeMap;
use std::fmt;

use super::scenario::{Fault, InjectedNodeFault, ScenarioStep};

/// Counts what the simulation exercised.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counters {
    /// The number of scenarios run.
    pub scenarios: u64,
    /// The number of scenario steps run.
    pub steps: u64,
    /// Engine runs, including killed ones.
    pub runs: u64,
    /// Engine runs that the scenario killed.
    pub kills: u64,
    /// Runs in which the operator retried a rolled-back change.
    pub retries: u64,
    /// Nodes that were rolled back because another node in their rollout batch failed.
    pub batch_rollbacks: u64,
    /// The number of injected faults, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Processes that a change restarted.
    pub restarts: u64,
    /// The most masters that a rollout took down at once.
    pub masters_down: usize,
    /// The most non-master nodes that a rollout took down at once.
    pub workers_down: usize,
    /// Events in the simulated world.
    pub events: u64,
}

impl Counters {
    /// Counts a scenario step and its faults.
    pub(super) fn count_step(&mut self, step: &ScenarioStep) {
        self.steps += 1;
        if step.concurrent_after_ms.is_some() {
            *self.faults.entry("concurrent CLI").or_default() += 1;
        }
        for fault in &step.faults {
            *self.faults.entry(fault_label(fault)).or_default() += 1;
        }
    }

    /// Adds the counts of another simulation.
    pub fn add(&mut self, other: &Self) {
        self.scenarios += other.scenarios;
        self.steps += other.steps;
        self.runs += other.runs;
        self.kills += other.kills;
        self.retries += other.retries;
        self.batch_rollbacks += other.batch_rollbacks;
        for (fault, times) in &other.faults {
            *self.faults.entry(fault).or_default() += times;
        }
        self.restarts += other.restarts;
        self.masters_down = self.masters_down.max(other.masters_down);
        self.workers_down = self.workers_down.max(other.workers_down);
        self.events += other.events;
    }
}

fn fault_label(fault: &Fault) -> &'static str {
    match fault {
        Fault::FlakyCalls(..) => "failed calls or lost responses",
        Fault::MachineCallsFail(_) => "all calls for one machine fail",
        Fault::Stale(_) => "stale observations",
        Fault::ObserveFails(_) => "failed observations",
        Fault::CliDiskFull(..) => "CLI disk full",
        Fault::CliClockSkew(_) => "CLI clock skew",
        Fault::BreaksOneNode(..) => "change breaks one node",
        Fault::Node(_, _, node_fault) => match node_fault {
            InjectedNodeFault::Off => "power cut",
            InjectedNodeFault::Lost => "machine lost",
            InjectedNodeFault::Hangs(_) => "node hangs",
            InjectedNodeFault::Killed => "agent killed",
            InjectedNodeFault::Crashes(_) => "process crash",
            InjectedNodeFault::Partition(true, true, _) => "partition",
            InjectedNodeFault::Partition(..) => "one-way partition",
            InjectedNodeFault::DiskFull(_) => "node disk full",
            InjectedNodeFault::ServesBadData(_) => "master serves bad data",
            InjectedNodeFault::Clock(_) => "node clock skew",
        },
    }
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scenarios, steps, runs, kills, retries, restarts, masters_down, workers_down, .. } = self;
        let events = self.events;
        writeln!(
            f,
            "{scenarios} scenarios with {steps} steps: {runs} runs ({kills} killed, {retries} retries), \
             {events} events"
        )?;
        let most = format!("{masters_down} masters, {workers_down} agents");
        writeln!(
            f,
            "{restarts} restarts caused by changes; most nodes taken down at once by a rollout: {most}"
        )?;
        writeln!(f, "{} nodes were rolled back with their batch", self.batch_rollbacks)?;
        for (fault, times) in &self.faults {
            writeln!(f, "{times:>8} {fault}")?;
        }
        Ok(())
    }
}
