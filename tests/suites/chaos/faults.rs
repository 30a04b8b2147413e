//! Draws random faults, and causes them.

use std::thread::sleep;
use std::time::Duration;

use castrum_tests::print_uncaptured;
use castrum_tests::simulation::rng::SeededRng;
use jiff::Timestamp;
use serde_json::json;

use crate::outages::MASTERS;
use crate::world::{APPLY_TIMEOUT, Partition, RunningProcess, TestCluster, is_step_event};

/// The units with a long-running process, without the prefix `castrum-`.
const NODE_UNITS: &[&str] = &["agent", "api-proxy", "containerd", "coredns", "kube-proxy", "kubelet"];
const MASTER_UNITS: &[&str] =
    &["etcd", "keepalived", "kube-apiserver", "kube-controller-manager", "kube-scheduler"];

#[derive(Debug)]
pub(super) enum Fault {
    PowerCut {
        nodes: Vec<String>,
        duration: Duration,
    },
    Partition {
        node: String,
        cut: Partition,
        duration: Duration,
    },
    FullDisks {
        nodes: Vec<String>,
        duration: Duration,
    },
    /// Kills or freezes the main process of a unit.
    Signal {
        node: String,
        unit: &'static str,
        signal: &'static str,
    },
    /// The delay starts when `apply` publishes its first manifest.
    KilledApply {
        delay: Duration,
    },
    KilledCommand {
        line: String,
        delay: Duration,
    },
}

impl Fault {
    /// Power cuts, partitions, full disks, killed processes, frozen processes and killed commands are equally likely.
    pub(super) fn draw(rng: &mut SeededRng, nodes: &[String]) -> Self {
        let node = rng.pick(nodes);
        // Both shorter and longer than the heartbeat timeouts of Castrum and Kubernetes.
        let duration = Duration::from_secs(rng.between(10, 70));

        match rng.below(6) {
            0 => Self::PowerCut { nodes: draw_nodes(rng, nodes), duration },
            1 => {
                let cut = rng.pick(&[Partition::Full, Partition::Inbound, Partition::Outbound]);
                Self::Partition { node, cut, duration }
            }
            2 => Self::FullDisks { nodes: draw_nodes(rng, nodes), duration },
            3 => Self::draw_signal(rng, node, "KILL"),
            4 => Self::draw_signal(rng, node, "STOP"),
            _ => Self::draw_killed_command(rng, &node),
        }
    }

    fn draw_signal(rng: &mut SeededRng, node: String, signal: &'static str) -> Self {
        let hits_control_plane = MASTERS.contains(&node.as_str()) && rng.percent(70);
        let unit = rng.pick(if hits_control_plane { MASTER_UNITS } else { NODE_UNITS });
        Self::Signal { node, unit, signal }
    }

    fn draw_killed_command(rng: &mut SeededRng, node: &str) -> Self {
        let delay = Duration::from_millis(rng.between(2_000, 12_000));
        match rng.below(3) {
            0 => Self::KilledApply { delay },
            1 => Self::KilledCommand { line: "backup create --component etcd".to_owned(), delay: delay / 3 },
            _ => Self::KilledCommand { line: format!("node power cycle {node} --yes"), delay },
        }
    }

    /// Causes the fault. Before it returns, it removes a cause that no software could remove.
    pub(super) fn inject(&self, world: &TestCluster) {
        match self {
            Self::PowerCut { nodes, duration } => {
                for node in nodes {
                    world.cut_power(node);
                }
                sleep(*duration);
                for node in nodes {
                    world.power_on(node);
                }
            }
            Self::Partition { node, cut, duration } => {
                world.partition(node, *cut);
                sleep(*duration);
                world.heal_partitions();
            }
            Self::FullDisks { nodes, duration } => {
                for node in nodes {
                    world.fill_data_disk(node);
                }
                sleep(*duration);
                for node in nodes {
                    world.free_data_disk(node);
                }
            }
            Self::Signal { node, unit, signal } => {
                world
                    .exec(node, &format!("systemctl kill --kill-whom=main --signal={signal} castrum-{unit}"));
            }
            Self::KilledApply { delay } => kill_after(start_rollout(world), *delay),
            Self::KilledCommand { line, delay } => {
                kill_after(world.start(&line.split(' ').collect::<Vec<_>>()), *delay);
            }
        }
    }
}

/// One node, several or all.
fn draw_nodes(rng: &mut SeededRng, nodes: &[String]) -> Vec<String> {
    let count = rng.pick(&[1, 1, 2, 3, nodes.len()]);

    let mut drawn = nodes.to_vec();
    while drawn.len() > count {
        let spared = rng.pick(&drawn);
        drawn.retain(|node| *node != spared);
    }
    drawn
}

/// Starts an `apply` that gives each scheduler a new value of a harmless flag. Returns when it publishes a manifest.
fn start_rollout(world: &TestCluster) -> RunningProcess {
    let streams = 1000 + Timestamp::now().as_second() % 7000;
    world.set(
        "stack.settings.kube-scheduler.extraArgs.http2-max-streams-per-connection",
        json!(streams.to_string()),
    );

    let mut apply = world.follow(&["apply", "--yes"]);
    apply.wait_for_event("a manifest is being published", |event| {
        is_step_event(event, "step-started", "publish ")
    });
    apply.run
}

fn kill_after(mut command: RunningProcess, delay: Duration) {
    sleep(delay);

    if command.has_ended() {
        let ran = command.wait(APPLY_TIMEOUT);
        assert_eq!(ran.code, 0, "the command failed on a healthy cluster\n{}", ran.tail());
        print_uncaptured("chaos: the command ended before the kill");
    } else {
        command.kill();
    }
}
