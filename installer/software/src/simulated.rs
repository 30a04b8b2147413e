//! The installer of a simulated cluster. It renders no chart and runs no pod.
//!
//! A release with the value `storage` or `volume` gets one claim, on the node with the fewest volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use async_trait::async_trait;
use castrum_common::atomic;
use castrum_model::names::NodeName;
use castrum_model::volumes::ClaimName;
use castrum_planner::data_loss::{DataLossPlan, Disk, ObservedVolume};
use castrum_planner::software::{DesiredRelease, ObservedRelease, ReleaseChange};
use serde::{Deserialize, Serialize};

use crate::chart::value_at;
use crate::{Deployment, Error, Installer, Reporter, Review};

pub struct SimulatedInstaller {
    /// The JSON file that keeps the releases and volumes between commands.
    pub file: PathBuf,
    /// The schedulable nodes, and the disk on which each creates volumes.
    pub nodes: BTreeMap<NodeName, Disk>,
}

#[derive(Default, Serialize, Deserialize)]
struct State {
    releases: BTreeMap<String, DesiredRelease>,
    /// By the name of the release, which may have been uninstalled.
    volumes: BTreeMap<String, ObservedVolume>,
}

impl SimulatedInstaller {
    fn read(&self) -> Result<State, Error> {
        match std::fs::read(&self.file).and_then(|json| Ok(serde_json::from_slice(&json)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(State::default()),
            result => result.map_err(|error| self.file_error(&error)),
        }
    }

    fn write(&self, state: &State) -> Result<(), Error> {
        let json = serde_json::to_vec(state).expect("the state serializes to JSON");
        atomic::write(&self.file, &json, 0o600).map_err(|error| self.file_error(&error))
    }

    fn file_error(&self, error: &io::Error) -> Error {
        Error::other(format!("cannot use `{}`: {error}", self.file.display()))
    }
}

#[async_trait(?Send)]
impl Installer for SimulatedInstaller {
    async fn observe(&self) -> Result<Vec<ObservedRelease>, Error> {
        let State { releases, volumes } = self.read()?;
        let releases = releases.into_iter().map(|(name, release)| ObservedRelease {
            volumes: volumes.get(&name).and_then(|volume| volume.claim.clone()).into_iter().collect(),
            // A simulation has no data to back up.
            data_format: None,
            ..release.as_deployed(&name)
        });
        Ok(releases.collect())
    }

    async fn volumes(&self) -> Result<Vec<ObservedVolume>, Error> {
        Ok(self.read()?.volumes.into_values().collect())
    }

    // Without hooks and controllers, only `uninstall` deletes claims.
    async fn review(&self, _: &ReleaseChange, _: &Deployment) -> Result<Review, Error> {
        Ok(Review::default())
    }

    async fn review_uninstall(&self, _: &ReleaseChange, _: bool) -> Result<Review, Error> {
        Ok(Review::default())
    }

    async fn has_webhook(&self, _: &ReleaseChange) -> Result<bool, Error> {
        Ok(false)
    }

    async fn protect(&self, _: &[&str]) -> Result<(), Error> {
        Ok(())
    }

    async fn end_protection(&self) -> Result<Vec<ClaimName>, Error> {
        Ok(Vec::new())
    }

    async fn deploy(
        &self,
        change: &ReleaseChange,
        deployment: &Deployment,
        _: &DataLossPlan,
        _: Reporter<'_>,
    ) -> Result<(), Error> {
        let mut state = self.read()?;
        let name = change.name.to_string();
        let values = deployment.chart.with_defaults(&deployment.values)?;
        let has_claim = ["storage", "volume.size"].iter().any(|path| value_at(&values, path).is_some());

        let load = |node| state.volumes.values().filter(|volume| volume.node.as_ref() == Some(node)).count();
        if has_claim && let Some((node, disk)) = self.nodes.iter().min_by_key(|(node, _)| load(*node)) {
            state.volumes.entry(name.clone()).or_insert(ObservedVolume {
                name: format!("pvc-{name}"),
                claim: Some(ClaimName {
                    namespace: change.namespace.clone(),
                    name: format!("data-{name}-0"),
                }),
                node: Some(node.clone()),
                disk: *disk,
                replicated_by: None,
                is_retained: false,
                deleted_claim_users: BTreeSet::new(),
                host_path: None,
            });
        }
        state.releases.insert(name, deployment.desired.clone());
        self.write(&state)
    }

    async fn uninstall(&self, change: &ReleaseChange, delete_volumes: bool) -> Result<(), Error> {
        let mut state = self.read()?;
        state.releases.remove(change.name.as_str());
        if delete_volumes {
            state.volumes.remove(change.name.as_str());
        }
        self.write(&state)
    }
}
