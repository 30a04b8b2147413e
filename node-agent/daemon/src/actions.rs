//! Runs the actions that [`castrum_agent_core`] decides on. This module makes no decisions of its own.

mod activation;
mod availability;
mod bundle;
mod call;
mod decommission;
pub mod facts;
mod membership;
mod script;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use castrum_agent_core::{Action, store_name};
use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{ComponentName, Digest};
use castrum_model::preflight::Measurements;

use crate::api::{Context, MasterRequestError, ask_availability};
use crate::artifact_store::{ArtifactStoreError, FetchError};
use crate::host::accounts::{self, AccountError};
use crate::host::files::{FileError, remove, remove_atomic};
use crate::host::systemd::{Systemd, SystemdError};
use crate::identity::Tls;
use crate::identity::authorized_keys::set_access_keys;
use crate::identity::rotation::{CredentialsError, install_credentials};
use crate::paths::Paths;
use crate::preflight::{measure, peers};
use crate::sync::run_blocking;
use activation::{activate, configure, create_data_dir, unit_link, write_bootstrap_config};
use bundle::{UnpackError, unpack};
use membership::{JoinError, join, leave, wait_until_joined};
use script::{RESTORE_TIMEOUT, ScriptError, lock_scripts, restore, run_member_operation};

pub(crate) use availability::set as set_availability;
pub(crate) use decommission::{DRAIN_WAIT, decommission_members, remove_stale_members};
pub(crate) use membership::read_output;

