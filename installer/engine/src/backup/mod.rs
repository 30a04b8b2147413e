//! The CLI's part in backups. It snapshots components over SSH, and leaves claims and images to the masters' controller.
//!
//! ```text
//! components:      master ──SSH──▶ CLI ──▶ store
//! claims, images:  CLI ──BackupJob──▶ controller ──▶ the bucket, or through SSH and the CLI to another store
//! ```
//!
//! Every future here may be dropped. That leaves no partial backup, but a job continues in the cluster.

mod choice;
mod components;
mod epoch;
mod job;
mod recovery;
mod runner;

use castrum_config::stack::KubernetesComponent;
use castrum_kube_api::backups::BackupStatus;
use castrum_model::names::ComponentName;
use castrum_model::volumes::ClaimName;
use castrum_planner::record::ClusterRecord;
use castrum_software::kubernetes::backups;

use crate::access::backup_store::BackupSource;
use crate::access::kubernetes::kubernetes;
use crate::error::Error;
use crate::project::context::Context;

pub(crate) use crate::access::backup_store::OpenStore;
pub(crate) use choice::{
    choose_by_name, choose_newest, defect_warning, recent_namesake, refuse_recent_reset, skipped_warning,
};
pub(crate) use components::Snapshotter;
pub(crate) use epoch::{adopt_epoch, former_cluster_warning, publish_epoch, record_epoch};
pub(crate) use recovery::{check_bucket, fetch_keyring, refuse_outdated_keyring, store_recovery_files};
pub(crate) use runner::{BackupRunner, Outcomes};

const FINISH_REBUILD: &str = "run `castrum backup restore --all` again";

/// The data to back up.
pub(crate) enum Selection {
    All,
    Components,
    Claims(Vec<ClaimName>),
    Named { components: Vec<ComponentName>, claims: Vec<ClaimName> },
}

/// The bucket of the `backup` section, or else the store beside the project's state.
pub(crate) async fn default_store(context: &Context) -> Result<OpenStore, Error> {
    OpenStore::open(context, &BackupSource::default()).await
}

/// Whether the blueprint has the components that back up claims and images.
pub(crate) fn backs_up_volumes(context: &Context) -> bool {
    declares_controller(context) && context.stack.runs(KubernetesComponent::VolumeBackup)
}

pub(crate) fn require_volume_backups(context: &Context) -> Result<(), Error> {
    if backs_up_volumes(context) {
        return Ok(());
    }
    Err(Error::usage("this cluster's stack does not back up claims and images")
        .hint("use the Kubernetes stack, and do not disable its component `volume-backup`"))
}

pub(crate) fn components_with_backups(context: &Context) -> Vec<ComponentName> {
    let components = context.stack.components.iter().filter(|(_, component)| component.backup.is_some());
    components.map(|(name, _)| name.clone()).collect()
}

fn declares_controller(context: &Context) -> bool {
    context.has_kubernetes_api() && context.stack.runs(KubernetesComponent::Backup)
}

/// Whether the running cluster accepts backup jobs. One that Castrum 0.1.0 has installed does not.
pub(crate) async fn has_controller(context: &Context) -> Result<bool, Error> {
    Ok(declares_controller(context) && backups::accepts_jobs(&kubernetes(context).await?.client).await?)
}

/// `None` if no controller has published a status.
pub(crate) async fn status(context: &Context) -> Result<Option<BackupStatus>, Error> {
    if !declares_controller(context) {
        return Ok(None);
    }
    Ok(backups::status(&kubernetes(context).await?.client).await?)
}

/// Returns the record. Fails if the cluster does not exist, or is simulated and thus has no data.
pub(crate) fn require_data(context: &Context) -> Result<ClusterRecord, Error> {
    let record = context.existing_record()?;
    context.require_machines("have no data to back up")?;
    Ok(record)
}

/// Empty unless a rebuild was interrupted.
pub(crate) fn rebuild_warning(record: &ClusterRecord) -> String {
    if record.state.rebuild().is_none() {
        return String::new();
    }
    format!(
        "warning: the rebuild of the cluster has not ended, so data may be missing\nhint: {FINISH_REBUILD}\n"
    )
}

/// The backups of a cluster that still lacks its data would displace the good ones.
pub(crate) fn refuse_during_restore(record: &ClusterRecord) -> Result<(), Error> {
    if record.state.rebuild().is_some() {
        return Err(Error::refused("the rebuild of the cluster has not ended").hint(FINISH_REBUILD));
    }
    if let Some(component) = record.state.restores().keys().next() {
        return Err(Error::refused(format!("the restore of {component} has not ended"))
            .hint("run `castrum apply` to finish it"));
    }
    Ok(())
}
