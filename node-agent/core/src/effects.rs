//! The effect of a successful action on a node's files. The simulator and the tests use it in place of a file system.

#[cfg(test)]
pub(crate) mod model;

use castrum_model::manifest::Manifest;

use crate::facts::{Action, NodeFacts, desired_set, store_name};

/// Changes the facts that describe files and accounts as a successful `action` does. All other facts stay as they are.
pub fn apply_to_files(manifest: &Manifest, facts: &mut NodeFacts, action: &Action) {
    match action {
        Action::Fetch { blob, .. } => {
            facts.blobs.insert(blob.digest.clone());
        }
        Action::Unpack { component, blob } => {
            facts.stores.insert(store_name(component, blob));
        }
        Action::Account { account, .. } => {
            facts.accounts.insert(account.clone());
        }
        Action::Folder { path, .. } => {
            facts.folders.insert(path.clone());
        }
        Action::Configure { tree, .. } => {
            facts.configs.insert(tree.clone());
        }
        Action::AuthorizeKeys => facts.authorized_keys = Some(manifest.authorized_keys.clone()),
        Action::Equip { credentials } => facts.credentials = Some(credentials.clone()),
        Action::Activate { set } => {
            facts.sets.insert(set.clone(), desired_set(manifest));
            facts.active = Some(set.clone());
            let with_unit = manifest.components.iter().filter(|component| component.unit.is_some());
            facts.linked.extend(with_unit.map(|component| component.name.clone()));
        }
        Action::Forget { component } => {
            facts.linked.remove(component);
        }
        Action::Collect { stores, configs, sets, blobs } => {
            facts.stores.retain(|name| !stores.contains(name));
            facts.configs.retain(|name| !configs.contains(name));
            facts.sets.retain(|name, _| !sets.contains(name));
            facts.blobs.retain(|digest| !blobs.contains(digest));
        }
        _ => {}
    }
}
