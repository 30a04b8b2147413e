//! Runs the actions that [`castrum_agent_core`] decides on. This module makes no decisions of its own.

mod activation;
pub(crate) mod availability;
mod bundle;
pub mod facts;
mod live_config;
pub(crate) mod os_update;
mod script;
mod secrets;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;

use castrum_agent_core::{Action, store_name};
use castrum_model::availability::{Availability, RemainingWorkloads};
use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{ComponentName, Digest, Role};
use castrum_model::preflight::Measurements;

use crate::api::Context;
use crate::artifact_store::{ArtifactStoreError, FetchError};
use crate::cluster::MasterRequestError;
use crate::host::accounts::{self, AccountError};
use crate::host::files::{FileError, remove, remove_atomic};
use crate::host::systemd::{Systemd, SystemdError};
use crate::identity::authorized_keys::set_access_keys;
use crate::identity::rotation::{CredentialsError, install_credentials};
use crate::paths::Paths;
use crate::preflight::{measure, peers, sites};
use crate::renewal::renew_before_start;
use crate::sync::{lower_thread_priority, run_blocking};
use activation::{activate, configure, create_data_dir, unit_link, write_bootstrap_config};
use bundle::{UnpackError, unpack};
use script::{ScriptError, restore, run_hook, run_member_operation};
use secrets::{SecretsError, write_secret_files};

