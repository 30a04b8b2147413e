//! Keeps the ingress from waiting for the pods of a dead node.
//!
//! Kubernetes lists those pods as endpoints for about 50 seconds. Meanwhile, a request on one of Traefik's idle connections
//! would hang. So an ingress node pings the other nodes through the tunnel, and resets its own connections to the pods of a
//! silent one. Traefik then tries the next pod at once. This needs no API, which the same failure may have interrupted.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use nftables::stmt::{Reject, RejectType, Statement};
use nftables::types::{NfChainType, NfFamily, NfHook};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use tokio::process::Command;
use tokio::sync::watch;

use crate::nft::{Ruleset, Table, destination, is, prefix};

const INTERVAL: Duration = Duration::from_secs(1);
/// The numbers of unanswered pings in a row at which a node is silent. By the end, Kubernetes has noticed a dead node.
const SILENT: Range<u32> = 4..90;
/// An ICMP header with the type 8 and its checksum (RFC 792).
const ECHO_REQUEST: [u8; 8] = [8, 0, 0xf7, 0xff, 0, 0, 0, 0];

/// The unanswered pings since the last answer, by pod range. A node that has never answered is missing, because its firewall
/// may drop pings.
#[derive(Default)]
struct Misses(BTreeMap<Ipv4Net, u32>);

impl Misses {
    fn record_round(&mut self, answered: impl Iterator<Item = Ipv4Net>) {
        for count in self.0.values_mut() {
            *count += 1;
        }
        self.0.extend(answered.map(|range| (range, 0)));
        self.0.retain(|_, count| *count < SILENT.end);
    }

    fn rules(&self) -> Ruleset {
        let mut table = Ruleset::new(NfFamily::IP, "castrum-silent-nodes");
        table.base_chain("output", NfChainType::Filter, NfHook::Output, 0);
        for range in self.silent() {
            // nft applies this statement only to TCP, so pings still pass.
            let reset = Statement::Reject(Some(Reject::new(Some(RejectType::TCPReset), None)));
            table.rule("output", [is(destination(), prefix(range)), reset]);
        }
        table
    }

    fn silent(&self) -> impl Iterator<Item = Ipv4Net> {
        self.0.iter().filter(|(_, count)| SILENT.contains(*count)).map(|(range, _)| *range)
    }
}

/// Returns a raw socket that receives only from `address`, so that a tenant's packets cannot displace the answer.
fn ping(address: Ipv4Addr) -> io::Result<UdpSocket> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket =
        UdpSocket::from(socket_with(AddressFamily::INET, SocketType::RAW, flags, Some(ipproto::ICMP))?);
    socket.connect((address, 0))?;
    socket.send(&ECHO_REQUEST)?;
    Ok(socket)
}

/// Watches the nodes with the pod ranges `peers` for ever. Their kernels answer, so a busy node does not look dead.
pub async fn watch(peers: watch::Receiver<Vec<Ipv4Net>>) -> ! {
    let mut table = Table::new(Arc::default());
    let mut misses = Misses::default();
    loop {
        let mut pings: Vec<_> = peers.borrow().iter().map(|range| (*range, ping(range.network()))).collect();
        tokio::time::sleep(INTERVAL).await;
        pings.retain(|(_, sent)| sent.as_ref().is_ok_and(|socket| socket.recv(&mut [0]).is_ok()));
        misses.record_round(pings.into_iter().map(|(range, _)| range));

        if let Err(error) = table.ensure(misses.rules()).await {
            tracing::warn!("failed to update the rules for silent nodes: {error:#}");
        }
        for (range, count) in &misses.0 {
            if *count == SILENT.start {
                tracing::warn!(
                    "the node of the pods {range} does not answer; resetting the connections to them"
                );
                // Without `ss`, the rules reset each connection when it next sends, which fails one request.
                let _ = Command::new("ss").args(["--kill", "-tn", "dst", &range.to_string()]).output().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_silent_only_after_an_answer_and_for_a_limited_time() {
        let range: Ipv4Net = "10.1.1.0/24".parse().unwrap();
        let mut misses = Misses::default();

        let silent_rounds = (0..200).filter(|round| {
            misses.record_round([10, 14, 20].contains(round).then_some(range).into_iter());
            misses.silent().eq([range])
        });
        assert!(silent_rounds.eq((18..20).chain(24..110)));
    }
}
