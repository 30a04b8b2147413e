//! Rebuilds a lost cluster from its newest backups. The cluster keeps its ID, its keys and its buckets.
//!
//! ```text
//! prove the loss ──▶ new machines and etcd ──▶ images ──▶ lost volumes ──▶ apply
//! ```
//!
//! The state records the rebuild, so that the same command continues it.

use std::collections::{BTreeMap, BTreeSet};

use castrum_backup::Listing;
use castrum_kube_api::backups::RestoreItem;
use castrum_model::backup::{Backup, BackupSubject};
use castrum_model::names::{NodeName, SiteName, Timestamp};
use castrum_planner::record::{ClusterRecord, StateChange};
use castrum_project::error::{Error, ErrorClass};
use castrum_software::kubernetes::claim_access::{self, Claim};
use castrum_software::kubernetes::health::delete_other_nodes;
use castrum_state::text::clean;
use itertools::Itertools;

use super::components::{choose_named, observe, restore_components};
use crate::access::context::ClusterAccess as _;
use crate::access::kubernetes::kubernetes;
use crate::access::preview::Preview;
use crate::access::volumes::{can_move_volumes, ready_timeout, reassign_misplaced, volume_of};
use crate::backup::choice::{choose_newest, refuse_recent_reset};
use crate::backup::epoch::publish_epoch;
use crate::backup::preconditions::{backs_up_volumes, components_with_backups};
use crate::backup::runner::BackupRunner;
use crate::backup::stages::plan::{choose_stored, plan_claim};
use crate::backup::stages::restore::{await_reports, is_reported, restore_reported};
use crate::backup::store::BackupSource;
use crate::change::approve::approve;
use crate::change::converge;
use crate::change::execute::ApplyResult;
use crate::change::frontend::Confirmation;
use crate::change::intent::Intent;
use crate::change::operation::Operation;

const PROVE_LOSS: &str = "delete the masters at their provider, or reinstall an `ssh` host and record its new host key; \
                          or replace their hosts or their site in the blueprint";

/// What is known about the recorded masters.
enum Masters {
    Answering(NodeName),
    /// They do not answer, but may exist. The text says why.
    Silent(String),
    /// Their providers list no machine for them.
    Gone,
}

/// The claims that a rebuild leaves to the user.
#[derive(Default)]
struct Unrestored {
    /// Names those whose restore has failed.
    failure: Option<Error>,
    /// A hint for each that is newer than the snapshot of etcd.
    commands: Vec<String>,
}

pub(super) async fn rebuild(
    operation: &Operation<'_>,
    runner: &BackupRunner<'_>,
    source: &BackupSource,
    snapshots: &[String],
    confirm_lost: bool,
) -> Result<ApplyResult, Error> {
    let Operation { context, frontend, .. } = *operation;
    let record = context.existing_record()?;
    let store = runner.store();
    let listing = store.list().await?;

    let is_resumed = record.state.rebuild().is_some();
    let mut names = snapshots.to_vec();
    if is_resumed && names.is_empty() {
        names.extend(record.state.restores().values().map(|pending| pending.backup.clone()));
    }
    let chosen = choose_named(frontend, store, &names).await?;
    let components = complete_snapshots(operation, &listing, chosen)?;
    let Some(snapshot_time) = components.iter().map(|backup| backup.taken_at).min() else {
        return Err(Error::refused(format!(
            "there is no backup of this cluster's components in `{}`",
            store.location()
        ))
        .hint("name the directory with the backups in `--from`"));
    };
    let continuation = "hint: the same command continues the rebuild\n";

    let mut result = None;
    if is_resumed && !record.state.restores().is_empty() {
        result = Some(restore_components(operation, store, &components, None).await?);
    } else {
        let masters = observe_masters(operation, &record).await;
        if is_resumed && !matches!(masters, Ok((Masters::Gone, _))) {
            approve(frontend, Confirmation::Implied("This continues the rebuild of the cluster."))?;
        } else {
            let next = begin(operation, record, masters, confirm_lost).await?;
            frontend.note(&describe_stored(&listing));
            result = Some(restore_components(operation, store, &components, Some(next)).await?);
        }
    }
    if let Some(failed) = result.filter(|result| result.run.failure.is_some()) {
        frontend.note(continuation);
        return Ok(failed);
    }

    let mut unrestored = Unrestored::default();
    if backs_up_volumes(context) {
        let has_successor = components.iter().any(|snapshot| precedes_reset(&listing, snapshot));
        let data = Data { operation, runner, source, listing: &listing, snapshot_time, has_successor };
        let restored = runner.until_cancelled(&frontend.cancellation(), data.restore()).await;
        unrestored = restored.inspect_err(|_| frontend.note(continuation))?;
    }
    finish(operation, source, unrestored).await
}

