//! What `watch` does about reclaimed machines, zones without capacity, and node agents that do not report.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, Ordering};

use castrum_engine::ops::{Activity, Confirmation, Frontend, Notifier, Report, Watch, WatchPass};
use castrum_model::names::NodeName;
use castrum_project::error::Error;
use castrum_provider_sim::{World, runtime};
use castrum_reconcile::cancel::Cancel;
use castrum_state::events::Listener;
use castrum_watch::alert::WatchAlert;
use serde_json::{Value, json};

use super::project::{Approver, Pod, Project};

/// With three zones, these are the workers of the first.
const ZONE_A: [&str; 3] = ["workers-1", "workers-4", "workers-7"];
const RECLAIMED: [&str; 4] = ["workers-1", "workers-2", "workers-3", "workers-4"];

/// Three masters, and the group `workers` in the zones a, b and c.
struct Cluster {
    project: Project,
    blueprint: Value,
    watch: Watch,
}

impl Cluster {
    fn new(project: Project, mut workers: Value) -> Self {
        workers["role"] = json!("agent");
        let blueprint = json!({
            "apiVersion": "castrum/v1",
            "name": "outages",
            "sites": { "here": { "provider": "sim", "settings": { "cloud": true, "zones": ["a", "b", "c"] } } },
            "groups": { "masters": { "role": "master", "count": 3 }, "workers": workers },
        });
        project.apply(&blueprint);
        Self { project, blueprint, watch: Watch::default() }
    }

    /// Puts a volume on `workers-1`.
    fn install_database(&mut self) {
        self.blueprint["software"] =
            json!({ "db": { "chart": "castrum/postgresql", "values": { "storage": "1Gi" } } });
        self.project.apply(&self.blueprint);
        assert_eq!(self.project.database_node().as_str(), "workers-1");
    }

    /// Makes the provider refuse every call for the machines of `nodes`, and for no others.
    fn refuse(&mut self, nodes: &[&str]) {
        self.blueprint["sites"]["here"]["settings"]["faults"] = json!({ "denied": nodes });
        self.project.apply(&self.blueprint);
    }

    fn strike(&self, nodes: &[&str], fault: fn(&World, &NodeName)) {
        self.project.with_world(async |world| names(nodes).iter().for_each(|node| fault(world, node)));
    }

    /// The incarnation of each node that has joined, even if its machine is off now.
    fn machines(&self) -> BTreeMap<NodeName, String> {
        let joined = self.project.with_world(async |world| world.joined_nodes());
        joined.into_iter().map(|(node, (incarnation, _))| (node, incarnation)).collect()
    }

    /// The numbers of the workers that have joined.
    fn workers(&self) -> String {
        let machines = self.machines();
        let numbers = machines.keys().filter_map(|node| node.as_str().strip_prefix("workers-"));
        numbers.collect::<Vec<_>>().join(" ")
    }

    fn running_nodes(&self) -> usize {
        self.project.with_world(async |world| world.audit().agents)
    }

    fn pass(&mut self) -> WatchPass {
        self.pass_with(&Approver)
    }

    fn pass_with(&mut self, frontend: &dyn Frontend) -> WatchPass {
        let context = self.project.applied_context();
        let pass = runtime().expect("a runtime").block_on(Box::pin(self.watch.pass(&context, frontend)));
        println!("{:?} {:?}", pass.actions, pass.alerts);
        pass
    }

    /// Runs three passes, between which `rebootAfter` and `replaceAfter` elapse. Returns the last, with the actions of all.
    fn wait_out_timers(&mut self) -> WatchPass {
        let mut actions = self.pass().actions;
        self.project.pass_time(6);
        actions.extend(self.pass().actions);
        self.project.pass_time(11);

        let last = self.pass();
        actions.extend(last.actions);
        WatchPass { actions, ..last }
    }
}

fn names(nodes: &[&str]) -> BTreeSet<NodeName> {
    nodes.iter().map(|node| node.parse().expect("a name")).collect()
}

fn down_message<'a>(pass: &'a WatchPass, node: &str) -> &'a str {
    &pass.alerts[&WatchAlert::NodeDown(node.parse().expect("a name"))]
}

fn autoscaled(min: u32) -> Value {
    json!({ "autoscale": { "min": min, "max": 9 } })
}

fn large_pod() -> Pod {
    Pod { millicpus: 1500, node: None }
}

