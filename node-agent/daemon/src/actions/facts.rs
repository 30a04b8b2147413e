//! Reads the installed state from the disk. This runs before every decision, and nothing is cached.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use castrum_agent_core::{NodeFacts, ReleaseFacts};
use castrum_model::manifest::Manifest;
use castrum_model::names::ComponentName;

use super::activation::{unit_link, unit_target};
use crate::host::accounts::{self, OwnerIds};
use crate::host::files::{FileError, parent, sweep};
use crate::identity::authorized_keys::access_keys;
use crate::identity::rotation::installed_credentials;
use crate::paths::Paths;

/// Removes temporary files left by a crashed agent, and makes the state directory traversable for components.
pub fn clean_up(paths: &Paths) -> Result<(), FileError> {
    for dir in [paths.store(), paths.config(), paths.releases()] {
        sweep(&dir)?;
    }
    let state = paths.state();
    // Components keep their data below this directory and run under their own accounts.
    fs::set_permissions(&state, Permissions::from_mode(0o711))
        .map_err(FileError::context("set the mode of", &state))?;
    sweep(parent(&paths.active()))
}

/// Reads the node facts that are stored on disk.
pub fn probe(paths: &Paths, manifest: &Manifest) -> Result<NodeFacts, FileError> {
    let accounts = accounts::all(paths)?;
    let releases = names(&paths.releases())?;
    let active = fs::read_link(paths.active()).ok();
    let active = active.and_then(|target| Some(target.file_name()?.to_string_lossy().into_owned()));
    let components = manifest.components.iter().map(|c| &c.name);
    Ok(NodeFacts {
        stores: names(&paths.store())?,
        configs: names(&paths.config())?,
        releases: releases
            .iter()
            .map(|release| Ok((release.clone(), release_facts(&paths.releases().join(release))?)))
            .collect::<Result<_, FileError>>()?,
        active: active.filter(|release| releases.contains(release)),
        linked: components.filter(|name| is_linked(paths, name)).cloned().collect(),
        directories: existing_dirs(paths, manifest, &accounts),
        accounts: accounts.into_keys().collect(),
        credentials: installed_credentials(paths)?,
        authorized_keys: access_keys(paths, &manifest.cluster)?,
        ..NodeFacts::default()
    })
}

fn is_linked(paths: &Paths, component: &ComponentName) -> bool {
    fs::read_link(unit_link(paths, component)).is_ok_and(|target| target == unit_target(component))
}

/// Lists a directory, skipping temporary entries.
fn names(dir: &Path) -> Result<BTreeSet<String>, FileError> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        entries => entries.map_err(FileError::context("list", dir))?,
    };
    let mut names = BTreeSet::new();
    for entry in entries {
        let name = entry.map_err(FileError::context("list", dir))?.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') {
            names.insert(name);
        }
    }
    Ok(names)
}

fn release_facts(release: &Path) -> Result<ReleaseFacts, FileError> {
    let mut facts = ReleaseFacts::default();
    for component in names(release)? {
        let dir = release.join(component);
        let name = |path: &Path| path.file_name().map(|name| name.to_string_lossy().into_owned());
        facts.stores.extend(fs::read_link(dir.join("store")).ok().and_then(|target| name(&target)));
        let config = fs::read_link(dir.join("config")).ok();
        facts.configs.extend(config.and_then(|target| name(target.parent()?)));
    }
    Ok(facts)
}

/// Returns the data directories that exist with the right owner. The mode is ignored, because components
/// change it themselves and the agent would keep reverting it.
fn existing_dirs(
    paths: &Paths,
    manifest: &Manifest,
    accounts: &BTreeMap<String, OwnerIds>,
) -> BTreeSet<String> {
    let all = manifest.components.iter().flat_map(|component| &component.directories);
    let matching = all.filter(|dir| {
        let found = fs::metadata(paths.at(&dir.path)).ok().filter(fs::Metadata::is_dir);
        let owner = accounts.get(&dir.owner);
        found.zip(owner).is_some_and(|(found, owner)| found.uid() == owner.0)
    });
    matching.map(|dir| dir.path.clone()).collect()
}
