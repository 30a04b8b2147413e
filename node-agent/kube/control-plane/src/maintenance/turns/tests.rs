use super::*;

const MINUTE: u64 = 60_000;
/// The window opens at midnight, for four hours.
const NOW: Timestamp = Timestamp(10 * MINUTE);

/// Schedulable masters that all need a reboot. The first has waited longest.
struct Cluster {
    nodes: Vec<NodeFacts>,
    etcd_members: Option<usize>,
    has_workloads: bool,
    policy: Policy,
    state: RebootState,
    now: Timestamp,
}

impl Cluster {
    fn new(count: u8) -> Self {
        let node = |number: u8| NodeFacts {
            name: format!("servers-{number}").parse().unwrap(),
            group: Some("servers".to_owned()),
            is_master: true,
            is_ready: true,
            accepts_pods: true,
            cordon: Cordon::Absent,
            report: Some(Report {
                boot_id: "first".to_owned(),
                health: Health::Healthy,
                pending_since: Some(Timestamp(number.into())),
                has_announced_turn: true,
            }),
        };
        let window = MaintenanceWindow { schedule: "0 0 * * *".to_owned(), duration_seconds: 4 * 3600 };
        Self {
            nodes: (1..=count).map(node).collect(),
            etcd_members: Some(count.into()),
            has_workloads: false,
            policy: Policy { window: Some(window), drain_seconds: 600 },
            state: RebootState::default(),
            now: NOW,
        }
    }

    fn report(&mut self, index: usize) -> &mut Report {
        self.nodes[index].report.as_mut().unwrap()
    }

    /// Decides, and sets the cordons as the coordinator does. Returns the turn, such as `servers-1 draining`.
    fn pass(&mut self) -> String {
        let facts =
            Facts { nodes: &self.nodes, etcd_members: self.etcd_members, has_workloads: self.has_workloads };
        self.state = decide(&self.state, &facts, &self.policy, self.now).state;

        for node in self.nodes.iter_mut().filter(|node| node.cordon != Cordon::Other) {
            let is_drained =
                self.state.turn.as_ref().is_some_and(|turn| turn.drains && turn.node == node.name);
            node.cordon = if is_drained { Cordon::ForReboot } else { Cordon::Absent };
        }
        match &self.state.turn {
            None => "none".to_owned(),
            Some(Turn { node, stage: Stage::Draining { .. }, .. }) => format!("{node} draining"),
            Some(Turn { node, stage: Stage::Rebooting { .. }, .. }) => format!("{node} rebooting"),
        }
    }
}

#[test]
fn next_node_begins_only_after_the_last_has_stayed_healthy() {
    let mut cluster = Cluster::new(3);
    assert_eq!([cluster.pass(), cluster.pass()], ["servers-1 draining", "servers-1 rebooting"]);

    // The node still asks for a reboot, as it would with a wrong clock.
    cluster.report(0).boot_id = "second".to_owned();
    let turns = [Health::Changing, Health::Settling, Health::Settling, Health::Healthy].map(|health| {
        cluster.report(0).health = health;
        cluster.pass()
    });
    assert_eq!(turns, ["servers-1 rebooting", "none", "none", "servers-2 draining"]);
}

#[test]
fn obstacle_prevents_a_turn_and_postpones_one_that_has_begun() {
    let obstacles: [fn(&mut Cluster); 9] = [
        |cluster| cluster.policy.window = None,
        |cluster| cluster.now = Timestamp(240 * MINUTE),
        |cluster| cluster.nodes[2].is_ready = false,
        |cluster| cluster.nodes[2].report = None,
        |cluster| cluster.report(2).health = Health::Unhealthy,
        |cluster| cluster.report(2).health = Health::Changing,
        |cluster| cluster.report(0).health = Health::Settling,
        |cluster| cluster.etcd_members = None,
        |cluster| cluster.etcd_members = Some(2),
    ];
    for (index, obstruct) in obstacles.into_iter().enumerate() {
        let mut cluster = Cluster::new(3);
        assert_eq!(cluster.pass(), "servers-1 draining");

        obstruct(&mut cluster);
        assert_eq!([cluster.pass(), cluster.pass()], ["none", "none"], "obstacle {index}");
        assert!(cluster.state.recent_turns.is_empty(), "obstacle {index}");
    }
}

#[test]
fn node_reboots_only_when_it_is_empty_and_has_announced_its_turn() {
    for (has_workloads, is_announced) in [(true, true), (false, false)] {
        let mut cluster = Cluster { has_workloads, ..Cluster::new(3) };
        cluster.report(0).has_announced_turn = is_announced;
        assert_eq!([cluster.pass(), cluster.pass()], ["servers-1 draining"; 2]);

        cluster.now = NOW.plus(10 * MINUTE);
        assert_eq!([cluster.pass(), cluster.pass()], ["none", "servers-2 draining"]);
    }
}

#[test]
fn single_server_reboots_without_a_drain() {
    let mut cluster = Cluster { has_workloads: true, ..Cluster::new(1) };
    assert_eq!([cluster.pass(), cluster.pass()], ["servers-1 draining", "servers-1 rebooting"]);
    assert_eq!(cluster.nodes[0].cordon, Cordon::Absent);
}

#[test]
fn node_that_does_not_return_keeps_its_turn_until_it_is_removed() {
    let mut cluster = Cluster::new(3);
    assert_eq!([cluster.pass(), cluster.pass()], ["servers-1 draining", "servers-1 rebooting"]);

    cluster.nodes[0].is_ready = false;
    cluster.now = NOW.plus(7 * 24 * 60 * MINUTE);
    assert_eq!(cluster.pass(), "servers-1 rebooting");

    cluster.nodes.remove(0);
    assert_eq!([cluster.pass(), cluster.pass()], ["none", "servers-2 draining"]);
}

#[test]
fn node_that_ignores_its_turn_loses_it() {
    let mut cluster = Cluster::new(3);
    assert_eq!([cluster.pass(), cluster.pass()], ["servers-1 draining", "servers-1 rebooting"]);

    cluster.now = NOW.plus(SHUTDOWN_MS + 1);
    assert_eq!([cluster.pass(), cluster.pass()], ["none", "servers-2 draining"]);
}

#[test]
fn operators_cordon_and_uncordon_keep_a_node_from_rebooting() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[0].cordon = Cordon::Other;
    assert_eq!(cluster.pass(), "servers-2 draining");

    cluster.nodes[1].cordon = Cordon::Lifted;
    assert_eq!([cluster.pass(), cluster.pass()], ["none", "servers-3 draining"]);

    cluster.nodes[2].cordon = Cordon::Other;
    assert_eq!([cluster.pass(), cluster.pass()], ["none", "none"]);
}

#[test]
fn only_a_node_that_is_up_can_hold_back_the_updates_of_others() {
    for is_ready in [true, false] {
        let mut cluster = Cluster::new(3);
        cluster.report(1).health = Health::Changing;
        cluster.nodes[1].is_ready = is_ready;
        cluster.pass();
        assert_eq!(cluster.state.is_rolling_out, is_ready);
    }
}