/// Why an action failed.
#[derive(Debug, thiserror::Error)]
pub enum ActionError {
    #[error("failed to download a blob")]
    Fetch(#[from] Arc<FetchError>),
    #[error("failed to unpack a bundle")]
    Unpack(#[from] UnpackError),
    #[error("failed to install files")]
    Files(#[from] FileError),
    #[error("failed to create an account")]
    Account(#[from] AccountError),
    #[error(transparent)]
    Systemd(#[from] SystemdError),
    #[error("failed to restore the component's data")]
    Restore(#[source] ScriptError),
    #[error("failed to change the component's member list")]
    MemberOperation(#[source] ScriptError),
    #[error(transparent)]
    Hook(ScriptError),
    #[error("failed to update the operating system")]
    OsUpdate(#[source] ScriptError),
    #[error("failed to request a change of this node's availability")]
    Availability(#[from] MasterRequestError),
    #[error("failed to change this master's availability: {0}")]
    OwnAvailability(String),
    #[error("failed to access the artifact store")]
    ArtifactStore(#[from] ArtifactStoreError),
    #[error("failed to decrypt the component's secret files")]
    Secrets(#[from] SecretsError),
    #[error("failed to install new credentials")]
    Credentials(#[from] CredentialsError),
    /// The manifest changed after the action was decided, and no longer contains the named item.
    #[error("the manifest no longer contains `{0}`")]
    Outdated(String),
    #[error("failed to run a blocking disk task")]
    NoThread,
}

/// Executes actions on this node.
#[derive(Debug, Clone)]
pub struct ActionExecutor {
    pub paths: Paths,
    pub context: Arc<Context>,
    pub systemd: Systemd,
}

impl ActionExecutor {
    /// Takes the preflight measurements. Peers are probed only if `is_fresh` (nothing is installed yet).
    pub async fn measure(&self, manifest: &Manifest, is_fresh: bool) -> Result<Measurements, ActionError> {
        let Context { cluster, listeners, .. } = &*self.context;
        let requirements =
            manifest.preflight.as_ref().map_or_default(|preflight| preflight.requirements.clone());
        let paths = self.paths.clone();
        let required = requirements.clone();
        let probe_ports = listeners.open_ports();
        let measured = run_blocking(move || measure(&paths, &required, is_fresh, &probe_ports)).await;
        let mut measurements = measured.ok_or(ActionError::NoThread)?;
        // A peer's probe may have opened listeners in the meantime, on ports that were thus free.
        for port in listeners.open_ports() {
            measurements.ports.entry(port).and_modify(|holder| *holder = None);
        }
        measurements.paths = sites::measure_paths(cluster, manifest, &requirements).await;
        if is_fresh {
            measurements.peers = peers::probe_peers(cluster, listeners, &requirements).await;
        }
        Ok(measurements)
    }

    /// Asks a master to set this node's availability. Returns the workloads that a drain still waits for.
    pub async fn set_availability(
        &self,
        component: &ComponentName,
        desired: Availability,
    ) -> Result<RemainingWorkloads, ActionError> {
        let Context { identity, cluster, peers, .. } = &*self.context;
        if identity.role != Role::Master {
            return Ok(cluster.request_availability(component, desired).await?);
        }
        let request = peers.set_availability(component.clone(), identity.node.clone(), desired);
        request.await.map_err(ActionError::OwnAvailability)
    }

    pub async fn perform(&self, manifest: &Manifest, action: &Action) -> Result<(), ActionError> {
        let Self { paths, context, systemd, .. } = self;
        let find = |name: &ComponentName| {
            manifest.component(name).ok_or_else(|| ActionError::Outdated(name.to_string()))
        };

        match action {
            // These return a value, so `measure` and `set_availability` handle them.
            Action::Preflight { .. } | Action::SetAvailability { .. } => {}
            Action::Fetch { blob, .. } => drop(context.artifact_store.fetch(blob).await?),
            Action::Unpack { component, blob } => {
                let bundle = self.verified_blob(&blob.digest).await?;
                let target = paths.store().join(store_name(component, blob));
                let runtimes = paths.runtimes();
                let is_prefetch = manifest.component(component).is_none();
                let unpacking = run_blocking(move || {
                    if is_prefetch {
                        lower_thread_priority();
                    }
                    unpack(&bundle, &target, &runtimes)
                });
                unpacking.await.ok_or(ActionError::NoThread)??;
            }
            Action::CreateAccount { account, .. } => accounts::create(paths, account).await?,
            Action::CreateDirectory { component, path } => {
                let directory = find(component)?.directories.iter().find(|dir| dir.path == *path);
                let directory = directory.ok_or_else(|| ActionError::Outdated(path.clone()))?;
                create_data_dir(paths, directory, accounts::ids(paths, &directory.owner)?)?;
            }
            Action::Configure { component, tree } => {
                let component = find(component)?;
                configure(paths, component, tree, |dir| {
                    write_secret_files(&context.identity, component, dir)
                })?;
            }
            Action::WriteLiveConfig { component, .. } => {
                live_config::write(paths, component, &find(component)?.live_config)?;
            }
            Action::AuthorizeKeys => set_access_keys(paths, &manifest.authorized_keys)?,
            Action::InstallCredentials { credentials } => {
                let entry = manifest.credentials.as_ref().filter(|entry| entry.digest == *credentials);
                let entry = entry.ok_or_else(|| ActionError::Outdated("these credentials".to_owned()))?;
                install_credentials(paths.root(), entry)?;
            }
            Action::Activate { release } => {
                systemd.record_unit_files(manifest, paths.active().is_symlink());
                activate(paths, manifest, release)?;
            }
            Action::Reload { .. } => {
                systemd.record_unit_files(manifest, true);
                systemd.reload_if_needed().await?;
            }
            Action::Start { component, .. } => {
                self.prepare_start(manifest, find(component)?).await?;
                systemd.start(component).await?;
            }
            Action::Restart { component, .. } => {
                self.prepare_start(manifest, find(component)?).await?;
                systemd.restart(component).await?;
            }
            Action::ReloadLiveConfig { component, .. } => systemd.reload_live_config(component).await?,
            Action::Stop { component } => systemd.stop(component).await?,
            Action::Forget { component } => {
                remove(&unit_link(paths, component))?;
                remove(&live_config::directory(paths, component))?;
            }
            Action::Restore { component, id } => {
                let restored = find(component)?;
                let entry = restored.restore.as_ref().filter(|restore| restore.id == *id);
                let entry = entry.ok_or_else(|| ActionError::Outdated(format!("the restore {id}")))?;
                let snapshot = self.verified_blob(&entry.snapshot.digest).await?;
                restore(paths, component, entry, &snapshot).await.map_err(ActionError::Restore)?;
            }
            Action::ChangeMembers { component, serial } => {
                let entry = manifest.member_operations.get(component).filter(|entry| entry.serial == *serial);
                let entry =
                    entry.ok_or_else(|| ActionError::Outdated(format!("member operation {serial}")))?;
                run_member_operation(paths, component, entry).await.map_err(ActionError::MemberOperation)?;
            }
            Action::UpdateOs => os_update::update_os(paths).await.map_err(ActionError::OsUpdate)?,
            Action::RunHook { run } => {
                run_hook(paths, &manifest.node, run).await.map_err(ActionError::Hook)?;
            }
            Action::CollectGarbage { stores, configs, releases, blobs } => {
                let garbage: Vec<PathBuf> =
                    [(paths.releases(), releases), (paths.store(), stores), (paths.config(), configs)]
                        .into_iter()
                        .flat_map(|(dir, names)| names.iter().map(move |name| dir.join(name)))
                        .collect();
                let store = paths.store();
                let runtimes = paths.runtimes();
                let removal = run_blocking(move || {
                    garbage.iter().try_for_each(|path| remove_atomic(path))?;
                    bundle::remove_unused_runtimes(&store, &runtimes)
                });
                removal.await.ok_or(ActionError::NoThread)??;
                context.artifact_store.remove(blobs)?;
            }
        }
        Ok(())
    }

    async fn prepare_start(
        &self,
        manifest: &Manifest,
        component: &ComponentManifest,
    ) -> Result<(), FileError> {
        renew_before_start(&self.context, manifest, component).await;
        write_bootstrap_config(&self.paths, component)
    }

    async fn verified_blob(&self, digest: &Digest) -> Result<PathBuf, ActionError> {
        let store = Arc::clone(&self.context.artifact_store);
        let digest = digest.clone();
        Ok(run_blocking(move || store.verify(&digest)).await.ok_or(ActionError::NoThread)??)
    }
}
