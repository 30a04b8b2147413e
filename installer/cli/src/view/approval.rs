//! Describes the changes that the user is asked to approve.

use std::collections::BTreeSet;

use castrum_engine::keyring::Unlock;
use castrum_engine::text::clean;
use castrum_model::names::{NodeName, ResourcePath};
use castrum_planner::lock::Lock;
use castrum_planner::observed::Observed;

/// Lists the resources that `destroy` will delete, and the sites that could not be listed.
pub fn inventory_text(inventory: &Observed, lock: &Lock) -> String {
    let mut lines = vec![match inventory.resources.len() {
        0 => format!("No resources of the cluster `{}` were found.", lock.pins.cluster_name),
        count => format!("Resources of the cluster `{}` to delete ({count}):", lock.pins.cluster_name),
    }];
    lines.extend(inventory.resources.iter().map(|(path, seen)| format!("  {path}  {}", clean(&seen.id))));
    for (name, site) in &lock.pins.sites {
        lines.extend(site.identity.iter().map(|identity| format!("Site `{name}`: {}", clean(identity))));
    }
    for blind in &inventory.blind {
        let (site, reason) = (&blind.site, clean(&blind.reason));
        lines.push(format!(
            "warning: cannot list all resources of the site `{site}`, so some may remain: {reason}"
        ));
    }
    lines.join("\n") + "\n\n"
}

/// Lists the removals that are not steps of a plan because they are still blocked.
pub fn blocked_removals_text(removals: &BTreeSet<ResourcePath>) -> String {
    let line = |path: &ResourcePath| {
        format!("note: `{path}` will also be deleted if its removal is unblocked during the run\n")
    };
    removals.iter().map(line).collect()
}

/// Explains a key rotation on `nodes` nodes, of which the `unreachable` ones will delay it.
pub fn rotation_text(nodes: usize, unreachable: &[NodeName]) -> String {
    let text = format!(
        "New keys take the place of all that there are (the CA, those for manifests and join tokens, and the one that logs in),\n\
         on {nodes} nodes, in three changes: all come to trust both, all get certificates of the new CA, all cease to trust the\n\
         old ones. What reads keys only when it starts is restarted in each of them, masters one at a time.\n"
    );
    if unreachable.is_empty() {
        return text;
    }
    let names: Vec<&str> = unreachable.iter().map(NodeName::as_str).collect();
    format!("{text}note: not heard now, and waited for after the first change: {}\n", names.join(", "))
}

/// Explains the effects of encrypting the keyring with `next`.
pub fn reseal_text(next: &Unlock) -> String {
    let with = match next {
        Unlock::Passphrase(_) => {
            "the new passphrase, which CASTRUM_KEYRING_PASSPHRASE has to say then".to_owned()
        }
        Unlock::KeyFile(path) => {
            format!("a new key in `{}`, and no passphrase is to be set then", path.display())
        }
    };
    format!(
        "The keyring and later backups are sealed with {with}.\n\
         Earlier backups, and copies of the keyring, stay as they are: they need what opens them now.\n"
    )
}
