//! Saves the simulated world to a file, so that consecutive CLI commands share it.
//!
//! The file is replaced atomically. Resources, node state and the time are kept. Running actions are lost, as if every agent had
//! been restarted.
//!
//! The first line is a [`SavedWorld`] in JSON. Four lines for each node follow, in the order of the nodes' names: the
//! state of its node agent, its files, its units and its status. Each starts with its length in bytes. Those lines hold most
//! of the data, and those of a [`Settled`] node are read only on use.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::{BufRead as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use castrum_model::manifest::Manifest;
use castrum_model::names::{ClusterId, ComponentName, NodeName, Role, SiteName, Timestamp};
use serde::{Deserialize, Serialize};

use crate::lazy::{FromLine, Lazy, Line};
use crate::node::{AgentState, Node, OsState, Settled};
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
struct SavedWorld<'a> {
    format_version: u32,
    cluster: ClusterId,
    time: Timestamp,
    resources: Cow<'a, ResourceStore>,
    nodes: Cow<'a, BTreeMap<NodeName, Node>>,
    /// The settled nodes that have accepted the manifest that the masters store.
    settled: BTreeMap<NodeName, Settled>,
    /// The manifests that the masters store for all other nodes.
    manifests: BTreeMap<NodeName, Arc<Manifest>>,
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
const BUFFER_BYTES: usize = 1 << 20;
/// The width of the length at the start of a node's line.
const LENGTH_DIGITS: usize = 10;

/// Finds the node's line that starts at `offset`.
fn line_at(file: &Arc<fs::File>, offset: u64) -> io::Result<Line> {
    let mut digits = [0; LENGTH_DIGITS];
    file.read_exact_at(&mut digits, offset)?;
    let length = String::from_utf8_lossy(&digits).parse();
    let length = length.map_err(|_| io::Error::other("it has the format of another version; delete it"))?;
    Ok(Line { file: Arc::clone(file), offset: offset + LENGTH_DIGITS as u64, length })
}

impl WorldFile {
    pub(crate) fn new(path: PathBuf, is_read_only: bool) -> Self {
        Self { path, is_read_only, saved_at: None, save_duration: Duration::ZERO }
    }

    /// Loads the file into `state`. Returns whether the file exists.
    pub(crate) fn load(&mut self, state: &mut WorldState) -> Result<bool, WorldError> {
        let start = Instant::now();
        let read_error = |source| WorldError::Read { path: self.path.clone(), source };
        let parse_error = |source| WorldError::Parse { path: self.path.clone(), source };
        let file = match fs::File::open(&self.path) {
            Ok(file) => Arc::new(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(source) => return Err(read_error(source)),
        };
        let mut first_line = String::new();
        io::BufReader::with_capacity(BUFFER_BYTES, &*file).read_line(&mut first_line).map_err(read_error)?;
        let mut offset = first_line.len() as u64;
        let mut next_line = || {
            let line = line_at(&file, offset).map_err(read_error)?;
            offset = line.offset + u64::from(line.length) + 1;
            Ok::<_, WorldError>(line)
        };

        let mut saved: SavedWorld<'_> = serde_json::from_str(&first_line).map_err(parse_error)?;
        if saved.cluster != state.cluster {
            return Err(WorldError::OtherCluster { path: self.path.clone(), cluster: saved.cluster });
        }
        let manifests = saved.manifests.into_iter();
        state.stored = manifests.map(|(name, manifest)| (name, StoredManifest::new(manifest, 0))).collect();
        state.nodes = saved.nodes.into_owned();
        for (name, node) in &mut state.nodes {
            let core = next_line()?;
            let files = next_line()?;
            let units = next_line()?;
            let status = next_line()?;
            let Some(settled) = saved.settled.remove(name) else {
                node.core = self.parse(&core)?;
                node.files = self.parse(&files)?;
                node.units = self.parse(&units)?;
                continue;
            };

            let manifest = Lazy::unparsed(core.clone());
            let id = settled.manifest.clone();
            state.stored.insert(name.clone(), StoredManifest { manifest, id, role: node.role, version: 0 });
            node.core = Lazy::unparsed(core);
            node.files = Lazy::unparsed(files);
            node.units = Lazy::unparsed(units);
            node.run.status = Lazy::unparsed(status);
            node.run.settled = Some(settled);
        }
        for (name, stored) in &mut state.stored {
            stored.version = state.peers.record_update(name, 0);
        }
        state.time = saved.time;
        state.resources = saved.resources.into_owned();
        state.peers.quorums = saved.quorums;
        // The file is up to date, so loading counts as a save.
        self.save_duration = start.elapsed();
        self.saved_at = Some(Instant::now());
        Ok(true)
    }

    fn parse<T: FromLine>(&self, line: &Line) -> Result<Lazy<T>, WorldError> {
        let text = line.read().map_err(|source| WorldError::Read { path: self.path.clone(), source })?;
        T::from_line(&text)
            .map(Lazy::from)
            .map_err(|source| WorldError::Parse { path: self.path.clone(), source })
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

        let mut settled = BTreeMap::new();
        let mut manifests = BTreeMap::new();
        for (name, stored) in &state.stored {
            let found = state.nodes.get(name).and_then(Node::settled);
            if let Some(found) = found.filter(|found| found.manifest == stored.id) {
                settled.insert(name.clone(), found);
            } else {
                manifests.insert(name.clone(), Arc::clone(&stored.manifest));
            }
        }
        let saved = SavedWorld {
            format_version: 4,
            cluster: state.cluster.clone(),
            time: state.time,
            resources: Cow::Borrowed(&state.resources),
            nodes: Cow::Borrowed(&state.nodes),
            settled,
            manifests,
            quorums: state.peers.quorums.clone(),
        };

        let temp_path = self.path.with_extension(format!("{}.new", std::process::id()));
        if let Some(dir) = self.path.parent() {
            fs::create_dir_all(dir)?;
        }
        let mut file = io::BufWriter::with_capacity(BUFFER_BYTES, fs::File::create(&temp_path)?);
        serde_json::to_writer(&mut file, &saved)?;
        for node in state.nodes.values() {
            let lines = [
                node.core.to_line(|core| serde_json::to_string(&(core.backend(), core.state())))?,
                node.files.to_line(serde_json::to_string)?,
                node.units.to_line(serde_json::to_string)?,
                node.run.status.to_line(serde_json::to_string)?,
            ];
            for line in lines {
                write!(file, "\n{:0LENGTH_DIGITS$}{line}", line.len())?;
            }
        }
        file.into_inner()?;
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
        if state.resume_settled(&name) {
            continue;
        }

        let Some(node) = state.nodes.get_mut(&name) else { continue };
        node.run.boot_count = 1;
        match (node.system, node.agent) {
            (OsState::Off, _) | (OsState::Up, AgentState::Absent) => {}
            (OsState::Booting, _) | (OsState::Up, AgentState::Joining) => state.boot(&name, 0),
            (OsState::Up, AgentState::Running) => {
                // Start the node agent even on a frozen node, which needs it once it thaws.
                node.start_agent(&state.cluster, state.time);
                if let Some(mut context) = state.node_context(&name) {
                    context.resume_host();
                }
                state.reconnect(&name);
            }
        }
    }
}
