//! The interface through which an operation reports to its user and asks for approval.

use std::collections::BTreeMap;
use std::sync::Arc;

use castrum_model::names::{ClusterName, NodeName, ResourcePath, Timestamp};
use castrum_planner::backup::Backup;
use castrum_planner::change::Change;
use castrum_planner::lock::Lock;
use castrum_planner::observed::Observed;
use castrum_planner::recover::Finding;
use castrum_provider::Clock;

use super::error::Error;
use super::power::PowerOptions;
use super::preview::PlanReport;
use super::restore::RestorePreview;
use crate::cancel::Cancel;
use crate::events::Listener;
use crate::keyring::Unlock;

/// A user interface, such as the terminal. Operations perform no other user I/O.
pub trait Frontend: Sync {
    /// Shows an informational message. `text` consists of whole lines and may be empty.
    fn note(&self, text: &str);

    /// Shows an intermediate result.
    fn report(&self, report: Report<'_>);

    /// Asks for approval. An error aborts the operation before it changes the cluster.
    fn confirm(&self, request: Confirmation<'_>) -> Result<(), Error>;

    /// Asks whether to trust unknown SSH host keys, given as fingerprints by machine.
    fn accept_host_keys(&self, fingerprints: &BTreeMap<ResourcePath, String>) -> Result<bool, Error>;

    /// Returns a listener for the events of an activity, if the frontend shows them.
    fn listener(&self, activity: Activity<'_>) -> Option<Box<dyn Listener>>;

    /// Returns the signal through which the user cancels. Called once, just before the operation changes infrastructure or nodes.
    fn cancellation(&self) -> Cancel;
}

/// An intermediate result of an operation.
#[derive(Clone, Copy)]
pub enum Report<'a> {
    /// The plan that is about to run.
    Plan {
        plan: &'a PlanReport,
        /// Whether the next confirmation is about this plan.
        for_approval: bool,
    },
    /// The resources that `destroy` will delete. A confirmation follows.
    Inventory {
        /// The resources, and the sites that could not be listed.
        observed: &'a Observed,
        lock: &'a Lock,
    },
    /// The state in which `recover` found each machine.
    Recovery {
        findings: &'a [Finding],
        has_keyring: bool,
        /// Whether the findings are the operation's whole result, because it is refused or has nothing to do.
        is_final: bool,
        /// The time of the observation.
        now: Timestamp,
    },
    /// The result of one conformance check of a provider.
    ProviderCheck(&'a castrum_provider::conformance::CheckReport),
}

/// A change that needs the user's approval.
#[derive(Clone, Copy)]
pub enum Confirmation<'a> {
    /// Run the reported plan.
    Apply,
    Destroy(&'a ClusterName),
    /// Drain this node: move its workloads to other nodes.
    Drain(&'a NodeName),
    /// Power a node off, or off and on again.
    Power(&'a PowerOptions),
    /// Stop tracking the named site or host, which was removed from the blueprint.
    Forget(&'a str),
    /// Rotate the CA, the manifest signing key, the SSH key and the join key.
    RotateKeys {
        nodes: usize,
        /// The unreachable nodes, for which the rotation will wait.
        unreachable: &'a [NodeName],
        /// Pending changes that are applied together with the rotation.
        changes: &'a [Change],
    },
    /// Encrypt the keyring with this new secret.
    Reseal(&'a Unlock),
    /// Create a new keyring and make the nodes in the reported plan trust it.
    Recover,
    /// Replace the data of some components, such as etcd, with backups.
    Restore {
        cluster: &'a ClusterName,
        preview: &'a RestorePreview<'a>,
        /// Pending changes that are applied together with the restore.
        changes: &'a [Change],
    },
    /// Replace the data of running releases with backups.
    RestoreReleases {
        cluster: &'a ClusterName,
        backups: &'a [Backup],
    },
    /// Run the conformance suite, which creates and deletes machines, against the named provider.
    CheckProvider(&'a str),
}

/// A phase of an operation that emits events.
#[derive(Clone, Copy)]
pub enum Activity<'a> {
    /// Observing the cluster before a run.
    Observe,
    /// Resolving and downloading packages before a run. These events are not journaled.
    Fetch,
    /// A run of the reconcile loop.
    Run {
        nodes: usize,
        /// The run's clock, which is virtual in a simulation.
        clock: &'a Arc<dyn Clock>,
    },
}
