//! Creates, lists, verifies, restores and deletes backups.

pub(super) mod create;
pub(super) mod delete;
pub(super) mod inspect;
pub(super) mod restore;

use castrum_backup::{Store, Unreadable, recovery};
use castrum_model::backup::Backup;
use castrum_model::names::ClusterId;
use castrum_planner::software::ObservedRelease;
use castrum_software::Installer as _;
use itertools::Itertools;

use crate::access::kubernetes::kubernetes;
use crate::backup::Outcomes;
use crate::error::Error;
use crate::project::context::Context;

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
    fn new(store: &Store, outcomes: Outcomes, message: &str) -> Self {
        let failure = outcomes.failure(message);
        Self { store: store.location().to_owned(), backups: outcomes.backups, failure, ..Self::default() }
    }
}

async fn find_by_name(store: &Store, names: &[String]) -> Result<Vec<Backup>, Error> {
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

async fn installed_releases(context: &Context) -> Result<Vec<ObservedRelease>, Error> {
    let mut releases = kubernetes(context).await?.observe().await?;
    releases.retain(ObservedRelease::is_managed);
    Ok(releases)
}
