//! What goes wrong on real nodes in the middle of changes: an installer that is killed, a master that loses its power in its turn,
//! a canary that stands still, masters that are cut off, full disks, a wrong clock. Somebody outside looks and writes all the
//! while: no more is down than the limits allow, and the next apply finishes what was begun.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use castrum_model::manifest::Manifest;
use castrum_model::names::NodeName;
use castrum_planner::event::{Event, What};
use castrum_planner::lock::Lock;
use castrum_planner::plan::StepId;
use castrum_provider::{PowerState, Publication};
use castrum_tests::tell;

use crate::killed::{Moment, kill_when};
use crate::world::{APPLY, Cut, Followed, Ran, Running, Witness, World, block_on, is, of_component, of_step};

const GROUPS: &[(&str, &str, u32)] = &[("masters", "master", 3), ("public", "public-agent", 2)];
/// As long as a busy machine needs for a restart, and short enough to be waited for.
const LIMITS: &str = "rollout: { minReady: 1s }\ntimeouts: { heartbeat: 10s, ready: 20s }\n";
/// A store that has lost who leads it has another leader within this time; one without a majority has none.
const QUIET: Duration = Duration::from_secs(15);
/// Whoever was cut off is well again within this time.
const HEALED: Duration = Duration::from_secs(90);
/// The exit codes of what cannot be done, of what was found before anything is done, of a change that does not go on, and of something set aside.
const FAILED: i32 = 1;
const PREFLIGHT: i32 = 11;
const HEALTH: i32 = 23;
const PARTIAL: i32 = 30;

#[test]
fn faults_in_the_middle_of_changes_cost_no_more_than_the_limits_allow() {
    let world = World::new("faults", GROUPS, "");
    eprintln!("made in {:?}", world.apply_well().took);
    world.leave_a_stray_manager();
    let blueprint = fs::read_to_string(world.blueprint()).expect("a blueprint");
    let faults = Faults { blueprint, witness: Witness::of(&world), world: &world };
    faults.costs_little("killed in the middle of a change", Faults::kills);
    faults.costs_little("dead in its turn", Faults::deaths);
    faults.costs_little("cut off in its turn, and a full disk of the installer", |faults| {
        faults.cuts();
        faults.full_installer();
    });
    faults.costs_little("the disk of a canary full", Faults::full_node);
    faults.costs_little("another clock", Faults::clocks);
    let (written, found) = faults.witness.end();
    tell(format!("{written} writes were taken, and the masters have {found:?}"));
    assert!(written > 100 && found.len() == 3 && found.values().all(|found| *found >= written), "{found:?}");
    world.destroy_well();
}

struct Faults<'w> {
    world: &'w World,
    witness: Witness,
    /// The blueprint that the cluster was made from.
    blueprint: String,
}

