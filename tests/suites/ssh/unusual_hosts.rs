//! Existing hosts with conflicting software, forwarded SSH ports, unusual login shells and a stub resolver.

use std::net::{IpAddr, Ipv4Addr, Shutdown, TcpListener, TcpStream};

use castrum_model::network::AGENT_PORT;

use crate::e2e::existing::assert_removed_host_is_released;
use crate::kubernetes::printed;
use crate::kubernetes::workloads::{SYSTEM_IMAGE, job, run_job};
use crate::world::{
    APPLY_TIMEOUT, ExistingHosts, SMALL, TestCluster, run_scenarios, scenario, setup, teardown,
};

/// The address of the DNS server behind the stub resolver of `agents-1` (RFC 5737).
const HOST_DNS: &str = "198.51.100.53";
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
/// The address that the hosts with forwarded SSH ports share.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(127, 0, 22, 1);

#[test]
fn unusual_hosts_are_installed_backed_up_and_released() {
    let (world, hosts) = TestCluster::on_existing_hosts("forwarded", SMALL);
    world.use_kubernetes();

    run_scenarios(
        "unusual_hosts",
        &world,
        &[
            scenario("containerd", &|world| assert_host_with_containerd_is_refused(world, &hosts)),
            setup("apply", &|world| install_on_unusual_hosts(world, &hosts)),
            scenario("wrong node", &|world| wrong_node_at_the_gateway_changes_nothing(world, &hosts)),
            scenario("backup", &backup_is_created_and_verified).needs(&["wrong node"]),
            scenario("node ssh", &greetings_are_not_part_of_the_output),
            scenario("resolvers", &assert_pods_use_the_host_resolvers),
            scenario("firewall rules", &|_| hosts_have_kubernetes_rules(&hosts)),
            scenario("removed host", &|world| assert_removed_host_is_released(world, &hosts)),
            teardown("destroy", &|world| destroy_removes_all_rules(world, &hosts)).needs(&["firewall rules"]),
        ],
    );
}

fn install_on_unusual_hosts(world: &TestCluster, hosts: &ExistingHosts) {
    use_stub_resolver(hosts);
    hosts.install_fish(1);
    hosts.exec(1, "mkdir -p /etc/fish && echo 'printf Welcome' >/etc/fish/config.fish");
    hosts.exec(1, "usermod --shell /usr/bin/fish deploy");
    hosts.exec(2, "echo 'echo Welcome; printf Welcome >&2' >/home/deploy/.bashrc");
    for number in [1, 2] {
        let address = hosts.address(number);
        let port = forward(0, address, 22);
        let forwarded = format!("address: {GATEWAY}, port: {port}, privateAddress: {address},");
        world.edit(&format!("address: {address},"), &forwarded);
    }
    // The gateway must be able to reach the wrong node later.
    world.edit("role: agent", "role: agent, openPorts: [7443/tcp]");
    world.apply_ok();
}

fn wrong_node_at_the_gateway_changes_nothing(world: &TestCluster, hosts: &ExistingHosts) {
    // The gateway has refused the node agent's port so far. Now the wrong node answers there.
    forward(AGENT_PORT, hosts.address(2), AGENT_PORT);
    world.assert_converged();
}

fn backup_is_created_and_verified(world: &TestCluster) {
    for args in [&["backup", "create"][..], &["backup", "verify"]] {
        let ran = world.start(args).wait(APPLY_TIMEOUT);
        assert_eq!(ran.code, 0, "{args:?}\n{}", ran.tail());
    }
}

fn greetings_are_not_part_of_the_output(world: &TestCluster) {
    for node in world.nodes() {
        assert_eq!(world.ssh(node, "word=quiet; echo $word"), "quiet\n");
    }
}

