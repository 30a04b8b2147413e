//! Rebuilds a lost cluster from its newest backups. The cluster keeps its ID, its keys and its state bucket.
//!
//! ```text
//! prove the loss ──▶ new machines and etcd ──▶ images ──▶ lost volumes ──▶ restore hooks ──▶ apply
//! ```
//!
//! The state records the rebuild, so that the same command continues it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use castrum_kube_api::requests::StorageQuery;
use castrum_model::names::{NodeName, SiteName};
use castrum_model::volumes::LocalVolume;
use castrum_planner::backup::{Backup, BackupSubject};
use castrum_planner::lock::{ClusterRecord, StateChange};
use castrum_planner::software::Volume;
use castrum_provider::poll::Poller;
use castrum_software::Installer as _;
use castrum_software::kubernetes::claim_access::{self, BackupMode, Claim};
use castrum_software::kubernetes::health::delete_other_nodes;
use castrum_state::backup::BackupStore;
use itertools::Itertools;

use super::{RestoreOptions, data, find, find_all, restore_components};
use crate::access::health::API_POLL_INTERVAL;
use crate::access::preview::{Preview, preview_with};
use crate::access::volumes::{
    can_move_volumes, inspect_volumes, lost_claims, ready_timeout, reassign_misplaced,
};
use crate::backup::cluster::newest;
use crate::backup::files::{ClaimRestore, StoredFiles, VolumeRestorer, supports_file_backups};
use crate::backup::releases::{Releases, charts};
use crate::change::approve::approve;
use crate::change::converge;
use crate::change::execute::ApplyResult;
use crate::change::frontend::Confirmation;
use crate::change::intent::Intent;
use crate::change::operation::Operation;
use crate::error::{Error, ErrorClass};
use crate::reconcile::Engine;

/// What is known about the recorded masters.
enum Masters {
    Answering(NodeName),
    /// They do not answer, but may exist. The text says why.
    Silent(String),
    /// Their providers list no machine for them.
    Gone,
}

pub(super) async fn rebuild(
    operation: &Operation<'_>,
    options: &RestoreOptions,
    confirm_lost: bool,
) -> Result<ApplyResult, Error> {
    let Operation { context, frontend, .. } = *operation;
    let record = context.existing_record()?;
    let store = BackupStore::for_project(&context.project, options.from.as_deref());
    let backups = newest(context, &record, &store)?;
    let is_component = |backup: &&Backup| matches!(backup.subject(), BackupSubject::Component(_));
    let components: Vec<PathBuf> =
        backups.iter().filter(is_component).map(|backup| backup.name.clone().into()).collect();
    if components.is_empty() {
        return Err(Error::refused(format!("there is no backup of this cluster in `{}`", store.name()))
            .hint("name the directory with the backups in `--from`"));
    }
    let components = find_all(&components, options, &context.project)?;

    let is_resumed = record.state.rebuild().is_some();
    let mut result = None;
    if is_resumed && !record.state.restores().is_empty() {
        result = Some(Box::pin(restore_components(operation, components, None, None)).await?);
    } else {
        let masters = Box::pin(observe_masters(operation, &record)).await;
        if is_resumed && !matches!(masters, Ok((Masters::Gone, _))) {
            approve(frontend, Confirmation::Implied("This continues the rebuild of the cluster."))?;
        } else {
            let next = Box::pin(begin(operation, record, masters, confirm_lost)).await?;
            for backup in backups.iter().filter(|backup| !is_component(backup)) {
                frontend.note(&format!("the newest backup of {} is {}\n", backup.subject(), backup.name));
            }
            result = Some(Box::pin(restore_components(operation, components, None, Some(next))).await?);
        }
    }
    if let Some(failed) = result.filter(|result| result.run.failure.is_some()) {
        frontend
            .note("hint: once the cause is removed, `castrum backup restore --all` continues the rebuild\n");
        return Ok(failed);
    }

    if supports_file_backups(context) {
        let cancel = frontend.cancellation();
        let data = Data { operation, options, store: &store, backups: &backups };
        let restored = tokio::select! {
            restored = Box::pin(data.restore()) => restored,
            () = cancel.wait() => Err(Error::new(ErrorClass::Interrupted, "interrupted")),
        };
        restored.map_err(|error| error.hint("`castrum backup restore --all` continues the rebuild"))?;
    }
    context.project.update_state(|record| record.state.apply(StateChange::EndRebuild))?;
    Box::pin(converge(operation, Intent::default())).await
}

