//! On a master, serves requests to cordon, drain and remove nodes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use castrum_model::availability::{
    Availability, AvailabilityScripts, DecommissionProgress, DecommissionStep, RemainingWorkloads,
};
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, NodeName};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, watch};

use crate::actions::availability::{decommission, set_availability};
use crate::api::{PeerFuture, PeerService};
use crate::error::chain;
use crate::sync::lock;

/// Serves peer requests with the scripts that this node's accepted manifest defines.
#[derive(Debug)]
pub struct PeerHandler {
    accepted: watch::Receiver<Option<Arc<Manifest>>>,
    /// One script runs at a time for each node, so a node cannot start any number of processes here.
    node_locks: Mutex<BTreeMap<NodeName, Arc<AsyncMutex<()>>>>,
}

impl PeerHandler {
    pub(crate) fn new(accepted: watch::Receiver<Option<Arc<Manifest>>>) -> Self {
        Self { accepted, node_locks: Mutex::default() }
    }

    fn scripts(&self, component: &ComponentName) -> Result<AvailabilityScripts, String> {
        let manifest = self.accepted.borrow().clone();
        let scripts = manifest.and_then(|manifest| manifest.component(component)?.availability.clone());
        scripts.ok_or_else(|| format!("{component} is not installed on this node"))
    }

    async fn lock_node(&self, node: &NodeName) -> OwnedMutexGuard<()> {
        let node_lock = Arc::clone(lock(&self.node_locks).entry(node.clone()).or_default());
        node_lock.lock_owned().await
    }
}

impl PeerService for PeerHandler {
    fn set_availability(
        &self,
        component: ComponentName,
        node: NodeName,
        availability: Availability,
    ) -> PeerFuture<'_, RemainingWorkloads> {
        Box::pin(async move {
            let scripts = self.scripts(&component)?;
            let _lock = self.lock_node(&node).await;
            set_availability(&scripts, &node, availability).await.map_err(|error| chain(&error))
        })
    }

    fn decommission(&self, node: NodeName, step: DecommissionStep) -> PeerFuture<'_, DecommissionProgress> {
        Box::pin(async move {
            let manifest = self.accepted.borrow().clone();
            let components = manifest.iter().flat_map(|manifest| &manifest.components);
            let drainable: Vec<_> =
                components.filter_map(|component| component.availability.as_ref()).collect();
            if drainable.is_empty() {
                return Err("this master does not run a component that can drain nodes yet".to_owned());
            }
            let _lock = self.lock_node(&node).await;
            let mut total = DecommissionProgress::default();
            for scripts in drainable {
                let remaining = decommission(scripts, &node, step).await.map_err(|error| chain(&error))?;
                total.members += remaining.members;
                total.workload += remaining.workload;
                total.blocker = total.blocker.or(remaining.blocker);
            }
            Ok(total)
        })
    }
}
