//! Serves requests from peers according to the accepted manifest: component outputs and, on a master, the
//! availability of other nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use castrum_model::availability::{Availability, AvailabilityCalls, DecommissionProgress, DecommissionStep};
use castrum_model::manifest::{ComponentManifest, Manifest, OutputManifest};
use castrum_model::names::{ComponentName, NodeName, Role};
use serde_json::Value;
use tokio::sync::watch;

use crate::actions::{DRAIN_WAIT, decommission_members, read_output, remove_stale_members, set_availability};
use crate::api::{PeerFuture, PeerService};
use crate::error::chain;
use crate::identity::Tls;

/// The agent's implementation of `PeerService`.
#[derive(Debug)]
pub struct PeerHandler {
    tls: Tls,
    accepted: watch::Receiver<Option<Arc<Manifest>>>,
}

impl PeerHandler {
    /// Creates a handler for the components in the accepted manifest.
    pub fn new(tls: Tls, accepted: watch::Receiver<Option<Arc<Manifest>>>) -> Self {
        Self { tls, accepted }
    }

    fn component(&self, name: &ComponentName) -> Option<Arc<ComponentManifest>> {
        let manifest = self.accepted.borrow().clone()?;
        manifest.components.iter().find(|c| c.name == *name).cloned()
    }

    fn find(&self, component: &ComponentName, name: &str) -> Option<OutputManifest> {
        self.component(component)?.outputs.get(name).cloned()
    }

    /// Returns the availability calls of every component on this node that has them.
    fn all_availability_calls(&self) -> Vec<AvailabilityCalls> {
        let accepted = self.accepted.borrow().clone();
        let components = accepted.iter().flat_map(|manifest| &manifest.components);
        components.filter_map(|component| component.availability.clone()).collect()
    }

    fn calls(&self, component: &ComponentName) -> Option<AvailabilityCalls> {
        self.component(component)?.availability.clone()
    }
}

impl PeerService for PeerHandler {
    fn roles(&self, component: &ComponentName, name: &str) -> Option<BTreeSet<Role>> {
        self.find(component, name).map(|output| output.roles)
    }

    fn read(&self, component: ComponentName, name: String) -> PeerFuture<'_, Value> {
        Box::pin(async move {
            let output =
                self.find(&component, &name).ok_or_else(|| "this node has no such output".to_owned())?;
            read_output(&self.tls, &output.call, &output.pointer).await
        })
    }

    fn set_availability(
        &self,
        component: ComponentName,
        node: NodeName,
        availability: Availability,
    ) -> PeerFuture<'_, ()> {
        Box::pin(async move {
            let calls =
                self.calls(&component).ok_or_else(|| format!("{component} is not installed on this node"))?;
            set_availability(Some(&self.tls.components), &calls, &node, availability)
                .await
                .map_err(|error| chain(&error))
        })
    }

    fn remove_stale_members(
        &self,
        component: ComponentName,
        node: NodeName,
        own: String,
    ) -> PeerFuture<'_, ()> {
        Box::pin(async move {
            let calls =
                self.calls(&component).ok_or_else(|| format!("{component} is not installed on this node"))?;
            let result = remove_stale_members(Some(&self.tls.components), &calls, &node, &own).await;
            result.map_err(|error| chain(&error))
        })
    }

    fn decommission(&self, node: NodeName, leave: DecommissionStep) -> PeerFuture<'_, DecommissionProgress> {
        Box::pin(async move {
            let mut total = DecommissionProgress::default();
            for calls in self.all_availability_calls() {
                let remaining =
                    decommission_members(Some(&self.tls.components), &calls, &node, leave, DRAIN_WAIT).await;
                let remaining = remaining.map_err(|error| chain(&error))?;
                (total.members, total.workload) =
                    (total.members + remaining.members, total.workload + remaining.workload);
            }
            Ok(total)
        })
    }
}