impl Faults<'_> {
    /// What is seen while `happens` does, held to what always holds.
    fn costs_little(&self, what: &str, happens: fn(&Self)) {
        let (looks, begun) = (self.witness.looks(), Instant::now());
        happens(self);
        let seen = self.witness.since(looks);
        tell(format!("{what}: {:?}; {seen}", begun.elapsed()));
        assert!(seen.looks > 10 && seen.least_masters() >= 2 && seen.least_public() >= 1, "{what}: {seen}");
        assert!(seen.quiet < QUIET, "{what}: {seen}");
        self.nothing_is_left_to_do(what);
    }

    fn nothing_is_left_to_do(&self, what: &str) {
        self.world.apply_well();
        assert_eq!(
            self.world.journal().last_steps(),
            Vec::<String>::new(),
            "{what}: an apply after it did something"
        );
    }

    /// Declares another quota of the stores, which restarts them, and another port that services are asked on, which restarts
    /// the public agents' way in.
    fn declare(&self, quota: u64, port: u16) {
        let quota = 2_147_483_648 + (quota << 20);
        let settings = format!(
            "stack: {{ name: swarm, settings: {{ etcd: {{ quotaBytes: {quota} }}, edge: {{ servicePort: {} }} }} }}\n{LIMITS}",
            8080 + port
        );
        let text = self.blueprint.replace("stack: { name: swarm }\n", &settings);
        assert_ne!(text, self.blueprint);
        fs::write(self.world.blueprint(), text).expect("written");
    }

    /// Starts an apply, and waits until one of these nodes has been given what it is to run next; which.
    fn apply_until_turn(&self, group: &str) -> (Followed, String) {
        let mut apply = self.world.follow(&["apply", "--yes"]);
        let turn = apply.find("somebody's turn", |event| given(event, group));
        (apply, turn)
    }

    /// Which start of a component it is on each node that carries it, whatever befalls that.
    fn starts(&self, component: &str, group: &str) -> BTreeMap<String, String> {
        let line = format!("systemctl show --property=InvocationID --value castrum-{component}.service");
        let nodes = self.world.nodes().iter().filter(|node| node.starts_with(group));
        nodes.map(|node| (node.clone(), self.world.inside(node, &line))).collect()
    }

    /// Killed at each kind of step of a change.
    fn kills(&self) {
        self.declare(1, 1);
        for (moment, is_now) in MOMENTS {
            kill_when(self.world, moment, *is_now);
        }
        self.world.apply_well();
        self.half_given();
    }

    /// What a kill leaves only by chance: the next manifest of a node is on one master, and the node listens to another.
    fn half_given(&self) {
        let (world, node): (_, NodeName) = (self.world, "public-2".parse().expect("a name"));
        let silence = |master: &&str| {
            let heard = block_on(world.master(master).watch(0)).expect("an answer").statuses;
            heard.iter().find(|heard| heard.status.node == node).map_or(u64::MAX, |heard| heard.age_ms)
        };
        let other = ["masters-1", "masters-2", "masters-3"].into_iter().max_by_key(silence).expect("three");
        let held = block_on(world.master(other).manifest(&node)).expect("its manifest");
        let generation = held.generation + 1;
        let manifest = Manifest { generation, ..world.trust().understood(&held).expect("one of ours") };
        let next = world.trust().sign(&[Publication { manifest: manifest.into(), content: held.content }]);
        let answer = block_on(world.master(other).publish(&next.expect("signed"))).expect("an answer");
        assert!(answer.refused.is_empty(), "{answer:?}");
        let planned = world.start(&["plan"]).wait(APPLY);
        let holders =
            || world.watch().iter().filter(|it| it.published[&node].generation == generation).count();
        assert_eq!((planned.code, holders()), (0, 1), "who only looks changes nothing\n{}", planned.tail());
        world.apply_well();
        assert_eq!(holders(), 3);
        world.await_healthy(QUIET, &[node.as_str()], |status| status.generation == generation);
    }

    /// A master without power in its turn, which the run switches on again; then a canary that stands still in its turn.
    fn deaths(&self) {
        self.declare(2, 2);
        let (mut apply, master) = self.apply_until_turn("masters-");
        self.world.cut_power(&master);
        let looks = self.witness.looks();
        let canary = apply.find("the turn of a canary", |event| given(event, "public-"));
        eprintln!("  {master} lost its power in its turn: {}", self.witness.since(looks));
        let other = self.starts("edge", "public-");
        self.world.set_power(&[&canary], PowerState::Paused);
        let ran = apply.run.wait(APPLY);
        eprintln!("  {canary} stood still in its turn: code {} after {:?}", ran.code, ran.took);
        self.world.set_power(&[&canary], PowerState::On);
        let now = self.starts("edge", "public-");
        assert!(
            other.iter().all(|(node, start)| *node == canary || now[node] == *start),
            "another got the change"
        );
        assert!(ran.code == HEALTH || ran.code == PARTIAL, "{}", ran.tail());
        assert!(ran.stderr.contains(&canary), "it is not said\n{}", ran.tail());
        self.world.apply_well();
    }

    /// Masters that are cut off in their turn: no other is touched meanwhile.
    fn cuts(&self) {
        for (quota, cut) in [(3, Cut::Cable), (4, Cut::Out), (5, Cut::In)] {
            self.declare(quota, 2);
            let (apply, master) = self.apply_until_turn("masters-");
            self.world.cut(&master, cut);
            let (looks, before) = (self.witness.looks(), self.starts("etcd", "masters-"));
            let ran = apply.run.wait(APPLY);
            let (seen, after) = (self.witness.since(looks), self.starts("etcd", "masters-"));
            self.world.heal();
            eprintln!("  {master} cut off ({cut:?}): code {} after {:?}; {seen}", ran.code, ran.took);
            assert!(ran.code == HEALTH || ran.code == PARTIAL, "{}", ran.tail());
            assert!(ran.stderr.contains(&master), "it is not said\n{}", ran.tail());
            let others = |(node, start): (&String, &String)| *node == master || after[node] == *start;
            assert!(before.iter().all(others), "another store was restarted: {before:?} {after:?}");
            // Of the others' way in a busy machine may miss an answer; that one of them serves is held for all that happens here.
            let mut others = seen.away.iter().filter(|node| node.starts_with("masters-"));
            assert!(others.all(|node| *node == master), "{seen}");
            let nodes: Vec<&str> = self.world.nodes().iter().map(String::as_str).collect();
            self.world.await_healthy(HEALED, &nodes, |_| true);
        }
    }

    /// The installer's disk is full when it begins, and becomes so in the middle of a change.
    fn full_installer(&self) {
        self.declare(6, 2);
        let (dir, small) = (self.world.dir(), self.world.dir().join("small"));
        fs::create_dir_all(&small).expect("a folder");
        let castrum = self.world.castrum_in(&small);
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation", "private", "sh", "-c", FULL]).arg(castrum.get_program());
        command.arg(dir).arg(&small).current_dir(dir);
        for (name, value) in castrum.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        let read = |name: &str| fs::read_to_string(dir.join(name)).expect("what was written");
        let before = read("castrum.lock");
        let ran = Running::start(command, dir).wait(APPLY);
        eprintln!("  full, filled, with room: codes {:?} after {:?}", ran.stdout, ran.took);
        assert_eq!(
            ran.stdout,
            format!("{FAILED}\n{FAILED}\n0\n"),
            "{}\n{}\n{}",
            read("full"),
            read("filled"),
            read("roomy")
        );
        for name in ["full", "filled"] {
            let words = ["`./castrum.lock`", "No space left on device", "make room on that disk"];
            assert!(words.iter().all(|word| read(name).contains(word)), "{}", read(name));
            Lock::from_text(&read(&format!("{name}.lock"))).expect("a whole lock file");
        }
        assert_eq!(read("full.lock"), before);
    }

    /// A canary whose disks are full when it is to take up a change goes on with what it runs, and says where to make room.
    fn full_node(&self) {
        let node = "public-1";
        self.declare(6, 3);
        self.world.small_disks(node);
        let disks = [("/var/lib/castrum", PARTIAL), ("/opt/castrum", HEALTH)];
        for (disk, _) in disks {
            self.world.fill(node, disk);
        }
        let before = self.starts("edge", "public-");
        for (disk, code) in disks {
            let ran = self.world.apply();
            let said = ran.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
            eprintln!("  {disk} of {node} is full: code {} after {:?}", ran.code, ran.took);
            assert_eq!(ran.code, code, "{}", ran.tail());
            for word in [node, disk, "No space left on device", "make room on that disk"] {
                assert!(said.contains(word), "no `{word}`\n{}", ran.tail());
            }
            self.world.make_room(node, disk);
        }
        assert_eq!(self.starts("edge", "public-"), before, "what runs was touched");
        let ran = self.world.start(&["apply", "--yes", "--retry"]).wait(APPLY);
        assert_eq!(ran.code, 0, "{}", ran.tail());
    }

    /// The clock of whoever installs is ten minutes ahead when a node joins, and ten minutes behind when others are changed.
    fn clocks(&self) {
        let agents = "  agents: { role: agent, count: 1 }\nstack:";
        for (ahead, word, port) in [("+600s", "ahead of", 4), ("-600s", "behind", 5)] {
            self.declare(6, port);
            self.world.edit("stack:", agents);
            let looked = self.at_another_time(ahead, &["preflight"]);
            assert_eq!(looked.code, PREFLIGHT, "{}", looked.tail());
            for word in ["the clock of this machine is ", word, "set the clock"] {
                assert!(looked.stdout.contains(word), "no `{word}`\n{}", looked.tail());
            }
            let ran = self.at_another_time(ahead, &["apply", "--yes"]);
            assert_eq!(ran.code, 0, "{}", ran.tail());
            eprintln!("  changed at {ahead} after {:?}", ran.took);
            self.nothing_is_left_to_do(ahead);
        }
        self.world.await_healthy(HEALED, &["agents-1"], |_| true);
    }

    fn at_another_time(&self, ahead: &str, words: &[&str]) -> Ran {
        let mut command = self.world.castrum_in(self.world.dir());
        command.args(words).env("LD_PRELOAD", FAKE_TIME).env("FAKETIME", ahead);
        command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("NO_FAKE_STAT", "1");
        Running::start(command, self.world.dir()).wait(APPLY)
    }
}

