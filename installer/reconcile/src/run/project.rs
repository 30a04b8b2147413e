//! The [`ProjectPort`] of a real cluster: join tokens come from the keyring, and state changes go to the state file.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use castrum_config::user_data::disks;
use castrum_model::keys::{NodeCertificate, PublicKeys, RotationStage};
use castrum_model::names::{Digest, NodeName, Role};
use castrum_model::resource::ObservedResource;
use castrum_planner::desired::{Desired, DesiredNode};
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, EnsureStep, Step};
use castrum_planner::record::{ClusterState, StateChange};
use castrum_planner::wireguard::master_peers;
use castrum_provider::{Failure, Fleet, UserData};
use castrum_state::keyring::trust::Trust;
use castrum_state::store::Project;
use itertools::Itertools;

use crate::failure::denied;

/// A project with its open keyring.
pub struct TrustedProject {
    pub trust: Arc<Trust>,
    pub project: Arc<Project>,
    pub fleet: Arc<dyn Fleet>,
}

/// Sends the project's current state to the masters.
pub async fn copy_state_to_masters(project: &Project, fleet: &dyn Fleet) {
    // Whatever reads the state next reports an error.
    if let Ok(Some(record)) = project.read_state() {
        fleet.store_state(record.to_copy()).await;
    }
}

#[async_trait]
impl ProjectPort for TrustedProject {
    async fn user_data(
        &self,
        desired: &Desired,
        observed: &Observed,
        steps: &[Step],
    ) -> Result<UserDataByNode, Failure> {
        // For each machine that may be created: whether its user data includes the boot config.
        let mut creates = BTreeMap::new();
        for step in steps {
            let Action::Ensure(EnsureStep { create, joins, path, .. }) = &step.action else { continue };
            let Some(node) = step.action.node() else { continue };
            let takes_user_data = |declared: &DesiredNode| declared.user_data && declared.machine == *path;
            if !desired.nodes.get(&node).is_some_and(takes_user_data) {
                continue;
            }

            let is_missing = *create || is_lost(observed.resources.get(path));
            if is_missing || self.trust.has_unused_token(&node).map_err(denied)? {
                creates.insert(node, *joins);
            }
        }
        if creates.is_empty() {
            return Ok(UserDataByNode::new());
        }

        let names: Vec<NodeName> = creates.keys().cloned().collect();
        let offered = self.trust.offer(&names).map_err(denied)?;

        let of_masters = agent(desired, observed);
        let user_data = offered.iter().map(|(node, (token, enrollment))| {
            let declared = &desired.nodes[node];
            let DesiredNode { role, architecture, .. } = *declared;
            let agent =
                if architecture == desired.architecture { of_masters } else { &desired.agent(node).digest };
            let config = creates[node].then(|| {
                let masters = master_peers(desired, observed, &declared.next_site);
                self.trust.boot_config(&desired.cluster, node, role, enrollment, masters, agent)
            });
            let spec = desired.machine_spec(declared);
            let disks = spec.map_or_default(|spec| disks(&declared.machine, spec, &observed.resources));
            let extra = desired.cloud_init.get(&declared.group);
            (node.clone(), self.trust.user_data(node, disks, token, config.as_ref(), extra))
        });
        Ok(user_data.collect())
    }

    async fn change_state(&self, change: StateChange) -> Result<ClusterState, Failure> {
        let stored = self.project.update_state(|record| {
            record.state.apply(change);
            record.state.clone()
        });
        copy_state_to_masters(&self.project, &*self.fleet).await;
        stored.map_err(denied)
    }

    async fn renew(&self, node: &NodeName, role: Role, address: IpAddr) -> Result<NodeCertificate, Failure> {
        self.trust.renew(node, role, address).map_err(denied)
    }

    async fn advance_rotation(&self, from: RotationStage, nodes: &[NodeName]) -> Result<PublicKeys, Failure> {
        self.trust.advance_rotation(from, nodes).map_err(denied)
    }

    async fn revoke(&self, nodes: &BTreeSet<NodeName>) -> Result<(), Failure> {
        self.trust.revoke(nodes).map_err(denied)
    }
}

/// Whether only unlabelled remnants of a machine exist. The machine is then re-created, even if it had
/// joined.
fn is_lost(resource: Option<&ObservedResource>) -> bool {
    resource.is_some_and(|resource| !resource.ready && resource.spec.is_none())
}

/// Chooses the node agent binary for a new machine. Before it joins, a machine can download only the binary
/// that a master runs, which may not be the desired one yet.
fn agent<'a>(desired: &'a Desired, observed: &'a Observed) -> &'a Digest {
    let heartbeats = desired.masters().filter_map(|(name, _)| observed.heartbeat(name));
    let running = heartbeats.filter_map(|heartbeat| heartbeat.status.agent.as_ref());
    downloadable_agent(&desired.agents[&desired.architecture].digest, running)
}

fn downloadable_agent<'a>(desired: &'a Digest, running: impl Iterator<Item = &'a Digest>) -> &'a Digest {
    running.find_or_first(|agent| *agent == desired).unwrap_or(desired)
}

/// The cloud-init user data for the machine of each node.
pub type UserDataByNode = BTreeMap<NodeName, UserData>;

/// Gives steps access to the project's join tokens, keyring and state file.
#[async_trait]
pub trait ProjectPort: Send + Sync {
    /// Renders the user data of every machine that `steps` create, in one keyring update.
    async fn user_data(
        &self,
        desired: &Desired,
        observed: &Observed,
        steps: &[Step],
    ) -> Result<UserDataByNode, Failure>;

    /// Applies `change` to the state in the state file, and returns the new state once it is safely stored. The result may include
    /// the changes of another run.
    async fn change_state(&self, change: StateChange) -> Result<ClusterState, Failure>;

    /// Renews a node's certificate if that is still due, and saves it in the keyring before returning.
    async fn renew(&self, node: &NodeName, role: Role, address: IpAddr) -> Result<NodeCertificate, Failure>;

    /// Advances the key rotation from stage `from`, unless it is already past that stage, and returns the
    /// resulting keys. Fails while one of `nodes` is not ready for the next stage.
    async fn advance_rotation(&self, from: RotationStage, nodes: &[NodeName]) -> Result<PublicKeys, Failure>;

    /// Revokes the keys of nodes that have left the cluster. A project without a keyring has none.
    async fn revoke(&self, _nodes: &BTreeSet<NodeName>) -> Result<(), Failure> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use castrum_model::names::ResourcePath;

    use super::*;

    #[test]
    fn new_machine_gets_an_agent_binary_that_some_master_runs() {
        let [old, new] = [b"old", b"new"].map(|binary| Digest::of(binary));
        for (running, expected) in
            [(vec![], &new), (vec![&old, &old], &old), (vec![&old, &new], &new), (vec![&new], &new)]
        {
            assert_eq!(downloadable_agent(&new, running.into_iter()), expected);
        }
    }

    #[test]
    fn machine_is_lost_only_if_unlabelled_and_not_ready() {
        let path: ResourcePath = "here/machine/masters-1".parse().expect("a path");
        let spec = Some(Digest::of(b"spec"));
        let remnants = ObservedResource {
            id: path.to_string(),
            path,
            spec: None,
            ready: false,
            note: None,
            machine: None,
            address: None,
        };
        assert!(is_lost(Some(&remnants)));
        let incomplete = ObservedResource { spec: spec.clone(), ..remnants.clone() };
        let complete = ObservedResource { spec, ready: true, ..remnants };
        assert!(![None, Some(&incomplete), Some(&complete)].into_iter().any(is_lost));
    }
}
