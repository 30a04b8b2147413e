//! Finds the backup for each claim whose data a plan deletes, and for each claim that is already lost.

use std::collections::BTreeSet;
use std::time::Duration;

use castrum_backup::choice::{Choice, Wanted, choose};
use castrum_backup::recovery::{self, RecoveryFile};
use castrum_backup::{Listing, now};
use castrum_kube_api::requests::StorageQuery;
use castrum_model::backup::LastRestore;
use castrum_model::names::{NodeName, ResourceKind};
use castrum_model::resource::PowerState;
use castrum_model::volumes::ClaimName;
use castrum_planner::claim_backups::{ClaimPlan, PlannedBackup};
use castrum_planner::data_loss::{Data, DataLossPlan, ObservedVolume, has_vanished};
use castrum_planner::plan::Forecast;
use castrum_planner::software::SoftwarePlan;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_software::Installer as _;
use castrum_software::kubernetes::claim_access::{self, Claim};
use itertools::Itertools;

use crate::access::deadline::within;
use crate::access::kubernetes::kubernetes;
use crate::access::preview::Preview;
use crate::access::volumes::{inspect_volumes, lost_among};
use crate::backup::choice::{choice_findings, describe_setback, recent_namesake, skipped_claim};
use crate::backup::preconditions::{backs_up_volumes, has_controller};
use crate::backup::store::{default_storage, list_default_store};
use crate::finding::PlanFinding;
use crate::notifier::Notifier;

/// How long a plan waits for the list of backups, and for the search for lost claims.
const TIMEOUT: Duration = Duration::from_secs(45);
const SKIP_HINT: &str = "to delete the data without a backup, pass `--skip-backup`";

/// A claim that has or had data.
struct ObservedClaim {
    claim: Claim,
    volume: ObservedVolume,
    is_lost: bool,
}

/// A run that may restore lost claims.
pub(crate) struct RestoringRun<'a> {
    pub(crate) forecast: &'a Forecast,
    pub(crate) software: &'a SoftwarePlan,
    /// Has the nodes that the run creates, and no sources.
    pub(crate) placement: StorageQuery,
}

/// Fills `plan.claims`. Without a `run`, that covers only the claims that the plan deletes.
pub(crate) async fn plan_claims(
    context: &Context,
    notifier: &dyn Notifier,
    preview: &Preview,
    plan: &mut DataLossPlan,
    mut run: Option<RestoringRun<'_>>,
) -> Result<(), Error> {
    let desired = &preview.desired;
    if !context.has_kubernetes_api() || desired.state.members().is_empty() {
        return Ok(());
    }
    // A rebuild restores the volumes itself, and a pending restore of etcd replaces the claims.
    let is_restoring = desired.state.rebuild().is_some() || !desired.state.restores().is_empty();
    let has_target = desired.nodes.values().any(|node| node.schedulable);
    if is_restoring || !has_target || !backs_up_volumes(context) {
        run = None;
    }

    let mut observed = Vec::new();
    if plan.deletes_claims() {
        observed = observe_claims(context, preview).await?;
    } else if let Some(run) = &run
        && is_worth_searching(context, preview, run.forecast).await
    {
        match within(TIMEOUT, observe_claims(context, preview)).await {
            Ok(claims) => observed = claims,
            Err(error) => tracing::warn!("cannot look for lost volumes: {}", error.summary()),
        }
    }

    let mut sources = BTreeSet::new();
    for found in &observed {
        let claim = &found.claim;
        let is_kept = |run: &RestoringRun<'_>| {
            run.software.deleted_claims.iter().all(|deleted| deleted.claim != claim.name)
        };
        let needs_restore =
            run.as_ref().is_some_and(is_kept) && !claim.is_deleted() && claim.local_volume().is_some();
        let loses_data = plan.names(&Data::Claim(claim.name.clone()));
        if let Some(node) = unregistered_holder(context, preview, found).await? {
            if !loses_data {
                notifier.show(&[PlanFinding::UnregisteredNode { claim: claim.name.clone(), node }]);
                continue;
            }
            if !plan.skips_backup && !claim.is_skipped() {
                let text =
                    format!("{} cannot be backed up or restored while {node} has no Node object", claim.name);
                return Err(Error::refused(text)
                    .hint("its kubelet registers within five minutes; then run the command again")
                    .hint(SKIP_HINT));
            }
        }

        if loses_data || (found.is_lost && needs_restore) {
            let obstacle = find_obstacle(preview, found, backs_up_volumes(context), plan.skips_backup);
            plan.claims.push(plan_claim(claim, needs_restore, obstacle));
            sources.extend(found.volume.node.clone());
        }
    }

    notifier.show(&fall_back_to_stored(context, &mut plan.claims).await);
    if let Some(run) = run
        && plan.restores_claims()
    {
        mark_unschedulable(context, preview, &StorageQuery { sources, ..run.placement }, &mut plan.claims)
            .await;
    }
    refuse_without_controller(context, plan).await
}

