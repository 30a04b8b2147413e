//! A neighbour on the server's segment scans it, and tries to use it as a router.

use std::process::Command;
use std::time::Duration;

use serde_json::json;

use super::internet::{self, Internet, NEIGHBOUR};
use super::visit;
use crate::world::{RunningProcess, TestCluster, poll_until, shell};

const PUBLIC_PORTS: [u16; 3] = [22, 80, 443];
/// An address behind the segment's router.
const ELSEWHERE: &str = "198.51.100.1";
const API_PORT: u16 = 6443;

pub fn only_public_ports_answer(world: &TestCluster, internet: &Internet) {
    shell(&format!("ip address add {ELSEWHERE} dev lo"), &[]);
    // A redirect would send the neighbour past the server.
    internet
        .hosts
        .exec(NEIGHBOUR, "sysctl net.ipv4.conf.all.accept_redirects=0 net.ipv4.conf.eth0.accept_redirects=0");
    world.kubectl_line("expose deployment/web --name=node-port --type=NodePort");

    // The blueprint has not opened these ports.
    for (port, policy) in [(9001, "Cluster"), (9002, "Local")] {
        world.kubectl_line(&format!(
            r#"expose deployment/web --name=port-{port} --type=LoadBalancer --port={port} --target-port=8080
               --overrides={{"spec":{{"externalTrafficPolicy":"{policy}"}}}}"#
        ));
    }
    assert_closed(world, internet);

    // Another program's port stays open, even in the range of node ports.
    let [address, _] = internet.addresses(1);
    internet.hosts.exec(1, "systemd-run --unit=other --socket-property=ListenStream=30001 sleep 600");
    let open = internet.open_ports(&address);
    internet.hosts.exec(1, "systemctl stop other.socket");
    assert_eq!(open, [22, 80, 443, 30001]);
}

pub fn services_cannot_take_platform_ports(world: &TestCluster, internet: &Internet) {
    world.kubectl_line("create service loadbalancer thief --tcp=22,443,2379,6443");
    let events = ["get", "events", "--field-selector=involvedObject.name=thief,reason=PortInUse"];
    world.await_kubectl(&events, |printed| printed.contains("thief"));

    // kubectl needs SSH, the API and etcd.
    assert_eq!(world.kubectl_line("get service/thief --output=jsonpath={.status.loadBalancer.ingress}"), "");
    visit(internet);
    world.kubectl_line("delete service/thief");
}

/// Debian's `/etc/nftables.conf` begins with `flush ruleset`.
pub fn reload_opens_nothing(world: &TestCluster, internet: &Internet) {
    assert_stays_closed_during(world, internet, || {
        internet
            .hosts
            .exec(1, "systemctl start nftables && systemctl reload nftables && systemctl restart nftables");
        visit(internet);
    });
    assert_closed(world, internet);
}

pub fn reboot_opens_nothing(world: &TestCluster, internet: &Internet) {
    internet.hosts.exec(1, "systemctl enable nftables");
    let visits = visit(internet);

    assert_stays_closed_during(world, internet, || {
        internet.hosts.cut_power(1);
        internet.hosts.power_on(1);
        assert!(visit(internet) > visits, "the database lost rows");
    });
    assert_closed(world, internet);
}

pub fn admin_opens_the_api(world: &TestCluster, internet: &Internet) {
    let [address, _] = internet.addresses(1);
    let ask_api = || internet.curl(&format!("--insecure https://{address}:{API_PORT}/readyz"));
    ask_api().expect_err("the API is closed");

    world.set("sites.rented.settings.admin", json!([format!("{}/32", internet::ADDRESS)]));
    world.apply_ok();
    assert_eq!(ask_api().as_deref(), Ok("ok"));
    assert_eq!(internet.open_ports(&address), PUBLIC_PORTS);

    world.remove("sites.rented.settings");
    world.apply_ok();
    ask_api().expect_err("the API is closed again");
}

pub fn destroy_removes_the_rules(world: &TestCluster, internet: &Internet) {
    world.destroy_ok();

    let tables = internet.hosts.exec(1, "nft list tables");
    assert!(!tables.contains("castrum") && !tables.contains("kube"), "{tables}");
}

#[track_caller]
fn assert_closed(world: &TestCluster, internet: &Internet) {
    let [server, _] = internet.addresses(1);
    let field =
        |object: &str, path: &str| world.kubectl_line(&format!("get {object} --output=jsonpath={{{path}}}"));
    let service = field("service/web", ".spec.clusterIP");
    let pod = field("endpoints/web", ".subsets[0].addresses[0].ip");
    let node_port = field("service/node-port", ".spec.ports[0].nodePort");

    let routed = [(&*service, "8080"), (&pod, "8080"), (ELSEWHERE, "443")];
    let direct = [&*node_port, "9001", "9002"].map(|port| (&*server, port));

    for (address, port) in routed.into_iter().chain(direct) {
        let connect = format!("timeout 2 bash -c ': </dev/tcp/{address}/{port}'");
        poll_until(Duration::from_mins(1), &format!("the server itself to reach {address}:{port}"), || {
            internet.hosts.exec_in_network(1, &connect)
        });

        internet.hosts.exec(NEIGHBOUR, &format!("ip route add {address} via {server}"));
        let attempt = internet.hosts.exec_in_network(NEIGHBOUR, &connect);
        internet.hosts.exec(NEIGHBOUR, &format!("ip route delete {address}"));
        assert!(attempt.is_err(), "the neighbour reached {address}:{port}");
    }

    for address in internet.addresses(1) {
        assert_eq!(internet.open_ports(&address), PUBLIC_PORTS, "at {address}");
    }
}

/// Tries the port of the node agent, which is the first to listen, about five times a second.
fn assert_stays_closed_during(world: &TestCluster, internet: &Internet, event: impl FnOnce()) {
    let [server, _] = internet.addresses(1);
    let script = format!("until timeout 0.1 bash -c ': </dev/tcp/{server}/7443'; do sleep 0.1; done");
    let mut command = Command::new("sh");
    command.args(["-c", &script]);

    let mut intruder = RunningProcess::start(command, world.dir());
    event();
    assert!(!intruder.has_ended(), "the node agent accepted a connection from outside");
}
