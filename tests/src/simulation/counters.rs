//! What a hunt has seen, in numbers.

use std::collections::BTreeMap;
use std::fmt;

use super::scenario::{Act, Fault, Harm};

/// Counts of a hunt.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tally {
    /// Lives.
    pub lives: u64,
    /// Their acts.
    pub acts: u64,
    /// Runs of the engine, those included that died.
    pub runs: u64,
    /// Runs that died.
    pub deaths: u64,
    /// Runs in which somebody asked that a change be tried again.
    pub retries: u64,
    /// Nodes that were told to go back with their batch.
    pub recalls: u64,
    /// Faults of each kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Processes that were replaced by a change.
    pub restarts: u64,
    /// The most masters that were down by our hand at one time.
    pub masters_down: usize,
    /// The most other nodes that were.
    pub workers_down: usize,
    /// Things that happened.
    pub happenings: u64,
}

impl Tally {
    /// Counts an act and its faults.
    pub(super) fn act(&mut self, act: &Act) {
        self.acts += 1;
        if act.beside.is_some() {
            *self.faults.entry("second installer").or_default() += 1;
        }
        for fault in &act.faults {
            *self.faults.entry(word(fault)).or_default() += 1;
        }
    }

    /// Adds what another hunt has seen.
    pub fn add(&mut self, other: &Self) {
        self.lives += other.lives;
        self.acts += other.acts;
        self.runs += other.runs;
        self.deaths += other.deaths;
        self.retries += other.retries;
        self.recalls += other.recalls;
        for (fault, times) in &other.faults {
            *self.faults.entry(fault).or_default() += times;
        }
        self.restarts += other.restarts;
        self.masters_down = self.masters_down.max(other.masters_down);
        self.workers_down = self.workers_down.max(other.workers_down);
        self.happenings += other.happenings;
    }
}

fn word(fault: &Fault) -> &'static str {
    match fault {
        Fault::Calls(..) => "calls that fail or lose their answer",
        Fault::Dead(_) => "a machine's calls never work",
        Fault::Stale(_) => "stale looks",
        Fault::Blind(_) => "blind looks",
        Fault::OwnDisk(..) => "installer's disk full",
        Fault::OwnClock(_) => "installer's clock off",
        Fault::Odd(..) => "a change that one node is not well with",
        Fault::Node(_, _, harm) => match harm {
            Harm::Off => "power cut",
            Harm::Lost => "machine lost",
            Harm::Hangs(_) => "node hangs",
            Harm::Killed => "agent killed",
            Harm::Crashes(_) => "process ends",
            Harm::Cut(true, true, _) => "partition",
            Harm::Cut(..) => "partition one way",
            Harm::DiskFull(_) => "node's disk full",
            Harm::Lies(_) => "lying master",
            Harm::Clock(_) => "node's clock off",
        },
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { lives, acts, runs, deaths, retries, restarts, masters_down, workers_down, .. } = self;
        let happenings = self.happenings;
        writeln!(
            f,
            "{lives} lives with {acts} acts: {runs} runs, {deaths} of them killed, {retries} to try a change again; {happenings} \
             happenings"
        )?;
        let most = format!("{masters_down} masters, {workers_down} others");
        writeln!(f, "{restarts} restarts by a change; the most down at once by our hand: {most}")?;
        writeln!(f, "{} nodes were told to go back with their batch", self.recalls)?;
        for (fault, times) in &self.faults {
            writeln!(f, "{times:>8} {fault}")?;
        }
        Ok(())
    }
}