async fn observe_masters(
    operation: &Operation<'_>,
    record: &ClusterRecord,
) -> Result<(Masters, Preview), Error> {
    let preview =
        preview_with(operation.context, operation.frontend, Some(record.clone()), Engine::observe_for_run)
            .await?;
    let Preview { desired, observed, .. } = &preview;
    let names: BTreeSet<_> = desired.masters().map(|(name, _)| name).chain(record.state.masters()).collect();

    let machine = observed.machine_paths().find(|path| path.node().is_some_and(|node| names.contains(&node)));
    let masters = if let Some(name) = names.iter().find(|name| observed.heartbeat(name).is_some()) {
        Masters::Answering((*name).clone())
    } else if let Some(path) = machine {
        Masters::Silent(format!("`{path}` does not answer, but its provider still lists it"))
    } else if let Some(site) = observed.unobserved.first() {
        Masters::Silent(format!("the site `{}` cannot be observed: {}", site.site, site.reason))
    } else {
        Masters::Gone
    };
    Ok((masters, preview))
}

/// Returns the record for the new cluster. Refuses unless the old one is lost, because both would then serve and write.
async fn begin(
    operation: &Operation<'_>,
    mut record: ClusterRecord,
    mut observation: Result<(Masters, Preview), Error>,
    confirm_lost: bool,
) -> Result<ClusterRecord, Error> {
    let Operation { context, frontend, .. } = *operation;
    let former = record.former(&context.blueprint);
    let mut abandoned: BTreeSet<SiteName> = BTreeSet::new();
    if confirm_lost && !matches!(observation, Ok((Masters::Answering(_), _))) {
        abandoned.extend(record.pins.former_sites(&context.blueprint).map(|(name, _)| name.clone()));
        for name in &former {
            frontend.note(&format!(
                "warning: Castrum no longer manages `{name}`; keep its machines off, and delete them\n"
            ));
            record.forget_former(&context.blueprint, name);
        }
        observation = Box::pin(observe_masters(operation, &record)).await;
    }

    let confirmation = format!(
        "if you are sure that it will not return, pass `--confirm-lost`, with which Castrum stops managing {}",
        former.iter().join(", ")
    );
    let confirmation = (!confirm_lost && !former.is_empty()).then_some(confirmation);
    let preview = match observation {
        Ok((Masters::Gone, preview)) => preview,
        Ok((Masters::Answering(name), _)) => {
            return Err(Error::refused(format!("the cluster is not lost: {name} still answers"))
                .hint("restore single backups by name; to move a running cluster, edit `site` and run `castrum apply`"));
        }
        Ok((Masters::Silent(cause), _)) => {
            let hint = confirmation.unwrap_or_else(|| {
                "delete the masters at their provider; or move the groups to another site, and remove the old site from the blueprint".to_owned()
            });
            return Err(Error::refused(format!("the cluster may still run: {cause}")).hint(hint));
        }
        Err(error) => return Err(error.with_hints(confirmation)),
    };

    // A group without machines has none that a change of its site or size would replace.
    let mut machines = record.state.applied_machines().clone();
    machines
        .retain(|group, applied| preview.observed.machines_of_group(&applied.site, group).next().is_some());
    record.state.apply(StateChange::SetAppliedMachines(machines));
    record.state.apply(StateChange::BeginRebuild { abandoned });
    Ok(record)
}

/// The restore of everything outside etcd.
struct Data<'a> {
    operation: &'a Operation<'a>,
    options: &'a RestoreOptions,
    store: &'a BackupStore,
    backups: &'a [Backup],
}

