//! Tests what `status` and `apply` do when an existing host stops reporting or gets a new IP address.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use serde_json::Value;

use crate::watch::await_output;
use crate::world::{ExistingHosts, TestCluster, poll_until};

const TIMEOUT: Duration = Duration::from_mins(2);

#[test]
fn moved_agent_is_diagnosed_and_reinstalled_and_moved_master_is_refused() {
    let groups = [("masters", "master", 1), ("agents", "agent", 1)];
    let (world, hosts) = TestCluster::on_existing_hosts("moved", &groups);
    world.edit("stack:", "timeouts: { boot: 10m, ready: 8m, heartbeat: 15s, drain: 15s }\nstack:");
    world.apply_ok();

    hosts.exec(2, "systemctl stop castrum-agent");
    await_diagnosis(&world, "agent-stopped");
    hosts.exec(2, "systemctl start castrum-agent");

    let (old, new) = change_address(&hosts, 2);
    let diagnosis = await_diagnosis(&world, "ssh-failed");
    assert!(diagnosis.contains("edit its `address`"), "{diagnosis}");
    let watch = world.start(&["apply", "--watch", "--interval", "1s"]);
    await_output(&watch, "alert component-unhealthy firing");
    assert!(!watch.output(0).stderr.contains("repair"), "{}", watch.output(0).tail());
    watch.kill();
    world.edit(&format!("address: {old},"), &format!("address: {new},"));
    world.apply_ok();
    assert!(hosts.exec(2, "cat /etc/castrum/owner").contains("here/machine/agents-1\n"));
    world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "a second `apply` changed something");

    let (old, new) = change_address(&hosts, 1);
    world.edit(&format!("address: {old},"), &format!("address: {new},"));
    let refused = world.apply();
    assert_ne!(refused.code, 0, "{}", refused.tail());
    let message = format!("master masters-1 has changed from {old} to {new}");
    assert!(refused.stderr.contains(&message), "{}", refused.tail());
}

#[test]
fn deleted_only_master_is_diagnosed() {
    let world = TestCluster::new("gone", &[("masters", "master", 1)], "");
    world.apply_ok();
    world.delete_machines(&["masters-1"]);
    let status = world.start(&["status"]).wait(TIMEOUT);
    assert!(status.stdout.contains("no longer lists its machine"), "{}", status.tail());
    world.destroy_ok();
}

/// Waits until `status` gives `cause` for the agent, and returns that diagnosis as JSON.
fn await_diagnosis(world: &TestCluster, cause: &str) -> String {
    poll_until(TIMEOUT, &format!("`status` to report `{cause}`"), || {
        let ran = world.start(&["status", "-o", "json"]).wait(TIMEOUT);
        let status: Value = serde_json::from_str(&ran.stdout).map_err(|_| ran.tail())?;
        let mut diagnoses = status["diagnoses"].as_array().into_iter().flatten();
        let found = diagnoses.find(|entry| entry["node"] == "agents-1" && entry["cause"] == cause);
        found.map(Value::to_string).ok_or_else(|| status["diagnoses"].to_string())
    })
}

/// Moves a host to a free address in its network. Returns the old and the new address.
fn change_address(hosts: &ExistingHosts, number: usize) -> (Ipv4Addr, Ipv4Addr) {
    let IpAddr::V4(old) = hosts.address(number) else { panic!("hosts have IPv4 addresses") };
    let new = Ipv4Addr::from_bits(old.to_bits() + 100);
    // Preflight requires that the address resolves to a name.
    hosts.exec(number, &format!("echo {new} $(uname -n) >>/etc/hosts"));
    hosts.exec(number, &format!("ip address delete {old}/24 dev eth0 && ip address add {new}/24 dev eth0"));
    (old, new)
}
