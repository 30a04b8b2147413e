//! Tests that a node is reported healthy only if containers work on it, and that failures show their cause.
//!
//! The `assert_` functions work on any cluster with a node `agents-1`, and leave it as it was.

use std::time::Duration;

use serde_json::Value;

use crate::world::{ExistingHosts, RunOutput, TestCluster, ok_if, poll_until};

const TIMEOUT: Duration = Duration::from_mins(10);
const AGENT: &str = "agents-1";
const DOCKER: &str = "/opt/castrum/active/docker/store/usr/bin/docker";
/// The addresses of two test DNS servers on `agents-1` (RFC 5737).
const HOST_DNS: &str = "198.51.100.53";
const OTHER_DNS: &str = "198.51.100.54";

/// A DNS server on the address `argv[1]` that answers every A query with that address.
const DNS_SERVER: &str = r#"
import socket, sys
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind((sys.argv[1], 53))
while True:
    query, client = server.recvfrom(512)
    question = query[12:query.index(0, 12) + 5]
    is_a = question[-3] == 1
    answer = bytes.fromhex("c00c00010001000000000004") + socket.inet_aton(sys.argv[1]) if is_a else b""
    server.sendto(query[:2] + bytes([0x81, 0x80, 0, 1, 0, is_a, 0, 0, 0, 0]) + question + answer, client)
"#;

/// Asserts that the health check has started a real container on `agents-1` and removed it again.
pub fn assert_container_check_passes(world: &TestCluster) {
    await_container_check(world, "ok", "a container started");
    poll_until(TIMEOUT, "the check to clean up", || {
        let all = as_root(world, &format!("{DOCKER} ps --all; {DOCKER} images --all"));
        if all.contains("castrum/check") { Err(all) } else { Ok(()) }
    });
}

/// Asserts that containers resolve an outside name through the resolver in the host's `/etc/resolv.conf`.
pub fn assert_containers_use_host_resolvers(world: &TestCluster) {
    as_root(
        world,
        &format!("cp /etc/resolv.conf /run/resolv.conf.saved; echo nameserver {HOST_DNS} >/etc/resolv.conf"),
    );
    assert_containers_resolve_through(world, HOST_DNS);
    as_root(world, "cat /run/resolv.conf.saved >/etc/resolv.conf; rm /run/resolv.conf.saved");
}

/// Asserts that `apply` (whose result is `ran`), `status` and `explain wait` all show `cause` in the log of a
/// crashed unit.
pub fn assert_log_is_shown(world: &TestCluster, ran: &RunOutput, cause: &str) {
    for ran in [ran, &run(world, &["status"]), &run(world, &["explain", "wait"])] {
        let mut lines = ran.stdout.lines().chain(ran.stderr.lines());
        assert!(lines.any(|line| line.starts_with("  | ") && line.contains(cause)), "{}", ran.tail());
    }
}

#[test]
fn conflicts_crashes_and_broken_containers_are_reported_with_their_cause() {
    let (world, hosts) =
        TestCluster::on_existing_hosts("health", &[("masters", "master", 1), ("agents", "agent", 1)]);
    // These timeouts exceed `TIMEOUT`, so the test passes only if `apply` reports failures before they
    // expire.
    world.edit(
        "stack: { name: swarm }",
        "timeouts: { boot: 30m, ready: 30m, heartbeat: 5m }\nstack: { name: swarm }",
    );
    assert_host_with_docker_is_refused(&world, &hosts);

    // Make `agents-1` a minimal host with the stub resolver of systemd-resolved, and make the state of its
    // node agent unreadable.
    hosts.exec(
        2,
        &format!(
            "rm /usr/lib/x86_64-linux-gnu/libdevmapper*; echo nameserver 127.0.0.53 >/etc/resolv.conf; \
         mkdir -p /run/systemd/resolve; echo nameserver {HOST_DNS} >/run/systemd/resolve/resolv.conf; \
         mkdir -p /var/lib/castrum/state.json"
        ),
    );
    // A valid duration that overflows in Prometheus, which then fails to start.
    world.edit("name: swarm", "name: swarm, settings: { prometheus: { retention: 999y } }");
    let ran = run(&world, &["apply", "--yes"]);
    assert_eq!(ran.code, 21, "{}", ran.tail());
    let output = ran.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        output.contains("the agent on agents-1 keeps crashing") && output.contains("state.json"),
        "{output}"
    );
    assert_log_is_shown(&world, &ran, "duration out of range");

    hosts.exec(2, "rmdir /var/lib/castrum/state.json");
    world.edit("999y", "7d");
    apply(&world, 0);
    assert_container_check_passes(&world);
    assert_eq!(resolve(&world, HOST_DNS, "bridge"), HOST_DNS);

    // Docker picks its `resolv.conf` at startup, so replace the stub resolver before the next step restarts
    // Docker.
    as_root(&world, "echo nameserver 127.0.0.1 >/etc/resolv.conf");
    assert_broken_container_network_is_unhealthy(&world);
    assert_containers_use_host_resolvers(&world);

    world.edit("settings: {", &format!("settings: {{ docker: {{ dns: [{OTHER_DNS}, 198.51.100.55] }},"));
    apply(&world, 0);
    assert_containers_resolve_through(&world, OTHER_DNS);

    world.edit("7d", "999y");
    assert_log_is_shown(&world, &apply(&world, 23), "duration out of range");
    world.destroy_ok();
}

