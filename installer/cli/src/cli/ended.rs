//! What a run that has ended is worth, as an exit code.

use castrum_engine::engine::Outcome;
use castrum_model::names::Role;
use castrum_model::status::Phase;
use castrum_planner::desired::Desired;
use castrum_planner::plan::{Area, Progress};

use super::fault::code;

/// The exit code of a run.
pub(super) fn exit_code(outcome: &Outcome, desired: &Desired) -> u8 {
    match outcome.progress {
        None => code::INTERRUPTED,
        Some(Progress::Converged) => code::DONE,
        Some(_) if outcome.plan.debt.iter().any(|debt| debt.area == Area::Preflight) => code::PREFLIGHT,
        Some(_) if outcome.plan.debt.iter().any(|debt| debt.area == Area::Health) => code::HEALTH,
        Some(_) if usable(outcome, desired) => code::PARTIAL,
        Some(_) => match outcome.plan.debt.iter().map(|debt| debt.area).min() {
            Some(Area::Safety) => code::REFUSED,
            Some(Area::Preflight) => code::PREFLIGHT,
            Some(Area::Infrastructure) => code::INFRASTRUCTURE,
            Some(Area::Boot) => code::BOOT,
            Some(Area::Health | Area::Platform) | None => code::PLATFORM,
        },
    }
}

/// Whether the platform can be used all the same: a majority of masters is healthy in every component.
fn usable(outcome: &Outcome, desired: &Desired) -> bool {
    let masters = || desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let carried = &desired.carried[&Role::Master];
    let healthy = |name| {
        let heard = outcome.observed.nodes.get(name).and_then(|seen| seen.heard.as_ref());
        heard.is_some_and(|heard| {
            let phase = |component| heard.status.components.get(component).map(|status| status.phase);
            carried.iter().all(|component| phase(component) == Some(Phase::Healthy))
        })
    };
    masters().filter(|(name, _)| healthy(*name)).count() > masters().count() / 2
}