pub(crate) fn plan_claim(claim: &Claim, needs_restore: bool, obstacle: Option<String>) -> ClaimPlan {
    let backup = if claim.is_skipped() { PlannedBackup::Exempt } else { PlannedBackup::New };
    let uid = claim.uid().to_owned();
    ClaimPlan {
        claim: claim.name.clone(),
        uid,
        needs_restore,
        obstacle,
        backup,
        unschedulable: None,
        namesake_backup: None,
        last_restore: claim.last_restore(),
    }
}

/// Spares a cluster without backups the search for lost claims, unless a machine is missing.
async fn is_worth_searching(context: &Context, preview: &Preview, forecast: &Forecast) -> bool {
    if !preview.desired.masters().any(|(name, _)| is_alive(preview, name)) {
        return false;
    }
    let creates_machine = forecast.created().any(|path| path.kind == ResourceKind::Machine);
    if creates_machine || context.blueprint.backup.is_some() {
        return true;
    }

    // The first backup puts this file into the store. A listing would have to decrypt the keyring.
    let read = async {
        let storage = default_storage(context)?;
        let keys = recovery::read(&*storage, &preview.desired.cluster, RecoveryFile::Keys).await?;
        Ok::<_, Error>(keys.is_some())
    };
    within(TIMEOUT, read).await.unwrap_or(true)
}

async fn observe_claims(context: &Context, preview: &Preview) -> Result<Vec<ObservedClaim>, Error> {
    let cluster = kubernetes(context).await?;
    let claims = claim_access::list(&cluster.client).await?;
    if claims.is_empty() {
        return Ok(Vec::new());
    }
    let volumes = cluster.volumes().await?;

    // Asking the nodes takes time, and a ready pod proves that its volume exists.
    let may_be_lost = |claim: &&Claim| {
        !claim.has_ready_pod() && claim.local_volume().is_some_and(|(_, node)| is_alive(preview, &node))
    };
    let suspects: Vec<ClaimName> =
        claims.iter().filter(may_be_lost).map(|claim| claim.name.clone()).collect();
    let lost = lost_among(context, &suspects).await.unwrap_or_else(|error| {
        tracing::warn!("cannot ask the nodes for their volumes: {}", error.summary());
        Vec::new()
    });

    let bound = claims.into_iter().filter_map(|claim| {
        let volume = volumes.iter().find(|volume| volume.claim.as_ref() == Some(&claim.name))?.clone();
        let is_lost = lost.contains(&claim.name) || has_vanished(&volume, &preview.observed);
        Some(ObservedClaim { claim, volume, is_lost })
    });
    Ok(bound.collect())
}

fn is_alive(preview: &Preview, node: &NodeName) -> bool {
    let Preview { desired, observed, .. } = preview;
    let power =
        observed.machine_path(node).and_then(|path| observed.machine(path)).map(|machine| machine.power);
    matches!(power, Some(PowerState::On | PowerState::Unknown))
        && observed.recent_heartbeat(node, &desired.limits, observed.taken_at).is_some()
}

/// Why the run takes no backup of a claim, to follow "because".
fn find_obstacle(
    preview: &Preview,
    found: &ObservedClaim,
    can_back_up: bool,
    skips_backup: bool,
) -> Option<String> {
    if found.is_lost {
        Some("its volume is lost".to_owned())
    } else if let Some(node) = found.volume.node.as_ref().filter(|node| !is_alive(preview, node)) {
        Some(format!("{node} is down"))
    } else if skips_backup {
        Some("`--skip-backup` is set".to_owned())
    } else if can_back_up {
        found.claim.obstacle().map(str::to_owned)
    } else {
        Some("the component `volume-backup` is disabled".to_owned())
    }
}

fn needs_stored_backup(planned: &ClaimPlan) -> bool {
    planned.obstacle.is_some() && planned.backup == PlannedBackup::New
}

fn gets_empty_volume(planned: &ClaimPlan) -> bool {
    planned.needs_restore && planned.backup == PlannedBackup::Exempt
}

