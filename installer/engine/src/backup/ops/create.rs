//! Takes backups on request. That needs no lock on the cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;

use castrum_backup::plan::expired;
use castrum_model::backup::{Backup, BackupReason, Retention};
use castrum_model::names::ComponentName;
use castrum_model::volumes::ClaimName;
use castrum_project::context::Context;
use castrum_project::error::Error;
use itertools::Itertools;

use super::list::{BackupList, installed_releases};
use crate::backup::preconditions::{
    components_with_backups, refuse_during_restore, require_data, require_volume_backups,
};
use crate::backup::runner::{BackupRunner, Selection};
use crate::backup::store::BackupSource;
use crate::change::approve::approve;
use crate::change::frontend::{Confirmation, Frontend};

/// Without any release, claim or component, everything is backed up.
pub struct BackupOptions {
    pub releases: Vec<String>,
    pub claims: Vec<ClaimName>,
    pub components: Vec<ComponentName>,
    /// `None` selects the default store.
    pub directory: Option<PathBuf>,
    /// How many backups to keep of each subject that gets a new one. `None` keeps all.
    pub keep: Option<u32>,
}

pub async fn take_backups(
    context: &Context,
    frontend: &dyn Frontend,
    options: &BackupOptions,
) -> Result<BackupList, Error> {
    refuse_during_restore(&require_data(context)?)?;
    if options.keep.is_some() && options.directory.is_none() && context.blueprint.backup.is_some() {
        return Err(Error::usage(
            "`--keep` does not apply to the bucket in `backup.to`, which the masters prune",
        )
        .hint("set `backup.keep` in the blueprint, or write to a directory with `--to`"));
    }

    let selection = select(context, options).await?;
    let source = BackupSource { directory: options.directory.clone(), ..BackupSource::default() };
    let runner = BackupRunner::open(context, frontend, &source).await?;
    runner.store().check_epoch().await?;

    let pruning = options.keep.map(|keep| format!(", and keeps only the newest {keep} of the same data"));
    let sentence =
        format!("This stores new backups in `{}`{}.", runner.store().location(), pruning.unwrap_or_default());
    approve(frontend, Confirmation::Implied(&sentence))?;

    let work = async {
        let mut outcomes = runner.create(selection, BackupReason::Request).await?;
        if let Some(keep) = options.keep {
            let pruned = prune(&runner, &outcomes.backups, keep).await;
            outcomes.failures.extend(pruned.err());
        }
        Ok(BackupList::new(runner.store(), outcomes, "failed to back up some data"))
    };
    runner.until_cancelled(&frontend.cancellation(), work).await
}

async fn select(context: &Context, options: &BackupOptions) -> Result<Selection, Error> {
    let supported = components_with_backups(&context.stack);
    if supported.is_empty() {
        return Err(Error::other("no component of the stack supports backups")
            .hint("add a `backup` section to a component of the stack"));
    }
    if let Some(other) = options.components.iter().find(|component| !supported.contains(component)) {
        return Err(Error::usage(format!("the stack has no component `{other}` with backups"))
            .hint(format!("valid names are {}", supported.iter().join(", "))));
    }

    let names_claims = !options.releases.is_empty() || !options.claims.is_empty();
    if names_claims {
        require_volume_backups(context)?;
    } else if options.components.is_empty() {
        return Ok(Selection::All);
    }

    let mut claims: BTreeSet<_> = options.claims.iter().cloned().collect();
    let installed =
        if options.releases.is_empty() { Vec::new() } else { installed_releases(context).await? };
    for name in &options.releases {
        let Some(release) = installed.iter().find(|release| release.name == *name) else {
            return Err(Error::usage(format!("the release `{name}` is not installed"))
                .hint("`castrum package list` shows the releases"));
        };
        if release.volumes.is_empty() {
            return Err(Error::usage(format!("the release `{name}` has no claim"))
                .hint("if it uses a claim that it has not created, name that in `--claim`"));
        }
        claims.extend(release.volumes.iter().cloned());
    }

    let components = options.components.iter().unique().cloned().collect();
    Ok(Selection::Named { components, claims: claims.into_iter().collect() })
}

/// A subject whose backup has failed keeps all its older ones.
async fn prune(runner: &BackupRunner<'_>, created: &[Backup], keep: u32) -> Result<(), Error> {
    // A restore may have begun meanwhile.
    refuse_during_restore(&runner.context.existing_record()?)?;

    let subjects: BTreeSet<_> = created.iter().map(Backup::subject).collect();
    let retention = Retention { last: keep, ..Retention::default() };
    let mut surplus = expired(&runner.store().list().await?, retention, castrum_backup::now());
    surplus.retain(|backup| subjects.contains(&backup.subject()));

    runner.delete(surplus).await.into_result("failed to delete old backups").map(drop)
}