fn hosts_have_kubernetes_rules(hosts: &ExistingHosts) {
    for number in 1..=3 {
        hosts.save_iptables_binary(number);
        assert!(hosts.firewall_rules(number).iter().any(|rule| rule.contains("KUBE-")), "rack-{number}");

        let tables = nft_tables(hosts, number);
        assert!(
            tables.contains("castrum-firewall") && tables.contains("kube-proxy"),
            "rack-{number}: {tables}"
        );
    }
}

fn nft_tables(hosts: &ExistingHosts, number: usize) -> String {
    hosts.exec_in_network(number, "nft list tables").expect("nft lists the tables")
}

fn destroy_removes_all_rules(world: &TestCluster, hosts: &ExistingHosts) {
    world.destroy_ok();
    for number in 1..=3 {
        let rules = hosts.firewall_rules(number);
        let is_open = rules.iter().all(|rule| !rule.starts_with("-A") && !rule.contains("DROP"));
        assert!(is_open, "rack-{number}: {rules:#?}");

        let tables = nft_tables(hosts, number);
        assert!(!tables.contains("castrum") && !tables.contains("kube"), "rack-{number}: {tables}");
    }
}

/// Forwards `port` of [`GATEWAY`] (0 for a free one) to a host until the test process ends. Returns the port.
fn forward(port: u16, host: IpAddr, host_port: u16) -> u16 {
    let listener = TcpListener::bind((GATEWAY, port)).expect("a free port");
    let port = listener.local_addr().expect("an address").port();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect((host, host_port)) else { continue };
            let clone = |stream: &TcpStream| stream.try_clone().expect("a socket");
            for (mut from, mut to) in [(clone(&client), clone(&server)), (server, client)] {
                std::thread::spawn(move || {
                    let _ = to.set_nodelay(true);
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Write);
                });
            }
        }
    });
    port
}

fn assert_host_with_containerd_is_refused(world: &TestCluster, hosts: &ExistingHosts) {
    hosts.exec(
        2,
        r"cd /etc/systemd/system
        printf '[Socket]\nListenStream=/run/containerd/containerd.sock\nRemoveOnStop=yes\n' >containerd.socket
        printf '[Service]\nExecStart=/bin/true\n[Install]\nWantedBy=multi-user.target\n' >containerd.service
        systemctl enable containerd.service && systemctl start containerd.socket",
    );
    let ran = world.apply();
    assert_eq!(ran.code, 11, "{}", ran.tail());
    for part in ["`containerd.service`", "`/run/containerd/containerd.sock`", "systemctl disable --now"] {
        assert!(printed(&ran, part), "{part}: {}", ran.tail());
    }
    for number in 1..=3 {
        hosts.exec(number, "test ! -e /etc/castrum && test ! -e /opt/castrum");
    }

    world.start(&["destroy", "--yes"]).wait(APPLY_TIMEOUT);
    hosts.exec(2, "test -S /run/containerd/containerd.sock && systemctl is-active containerd.socket");
    hosts.exec(2, "systemctl disable --now containerd.socket containerd.service");
}

/// Makes `agents-1` ask the stub of systemd-resolved, with a DNS server behind it.
fn use_stub_resolver(hosts: &ExistingHosts) {
    let script = format!(
        "set -e
        ip address add {HOST_DNS} dev lo
        systemd-run --quiet python3 -c '{DNS_SERVER}' {HOST_DNS}
        echo DNS={HOST_DNS} >>/etc/systemd/resolved.conf
        ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
        systemctl restart systemd-resolved"
    );
    hosts.exec(2, &script);
}

/// A pod that bypasses the cluster's DNS cannot reach the stub, so it must get the upstream server.
fn assert_pods_use_the_host_resolvers(world: &TestCluster) {
    for (name, policy) in [("cluster", "ClusterFirst"), ("host", "Default")] {
        let mut lookup = job(name, SYSTEM_IMAGE, "busybox nslookup -type=a outside.example.");
        lookup["spec"]["template"]["spec"]["dnsPolicy"] = policy.into();
        let log = run_job(world, &lookup);
        assert!(log.contains("outside.example\nAddress: "), "{policy}: {log}");
    }
}
