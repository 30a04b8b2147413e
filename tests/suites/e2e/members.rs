//! Adds, loses, replaces and removes masters during continuous etcd writes. No acknowledged write may be
//! lost.

use std::cell::LazyCell;
use std::time::Duration;

use serde_json::Value;

use super::{APPLY, DESTROY, PAIR, frozen};
use crate::world::{APPLY_TIMEOUT, ETCDCTL, LARGE, TestCluster, poll_until, run_scenarios, scenario, setup};

/// A member whose machine is gone is removed after this heartbeat timeout.
const LIMITS: &str = "timeouts: { heartbeat: 10s }\n";

#[test]
fn master_membership_changes_lose_no_etcd_writes() {
    let world = TestCluster::new("members", PAIR, LIMITS);
    let first_etcd = LazyCell::new(|| etcd_invocation_id(&world));

    run_scenarios(
        "members",
        &world,
        &[
            APPLY,
            setup("writer", &|world| {
                LazyCell::force(&first_etcd);
                start_writer(world);
            }),
            setup("three masters", &one_master_grows_to_three),
            scenario("leader", &assert_etcd_leader_is_reported),
            scenario("lost master", &lost_master_is_replaced),
            scenario("replace", &healthy_master_is_replaced),
            scenario("five masters", &three_masters_grow_to_five),
            scenario("shrink", &five_masters_shrink_to_three).needs(&["lost master", "five masters"]),
            scenario("no restart", &|world| assert_etcd_was_not_restarted(world, &first_etcd)),
            scenario("no lost write", &assert_no_write_lost).needs(&["five masters"]),
            DESTROY,
        ],
    );
}

fn one_master_grows_to_three(world: &TestCluster) {
    set_master_count(world, 1, 3);
    world.apply_ok();
    assert_eq!(members(world), ["masters-1", "masters-2", "masters-3"]);
}

fn lost_master_is_replaced(world: &TestCluster) {
    // Provoke address reuse: agent nodes are created before the lost master is removed from etcd, so one of
    // them gets that master's address.
    let before = world.address("masters-2");
    world.delete_machines(&["masters-2", "agents-1"]);
    world.edit("agents: { role: agent, count: 1 }", "agents: { role: agent, count: 2 }");
    world.apply_ok();
    assert_ne!(world.address("masters-2"), before, "the new machine is at the address of the old one");
    assert_eq!(members(world), ["masters-1", "masters-2", "masters-3"]);
    assert_converged(world);
}

fn healthy_master_is_replaced(world: &TestCluster) {
    let identity = || machine_id(world, "masters-3");
    let before = identity();
    let recreated = world.start(&["node", "replace", "masters-3", "--yes"]).wait(APPLY_TIMEOUT);
    assert_eq!(recreated.code, 0, "{}", recreated.tail());
    assert_ne!(identity(), before, "the machine was not replaced");
    assert_eq!(members(world), ["masters-1", "masters-2", "masters-3"]);
    assert_converged(world);
}

fn three_masters_grow_to_five(world: &TestCluster) {
    set_master_count(world, 3, 5);
    world.apply_ok();
    assert_eq!(members(world).len(), 5);
}

fn five_masters_shrink_to_three(world: &TestCluster) {
    set_master_count(world, 5, 3);
    world.apply_ok();
    assert_eq!(members(world), ["masters-1", "masters-2", "masters-3"]);
    assert_eq!(world.machines().len(), 5, "three masters and two agents");
    assert_converged(world);
}

fn assert_etcd_was_not_restarted(world: &TestCluster, before: &str) {
    assert_eq!(etcd_invocation_id(world), before, "etcd was restarted on a master that did not change");
}

#[test]
fn frozen_nodes_join_late_and_masters_are_renamed() {
    let world = TestCluster::new("renamed", LARGE, "");

    run_scenarios(
        "members",
        &world,
        &[
            scenario("frozen at boot", &frozen::nodes_frozen_at_boot_are_skipped),
            APPLY,
            scenario("renamed group", &renaming_the_master_group_preserves_etcd),
            DESTROY,
        ],
    );
}

fn renaming_the_master_group_preserves_etcd(world: &TestCluster) {
    world.ssh("masters-1", &format!("sudo {ETCDCTL} put kept yes"));
    let cluster_id = |node: &str| etcd_status(world, node)["header"]["cluster_id"].as_u64().expect("an ID");
    let before = cluster_id("masters-1");
    world.edit(" masters:", " heads:");
    world.apply_ok();

    let value = world.ssh("heads-2", &format!("sudo {ETCDCTL} get kept --print-value-only"));
    assert_eq!((value.trim(), cluster_id("heads-3")), ("yes", before));
    assert_eq!(members_listed_by(world, "heads-1"), ["heads-1", "heads-2", "heads-3"]);
    assert_eq!(world.machines().len(), 5, "three masters and two agents");
    assert_converged(world);
}

