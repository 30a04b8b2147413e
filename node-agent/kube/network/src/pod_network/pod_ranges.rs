//! Hands the pod ranges of all nodes to the tunnel, which has no access to the API and starts before it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use castrum_kube_runtime::files::replace_file;
use ipnet::Ipv4Net;
use tokio::sync::Notify;

use super::desired::Network;
use crate::peers::watch_file;

const FILE: &str = "/var/lib/castrum/pod-ranges.json";

/// The pod range of each node, by the node's address.
pub type PodRanges = BTreeMap<Ipv4Addr, Ipv4Net>;

/// Empty until the pod network has started for the first time.
pub fn read() -> PodRanges {
    serde_json::from_slice(&std::fs::read(FILE).unwrap_or_default()).unwrap_or_default()
}

pub(super) fn write(own_address: Ipv4Addr, network: &Network) -> Result<()> {
    let others = network.peers.iter().map(|node| (node.address, node.range));
    let ranges: PodRanges = others.chain([(own_address, network.own_range)]).collect();
    if ranges != read() {
        replace_file(Path::new(FILE), &serde_json::to_string(&ranges)?)?;
    }
    Ok(())
}

/// Notifies `changed` after each change of the ranges. Never returns.
pub async fn watch(changed: Arc<Notify>) {
    watch_file(Path::new(FILE), |_| changed.notify_one()).await;
}
