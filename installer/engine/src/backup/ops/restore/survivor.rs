//! Rebuilds etcd after a loss of quorum, as the restore of a snapshot that is made from a surviving member's files.

use std::collections::BTreeSet;

use castrum_backup::{Store, revision, storage};
use castrum_model::backup::Backup;
use castrum_model::names::{ComponentName, NodeName};
use castrum_planner::backup::{QuorumLoss, RecoveryRefusal, quorum_loss};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use itertools::Itertools;

use super::components::{observe, restore_components, restore_observed};
use super::handover::BUCKET_TIMEOUT;
use crate::access::deadline::within;
use crate::access::preview::Preview;
use crate::backup::components::Snapshotter;
use crate::backup::preconditions::require_data;
use crate::backup::store::{default_store, own_store};
use crate::change::execute::ApplyResult;
use crate::change::frontend::Frontend;
use crate::change::operation::Operation;

const RESTORE_HINT: &str = "find a backup with `castrum backup list`, and run `castrum backup restore`";

/// The evidence on which a recovery is planned.
pub(super) struct Recovery<'a> {
    pub(super) component: &'a ComponentName,
    confirmed: &'a BTreeSet<NodeName>,
    pub(super) loss: QuorumLoss,
}

/// Rebuilds etcd from the survivor with the newest data, or continues to. The masters in `confirmed` count as lost
/// although they are only unreachable.
pub async fn recover_etcd(
    context: &Context,
    frontend: &dyn Frontend,
    confirmed: &BTreeSet<NodeName>,
) -> Result<ApplyResult, Error> {
    require_data(context)?;
    let Some(component) = context.stack.recoverable_store() else {
        return Err(Error::usage("this cluster's stack cannot rebuild etcd from a member").hint(RESTORE_HINT));
    };
    let operation = Operation::begin(context, frontend, "etcd recover")?;
    let record = context.existing_record()?;

    // The snapshots are encrypted. Only an approved one is copied to the cluster's store.
    let scratch = tempfile::tempdir().with_class(ErrorClass::Other)?;
    let store = own_store(&context.project, &record, storage::directory(scratch.path()))?;
    if let Some(pending) = record.state.restores().get(component) {
        frontend.note(&format!("resuming the restore of {component} from `{}`\n", pending.backup));
        return restore_components(&operation, &store, &[], None).await;
    }

    // Each observation waits for the unreachable masters to time out, so the next steps share this one.
    let preview = observe(&operation, record).await?;
    let recovery = Recovery::new(component, confirmed, &preview)?;
    for (node, address) in &recovery.loss.moved {
        frontend.note(&format!("{component}: {node} will use its new address {address}\n"));
    }

    let newest = recovery.newest_snapshot(&operation, &store, &preview).await?;
    warn_of_newer_backup(&operation, &newest).await;
    restore_observed(&operation, &store, &[newest], None, preview, Some(&recovery)).await
}

/// A survivor that was cut off for long can be behind a backup. An outage of the bucket must not block the recovery.
async fn warn_of_newer_backup(operation: &Operation<'_>, salvaged: &Backup) {
    let Operation { context, frontend, .. } = *operation;
    let node = &salvaged.node;
    let find = async {
        let listing = default_store(context).await?.store.list().await?;
        Ok::<_, Error>(listing.ahead_of(salvaged)?.map(|backup| backup.name.clone()))
    };

    match within(BUCKET_TIMEOUT, find).await {
        Ok(None) => {}
        Ok(Some(name)) => frontend.note(&format!(
            "warning: the backup `{name}` has writes that {node} never received, and this recovery loses them\n\
             hint: to keep them, delete the machines of the lost masters, and run `castrum backup restore {name}`\n"
        )),
        Err(error) => frontend.warn(&format!("cannot tell whether a backup is newer than {node}"), &error),
    }
}

impl<'a> Recovery<'a> {
    fn new(
        component: &'a ComponentName,
        confirmed: &'a BTreeSet<NodeName>,
        preview: &Preview,
    ) -> Result<Self, Error> {
        let loss =
            quorum_loss(component, confirmed, &preview.desired, &preview.observed, preview.clock.now())
                .map_err(refusal_error)?;
        Ok(Self { component, confirmed, loss })
    }

    /// A master that has returned while the plan waited for approval may have newer data than the snapshot.
    pub(super) async fn refuse_if_outdated(&self, operation: &Operation<'_>) -> Result<(), Error> {
        let preview = observe(operation, operation.context.existing_record()?).await?;
        if Self::new(self.component, self.confirmed, &preview)?.loss == self.loss {
            return Ok(());
        }
        Err(Error::refused("a master has returned or failed since the plan was made; nothing was changed")
            .hint("run the command again"))
    }

    async fn newest_snapshot(
        &self,
        operation: &Operation<'_>,
        store: &Store,
        preview: &Preview,
    ) -> Result<Backup, Error> {
        let Operation { context, frontend, .. } = *operation;
        let snapshotter = Snapshotter::new(context, frontend, preview)?;

        let mut snapshots = Vec::new();
        for node in &self.loss.survivors {
            match snapshotter.salvage(store, self.component, node).await? {
                Ok(snapshot) => snapshots.push(snapshot),
                Err(cause) => frontend.note(&format!("warning: the data on {node} is not usable: {cause}\n")),
            }
        }

        let newest = snapshots.into_iter().max_by_key(revision);
        newest.ok_or_else(|| Error::refused("no surviving master has usable data").hint(RESTORE_HINT))
    }
}

fn refusal_error(refusal: RecoveryRefusal) -> Error {
    let error = Error::refused(format!("etcd is not rebuilt, because {refusal}"));
    match refusal {
        RecoveryRefusal::HasQuorum { .. } => {
            error.hint("run `castrum apply`, which starts, re-creates and adds the missing masters")
        }
        RecoveryRefusal::NoSurvivor => error.hint(format!("bring a master back, or {RESTORE_HINT}")),
        RecoveryRefusal::Unconfirmed { nodes } => error.hint(format!(
            "if you are sure that no client can write to them, run `castrum etcd recover --confirm-lost {}`",
            nodes.iter().join(",")
        )),
        RecoveryRefusal::NotLost { node } => error.hint(format!("remove {node} from `--confirm-lost`")),
    }
}
