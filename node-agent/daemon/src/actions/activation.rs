//! Writes config trees and releases (directories of symlinks), and switches atomically between releases.
//!
//! ```text
//! /opt/castrum/active ─▶ releases/7-0123456789ab/etcd/store  ─▶ store/etcd-0123456789ab
//!                                               /config ─▶ config/etcd-0123456789ab/files
//!                                               /secrets ─▶ config/etcd-0123456789ab/secrets
//!                                               /castrum-etcd.service ─▶ config/etcd-0123456789ab/castrum-etcd.service
//! /etc/systemd/system/castrum-etcd.service ─▶ /opt/castrum/active/etcd/castrum-etcd.service
//! ```

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use castrum_agent_core::{config_name, store_name};
use castrum_model::manifest::{
    ACTIVE_DIR, BOOTSTRAP_CONFIG_DIR, ComponentManifest, DirectoryManifest, Manifest,
};
use castrum_model::names::ComponentName;
use castrum_model::secrets::SECRETS_DIR;

use super::ActionError;
use crate::host::accounts::OwnerIds;
use crate::host::files::{
    FileError, commit_tree, make_dir, parent, remove, safe_relative_path, set_mode, set_owner, swap_link,
    temporary_sibling, write_atomic, write_file,
};
use crate::host::systemd::unit_name;
use crate::paths::Paths;
use crate::renewal::files::SecretsDir;

/// The subdirectory of a config tree that holds the config files. The unit file is next to it.
const FILES: &str = "files";

/// Creates a config tree atomically. `add_secrets` writes the secret files into the unfinished tree.
pub(crate) fn configure(
    paths: &Paths,
    component: &ComponentManifest,
    tree: &str,
    add_secrets: impl FnOnce(&Path) -> Result<(), ActionError>,
) -> Result<(), ActionError> {
    let target = paths.config().join(tree);
    let temporary = temporary_sibling(&target);
    remove(&temporary)?;
    let files = temporary.join(FILES);
    make_dir(&files)?;
    for (path, content) in &component.config {
        let destination = join_inside(&files, path, "the path escapes the config tree")?;
        make_dir(parent(&destination))?;
        let mode = if content.starts_with("#!") { 0o755 } else { 0o644 };
        write_file(&destination, content.as_bytes(), mode)?;
    }
    if let Some(unit) = &component.unit {
        write_file(&temporary.join(component.unit_name()), unit.as_bytes(), 0o644)?;
    }
    add_secrets(&temporary)?;
    Ok(commit_tree(&temporary, &target)?)
}

/// Whether the config tree still has the component's config files, unit and secret files.
pub(super) fn is_intact(paths: &Paths, component: &ComponentManifest, tree: &str) -> bool {
    let tree = paths.config().join(tree);
    let has_content =
        |path: &Path, content: &str| std::fs::read(path).is_ok_and(|found| found == content.as_bytes());

    component.config.iter().all(|(path, content)| has_content(&tree.join(FILES).join(path), content))
        && component.unit.as_ref().is_none_or(|unit| has_content(&tree.join(component.unit_name()), unit))
        && component
            .secrets
            .as_ref()
            .is_none_or(|secrets| SecretsDir::open(&tree, secrets).is_some_and(|dir| dir.is_complete()))
}

/// Rewrites, before every start, the files that only a first start uses, such as the initial member list.
pub(crate) fn write_bootstrap_config(paths: &Paths, component: &ComponentManifest) -> Result<(), FileError> {
    let dir = paths.at(BOOTSTRAP_CONFIG_DIR).join(component.name.as_str());
    for (path, content) in &component.bootstrap_config {
        let destination = join_inside(&dir, path, "the path escapes its directory")?;
        write_atomic(&destination, content.as_bytes(), 0o644)?;
    }
    Ok(())
}

/// Joins `path` to `dir`. Fails with `reason` if `path` is absolute or contains `..`.
pub(super) fn join_inside(dir: &Path, path: &str, reason: &str) -> Result<PathBuf, FileError> {
    let escapes = || FileError::context("write", Path::new(path))(std::io::Error::other(reason));
    Ok(dir.join(safe_relative_path(Path::new(path)).ok_or_else(escapes)?))
}

/// Creates the manifest's release if it is missing, links its systemd units, and makes it the active release.
pub(crate) fn activate(paths: &Paths, manifest: &Manifest, release: &str) -> Result<(), FileError> {
    let target = paths.releases().join(release);
    if !target.is_dir() {
        create_release(&target, manifest)?;
    }
    for component in &manifest.components {
        let link = unit_link(paths, &component.name);
        if component.unit.is_some() {
            swap_link(&link, &unit_target(&component.name))?;
        } else {
            remove(&link)?;
        }
    }
    swap_link(&paths.active(), &Path::new("releases").join(release))?;
    Ok(())
}

fn create_release(target: &Path, manifest: &Manifest) -> Result<(), FileError> {
    let temporary = temporary_sibling(target);
    remove(&temporary)?;
    make_dir(&temporary)?;

    let up = Path::new("../../..");
    for component in &manifest.components {
        let dir = temporary.join(component.name.as_str());
        make_dir(&dir)?;
        let link = |name: &str, to: PathBuf| {
            let destination = dir.join(name);
            symlink(to, &destination).map_err(FileError::context("link", &destination))
        };

        if let Some(blob) = &component.bundle {
            link("store", up.join("store").join(store_name(&component.name, blob)))?;
        }
        if let Some(tree) = config_name(component) {
            let tree = up.join("config").join(tree);
            link("config", tree.join(FILES))?;
            if component.unit.is_some() {
                link(&component.unit_name(), tree.join(component.unit_name()))?;
            }
            if component.secrets.is_some() {
                link(SECRETS_DIR, tree.join(SECRETS_DIR))?;
            }
        }
    }

    commit_tree(&temporary, target)
}

/// Creates a data directory and sets its owner and mode. Existing contents are not changed.
pub(crate) fn create_data_dir(
    paths: &Paths,
    directory: &DirectoryManifest,
    owner: OwnerIds,
) -> Result<(), FileError> {
    let destination = paths.at(&directory.path);
    make_dir(&destination)?;
    set_owner(&destination, owner)?;
    set_mode(&destination, directory.mode & 0o7777)
}

/// Returns the path of the symlink through which systemd finds a component's unit.
pub(crate) fn unit_link(paths: &Paths, component: &ComponentName) -> PathBuf {
    paths.units().join(unit_name(component))
}

/// The target has the name of the unit, because systemd 247 treats all links to files of one name as aliases.
pub(crate) fn unit_target(component: &ComponentName) -> PathBuf {
    Path::new(ACTIVE_DIR).join(component.as_str()).join(unit_name(component))
}