/// Changes the number of masters in the blueprint.
fn set_master_count(world: &TestCluster, from: u32, to: u32) {
    let line = |count: u32| format!("masters: {{ role: master, count: {count} }}");
    world.edit(&line(from), &line(to));
}

/// Starts a background writer that records each write that etcd acknowledges.
fn start_writer(world: &TestCluster) {
    let script = format!(
        "n=0; while [ ! -e /tmp/enough ]; do n=$((n+1)); \
         {ETCDCTL} put written/$n $n >/dev/null 2>&1 && echo $n >>/tmp/written; sleep 0.5; done"
    );
    world.ssh("masters-1", &format!("sudo systemd-run --quiet --unit=writer sh -c {}", quoted(&script)));
}

fn quoted(script: &str) -> String {
    format!("'{}'", script.replace('\'', r"'\''"))
}

fn assert_no_write_lost(world: &TestCluster) {
    let check = format!(
        "sudo sh -c {}",
        quoted(&format!(
            "touch /tmp/enough; while systemctl is-active --quiet writer; do sleep 0.1; done; sort /tmp/written >/tmp/noted; \
             {ETCDCTL} get written/ --prefix --print-value-only | grep . | sort >/tmp/found; \
             wc -l </tmp/noted; comm -23 /tmp/noted /tmp/found | wc -l"
        ))
    );
    let message = world.ssh("masters-1", &check);
    let numbers: Vec<u64> =
        message.split_whitespace().map(|number| number.parse().expect("a number")).collect();
    let [acknowledged, lost] = numbers.as_slice() else { panic!("{message}") };
    eprintln!("{acknowledged} writes were acknowledged during the membership changes, and {lost} were lost");
    assert!(*acknowledged > 20 && *lost == 0, "{message}");
}

/// The names of the etcd members. Asserts that all are started and none is a learner.
pub(crate) fn members(world: &TestCluster) -> Vec<String> {
    members_listed_by(world, "masters-1")
}

fn members_listed_by(world: &TestCluster, master: &str) -> Vec<String> {
    let list = world.ssh(master, &format!("sudo {ETCDCTL} member list"));
    let mut names = Vec::new();
    for line in list.lines() {
        let fields: Vec<&str> = line.split(", ").collect();
        assert!(fields[1] == "started" && fields.last() == Some(&"false"), "{list}");
        names.push(fields[2].to_owned());
    }
    names.sort();
    names
}

/// An ID that changes when the node's machine is replaced.
pub(crate) fn machine_id(world: &TestCluster, node: &str) -> String {
    world.exec(node, "cat /etc/ssh/ssh_host_ed25519_key.pub")
}

fn etcd_status(world: &TestCluster, master: &str) -> Value {
    let output = world.etcdctl(master, "endpoint status --write-out=json");
    serde_json::from_str::<Value>(&output).expect("JSON")[0]["Status"].take()
}

/// Asserts that node statuses identify the etcd leader, which rollouts update last.
fn assert_etcd_leader_is_reported(world: &TestCluster) {
    poll_until(Duration::from_mins(2), "the etcd leader to be reported", || {
        let mut leaders = vec!["masters-1", "masters-2", "masters-3"];
        leaders.retain(|master| {
            let status = etcd_status(world, master);
            status["leader"] == status["header"]["member_id"]
        });
        let statuses = world.statuses();
        let reported = statuses.iter().filter(|(_, heartbeat)| {
            let etcd = heartbeat.status.components.iter().find(|(name, _)| name.as_str() == "etcd");
            etcd.is_some_and(|(_, status)| status.checks.values().any(|result| result.is_leader))
        });
        let reported: Vec<&str> = reported.map(|(node, _)| node.as_str()).collect();
        if leaders.len() == 1 && reported == leaders {
            Ok(())
        } else {
            Err(format!("reported {reported:?}, but the leader is {leaders:?}"))
        }
    });
}

fn assert_converged(world: &TestCluster) {
    let again = world.start(&["apply", "--yes"]).wait(Duration::from_mins(1));
    assert_eq!((again.code, world.journal().last_steps()), (0, Vec::<String>::new()), "{}", again.tail());
}

/// The systemd invocation ID of etcd on masters-1.
fn etcd_invocation_id(world: &TestCluster) -> String {
    world.ssh("masters-1", "systemctl show --property=InvocationID --value castrum-etcd.service")
}
