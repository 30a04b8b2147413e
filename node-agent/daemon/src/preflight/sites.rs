//! Measures reachability, round-trip time and path MTU to a few nodes of each other site.
//!
//! Only nodes that have recently reported to a master are measured, so a machine that is still off fails no
//! check. That machine measures the path itself once it has booted.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use castrum_model::manifest::{Manifest, Peer};
use castrum_model::names::{NodeName, Role, SiteName};
use castrum_model::preflight::{PathState, Requirements, SitePath};
use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::path_mtu::path_mtu;
use crate::cluster::Cluster;

const PEERS_PER_SITE: usize = 2;
/// The timeout for listing the nodes. It is long, because a preflight that passes is not repeated.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
const CONNECTIONS: usize = 5;

/// Measures the paths to the other sites. Returns nothing in a cluster with one site.
pub(crate) async fn measure_paths(
    cluster: &Cluster,
    manifest: &Manifest,
    requirements: &Requirements,
) -> Vec<SitePath> {
    let Some(own_site) = requirements.site_of(&manifest.node) else { return Vec::new() };
    let is_master = |name: &NodeName| manifest.masters.iter().any(|master| master.name == *name);
    let peers = select_peers(requirements, own_site, cluster.nodes(LIST_TIMEOUT).await, is_master);
    let paths = peers.into_iter().map(|(site, peer)| async move {
        SitePath {
            from: own_site.clone(),
            to: site.clone(),
            between_masters: manifest.role == Role::Master && is_master(&peer.name),
            state: measure_path(SocketAddr::new(peer.address, cluster.client.port)).await,
            peer: peer.name,
        }
    });
    join_all(paths).await
}

/// Selects up to [`PEERS_PER_SITE`] of `nodes` in each other site, masters first.
fn select_peers<'a>(
    requirements: &'a Requirements,
    own_site: &SiteName,
    nodes: BTreeMap<NodeName, Peer>,
    is_master: impl Fn(&NodeName) -> bool,
) -> Vec<(&'a SiteName, Peer)> {
    let (masters, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|(name, _)| is_master(name));
    let mut selected: Vec<(&SiteName, Peer)> = Vec::new();
    for (name, peer) in masters.into_iter().chain(others) {
        if let Some(site) = requirements.site_of(&name).filter(|site| *site != own_site)
            && selected.iter().filter(|(other, _)| *other == site).count() < PEERS_PER_SITE
        {
            selected.push((site, peer));
        }
    }
    selected
}

