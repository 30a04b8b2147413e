//! What this node does for peers, as the accepted manifest describes it: facts of its components, and on a master the
//! availability of others.

use std::collections::BTreeSet;
use std::sync::Arc;

use castrum_model::availability::{Availability, AvailabilityCalls, Leave, Left};
use castrum_model::manifest::{ComponentManifest, FactManifest, Manifest};
use castrum_model::names::{ComponentName, NodeName, Role};
use serde_json::Value;
use tokio::sync::watch;

use crate::actions::{HOLD, read_fact, see_off, set_availability, supersede};
use crate::api::{PeerService, Served};
use crate::error::chain;
use crate::identity::Tls;

/// What is done for peers.
#[derive(Debug)]
pub struct Peers {
    tls: Tls,
    accepted: watch::Receiver<Option<Arc<Manifest>>>,
}

impl Peers {
    /// For the components that the accepted manifest names.
    pub fn new(tls: Tls, accepted: watch::Receiver<Option<Arc<Manifest>>>) -> Self {
        Self { tls, accepted }
    }

    fn component(&self, name: &ComponentName) -> Option<Arc<ComponentManifest>> {
        let manifest = self.accepted.borrow().clone()?;
        manifest.components.iter().find(|c| c.name == *name).cloned()
    }

    fn find(&self, component: &ComponentName, name: &str) -> Option<FactManifest> {
        self.component(component)?.facts.get(name).cloned()
    }

    /// The components whose members leave by calls on this node.
    fn with_members(&self) -> Vec<AvailabilityCalls> {
        let accepted = self.accepted.borrow().clone();
        let components = accepted.iter().flat_map(|manifest| &manifest.components);
        components.filter_map(|component| component.availability.clone()).collect()
    }

    fn calls(&self, component: &ComponentName) -> Option<AvailabilityCalls> {
        self.component(component)?.availability.clone()
    }
}

impl PeerService for Peers {
    fn roles(&self, component: &ComponentName, name: &str) -> Option<BTreeSet<Role>> {
        self.find(component, name).map(|fact| fact.roles)
    }

    fn read(&self, component: ComponentName, name: String) -> Served<'_, Value> {
        Box::pin(async move {
            let fact = self.find(&component, &name).ok_or_else(|| "there is no such fact".to_owned())?;
            read_fact(&self.tls, &fact.call, &fact.pointer).await
        })
    }

    fn set_availability(
        &self,
        component: ComponentName,
        node: NodeName,
        want: Availability,
    ) -> Served<'_, ()> {
        Box::pin(async move {
            let calls = self.calls(&component).ok_or_else(|| format!("{component} is not here"))?;
            set_availability(Some(&self.tls.components), &calls, &node, want)
                .await
                .map_err(|error| chain(&error))
        })
    }

    fn supersede(&self, component: ComponentName, node: NodeName, own: String) -> Served<'_, ()> {
        Box::pin(async move {
            let calls = self.calls(&component).ok_or_else(|| format!("{component} is not here"))?;
            let done = supersede(Some(&self.tls.components), &calls, &node, &own).await;
            done.map_err(|error| chain(&error))
        })
    }

    fn see_off(&self, node: NodeName, leave: Leave) -> Served<'_, Left> {
        Box::pin(async move {
            let mut left = Left::default();
            for calls in self.with_members() {
                let of = see_off(Some(&self.tls.components), &calls, &node, leave, HOLD).await;
                let of = of.map_err(|error| chain(&error))?;
                (left.members, left.workload) = (left.members + of.members, left.workload + of.workload);
            }
            Ok(left)
        })
    }
}
