//! Tests what a pod can reach, and looks for the cause of a failure on the node.
//!
//! A pod must reach only what its node reaches, so neither an isolated network nor a dead peer is a fault of this node.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context as _, Result, anyhow, bail};
use castrum_kube_runtime::sockets::{DNS_ADDRESS, Origin};
use futures_util::future::join_all;
use itertools::Itertools;
use nftables::types::NfHook;

use super::pods::Peer;
use super::{NAME, NAMESPACE};
use crate::nft;
use crate::pod_network::cni;
use crate::pod_network::desired::VXLAN_PORT;
use crate::wireguard::tunnel;

const SERVICE_PORT: u16 = 80;
const POD_PORT: u16 = 8080;
const KUBELET_PORT: u16 = 10250;
/// Larger than the largest MTU in common use, so the first fragment is a full-size packet.
const LARGE_DATAGRAM_BYTES: usize = 9001;
const EGRESS_ADVICE: &str = "check that the node's firewall forwards and masquerades pod traffic";

/// Verifies that the pod resolves and reaches its own Service.
pub async fn check_node(address: Ipv4Addr) -> Result<()> {
    let pod = Origin::Pod(address);
    let name = format!("{NAME}.{NAMESPACE}.svc.cluster.local");

    let service = match pod.resolve(DNS_ADDRESS.into(), &name).await {
        Ok(answer) => answer.with_context(|| format!("cluster DNS has no address for {name}"))?,
        Err(error) => {
            let from_node = Origin::Node.resolve(DNS_ADDRESS.into(), &name).await;
            from_node.with_context(|| format!("CoreDNS does not answer at {DNS_ADDRESS}"))?;
            let symptom =
                format!("a pod cannot reach cluster DNS at {DNS_ADDRESS}, although its node can ({error})");
            let advice = "check that the node's firewall accepts DNS from pods";
            return Err(diagnose(&symptom, &[NfHook::Input], advice).await);
        }
    };

    if let Err(error) = pod.connect(service, SERVICE_PORT).await {
        let symptom = format!("a pod cannot reach the Service at {service} ({error})");
        let advice = "check kube-proxy, and that the node's firewall forwards pod traffic";
        return Err(diagnose(&symptom, &[NfHook::Forward], advice).await);
    }
    Ok(())
}

/// Verifies that the pod reaches another node, a pod on another node, and the resolver.
pub async fn check_cluster(address: Ipv4Addr, peers: &[Peer], resolvers: &[IpAddr]) -> Result<()> {
    let pod = Origin::Pod(address);

    let from_node =
        join_all(peers.iter().map(|peer| Origin::Node.connect(peer.node_address, KUBELET_PORT))).await;
    let peers: Vec<_> =
        peers.iter().zip(from_node).filter(|(_, result)| result.is_ok()).map(|(peer, _)| peer).collect();
    let names = peers.iter().map(|peer| peer.node.as_str()).join(", ");

    if let Err(error) = connect_any(pod, peers.iter().map(|peer| peer.node_address), KUBELET_PORT).await {
        let symptom = format!("a pod cannot reach {names}, although its node can ({error})");
        return Err(diagnose(&symptom, &[NfHook::Forward], EGRESS_ADVICE).await);
    }
    if let Err(error) = connect_any(pod, peers.iter().map(|peer| peer.pod_address), POD_PORT).await {
        let symptom = format!("a pod reaches {names}, but no pod there ({error})");
        let advice = if tunnel::is_active()? {
            "check the components `pod-network` and `wireguard` there".to_owned()
        } else {
            format!("if no fault is reported there, allow UDP port {VXLAN_PORT} between the nodes")
        };
        return Err(diagnose(&symptom, &[NfHook::Input, NfHook::Forward], &advice).await);
    }
    // The tunnel measures its own MTU.
    if !tunnel::is_active()?
        && let Some(peer) = peer_with_lower_mtu(pod, &peers).await
    {
        bail!(
            "small packets reach the pods on {}, but full-size packets do not: set `host.mtu` to the MTU of the path between the nodes",
            peer.node
        );
    }

    check_resolvers(pod, resolvers).await
}

