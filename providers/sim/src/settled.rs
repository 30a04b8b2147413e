//! Lets an idle, healthy agent node keep its status from one CLI command to the next.
//!
//! The simulator neither parses nor runs the state machine of such a node until something happens to the node. A
//! `plan` therefore only reads its status. All other nodes restart their node agent when the world is loaded.

use castrum_agent_core::Envelope as _;
use castrum_model::names::{NodeName, Role};
use castrum_model::status::Phase;

use crate::node::{Checks, Node, NodeFaults, Settled};
use crate::state::WorldState;

impl Node {
    /// Describes the node if it has nothing to do until it gets another manifest. Masters are never settled.
    pub(crate) fn settled(&self) -> Option<Settled> {
        let run = &self.run;
        let status = self.run.status.as_ref()?;

        let is_idle = run.jobs.is_empty()
            && run.wake_at.is_none()
            && run.pending_agent.is_none()
            && run.checks.values().all(|checks| checks.next.is_none())
            && self.tasks.is_empty();
        let is_healthy = self.is_running()
            && self.faults == NodeFaults::default()
            && status.problem.is_none()
            && status.rolled_back.is_none()
            && status.components.values().all(|status| status.phase == Phase::Healthy && !status.crash_loop);
        if self.role == Role::Master || !is_idle || !is_healthy {
            return None;
        }

        run.settled.clone().or_else(|| {
            let state = self.core.state();
            let is_baking = state.last_good.is_some();
            if is_baking {
                return None;
            }
            Some(Settled { boot_count: run.boot_count, manifest: state.manifest.as_ref()?.version() })
        })
    }

    /// The generation of the accepted manifest; 0 if there is none.
    pub(crate) fn generation(&self) -> u64 {
        let settled = self.run.settled.as_ref();
        settled.map_or_else(|| self.core.generation(), |settled| settled.manifest.generation)
    }

    /// Prepares a node that was loaded as settled for its next round: takes its check results from its status.
    pub(crate) fn wake(&mut self) {
        if self.run.settled.take().is_none() {
            return;
        }
        let (Some(manifest), Some(status)) = (self.core.manifest(), &*self.run.status) else { return };
        for component in &manifest.components {
            let Some(reported) = status.components.get(&component.name) else { continue };
            let checks = component.checks.iter();
            let results =
                checks.filter_map(|check| Some((check.clone(), reported.checks.get(&check.name)?.clone())));
            self.run.checks.insert(component.name.clone(), Checks { next: None, results: results.collect() });
        }
    }
}

impl WorldState {
    /// Makes a node that was loaded as settled visible to its peers. Returns `false`, and drops its status, if the
    /// node agent must restart instead, for example because the site's settings may now fail a check.
    pub(crate) fn resume_settled(&mut self, name: &NodeName) -> bool {
        let Some(node) = self.nodes.get_mut(name) else { return false };
        let breaks_checks = self.sites[&node.machine.site].settings.breaks_checks();
        if breaks_checks || !node.is_running() {
            node.run.settled = None;
        }

        let Some(settled) = &node.run.settled else {
            node.run.status = None.into();
            return false;
        };
        node.run.boot_count = settled.boot_count;
        node.run.reported_version = self.peers.record_update(name, 0);
        true
    }
}