fn assert_host_with_docker_is_refused(world: &TestCluster, hosts: &ExistingHosts) {
    hosts.exec(
        2,
        r"cd /etc/systemd/system
        printf '[Socket]\nListenStream=/run/docker.sock\n[Install]\nWantedBy=sockets.target\n' >docker.socket
        printf '[Service]\nExecStart=/bin/true\n[Install]\nWantedBy=multi-user.target\n' >docker.service
        systemctl enable docker.service && systemctl start docker.socket && ip link add docker0 type bridge",
    );
    let ran = apply(world, 11);
    let output = ran.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
    for part in
        ["`docker.service`", "`docker.socket`", "`/run/docker.sock`", "`docker0`", "systemctl disable --now"]
    {
        assert!(output.contains(part), "{part}: {output}");
    }
    for machine in [1, 2] {
        hosts.exec(machine, "test ! -e /etc/castrum && test ! -e /opt/castrum");
    }
    run(world, &["destroy", "--yes"]);
    hosts.exec(2, "test -S /run/docker.sock && systemctl is-active docker.socket && ip link show docker0");
    // Remove the conflicting Docker installation, as the error's hint suggests.
    hosts.exec(2, "systemctl disable --now docker.socket docker.service && ip link delete docker0");
}

fn assert_broken_container_network_is_unhealthy(world: &TestCluster) {
    let iptables = "usr=/opt/castrum/active/docker/store/usr; lib=$usr/lib/x86_64-linux-gnu; \
        XTABLES_LIBDIR=$lib/xtables $usr/sbin/iptables";
    as_root(
        world,
        &format!("{iptables} -I DOCKER-USER -i docker0 -j DROP; systemctl restart castrum-docker"),
    );
    await_container_check(world, "critical", "containers have no network");
    assert_eq!(agent_status(world)["healthy"], false);
    as_root(world, &format!("{iptables} -D DOCKER-USER -i docker0 -j DROP"));
    poll_until(TIMEOUT, "a healthy agent", || ok_if(agent_status(world)["healthy"] == true));
}

fn assert_containers_resolve_through(world: &TestCluster, server: &str) {
    // On a user-defined network, queries pass through Docker's embedded DNS server.
    as_root(world, &format!("{DOCKER} network create test-dns"));
    for network in ["bridge", "test-dns"] {
        assert_eq!(resolve(world, server, network), server, "on {network}");
    }
    as_root(world, &format!("{DOCKER} network rm test-dns"));
}

/// Runs a DNS server at `server`, and returns the address that a container on `network` gets for an outside
/// name.
fn resolve(world: &TestCluster, server: &str, network: &str) -> String {
    let output = as_root(
        world,
        &format!(
            "ip address add {server} dev lo
        systemd-run --quiet --collect --unit test-dns python3 -c '{DNS_SERVER}' {server}
        trap 'systemctl stop test-dns; ip address del {server} dev lo; {DOCKER} rmi test-dns >/dev/null' EXIT
        until ss -Hlun src {server} | grep -q .; do sleep 0.1; done
        tar -c -T /dev/null | {DOCKER} import - test-dns >/dev/null
        {DOCKER} run --rm --network {network} -v /usr:/usr:ro -v /usr/lib:/lib:ro -v /usr/lib64:/lib64:ro \
            test-dns /usr/bin/getent hosts outside.example"
        ),
    );
    output.split_whitespace().next().unwrap_or_default().to_owned()
}

fn await_container_check(world: &TestCluster, verdict: &str, message: &str) {
    poll_until(TIMEOUT, "the container check", || {
        let check = &agent_status(world)["status"]["components"]["docker"]["checks"]["container"];
        let matches = check["verdict"] == verdict
            && check["output"].as_str().is_some_and(|text| text.contains(message));
        if matches { Ok(()) } else { Err(check.to_string()) }
    });
}

fn agent_status(world: &TestCluster) -> Value {
    let ran = run(world, &["status", "--node", AGENT, "-o", "json"]);
    serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}\n{}", ran.tail()))
}

/// Runs a shell script as root on `agents-1`, and returns its output.
fn as_root(world: &TestCluster, script: &str) -> String {
    let command = format!("sudo sh -ec '{}'", script.replace('\'', r"'\''"));
    let ran = run(world, &["node", "ssh", AGENT, "--", &command]);
    assert_eq!(ran.code, 0, "{script}\n{}", ran.tail());
    ran.stdout
}

#[track_caller]
fn apply(world: &TestCluster, code: i32) -> RunOutput {
    let ran = run(world, &["apply", "--yes"]);
    assert_eq!(ran.code, code, "{}", ran.tail());
    ran
}

fn run(world: &TestCluster, args: &[&str]) -> RunOutput {
    world.start(args).wait(TIMEOUT)
}
