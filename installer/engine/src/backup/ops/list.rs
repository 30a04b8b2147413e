//! The lookups and the result that the operations share.

use castrum_backup::{Store, Unreadable, recovery};
use castrum_model::backup::Backup;
use castrum_model::names::ClusterId;
use castrum_planner::software::ObservedRelease;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_software::Installer as _;
use itertools::Itertools;

use crate::access::kubernetes::kubernetes;
use crate::backup::runner::Outcomes;

/// The backups that a command has listed or worked on.
#[derive(Default)]
pub struct BackupList {
    /// The store's location.
    pub store: String,
    pub backups: Vec<Backup>,
    pub unreadable: Vec<Unreadable>,
    /// The clusters that use the store, if the listed one has no backup there.
    pub other_clusters: Vec<ClusterId>,
    /// Set if the command has failed for some subjects or entries.
    pub failure: Option<Error>,
}

impl BackupList {
    /// `message` introduces the failures, if there are any.
    pub(super) fn new(store: &Store, outcomes: Outcomes, message: &str) -> Self {
        let failure = outcomes.failure(message);
        Self { store: store.location().to_owned(), backups: outcomes.backups, failure, ..Self::default() }
    }
}

pub(super) async fn find_by_name(store: &Store, names: &[String]) -> Result<Vec<Backup>, Error> {
    let mut backups = Vec::new();
    for name in names.iter().unique() {
        match store.get(name).await {
            Err(error @ castrum_backup::Error::Missing { .. }) => {
                let hints = other_cluster_hints(store).await;
                return Err(Error::from(error).with_hints(hints));
            }
            found => backups.push(found?),
        }
    }
    Ok(backups)
}

async fn other_cluster_hints(store: &Store) -> Vec<String> {
    let clusters = recovery::clusters(&**store.storage()).await.unwrap_or_default();
    let others = clusters.into_iter().filter(|id| id != store.cluster());
    others
        .map(|id| {
            format!("another cluster uses this store; list or restore its backups with `--from-cluster {id}`")
        })
        .collect()
}

pub(super) async fn installed_releases(context: &Context) -> Result<Vec<ObservedRelease>, Error> {
    let mut releases = kubernetes(context).await?.observe().await?;
    releases.retain(ObservedRelease::is_managed);
    Ok(releases)
}
