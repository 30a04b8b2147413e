//! Corrects a failed first `apply` on one host, which is then reached over IPv6 and keeps its own name.

use std::fs;
use std::process::Command;

use crate::world::{APPLY_TIMEOUT, ExistingHosts, TestCluster, run_scenarios, scenario, setup};

const BAD_FLAG: &str = "kube-scheduler: { extraArgs: { no-such-flag: true } }";
const NODE_NAME: &str = "db1.example.org";
/// A unique local /64 (RFC 4193).
const PREFIX: &str = "fd5c:a571:62::";
const STATE: &str = ".castrum/state.json";
const FAILED_STATE: &str = "failed-state.json";

#[test]
fn failed_first_apply_is_corrected_without_destroy() {
    let (world, hosts) = TestCluster::on_existing_hosts("first", &[("servers", "master", 1)]);
    world.use_kubernetes();
    world.edit("role: master,", "role: master, schedulable: true,");
    world.configure_stack(&format!("settings: {{ {BAD_FLAG} }}"));

    run_scenarios(
        "first_apply",
        &world,
        &[
            setup("failure", &first_apply_fails),
            setup("correction", &|world| corrected_blueprint_starts_over(world, &hosts)),
            scenario("rename", &rename_is_refused),
            scenario("stale state", &|world| used_cluster_does_not_start_over(world, &hosts)),
        ],
    );
}

/// The API works, so etcd has the platform's own objects, which must not count as data.
fn first_apply_fails(world: &TestCluster) {
    let failed = world.apply();
    assert_eq!(failed.code, 22, "{}", failed.tail());
    fs::copy(world.dir().join(STATE), world.dir().join(FAILED_STATE)).expect("a copy");
}

fn corrected_blueprint_starts_over(world: &TestCluster, hosts: &ExistingHosts) {
    let ipv4 = hosts.address(1).to_string();
    let host_name = hosts.exec(1, "uname -n");
    add_ipv6(hosts);
    world.edit(&format!("address: {ipv4},"), &format!("address: '{PREFIX}2', nodeName: {NODE_NAME},"));
    world.edit(BAD_FLAG, "kube-apiserver: { serviceCidr: 172.29.0.0/16 }");

    let corrected = world.apply_ok();

    assert!(corrected.stderr.contains("Castrum starts over"), "{}", corrected.stderr);
    world.await_field("service/kubernetes", "{.spec.clusterIP}", "172.29.0.1");
    world.await_field(&format!("node/{NODE_NAME}"), "{.status.addresses[0].address}", &ipv4);
    assert_eq!(world.run_ok(&["node", "ssh", NODE_NAME, "--", "uname -n"]).stdout.trim(), host_name.trim());
    world.assert_converged();
}

fn add_ipv6(hosts: &ExistingHosts) {
    let configure = |number: u8| {
        format!(
            "echo 0 >/proc/sys/net/ipv6/conf/$link/disable_ipv6 && ip address add {PREFIX}{number}/64 dev $link nodad"
        )
    };
    hosts.exec(1, &format!("link=eth0; {}", configure(2)));

    let script =
        format!("link=$(ip -oneline route get {} | cut -d ' ' -f 3); {}", hosts.address(1), configure(1));
    assert!(Command::new("sh").args(["-c", &script]).status().expect("`sh` starts").success());
}

fn rename_is_refused(world: &TestCluster) {
    world.edit(NODE_NAME, "db2.example.org");
    let refused = world.apply();
    world.edit("db2.example.org", NODE_NAME);

    assert_eq!(refused.code, 24, "{}", refused.tail());
    assert!(refused.stderr.contains("cannot be renamed"), "{}", refused.tail());
}

/// Without the node agent, nothing but etcd's files contradicts the stale state.
fn used_cluster_does_not_start_over(world: &TestCluster, hosts: &ExistingHosts) {
    world.kubectl_line("create configmap orders --from-literal=count=7");
    hosts.exec(1, "systemctl stop castrum-agent");
    let current = fs::read_to_string(world.dir().join(STATE)).expect("the state");
    fs::copy(world.dir().join(FAILED_STATE), world.dir().join(STATE)).expect("a copy");

    let refused = world.start(&["apply", "--yes", "--allow-data-loss"]).wait(APPLY_TIMEOUT);
    world.write(STATE, &current);
    hosts.exec(1, "systemctl start castrum-agent");

    assert_eq!(refused.code, 24, "{}", refused.tail());
    assert!(refused.stderr.contains("/configmaps/default/orders"), "{}", refused.stderr);
    world.await_field("configmap/orders", "{.data.count}", "7");
}