/// The clock of a program that is started with it.
pub(super) const FAKE_TIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";

/// `$0` is the program, `$1` the project folder, `$2` where a copy of it lies on a small disk, for as long as this runs.
const FULL: &str = r#"
set -u
mount -t tmpfs -o size=8m small "$2" && cd "$2" || exit 1
cp -a "$1/cluster.yaml" "$1/castrum.lock" "$1/.castrum" . || exit 1
fill() { dd if=/dev/zero of=filled bs=4k 2>/dev/null; }
fill
"$0" apply --yes >"$1/full" 2>&1; echo $?
cp castrum.lock "$1/full.lock"; rm filled
lines=$(wc -l <.castrum/journal.jsonl)
"$0" apply --yes >"$1/filled" 2>&1 & run=$!
until tail -n +$((lines + 1)) .castrum/journal.jsonl | grep -q '"step-done","id":{"text":"publish masters-'; do
    kill -0 $run 2>/dev/null || break; sleep 0.1
done
fill
wait $run; echo $?
cp castrum.lock "$1/filled.lock"; rm filled
"$0" apply --yes >"$1/roomy" 2>&1; echo $?
cp -a castrum.lock .castrum "$1/"
"#;

/// In the order of a change. Each is still ahead after the kill before it.
const MOMENTS: &[Moment] = &[
    ("it has begun", |event| is(event, "run-started")),
    ("what it applies is written to the lock file", |event| is(event, "looked")),
    ("a master's manifest is being published", |event| of_step(event, "step-started", "publish masters-")),
    ("a master has its manifest", |event| of_step(event, "step-done", "publish masters-")),
    ("a store is restarted and waited for", |event| of_component(event, "etcd", "starting")),
    ("a canary's manifest is being published", |event| of_step(event, "step-started", "publish public-")),
    ("the canary is waited for", |event| of_component(event, "edge", "starting")),
];

/// The node of a group that an event tells to have been given its next manifest.
fn given(event: &Event, group: &str) -> Option<String> {
    let What::StepDone { id: StepId::Publish { node, .. }, .. } = &event.what else { return None };
    node.as_str().starts_with(group).then(|| node.to_string())
}
