//! The [`ProjectPort`] of a real cluster: join tokens come from the keyring, and state changes go to the lock file.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use castrum_config::user_data::{BootDisk, disks};
use castrum_model::keys::{Keys, NodeKeys, Stage};
use castrum_model::manifest::Peer;
use castrum_model::names::{Digest, NodeName, Role};
use castrum_model::resource::{ResourceSeen, ResourceSpec};
use castrum_planner::desired::Desired;
use castrum_planner::lock::{ClusterState, StateChange};
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, EnsureStep, Step};
use castrum_provider::Failure;

use super::{ProjectPort, Tickets};
use crate::keyring::trust::{Boot, Trust};
use crate::state::Project;
use crate::text::denied;

/// The project as the engine needs it.
pub struct TrustedProject {
    /// The keyring in use.
    pub trust: Arc<Trust>,
    /// Where the lock file is.
    pub project: Arc<Project>,
}

#[async_trait]
impl ProjectPort for TrustedProject {
    async fn tickets(
        &self,
        desired: &Desired,
        observed: &Observed,
        steps: &[Step],
    ) -> Result<Tickets, Failure> {
        let mut creates = BTreeMap::new();
        for step in steps {
            if let Action::Ensure(EnsureStep { create, joins, path, .. }) = &step.action
                && let Some(node) = step.action.node()
                && desired.nodes.get(&node).is_some_and(|wanted| wanted.boot_data && wanted.machine == *path)
                && (*create
                    || is_lost(observed.resources.get(path))
                    || self.trust.is_offered(&node).map_err(|error| denied(&error))?)
            {
                creates.insert(node, *joins);
            }
        }
        if creates.is_empty() {
            return Ok(Tickets::new());
        }
        let names: Vec<NodeName> = creates.keys().cloned().collect();
        let offered = self.trust.offer(&names).map_err(|error| denied(&error))?;
        let (masters, agent) = (masters(desired, observed), agent(desired, observed));
        let tickets = offered.iter().map(|(node, (token, enrolment))| {
            let boot = Boot {
                cluster: &desired.cluster,
                node,
                role: desired.nodes[node].role,
                enrolment,
                masters: masters.clone(),
                agent,
            };
            let config = creates[node].then(|| self.trust.boot_config(boot));
            (
                node.clone(),
                self.trust.user_data(node, disks_of(node, desired, observed), token, config.as_ref()),
            )
        });
        Ok(tickets.collect())
    }

    async fn change_state(&self, change: StateChange) -> Result<ClusterState, Failure> {
        let stored = self.project.update_lock(|lock| {
            lock.state.apply(change);
            lock.state.clone()
        });
        stored.map_err(|error| denied(&error))
    }

    async fn renew(&self, node: &NodeName, role: Role, address: IpAddr) -> Result<NodeKeys, Failure> {
        self.trust.renew(node, role, address).map_err(|error| denied(&error))
    }

    async fn turn_keys(&self, from: Stage, nodes: &[NodeName]) -> Result<Keys, Failure> {
        self.trust.turn_keys(from, nodes).map_err(|error| denied(&error))
    }
}

fn disks_of(node: &NodeName, desired: &Desired, observed: &Observed) -> Vec<BootDisk> {
    let machine = &desired.nodes[node].machine;
    match desired.resources.get(machine) {
        Some(ResourceSpec::Machine(spec)) => disks(machine, spec, &observed.resources),
        _ => Vec::new(),
    }
}

/// Whether only traces of a machine are left, without its label: it will be made anew, whoever joined from it before.
fn is_lost(seen: Option<&ResourceSeen>) -> bool {
    seen.is_some_and(|seen| !seen.ready && seen.spec.is_none())
}

fn masters(desired: &Desired, observed: &Observed) -> Vec<Peer> {
    let masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let address = |path| observed.resources.get(path)?.machine.as_ref()?.address;
    masters
        .filter_map(|(name, node)| Some(Peer { name: name.clone(), address: address(&node.machine)? }))
        .collect()
}

/// The agent that a new machine begins with: masters give strangers only the one that they run, which may still be another than is
/// wanted.
fn agent<'a>(desired: &'a Desired, observed: &'a Observed) -> &'a Digest {
    let masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let heard = masters.filter_map(|(name, _)| observed.nodes.get(name)?.heard.as_ref());
    given_to_strangers(&desired.agent.digest, heard.filter_map(|heard| heard.status.agent.as_ref()))
}

fn given_to_strangers<'a>(wanted: &'a Digest, running: impl Iterator<Item = &'a Digest>) -> &'a Digest {
    let mut running = running.peekable();
    let first = running.peek().copied().unwrap_or(wanted);
    if running.any(|agent| agent == wanted) { wanted } else { first }
}

#[cfg(test)]
mod tests {
    use castrum_model::names::ResourcePath;

    use super::*;

    #[test]
    fn a_new_machine_begins_with_an_agent_that_some_master_gives_it() {
        let [old, new] = [b"old", b"new"].map(|program| Digest::of(program));
        for (running, begins) in
            [(vec![], &new), (vec![&old, &old], &old), (vec![&old, &new], &new), (vec![&new], &new)]
        {
            assert_eq!(given_to_strangers(&new, running.into_iter()), begins);
        }
    }

    #[test]
    fn only_traces_of_a_machine_are_a_lost_one() {
        let path: ResourcePath = "here/machine/masters-1".parse().expect("a path");
        let spec = Some(Digest::of(b"spec"));
        let traces =
            ResourceSeen { id: path.to_string(), path, spec: None, ready: false, note: None, machine: None };
        assert!(is_lost(Some(&traces)));
        let half_made = ResourceSeen { spec: spec.clone(), ..traces.clone() };
        let whole = ResourceSeen { spec, ready: true, ..traces };
        assert!(![None, Some(&half_made), Some(&whole)].into_iter().any(is_lost));
    }
}
