//! What an action makes of a node when it succeeds: the other half of the simulator's nodes, and of the tests' proof
//! that decisions converge.

use castrum_model::availability::Asked;
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Digest, Timestamp};
use castrum_model::preflight::Report;

use super::facts::{Action, NodeFacts, Restored, SetFacts, UnitState, desired_set, store_name};

/// Changes `facts` as `action` does when it is begun, whatever comes of it.
pub fn begin(manifest: &Manifest, facts: &mut NodeFacts, action: &Action) {
    if let Some((component, founding)) = joins(manifest, action)
        && let Some(held) = facts.components.get_mut(component)
    {
        held.joining = Some(founding);
    }
}

/// What an action makes the node a member of, and by which founding.
pub fn joins<'a>(manifest: &Manifest, action: &'a Action) -> Option<(&'a ComponentName, u64)> {
    let (Action::Join { component } | Action::Restore { component, .. }) = action else { return None };
    let named = manifest.components.iter().find(|other| other.name == *component)?;
    Some((component, named.membership.as_ref()?.founding))
}

/// Changes `facts` as `action` does when it succeeds. Check results are not its business: a started process has none, and
/// neither has what stands on it.
pub fn apply(manifest: &Manifest, facts: &mut NodeFacts, action: &Action) {
    match action {
        Action::Preflight { of, .. } => {
            let (of, at) = (of.clone(), Timestamp(0));
            facts.preflight = Some(Report { of, at, attempt: 1, lacks: Vec::new(), holds: false });
        }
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
        Action::Equip { credentials } => facts.credentials = Some(credentials.clone()),
        Action::Activate { set } => activate(manifest, facts, set),
        Action::Reload { units } => facts.units_loaded = Some(units.clone()),
        Action::Start { component, process } | Action::Restart { component, process } => {
            started(facts, component, (process, fixed_of(manifest, component)));
            for above in manifest.standing_on(component) {
                if let Some(held) = facts.components.get_mut(above) {
                    held.checks.clear();
                }
            }
        }
        Action::ReloadUnit { component, process } => {
            if let Some(held) = facts.components.get_mut(component) {
                held.unit.started_with = Some(process.clone());
                held.checks.clear();
            }
        }
        Action::Stop { component } => {
            if let Some(held) = facts.components.get_mut(component) {
                held.unit.state = UnitState::Inactive;
            }
        }
        Action::Forget { component } => {
            facts.components.remove(component);
            facts.linked.remove(component);
        }
        Action::Restore { component, .. } => {
            restored(manifest, facts, component);
            joined(manifest, facts, action);
        }
        Action::Join { .. } => joined(manifest, facts, action),
        Action::Leave { component } => {
            if let Some(held) = facts.components.get_mut(component) {
                (held.member, held.joining) = (false, None);
            }
        }
        Action::Seat { component, serial } => {
            if let Some(held) = facts.components.get_mut(component) {
                held.seated = Some(*serial);
            }
        }
        Action::Ask { component, want } => {
            if let Some(held) = facts.components.get_mut(component) {
                held.asked = Asked::Granted(*want);
            }
        }
        Action::Collect { stores, configs, sets, blobs } => {
            facts.stores.retain(|name| !stores.contains(name));
            facts.configs.retain(|name| !configs.contains(name));
            facts.sets.retain(|name, _| !sets.contains(name));
            facts.blobs.retain(|digest| !blobs.contains(digest));
        }
    }
}

fn activate(manifest: &Manifest, facts: &mut NodeFacts, set: &str) {
    let target: SetFacts = desired_set(manifest);
    facts.sets.insert(set.to_owned(), target);
    facts.active = Some(set.to_owned());
    for component in &manifest.components {
        if component.unit.is_some() {
            facts.linked.insert(component.name.clone());
        }
        let held = facts.components.entry(component.name.clone()).or_default();
        held.wave = component.wave;
    }
}

fn restored(manifest: &Manifest, facts: &mut NodeFacts, component: &ComponentName) {
    let named = manifest.components.iter().find(|other| other.name == *component);
    let restore = named.and_then(|component| component.restore.as_ref());
    if let (Some(restore), Some(held)) = (restore, facts.components.get_mut(component)) {
        held.restored = Some(Restored { id: restore.id.clone(), snapshot: restore.snapshot.digest.clone() });
    }
}

/// What has a membership in something that the node is a member of anew is founded there, or joined, once more: it may not be there.
fn joined(manifest: &Manifest, facts: &mut NodeFacts, action: &Action) {
    let Some((component, founding)) = joins(manifest, action) else { return };
    if let Some(held) = facts.components.get_mut(component) {
        (held.member, held.founding, held.joining, held.asked) = (true, founding, None, Asked::Nothing);
    }
    for above in manifest.founded_on(component) {
        if let Some(held) = facts.components.get_mut(above) {
            held.member = false;
        }
    }
}

fn fixed_of(manifest: &Manifest, component: &ComponentName) -> Option<Digest> {
    manifest.components.iter().find(|other| other.name == *component)?.fixed_digest()
}

fn started(facts: &mut NodeFacts, component: &ComponentName, (process, fixed): (&Digest, Option<Digest>)) {
    let held = facts.components.entry(component.clone()).or_default();
    held.unit.state = UnitState::Active;
    held.unit.restarts = 0;
    held.unit.started_with = Some(process.clone());
    held.unit.fixed = fixed;
    held.checks.clear();
}