/// Times TCP handshakes, because firewalls often drop ICMP. The fastest one has the least scheduling delay.
async fn measure_path(peer: SocketAddr) -> PathState {
    let mut fastest: Option<Duration> = None;
    let mut reason = "no response".to_owned();
    for _ in 0..CONNECTIONS {
        let began = Instant::now();
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(peer)).await {
            Ok(Err(error)) if error.kind() != io::ErrorKind::ConnectionRefused => reason = error.to_string(),
            Ok(_) => fastest = Some(began.elapsed().min(fastest.unwrap_or(Duration::MAX))),
            Err(_) => {}
        }
    }
    let Some(rtt) = fastest else { return PathState::Unreachable(reason) };
    let mtu = path_mtu(peer).await.unwrap_or_else(|error| {
        tracing::warn!(%peer, %error, "failed to measure the path MTU");
        None
    });
    PathState::Reachable { rtt_us: u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX), mtu }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Read as _;
    use std::os::fd::AsFd as _;
    use std::process::{Child, Command, Stdio};

    use castrum_model::preflight::PathMtu;

    use super::*;

    #[test]
    fn two_nodes_of_each_other_site_are_selected_and_masters_are_preferred() {
        let sites = [("agents", "cloud"), ("masters", "cloud"), ("rack-a", "rack"), ("desk", "office")];
        let sites = sites.map(|(group, site)| (group.parse().unwrap(), site.parse().unwrap())).into();
        let requirements = Requirements { sites, ..Requirements::default() };
        let nodes = ["agents-1", "agents-2", "desk-2", "masters-1", "rack-a-1", "undeclared-1"];
        let nodes = nodes.map(|name| Peer::new(name.parse().unwrap(), [10, 0, 0, 1].into()));
        let nodes = nodes.map(|peer| (peer.name.clone(), peer)).into();
        let is_master = |name: &NodeName| name.as_str() == "masters-1";
        let selected = select_peers(&requirements, &"office".parse().unwrap(), nodes, is_master);
        let selected: Vec<_> = selected.iter().map(|(site, peer)| format!("{site}/{}", peer.name)).collect();
        assert_eq!(selected, ["cloud/masters-1", "cloud/agents-1", "rack/rack-a-1"]);
    }

    /// A network namespace, held by a process that ends when its input is closed.
    struct Namespace(Child);

    impl Namespace {
        fn new() -> Self {
            let mut command = Command::new("unshare");
            command.args(["--net", "sh", "-c", "echo; exec cat"]);
            let mut holder = Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
            holder.0.stdout.as_mut().unwrap().read_exact(&mut [0]).expect("this test needs root");
            holder
        }

        fn path(&self) -> String {
            format!("/proc/{}/ns/net", self.0.id())
        }

        fn run(&self, script: &str) {
            let mut command = Command::new("nsenter");
            command.arg(format!("--net={}", self.path())).args(["sh", "-ec", script]);
            assert!(command.status().unwrap().success(), "{script}");
        }

        fn measure(&self, peer: &str) -> PathState {
            let namespace = File::open(self.path()).unwrap();
            let peer = peer.parse().unwrap();
            let thread = std::thread::spawn(move || {
                rustix::thread::move_into_link_name_space(namespace.as_fd(), None).unwrap();
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime.block_on(measure_path(peer))
            });
            thread.join().unwrap()
        }
    }

    impl Drop for Namespace {
        fn drop(&mut self) {
            // `wait` closes the input first.
            drop(self.0.wait());
        }
    }

    #[test]
    fn path_through_a_router_with_a_smaller_mtu_is_measured() {
        let near = Namespace::new();
        let router = Namespace::new();
        let far = Namespace::new();
        router.run(&format!(
            "ip link add near type veth peer name uplink netns {}
             ip link add far mtu 1499 type veth peer name uplink mtu 1499 netns {}
             ip address add 10.1.0.1/24 dev near; ip link set near up
             ip address add 10.2.0.1/24 dev far; ip link set far up
             echo 1 >/proc/sys/net/ipv4/ip_forward",
            near.0.id(),
            far.0.id()
        ));
        for (host, network) in [(&near, "10.1.0"), (&far, "10.2.0")] {
            host.run(&format!(
                "ip address add {network}.2/24 dev uplink; ip link set uplink up
                 ip route add default via {network}.1"
            ));
        }
        // Nothing listens on the port, so every connection is refused.
        let mtu_to = |peer| match near.measure(peer) {
            PathState::Reachable { mtu, .. } => mtu,
            PathState::Unreachable(reason) => panic!("{peer} is unreachable: {reason}"),
        };
        let mtu = |path, is_black_hole| Some(PathMtu { path, interface: 1500, is_black_hole });
        assert_eq!(mtu_to("10.1.0.1:7443"), mtu(1500, false));
        assert_eq!(mtu_to("10.2.0.2:7443"), mtu(1499, false));
        // The router still forwards packets, but cannot send its own ICMP errors.
        router.run("ip rule add iif lo blackhole");
        assert_eq!(mtu_to("10.2.0.2:7443"), mtu(1499, true));
        far.run("echo 1 >/proc/sys/net/ipv4/icmp_echo_ignore_all");
        assert_eq!(mtu_to("10.2.0.2:7443"), None);
        near.run("ip route add unreachable 10.2.0.0/24");
        assert!(matches!(near.measure("10.2.0.2:7443"), PathState::Unreachable(_)));
    }
}
