//! Saves the simulated world to a file, so that consecutive CLI commands share it.
//!
//! The file is replaced atomically. Resources, node state and the time are kept. Running actions are lost, as if every agent had
//! been restarted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use castrum_model::manifest::Manifest;
use castrum_model::names::{ClusterId, ComponentName, NodeName, Role, SiteName, Timestamp};
use serde::{Deserialize, Serialize};

use crate::node::{AgentState, Node, OsState};
use crate::quorum::Quorum;
use crate::resources::ResourceStore;
use crate::state::{StoredManifest, WorldState};

/// Why a world cannot be loaded from its file.
#[derive(Debug, thiserror::Error)]
pub enum WorldError {
    #[error("failed to read `{}`", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("failed to parse `{}`", path.display())]
    Parse { path: PathBuf, source: serde_json::Error },
    #[error("`{}` contains the simulation state of another cluster ({cluster})", path.display())]
    OtherCluster { path: PathBuf, cluster: ClusterId },
    /// Two sites of one cluster name different files, although they share one world.
    #[error("another simulated site of this cluster saves its state in `{}`; use the same `state` for all sites", path.display())]
    OtherFile { path: PathBuf },
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedWorld {
    format_version: u32,
    cluster: ClusterId,
    time: Timestamp,
    resources: ResourceStore,
    nodes: BTreeMap<NodeName, Node>,
    manifests: BTreeMap<NodeName, Arc<Manifest>>,
    bootstrap_nodes: BTreeMap<ComponentName, Vec<NodeName>>,
    #[serde(default)]
    quorums: BTreeMap<ComponentName, Quorum>,
}

/// Writes the world to its file.
#[derive(Debug)]
pub(crate) struct WorldFile {
    path: PathBuf,
    is_read_only: bool,
    saved_at: Option<Instant>,
    save_duration: Duration,
}

/// The minimum time between two saves, as a multiple of the last save's duration. This limits saving to about
/// 5% of the run time.
const SAVE_PAUSE_FACTOR: u32 = 20;

impl WorldFile {
    pub(crate) fn new(path: PathBuf, is_read_only: bool) -> Self {
        Self { path, is_read_only, saved_at: None, save_duration: Duration::ZERO }
    }

    /// Loads the file into `state`. Returns whether the file exists.
    pub(crate) fn load(&self, state: &mut WorldState) -> Result<bool, WorldError> {
        let path = self.path.clone();
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(source) => return Err(WorldError::Read { path, source }),
        };
        let saved: SavedWorld = serde_json::from_slice(&text)
            .map_err(|source| WorldError::Parse { path: path.clone(), source })?;
        if saved.cluster != state.cluster {
            return Err(WorldError::OtherCluster { path, cluster: saved.cluster });
        }
        state.time = saved.time;
        state.resources = saved.resources;
        state.nodes = saved.nodes;
        state.peers.bootstrap_nodes = saved.bootstrap_nodes;
        state.peers.quorums = saved.quorums;
        for (node, manifest) in saved.manifests {
            let version = state.peers.record_update(&node, 0);
            state.stored.insert(node, StoredManifest { manifest, version });
        }
        Ok(true)
    }

    pub(crate) fn check_same_path(&self, path: &Path) -> Result<(), WorldError> {
        if self.path == path { Ok(()) } else { Err(WorldError::OtherFile { path: self.path.clone() }) }
    }

    /// Saves the world, unless [`SAVE_PAUSE_FACTOR`] forbids it and `force` is unset. Errors are only logged.
    pub(crate) fn save(&mut self, state: &WorldState, force: bool) {
        let is_too_soon =
            self.saved_at.is_some_and(|at| at.elapsed() < self.save_duration * SAVE_PAUSE_FACTOR);
        if self.is_read_only || (is_too_soon && !force) {
            return;
        }
        let start = Instant::now();
        if let Err(error) = self.write(state) {
            tracing::warn!(%error, path = %self.path.display(), "failed to save the simulation state");
        }
        self.save_duration = start.elapsed();
        self.saved_at = Some(Instant::now());
    }

    fn write(&self, state: &WorldState) -> io::Result<()> {
        if state.resources.by_path.is_empty() {
            // The cluster was destroyed, so delete the file.
            return match fs::remove_file(&self.path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            };
        }
        let stored = state.stored.iter();
        let saved = SavedWorld {
            format_version: 1,
            cluster: state.cluster.clone(),
            time: state.time,
            resources: state.resources.clone(),
            nodes: state.nodes.clone(),
            manifests: stored.map(|(n, stored)| (n.clone(), Arc::clone(&stored.manifest))).collect(),
            bootstrap_nodes: state.peers.bootstrap_nodes.clone(),
            quorums: state.peers.quorums.clone(),
        };
        let temp_path = self.path.with_extension(format!("{}.new", std::process::id()));
        if let Some(dir) = self.path.parent() {
            fs::create_dir_all(dir)?;
        }
        fs::write(&temp_path, serde_json::to_vec(&saved)?)?;
        fs::rename(&temp_path, &self.path)
    }
}

/// Resumes the nodes of a loaded world, once the settings of their site are known.
pub(crate) fn resume(state: &mut WorldState, site: &SiteName) {
    let loaded =
        state.nodes.iter().filter(|(_, node)| node.machine.site == *site && node.run.boot_count == 0);
    let mut names: Vec<(NodeName, Role)> = loaded.map(|(name, node)| (name.clone(), node.role)).collect();
    names.sort_by_key(|(_, role)| *role);
    for (name, _) in names {
        let Some(node) = state.nodes.get_mut(&name) else { continue };
        node.run.boot_count = 1;
        match (node.system, node.agent) {
            (OsState::Off, _) | (OsState::Up, AgentState::Absent) => {}
            (OsState::Booting, _) | (OsState::Up, AgentState::Joining) => state.boot(&name, 0),
            (OsState::Up, AgentState::Running) => {
                // Start the node agent even on a frozen node, which needs it once it thaws.
                node.start_agent(&state.cluster, state.time);
                state.reconnect(&name);
            }
        }
    }
}
