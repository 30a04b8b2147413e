//! Breaks the lease of an operation that will never finish.

use super::context::Context;
use super::error::{Error, ErrorClass};
use crate::state::{Lease, describe_lease};

/// Breaks the lease `id` on the remote state and returns it.
pub fn unlock(context: &Context, id: &str) -> Result<Lease, Error> {
    let Some(shared) = context.project.remote() else {
        let text =
            "this cluster uses local state, whose lock is released when the process that holds it exits";
        return Err(Error::new(ErrorClass::Other, text).hint("stop the process that the lock error named"));
    };
    context.project.check_bucket()?;
    if let Some(lease) = shared.unlock(id)? {
        return Ok(lease);
    }
    let text = format!("`{}` has no lease `{id}`", shared.name());
    let hint = shared.lease()?.map_or_else(
        || "the state is not locked, so there is no lease to break".to_owned(),
        |lease| format!("the current lease is held by {}", describe_lease(&lease)),
    );
    Err(Error::new(ErrorClass::Refused, text).hint(hint))
}
