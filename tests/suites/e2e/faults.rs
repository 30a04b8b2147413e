//! Injects faults on real nodes during rollouts: a killed CLI, power loss, a frozen canary, network
//! partitions, full disks and clock skew.
//!
//! A monitor probes the cluster and writes to etcd throughout. No more nodes may be down than the rollout
//! limits allow, and the next `apply` must finish the rollout.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::Duration;

use castrum_model::manifest::Manifest;
use castrum_model::names::NodeName;
use castrum_planner::event::{Event, EventKind};
use castrum_planner::plan::StepId;
use castrum_planner::record::ClusterRecord;
use castrum_provider::{PowerState, Publication};
use castrum_tests::print_uncaptured;

use super::killed::{KillPoint, kill_when};
use super::{APPLY, DESTROY};
use crate::world::{
    APPLY_TIMEOUT, AvailabilityMonitor, FollowedRun, Partition, RunOutput, RunningProcess, TestCluster,
    block_on, is_component_phase, is_event, is_step_event, run_scenarios, scenario, setup,
};

const GROUPS: &[(&str, &str, u32)] = &[("masters", "master", 3), ("public", "public-agent", 2)];
/// Timeouts that cover a restart on a busy machine, yet are short enough for the test to wait out.
const LIMITS: &str = "rollout: { minReady: 1s }\ntimeouts: { heartbeat: 10s, ready: 20s }\n";
/// The longest acceptable gap in etcd writes. It covers a leader election, but not a loss of quorum.
const MAX_WRITE_GAP: Duration = Duration::from_secs(15);
/// Time for a node to become healthy after a partition heals.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// Exit codes for a general failure, a failed preflight check, a failed health check and a partial success.
const FAILED: i32 = 1;
const PREFLIGHT: i32 = 11;
const HEALTH: i32 = 23;
const PARTIAL: i32 = 30;

#[test]
#[expect(clippy::redundant_closure_for_method_calls, reason = "a method path has one fixed lifetime")]
fn faults_during_rollouts_stay_within_availability_limits() {
    let world = TestCluster::new("faults", GROUPS, "");
    // Otherwise a canary could finish its update between two heartbeats, before a fault can hit it.
    world.edit_stack("web/unit.service.hbs", "ExecStart=", "ExecStartPre=sleep 3\nExecStart=");
    let blueprint = fs::read_to_string(world.blueprint()).expect("a blueprint");
    let monitor = RefCell::new(None);
    let monitored = |world: &TestCluster, inject: fn(&FaultTest)| {
        let monitor = monitor.borrow();
        let monitor = monitor.as_ref().expect("the monitor runs");
        FaultTest { world, monitor, blueprint: &blueprint }.assert_available_during(inject);
    };

    run_scenarios(
        "faults",
        &world,
        &[
            APPLY,
            setup("monitor", &|world| *monitor.borrow_mut() = Some(AvailabilityMonitor::start(world))),
            scenario("killed CLI", &|world| monitored(world, |faults| faults.kill_cli_at_each_step())),
            scenario("power loss and frozen canary", &|world| {
                monitored(world, |faults| faults.power_loss_and_frozen_canary());
            }),
            // The runs with the full disk finish the rollout that the partitions have stopped.
            scenario("partitions and full disk", &|world| {
                monitored(world, |faults| {
                    faults.partition_masters();
                    faults.fill_cli_disk();
                });
            }),
            scenario("clock skew", &|world| monitored(world, |faults| faults.skew_cli_clock())),
            scenario("no lost write", &|_| assert_no_write_lost(monitor.take().expect("the monitor runs")))
                .needs(&["killed CLI"]),
            DESTROY,
        ],
    );
}

fn assert_no_write_lost(monitor: AvailabilityMonitor) {
    let (written, found) = monitor.finish();
    print_uncaptured(format!(
        "{written} writes were acknowledged, and the masters have these key counts: {found:?}"
    ));
    assert!(written > 100 && found.len() == 3 && found.values().all(|found| *found >= written), "{found:?}");
}

struct FaultTest<'w> {
    world: &'w TestCluster,
    monitor: &'w AvailabilityMonitor,
    /// The blueprint that the cluster was created from.
    blueprint: &'w str,
}