/// Ends the rebuild even if claims have failed, because the others already serve clients and need backups.
/// A lost or incomplete volume gets no backup, so it displaces none.
async fn finish(
    operation: &Operation<'_>,
    source: &BackupSource,
    unrestored: Unrestored,
) -> Result<ApplyResult, Error> {
    let Unrestored { failure, commands } = unrestored;
    let context = operation.context;
    context.project.update_state(|record| record.state.apply(StateChange::EndRebuild))?;

    if let Some(mut failure) = failure {
        if let Err(error) = publish_epoch(context).await {
            failure.causes.push(format!("the masters take no backups yet: {}", error.summary()));
        }
        let flag = source.directory_flag();
        return Err(failure
            .context("the cluster is rebuilt, but some claims lack their data")
            .hint(format!(
                "for each, run `castrum backup restore NAME{flag}`, or delete the claim and its pods"
            ))
            .with_hints(commands)
            .hint("then run `castrum apply`, which also retries the volumes that are still lost"));
    }

    let intent = Intent { has_restored_claims: true, ..Intent::default() };
    let mut result = converge(operation, intent).await?;
    if commands.is_empty() {
        return Ok(result);
    }

    let text = "the cluster is rebuilt, but claims newer than the snapshot of etcd are empty or missing";
    let error = Error::new(ErrorClass::Partial, text).with_hints(commands);
    if result.run.failure.is_none() {
        return Err(error);
    }
    result.errors.push(error);
    Ok(result)
}

/// Adds the newest snapshot of each component for which the user has `chosen` none.
fn complete_snapshots(
    operation: &Operation<'_>,
    listing: &Listing,
    mut chosen: Vec<Backup>,
) -> Result<Vec<Backup>, Error> {
    if let Some(other) = chosen.iter().find(|backup| backup.component().is_none()) {
        return Err(Error::usage(format!("`{}` is not the snapshot of a component", other.name))
            .hint("restore it by name after the rebuild"));
    }

    for component in components_with_backups(&operation.context.stack) {
        let subject = BackupSubject::Component { component };
        if chosen.iter().all(|backup| backup.subject() != subject) {
            refuse_recent_reset(listing, &subject)?;
            chosen.extend(choose(operation, listing, subject)?);
        }
    }
    Ok(chosen)
}

/// Whether a new cluster has used the store after `snapshot`.
fn precedes_reset(listing: &Listing, snapshot: &Backup) -> bool {
    listing.before_resets(&snapshot.subject()).iter().any(|last| last.taken_at >= snapshot.taken_at)
}

/// Chooses the backup to restore, and names those that it passes over.
fn choose(
    operation: &Operation<'_>,
    listing: &Listing,
    subject: BackupSubject,
) -> Result<Option<Backup>, Error> {
    let (mut backups, findings) = choose_newest(listing, vec![subject])?;
    operation.frontend.show(&findings);
    Ok(backups.pop())
}

/// One line for the images and for each name of a claim. Only the restored etcd tells which claims exist.
fn describe_stored(listing: &Listing) -> String {
    let of_files = listing.backups.iter().filter(|backup| backup.component().is_none());
    let newest: BTreeMap<_, _> =
        of_files.map(|backup| (backup.subject().to_string(), &backup.name)).collect();
    newest.iter().map(|(subject, name)| format!("the store has backups of {subject} up to {name}\n")).join("")
}

/// The last backup of each subject, whatever its quality.
fn last_backups(listing: &Listing) -> impl Iterator<Item = &Backup> {
    let by_subject: BTreeMap<_, _> =
        listing.backups.iter().map(|backup| (backup.subject(), backup)).collect();
    by_subject.into_values()
}

