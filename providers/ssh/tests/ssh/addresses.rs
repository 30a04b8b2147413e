//! Tests which address a host with several gets as a node, and when it keeps it.

use std::net::IpAddr;
use std::path::Path;

use castrum_model::resource::ExistingMachine;
use castrum_provider::{EnsureRequest, Provider};
use castrum_provider_ssh::SshProvider;
use castrum_transport::ClientConfig;

use crate::claims::{OURS, machine, path, site};
use crate::support::{Server, Setup};

const PERMANENT: &str = "192.0.2.7";
const FLOATING: &str = "198.51.100.9";

/// A server with `addresses` on one interface, in that order. Its default route has the source [`PERMANENT`].
fn server(addresses: &str) -> Server {
    let server =
        Server::with(&Setup { own_network: true, config: "ListenAddress ::\n".into(), ..Setup::default() });
    server.wait_for("Server listening on ::");
    server.shell(&format!(
        "ip link add eth0 up type veth peer name peer; ip link set peer up
         for address in {addresses}; do ip address add $address dev eth0; done
         ip route add default dev eth0 src {PERMANENT}"
    ));
    server
}

/// A provider that lists the server as `listed`, which leads to the address `resolved`.
fn provider(server: &Server, listed: &str, resolved: &str) -> (SshProvider, EnsureRequest) {
    let (mut ssh, mut requests) =
        site(OURS, &[ExistingMachine { address: listed.to_owned(), ..machine(server) }]);
    let config = format!(
        "ProxyCommand nsenter --net={} bash -c 'exec 3<>/dev/tcp/{resolved}/22; cat <&3 & cat >&3'\n",
        server.network()
    );
    ssh.options.config = ClientConfig::parse(&config, Path::new("/nonexistent"), "root").unwrap();
    (ssh, requests.remove(0))
}

async fn claim(server: &Server, listed: &str, resolved: &str) -> IpAddr {
    let (ssh, request) = provider(server, listed, resolved);
    ssh.ensure(&request).await.unwrap().resource.machine.unwrap().address.unwrap()
}

async fn observe(server: &Server, listed: &str, resolved: &str, recorded: IpAddr) -> String {
    let (mut ssh, _) = provider(server, listed, resolved);
    ssh.hosts.last_addresses.insert(path(1), recorded);

    let resource = ssh.observe().await.resources.remove(&path(1)).unwrap();
    assert!(resource.ready, "{resource:?}");
    resource.machine.unwrap().address.unwrap().to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_keeps_its_address_for_as_long_as_its_host_has_it() {
    let private = "10.1.0.7";
    let server = server(&format!("{PERMANENT}/24 {private}/16 {FLOATING}/32"));
    let recorded = claim(&server, "vps", private).await;
    assert_eq!(recorded.to_string(), private);

    for (listed, resolved) in [("vps", FLOATING), ("vps", PERMANENT), ("vps", "::1"), (FLOATING, FLOATING)] {
        assert_eq!(observe(&server, listed, resolved, recorded).await, private, "{listed} at {resolved}");
    }

    server.shell(&format!("ip address delete {private}/16 dev eth0"));
    assert_eq!(observe(&server, "vps", PERMANENT, recorded).await, PERMANENT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_node_gets_a_floating_address_only_if_the_blueprint_lists_it() {
    // netplan adds static addresses before DHCP adds the permanent one.
    let server = server(&format!("{FLOATING}/32 {PERMANENT}/24 192.0.2.8/24"));
    for resolved in [FLOATING, PERMANENT, "192.0.2.8"] {
        assert_eq!(claim(&server, "vps", resolved).await.to_string(), PERMANENT, "{resolved}");
    }
    assert_eq!(claim(&server, FLOATING, FLOATING).await.to_string(), FLOATING);
}