#[test]
fn stopped_machines_are_started_however_many_they_are() {
    Project::isolated(|project| {
        let mut cluster = Cluster::new(project, json!({ "count": 4 }));
        let before = cluster.machines();
        cluster.strike(&RECLAIMED, World::cut_power);

        assert_eq!(cluster.pass().actions, ["repaired the cluster"]);
        assert_eq!(cluster.machines(), before);
        cluster.project.assert_converged();
    });
}

#[test]
fn reclaimed_machines_return_past_the_budget_and_lost_claims_are_named() {
    Project::isolated(|project| {
        let mut cluster = Cluster::new(project, autoscaled(4));
        cluster.install_database();

        for _ in 0..2 {
            cluster.strike(&RECLAIMED, World::lose);
            let pass = cluster.pass();
            assert_eq!(pass.actions, ["replaced workers-1, workers-2, workers-3, workers-4"]);
            assert!(down_message(&pass, "workers-1").contains("loses the claim default/data-db-0"));
        }

        // The reclaims have left the budget to the other machines.
        cluster.strike(&["masters-2"], World::lose);
        assert_eq!(cluster.pass().actions, ["replaced masters-2"]);
        cluster.project.assert_converged();
    });
}

#[test]
fn hung_machine_that_cannot_be_stopped_is_replaced() {
    Project::isolated(|project| {
        let mut cluster = Cluster::new(project, json!({ "count": 1 }));
        cluster.blueprint["sites"]["here"]["settings"]["faults"] = json!({ "unstoppable": ["masters-2"] });
        cluster.project.apply(&cluster.blueprint);
        let before = cluster.machines();
        cluster.strike(&["masters-2"], World::hang);

        assert_eq!(cluster.wait_out_timers().actions, ["replaced masters-2"]);
        assert_ne!(cluster.machines(), before);
        cluster.project.assert_converged();
    });
}

#[test]
fn many_silent_machines_still_pause_the_repairs() {
    Project::isolated(|project| {
        let mut cluster = Cluster::new(project, autoscaled(4));
        cluster.strike(&RECLAIMED[..3], World::hang);

        let pass = cluster.wait_out_timers();
        assert!(pass.actions.is_empty() && pass.alerts[&WatchAlert::Paused].contains("3 of 7 nodes"));
    });
}

#[test]
fn autoscaler_tries_the_next_zone_in_the_next_pass() {
    Project::isolated(|project| {
        let mut cluster = Cluster::new(project, autoscaled(0));
        cluster.refuse(&ZONE_A);
        cluster.project.write_objects([], &[large_pod(), large_pod()]);

        assert!(cluster.pass().actions[0].starts_with("failed to add workers-1:"));
        assert_eq!(cluster.workers(), "2");

        // The success in the zone b has not ended the pause of the zone a.
        let pass = cluster.pass();
        assert_eq!(pass.actions, ["added workers-3 for unschedulable pods"]);
        let alert = WatchAlert::ScalingFailed("workers".parse().expect("a name"));
        assert!(pass.alerts[&alert].contains("in the zone a"));
    });
}

#[test]
fn deleted_node_moves_on_until_a_zone_has_capacity() {
    Project::isolated(|project| {
        let mut cluster = Cluster::new(project, autoscaled(1));
        cluster.refuse(&[ZONE_A, ["workers-2", "workers-5", "workers-8"]].concat());
        cluster.strike(&["workers-1"], World::lose);

        for _ in 0..3 {
            cluster.pass();
        }
        assert_eq!(cluster.workers(), "3");
        assert!(!cluster.pass().alerts.contains_key(&WatchAlert::RepairFailed));
        cluster.project.assert_converged();
    });
}

#[test]
fn stopped_node_leaves_a_zone_without_capacity_unless_it_has_a_volume() {
    Project::isolated(|project| {
        let mut cluster = Cluster::new(project, autoscaled(4));
        cluster.install_database();
        let database = cluster.machines().remove("workers-1");
        cluster.refuse(&ZONE_A);
        cluster.strike(&["workers-1", "workers-4"], World::cut_power);

        cluster.pass();
        cluster.pass();
        assert_eq!(cluster.workers(), "1 2 3 4 5");
        assert!(
            down_message(&cluster.wait_out_timers(), "workers-1").contains("the claim default/data-db-0")
        );

        // The machine that waits for capacity delays no other repair.
        cluster.strike(&["workers-2"], World::cut_power);
        cluster.pass();
        assert_eq!(cluster.running_nodes(), 6);

        cluster.refuse(&[]);
        assert_eq!(cluster.workers(), "1 2 3 5");
        assert_eq!(cluster.machines().remove("workers-1"), database);
    });
}

