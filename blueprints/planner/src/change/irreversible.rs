//! Decides which irreversible changes need a backup first.
//!
//! The backup is recorded in the state and not repeated once a node has the change, because a run that
//! resumes the change may be unable to take another one.

use std::collections::BTreeSet;

use castrum_config::stack::{Reversibility, Stack};
use castrum_model::names::ComponentName;

use super::{Change, DeployedVersions, Difference};
use crate::record::{ClusterState, IrreversibleChange, IrreversibleChanges};

/// The irreversible differences in `changes` that need a backup first, because they can affect the data of a
/// component with backups. If no node has begun the change, an earlier backup does not count, because
/// data may have been written since. Returns nothing during a restore, when the data cannot be read.
pub fn to_back_up(
    stack: &Stack,
    changes: &[Change],
    deployed: &DeployedVersions,
    state: &ClusterState,
) -> IrreversibleChanges {
    if !state.restores().is_empty() {
        return IrreversibleChanges::new();
    }

    let irreversible = changes.iter().filter(|change| {
        change.reversibility == Reversibility::Irreversible
            && affects_backed_up_data(stack, &change.component)
    });
    let recorded = irreversible.map(|change| {
        let differences =
            change.differences.iter().filter(|d| d.reversibility == Reversibility::Irreversible);
        (change.component.clone(), differences.map(record).collect::<BTreeSet<_>>())
    });

    let is_new = |(name, recorded): &(ComponentName, BTreeSet<IrreversibleChange>)| {
        let has_begun = deployed.of_component(name).up_to_date > 0;
        !has_begun
            || state.backed_up_changes().get(name).is_none_or(|backed_up| !recorded.is_subset(backed_up))
    };
    recorded.filter(is_new).collect()
}

/// Whether `changed` has backups, or a component with backups depends on it, or it depends on such a component and
/// may therefore store its data there.
fn affects_backed_up_data(stack: &Stack, changed: &ComponentName) -> bool {
    let mut backed_up = stack.components.iter().filter(|(_, component)| component.backup.is_some());
    backed_up.any(|(name, _)| depends_on(stack, name, changed) || depends_on(stack, changed, name))
}

fn depends_on(stack: &Stack, name: &ComponentName, dependency: &ComponentName) -> bool {
    let requires = stack.components.get(name).into_iter().flat_map(|component| &component.requires);
    name == dependency || requires.into_iter().any(|required| depends_on(stack, required, dependency))
}

fn record(difference: &Difference) -> IrreversibleChange {
    let Difference { attribute, from, to, .. } = difference.clone();
    IrreversibleChange { attribute, from, to }
}
