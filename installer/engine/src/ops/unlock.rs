//! Breaks the lease of an operation that will never finish.

use super::context::Context;
use super::error::{Error, ErrorClass};
use crate::state::{Lease, told};

/// Breaks the lease `id` on the remote state and returns it.
pub fn unlock(context: &Context, id: &str) -> Result<Lease, Error> {
    let Some(shared) = context.project.shared() else {
        let text = "the state of this cluster lies in its folder, and the lock there ends with its process";
        return Err(
            Error::new(ErrorClass::Other, text).hint("end the process that the refused command named")
        );
    };
    context.project.check_bucket()?;
    if let Some(lease) = shared.unlock(id)? {
        return Ok(lease);
    }
    let text = format!("`{}` has no lease `{id}`", shared.name());
    let hint = shared.lease()?.map_or_else(
        || "nobody holds it: there is nothing to break".to_owned(),
        |lease| format!("it is held by {}", told(&lease)),
    );
    Err(Error::new(ErrorClass::Refused, text).hint(hint))
}
