//! Tests connectivity between nodes, in both directions.
//!
//! This node opens its ports and sends `POST /v1/probe` to a peer. The peer tests them, and responds with the results, its
//! clock and its own ports, which this node then tests. The node that starts later sends the request. In a large cluster, only
//! the masters and a sample of the other nodes are tested.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use castrum_model::manifest::Peer;
use castrum_model::names::{NodeName, Role};
use castrum_model::network::{Port, Protocol};
use castrum_model::preflight::{PeerMeasurement, Reachability, Requirements};
use castrum_model::wire::{ProbeRequest, ProbeResponse};
use futures_util::future::{join, join_all};
use hyper::Method;

use super::ProbeListeners;
use super::reachability::{mtu_passes, try_port};
use crate::client::Call;
use crate::clock::wall_clock;
use crate::cluster::Cluster;
use crate::error::chain;
use crate::http::HttpError;

const SAMPLE_SIZE: usize = 16;
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a probe request. Testing blocked ports takes several seconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);
const MAX_RESPONSE_BYTES: usize = 256 * 1024;

/// Tests connectivity and clock skew against the masters and up to [`SAMPLE_SIZE`] other nodes.
pub(crate) async fn probe_peers(
    cluster: &Cluster,
    listeners: &ProbeListeners,
    requirements: &Requirements,
) -> BTreeMap<NodeName, PeerMeasurement> {
    let peers = select_peers(cluster, cluster.nodes(LIST_TIMEOUT).await);
    if peers.is_empty() {
        return BTreeMap::new();
    }
    listeners.open(&requirements.ports).await;
    let probes = peers
        .iter()
        .map(|peer| async move { Some((peer.name.clone(), probe_peer(cluster, requirements, peer).await?)) });
    join_all(probes).await.into_iter().flatten().collect()
}

/// Selects the masters, and the [`SAMPLE_SIZE`] nodes whose names follow this node's name (wrapping around),
/// so that every node is probed equally often.
fn select_peers(cluster: &Cluster, nodes: BTreeMap<NodeName, Peer>) -> Vec<Peer> {
    let masters: Vec<NodeName> = cluster.masters.all().into_iter().map(|master| master.name).collect();
    let (after, before): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|(name, _)| *name > cluster.node);
    let ring = after.into_iter().chain(before).map(|(_, peer)| peer);
    let (masters, others): (Vec<_>, Vec<_>) = ring.partition(|peer| masters.contains(&peer.name));
    masters.into_iter().chain(others.into_iter().take(SAMPLE_SIZE)).collect()
}

/// Probes one peer. `None` if it cannot answer probes yet; an unreachable peer yields an `agent_error`.
async fn probe_peer(cluster: &Cluster, requirements: &Requirements, peer: &Peer) -> Option<PeerMeasurement> {
    // A remote master could not connect back through NAT, so only the clocks are compared.
    let ports = if peer.is_remote { Vec::new() } else { requirements.ports.clone() };
    let probe = ProbeRequest { ports, mtu: requirements.mtu };
    let call = Call::with_body(Method::POST, "/v1/probe", &probe, PROBE_TIMEOUT).limit(MAX_RESPONSE_BYTES);
    let requested_at = wall_clock();
    let began = Instant::now();
    let probed: ProbeResponse = match cluster.client.json(peer, call).await {
        Ok(probed) => probed,
        // Skip a peer that has no manifest yet.
        Err(HttpError::Status { status: 503, .. }) => return None,
        Err(error) => {
            return Some(PeerMeasurement { agent_error: Some(chain(&error)), ..PeerMeasurement::default() });
        }
    };
    tracing::debug!(peer = %peer.name, ms = began.elapsed().as_millis(), "a peer tested this node's ports");
    let ports = if peer.is_remote { &[] } else { probed.ports.as_slice() };
    let (outbound, mtu_outbound) = probe_ports(peer.address, ports, requirements.mtu).await;
    Some(PeerMeasurement {
        agent_error: None,
        ahead_ms: difference(probed.at.0, requested_at.0),
        outbound,
        inbound: probed.results.into_iter().collect(),
        mtu_outbound,
        mtu_inbound: probed.mtu_ok,
    })
}

fn difference(there: u64, here: u64) -> i64 {
    i64::try_from(there).unwrap_or(i64::MAX).saturating_sub(i64::try_from(here).unwrap_or(i64::MAX))
}

