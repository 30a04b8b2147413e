//! Tests what `status` and `apply` do when an existing host stops reporting or gets a new IP address.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use castrum_artifacts::Cache;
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
    assert_watch_only_alerts(&world, "component-unhealthy");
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
fn dead_host_that_is_listed_by_name_is_diagnosed_and_keeps_its_address() {
    let groups = [("masters", "master", 1), ("agents", "agent", 1)];
    let (mut world, hosts) = TestCluster::on_existing_hosts("named", &groups);
    let (home, address) = (world.dir().to_owned(), hosts.address(2));
    fs::create_dir(home.join(".ssh")).expect("a directory");
    fs::write(home.join(".ssh/config"), format!("Host worker\n  HostName {address}\n")).expect("a file");
    let cache = Cache::default_root().parent().expect("a directory").to_owned();
    for (variable, dir) in [("HOME", home), ("XDG_CACHE_HOME", cache)] {
        world.environment.insert(variable.to_owned(), dir.display().to_string());
    }
    world.edit(&format!("address: {address},"), "address: worker,");
    world.edit("stack:", "timeouts: { heartbeat: 15s, drain: 15s }\nstack:");
    world.apply_ok();

    hosts.exec(2, "ip link set eth0 down");
    let diagnosis = await_diagnosis(&world, "ssh-failed");
    assert!(diagnosis.contains("edit its `address`"), "{diagnosis}");
    assert_watch_only_alerts(&world, "node-down");
    let nodes = world.start(&["get", "nodes"]).wait(TIMEOUT);
    assert!(nodes.stdout.contains(&address.to_string()), "{}", nodes.tail());
}

#[test]
fn deleted_only_master_is_diagnosed() {
    let world = TestCluster::new("gone", &[("masters", "master", 1)], "");
    world.apply_ok();
    world.delete_machines(&["masters-1"]);
    let status = world.start(&["status"]).wait(TIMEOUT);
    assert!(status.stdout.contains("no longer lists its machine"), "{}", status.tail());
    assert!(status.stdout.contains("run `castrum restore`"), "{}", status.tail());
    world.destroy_ok();
}

/// Asserts that `apply --watch` raises `alert` without starting a run, which could only fail.
fn assert_watch_only_alerts(world: &TestCluster, alert: &str) {
    let events = world.journal().0.len();
    let watch = world.start(&["apply", "--watch", "--interval", "1s"]);
    await_output(&watch, &format!("alert {alert} firing"));
    assert_eq!(world.journal().0.len(), events, "{}", watch.output(0).tail());
    watch.kill();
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
