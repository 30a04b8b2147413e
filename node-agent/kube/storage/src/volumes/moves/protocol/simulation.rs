//! Explores every order in which the masters, both nodes, a pod and faults can act during one move.
//!
//! A node reads the stage, changes its disk and reports in three separate steps. It can lose power or fail between any two.

use std::collections::BTreeSet;

use castrum_kube_api::moves::NodeReport;

use super::*;

const SOURCE: usize = 0;
const TARGET: usize = 1;
const SIDES: [Side; 2] = [Side::Source, Side::Target];

type Rules = fn(Side, MoveStage) -> &'static [(CopyState, CopyState)];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Pass {
    Idle,
    Read(MoveStage),
    Done(MoveStage),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Node {
    copy: CopyState,
    has_every_write: bool,
    runs_pod: bool,
    pass: Pass,
    finished: Option<MoveStage>,
    has_error: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct World {
    stage: MoveStage,
    ready_pods: usize,
    has_started_on_target: bool,
    nodes: [Node; 2],
}

impl World {
    fn new() -> Self {
        let target = Node {
            copy: CopyState::Incoming,
            has_every_write: false,
            runs_pod: false,
            pass: Pass::Idle,
            finished: None,
            has_error: false,
        };
        let source = Node { copy: CopyState::Active, has_every_write: true, runs_pod: true, ..target };
        Self {
            stage: MoveStage::Pending,
            ready_pods: 0,
            has_started_on_target: false,
            nodes: [source, target],
        }
    }

    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn coordinate(&mut self, observed: Observation) {
        let spec = MoveSpec {
            volumes: Vec::new(),
            source: "a".parse().unwrap(),
            target: "b".parse().unwrap(),
            timeout_seconds: 1,
        };
        let [source, target] = self.nodes.map(|node| NodeReport {
            finished: node.finished,
            error: node.has_error.then(String::new),
            ..NodeReport::default()
        });
        let progress =
            MoveProgress { stage: self.stage, ready_pods: self.ready_pods, ..MoveProgress::default() };
        let ready_pods = self.nodes.iter().filter(|node| node.runs_pod).count();
        let status = MoveStatus { progress, source, target };

        let next = next_progress(&spec, &status, &Observation { ready_pods, ..observed });
        self.stage = next.stage;
        self.ready_pods = next.ready_pods;
    }

    fn step_node(&mut self, index: usize, rules: Rules) {
        let source = self.nodes[SOURCE];
        let node = &mut self.nodes[index];
        match std::mem::replace(&mut node.pass, Pass::Idle) {
            Pass::Idle if node.finished != Some(self.stage) => node.pass = Pass::Read(self.stage),
            Pass::Read(stage) => {
                for (from, to) in rules(SIDES[index], stage) {
                    if node.copy == *from {
                        node.copy = *to;
                    }
                }
                if index == TARGET && matches!(stage, MoveStage::Copying | MoveStage::Verifying) {
                    node.has_every_write = source.has_every_write;
                }
                if !(stage == MoveStage::Stopping && node.runs_pod) {
                    node.pass = Pass::Done(stage);
                }
            }
            Pass::Done(stage) if stage == self.stage => {
                node.finished = Some(stage);
                node.has_error = false;
            }
            Pass::Idle | Pass::Done(_) => {}
        }
    }

    /// A pod can start wherever the volume is mounted, whatever the Node labels say.
    fn start_pod_and_write(&mut self, index: usize) {
        if self.is_writable(index) {
            self.nodes[index].runs_pod = true;
            self.nodes[1 - index].has_every_write = false;
            self.has_started_on_target |= index == TARGET;
        }
    }

    fn is_writable(&self, index: usize) -> bool {
        self.nodes[index].copy == CopyState::Active || self.nodes[index].runs_pod
    }

    fn successors(self, rules: Rules) -> Vec<Self> {
        let observations = [
            Observation::default(),
            Observation { is_cancelled: true, ..Observation::default() },
            Observation { source: NodeHealth::NotReady, ..Observation::default() },
            Observation { target: NodeHealth::NotReady, ..Observation::default() },
            Observation { now: 1000, ..Observation::default() },
        ];
        let mut next = observations.map(|observed| self.with(|world| world.coordinate(observed))).to_vec();
        for index in [SOURCE, TARGET] {
            next.extend([
                self.with(|world| world.step_node(index, rules)),
                self.with(|world| world.start_pod_and_write(index)),
                self.with(|world| world.nodes[index].runs_pod = false),
                self.with(|world| world.nodes[index].pass = Pass::Idle),
                self.with(|world| world.nodes[index].has_error = true),
            ]);
        }
        next
    }

    fn ends_without_further_faults(mut self, rules: Rules) -> bool {
        for _ in 0..50 {
            if self.stage.has_ended() {
                return self.nodes.iter().any(|node| node.copy == CopyState::Active);
            }
            for index in [SOURCE, TARGET] {
                self.nodes[index].runs_pod = false;
                self.step_node(index, rules);
                self.start_pod_and_write(index);
            }
            self.coordinate(Observation::default());
        }
        false
    }

    fn violation(self, rules: Rules) -> Option<&'static str> {
        let is_stale = |index| self.is_writable(index) && !self.nodes[index].has_every_write;
        let is_deleted = self.nodes[SOURCE].copy == CopyState::Deleted;
        // A user who cancels a committed move on a failed target takes over the recovery.
        let is_abandoned =
            self.stage == MoveStage::Failed && self.nodes[SOURCE].copy == CopyState::Superseded;
        if self.is_writable(SOURCE) && self.is_writable(TARGET) {
            Some("both copies are writable")
        } else if is_stale(SOURCE) || is_stale(TARGET) {
            Some("a write is lost")
        } else if is_deleted && self.ready_pods > 0 && !self.has_started_on_target {
            Some("the source is deleted too early")
        } else if !is_abandoned && !self.ends_without_further_faults(rules) {
            Some("the volume does not return")
        } else {
            None
        }
    }
}

