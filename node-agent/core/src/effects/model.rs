//! A model of what each action does to all [`NodeFacts`], so that tests can run `decide` by itself until it converges.

use castrum_model::availability::Asked;
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Digest, Timestamp};
use castrum_model::preflight::Report;

use crate::facts::{Action, NodeFacts, Restored, UnitState};

/// Changes `facts` as `action` does when it is begun, whatever comes of it.
pub fn begin(manifest: &Manifest, facts: &mut NodeFacts, action: &Action) {
    if let Some((component, founding)) = action.joins(manifest)
        && let Some(held) = facts.components.get_mut(component)
    {
        held.joining = Some(founding);
    }
}

/// Changes `facts` as `action` does when it succeeds. Check results are not its business: a started process has none, and
/// neither has what stands on it.
pub fn apply(manifest: &Manifest, facts: &mut NodeFacts, action: &Action) {
    super::apply_to_files(manifest, facts, action);
    match action {
        Action::Preflight { of, .. } => {
            let (of, at) = (of.clone(), Timestamp(0));
            facts.preflight = Some(Report { of, at, attempt: 1, lacks: Vec::new(), holds: false });
        }
        Action::Activate { .. } => {
            for component in &manifest.components {
                facts.components.entry(component.name.clone()).or_default().wave = component.wave;
            }
        }
        Action::Reload { units } => facts.units_loaded = Some(units.clone()),
        Action::Start { component, process } | Action::Restart { component, process } => {
            started(facts, component, process, fixed_of(manifest, component));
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
        _ => {}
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
    let Some((component, founding)) = action.joins(manifest) else { return };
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

fn started(facts: &mut NodeFacts, component: &ComponentName, process: &Digest, fixed: Option<Digest>) {
    let held = facts.components.entry(component.clone()).or_default();
    held.unit.state = UnitState::Active;
    held.unit.restarts = 0;
    held.unit.started_with = Some(process.clone());
    held.unit.fixed = fixed;
    held.checks.clear();
}
