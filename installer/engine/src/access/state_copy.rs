//! Compares the project's state with the copies that the masters keep.

use castrum_model::wire::StateCopy;
use castrum_planner::record::{ClusterRecord, ClusterState};
use castrum_project::error::{Error, ErrorClass};
use castrum_provider::Fleet;
use castrum_state::store::Project;

/// Asks the reachable masters for a copy that has changes which the project's state lacks.
pub(super) async fn fetch_newer(project: &Project, fleet: &dyn Fleet) -> Result<Option<StateCopy>, Error> {
    let known = project.read_state()?.map(|record| record.to_copy().digest());
    newer_copy(project, fleet.state_copies(known.as_ref()).await)
}

/// The newest of `copies`, if it has changes which the project's state lacks.
pub(crate) fn newer_copy(
    project: &Project,
    copies: impl IntoIterator<Item = StateCopy>,
) -> Result<Option<StateCopy>, Error> {
    let Some(newest) = copies.into_iter().max_by_key(|copy| copy.serial) else { return Ok(None) };
    // Read the state only now, because a concurrent run writes it before it sends it to the masters.
    let own = state_of_running_cluster(project)?;
    Ok(own.is_none_or(|own| !own.includes(&newest)).then_some(newest))
}

/// `None` also for the empty state that `destroy` leaves, because another checkout may have created the cluster again.
pub(crate) fn state_of_running_cluster(project: &Project) -> Result<Option<ClusterRecord>, Error> {
    Ok(project.read_state()?.filter(|record| record.state != ClusterState::default()))
}

pub(crate) fn stale_state(project: &Project) -> Error {
    let text = format!(
        "the state `{}` is stale: the cluster was changed from another directory",
        project.state_path().display()
    );
    Error::new(ErrorClass::Stale, text)
        .hint("pull the blueprint's repository, and run `castrum state recover` to fetch the masters' copy")
        .hint("to share the state between people or machines, set `state.url`")
}
