//! Checks the bucket of the `backup` section, and keeps the encrypted keyring in it.

use std::time::Duration;

use castrum_planner::record::ClusterRecord;
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_project::stack_secrets::pin_secrets;
use castrum_state::keyring::KeyringFile;

use crate::access::deadline::within;
use crate::access::preview::Preview;
use crate::backup::epoch::is_new_cluster;
use crate::backup::recovery::{check_bucket, store_recovery_files};
use crate::backup::section::{SECTION, section_values};
use crate::backup::store::{default_storage, list_default_store};
use crate::finding::PlanFinding;
use crate::notifier::Notifier;

/// How long a run waits for a bucket that it needs, and for one that it can do without.
const REQUIRED_TIMEOUT: Duration = Duration::from_mins(1);
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the section or its credential differs from the applied one. A pending restore counts as no change.
pub(crate) fn has_changed(context: &Context, record: &ClusterRecord) -> Result<bool, Error> {
    let Some(settings) = &context.blueprint.backup else { return Ok(false) };
    if !record.state.restores().is_empty() {
        return Ok(false);
    }

    let mut pins = record.pins.clone();
    pin_secrets(context, &mut pins)?;
    let is_same_credential =
        pins.secrets.get(&settings.credentials) == record.pins.secrets.get(&settings.credentials);
    let is_applied =
        record.state.applied_infrastructure().get(SECTION) == Some(&section_values(&context.blueprint));
    Ok(!is_same_credential || !is_applied)
}

/// Fails if the blueprint has a bucket that this machine cannot list. Needs no keyring.
pub async fn check_bucket_access(context: &Context) -> Result<(), Error> {
    if context.blueprint.backup.is_none() || !context.has_machines() {
        return Ok(());
    }

    let bucket = default_storage(context)?;
    within(REQUIRED_TIMEOUT, async { bucket.directories().await.map(drop).map_err(Error::from) }).await
}

/// Tests the bucket. Unless it `must_work`, a failure is only a finding, so that its outage blocks no repair.
pub(crate) async fn check(
    context: &Context,
    must_work: bool,
    is_dry_run: bool,
) -> Result<Option<PlanFinding>, Error> {
    let Some(settings) = &context.blueprint.backup else { return Ok(None) };
    let limit = if must_work { REQUIRED_TIMEOUT } else { OPTIONAL_TIMEOUT };
    let Err(error) = within(limit, check_bucket(context, is_dry_run)).await else {
        return Ok(None);
    };

    let bucket = &settings.to;
    if must_work {
        let error =
            error.context(format!("nothing was changed, because backups cannot be stored in `{bucket}`"));
        return Err(Error { class: ErrorClass::Preflight, ..error }
            .hint("correct the `backup` section, or run the command again when the bucket works"));
    }
    Ok(Some(PlanFinding::UnusableBucket { bucket: bucket.clone(), cause: error.summary() }))
}

/// `None` unless the plan creates an empty cluster in the place of one that has backups. Ignores a store that cannot be
/// read, which [`check`] reports.
pub(crate) async fn former_cluster(context: &Context, preview: &Preview) -> Option<PlanFinding> {
    if !context.has_machines() || !is_new_cluster(preview) {
        return None;
    }

    let (listing, store) = within(REQUIRED_TIMEOUT, list_default_store(context)).await.ok()?;
    let last = listing.backups.iter().rfind(|backup| backup.component().is_some())?;
    let is_refused = context.blueprint.backup.is_some() && !context.project.has_keyring().ok()?;
    Some(PlanFinding::FormerCluster { store, last_backup: last.name.clone(), is_refused })
}

/// Must precede a run that gives the masters a new bucket or lets them encrypt with a new key. Without the keyring, their
/// backups would be unreadable after the loss of this machine.
pub(crate) async fn store_keyring_before_run(
    context: &Context,
    notifier: &dyn Notifier,
) -> Result<(), Error> {
    let Some(settings) = &context.blueprint.backup else { return Ok(()) };
    let stored = within(REQUIRED_TIMEOUT, store_recovery_files(context, notifier, None)).await;
    stored.map_err(|error| {
        error
            .context(format!(
                "no node was changed, because the keyring cannot be stored in `{}`",
                settings.to
            ))
            .hint("remove the cause, and run `castrum apply`")
    })
}

/// Updates the backup store's copy of the keyring, or warns. `resealed` has just got a new passphrase or key.
pub(crate) async fn update_keyring(
    context: &Context,
    notifier: &dyn Notifier,
    resealed: Option<&KeyringFile>,
) {
    let limit = if resealed.is_some() { REQUIRED_TIMEOUT } else { OPTIONAL_TIMEOUT };
    if let Err(error) = within(limit, store_recovery_files(context, notifier, resealed)).await {
        notifier.warn("the backup store's copy of the keyring was not updated", &error);
        notifier.hint(
            "remove the cause, and run `castrum backup create`; until then, keep any earlier recovery key",
        );
    }
}
