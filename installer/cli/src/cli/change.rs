//! What commands refuse, warn of and write down when something changes.

use castrum_config::stack::Undo;
use castrum_engine::backup::Shelf;
use castrum_engine::engine::{Outcome, Sites};
use castrum_planner::change::{Change, Difference, Holdings, machines, settled, to_back_up};
use castrum_planner::desired::Desired;
use castrum_planner::lock::Lock;
use castrum_planner::plan::{Progress, Proof};

use super::backup::{Looked, take};
use super::context::{Context, assumed_lock};
use super::fault::{Fault, code};
use super::output;
use crate::view::change_view::sentence;
use crate::view::proof_view::breach_sentence;

/// Refuses what must not be done, before anything is.
pub(super) fn refuse_forbidden(changes: &[Change]) -> Result<(), Fault> {
    let mut fault: Option<Fault> = None;
    for change in changes {
        for difference in change.forbidden() {
            let line = format!("`{}`: {}", change.component, sentence(difference));
            let fault = fault.get_or_insert_with(|| Fault::new(code::REFUSED, "a change is refused"));
            fault.lines.push(line);
            fault.hints.extend(difference.remedy.clone());
        }
    }
    fault.map_or(Ok(()), Err)
}

/// Refuses a plan in some moment of which something would not hold that could be kept.
pub(super) fn refuse_breaches(proof: &Proof) -> Result<(), Fault> {
    if proof.holds() {
        return Ok(());
    }
    let text = "the plan is refused: while it is carried out, something would not hold that could be kept";
    let mut fault = Fault::new(code::REFUSED, text);
    for breach in &proof.breaches {
        fault.lines.push(breach_sentence(breach));
        fault.hints.push(breach.remedy.clone());
    }
    Err(fault)
}

/// Says in time which steps have no way back.
pub(super) fn warn_irreversible(changes: &[Change]) {
    for change in changes.iter().filter(|change| change.undo == Undo::Irreversible) {
        for difference in change.differences.iter().filter(|one| one.undo == Undo::Irreversible) {
            let told = sentence(difference);
            output::note(&format!("warning: there is no way back: `{}`, {told}\n", change.component));
        }
    }
}

/// Refuses what came to light after somebody said yes, and has no way back. `told` is what they were told.
pub(super) fn refuse_untold(told: &[Change], changes: &[Change]) -> Result<(), Fault> {
    let is_told = |change: &Change, difference: &Difference| {
        let known = told.iter().find(|known| known.component == change.component);
        known.is_some_and(|known| known.differences.contains(difference))
    };
    let mut fault: Option<Fault> = None;
    for change in changes {
        let name = &change.component;
        let for_good = change.differences.iter().filter(|one| one.undo == Undo::Irreversible);
        for difference in for_good.filter(|difference| !is_told(change, difference)) {
            let text =
                "nothing was changed: there would be no way back, which was not known when it was asked for";
            let fault = fault.get_or_insert_with(|| Fault::new(code::REFUSED, text));
            fault.lines.push(format!("`{name}`: {}", sentence(difference)));
            fault.hints.push(format!("`castrum upgrade {name}` shows it first, and backs up what can be"));
        }
    }
    fault.map_or(Ok(()), Err)
}

/// Takes a backup, and tries it, before something is changed for good that data stands on which the stack can back up. The lock file
/// to go on with, `next` or the one that there is, tells of it from then on.
pub(super) async fn back_up_before(
    context: &Context,
    next: Option<Lock>,
    of: (&[Change], &Holdings),
) -> Result<Option<Lock>, Fault> {
    let Some(pinned) = context.lock()?.filter(|_| !context.is_simulated()) else { return Ok(next) };
    let mut next = next.unwrap_or_else(|| pinned.clone());
    let for_good = to_back_up(&context.stack, of, &next);
    if !for_good.is_empty() {
        let (looked, shelf) = (Looked::at(context, pinned).await?, Shelf::of(&context.project, None));
        for backup in take(&looked, &shelf, true).await? {
            output::note(&format!("backed up before it: {} in `{}`\n", backup.name, shelf.name()));
        }
        next.backed_up.extend(for_good);
    }
    Ok(Some(next))
}

/// Writes down what a run has come to: what is wanted of nodes that are gone is over, and where every node has what was applied,
/// what was before means nothing for the next change.
pub(super) fn settle(
    context: &Context,
    (desired, sites): (&Desired, &Sites),
    outcome: &Outcome,
) -> Result<(), Fault> {
    // The lock file as it is now: the run may have pinned founders.
    let Some(mut lock) = context.lock()? else { return Ok(()) };
    let makeups = context.makeups(&assumed_lock(context, Some(lock.clone())));
    let forgot = lock.forget_gone(desired, &outcome.observed);
    let mut news = forgot;
    if outcome.progress == Some(Progress::Converged) {
        let made = machines(&context.blueprint, &sites.abilities());
        news |= settled(&mut lock.applied, &makeups);
        news |= lock.machines != made || !lock.backed_up.is_empty() || !lock.former_roles.is_empty();
        lock.backed_up.clear();
        lock.former_roles.clear();
        lock.machines = made;
        news |= lock.forget_left(&context.blueprint, &outcome.observed, &sites.late(&outcome.observed));
    }
    if news {
        context.project.write_lock(&lock)?;
    }
    Ok(())
}
