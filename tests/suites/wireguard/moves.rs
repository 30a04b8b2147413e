//! The demo begins on rented servers without the tunnel, switches to it, moves into the cloud over the internet, and moves back.

use castrum_tests::cloud::Cloud;
use castrum_tests::print_uncaptured;
use serde_json::{Value, json};

use super::internet::{Capture, RENTED_RANGE, rented_servers};
use super::traffic::{CANARY, all_pods_reach_each_other, start_servers};
use super::{add_demo, set_backend};
use crate::clouds_boot::harness::{ADMIN_ADDRESS, BootedCloud};
use crate::kubernetes::http::curl;
use crate::kubernetes::{apply, assert_printed, await_ready_nodes};
use crate::volumes::assert_keeps_acknowledged_rows;
use crate::world::{
    APPLY_TIMEOUT, ExistingHosts, SETTLE_TIMEOUT, TestCluster, poll_until, run_scenarios, scenario, setup,
    teardown,
};

const GROUPS: [(&str, &str); 3] = [("masters", "master"), ("agents", "agent"), ("public", "public-agent")];

#[test]
fn demo_switches_to_the_tunnel_and_moves_over_the_internet() {
    let cloud = BootedCloud::start(Cloud::Gcp);
    let world = &cloud.world;
    add_demo(world);
    set_backend(world, "wireguard");
    cloud.fill_cache();
    let in_cloud = blueprint(world);

    let hosts = rented_servers(world, 3);
    world.set("sites", json!({ "rented": { "provider": "ssh" } }));
    for (number, (group, role)) in (1..).zip(GROUPS) {
        world.set(&format!("groups.{group}"), hosts.group(role, "rented", number));
    }
    let rented = blueprint(world);

    run_scenarios(
        "moves",
        world,
        &[
            setup("clear text", &capture_without_the_tunnel_has_the_canary),
            scenario("both at once", &|world| switch_and_move_in_one_edit_is_refused(world, &in_cloud)),
            scenario("blocked switch", &|world| {
                blocked_port_stops_the_switch_and_spares_the_pods(world, &hosts);
            }),
            setup("switch", &switch_restarts_no_pod),
            scenario("no way back", &return_to_vxlan_is_refused),
            scenario("no fallback", &|world| lost_rules_let_no_clear_text_out(world, &hosts)),
            setup("to the cloud", &|world| {
                move_keeps_rows_and_secrets(world, &in_cloud, &|| cloud.balancer(80));
            }),
            scenario("old hosts", &|_| old_hosts_keep_nothing(&hosts)),
            scenario("closed again", &|_| masters_close_their_ports_again(&cloud)),
            scenario("back", &|world| {
                move_keeps_rows_and_secrets(world, &rented, &|| hosts.address(3).to_string());
            }),
            scenario("second apply", &TestCluster::assert_converged),
            teardown("destroy", &TestCluster::destroy_ok),
        ],
    );
}

fn blueprint(world: &TestCluster) -> Value {
    serde_json::from_slice(&std::fs::read(world.blueprint()).expect("a file")).expect("JSON")
}

fn set_layout(world: &TestCluster, layout: &Value) {
    world.set("sites", layout["sites"].clone());
    world.set("groups", layout["groups"].clone());
}

/// Ends the capture. The rented servers may have exchanged nothing with other nodes but the tunnel and the two ports for joining.
/// A refused connection does not count, because a stale list of targets may still name a host that is no longer a node.
fn assert_no_clear_text(capture: Capture) {
    let filter = format!(
        "(tcp or udp) and net {RENTED_RANGE} and not (host {ADMIN_ADDRESS} or host 203.0.113.1) \
         and not (udp port 51820 or tcp port 7443 or tcp port 6457 or port 53 or port 123 or ip[6:2] & 0x1fff != 0) \
         and not (tcp and tcp[tcpflags] & (tcp-syn | tcp-rst) != 0)"
    );
    let (has_canary, packets) = capture.finish(CANARY, &filter);
    assert!(!has_canary && packets.is_empty(), "canary: {has_canary}\n{packets}");
}

fn capture_without_the_tunnel_has_the_canary(world: &TestCluster) {
    set_backend(world, "vxlan");
    apply(world);
    start_servers(world);

    let capture = Capture::start(world);
    all_pods_reach_each_other(world);
    let (has_canary, packets) = capture.finish(CANARY, "udp port 8472");
    assert!(has_canary && !packets.is_empty());
}

fn switch_and_move_in_one_edit_is_refused(world: &TestCluster, in_cloud: &Value) {
    let before = blueprint(world);
    set_backend(world, "wireguard");
    set_layout(world, in_cloud);
    let refused = world.apply();
    set_layout(world, &before);

    assert_ne!(refused.code, 0);
    assert_printed(&refused, &["cannot switch to WireGuard during the move"]);
}

fn blocked_port_stops_the_switch_and_spares_the_pods(world: &TestCluster, hosts: &ExistingHosts) {
    // The port is blocked after the preflight checks of the installation, as by a new rule in the provider's panel.
    let block = "nft 'table ip panel { chain input { type filter hook input priority -500; udp dport 51820 drop; }; }'";
    hosts.exec_in_network(2, block).expect("the port is blocked");
    set_backend(world, "wireguard");
    world.set("timeouts.ready", json!("60s"));
    let failed = world.start(&["apply", "--yes"]).wait(APPLY_TIMEOUT);
    world.set("timeouts.ready", json!("8m"));
    print_uncaptured(format!("{}{}", failed.stderr, failed.stdout));

    assert_ne!(failed.code, 0);
    assert_printed(&failed, &["allow 51820/udp"]);
    all_pods_reach_each_other(world);

    set_backend(world, "vxlan");
    apply(world);
    assert!(hosts.exec_in_network(2, "ip link show castrum-wg").is_err(), "the device is left");
    hosts.exec_in_network(2, "nft delete table ip panel").expect("the port is open");
}