impl FaultTest<'_> {
    /// Runs `inject`, then asserts that the cluster stayed available and has converged.
    fn assert_available_during(&self, inject: fn(&FaultTest)) {
        let samples = self.monitor.samples();
        inject(self);

        let stats = self.monitor.since(samples);
        print_uncaptured(format!("faults: {stats}"));
        assert!(stats.samples > 10 && stats.min_masters() >= 2 && stats.min_public() >= 1, "{stats}");
        assert!(stats.longest_write_gap < MAX_WRITE_GAP, "{stats}");
        self.world.assert_converged();
    }

    /// Writes a blueprint with a new etcd quota, which restarts etcd, and a new greeting, which restarts
    /// the web servers.
    fn change_settings(&self, quota: u64, page: u16) {
        let quota = 2_147_483_648 + (quota << 20);
        let settings = format!(
            "stack: {{ name: ./stack, settings: {{ etcd: {{ quotaBytes: {quota} }}, web: {{ greeting: hello-{page} }} }} }}\n{LIMITS}"
        );
        let text = self.blueprint.replace("stack: { name: ./stack }\n", &settings);
        assert_ne!(text, self.blueprint);
        fs::write(self.world.blueprint(), text).expect("the file is written");
    }

    /// Starts an `apply` and waits until a node of `group` gets its new manifest. Returns the run and that
    /// node's name.
    fn apply_until_published(&self, group: &str) -> (FollowedRun, String) {
        let mut apply = self.world.follow(&["apply", "--yes"]);
        let node = apply.find("a node's manifest to be published", |event| published_node(event, group));
        (apply, node)
    }

    /// The systemd invocation ID of `component` on each node of `group`. Works even if the node is
    /// partitioned.
    fn invocation_ids(&self, component: &str, group: &str) -> BTreeMap<String, String> {
        let line = format!("systemctl show --property=InvocationID --value castrum-{component}.service");
        let nodes = self.world.nodes().iter().filter(|node| node.starts_with(group));
        nodes.map(|node| (node.clone(), self.world.exec(node, &line))).collect()
    }

    /// Kills the CLI at each kind of step in a rollout.
    fn kill_cli_at_each_step(&self) {
        self.change_settings(1, 1);
        for (kill_point, matches_event) in KILL_POINTS {
            kill_when(self.world, kill_point, *matches_event);
        }
        self.world.apply_ok();
        self.publish_to_one_master();
    }

    /// Sets up a state that a kill rarely leaves: only one master has a node's new manifest, and the node
    /// polls a different master.
    fn publish_to_one_master(&self) {
        let world = self.world;
        let node: NodeName = "public-2".parse().expect("a valid name");
        let heartbeat_age = |master: &&str| {
            let heartbeats = block_on(world.master(master).watch(0)).expect("an answer").statuses;
            heartbeats
                .iter()
                .find(|heartbeats| heartbeats.status.node == node)
                .map_or(u64::MAX, |heartbeats| heartbeats.age_ms)
        };
        let other = ["masters-1", "masters-2", "masters-3"]
            .into_iter()
            .max_by_key(heartbeat_age)
            .expect("there are masters");
        let published = block_on(world.master(other).manifest(&node)).expect("its manifest");
        let generation = published.generation + 1;
        let manifest = Manifest {
            generation,
            ..world.trust().verify_manifest(&published).expect("the manifest has a valid signature")
        };
        let next =
            world.trust().sign(&[Publication { manifest: manifest.into(), content: published.content }]);
        let answer = block_on(world.master(other).publish(&next.expect("signed"))).expect("an answer");
        assert!(answer.refused.is_empty(), "{answer:?}");
        let planned = world.start(&["plan"]).wait(APPLY_TIMEOUT);
        let holders =
            || world.watch().iter().filter(|it| it.published[&node].generation == generation).count();
        assert_eq!(
            (planned.code, holders()),
            (0, 1),
            "`plan` should not replicate manifests\n{}",
            planned.tail()
        );
        world.apply_ok();
        assert_eq!(holders(), 3);
        world.await_healthy(MAX_WRITE_GAP, &[node.as_str()], |status| status.generation == generation);
    }

    /// Cuts a master's power during its update, so that the run must power it on. Then freezes a canary
    /// during its update.
    fn power_loss_and_frozen_canary(&self) {
        self.change_settings(2, 2);
        let (mut apply, master) = self.apply_until_published("masters-");
        self.world.cut_power(&master);
        let samples = self.monitor.samples();
        let canary =
            apply.find("a canary's manifest to be published", |event| published_node(event, "public-"));
        eprintln!("  {master} lost power during its update: {}", self.monitor.since(samples));
        let other = self.invocation_ids("web", "public-");
        self.world.set_power(&[&canary], PowerState::Paused);
        let ran = apply.run.wait(APPLY_TIMEOUT);
        eprintln!("  {canary} froze during its update: code {} after {:?}", ran.code, ran.took);
        self.world.set_power(&[&canary], PowerState::On);
        let now = self.invocation_ids("web", "public-");
        assert!(
            other.iter().all(|(node, start)| *node == canary || now[node] == *start),
            "the rollout continued past the frozen canary"
        );
        assert!(ran.code == HEALTH || ran.code == PARTIAL, "{}", ran.tail());
        assert!(ran.stderr.contains(&canary), "the output does not name the canary\n{}", ran.tail());
        self.world.apply_ok();
    }

    /// Partitions a master during its update. The rollout must not touch another master meanwhile.
    fn partition_masters(&self) {
        for (quota, partition) in [(3, Partition::Full), (4, Partition::Outbound), (5, Partition::Inbound)] {
            self.change_settings(quota, 2);
            let (apply, master) = self.apply_until_published("masters-");
            self.world.partition(&master, partition);
            let samples = self.monitor.samples();
            let before = self.invocation_ids("etcd", "masters-");
            let ran = apply.run.wait(APPLY_TIMEOUT);
            let stats = self.monitor.since(samples);
            let after = self.invocation_ids("etcd", "masters-");
            self.world.heal_partitions();
            eprintln!("  {master} cut off ({partition:?}): code {} after {:?}; {stats}", ran.code, ran.took);
            assert!(ran.code == HEALTH || ran.code == PARTIAL, "{}", ran.tail());
            assert!(ran.stderr.contains(&master), "the output does not name the master\n{}", ran.tail());
            let others = |(node, start): (&String, &String)| *node == master || after[node] == *start;
            assert!(before.iter().all(others), "etcd was restarted on another master: {before:?} {after:?}");
            // Ignores the public agents, which may miss a probe on a busy machine. The caller checks that
            // at least one public agent always serves.
            let mut others = stats.unavailable.iter().filter(|node| node.starts_with("masters-"));
            assert!(others.all(|node| *node == master), "{stats}");
            let nodes: Vec<&str> = self.world.nodes().iter().map(String::as_str).collect();
            self.world.await_healthy(RECOVERY_TIMEOUT, &nodes, |_| true);
        }
    }

    /// Fills the CLI's disk before one run, and again in the middle of another.
    fn fill_cli_disk(&self) {
        self.change_settings(6, 2);
        let dir = self.world.dir();
        let small = self.world.dir().join("small");
        fs::create_dir_all(&small).expect("a directory");
        let castrum = self.world.castrum_in(&small);
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "--propagation", "private", "sh", "-c", FULL_DISK_SCRIPT])
            .arg(castrum.get_program());
        command.arg(dir).arg(&small).current_dir(dir);
        for (name, value) in castrum.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        let read = |name: &str| fs::read_to_string(dir.join(name)).expect("the file is readable");
        let before = read(".castrum/state.json");
        let ran = RunningProcess::start(command, dir).wait(APPLY_TIMEOUT);
        eprintln!(
            "  disk full at start, full mid-run, not full: exit codes {:?} after {:?}",
            ran.stdout, ran.took
        );
        assert_eq!(
            ran.stdout,
            format!("{FAILED}\n{FAILED}\n0\n"),
            "{}\n{}\n{}",
            read("full"),
            read("filled"),
            read("freed")
        );
        for (name, file) in [("full", "./.castrum/inputs/"), ("filled", "./.castrum/state.json")] {
            let expected_texts = [file, "No space left on device", "free up disk space"];
            assert!(expected_texts.iter().all(|expected| read(name).contains(expected)), "{}", read(name));
            ClusterRecord::from_text(&read(&format!("{name}.lock"))).expect("a valid lock file");
        }
        assert_eq!(read("full.lock"), before);
    }

    /// Runs the CLI with its clock ten minutes ahead while a node joins, then ten minutes behind during a
    /// rollout.
    fn skew_cli_clock(&self) {
        let agents = "  agents: { role: agent, count: 1 }\nstack:";
        for (offset, direction, page) in [("+600s", "ahead of", 4), ("-600s", "behind", 5)] {
            self.change_settings(6, page);
            self.world.edit("stack:", agents);
            let preflight = self.run_with_clock_offset(offset, &["preflight"]);
            assert_eq!(preflight.code, PREFLIGHT, "{}", preflight.tail());
            for expected in ["the clock of this machine is ", direction, "enable time synchronization"] {
                assert!(
                    preflight.stdout.contains(expected),
                    "the output lacks `{expected}`\n{}",
                    preflight.tail()
                );
            }
            let ran = self.run_with_clock_offset(offset, &["apply", "--yes"]);
            assert_eq!(ran.code, 0, "{}", ran.tail());
            eprintln!("  changed at {offset} after {:?}", ran.took);
            self.world.assert_converged();
        }
        self.world.await_healthy(RECOVERY_TIMEOUT, &["agents-1"], |_| true);
    }

    fn run_with_clock_offset(&self, offset: &str, args: &[&str]) -> RunOutput {
        let mut command = self.world.castrum_in(self.world.dir());
        command.args(args).env("LD_PRELOAD", FAKE_TIME).env("FAKETIME", offset);
        command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("NO_FAKE_STAT", "1");
        RunningProcess::start(command, self.world.dir()).wait(APPLY_TIMEOUT)
    }
}

