//! Reads the installed state from the disk. This runs before every decision, and nothing is cached.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use castrum_agent_core::{NodeFacts, ReleaseFacts, config_name};
use castrum_model::manifest::Manifest;
use castrum_model::names::ComponentName;

use super::activation::{is_intact, unit_link, unit_target};
use super::live_config;
use crate::host::accounts::{self, OwnerIds};
use crate::host::files::{FileError, list_dir, parent, set_mode, sweep};
use crate::identity::authorized_keys::access_keys;
use crate::identity::rotation::installed_credentials;
use crate::paths::Paths;

/// Removes temporary files left by a crashed agent, and makes the state directory traversable for components.
pub fn clean_up(paths: &Paths) -> Result<(), FileError> {
    for dir in [paths.store(), paths.config(), paths.releases()] {
        sweep(&dir)?;
    }
    // Let other accounts traverse the directory, because components keep their data below it.
    set_mode(&paths.state(), 0o711)?;
    sweep(parent(&paths.active()))
}

pub fn probe(paths: &Paths, manifest: &Manifest) -> Result<NodeFacts, FileError> {
    let accounts = accounts::all(paths)?;
    let releases = names(&paths.releases())?;
    let active = fs::read_link(paths.active()).ok().and_then(|target| file_name(&target));

    let components = manifest.components.iter().map(|c| &c.name);
    let mut live_configs = BTreeMap::new();
    for name in components.clone() {
        live_configs.extend(live_config::digest(paths, name)?.map(|digest| (name.clone(), digest)));
    }

    Ok(NodeFacts {
        live_configs,
        stores: names(&paths.store())?,
        configs: intact_configs(paths, manifest)?,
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

/// Lists the config trees. A damaged one counts as missing, so that the node writes it again.
fn intact_configs(paths: &Paths, manifest: &Manifest) -> Result<BTreeSet<String>, FileError> {
    let mut trees = names(&paths.config())?;
    for component in &manifest.components {
        if let Some(tree) = config_name(component)
            && !is_intact(paths, component, &tree)
        {
            trees.remove(&tree);
        }
    }
    Ok(trees)
}

fn is_linked(paths: &Paths, component: &ComponentName) -> bool {
    fs::read_link(unit_link(paths, component)).is_ok_and(|target| target == unit_target(component))
}

/// Lists a directory, skipping temporary entries.
fn names(dir: &Path) -> Result<BTreeSet<String>, FileError> {
    let names = list_dir(dir)?.into_iter().filter_map(|path| file_name(&path));
    Ok(names.filter(|name| !name.starts_with('.')).collect())
}

fn file_name(path: &Path) -> Option<String> {
    Some(path.file_name()?.to_string_lossy().into_owned())
}

fn release_facts(release: &Path) -> Result<ReleaseFacts, FileError> {
    let mut facts = ReleaseFacts::default();
    for component in names(release)? {
        let dir = release.join(component);
        facts.stores.extend(fs::read_link(dir.join("store")).ok().and_then(|target| file_name(&target)));
        let config = fs::read_link(dir.join("config")).ok();
        facts.configs.extend(config.and_then(|target| file_name(target.parent()?)));
    }
    Ok(facts)
}

/// Returns the manifest's data directories that exist with the right owner. The mode is ignored, because
/// components change it themselves and the node agent would keep reverting it.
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
