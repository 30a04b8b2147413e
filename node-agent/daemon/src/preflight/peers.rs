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
use castrum_model::preflight::{Demands, PeerSeen, Reached, Served};
use castrum_model::wire::{Probe, Probed};
use futures_util::future::{join, join_all};
use hyper::{Method, StatusCode};

use super::Listeners;
use super::reachability::{passes, try_port};
use crate::client::Call;
use crate::clock::wall_clock;
use crate::cluster::Cluster;
use crate::error::chain;
use crate::http::HttpError;

/// So many nodes are asked beside the masters, of which there are few.
const PEERS: usize = 16;
/// Trying ports that are blocked takes some seconds.
const PROBE: Duration = Duration::from_secs(8);
const CAP: usize = 256 * 1024;

/// What is between this node and others.
pub(crate) async fn look(
    cluster: &Cluster,
    listeners: &Listeners,
    demands: &Demands,
) -> BTreeMap<NodeName, PeerSeen> {
    let peers = chosen(cluster, cluster.nodes().await);
    if peers.is_empty() {
        return BTreeMap::new();
    }
    listeners.open(&demands.ports).await;
    let looks = peers
        .iter()
        .map(|peer| async move { Some((peer.name.clone(), look_at(cluster, demands, peer).await?)) });
    join_all(looks).await.into_iter().flatten().collect()
}

/// The masters, and of the others those that follow this node by name: so each node is chosen by as many.
fn chosen(cluster: &Cluster, nodes: BTreeMap<NodeName, IpAddr>) -> Vec<Peer> {
    let masters: Vec<NodeName> = cluster.masters.all().into_iter().map(|master| master.name).collect();
    let (after, before): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|(name, _)| *name > cluster.node);
    let ring = after.into_iter().chain(before).map(|(name, address)| Peer { name, address });
    let (masters, others): (Vec<_>, Vec<_>) = ring.partition(|peer| masters.contains(&peer.name));
    masters.into_iter().chain(others.into_iter().take(PEERS)).collect()
}

/// What is between this node and one other; nothing where that one cannot take part.
async fn look_at(cluster: &Cluster, demands: &Demands, peer: &Peer) -> Option<PeerSeen> {
    let probe = Probe { serves: demands.ports.clone(), mtu: demands.mtu };
    let call = Call::with_body(Method::POST, "/v1/probe", &probe, PROBE).limit(CAP);
    let (asked_at, began) = (wall_clock(), Instant::now());
    let probed: Probed = match cluster.client.json(peer, call).await {
        Ok(probed) => probed,
        // It has no manifest yet, and asks us when it has; or it is of an earlier version.
        Err(HttpError::Status { status, .. })
            if [StatusCode::SERVICE_UNAVAILABLE, StatusCode::NOT_FOUND]
                .iter()
                .any(|s| s.as_u16() == status) =>
        {
            return None;
        }
        Err(error) => return Some(PeerSeen { silent: Some(chain(&error)), ..PeerSeen::default() }),
    };
    tracing::debug!(peer = %peer.name, ms = began.elapsed().as_millis(), "a peer has tried our ports");
    let (there, full_there) = try_all(peer.address, &probed.serves, demands.mtu).await;
    Some(PeerSeen {
        silent: None,
        ahead_ms: difference(probed.at.0, asked_at.0),
        there,
        here: probed.seen.into_iter().collect(),
        full_there,
        full_here: probed.full,
    })
}

fn difference(there: u64, here: u64) -> i64 {
    i64::try_from(there).unwrap_or(i64::MAX).saturating_sub(i64::try_from(here).unwrap_or(i64::MAX))
}

