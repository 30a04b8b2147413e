//! Requests to the masters: finding other nodes, and changing this node's availability.

use std::collections::BTreeMap;
use std::time::Duration;

use castrum_model::availability::{Availability, RemainingWorkloads};
use castrum_model::manifest::Peer;
use castrum_model::names::{ComponentName, Digest, NodeName};
use futures_util::future::join_all;
use hyper::Method;
use tracing::debug;

use crate::client::{Call, Client, MasterSelector};
use crate::error::chain;
use crate::http::HttpError;
use crate::relay::Relay;

const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(3);
const HOLDERS_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit for a master's response to `GET /v1/nodes`, in bytes.
const NODES_LIMIT: usize = 256 * 1024;

/// The timeout for asking one master to run an availability script, which may take 45 s.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(50);

/// Why a request to the masters failed.
#[derive(Debug, thiserror::Error)]
pub enum MasterRequestError {
    #[error("no master is known")]
    NoMaster,
    /// Holds the error of the last master that was tried.
    #[error("the request failed on every master")]
    Refused(#[source] HttpError),
}

/// This node's access to the masters: the API client, the master list and, on a master, its own relay.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) node: NodeName,
    pub(crate) client: Client,
    pub(crate) masters: MasterSelector,
    /// The manifests and statuses that a master holds for all nodes; `None` on other nodes.
    pub(crate) relay: Option<Relay>,
}

impl Cluster {
    /// Asks a master to cordon, drain or uncordon this node in the cluster of `component`.
    pub(crate) async fn request_availability(
        &self,
        component: &ComponentName,
        availability: Availability,
    ) -> Result<RemainingWorkloads, MasterRequestError> {
        let path = format!("/v1/availability/{component}/{}", self.node);
        let mut last_error = MasterRequestError::NoMaster;
        for master in self.masters.all() {
            let call = Call::with_body(Method::PUT, &path, &availability, CHANGE_TIMEOUT);
            match self.client.json(&master, call).await {
                Ok(response) => return Ok(response),
                Err(error) => last_error = MasterRequestError::Refused(error),
            }
        }
        Err(last_error)
    }

    /// The other nodes that have recently reported to any master. Masters that do not respond within `timeout`
    /// are skipped.
    pub(crate) async fn nodes(&self, timeout: Duration) -> BTreeMap<NodeName, Peer> {
        let requests = self.masters.all().into_iter().map(|master| async move {
            let call = Call::get("/v1/nodes", timeout).limit(NODES_LIMIT);
            let nodes = self.client.json::<Vec<Peer>>(&master, call).await?;
            // The nodes of another site are out of reach.
            Ok::<_, HttpError>(if master.is_remote { vec![master] } else { nodes })
        });
        let mut all = self.relay.as_ref().map_or_default(Relay::nodes);
        for response in join_all(requests).await {
            match response {
                Ok(nodes) => all.extend(nodes),
                Err(error) => debug!(error = chain(&error), "failed to list nodes from a master"),
            }
        }
        all.retain(|peer| peer.name != self.node);
        all.into_iter().map(|peer| (peer.name.clone(), peer)).collect()
    }

    /// Joins the blob's download tree on the selected master, and returns the node to download from. `None` means
    /// the masters. A master joins no tree.
    pub(crate) async fn upstream(&self, digest: &Digest) -> Option<Peer> {
        if self.relay.is_some() {
            return None;
        }

        let master = self.masters.current().filter(|master| !master.is_remote)?;
        let path = format!("/v1/upstream/{digest}/{}", self.node);
        let call = Call::with_body(Method::PUT, &path, &(), UPSTREAM_TIMEOUT);
        self.client.json(&master, call).await.unwrap_or_else(|error| {
            debug!(master = %master.name, error = chain(&error), "failed to query the source of a blob");
            None
        })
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
        for master in masters.iter().filter(|master| !master.is_remote) {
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
