//! What is between this node and others that are up: each of two nodes tries the ports of the other that it must reach.
//!
//! ```text
//! this node                                          another, which a master has heard
//!    │ GET /v1/nodes (masters)                          │
//!    │ listens on its ports for the moment              │
//!    ├──── POST /v1/probe: my ports ───────────────────▶│ listens on its ports, unless its components have them
//!    │◀═══════════ tries mine ══════════════════════════┤
//!    │◀──── its ports, what it saw, its clock ──────────┤
//!    ╞════════════ tries its ══════════════════════════▶│
//! ```
//! Whoever comes later asks, so of two nodes at least one has seen the other. Of many nodes only some are asked.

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

use super::reach::{passes, try_port};
use crate::api::client::{Call, Line, understood};
use crate::api::{Context, chain};
use crate::checks::wall_clock;
use crate::http::HttpError;

/// So many nodes are asked beside the masters, of which there are few.
const PEERS: usize = 16;
const LIST: Duration = Duration::from_secs(2);
/// Trying ports that are blocked takes some seconds.
const PROBE: Duration = Duration::from_secs(8);
const CAP: usize = 256 * 1024;

/// What is between this node and others.
pub(crate) async fn look(ctx: &Context, demands: &Demands) -> BTreeMap<NodeName, PeerSeen> {
    let peers = chosen(ctx, nodes(ctx).await);
    if peers.is_empty() {
        return BTreeMap::new();
    }
    ctx.listeners.open(&demands.ports).await;
    let looks =
        peers.iter().map(|peer| async move { Some((peer.name.clone(), look_at(ctx, demands, peer).await?)) });
    join_all(looks).await.into_iter().flatten().collect()
}

/// Every other node that some master has just heard.
async fn nodes(ctx: &Context) -> BTreeMap<NodeName, IpAddr> {
    let asked = ctx.other_masters().into_iter().map(|master| async move {
        let call = Call { method: Method::GET, path: "/v1/nodes", body: None, timeout: LIST, cap: CAP };
        let answer = Line::default().call(ctx, &master, call).await?;
        understood::<Vec<Peer>>(master.name.as_str(), &answer)
    });
    let mut all = ctx.nodes_heard();
    for answer in join_all(asked).await {
        match answer {
            Ok(nodes) => all.extend(nodes),
            // One that is up is heard of from the others, and asked itself.
            Err(error) => tracing::debug!(error = chain(&error), "a master does not list nodes"),
        }
    }
    all.retain(|peer| peer.name != ctx.identity.node);
    all.into_iter().map(|peer| (peer.name, peer.address)).collect()
}

/// The masters, and of the others those that follow this node by name: so each node is chosen by as many.
fn chosen(ctx: &Context, nodes: BTreeMap<NodeName, IpAddr>) -> Vec<Peer> {
    let masters: Vec<NodeName> = ctx.other_masters().into_iter().map(|master| master.name).collect();
    let (after, before): (Vec<_>, Vec<_>) =
        nodes.into_iter().partition(|(name, _)| *name > ctx.identity.node);
    let ring = after.into_iter().chain(before).map(|(name, address)| Peer { name, address });
    let (masters, others): (Vec<_>, Vec<_>) = ring.partition(|peer| masters.contains(&peer.name));
    masters.into_iter().chain(others.into_iter().take(PEERS)).collect()
}

/// What is between this node and one other; nothing where that one cannot take part.
async fn look_at(ctx: &Context, demands: &Demands, peer: &Peer) -> Option<PeerSeen> {
    let probe = Probe { serves: demands.ports.clone(), mtu: demands.mtu };
    let body = serde_json::to_vec(&probe).ok()?;
    let call =
        Call { method: Method::POST, path: "/v1/probe", body: Some(body.into()), timeout: PROBE, cap: CAP };
    let (asked_at, began) = (wall_clock(), Instant::now());
    let answer = match Line::default().call(ctx, peer, call).await {
        Ok(answer) => understood::<Probed>(peer.name.as_str(), &answer),
        Err(error) => Err(error),
    };
    let probed = match answer {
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

/// Answers another node's question.
pub(crate) async fn answer(ctx: &Context, (from, role): (IpAddr, Role), probe: Probe) -> Option<Probed> {
    let at = wall_clock();
    let (preflight, bare) = ctx.preflight()?;
    let demands = &preflight.demands;
    // What runs here has its ports.
    let listens = if bare { ctx.listeners.open(&demands.ports).await } else { BTreeSet::new() };
    let for_role = |served: &&Served, role: Role| served.from.contains(&role);
    let asked = demands.ports.iter().filter(|served| for_role(served, role));
    let serves = asked.map(|served| (served.port, listens.contains(&served.port))).collect();
    let own = ctx.identity.role;
    let ports: Vec<(Port, bool)> = probe
        .serves
        .iter()
        .filter(|served| for_role(served, own))
        .take(64)
        .map(|served| (served.port, true))
        .collect();
    let (seen, full) = try_all(from, &ports, probe.mtu).await;
    Some(Probed { at, serves, seen: seen.into_iter().collect(), full })
}

#[cfg(test)]
mod tests {
    use super::super::listen::Listeners;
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
