//! Outbound access of `local` nodes, in a testbed that has no route out.

use std::fs;
use std::path::Path;

use castrum_tests::testbed::Testbed;
use serde_json::json;

use crate::kubernetes::apply;
use crate::kubernetes::workloads::{job, run_job};
use crate::world::{TestCluster, crane, run_scenarios, scenario, setup, teardown};

/// The namespace `neighbor` plays the internet: it has the testbed's DNS server, a registry and a metadata address. It has no
/// route to the nodes, so it can answer them only through NAT. The testbed drops packets as Docker and ufw do.
const SET_UP: &str = r#"ip link delete uplink
    ip route add default via 10.90.0.2
    for address in 10.0.2.3 10.0.2.4 169.254.169.254; do ip -n neighbor address add $address dev eth0; done
    ip -n neighbor link set lo up
    ip netns exec neighbor dnsmasq --conf-file=/dev/null --pid-file= --user=root --no-resolv --local=/#/ \
        --host-record=registry.test,10.90.0.2 --log-queries --log-facility=$PWD/logs/dns.log
    echo '{version: 0.1, storage: {inmemory: {}}, http: {addr: "0.0.0.0:5000"}}' >registry.yaml
    ip netns exec neighbor docker-registry serve registry.yaml &>logs/registry.log &
    echo 0 >/proc/sys/net/ipv4/ip_forward
    iptables -P FORWARD DROP
    iptables -A INPUT -i cb-+ -m conntrack --ctstate NEW -j DROP
    iptables -t mangle -A POSTROUTING -o br0 ! -s 10.90.0.1 ! -d 10.0.2.3"#;

#[test]
fn pod_pulls_its_image_through_nat_beside_a_firewall() {
    let Some(testbed) = Testbed::enter("--uplink") else { return };
    let mut world =
        TestCluster::kubernetes("outbound", &[("masters", "master", 1), ("public", "public-agent", 1)]);
    world.environment.insert("CASTRUM_LOCAL_OUTBOUND".to_owned(), String::new());
    world.set("groups.masters.schedulable", json!(true));
    world
        .set("stack.settings.registry-mirror.mirrors", json!({ "docker.io": ["http://registry.test:5000"] }));
    world.fill_caches();
    let crane = crane();
    testbed.shell(SET_UP);

    run_scenarios(
        "outbound",
        &world,
        &[
            setup("apply", &apply),
            scenario("second apply", &TestCluster::assert_converged),
            scenario("forwarding", &|_| host_does_not_route_for_its_neighbors(&testbed)),
            scenario("idle nodes", &|_| idle_nodes_send_nothing(&testbed)),
            scenario("image", &|world| pod_pulls_its_image(world, &testbed, &crane)),
            scenario("metadata", &|world| metadata_address_is_closed(world, &testbed)),
            scenario("new resolver", &|world| nodes_follow_the_host_to_another_network(world, &testbed)),
            teardown("destroy", &|world| destroy_restores_the_firewall(world, &testbed)),
        ],
    );
}

fn host_does_not_route_for_its_neighbors(testbed: &Testbed) {
    assert!(
        testbed.shell("iptables -S FORWARD | tail -n 1").ends_with("-j DROP"),
        "the host routes for its neighbors"
    );
}

fn idle_nodes_send_nothing(testbed: &Testbed) {
    assert_eq!(packets_sent(testbed), "0", "the nodes sent packets by themselves");
    // The health check of cluster DNS asks the host's own resolver for the root zone.
    assert_eq!(testbed.shell("awk '/query/ { print $6 }' logs/dns.log | sort -u"), ".");
}

fn pod_pulls_its_image(world: &TestCluster, testbed: &Testbed, crane: &Path) {
    testbed.shell(include_str!("../kubernetes/image.sh"));
    fs::copy(testbed.dir.join("image.tar"), world.root("masters-1").join("image.tar")).expect("a copy");
    fs::copy(crane, world.root("masters-1").join("crane")).expect("a copy");
    world.exec("masters-1", "/crane push --insecure /image.tar registry.test:5000/library/web");
    let log = run_job(world, &job("pulled", "web", "busybox wget -qO- registry.test:5000/v2/_catalog"));
    assert!(log.contains("library/web"), "{log}");
    assert_ne!(packets_sent(testbed), "0");
}

fn metadata_address_is_closed(world: &TestCluster, testbed: &Testbed) {
    let connect = "timeout 5 bash -c '</dev/tcp/169.254.169.254/5000' && echo open || echo closed";
    assert_eq!(testbed.shell(connect), "open");
    assert_eq!(world.exec("masters-1", connect).trim(), "closed");
}

fn nodes_follow_the_host_to_another_network(world: &TestCluster, testbed: &Testbed) {
    testbed
        .shell("ip -n neighbor address delete 10.0.2.3/32 dev eth0; echo nameserver 10.0.2.4 >resolv.conf");
    world.run_ok(&["apply", "--yes"]);
    world.exec("public-1", "getent hosts registry.test");
}

fn destroy_restores_the_firewall(world: &TestCluster, testbed: &Testbed) {
    world.destroy_ok();
    assert!(!testbed.shell("iptables-save").contains("castrum"));
    assert_eq!(testbed.shell("cat /proc/sys/net/ipv4/ip_forward"), "0");
}

fn packets_sent(testbed: &Testbed) -> String {
    testbed.shell("iptables -t mangle -nvxL POSTROUTING | awk '/br0/ { print $1 }'")
}
