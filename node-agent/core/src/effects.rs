//! The effect of a successful action on a node's files. The simulator and the tests use it in place of a file system.

use castrum_model::manifest::Manifest;

use crate::facts::{Action, NodeFacts, desired_release, store_name};

/// Changes the facts that describe files and accounts as a successful `action` does. All other facts stay as they are.
pub fn apply_to_files(manifest: &Manifest, facts: &mut NodeFacts, action: &Action) {
    match action {
        Action::Fetch { blob, .. } => {
            facts.blobs.insert(blob.digest.clone());
        }
        Action::Unpack { component, blob } => {
            facts.stores.insert(store_name(component, blob));
        }
        Action::CreateAccount { account, .. } => {
            facts.accounts.insert(account.clone());
        }
        Action::CreateDirectory { path, .. } => {
            facts.directories.insert(path.clone());
        }
        Action::Configure { tree, .. } => {
            facts.configs.insert(tree.clone());
        }
        Action::WriteLiveConfig { component, files: Some(files) } => {
            facts.live_configs.insert(component.clone(), files.clone());
        }
        Action::WriteLiveConfig { component, files: None } => {
            facts.live_configs.remove(component);
        }
        Action::AuthorizeKeys => facts.authorized_keys = Some(manifest.authorized_keys.clone()),
        Action::InstallCredentials { credentials } => facts.credentials = Some(credentials.clone()),
        Action::Activate { release } => {
            facts.releases.insert(release.clone(), desired_release(manifest));
            facts.active = Some(release.clone());
            let with_unit = manifest.components.iter().filter(|component| component.unit.is_some());
            facts.linked.extend(with_unit.map(|component| component.name.clone()));
        }
        Action::Forget { component } => {
            facts.linked.remove(component);
            facts.live_configs.remove(component);
        }
        Action::CollectGarbage { stores, configs, releases, blobs } => {
            facts.stores.retain(|name| !stores.contains(name));
            facts.configs.retain(|name| !configs.contains(name));
            facts.releases.retain(|name, _| !releases.contains(name));
            facts.blobs.retain(|digest| !blobs.contains(digest));
        }
        _ => {}
    }
}
