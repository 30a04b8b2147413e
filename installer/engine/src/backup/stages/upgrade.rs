//! The upgrade from version 0.1.0, whose backups this version cannot read.

use castrum_model::backup::{Backup, BackupReason};
use castrum_planner::record::{ClusterState, StateChange};
use castrum_project::context::Context;
use castrum_project::error::Error;

use crate::access::context::ClusterAccess as _;
use crate::backup::preconditions::components_with_backups;
use crate::backup::runner::{BackupRunner, Selection};
use crate::backup::section::{SECTION, section_values};
use crate::notifier::Notifier;

/// Whether the cluster has converged under version 0.1.0, and has had no backup since. Later versions record the `backup`
/// section even if the blueprint has none.
pub(crate) fn is_pending(context: &Context, state: &ClusterState) -> bool {
    let applied = state.applied_infrastructure();
    let has_data = context.environment().has_machines()
        && context.stack.components.values().any(|component| component.backup.is_some());
    has_data && !applied.is_empty() && !applied.contains_key(SECTION)
}

pub(crate) fn plan_note(skips_backup: bool) -> String {
    let next = if skips_backup {
        "with `--skip-backup`, the run takes no new backup"
    } else {
        "the run ends with a new backup"
    };
    format!(
        "note: the backups of Castrum 0.1.0 are not readable by this version, and are never pruned; {next}\n"
    )
}

/// Takes the first backup in the new format. Until that has succeeded or is skipped, every `apply` tries it again.
pub(crate) async fn finish(
    context: &Context,
    notifier: &dyn Notifier,
    skips_backup: bool,
) -> Result<(), Error> {
    if !skips_backup {
        let taken = back_up_all(context, notifier).await;
        let backups = taken.map_err(|error| {
            error
                .context("the cluster is upgraded, but its first new backup failed")
                .hint("remove the cause, and run `castrum apply` again; `--skip-backup` ends the upgrade without it")
        })?;
        for backup in backups {
            notifier.note(&format!("created backup {}\n", backup.name));
        }
    }

    context.project.update_state(|record| {
        let mut applied = record.state.applied_infrastructure().clone();
        applied.insert(SECTION.to_owned(), section_values(&context.blueprint));
        record.state.apply(StateChange::SetAppliedInfrastructure(applied));
    })?;
    Ok(())
}

/// Fails only for a component, because any tenant can create a claim that cannot be backed up.
async fn back_up_all(context: &Context, notifier: &dyn Notifier) -> Result<Vec<Backup>, Error> {
    let runner = BackupRunner::open_default(context, notifier).await?;
    let outcomes = runner.create(Selection::All, BackupReason::Request).await?;
    if outcomes.backups.iter().filter_map(Backup::component).count() < components_with_backups(context).len()
    {
        return outcomes.into_result("failed to back up some data");
    }

    for failure in &outcomes.failures {
        notifier.note(&format!("warning: not backed up: {}\n", failure.summary()));
    }
    if !outcomes.failures.is_empty() {
        notifier.note("hint: remove the cause, and run `castrum backup create`\n");
    }
    Ok(outcomes.backups)
}
