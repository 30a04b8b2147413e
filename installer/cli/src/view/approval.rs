//! Describes the changes that the user is asked to approve.

use std::collections::BTreeSet;

use castrum_model::names::{NodeName, ResourcePath};
use castrum_planner::observed::Observed;
use castrum_planner::record::ClusterRecord;
use castrum_state::keyring::Unlock;
use castrum_state::text::clean;

use super::names::ranges;
use super::style::comma_list;

/// Lists the resources that `destroy` will delete, and the sites that could not be listed.
pub fn inventory_text(inventory: &Observed, record: &ClusterRecord) -> String {
    let mut lines = vec![match inventory.resources.len() {
        0 => format!("No resources of the cluster `{}` were found.", record.pins.cluster_name),
        count => format!("Resources of the cluster `{}` to delete ({count}):", record.pins.cluster_name),
    }];
    for (path, resource) in &inventory.resources {
        lines.push(format!("  {path}  {}", clean(&resource.id)));
    }
    for (name, site) in &record.pins.sites {
        lines.extend(site.identity.iter().map(|identity| format!("Site `{name}`: {}", clean(identity))));
    }
    for unobserved in &inventory.unobserved {
        let site = &unobserved.site;
        let reason = clean(&unobserved.reason);
        lines.push(format!(
            "warning: cannot list all resources of the site `{site}`, so some may remain: {reason}"
        ));
    }
    lines.join("\n") + "\n\n"
}

/// Notes each deletion that the plan does not list because it has to wait, but that the run may still do.
pub fn blocked_removals_text(removals: &BTreeSet<ResourcePath>) -> String {
    if removals.is_empty() {
        return String::new();
    }
    let paths: Vec<String> = removals.iter().map(ToString::to_string).collect();
    format!(
        "note: the run also deletes these, if their removal is unblocked: {}\n",
        ranges(&paths, usize::MAX)
    )
}

/// Explains a key rotation on `nodes` nodes, of which the `unreachable` ones will delay it.
pub fn rotation_text(nodes: usize, unreachable: &[NodeName]) -> String {
    let text = format!(
        "This replaces all keys (the CA, the manifest and join token keys, and the SSH key) on {nodes} \
         nodes, in three stages:\nnodes trust both CAs, nodes get certificates from the new CA, and nodes \
         stop trusting the old keys.\nComponents that read keys only at startup are restarted in each \
         stage, masters one at a time.\n"
    );
    if unreachable.is_empty() {
        return text;
    }
    let names = comma_list(unreachable);
    format!("{text}note: the rotation will wait after the first stage for these unreachable nodes: {names}\n")
}

/// Explains the effects of encrypting the keyring with `next`.
pub fn reencrypt_text(next: &Unlock) -> String {
    let secret = match next {
        Unlock::Passphrase(_) => "the new passphrase; set CASTRUM_KEYRING_PASSPHRASE to it afterwards",
        Unlock::KeyFile(path) => {
            &format!("a new key in `{}`; do not set a passphrase afterwards", path.display())
        }
    };
    format!(
        "The keyring, and its copy in the backup store, will be encrypted with {secret}.\nOther copies, \
         such as those from `backup create --to`, still need the current key or passphrase.\n"
    )
}
