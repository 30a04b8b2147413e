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
use castrum_model::preflight::Measures;

use crate::api::{AskError, Context, ask_availability};
use crate::artifact_store::{DepotError, FetchError};
use crate::host::accounts::{self, AccountError};
use crate::host::files::{FileError, remove, remove_whole};
use crate::host::systemd::{Systemd, SystemdError};
use crate::identity::Tls;
use crate::identity::authorized_keys::set_access_keys;
use crate::identity::rotation::{EquipError, equip};
use crate::paths::Paths;
use crate::preflight::{measure, peers};
use crate::sync::apart;
use activation::{activate, configure, folder, lay_first, unit_link};
use bundle::{UnpackError, unpack};
use membership::{JoinError, has_joined, join, leave};
use script::{PATIENCE, ScriptError, alone_with, restore, seat};

pub(crate) use availability::set as set_availability;
pub(crate) use decommission::{HOLD, see_off, supersede};
pub(crate) use membership::read_fact;

/// Why an action failed.
#[derive(Debug, thiserror::Error)]
pub enum ActError {
    /// The blob did not come.
    #[error("fetch")]
    Fetch(#[source] Arc<FetchError>),
    /// The bundle was not unpacked.
    #[error("unpack")]
    Unpack(#[source] UnpackError),
    /// Files were not laid down, switched or removed.
    #[error("lay down files")]
    Files(#[from] FileError),
    /// The account was not made.
    #[error("make an account")]
    Account(#[from] AccountError),
    /// The service manager did not do it.
    #[error(transparent)]
    Systemd(#[from] SystemdError),
    /// The node did not become a member.
    #[error("become a member")]
    Join(#[from] JoinError),
    /// The component's data was not replaced.
    #[error("replace the data")]
    Restore(#[source] ScriptError),
    /// A script is at work, which may be founding what is to be left.
    #[error("leave what was founded before")]
    Leave(#[source] ScriptError),
    /// The members were not changed.
    #[error("change the members")]
    Seat(#[source] ScriptError),
    /// No master has set the node's availability.
    #[error("ask for this node's availability")]
    Ask(#[from] AskError),
    /// Blobs were not removed, or are not what they were.
    #[error("use the depot")]
    Depot(#[source] DepotError),
    /// The node goes on with the credentials that it has.
    #[error("take up other credentials")]
    Equip(#[from] EquipError),
    /// The manifest has changed since it was decided.
    #[error("the manifest no longer names `{0}`")]
    Outdated(String),
    /// There was no thread for work that waits for the disk.
    #[error("no thread for work on the disk")]
    NoThread,
}

/// What actions are done with.
#[derive(Debug, Clone)]
pub struct Actor {
    /// Where everything lies.
    pub paths: Paths,
    /// Other agents, and the depot.
    pub context: Arc<Context>,
    /// What the node shows and trusts.
    pub tls: Tls,
    /// The service manager.
    pub systemd: Systemd,
}

impl Actor {
    /// What the machine has of what `manifest` asks for.
    pub async fn measure(&self, manifest: &Manifest, bare: bool) -> Result<Measures, ActError> {
        let demands =
            manifest.preflight.as_ref().map(|preflight| preflight.demands.clone()).unwrap_or_default();
        let (paths, address) = (self.paths.clone(), self.context.identity.address().ok());
        let (asked, listens) = (demands.clone(), self.context.listeners.held());
        let looked = apart(move || measure(&paths, &asked, address, bare, &listens)).await;
        let mut measures = looked.ok_or(ActError::NoThread)?;
        if bare {
            measures.peers = peers::look(&self.context.cluster, &self.context.listeners, &demands).await;
        }
        Ok(measures)
    }

    /// Does what was decided for `manifest`.
    pub async fn perform(&self, manifest: &Manifest, action: &Action) -> Result<(), ActError> {
        match action {
            // It does nothing: see `measure`.
            Action::Preflight { .. } => Ok(()),
            Action::Fetch { blob, .. } => {
                self.context.depot.fetch(blob).await.map_err(ActError::Fetch)?;
                Ok(())
            }
            Action::Unpack { component, blob } => {
                let bundle = self.whole(&blob.digest).await?;
                let target = self.paths.store().join(store_name(component, blob));
                let done = apart(move || unpack(&bundle, &target)).await.ok_or(ActError::NoThread)?;
                done.map_err(ActError::Unpack)
            }
            Action::Account { account, .. } => Ok(accounts::make(&self.paths, account).await?),
            Action::Folder { component, path } => self.make_folder(named(manifest, component)?, path),
            Action::Configure { component, tree } => {
                Ok(configure(&self.paths, named(manifest, component)?, tree)?)
            }
            Action::AuthorizeKeys => Ok(set_access_keys(&self.paths, &manifest.authorized_keys)?),
            Action::Equip { credentials } => {
                let named = manifest.credentials.as_ref().filter(|named| named.digest == *credentials);
                let named = named.ok_or_else(|| ActError::Outdated("these credentials".to_owned()))?;
                Ok(equip(self.paths.root(), named)?)
            }
            Action::Activate { set } => Ok(activate(&self.paths, manifest, set)?),
            Action::Reload { .. } => Ok(self.systemd.reload().await?),
            Action::Start { component, .. } => {
                lay_first(&self.paths, named(manifest, component)?)?;
                Ok(self.systemd.start(component).await?)
            }
            Action::Restart { component, .. } => {
                lay_first(&self.paths, named(manifest, component)?)?;
                Ok(self.systemd.restart(component).await?)
            }
            Action::ReloadUnit { component, .. } => Ok(self.systemd.reload_unit(component).await?),
            Action::Stop { component } => Ok(self.systemd.stop(component).await?),
            Action::Forget { component } => Ok(remove(&unit_link(&self.paths, component))?),
            Action::Restore { component, id } => {
                let restored = named(manifest, component)?;
                let named = restored.restore.as_ref().filter(|restore| restore.id == *id);
                let named = named.ok_or_else(|| ActError::Outdated(format!("the restore {id}")))?;
                let snapshot = self.whole(&named.snapshot.digest).await?;
                restore(&self.paths, component, named, &snapshot).await.map_err(ActError::Restore)?;
                Ok(has_joined(&self.tls, restored).await?)
            }
            Action::Seat { component, serial } => {
                let order = manifest.orders.get(component).filter(|order| order.serial == *serial);
                let order =
                    order.ok_or_else(|| ActError::Outdated(format!("the change {serial} of members")))?;
                seat(&self.paths, component, order).await.map_err(ActError::Seat)
            }
            Action::Leave { component } => {
                // What an earlier agent began may be founding what is to be left.
                let _alone = alone_with(&self.paths, component, PATIENCE).await.map_err(ActError::Leave)?;
                Ok(leave(&self.paths, &self.systemd, &self.tls, named(manifest, component)?).await?)
            }
            Action::Join { component } => {
                Ok(join(&self.context, &self.tls, named(manifest, component)?).await?)
            }
            Action::Ask { component, want } => Ok(ask_availability(&self.context, component, *want).await?),
            Action::Collect { stores, configs, sets, blobs } => {
                self.collect([
                    (self.paths.sets(), sets),
                    (self.paths.store(), stores),
                    (self.paths.config(), configs),
                ])
                .await?;
                self.context.depot.remove(blobs).map_err(ActError::Depot)
            }
        }
    }

    /// Where a blob is, that is still what came.
    async fn whole(&self, digest: &Digest) -> Result<PathBuf, ActError> {
        let (depot, digest) = (Arc::clone(&self.context.depot), digest.clone());
        let whole = apart(move || depot.whole(&digest)).await.ok_or(ActError::NoThread)?;
        whole.map_err(ActError::Depot)
    }

    fn make_folder(&self, component: &ComponentManifest, path: &str) -> Result<(), ActError> {
        let found = component.folders.iter().find(|folder| folder.path == *path);
        let made = found.ok_or_else(|| ActError::Outdated(path.to_owned()))?;
        Ok(folder(&self.paths, made, accounts::ids(&self.paths, &made.owner)?)?)
    }

    async fn collect(&self, garbage: [(PathBuf, &BTreeSet<String>); 3]) -> Result<(), ActError> {
        let all = garbage.into_iter().flat_map(|(dir, names)| names.iter().map(move |name| dir.join(name)));
        let all: Vec<PathBuf> = all.collect();
        let removed = apart(move || all.iter().try_for_each(|path| remove_whole(path))).await;
        Ok(removed.ok_or(ActError::NoThread)??)
    }
}

fn named<'a>(manifest: &'a Manifest, component: &ComponentName) -> Result<&'a ComponentManifest, ActError> {
    let found = manifest.components.iter().find(|c| c.name == *component);
    found.map(AsRef::as_ref).ok_or_else(|| ActError::Outdated(component.to_string()))
}