/// Why an action failed.
#[derive(Debug, thiserror::Error)]
pub enum ActionError {
    /// Downloading a blob failed.
    #[error("failed to download a blob")]
    Fetch(#[source] Arc<FetchError>),
    /// Unpacking a bundle failed.
    #[error("failed to unpack a bundle")]
    Unpack(#[source] UnpackError),
    /// Writing, switching or removing files failed.
    #[error("failed to install files")]
    Files(#[from] FileError),
    /// Creating a system account failed.
    #[error("failed to create an account")]
    Account(#[from] AccountError),
    /// A systemd operation failed.
    #[error(transparent)]
    Systemd(#[from] SystemdError),
    /// Joining or leaving a component's cluster failed.
    #[error("failed to change the node's membership")]
    Join(#[from] JoinError),
    /// Restoring the component's data failed.
    #[error("failed to restore the data")]
    Restore(#[source] ScriptError),
    /// A script that may be bootstrapping the component's cluster is still running, so the node cannot leave.
    #[error("failed to leave the previously bootstrapped cluster")]
    Leave(#[source] ScriptError),
    /// A member operation failed.
    #[error("failed to change the members")]
    MemberOperation(#[source] ScriptError),
    /// No master changed the node's availability.
    #[error("failed to request a change of this node's availability")]
    Availability(#[from] MasterRequestError),
    /// Removing or verifying blobs failed.
    #[error("failed to access the artifact store")]
    ArtifactStore(#[source] ArtifactStoreError),
    /// Installing new credentials failed. The node keeps its current ones.
    #[error("failed to install new credentials")]
    Credentials(#[from] CredentialsError),
    /// The manifest changed after the action was decided.
    #[error("the manifest no longer contains `{0}`")]
    Outdated(String),
    /// A blocking disk task could not run.
    #[error("failed to run a blocking disk task")]
    NoThread,
}

/// Executes actions on this node.
#[derive(Debug, Clone)]
pub struct ActionExecutor {
    /// The node's file system layout.
    pub paths: Paths,
    /// Access to other agents and to the artifact store.
    pub context: Arc<Context>,
    /// The node's TLS configurations.
    pub tls: Tls,
    /// The service manager.
    pub systemd: Systemd,
}

impl ActionExecutor {
    /// Measures the machine for the requirements in `manifest`. `bare` means that nothing is installed yet.
    pub async fn measure(&self, manifest: &Manifest, bare: bool) -> Result<Measurements, ActionError> {
        let requirements =
            manifest.preflight.as_ref().map(|preflight| preflight.requirements.clone()).unwrap_or_default();
        let (paths, address) = (self.paths.clone(), self.context.identity.address().ok());
        let (required, probe_ports) = (requirements.clone(), self.context.listeners.open_ports());
        let measured = run_blocking(move || measure(&paths, &required, address, bare, &probe_ports)).await;
        let mut measurements = measured.ok_or(ActionError::NoThread)?;
        if bare {
            measurements.peers =
                peers::probe_peers(&self.context.cluster, &self.context.listeners, &requirements).await;
        }
        Ok(measurements)
    }

    /// Performs an action that was decided for `manifest`.
    pub async fn perform(&self, manifest: &Manifest, action: &Action) -> Result<(), ActionError> {
        match action {
            // Preflight changes nothing; `measure` handles it.
            Action::Preflight { .. } => Ok(()),
            Action::Fetch { blob, .. } => {
                self.context.artifact_store.fetch(blob).await.map_err(ActionError::Fetch)?;
                Ok(())
            }
            Action::Unpack { component, blob } => {
                let bundle = self.verified_blob(&blob.digest).await?;
                let target = self.paths.store().join(store_name(component, blob));
                let result =
                    run_blocking(move || unpack(&bundle, &target)).await.ok_or(ActionError::NoThread)?;
                result.map_err(ActionError::Unpack)
            }
            Action::CreateAccount { account, .. } => Ok(accounts::create(&self.paths, account).await?),
            Action::CreateDirectory { component, path } => {
                self.create_directory(find_component(manifest, component)?, path)
            }
            Action::Configure { component, tree } => {
                Ok(configure(&self.paths, find_component(manifest, component)?, tree)?)
            }
            Action::AuthorizeKeys => Ok(set_access_keys(&self.paths, &manifest.authorized_keys)?),
            Action::InstallCredentials { credentials } => {
                let entry = manifest.credentials.as_ref().filter(|entry| entry.digest == *credentials);
                let entry = entry.ok_or_else(|| ActionError::Outdated("these credentials".to_owned()))?;
                Ok(install_credentials(self.paths.root(), entry)?)
            }
            Action::Activate { release: set } => Ok(activate(&self.paths, manifest, set)?),
            Action::Reload { .. } => Ok(self.systemd.reload().await?),
            Action::Start { component, .. } => {
                write_bootstrap_config(&self.paths, find_component(manifest, component)?)?;
                Ok(self.systemd.start(component).await?)
            }
            Action::Restart { component, .. } => {
                write_bootstrap_config(&self.paths, find_component(manifest, component)?)?;
                Ok(self.systemd.restart(component).await?)
            }
            Action::ReloadUnit { component, .. } => Ok(self.systemd.reload_unit(component).await?),
            Action::Stop { component } => Ok(self.systemd.stop(component).await?),
            Action::Forget { component } => Ok(remove(&unit_link(&self.paths, component))?),
            Action::Restore { component, id } => {
                let restored = find_component(manifest, component)?;
                let entry = restored.restore.as_ref().filter(|restore| restore.id == *id);
                let entry = entry.ok_or_else(|| ActionError::Outdated(format!("the restore {id}")))?;
                let snapshot = self.verified_blob(&entry.snapshot.digest).await?;
                restore(&self.paths, component, entry, &snapshot).await.map_err(ActionError::Restore)?;
                Ok(wait_until_joined(&self.tls, restored).await?)
            }
            Action::ChangeMembers { component, serial } => {
                let operation =
                    manifest.member_operations.get(component).filter(|operation| operation.serial == *serial);
                let operation =
                    operation.ok_or_else(|| ActionError::Outdated(format!("member operation {serial}")))?;
                run_member_operation(&self.paths, component, operation)
                    .await
                    .map_err(ActionError::MemberOperation)
            }
            Action::Leave { component } => {
                // A script started by a previous agent may still be bootstrapping the cluster that this node
                // leaves.
                let _script_lock = lock_scripts(&self.paths, component, RESTORE_TIMEOUT)
                    .await
                    .map_err(ActionError::Leave)?;
                Ok(leave(&self.paths, &self.systemd, &self.tls, find_component(manifest, component)?).await?)
            }
            Action::Join { component } => {
                Ok(join(&self.context, &self.tls, find_component(manifest, component)?).await?)
            }
            Action::SetAvailability { component, desired: want } => {
                Ok(ask_availability(&self.context, component, *want).await?)
            }
            Action::CollectGarbage { stores, configs, releases: sets, blobs } => {
                self.remove_garbage([
                    (self.paths.releases(), sets),
                    (self.paths.store(), stores),
                    (self.paths.config(), configs),
                ])
                .await?;
                self.context.artifact_store.remove(blobs).map_err(ActionError::ArtifactStore)
            }
        }
    }

    /// Verifies a blob's digest and returns its path.
    async fn verified_blob(&self, digest: &Digest) -> Result<PathBuf, ActionError> {
        let (store, digest) = (Arc::clone(&self.context.artifact_store), digest.clone());
        let verified = run_blocking(move || store.verify(&digest)).await.ok_or(ActionError::NoThread)?;
        verified.map_err(ActionError::ArtifactStore)
    }

    fn create_directory(&self, component: &ComponentManifest, path: &str) -> Result<(), ActionError> {
        let found = component.directories.iter().find(|dir| dir.path == *path);
        let directory = found.ok_or_else(|| ActionError::Outdated(path.to_owned()))?;
        Ok(create_data_dir(&self.paths, directory, accounts::ids(&self.paths, &directory.owner)?)?)
    }

    async fn remove_garbage(&self, garbage: [(PathBuf, &BTreeSet<String>); 3]) -> Result<(), ActionError> {
        let all = garbage.into_iter().flat_map(|(dir, names)| names.iter().map(move |name| dir.join(name)));
        let all: Vec<PathBuf> = all.collect();
        let removed = run_blocking(move || all.iter().try_for_each(|path| remove_atomic(path))).await;
        Ok(removed.ok_or(ActionError::NoThread)??)
    }
}

fn find_component<'a>(
    manifest: &'a Manifest,
    component: &ComponentName,
) -> Result<&'a ComponentManifest, ActionError> {
    let found = manifest.components.iter().find(|c| c.name == *component);
    found.map(AsRef::as_ref).ok_or_else(|| ActionError::Outdated(component.to_string()))
}
