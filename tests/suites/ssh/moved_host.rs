//! Tests what `status` and `apply` do when an existing host stops reporting or gets a new IP address.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use castrum_artifacts::Cache;
use serde_json::Value;

use crate::e2e::watch::await_output;
use crate::kubernetes::apply;
use crate::world::{ExistingHosts, SMALL, TestCluster, poll_until, run_scenarios, scenario, setup};

const TIMEOUT: Duration = Duration::from_mins(2);

#[test]
fn dead_and_moved_hosts_are_diagnosed_and_only_agents_may_move() {
    let (mut world, hosts) = TestCluster::on_existing_hosts("moved", SMALL);
    world.use_kubernetes();
    world.edit("heartbeat: 2m", "heartbeat: 30s, drain: 15s");
    list_by_name(&mut world, hosts.address(3));

    run_scenarios(
        "moved_host",
        &world,
        &[
            setup("apply", &apply),
            scenario("forged address", &|world| forged_address_gets_no_certificate(world, &hosts)),
            scenario("moved agent", &|world| moved_agent_is_reinstalled(world, &hosts)),
            scenario("dead host", &|world| dead_host_that_is_listed_by_name_keeps_its_address(world, &hosts)),
            scenario("moved master", &|world| moved_master_is_refused(world, &hosts)),
        ],
    );
}

/// Root on an agent's host controls the environment from which Castrum learns the node's address.
fn forged_address_gets_no_certificate(world: &TestCluster, hosts: &ExistingHosts) {
    let read_certificate = || hosts.exec(2, "cat /opt/castrum/active/kubelet/secrets/server.crt");
    let before = read_certificate();

    let forged = "192.0.2.9";
    hosts.exec(2, &format!("sed -i '1i export SSH_CONNECTION=\"192.0.2.1 1 {forged} 22\"' /etc/bash.bashrc"));
    // A host that still lists its recorded address would keep it.
    let hide = r#"printf '#!/bin/sh\n[ "$*" = "-4 -oneline address show" ] || exec /usr/sbin/ip "$@"\n' >/usr/local/sbin/ip"#;
    hosts.exec(2, &format!("{hide}; chmod 755 /usr/local/sbin/ip"));
    let refused = world.apply();
    hosts.exec(2, "sed -i 1d /etc/bash.bashrc; rm /usr/local/sbin/ip");

    assert_ne!(refused.code, 0, "{}", refused.tail());
    assert!(refused.tail().contains(&format!("it reports the address {forged}")), "{}", refused.tail());
    assert_eq!(read_certificate(), before);
    world.apply_ok();
}

fn moved_agent_is_reinstalled(world: &TestCluster, hosts: &ExistingHosts) {
    hosts.exec(2, "systemctl stop castrum-agent");
    await_diagnosis(world, "agents-1", "agent-stopped");
    hosts.exec(2, "systemctl start castrum-agent");

    let (old, new) = change_address(hosts, 2);
    let diagnosis = await_diagnosis(world, "agents-1", "ssh-failed");
    assert!(diagnosis.contains("edit its `address`"), "{diagnosis}");
    // The masters' firewall drops the reports from the new address.
    assert_watch_only_alerts(world);
    world.edit(&format!("address: {old},"), &format!("address: {new},"));
    world.apply_ok();
    assert!(hosts.exec(2, "cat /etc/castrum/owner").contains("here/machine/agents-1\n"));
    world.assert_converged();
    world.await_field("node/agents-1", "{.status.addresses[0].address}", &new.to_string());
}

fn moved_master_is_refused(world: &TestCluster, hosts: &ExistingHosts) {
    let (old, new) = change_address(hosts, 1);
    world.edit(&format!("address: {old},"), &format!("address: {new},"));
    let refused = world.apply();
    assert_ne!(refused.code, 0, "{}", refused.tail());
    let message = format!("master masters-1 has changed from {old} to {new}");
    assert!(refused.stderr.contains(&message), "{}", refused.tail());
}

/// Replaces `address` in the blueprint with an alias from the SSH configuration.
pub(super) fn list_by_name(world: &mut TestCluster, address: IpAddr) {
    let home = world.dir().to_owned();
    fs::create_dir(home.join(".ssh")).expect("a directory");
    point_name_at(world, address);
    let cache = Cache::default_root().parent().expect("a directory").to_owned();
    for (variable, dir) in [("HOME", home), ("XDG_CACHE_HOME", cache)] {
        world.environment.insert(variable.to_owned(), dir.display().to_string());
    }
    world.edit(&format!("address: {address},"), "address: worker,");
}

pub(super) fn point_name_at(world: &TestCluster, address: IpAddr) {
    world.write(".ssh/config", &format!("Host worker\n  HostName {address}\n"));
}

fn dead_host_that_is_listed_by_name_keeps_its_address(world: &TestCluster, hosts: &ExistingHosts) {
    hosts.exec(3, "ip link set eth0 down");
    let diagnosis = await_diagnosis(world, "public-1", "ssh-failed");
    assert!(diagnosis.contains("edit its `address`"), "{diagnosis}");
    assert_watch_only_alerts(world);
    let nodes = world.start(&["get", "nodes"]).wait(TIMEOUT);
    assert!(nodes.stdout.contains(&hosts.address(3).to_string()), "{}", nodes.tail());
    hosts.exec(3, "ip link set eth0 up");
}

/// Asserts that `watch` reports a node as down without starting a run, which could only fail.
fn assert_watch_only_alerts(world: &TestCluster) {
    let events = world.journal().0.len();
    let watch = world.start(&["watch", "--interval", "1s"]);
    await_output(&watch, "alert node-down firing");
    assert_eq!(world.journal().0.len(), events, "{}", watch.output(0).tail());
    watch.kill();
}

/// Waits until `status` gives `cause` for `node`, and returns that diagnosis as JSON.
fn await_diagnosis(world: &TestCluster, node: &str, cause: &str) -> String {
    poll_until(TIMEOUT, &format!("`status` to report `{cause}`"), || {
        let ran = world.start(&["status", "-o", "json"]).wait(TIMEOUT);
        let status: Value = serde_json::from_str(&ran.stdout).map_err(|_| ran.tail())?;
        let mut diagnoses = status["diagnoses"].as_array().into_iter().flatten();
        let found = diagnoses.find(|entry| entry["node"] == node && entry["cause"] == cause);
        found.map(Value::to_string).ok_or_else(|| status["diagnoses"].to_string())
    })
}

/// Moves a host to a free address in its network. Returns the old and the new address.
fn change_address(hosts: &ExistingHosts, number: usize) -> (Ipv4Addr, Ipv4Addr) {
    let IpAddr::V4(old) = hosts.address(number) else { panic!("hosts have IPv4 addresses") };
    let new = Ipv4Addr::from_bits(old.to_bits() + 100);
    hosts.exec(number, &format!("ip address delete {old}/24 dev eth0 && ip address add {new}/24 dev eth0"));
    (old, new)
}