#[test]
fn pods_get_a_node_while_reclaimed_ones_cannot_return() {
    Project::isolated(|project| {
        let mut cluster = Cluster::new(project, json!({ "count": 4 }));
        cluster.blueprint["groups"]["extra"] = json!({ "role": "agent", "autoscale": { "max": 1 } });
        cluster.refuse(&RECLAIMED);
        cluster.strike(&RECLAIMED, World::cut_power);
        cluster.project.write_objects([], &[large_pod()]);

        for _ in 0..3 {
            cluster.pass();
        }
        assert!(cluster.machines().contains_key("extra-1"));
    });
}

#[test]
fn ready_node_with_a_silent_agent_only_raises_an_alert() {
    Project::isolated(|project| {
        let mut cluster = Cluster::new(project, json!({ "count": 2 }));
        let before = cluster.machines();
        let silent = ["masters-2", "workers-1"];
        cluster.strike(&silent, World::hang);
        cluster.project.write_objects(before.keys(), &[]);

        let pass = cluster.wait_out_timers();
        assert!(pass.actions.is_empty() && !pass.alerts.contains_key(&WatchAlert::RepairFailed));
        assert_eq!(cluster.machines(), before);
        for node in silent {
            let fix = format!("castrum node ssh {node} -- sudo systemctl restart castrum-agent");
            assert!(down_message(&pass, node).contains(&fix));
        }

        // The timer of a node starts when its Node is no longer Ready.
        cluster.project.write_objects(&names(&["masters-2"]), &[]);
        assert!(cluster.pass().actions.is_empty());
        cluster.project.pass_time(6);
        assert_eq!(cluster.pass().actions, ["rebooted workers-1"]);
    });
}

#[test]
fn silent_node_is_left_alone_while_kubernetes_cannot_be_asked() {
    Project::isolated(|project| {
        let mut cluster = Cluster::new(project, json!({ "count": 2 }));
        cluster.strike(&["workers-1"], World::hang);
        cluster.project.write("objects.json", "no answer");

        let pass = cluster.wait_out_timers();
        assert!(pass.actions.is_empty());
        assert!(down_message(&pass, "workers-1").contains("the Kubernetes API cannot be read"));

        // The provider's word needs no confirmation.
        cluster.strike(&["workers-2"], World::cut_power);
        cluster.pass();
        assert_eq!(cluster.running_nodes(), 4);
    });
}

/// Makes the Node `workers-1` Ready when a pass observes the cluster for the second time, which is for the plan of its repair.
struct LateReturn<'a> {
    project: &'a Project,
    observations: AtomicU32,
}

impl Notifier for LateReturn<'_> {
    fn note(&self, _: &str) {}

    fn listener(&self, activity: Activity<'_>) -> Option<Box<dyn Listener>> {
        if matches!(activity, Activity::Observe) && self.observations.fetch_add(1, Ordering::Relaxed) == 1 {
            self.project.write_objects(&names(&["workers-1"]), &[]);
        }
        None
    }
}

impl Frontend for LateReturn<'_> {
    fn report(&self, _: Report<'_>) {}

    fn confirm(&self, request: Confirmation<'_>) -> Result<(), Error> {
        Approver.confirm(request)
    }

    fn cancellation(&self) -> Cancel {
        Approver.cancellation()
    }
}

#[test]
fn node_that_becomes_ready_after_the_decision_is_not_replaced() {
    Project::isolated(|project| {
        let mut cluster = Cluster::new(project, json!({ "count": 2 }));
        let before = cluster.machines();
        // A reboot that fails counts too.
        cluster.refuse(&["workers-1"]);
        cluster.strike(&["workers-1"], World::hang);
        for minutes in [6, 11] {
            cluster.pass();
            cluster.project.pass_time(minutes);
        }

        let project = cluster.project.clone();
        let pass = cluster.pass_with(&LateReturn { project: &project, observations: 0.into() });
        assert!(pass.alerts[&WatchAlert::RepairFailed].contains("Kubernetes reports its Node as Ready"));
        assert_eq!(cluster.machines(), before);
        assert!(!cluster.pass().alerts.contains_key(&WatchAlert::RepairFailed));
    });
}