async fn fall_back_to_stored(context: &Context, plans: &mut [ClaimPlan]) -> Vec<PlanFinding> {
    if !plans.iter().any(|planned| needs_stored_backup(planned) || gets_empty_volume(planned)) {
        return Vec::new();
    }

    match within(TIMEOUT, list_default_store(context)).await {
        Ok((listing, store)) => choose_stored(&listing, &store, plans),
        Err(error) => {
            for planned in plans.iter_mut().filter(|planned| needs_stored_backup(planned)) {
                planned.backup = PlannedBackup::Unknown { cause: error.summary() };
            }
            Vec::new()
        }
    }
}

/// Looks up the newest backup of each claim that cannot get a new one. `store` is the location of `listing`.
pub(crate) fn choose_stored(listing: &Listing, store: &str, plans: &mut [ClaimPlan]) -> Vec<PlanFinding> {
    let skipped = plans.iter().filter(|planned| gets_empty_volume(planned));
    let mut findings = skipped.filter_map(|planned| skipped_claim(listing, &planned.subject())).collect_vec();

    let plans = plans.iter_mut().filter(|planned| needs_stored_backup(planned)).collect_vec();
    let wanted = plans
        .iter()
        .map(|planned| Wanted { subject: planned.subject(), last_restore: planned.last_restore.as_ref() });
    let results = choose(listing, &wanted.collect_vec(), now());

    let mut choices = Vec::new();
    for (planned, result) in plans.into_iter().zip(results) {
        match result {
            Ok(choice) => {
                let subject = planned.subject();
                let namesake =
                    recent_namesake(listing, &subject).filter(|other| choice.backup() != Some(*other));
                planned.namesake_backup = namesake.map(|other| other.name.clone());
                planned.backup = planned_backup(choice, planned.last_restore.as_ref(), store);
                choices.push((subject, choice));
            }
            Err(error) => planned.backup = PlannedBackup::Unknown { cause: Error::from(error).summary() },
        }
    }
    findings.extend(choice_findings(listing, &choices));
    findings
}

fn planned_backup(choice: Choice<'_>, last_restore: Option<&LastRestore>, store: &str) -> PlannedBackup {
    if let Some(backup) = choice.backup() {
        return PlannedBackup::stored(backup);
    }
    if let Some(cause) = describe_setback(choice) {
        return PlannedBackup::Unknown { cause };
    }
    let Some(restore) = last_restore else { return PlannedBackup::Missing { store: store.to_owned() } };
    let cause = format!(
        "`{store}` has neither {}, from which it was last restored, nor a good backup since; \
         choose with `castrum backup restore NAME`",
        restore.backup
    );
    PlannedBackup::Unknown { cause }
}

/// Checks taints and the other scheduling rules for the claims in `query`. The run checks them again, so this may fail.
async fn mark_unschedulable(
    context: &Context,
    preview: &Preview,
    query: &StorageQuery,
    plans: &mut [ClaimPlan],
) {
    let Ok(storage) = within(TIMEOUT, inspect_volumes(context, query)).await else { return };

    for group in &storage.groups {
        let targets = preview.desired.nodes.iter().filter(|(_, node)| node.schedulable);
        let objections: Option<Vec<String>> =
            targets.map(|(name, _)| Some(format!("{name} {}", group.unsuitable.get(name)?))).collect();
        let Some(objections) = objections else { continue };

        for planned in plans.iter_mut().filter(|planned| planned.is_restored()) {
            let name = planned.claim.to_string();
            if group.volumes.iter().any(|volume| volume.display_name() == name) {
                planned.unschedulable = Some(objections.iter().take(3).join("; "));
            }
        }
    }
}

/// The volumes of a running machine only seem lost while it has no Node object, as after an interrupted removal.
async fn unregistered_holder(
    context: &Context,
    preview: &Preview,
    found: &ObservedClaim,
) -> Result<Option<NodeName>, Error> {
    let Some(node) = found.volume.node.clone().filter(|node| found.is_lost && is_alive(preview, node)) else {
        return Ok(None);
    };
    let is_registered = claim_access::is_registered(&kubernetes(context).await?.client, &node).await?;
    Ok((!is_registered).then_some(node))
}

async fn refuse_without_controller(context: &Context, plan: &DataLossPlan) -> Result<(), Error> {
    let claims = plan.claims_to_back_up().join(", ");
    if claims.is_empty() || has_controller(context).await? {
        return Ok(());
    }
    let text = format!("the plan deletes the data of {claims}, and the cluster cannot back it up yet");
    Err(Error::refused(text)
        .hint("first apply a blueprint that deletes no data, which installs the backup controller")
        .hint(SKIP_HINT))
}
