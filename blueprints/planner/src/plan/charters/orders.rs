//! Orders: who can be asked to change the members, and what a master is given beside what it runs while its change waits.

use std::sync::Arc;

use castrum_model::manifest::{ComponentManifest, Manifest, MemberOrder};
use castrum_model::names::ComponentName;

use crate::plan::components::Held;
use crate::plan::nodes::Standing;

/// Whether a master would do what it is asked for beside what it runs: it has not just gone back from a change, and it is known
/// what it runs.
pub(super) fn can_be_asked(standing: &Standing<'_>) -> bool {
    let unknown =
        standing.seen.and_then(|seen| seen.manifest.as_ref()).is_some_and(|m| m.is_for_no_machine());
    standing.heard.is_some_and(|heard| heard.status.fell_back.is_none()) && !unknown
}

/// An order in words.
pub(in crate::plan) fn about(order: &MemberOrder) -> String {
    format!("it is to {} {}", order.what.as_str(), order.node)
}

/// What a master runs, and beside that what comes to it while all other changes wait, which may be for that: what it is asked to do
/// about members, and components that have opened on what stays as it is. What it was asked for and has not done is taken from it.
pub(in crate::plan) fn beside(held: &Held<'_>, wanted: &Manifest) -> Option<(Manifest, String)> {
    let runs = held.standing.seen?.manifest.as_ref().filter(|runs| !runs.is_for_no_machine())?;
    let done = |(name, order): (&ComponentName, &MemberOrder)| {
        let status = held.heard.status.components.get(name);
        status.is_some_and(|status| status.seated == Some(order.serial))
    };
    let opened = opened_beside(runs, wanted);
    let reason = match wanted.orders.values().next() {
        Some(order) if runs.orders != wanted.orders => about(order),
        None if !runs.orders.iter().all(done) => "another one is asked for what it was".to_owned(),
        _ if opened.is_empty() => return None,
        _ => "components have opened".to_owned(),
    };
    let mut manifest = Manifest { orders: wanted.orders.clone(), ..(**runs).clone() };
    manifest.components.extend(opened);
    manifest.components.sort_by_key(|component| component.wave);
    Some((manifest.sealed(), reason))
}

/// The components that are not on the node yet and stand on nothing that is to be changed.
fn opened_beside(runs: &Manifest, wanted: &Manifest) -> Vec<Arc<ComponentManifest>> {
    if (&runs.agent, &runs.credentials) != (&wanted.agent, &wanted.credentials) {
        return Vec::new();
    }
    let held = |name: &ComponentName| runs.components.iter().find(|component| component.name == *name);
    let stays =
        |other: &&Arc<ComponentManifest>| held(&other.name).is_none_or(|held| held.digest == other.digest);
    let on_what_stays = |component: &&Arc<ComponentManifest>| {
        let below = wanted.below(&component.name);
        wanted.components.iter().filter(|other| below.contains(&other.name)).all(|other| stays(&other))
    };
    let new = wanted.components.iter().filter(|component| held(&component.name).is_none());
    new.filter(on_what_stays).cloned().collect()
}