/// Tests each port, and the MTU. A port's flag says whether the peer has a probe listener on it.
async fn probe_ports(
    address: IpAddr,
    ports: &[(Port, bool)],
    mtu: u32,
) -> (BTreeMap<Port, Reachability>, Option<bool>) {
    // Skip UDP ports without a probe listener, because a real component does not echo probes.
    let open = ports.iter().filter(|(port, listens)| *listens || port.protocol == Protocol::Tcp);
    let probes = open.map(|(port, listens)| async move {
        match try_port(address, *port).await {
            // The peer is listening, so a firewall must have refused the connection.
            Reachability::Closed if *listens => {
                (*port, Reachability::Blocked("rejected by a firewall".to_owned()))
            }
            reached => (*port, reached),
        }
    });

    let echoes = ports.iter().find(|(port, listens)| *listens && port.protocol == Protocol::Udp);
    let mtu_ok = async {
        match echoes {
            Some((port, _)) if mtu > 0 => Some(mtu_passes(address, port.number, mtu).await),
            _ => None,
        }
    };

    let (tried, mtu_ok) = join(join_all(probes), mtu_ok).await;
    let tried: BTreeMap<Port, Reachability> = tried.into_iter().collect();
    // Report no MTU result if the port is blocked, because then no packet of any size arrives.
    let blocked = echoes.is_some_and(|(port, _)| matches!(tried.get(port), Some(Reachability::Blocked(_))));
    (tried, if blocked { None } else { mtu_ok })
}

/// Handles a probe from the node at `from`. With `listeners`, this node opens its component ports for the caller to test.
pub(crate) async fn handle_probe(
    requirements: &Requirements,
    listeners: Option<&ProbeListeners>,
    own_role: Role,
    from: IpAddr,
    caller_role: Role,
    probe: ProbeRequest,
) -> ProbeResponse {
    let at = wall_clock();
    let listening = match listeners {
        Some(listeners) => listeners.open(&requirements.ports).await,
        None => BTreeSet::new(),
    };
    let own_ports = requirements.ports.iter().filter(|served| served.from.contains(&caller_role));
    let serves = own_ports.map(|served| (served.port, listening.contains(&served.port))).collect();
    let caller_ports = probe.ports.iter().filter(|served| served.from.contains(&own_role));
    let ports: Vec<(Port, bool)> = caller_ports.take(64).map(|served| (served.port, true)).collect();
    let (results, mtu_ok) = probe_ports(from, &ports, probe.mtu).await;
    ProbeResponse { at, ports: serves, results: results.into_iter().collect(), mtu_ok }
}

#[cfg(test)]
mod tests {
    use super::super::test_port;
    use super::*;
    use castrum_model::preflight::ServedPort;

    #[test]
    fn clock_skew_is_positive_if_the_peer_is_ahead() {
        assert_eq!([difference(12_000, 10_000), difference(10_000, 12_000)], [2_000, -2_000]);
    }

    #[tokio::test]
    async fn refused_port_counts_as_blocked_only_if_the_peer_is_listening() {
        let port = |offset, protocol| Port { number: test_port(offset), protocol };
        let tcp = port(4, Protocol::Tcp);
        let udp = port(5, Protocol::Udp);
        let closed = port(6, Protocol::Tcp);
        let component = || "etcd".parse().unwrap();
        let served =
            [tcp, udp].map(|port| ServedPort { port, component: component(), from: Role::ALL.into() });
        let listeners = ProbeListeners::default();
        listeners.open(&served).await;
        let here: IpAddr = [127, 0, 0, 1].into();

        let (results, mtu_ok) = probe_ports(here, &[(tcp, true), (udp, true), (closed, false)], 1500).await;
        assert_eq!(
            results,
            [(tcp, Reachability::Open), (udp, Reachability::Open), (closed, Reachability::Closed)].into()
        );
        assert_eq!(mtu_ok, Some(true));
        let (_, mtu_ok) = probe_ports(here, &[(udp, true)], 100_000).await;
        assert_eq!(mtu_ok, Some(true), "the interface's own MTU is enough");

        listeners.close(&component());
        tokio::time::sleep(Duration::from_millis(100)).await;
        let (results, mtu_ok) = probe_ports(here, &[(tcp, true), (udp, true)], 1500).await;
        assert!(results.values().all(|reached| matches!(reached, Reachability::Blocked(_))), "{results:?}");
        assert_eq!((results.len(), mtu_ok), (2, None), "a blocked port gives no MTU result");
        let (results, mtu_ok) = probe_ports(here, &[(tcp, false), (udp, false)], 1500).await;
        assert_eq!((results, mtu_ok), ([(tcp, Reachability::Closed)].into(), None));
    }
}