/// The path of libfaketime, which shifts the clock of a process that preloads it.
const FAKE_TIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";

/// Runs `apply` in a copy of the project on a small tmpfs. `$0` is the binary, `$1` the project directory,
/// and `$2` the mount point.
const FULL_DISK_SCRIPT: &str = r#"
set -u
mount -t tmpfs -o size=8m small "$2" && cd "$2" || exit 1
cp -a "$1/cluster.yaml" "$1/castrum.lock" "$1/.castrum" "$1/stack" . || exit 1
fill() { dd if=/dev/zero of=filled bs=4k 2>/dev/null; }
fill
"$0" apply --yes >"$1/full" 2>&1; echo $?
cp .castrum/state.json "$1/full.lock"; rm filled
lines=$(wc -l <.castrum/journal.jsonl)
"$0" apply --yes >"$1/filled" 2>&1 & run=$!
until tail -n +$((lines + 1)) .castrum/journal.jsonl | grep -q '"step-done","id":{"text":"publish masters-'; do
    kill -0 $run 2>/dev/null || break; sleep 0.1
done
fill
wait $run; echo $?
cp .castrum/state.json "$1/filled.lock"; rm filled
"$0" apply --yes >"$1/freed" 2>&1; echo $?
cp -a castrum.lock .castrum "$1/"
"#;

/// Kill points in rollout order, so that each can still be reached after the previous kill.
const KILL_POINTS: &[KillPoint] = &[
    ("the run has started", |event| is_event(event, "run-started")),
    ("the desired configuration is in the lock file", |event| is_event(event, "refreshed")),
    ("a master's manifest is being published", |event| {
        is_step_event(event, "step-started", "publish masters-")
    }),
    ("a master has its manifest", |event| is_step_event(event, "step-done", "publish masters-")),
    ("etcd is restarting", |event| is_component_phase(event, "etcd", "starting")),
    ("a canary's manifest is being published", |event| {
        is_step_event(event, "step-started", "publish public-")
    }),
    ("the canary is starting", |event| is_component_phase(event, "web", "starting")),
];

/// Returns the node's name if `event` reports a published manifest for a node of `group`.
fn published_node(event: &Event, group: &str) -> Option<String> {
    let EventKind::StepDone { id: StepId::Publish { node, .. }, .. } = &event.kind else { return None };
    node.as_str().starts_with(group).then(|| node.to_string())
}
