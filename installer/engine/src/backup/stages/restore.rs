//! Restores the claims of an approved plan, once the cluster confirms that their volumes are lost.

use std::time::Duration;

use castrum_kube_api::backups::RestoreItem;
use castrum_kube_api::requests::StorageQuery;
use castrum_model::volumes::{LocalVolume, StorageReport};
use castrum_planner::claim_backups::{ClaimPlan, PlannedBackup};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_provider::poll::Poller;
use castrum_software::kubernetes::claim_access::{self, Claim};

use crate::access::health::API_POLL_INTERVAL;
use crate::access::kubernetes::kubernetes;
use crate::access::volumes::{inspect_volumes, volume_of};
use crate::backup::runner::BackupRunner;
use crate::notifier::Notifier;

const NO_BACKUP: &str = "it has no backup; delete the claim and its pods to get an empty volume";

/// Waits up to `timeout` for the nodes to report their volumes.
pub(crate) async fn restore_claims(
    context: &Context,
    notifier: &dyn Notifier,
    plans: &[ClaimPlan],
    timeout: Duration,
) -> Result<(), Error> {
    let mut plans: Vec<_> = plans.iter().filter(|planned| planned.needs_restore).cloned().collect();
    if plans.is_empty() {
        return Ok(());
    }

    // The approval does not cover a new claim with the same name.
    let cluster = kubernetes(context).await?;
    let mut claims = claim_access::list(&cluster.client).await?;
    claims.retain(|claim| plans.iter().any(|planned| planned.uid == claim.uid()));
    plans.retain(|planned| claims.iter().any(|claim| planned.uid == claim.uid()));
    let storage = await_reports(context, &claims, timeout).await?;

    let runner = BackupRunner::open_default(context, notifier).await?;
    restore_reported(&runner, notifier, &plans, &storage).await.map_err(|error| {
        error
            .hint("remove the cause, and run `castrum apply`, which restores the volumes that are still lost")
    })
}

/// Restores the claims that `storage` shows as lost. A claim that fails does not hold the others back.
pub(crate) async fn restore_reported(
    runner: &BackupRunner<'_>,
    notifier: &dyn Notifier,
    plans: &[ClaimPlan],
    storage: &StorageReport,
) -> Result<(), Error> {
    let mut items = Vec::new();
    let mut failure = Error::new(ErrorClass::Software, "some lost volumes were not restored");
    for planned in plans {
        let claim = &planned.claim;
        match decide(planned, volume_of(storage, claim)) {
            Decision::Restore(item) => items.push(item),
            Decision::Leave(reason) => {
                notifier.note(&format!("warning: {claim} is not restored: {reason}\n"));
            }
            Decision::Fail(cause) => failure.causes.push(format!("{claim}: {cause}")),
        }
    }

    if !items.is_empty()
        && let Err(error) = runner.restore_lost(items).await
    {
        failure.causes.push(error.summary());
        failure.hints = error.hints;
    }
    if failure.causes.is_empty() { Ok(()) } else { Err(failure) }
}

/// A volume counts as lost only when the new machine of its node answers, or when its Node is deleted.
pub(crate) async fn await_reports(
    context: &Context,
    claims: &[Claim],
    timeout: Duration,
) -> Result<StorageReport, Error> {
    let sources = claims.iter().filter_map(|claim| Some(claim.local_volume()?.1)).collect();
    let query = StorageQuery { sources, ..StorageQuery::default() };
    let is_complete = |storage: &StorageReport| {
        claims.iter().all(|claim| volume_of(storage, &claim.name).is_none_or(is_reported))
    };

    let poller = Poller::new(API_POLL_INTERVAL, timeout);
    loop {
        let storage = inspect_volumes(context, &query).await;
        if storage.as_ref().is_ok_and(is_complete) || !poller.wait().await {
            return storage;
        }
    }
}

pub(crate) fn is_reported(volume: &LocalVolume) -> bool {
    volume.is_lost || volume.bytes.is_some() || volume.found_on.is_some()
}

#[derive(Debug, PartialEq)]
enum Decision {
    Restore(RestoreItem),
    Leave(&'static str),
    Fail(String),
}

fn decide(planned: &ClaimPlan, volume: Option<&LocalVolume>) -> Decision {
    let Some(volume) = volume.filter(|volume| is_reported(volume)) else {
        return Decision::Fail("its node does not report whether the volume is lost".to_owned());
    };
    if !volume.is_lost {
        return Decision::Leave("its data still exists; see `castrum volume list`");
    }

    let target = planned.claim.clone();
    match &planned.backup {
        PlannedBackup::Stored { name, .. } => {
            Decision::Restore(RestoreItem::Claim { backup: name.clone(), target })
        }
        PlannedBackup::Exempt => Decision::Restore(RestoreItem::Empty { target }),
        PlannedBackup::Unknown { cause } => Decision::Fail(format!("no backup was chosen: {cause}")),
        PlannedBackup::New | PlannedBackup::Missing { .. } => Decision::Fail(NO_BACKUP.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use castrum_model::names::Timestamp;
    use castrum_model::volumes::ClaimName;

    use super::*;

    #[test]
    fn only_a_volume_that_is_reported_lost_is_replaced() {
        let target = ClaimName { namespace: "shop".to_owned(), name: "data".to_owned() };
        let decision = |backup: &PlannedBackup, is_lost, bytes| {
            let planned = ClaimPlan {
                claim: target.clone(),
                uid: "a".to_owned(),
                needs_restore: true,
                obstacle: None,
                unschedulable: None,
                namesake_backup: None,
                last_restore: None,
                backup: backup.clone(),
            };
            let volume =
                LocalVolume { name: "pvc-a".to_owned(), claim: None, bytes, found_on: None, is_lost };
            decide(&planned, Some(&volume))
        };
        let stored =
            PlannedBackup::Stored { name: "data-1".to_owned(), taken_at: Timestamp(1), is_consistent: true };
        let unknown = PlannedBackup::Unknown { cause: "timeout".to_owned() };

        let item = RestoreItem::Claim { backup: "data-1".to_owned(), target: target.clone() };
        assert_eq!(decision(&stored, true, None), Decision::Restore(item));
        assert!(matches!(decision(&stored, false, Some(1)), Decision::Leave(_)));
        assert!(matches!(decision(&PlannedBackup::Exempt, false, Some(1)), Decision::Leave(_)));
        assert!(matches!(decision(&stored, false, None), Decision::Fail(_)));
        assert!(matches!(decision(&unknown, true, None), Decision::Fail(_)));
    }
}
