//! `forget` and `unlock`, which repair a cluster's recorded state without contacting the cluster.

use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_state::store::{Lease, Project, describe_lease};
use itertools::Itertools;

use crate::change::approve::approve;
use crate::change::frontend::{Confirmation, Frontend};
use crate::change::operation::Operation;

/// Stops tracking a site or existing host that was removed from the blueprint and no longer exists. Until it
/// is forgotten, every run checks it for leftover resources.
pub fn forget(context: &Context, frontend: &dyn Frontend, name: &str) -> Result<(), Error> {
    let _operation = Operation::begin(context, frontend, "state forget")?;
    let mut record = context.existing_record()?;
    let former = record.former(&context.blueprint);
    if !former.contains(name) {
        let hint = if former.is_empty() {
            "no removed sites or hosts are being tracked".to_owned()
        } else {
            format!("the names that can be forgotten are {}", former.iter().join(", "))
        };
        let text = format!(
            "cannot forget `{name}`: it is not a site or an existing host that was removed from the blueprint"
        );
        return Err(Error::usage(text).hint(hint));
    }
    approve(frontend, Confirmation::Forget(name))?;
    if record.serial > 0 {
        context.project.update_state(|stored| stored.forget_former(&context.blueprint, name))?;
    }
    record.forget_former(&context.blueprint, name);
    Ok(context.project.write_lock_file(&record.pins)?)
}

/// Breaks the lease `id` on the remote state and returns it. For a command that died while holding the lease.
pub fn unlock(project: &Project, frontend: &dyn Frontend, id: &str) -> Result<Lease, Error> {
    let Some(remote) = project.remote() else {
        let text =
            "this cluster uses local state, whose lock is released when the process that holds it exits";
        return Err(Error::other(text).hint("stop the process that the lock error named"));
    };
    project.check_bucket()?;
    approve(frontend, Confirmation::Implied(&format!("This breaks the lease `{id}`, if it is still held.")))?;
    if let Some(lease) = remote.unlock(id)? {
        return Ok(lease);
    }
    let text = format!("`{}` has no lease `{id}`", remote.name());
    let hint = remote.lease()?.map_or_else(
        || "the state is not locked, so there is no lease to break".to_owned(),
        |lease| format!("the current lease is held by {}", describe_lease(&lease)),
    );
    Err(Error::refused(text).hint(hint))
}