fn switch_restarts_no_pod(world: &TestCluster) {
    let template =
        "--output=jsonpath={.items[*].status.containerStatuses[*].containerID} {.items[*].status.hostIP}";
    let containers = || world.kubectl(&["get", "pods", template]);
    let before = containers();

    set_backend(world, "wireguard");
    assert_keeps_acknowledged_rows(world, || {
        let switched = world.run_ok(&["apply", "--yes"]);
        print_uncaptured(format!("{}{}", switched.stderr, switched.stdout));
        assert_printed(
            &switched,
            &["stalls for a few seconds", "move all traffic between nodes into WireGuard"],
        );
        // The switch takes only seconds, and the writer must also go on after it.
        std::thread::sleep(std::time::Duration::from_secs(10));
    });

    let capture = Capture::start(world);
    all_pods_reach_each_other(world);
    assert_no_clear_text(capture);
    assert_eq!(containers(), before);
}

fn return_to_vxlan_is_refused(world: &TestCluster) {
    set_backend(world, "vxlan");
    let refused = world.apply();
    set_backend(world, "wireguard");

    assert_ne!(refused.code, 0);
    assert_printed(&refused, &["cannot return to clear text"]);
}

/// Each fault happens while the controller is frozen, so nothing repairs it before the packets are sent.
fn lost_rules_let_no_clear_text_out(world: &TestCluster, hosts: &ExistingHosts) {
    let send_to = |address: &str| format!("echo {CANARY} >/dev/udp/{address}/9\n");
    let pods = hosts.exec_in_network(2, "ip route show table 5182 | awk '{ print $1 }' | sed 's,0/24,2,'");
    let to_pods: String = pods.expect("the routes are listed").lines().map(send_to).collect();
    assert_eq!(to_pods.lines().count(), 2, "{to_pods}");
    let to_all = send_to(&hosts.address(3).to_string()) + &to_pods;

    let signal =
        |name| hosts.exec(2, &format!("systemctl kill --kill-whom=main --signal={name} castrum-wireguard"));
    let send_after = |fault: &str, send: &str| {
        signal("STOP");
        hosts.exec_in_network(2, &format!("{fault}; bash -c '{send}' || true")).expect("the fault is caused");
        signal("CONT");
        all_pods_reach_each_other(world);
    };
    let delete_rules = "for priority in 69 71 73; do ip rule delete priority $priority; done";

    // With both faults at once, only the packets for pods stay in the tunnel.
    let capture = Capture::start(world);
    send_after(&format!("nft flush ruleset; {delete_rules}"), &to_pods);
    let (has_canary, packets) = capture.finish(CANARY, "udp port 9");
    assert!(!has_canary && packets.is_empty(), "canary: {has_canary}\n{packets}");

    let capture = Capture::start(world);
    for fault in ["nft flush ruleset", delete_rules, "ip link delete castrum-wg"] {
        send_after(fault, &to_all);
    }
    assert_no_clear_text(capture);
}

fn move_keeps_rows_and_secrets(world: &TestCluster, layout: &Value, ingress: &dyn Fn() -> String) {
    // The writer's statements pass only the API. Requests to this Service cross the internet for as long as both sites have nodes.
    world.apply_object(&json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": "canary" },
        "spec": { "selector": { "app": "canary" }, "ports": [{ "port": 8080 }] },
    }));

    set_layout(world, layout);
    let status = world.start(&["status"]).wait(APPLY_TIMEOUT);
    assert_printed(&status, &["3 of 3 nodes healthy"]);

    let capture = Capture::start(world);
    assert_keeps_acknowledged_rows(world, || {
        let mut moving = world.start(&["apply", "--yes"]);
        while !moving.has_ended() {
            let request =
                "for _ in 1 2 3 4 5 6; do busybox timeout 1 busybox wget -qO- http://canary:8080/small; done";
            drop(world.try_kubectl(&["exec", "daemonset/canary", "--", "busybox", "sh", "-c", request]));
            std::thread::sleep(std::time::Duration::from_secs(3));
        }

        let moved = moving.wait(APPLY_TIMEOUT);
        print_uncaptured(format!("{}{}", moved.stderr, moved.stdout));
        assert_eq!(moved.code, 0);
        assert_printed(&moved, &["move default/data-db-0"]);
    });
    await_ready_nodes(world, 3);
    assert_no_clear_text(capture);

    poll_until(SETTLE_TIMEOUT, "the app", || {
        curl(world, &["--max-time", "5", &format!("http://{}/", ingress())]).into_result()
    });
}

fn old_hosts_keep_nothing(hosts: &ExistingHosts) {
    for number in 1..=3 {
        assert_eq!(hosts.exec(number, "pgrep -c 'castrum|kube|etcd|postgres|wireguard' || true"), "0\n");
        let network = hosts.exec_in_network(number, "ip link; ip rule; nft list tables").expect("a listing");
        assert!(
            !network.contains("castrum") && !network.contains("goto") && !network.contains("518"),
            "{network}"
        );
    }
}

fn masters_close_their_ports_again(cloud: &BootedCloud) {
    let master = cloud.instance("masters-2").public_address.expect("a public address");
    let connect = |source: &str| {
        let url = format!("telnet://{master}:7443");
        let mut command = cloud.command("curl");
        command.args(["--noproxy", "*", "--verbose", "--max-time", "3", "--interface", source, &url]);
        String::from_utf8_lossy(&command.output().expect("curl starts").stderr).contains("Connected to")
    };
    assert!(connect(ADMIN_ADDRESS) && !connect("203.0.113.1"));
}
