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
use castrum_model::names::{ClusterId, ComponentName, NodeName, ResourceKind, Role, Timestamp};
use serde::{Deserialize, Serialize};

use crate::node::{AgentState, Node, OsState};
use crate::quorum::Quorum;
use crate::resources::ResourceStore;
use crate::state::{StoredManifest, WorldState};

/// Why a world cannot be loaded from its file.
#[derive(Debug, thiserror::Error)]
pub enum WorldError {
    /// The file cannot be read.
    #[error("failed to read `{}`", path.display())]
    Read {
        /// The world's file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file cannot be parsed.
    #[error("failed to parse `{}`", path.display())]
    Parse {
        /// The world's file.
        path: PathBuf,
        /// The parse error.
        source: serde_json::Error,
    },
    /// The file belongs to another cluster.
    #[error("`{}` contains the simulation state of another cluster ({cluster})", path.display())]
    OtherCluster {
        /// The world's file.
        path: PathBuf,
        /// The cluster that the file belongs to.
        cluster: ClusterId,
    },
    /// Two sites of one cluster name different files, although they share one world.
    #[error("another simulated site of this cluster saves its state in `{}`; use the same `state` for all sites", path.display())]
    OtherFile {
        /// The file that the other site names.
        path: PathBuf,
    },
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
    written: Option<Instant>,
    took: Duration,
}

/// The pause between two saves, as a multiple of the last save's duration. This limits saving to about 5% of
/// the run time.
const SAVE_PAUSE_FACTOR: u32 = 20;

impl WorldFile {
    /// Opens the file and loads it into `state`. Also returns the saved time, if the file exists.
    pub(crate) fn open(
        path: PathBuf,
        state: &mut WorldState,
    ) -> Result<(Self, Option<Timestamp>), WorldError> {
        let file = Self { path: path.clone(), written: None, took: Duration::ZERO };
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((file, None)),
            Err(source) => return Err(WorldError::Read { path, source }),
        };
        let saved: SavedWorld = match serde_json::from_slice(&text) {
            Ok(saved) => saved,
            Err(source) => return Err(WorldError::Parse { path, source }),
        };
        if saved.cluster != state.cluster {
            return Err(WorldError::OtherCluster { path, cluster: saved.cluster });
        }
        let time = saved.time;
        saved.restore(state);
        Ok((file, Some(time)))
    }

    pub(crate) fn check_same_path(&self, path: &Path) -> Result<(), WorldError> {
        if self.path == path { Ok(()) } else { Err(WorldError::OtherFile { path: self.path.clone() }) }
    }

    /// Saves the world, unless it was saved very recently and `force` is not set.
    pub(crate) fn save(&mut self, state: &WorldState, force: bool) {
        if !force && self.written.is_some_and(|at| at.elapsed() < self.took * SAVE_PAUSE_FACTOR) {
            return;
        }
        let start = Instant::now();
        if let Err(error) = self.write(state) {
            tracing::warn!(%error, path = %self.path.display(), "failed to save the simulation state");
        }
        self.took = start.elapsed();
        self.written = Some(Instant::now());
    }

    fn write(&self, state: &WorldState) -> io::Result<()> {
        if state.resources.by_path.is_empty() {
            // Nothing exists: a destroyed world leaves nothing behind.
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

impl SavedWorld {
    fn restore(self, state: &mut WorldState) {
        state.time = self.time;
        state.resources = self.resources;
        state.nodes = self.nodes;
        state.peers.bootstrap_nodes = self.bootstrap_nodes;
        state.peers.quorums = self.quorums;
        for (node, manifest) in self.manifests {
            let version = state.peers.record_update(&node, 0);
            state.stored.insert(node, StoredManifest { manifest, version });
        }
    }
}

/// Resumes the nodes of a loaded world, once the settings of their site are known.
pub(crate) fn resume(state: &mut WorldState, site: &castrum_model::names::SiteName) {
    let of_site = state.nodes.iter().filter(|(_, node)| {
        node.machine.site == *site && node.machine.kind == ResourceKind::Machine && node.run.boot_count == 0
    });
    let mut names: Vec<(NodeName, Role)> = of_site.map(|(name, node)| (name.clone(), node.role)).collect();
    names.sort_by_key(|(_, role)| *role);
    for (name, _) in names {
        let Some(node) = state.nodes.get_mut(&name) else { continue };
        node.run.boot_count = 1;
        match (node.system, node.agent) {
            (OsState::Off, _) | (OsState::Up, AgentState::Absent) => {}
            (OsState::Booting, _) | (OsState::Up, AgentState::Joining) => state.boot(&name, 0),
            (OsState::Up, AgentState::Running) => {
                // Also on a frozen node, which needs an agent once it thaws.
                node.start_agent(&state.cluster, state.time);
                state.reconnect(&name);
            }
        }
    }
}