/// A peer that gets only small packets, unless another one gets large packets. All nodes test the same few peers, so one
/// peer alone must not fail them.
async fn peer_with_lower_mtu<'a>(pod: Origin, peers: &[&'a Peer]) -> Option<&'a Peer> {
    let mut found = None;
    for peer in peers.iter().take(2) {
        if pod.delivers(peer.pod_address, LARGE_DATAGRAM_BYTES).await {
            return None;
        }
        if found.is_none() && pod.delivers(peer.pod_address, 1).await {
            found = Some(*peer);
        }
    }
    found
}

/// Queries the root zone, which a resolver answers from its cache. Some refuse that query, and are then not tested.
async fn check_resolvers(pod: Origin, configured: &[IpAddr]) -> Result<()> {
    let resolvers = |file: &str| match configured {
        [] => nameservers(&std::fs::read_to_string(file).unwrap_or_default()),
        configured => configured.to_vec(),
    };
    let upstreams = resolvers("/etc/resolv.conf");
    let behind_stub = resolvers("/run/systemd/resolve/resolv.conf");

    if let Some(resolver) = upstreams.iter().copied().chain(behind_stub).find(is_routable)
        && let Err(error) = pod.resolve(resolver, ".").await
        && Origin::Node.resolve(resolver, ".").await.is_ok()
    {
        let symptom = format!("a pod cannot reach the resolver {resolver}, although its node can ({error})");
        return Err(diagnose(&symptom, &[NfHook::Forward], EGRESS_ADVICE).await);
    }

    if let Some(upstream) = upstreams.first()
        && Origin::Node.resolve(*upstream, ".").await.is_ok()
        && let Err(error) = pod.resolve(DNS_ADDRESS.into(), ".").await
    {
        bail!("cluster DNS resolves no outside names, although {upstream} does ({error})");
    }
    Ok(())
}

/// Fails only if there are addresses, and none accepts a connection.
async fn connect_any(origin: Origin, addresses: impl Iterator<Item = Ipv4Addr>, port: u16) -> Result<()> {
    let mut outcome = Ok(());
    for address in addresses {
        outcome = origin.connect(address, port).await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

fn nameservers(resolv_conf: &str) -> Vec<IpAddr> {
    let servers =
        resolv_conf.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
    servers.filter_map(|server| server.parse().ok()).collect()
}

/// Pods have only IPv4. A link-local resolver may be a cloud's metadata service, which operators hide from pods.
fn is_routable(address: &IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if !address.is_loopback() && !address.is_link_local())
}

/// Names the settings of the node that can cause `symptom`, for packets that pass the netfilter `hooks`.
async fn diagnose(symptom: &str, hooks: &[NfHook], advice: &str) -> anyhow::Error {
    if let Some(cause) = cni::describe_override() {
        return anyhow!("{symptom}: {cause}");
    }

    let forwarding = std::fs::read_to_string("/proc/sys/net/ipv4/ip_forward").unwrap_or_default();
    if hooks.contains(&NfHook::Forward) && forwarding.trim() == "0" {
        return anyhow!("{symptom}: net.ipv4.ip_forward is 0; stop the program that resets it");
    }

    let mut chains = Vec::new();
    for hook in hooks {
        chains.extend(nft::dropping_chains(*hook).await.unwrap_or_default());
    }
    if chains.is_empty() {
        anyhow!("{symptom}: {advice}")
    } else {
        let chains = chains.join(", and ");
        anyhow!("{symptom}: {chains}; let the firewall accept and forward the traffic of pods and nodes")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolvers_that_no_pod_could_reach_are_skipped() {
        let first_nameserver = |text: &str| nameservers(text).into_iter().find(is_routable);
        let unreachable = "# nameserver 192.0.2.1\nnameserver 127.0.0.53\nnameserver 2001:db8::1\n";
        assert_eq!(first_nameserver(unreachable), None);
        assert_eq!(
            first_nameserver(&format!("{unreachable}nameserver\t192.0.2.2 # office")),
            "192.0.2.2".parse().ok()
        );
    }
}
