//! Serves requests from peers according to the accepted manifest: reading component outputs, such as join
//! tokens, and, on a master, cordoning, draining and removing other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use castrum_model::availability::{
    Availability, AvailabilityScripts, DecommissionProgress, DecommissionStep, RemainingWorkloads,
};
use castrum_model::manifest::{ComponentManifest, Manifest, OutputManifest};
use castrum_model::names::{ComponentName, NodeName, Role};
use serde_json::Value;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, watch};

use crate::actions::availability::{decommission, run_availability_script, set_availability};
use crate::actions::read_output;
use crate::api::{PeerFuture, PeerService};
use crate::error::chain;
use crate::identity::Tls;
use crate::sync::lock;

/// Serves peer requests with the calls and scripts that this node's accepted manifest defines.
#[derive(Debug)]
pub struct PeerHandler {
    tls: Tls,
    accepted: watch::Receiver<Option<Arc<Manifest>>>,
    /// One script runs at a time for each node, so a node cannot start any number of processes here.
    node_locks: Mutex<BTreeMap<NodeName, Arc<AsyncMutex<()>>>>,
}

impl PeerHandler {
    pub(crate) fn new(tls: Tls, accepted: watch::Receiver<Option<Arc<Manifest>>>) -> Self {
        Self { tls, accepted, node_locks: Mutex::default() }
    }

    fn component(&self, name: &ComponentName) -> Option<Arc<ComponentManifest>> {
        let manifest = self.accepted.borrow().clone()?;
        manifest.components.iter().find(|c| c.name == *name).cloned()
    }

    fn output(&self, component: &ComponentName, name: &str) -> Option<OutputManifest> {
        self.component(component)?.outputs.get(name).cloned()
    }

    fn scripts(&self, component: &ComponentName) -> Result<AvailabilityScripts, String> {
        let scripts = self.component(component).and_then(|component| component.availability.clone());
        scripts.ok_or_else(|| format!("{component} is not installed on this node"))
    }

    async fn lock_node(&self, node: &NodeName) -> OwnedMutexGuard<()> {
        let node_lock = Arc::clone(lock(&self.node_locks).entry(node.clone()).or_default());
        node_lock.lock_owned().await
    }
}

impl PeerService for PeerHandler {
    fn roles(&self, component: &ComponentName, name: &str) -> Option<BTreeSet<Role>> {
        self.output(component, name).map(|output| output.roles)
    }

    fn read(&self, component: ComponentName, name: String) -> PeerFuture<'_, Value> {
        Box::pin(async move {
            let output = self.output(&component, &name).ok_or("this node has no such output")?;
            read_output(&self.tls, &output.call, &output.pointer).await
        })
    }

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

    fn remove_stale_members(
        &self,
        component: ComponentName,
        node: NodeName,
        keep: String,
    ) -> PeerFuture<'_, ()> {
        Box::pin(async move {
            let stale = self.scripts(&component)?.stale_members;
            let stale = stale.ok_or_else(|| format!("{component} has no `availability.staleMembers`"))?;
            let _lock = self.lock_node(&node).await;
            let pruned = run_availability_script(&stale.prune, &[node.as_str(), &keep]).await;
            pruned.map(drop).map_err(|error| chain(&error))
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
