//! Finds other nodes of the cluster, by asking the masters or the local relay.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use castrum_model::manifest::Peer;
use castrum_model::names::{Digest, NodeName};
use futures_util::future::join_all;
use tracing::debug;

use crate::client::{Call, Client, MasterSelector};
use crate::error::chain;
use crate::relay::Relay;

const HOLDERS_TIMEOUT: Duration = Duration::from_secs(10);
const NODES_TIMEOUT: Duration = Duration::from_secs(2);
/// The limit for a master's list of nodes, in bytes.
const NODES_LIMIT: usize = 256 * 1024;

/// This node's view of the cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// The name of this node.
    pub(crate) node: NodeName,
    pub(crate) client: Client,
    pub(crate) masters: MasterSelector,
    /// Present on masters only.
    pub(crate) relay: Option<Relay>,
}

impl Cluster {
    /// The other nodes that have recently reported to any master. Masters that do not respond are skipped.
    pub(crate) async fn nodes(&self) -> BTreeMap<NodeName, IpAddr> {
        let requests = self.masters.all().into_iter().map(|master| async move {
            let call = Call::get("/v1/nodes", NODES_TIMEOUT).limit(NODES_LIMIT);
            self.client.json::<Vec<Peer>>(&master, call).await
        });
        let mut all = self.relay.as_ref().map(Relay::nodes).unwrap_or_default();
        for response in join_all(requests).await {
            match response {
                Ok(nodes) => all.extend(nodes),
                Err(error) => debug!(error = chain(&error), "failed to list nodes from a master"),
            }
        }
        all.retain(|peer| peer.name != self.node);
        all.into_iter().map(|peer| (peer.name, peer.address)).collect()
    }

    /// Some nodes that report having the blob, other than this node and the masters.
    pub(crate) async fn holders(&self, digest: &Digest) -> Vec<Peer> {
        let masters = self.masters.all();
        let mut found = match &self.relay {
            Some(relay) => relay.holders(digest),
            None => self.request_holders(&masters, digest).await,
        };
        found.retain(|peer| peer.name != self.node && masters.iter().all(|master| master.name != peer.name));
        found
    }

    async fn request_holders(&self, masters: &[Peer], digest: &Digest) -> Vec<Peer> {
        let path = format!("/v1/holders/{digest}");
        for master in masters {
            match self.client.json(master, Call::get(&path, HOLDERS_TIMEOUT)).await {
                Ok(peers) => return peers,
                Err(error) => {
                    debug!(master = %master.name, error = chain(&error), "failed to query which nodes have a blob");
                }
            }
        }
        Vec::new()
    }
}
