//! Tests clusters whose nodes the CLI can reach only through a bastion.

use std::fs;
use std::net::{IpAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use crate::world::{
    APPLY_TIMEOUT, ExistingHosts, RunOutput, RunningProcess, TestCluster, is_node_event, poll_fast_until,
    run_scenarios, scenario, setup, teardown,
};

const PAIR: &[(&str, &str, u32)] = &[("masters", "master", 1), ("agents", "agent", 1)];
const PREFLIGHT_FAILED: i32 = 11;
const UNHEALTHY: i32 = 22;
const OTHER_HOST_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHBlOzfp2k9DkdtYB0UiZs6rGjJ4tCZs1Tt5FCBqeXfz";

#[test]
fn created_machines_are_managed_through_the_bastion() {
    let world = TestCluster::new("bastion", PAIR, "");
    world.use_kubernetes();
    let gate = ExistingHosts::create(world.dir(), 1);
    // `recover` logs in to the nodes with the user's own key.
    let key = fs::read_to_string(world.dir().join("id_ed25519.pub")).expect("a public key");
    world.edit("stack:", &format!("access: {{ authorizedKeys: [\"{}\"] }}\nstack:", key.trim()));
    fs::create_dir(world.dir().join(".ssh")).expect("a directory");
    fs::copy(world.dir().join("id_ed25519"), world.dir().join(".ssh/id_ed25519")).expect("a copy");
    world.edit("provider: local", &format!("provider: local, bastion: {}", gate.blueprint_entries(1..=1)));

    run_scenarios(
        "bastion",
        &world,
        &[
            scenario("wrong host key at first", &|world| wrong_host_key_creates_nothing(world, &gate)),
            setup("apply", &|world| apply_reconnects_to_the_bastion(world, &gate)),
            scenario("node ssh", &nodes_answer_only_through_the_bastion),
            scenario("backup", &|world| backup_uses_one_session(world, &gate)),
            scenario("preflight", &|world| drop(run(world, &["preflight"], 0))),
            scenario("changed host key", &|world| changed_host_key_is_reported(world, &gate)),
            scenario("recover", &state_is_recovered),
            teardown("destroy", &TestCluster::destroy_ok),
        ],
    );
}

fn wrong_host_key_creates_nothing(world: &TestCluster, gate: &ExistingHosts) {
    assert_wrong_host_key_is_reported(world, gate, &["apply", "--yes"], PREFLIGHT_FAILED);
    assert!(!world.dir().join("castrum.lock").exists());
}

fn apply_reconnects_to_the_bastion(world: &TestCluster, gate: &ExistingHosts) {
    let mut apply = world.follow(&["apply", "--yes"]);
    move_route_to_bastion(world, gate);
    apply.wait_for_event("the master to report", |event| is_node_event(event, "node-reachable", "masters-1"));
    gate.exec(1, "loginctl kill-user --signal=KILL deploy");
    let applied = apply.run.wait(APPLY_TIMEOUT);
    assert_eq!(applied.code, 0, "{}", applied.tail());
    assert!(logins(gate) >= 2, "`apply` should have reconnected");
}

fn nodes_answer_only_through_the_bastion(world: &TestCluster) {
    for node in world.nodes() {
        assert_unreachable(world.address(node));
        assert_eq!(world.ssh(node, "hostname").trim(), node);
    }
}

fn backup_uses_one_session(world: &TestCluster, gate: &ExistingHosts) {
    let before = logins(gate);
    run(world, &["backup", "create"], 0);
    assert_eq!(logins(gate), before + 1, "the master's API and SSH should share one session");
}

fn changed_host_key_is_reported(world: &TestCluster, gate: &ExistingHosts) {
    assert_wrong_host_key_is_reported(world, gate, &["status"], UNHEALTHY);
    assert_wrong_host_key_is_reported(
        world,
        gate,
        &["node", "ssh", "masters-1", "--", "true"],
        PREFLIGHT_FAILED,
    );
}

fn state_is_recovered(world: &TestCluster) {
    fs::remove_dir_all(world.dir().join(".castrum")).expect("the directory is removed");
    run(world, &["state", "recover", "--yes", "--accept-host-keys"], 0);
    assert_eq!(world.journal().last_steps(), ["re-enroll masters-1", "re-enroll agents-1"]);
}

#[test]
fn existing_host_is_claimed_and_released_through_the_bastion() {
    let (world, hosts) = TestCluster::on_existing_hosts("bastion-ssh", PAIR);
    let bastion = hosts.blueprint_entries(2..=2);
    world.edit(&format!("  agents: {{ role: agent, machines: [{bastion}] }}\n"), "");
    world.edit("provider: ssh", &format!("provider: ssh, bastion: {bastion}"));
    world.use_kubernetes();
    hosts.block_this_machine(1);
    assert_unreachable(hosts.address(1));
    world.apply_ok();
    assert!(hosts.exec(1, "cat /etc/castrum/owner").contains(world.id().as_str()));
    world.destroy_ok();
    hosts.exec(1, "test ! -e /etc/castrum/owner");
}

/// Runs `castrum` with the project directory as the home directory.
#[track_caller]
fn run(world: &TestCluster, args: &[&str], code: i32) -> RunOutput {
    let cache = castrum_artifacts::Cache::default_root();
    let mut command = world.castrum_in(world.dir());
    command.args(args).env("HOME", world.dir()).env("XDG_CACHE_HOME", cache.parent().expect("a directory"));
    let ran = RunningProcess::start(command, world.dir()).wait(APPLY_TIMEOUT);
    assert_eq!(ran.code, code, "{args:?}\n{}", ran.tail());
    ran
}

fn assert_wrong_host_key_is_reported(world: &TestCluster, gate: &ExistingHosts, args: &[&str], code: i32) {
    let host_key = gate.exec(1, "cut -d' ' -f1,2 /etc/ssh/ssh_host_ed25519_key.pub");
    world.edit(host_key.trim(), OTHER_HOST_KEY);
    let ran = run(world, args, code);
    let message = format!("the connection through the bastion `{}` failed", gate.address(1));
    assert!(ran.stderr.contains(&message) && ran.stderr.contains("presents the host key"), "{}", ran.tail());
    world.edit(OTHER_HOST_KEY, host_key.trim());
}

/// Waits for the cluster's bridge, takes this machine off it by disabling ARP, and connects the bastion to it.
fn move_route_to_bastion(world: &TestCluster, gate: &ExistingHosts) {
    let ip = |args: &[&str]| {
        let output = Command::new("ip").args(args).output().expect("`ip` starts");
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    let (bridge, address) = poll_fast_until(APPLY_TIMEOUT, "the cluster's bridge", || {
        fs::metadata(world.dir().join("castrum.lock")).map_err(|error| error.to_string())?;
        let links: Vec<serde_json::Value> =
            serde_json::from_slice(&ip(&["-json", "address", "show", "type", "bridge"])).expect("JSON");
        let id = world.id();
        let found = links.iter().find_map(|link| {
            let name = link["ifname"].as_str()?;
            let alias = fs::read_to_string(format!("/sys/class/net/{name}/ifalias")).ok()?;
            let (network, _) = link["addr_info"][0]["local"].as_str()?.rsplit_once('.')?;
            alias.contains(id.as_str()).then(|| (name.to_owned(), format!("{network}.250/24")))
        });
        found.ok_or_else(|| "no bridge".to_owned())
    });
    ip(&["link", "set", &bridge, "arp", "off"]);
    gate.connect_to_bridge(1, &bridge, &address);
}

#[track_caller]
fn assert_unreachable(address: IpAddr) {
    let direct = TcpStream::connect_timeout(&(address, 22).into(), Duration::from_secs(2));
    assert!(direct.is_err(), "{address} is reachable without the bastion");
}

fn logins(gate: &ExistingHosts) -> usize {
    gate.exec(1, "journalctl --sync; journalctl --identifier=sshd-session --output=cat")
        .matches("Accepted publickey")
        .count()
}
