//! `watch` runs a simulated cluster for days, under random load, failures, killed passes and a colleague's applies.
//!
//! The engine, the state and the node agents are the real ones. This test stands in for Kubernetes and its scheduler.

mod outages;
mod project;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use castrum_engine::ops::{Watch, WatchPass};
use castrum_model::names::{NodeName, ResourceKind, Timestamp};
use castrum_provider_sim::{EPOCH, runtime};
use castrum_tests::simulation::rng::SeededRng;
use castrum_watch::alert::WatchAlert;
use serde_json::json;

use project::{Approver, MINUTE_MS, NODE_MILLICPUS, Pod, Project};

const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
const BUDGET: usize = 2;
/// The provider has no capacity for the largest load.
const MACHINE_QUOTA: u64 = 8;

#[test]
fn two_days_unattended() {
    Project::isolated(|project| simulate(project, 2, 8));
}

#[test]
#[ignore = "make test-soak"]
fn thirty_days_unattended() {
    Project::isolated(|project| simulate(project, 30, 16));
}

fn simulate(project: Project, days: u64, max_hours_between_events: u64) {
    let seed = std::env::var("PROPTEST_RNG_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    let mut cluster = Cluster::create(project, seed);
    for number in 0.. {
        if cluster.now.since(EPOCH) >= days * DAY_MS {
            break;
        }
        cluster.cause_event(number);
        cluster.settle();
        cluster.answer_pause();
        let pause = cluster.rng.below(max_hours_between_events * 60);
        cluster.pass_time(pause);
    }

    // A day brings back the budget.
    cluster.pods.clear();
    for _ in 0..2 {
        cluster.pass_time(25 * 60);
        cluster.settle();
    }
    cluster.assert_converged();
    println!("{:?}", cluster.actions);
    for action in ["added", "removed", "replaced"] {
        assert!(cluster.actions.contains_key(action), "no pass {action} a node");
    }
}

struct Cluster {
    project: Project,
    rng: SeededRng,
    watch: Watch,
    now: Timestamp,
    min: u64,
    max: u64,
    pods: Vec<Pod>,
    /// The incarnation of each node's machine.
    machines: BTreeMap<NodeName, String>,
    /// The machines that this test has broken or deleted, until they work again or are replaced.
    broken: BTreeMap<NodeName, String>,
    /// The nodes that the last pass found down. Kubernetes notices that one pass later.
    not_ready: BTreeSet<NodeName>,
    /// When a machine was replaced at the cost of the budget.
    replacements: Vec<Timestamp>,
    /// The machine with the database's volume. A simulated volume cannot move, so each attempt to remove it must fail.
    database: Option<(NodeName, String)>,
    /// Whether the last pass found too many nodes down to repair any.
    is_paused: bool,
    /// How often the passes have reported each verb.
    actions: BTreeMap<String, usize>,
}

impl Cluster {
    fn create(project: Project, seed: u64) -> Self {
        let mut cluster = Self {
            project,
            rng: SeededRng::new(seed),
            watch: Watch::default(),
            now: EPOCH,
            min: 1,
            max: 5,
            pods: Vec::new(),
            machines: BTreeMap::new(),
            broken: BTreeMap::new(),
            not_ready: BTreeSet::new(),
            replacements: Vec::new(),
            database: None,
            is_paused: false,
            actions: BTreeMap::new(),
        };
        cluster.apply();

        let node = cluster.project.database_node();
        assert_eq!(node.as_str(), "auto-1");
        cluster.database = Some((node.clone(), cluster.machines[&node].clone()));
        cluster
    }

    fn apply(&mut self) {
        let blueprint = json!({
            "apiVersion": "castrum/v1",
            "name": "unattended",
            "sites": { "here": { "provider": "sim", "settings": { "machines": MACHINE_QUOTA } } },
            "groups": {
                "masters": { "role": "master", "count": 3 },
                "auto": { "role": "agent", "autoscale": { "min": self.min, "max": self.max, "moveVolumes": true } },
                "fixed": { "role": "agent" },
            },
            "software": { "db": { "chart": "castrum/postgresql", "values": { "storage": "1Gi" } } },
            "watch": { "maxReplacementsPerDay": BUDGET },
        });
        self.project.apply(&blueprint);
        self.observe();
    }

    fn pass_time(&mut self, minutes: u64) {
        self.now = self.project.pass_time(minutes);
    }

    fn cause_event(&mut self, number: u64) {
        match number % 5 {
            0 | 3 => {
                let count = self.rng.below(14) + if number == 0 { 8 } else { 0 };
                self.pods.truncate(count.try_into().expect("a small number"));
                while (self.pods.len() as u64) < count {
                    self.pods.push(Pod { millicpus: 200 + 100 * self.rng.below(12), node: None });
                }
            }
            2 if self.broken.is_empty() => {
                self.min = self.rng.below(3);
                self.max = 3 + self.rng.below(3);
                self.apply();
            }
            _ => self.break_machine(),
        }
    }

    /// One master at most is broken, and the database's machine is never lost.
    fn break_machine(&mut self) {
        let is_master = |node: &NodeName| node.as_str().starts_with("masters");
        let has_broken_master = self.broken.keys().any(is_master);
        let candidates = self.machines.iter().filter(|(node, _)| {
            !(is_master(node) && has_broken_master)
                && self.database.as_ref().is_none_or(|(own, _)| own != *node)
        });
        let candidates: Vec<_> = candidates.collect();
        if candidates.is_empty() {
            return;
        }
        let (node, incarnation) = self.rng.pick(&candidates);

        let is_lost = self.replacements.is_empty() || self.rng.below(3) > 0;
        self.project.with_world(async |world| if is_lost { world.lose(node) } else { world.hang(node) });
        if is_lost {
            self.broken.insert(node.clone(), incarnation.clone());
        }
        println!("{}: {node} {}", self.time(), if is_lost { "is lost" } else { "hangs" });
    }

    /// That alert needs a person, whose `apply` ignores the budget.
    fn answer_pause(&mut self) {
        if self.is_paused {
            println!("{}: an operator answers the alert `paused`", self.time());
            self.project.with_world(async |world| self.machines.keys().for_each(|node| world.thaw(node)));
            self.machines.retain(|node, _| !self.broken.contains_key(node));
            self.broken.clear();
            self.apply();
        }
    }

    fn time(&self) -> String {
        let minutes = self.now.since(EPOCH) / MINUTE_MS;
        format!("day {} {:02}:{:02}", minutes / (24 * 60), minutes / 60 % 24, minutes % 60)
    }

    /// Runs passes under constant load until three in a row do nothing, or the provider's lack of capacity is clear.
    fn settle(&mut self) {
        let mut quiet = 0;
        let mut failures = 0;
        let mut has_removed = false;
        for _ in 0..60 {
            let Some(pass) = self.pass() else { continue };
            self.is_paused = pass.alerts.contains_key(&WatchAlert::Paused);
            let is_down = |node: &&NodeName| pass.alerts.contains_key(&WatchAlert::NodeDown((*node).clone()));
            self.not_ready = self.machines.keys().filter(is_down).cloned().collect();

            for action in &pass.actions {
                println!("{}: {action}", self.time());
                let verb = action.split(' ').next().expect("a verb");
                *self.actions.entry(verb.to_owned()).or_default() += 1;

                assert!(!(has_removed && verb == "added"), "the group oscillates");
                has_removed |= verb == "removed";
                failures += usize::from(verb == "failed");
            }

            quiet = if pass.actions.is_empty() { quiet + 1 } else { 0 };
            if quiet == 3 || failures == 2 {
                return;
            }
            self.pass_time(6);
        }
        panic!("the cluster does not settle");
    }

    /// `None` if the process was killed.
    fn pass(&mut self) -> Option<WatchPass> {
        self.schedule();
        let context = self.project.applied_context();
        let lifetime = if self.rng.below(8) == 0 {
            Duration::from_secs(self.rng.below(90))
        } else {
            Duration::from_hours(24)
        };

        let pass = Box::pin(self.watch.pass(&context, &Approver));
        let pass =
            runtime().expect("a runtime").block_on(async { tokio::time::timeout(lifetime, pass).await }).ok();
        if pass.is_none() {
            println!("{}: killed", self.time());
            self.watch = Watch::default();
        }
        self.observe();
        pass
    }

    /// Looks at the provider's machines, and checks the invariants.
    fn observe(&mut self) {
        let (paths, joined, audit) =
            self.project.with_world(async |world| (world.resources(), world.joined_nodes(), world.audit()));
        assert_eq!(audit.duplicates, BTreeMap::new());
        let existing: BTreeSet<_> =
            paths.iter().filter(|path| path.kind == ResourceKind::Machine).map(|path| &path.name).collect();
        assert!(
            existing.iter().filter(|name| name.starts_with("auto")).count() as u64 <= self.max,
            "{existing:?}"
        );

        let earlier = std::mem::take(&mut self.machines);
        self.machines = joined.into_iter().map(|(node, (incarnation, _))| (node, incarnation)).collect();
        for (node, incarnation) in earlier.iter().filter(|(node, _)| node.as_str().starts_with("masters")) {
            let is_kept = self.machines.get(node) == Some(incarnation);
            assert!(is_kept || self.broken.contains_key(node), "the working {node} was deleted");
        }
        if let Some((node, incarnation)) = &self.database {
            assert_eq!(self.machines.get(node), Some(incarnation), "the database is lost");
        }

        let is_replaced =
            |node: &NodeName, old: &mut String| self.machines.get(node).is_some_and(|new| new != old);
        let replaced = self.broken.extract_if(.., is_replaced);
        // The deleted machines of a group with `autoscale` need no budget.
        let replaced = replaced.filter(|(node, _)| !node.as_str().starts_with("auto")).count();
        self.replacements.extend(std::iter::repeat_n(self.now, replaced));
        // A replacement that was killed joins a little after its budget was spent.
        let recent = self.replacements.iter().filter(|at| self.now.since(**at) < DAY_MS - 30 * MINUTE_MS);
        assert!(recent.count() <= BUDGET, "the budget is exceeded");
    }

    /// Puts each pending pod on the emptiest node, and writes the objects that the autoscaler reads.
    fn schedule(&mut self) {
        let is_ready =
            |node: &&NodeName| !node.as_str().starts_with("masters") && !self.broken.contains_key(*node);
        let mut free: BTreeMap<_, _> =
            self.machines.keys().filter(is_ready).map(|node| (node.clone(), NODE_MILLICPUS)).collect();
        for pod in &mut self.pods {
            pod.node.take_if(|node| !free.contains_key(node));
            if let Some(free) = pod.node.as_ref().and_then(|node| free.get_mut(node)) {
                *free -= pod.millicpus;
            }
        }

        // The largest pods go first, as in the autoscaler's trial.
        let mut pending: Vec<_> = self.pods.iter_mut().filter(|pod| pod.node.is_none()).collect();
        pending.sort_by_key(|pod| std::cmp::Reverse(pod.millicpus));
        for pod in pending {
            if let Some((node, free)) =
                free.iter_mut().filter(|(_, free)| **free >= pod.millicpus).max_by_key(|(_, free)| **free)
            {
                *free -= pod.millicpus;
                pod.node = Some(node.clone());
            }
        }

        let ready = free.keys().filter(|node| !self.not_ready.contains(*node));
        self.project.write_objects(ready, &self.pods);
    }

    fn assert_converged(&self) {
        assert_eq!(self.broken, BTreeMap::new());
        let scaled = self.machines.keys().filter(|node| node.as_str().starts_with("auto")).count() as u64;
        assert_eq!(scaled, self.min.max(1), "{:?}", self.machines);
        self.project.assert_converged();
    }
}