/// What becomes of trying ports, each with whether an agent listens on it for the moment.
async fn try_all(
    address: IpAddr,
    ports: &[(Port, bool)],
    mtu: u32,
) -> (BTreeMap<Port, Reached>, Option<bool>) {
    // A component does not send back what is no word of its own.
    let open = ports.iter().filter(|(port, listens)| *listens || port.protocol == Protocol::Tcp);
    let looks = open.map(|(port, listens)| async move {
        match try_port(address, *port).await {
            // The agent there said that it listens; who answers in its stead?
            Reached::Closed if *listens => (*port, Reached::Blocked("refused on the way".to_owned())),
            reached => (*port, reached),
        }
    });
    let echoes = ports.iter().find(|(port, listens)| *listens && port.protocol == Protocol::Udp);
    let full = async {
        match echoes {
            Some((port, _)) if mtu > 0 => Some(passes(address, port.number, mtu).await),
            _ => None,
        }
    };
    let (tried, full) = join(join_all(looks), full).await;
    let tried: BTreeMap<Port, Reached> = tried.into_iter().collect();
    // What is blocked says nothing of sizes.
    let blocked = echoes.is_some_and(|(port, _)| matches!(tried.get(port), Some(Reached::Blocked(_))));
    (tried, full.filter(|_| !blocked))
}

/// Handles a probe from the node at `from`, which has `role`. `own` is the role of this node. With `listeners`, this node
/// opens its component ports for the caller to test.
pub(crate) async fn answer(
    demands: &Demands,
    listeners: Option<&Listeners>,
    own: Role,
    from: IpAddr,
    role: Role,
    probe: Probe,
) -> Probed {
    let at = wall_clock();
    let listens = match listeners {
        Some(listeners) => listeners.open(&demands.ports).await,
        None => BTreeSet::new(),
    };
    let for_role = |served: &&Served, role: Role| served.from.contains(&role);
    let asked = demands.ports.iter().filter(|served| for_role(served, role));
    let serves = asked.map(|served| (served.port, listens.contains(&served.port))).collect();
    let ports: Vec<(Port, bool)> = probe
        .serves
        .iter()
        .filter(|served| for_role(served, own))
        .take(64)
        .map(|served| (served.port, true))
        .collect();
    let (seen, full) = try_all(from, &ports, probe.mtu).await;
    Probed { at, serves, seen: seen.into_iter().collect(), full }
}

#[cfg(test)]
mod tests {
    use super::super::quiet_port;
    use super::*;

    #[test]
    fn a_clock_that_is_ahead_of_ours_differs_by_more_than_nothing() {
        assert_eq!([difference(12_000, 10_000), difference(10_000, 12_000)], [2_000, -2_000]);
    }

    #[tokio::test]
    async fn a_port_is_judged_by_who_was_said_to_listen() {
        let port = |offset, protocol| Port { number: quiet_port(offset), protocol };
        let (tcp, udp, closed) = (port(4, Protocol::Tcp), port(5, Protocol::Udp), port(6, Protocol::Tcp));
        let component = || "etcd".parse().unwrap();
        let served = [tcp, udp].map(|port| Served { port, component: component(), from: Role::ALL.into() });
        let listeners = Listeners::default();
        listeners.open(&served).await;
        let here: IpAddr = [127, 0, 0, 1].into();

        let (seen, full) = try_all(here, &[(tcp, true), (udp, true), (closed, false)], 1500).await;
        assert_eq!(seen, [(tcp, Reached::Open), (udp, Reached::Open), (closed, Reached::Closed)].into());
        assert_eq!(full, Some(true));
        // No packet is as large as this.
        let (_, full) = try_all(here, &[(udp, true)], 100_000).await;
        assert_eq!(full, Some(false));

        listeners.close(&component());
        tokio::time::sleep(Duration::from_millis(100)).await;
        let (seen, full) = try_all(here, &[(tcp, true), (udp, true)], 1500).await;
        assert!(seen.values().all(|reached| matches!(reached, Reached::Blocked(_))), "{seen:?}");
        assert_eq!((seen.len(), full), (2, None), "what is blocked says nothing of sizes");
        let (seen, full) = try_all(here, &[(tcp, false), (udp, false)], 1500).await;
        assert_eq!((seen, full), ([(tcp, Reached::Closed)].into(), None));
    }
}