/// Returns the stages that were reached, or the first violation.
fn explore(rules: Rules) -> Result<BTreeSet<MoveStage>, (&'static str, World)> {
    let mut seen = BTreeSet::from([World::new()]);
    let mut open = vec![World::new()];
    while let Some(world) = open.pop() {
        if let Some(violation) = world.violation(rules) {
            return Err((violation, world));
        }
        open.extend(world.successors(rules).into_iter().filter(|next| seen.insert(*next)));
    }
    Ok(seen.iter().map(|world| world.stage).collect())
}

#[test]
fn no_order_of_faults_loses_a_write_or_makes_both_copies_writable() {
    let stages = explore(copy_changes).unwrap();
    assert!(stages.contains(&MoveStage::Succeeded) && stages.contains(&MoveStage::Reverting));
}

#[test]
fn wrong_rules_are_detected() {
    let wrong: [Rules; 4] = [
        |side, stage| if stage == MoveStage::Stopping { &[] } else { copy_changes(side, stage) },
        |side, stage| if stage == MoveStage::Reverting { &[] } else { copy_changes(side, stage) },
        |side, stage| match (side, stage) {
            (Side::Target, MoveStage::Verifying) => copy_changes(side, MoveStage::Starting),
            _ => copy_changes(side, stage),
        },
        |side, stage| match (side, stage) {
            (Side::Source, MoveStage::Starting) => copy_changes(side, MoveStage::Cleaning),
            _ => copy_changes(side, stage),
        },
    ];
    for (number, rules) in wrong.into_iter().enumerate() {
        assert!(explore(rules).is_err(), "rules {number}");
    }
}

#[test]
fn leftover_copy_is_never_deleted_by_its_owner_and_never_mounted_without_proof() {
    let failed = |finished| {
        castrum_kube_runtime::api::from_yaml(&format!(
            "{{progress: {{stage: Failed}}, target: {{finished: {finished}}}}}"
        ))
    };
    for (state, is_owner, last, expected) in [
        (CopyState::Incoming, false, None, Some(CopyState::Deleted)),
        (CopyState::Incoming, true, Some(failed("Verifying")), Some(CopyState::Active)),
        (CopyState::Incoming, true, Some(failed("Copying")), None),
        (CopyState::Frozen, true, Some(failed("Copying")), Some(CopyState::Active)),
        (CopyState::Frozen, true, None, None),
        (CopyState::Frozen, false, None, Some(CopyState::Superseded)),
    ] {
        assert_eq!(settled_state(state, is_owner, last.as_ref()), expected, "{state:?} {last:?}");
    }
}