impl Data<'_> {
    fn backup_of(&self, subject: &BackupSubject) -> Option<&Backup> {
        self.backups.iter().find(|backup| backup.subject() == *subject)
    }

    async fn restore(&self) -> Result<(), Error> {
        let Operation { context, frontend, .. } = *self.operation;
        let restorer = VolumeRestorer::connect(context, frontend).await?;
        // The pods have annotations for their claims, and are deleted with their Nodes.
        let claims = claim_access::list(&restorer.cluster.client).await?;
        let (_, desired) = context.resolve(Some(context.existing_record()?)).await?;
        let declared: Vec<_> = desired.nodes.keys().collect();
        for name in delete_other_nodes(&restorer.cluster.client, &declared).await? {
            frontend.note(&format!("deleted the Node {name}, whose machine is lost\n"));
        }

        if let Err(error) = Box::pin(self.restore_images(&restorer)).await {
            frontend.note(&format!(
                "warning: the images were not restored: {}\nhint: restore an older backup of them, or push them again\n",
                error.summary()
            ));
        }
        for claim in claims.iter().filter(|claim| claim.local_volume().is_none()) {
            if let Some(Backup { name, .. }) = self.backup_of(&BackupSubject::Claim(claim.name.clone())) {
                frontend.note(&format!(
                    "warning: {} is not a local volume, so it was not restored\nhint: if its data is lost, run `castrum backup restore {name}`\n",
                    claim.name
                ));
            }
        }

        // One volume that cannot be restored must not keep the others back.
        let mut failures = Vec::new();
        let lost = self.lost_claims().await?;
        for claim in claims.iter().filter(|claim| lost.contains(&claim.name)) {
            failures.extend(Box::pin(self.restore_claim(&restorer, claim)).await.err());
        }
        let record = context.existing_record()?;
        for release in record.state.rebuild().into_iter().flat_map(|rebuild| &rebuild.empty_releases) {
            failures.extend(Box::pin(self.restore_release(release)).await.err());
        }

        let Some(first) = failures.first() else { return Ok(()) };
        let causes = failures.iter().map(Error::summary).collect();
        Err(Error {
            causes,
            ..Error::new(ErrorClass::Partial, "some data was not restored").with_hints(first.hints.clone())
        })
    }

    async fn restore_images(&self, restorer: &VolumeRestorer<'_>) -> Result<(), Error> {
        let Some(backup) = self.backup_of(&BackupSubject::Images) else { return Ok(()) };
        restorer
            .restore_images(&StoredFiles::open(self.operation.context, self.store, &backup.name).await?)
            .await
    }

    /// Waits until every node has reported its volumes. Those that have survived keep their data.
    async fn lost_claims(&self) -> Result<Vec<Volume>, Error> {
        let Operation { context, frontend, .. } = *self.operation;
        if !can_move_volumes(context.platform()) {
            return Ok(Vec::new());
        }

        let poller = Poller::new(API_POLL_INTERVAL, ready_timeout(&self.operation.context.blueprint));
        let storage = loop {
            let storage =
                inspect_volumes(context, &StorageQuery { measure_all: true, ..StorageQuery::default() })
                    .await?;
            let is_unknown =
                |volume: &LocalVolume| !volume.is_lost && volume.bytes.is_none() && volume.found_on.is_none();
            let Some(group) = storage.groups.iter().find(|group| group.volumes.iter().any(is_unknown)) else {
                break storage;
            };
            if !poller.wait().await {
                return Err(Error::new(
                    ErrorClass::Platform,
                    format!("{} does not report its volumes", group.node),
                ));
            }
        };

        reassign_misplaced(context, frontend, &storage).await?;
        Ok(lost_claims(&storage))
    }

    async fn restore_claim(&self, restorer: &VolumeRestorer<'_>, claim: &Claim) -> Result<(), Error> {
        let Operation { context, frontend, .. } = *self.operation;
        let name = claim.name.clone();
        let releases = restorer.cluster.observe().await?;
        let hooked = releases.iter().find(|release| {
            release.volumes.contains(&name)
                && self.backup_of(&BackupSubject::Release(release.name.clone())).is_some()
        });
        if let Some(release) = hooked {
            let change = StateChange::SetReleaseEmpty { release: release.name.clone(), is_empty: true };
            context.project.update_state(|record| record.state.apply(change))?;
        }

        let is_skipped = claim.backup_mode()? == BackupMode::Skip;
        let backup = if is_skipped { None } else { self.backup_of(&BackupSubject::Claim(name.clone())) };
        if let Some((backup, origin)) = backup.zip(backup.and_then(Backup::volume)) {
            let files = StoredFiles::open(context, self.store, &backup.name).await?;
            restorer.restore(&[ClaimRestore { files, origin: origin.clone(), target: name }]).await
        } else if hooked.is_some() || is_skipped {
            frontend.note(&format!("{name}: creating an empty volume\n"));
            restorer.create_empty(&name).await
        } else {
            frontend.note(&format!(
                "warning: {name} has no backup, so its pods cannot start\nhint: delete the claim and its pods to get an empty volume\n"
            ));
            Ok(())
        }
    }

    /// Waits until the release runs on its empty volumes, and restores its backup.
    async fn restore_release(&self, name: &str) -> Result<(), Error> {
        let Operation { context, frontend, .. } = *self.operation;
        // The release was removed from the blueprint meanwhile.
        let Some(backup) = self.backup_of(&BackupSubject::Release(name.to_owned())) else { return Ok(()) };
        let found = find(Path::new(&backup.name), self.options, &context.project)?;
        let charts = charts(context).await?;
        let releases = Releases::connect(context, frontend).await?;
        let release = releases.await_target(backup, name, &charts).await?;
        data::run_restore_hook(self.operation, name, &release, found).await
    }
}