async fn observe_masters(
    operation: &Operation<'_>,
    record: &ClusterRecord,
) -> Result<(Masters, Preview), Error> {
    let preview = observe(operation, record.clone()).await?;
    let Preview { desired, observed, .. } = &preview;
    let names: BTreeSet<_> = desired.masters().map(|(name, _)| name).chain(record.state.masters()).collect();

    let machine = observed.machine_paths().find(|path| path.node().is_some_and(|node| names.contains(&node)));
    let masters = if let Some(name) = names.iter().find(|name| observed.heartbeat(name).is_some()) {
        Masters::Answering((*name).clone())
    } else if let Some(path) = machine {
        let note = observed.resources[path].note.as_deref().unwrap_or("its provider still lists it");
        Masters::Silent(format!("`{path}` does not answer: {}", clean(note)))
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
        observation = observe_masters(operation, &record).await;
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
                .hint("restore single backups by name; to move a running cluster, edit `site` and run `castrum apply`")
                .hint("if `apply` has created an empty cluster by mistake, run `castrum destroy --skip-backup` first"));
        }
        Ok((Masters::Silent(cause), _)) => {
            let hint = confirmation.unwrap_or_else(|| PROVE_LOSS.to_owned());
            return Err(Error::refused(format!("the cluster may still run: {cause}")).hint(hint));
        }
        Err(error) => return Err(error.with_hints(confirmation)),
    };

    // The names of lost SSH hosts may now lead to new ones.
    for site in record.pins.sites.values_mut() {
        site.node_addresses.clear();
    }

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
    runner: &'a BackupRunner<'a>,
    source: &'a BackupSource,
    listing: &'a Listing,
    /// When the restored snapshot of etcd was taken.
    snapshot_time: Timestamp,
    /// Whether the newest backups are those of a later cluster.
    has_successor: bool,
}

impl Data<'_> {
    async fn restore(&self) -> Result<Unrestored, Error> {
        let Operation { context, frontend, .. } = *self.operation;
        let cluster = kubernetes(context).await?;
        // The pods have annotations for their claims, and are deleted with their Nodes.
        let claims = claim_access::list(&cluster.client).await?;
        let (_, desired) = context.resolve(Some(context.existing_record()?)).await?;
        let declared: Vec<_> = desired.nodes.keys().collect();
        for name in delete_other_nodes(&cluster.client, &declared).await? {
            frontend.note(&format!("deleted the Node {name}, whose machine is lost\n"));
        }

        if let Err(error) = self.restore_images().await {
            frontend.warn("the images were not restored", &error);
            frontend.hint("restore an older backup of them, or push them again");
        }
        let commands = self.warn_about_other_claims(&claims);

        let failure =
            if can_move_volumes(context.platform()) { self.restore_claims(&claims).await? } else { None };
        Ok(Unrestored { failure, commands })
    }

    async fn restore_images(&self) -> Result<(), Error> {
        let chosen = if self.has_successor {
            let stored = self.listing.of(&BackupSubject::Images).into_iter();
            stored.min_by_key(|backup| backup.taken_at.0.abs_diff(self.snapshot_time.0)).cloned()
        } else {
            choose(self.operation, self.listing, BackupSubject::Images)?
        };
        let Some(backup) = chosen else { return Ok(()) };
        self.runner.restore_lost(vec![RestoreItem::Images { backup: backup.name }]).await
    }

    /// Names the backups of the claims that have no local volume in the restored etcd.
    /// Returns a hint with the command for each that is newer than it.
    fn warn_about_other_claims(&self, claims: &[Claim]) -> Vec<String> {
        let mut commands = Vec::new();
        for backup in last_backups(self.listing).filter(|backup| backup.claim().is_some()) {
            let subject = backup.subject();
            let name = &self.listing.newest_of(&subject).ok().flatten().unwrap_or(backup).name;
            let command = format!("run `castrum backup restore {name}{}`", self.source.directory_flag());
            let cause = match claims.iter().find(|claim| claim.subject() == subject) {
                Some(claim) if claim.local_volume().is_some() => continue,
                Some(claim) if claim.is_bound() => "is not a local volume",
                None if backup.taken_at < self.snapshot_time => continue,
                None if self.has_successor => {
                    let text =
                        format!("note: {name} was not restored, because it may be of the later cluster\n");
                    self.operation.frontend.note(&text);
                    continue;
                }
                _ => {
                    commands.push(format!("for {subject}, {command}"));
                    "is newer than the snapshot of etcd"
                }
            };
            self.operation.frontend.note(&format!(
                "warning: {subject} {cause}, so it was not restored\nhint: if its data is lost, {command}\n"
            ));
        }
        commands
    }

    /// The volumes that have survived keep their data. Returns the failures of single claims.
    async fn restore_claims(&self, claims: &[Claim]) -> Result<Option<Error>, Error> {
        let Operation { context, frontend, .. } = *self.operation;
        self.runner.await_restores().await?;
        let storage = await_reports(context, claims, ready_timeout(&context.blueprint)).await?;
        reassign_misplaced(context, frontend, &storage).await?;

        let mut plans = Vec::new();
        for claim in claims {
            if volume_of(&storage, &claim.name).is_some_and(|volume| volume.is_lost || !is_reported(volume)) {
                plans.push(plan_claim(claim, true, Some("its volume is lost".to_owned())));
            }
        }
        frontend.show(&choose_stored(self.listing, self.runner.store().location(), &mut plans));
        Ok(restore_reported(self.runner, frontend, &plans, &storage).await.err())
    }
}
