//! Serves requests from peers according to the accepted manifest: reading component outputs, such as join
//! tokens, and, on a master, cordoning, draining and removing other nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use castrum_model::availability::{Availability, AvailabilityCalls, DecommissionProgress, DecommissionStep};
use castrum_model::manifest::{ComponentManifest, Manifest, OutputManifest};
use castrum_model::names::{ComponentName, NodeName, Role};
use serde_json::Value;
use tokio::sync::watch;

use crate::actions::{DRAIN_WAIT, NodeMembers, read_output};
use crate::api::{PeerFuture, PeerService};
use crate::error::chain;
use crate::identity::Tls;

/// Serves peer requests by making the component calls that this node's accepted manifest defines.
#[derive(Debug)]
pub struct PeerHandler {
    pub(crate) tls: Tls,
    pub(crate) accepted: watch::Receiver<Option<Arc<Manifest>>>,
}

impl PeerHandler {
    fn component(&self, name: &ComponentName) -> Option<Arc<ComponentManifest>> {
        let manifest = self.accepted.borrow().clone()?;
        manifest.components.iter().find(|c| c.name == *name).cloned()
    }

    fn output(&self, component: &ComponentName, name: &str) -> Option<OutputManifest> {
        self.component(component)?.outputs.get(name).cloned()
    }

    fn calls(&self, component: &ComponentName) -> Result<AvailabilityCalls, String> {
        let calls = self.component(component).and_then(|component| component.availability.clone());
        calls.ok_or_else(|| format!("{component} is not installed on this node"))
    }

    fn members<'a>(&'a self, calls: &'a AvailabilityCalls, node: &'a NodeName) -> NodeMembers<'a> {
        NodeMembers { tls: Some(&self.tls.components), calls, node }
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
    ) -> PeerFuture<'_, ()> {
        Box::pin(async move {
            let calls = self.calls(&component)?;
            self.members(&calls, &node).set_availability(availability).await.map_err(|error| chain(&error))
        })
    }

    fn remove_stale_members(
        &self,
        component: ComponentName,
        node: NodeName,
        keep: String,
    ) -> PeerFuture<'_, ()> {
        Box::pin(async move {
            let calls = self.calls(&component)?;
            self.members(&calls, &node).remove_stale(&keep).await.map_err(|error| chain(&error))
        })
    }

    fn decommission(&self, node: NodeName, step: DecommissionStep) -> PeerFuture<'_, DecommissionProgress> {
        Box::pin(async move {
            let mut total = DecommissionProgress::default();
            let Some(manifest) = self.accepted.borrow().clone() else { return Ok(total) };
            for component in &manifest.components {
                let Some(calls) = &component.availability else { continue };
                let remaining = self.members(calls, &node).decommission(step, DRAIN_WAIT).await;
                let remaining = remaining.map_err(|error| chain(&error))?;
                total.members += remaining.members;
                total.workload += remaining.workload;
            }
            Ok(total)
        })
    }
}
