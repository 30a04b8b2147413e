//! What has no way back: data that stands on it is backed up before, once for each difference.
//!
//! That it was is written down, since whoever goes on with such a change may find the data where no backup can be taken.

use std::collections::BTreeSet;

use castrum_config::stack::{Stack, Undo};
use castrum_model::names::ComponentName;

use super::{Change, Difference, Holdings};
use crate::lock::{ClusterState, Irreversible, IrreversibleChange};

/// What of `changes` a backup is to be taken before: it has no way back, data stands on it that the stack can back up, and there
/// was none before it yet, or data was written since, as it is until a node has begun. Nothing is while a restore is under way: what
/// it replaces cannot be asked for.
pub fn to_back_up(
    stack: &Stack,
    changes: &[Change],
    holdings: &Holdings,
    state: &ClusterState,
) -> Irreversible {
    if !state.restores().is_empty() {
        return Irreversible::new();
    }
    let for_good = changes
        .iter()
        .filter(|change| change.undo == Undo::Irreversible && carries_data(stack, &change.component));
    let told = for_good.map(|change| {
        let differences = change.differences.iter().filter(|one| one.undo == Undo::Irreversible);
        (change.component.clone(), differences.map(record).collect::<BTreeSet<_>>())
    });
    let is_new = |(name, told): &(ComponentName, BTreeSet<IrreversibleChange>)| {
        let has_begun = holdings.of_component(name).same > 0;
        !has_begun || state.backed_up_changes().get(name).is_none_or(|known| !told.is_subset(known))
    };
    told.filter(is_new).collect()
}

/// Whether something that can be backed up is this component, or stands on it.
fn carries_data(stack: &Stack, below: &ComponentName) -> bool {
    let mut backed_up = stack.components.iter().filter(|(_, component)| component.backup.is_some());
    backed_up.any(|(name, _)| stands_on(stack, name, below))
}

fn stands_on(stack: &Stack, name: &ComponentName, below: &ComponentName) -> bool {
    let requires = stack.components.get(name).into_iter().flat_map(|component| &component.requires);
    name == below || requires.into_iter().any(|required| stands_on(stack, required, below))
}

fn record(difference: &Difference) -> IrreversibleChange {
    let Difference { attribute, from, to, .. } = difference.clone();
    IrreversibleChange { attribute, from, to }
}
