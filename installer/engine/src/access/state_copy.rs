//! Compares the project's state with the copies that the masters keep.

use castrum_model::wire::StateCopy;
use castrum_planner::lock::{ClusterRecord, ClusterState};
use castrum_provider::Fleet;

use crate::error::{Error, ErrorClass};
use crate::project::context::Context;

/// Asks the reachable masters for a copy that has changes which the project's state lacks.
pub(super) async fn fetch_newer(context: &Context, fleet: &dyn Fleet) -> Result<Option<StateCopy>, Error> {
    let known = context.project.read_state()?.map(|record| record.to_copy().digest());
    newer_copy(context, fleet.state_copies(known.as_ref()).await)
}

/// The newest of `copies`, if it has changes which the project's state lacks.
pub(crate) fn newer_copy(
    context: &Context,
    copies: impl IntoIterator<Item = StateCopy>,
) -> Result<Option<StateCopy>, Error> {
    let Some(newest) = copies.into_iter().max_by_key(|copy| copy.serial) else { return Ok(None) };
    // Read the state only now, because a concurrent run writes it before it sends it to the masters.
    let own = state_of_running_cluster(context)?;
    Ok(own.is_none_or(|own| !own.includes(&newest)).then_some(newest))
}

/// `None` also for the empty state that `destroy` leaves, because another checkout may have created the cluster again.
pub(crate) fn state_of_running_cluster(context: &Context) -> Result<Option<ClusterRecord>, Error> {
    Ok(context.project.read_state()?.filter(|record| record.state != ClusterState::default()))
}

pub(crate) fn stale_state(context: &Context) -> Error {
    let text = format!(
        "the state `{}` is stale: the cluster was changed from another directory",
        context.project.state_path().display()
    );
    Error::new(ErrorClass::Stale, text)
        .hint("pull the blueprint's repository, and run `castrum state recover` to fetch the masters' copy")
        .hint("to share the state between people or machines, set `state.url`")
}
