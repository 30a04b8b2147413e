//! Draws random faults, and causes them.

use std::thread::sleep;
use std::time::Duration;

use castrum_tests::print_uncaptured;
use castrum_tests::simulation::rng::SeededRng;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::kubernetes::workloads::{CHANGE_TIMEOUT, ETCDCTL};
use crate::outages::{MASTERS, address_holder};
use crate::world::{APPLY_TIMEOUT, Partition, RunningProcess, TestCluster, is_step_event, poll_until};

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
        victim: Victim,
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

#[derive(Debug)]
pub(super) enum Victim {
    Unit {
        node: String,
        unit: &'static str,
    },
    EtcdLeader,
    /// The API server behind the virtual address.
    ActiveApiServer,
}

impl Victim {
    fn draw(rng: &mut SeededRng, nodes: &[String]) -> Self {
        let node = rng.pick(nodes);
        let hits_control_plane = MASTERS.contains(&node.as_str()) && rng.percent(70);
        let unit = rng.pick(if hits_control_plane { MASTER_UNITS } else { NODE_UNITS });
        Self::Unit { node, unit }
    }

    fn send(&self, world: &TestCluster, signal: &str) {
        let (node, unit) = match self {
            Self::Unit { node, unit } => (node.as_str(), *unit),
            Self::EtcdLeader => (etcd_leader(world), "etcd"),
            Self::ActiveApiServer => (address_holder(world), "kube-apiserver"),
        };

        print_uncaptured(format!("chaos: sending SIG{signal} to {unit} on {node}"));
        world.exec(node, &format!("systemctl kill --kill-whom=main --signal={signal} castrum-{unit}"));
    }
}

impl Fault {
    /// Fifteen faults in random order, which cover every kind of fault, partition, victim and command.
    pub(super) fn shuffled_deck(rng: &mut SeededRng, nodes: &[String]) -> Vec<Self> {
        let power_cycle = format!("node power cycle {} --yes", rng.pick(nodes));
        let backup = "backup create --component etcd".to_owned();
        let mut deck = vec![
            Self::PowerCut { nodes: draw_nodes(rng, nodes), duration: draw_duration(rng) },
            Self::PowerCut { nodes: draw_nodes(rng, nodes), duration: draw_duration(rng) },
            Self::FullDisks { nodes: draw_nodes(rng, nodes), duration: draw_duration(rng) },
            Self::KilledApply { delay: draw_delay(rng) },
            Self::KilledCommand { line: backup, delay: draw_delay(rng) / 3 },
            Self::KilledCommand { line: power_cycle, delay: draw_delay(rng) },
        ];

        for cut in [Partition::Full, Partition::Inbound, Partition::Outbound] {
            deck.push(Self::Partition { node: rng.pick(nodes), cut, duration: draw_duration(rng) });
        }
        for signal in ["KILL", "STOP"] {
            let victims = [Victim::EtcdLeader, Victim::ActiveApiServer, Victim::draw(rng, nodes)];
            deck.extend(victims.map(|victim| Self::Signal { victim, signal }));
        }

        deck.sort_by_cached_key(|_| rng.below(u64::MAX));
        deck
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
            Self::Signal { victim, signal } => victim.send(world, signal),
            Self::KilledApply { delay } => kill_after(start_rollout(world), *delay),
            Self::KilledCommand { line, delay } => {
                kill_after(world.start(&line.split(' ').collect::<Vec<_>>()), *delay);
            }
        }
    }
}

fn etcd_leader(world: &TestCluster) -> &'static str {
    let leads = |master: &&str| {
        let output = world.exec(master, &format!("{ETCDCTL} endpoint status --write-out=json || true"));
        let members: Value = serde_json::from_str(&output).unwrap_or_default();
        let status = &members[0]["Status"];
        status["leader"].is_u64() && status["leader"] == status["header"]["member_id"]
    };

    poll_until(CHANGE_TIMEOUT, "etcd to have a leader", || {
        MASTERS.into_iter().find(leads).ok_or_else(|| "no member leads".to_owned())
    })
}

/// Both shorter and longer than the heartbeat timeouts of Castrum and Kubernetes.
fn draw_duration(rng: &mut SeededRng) -> Duration {
    Duration::from_secs(rng.between(10, 70))
}

fn draw_delay(rng: &mut SeededRng) -> Duration {
    Duration::from_millis(rng.between(2_000, 12_000))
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
