//! Stops tracking a site or an existing host that was removed from the blueprint and will never be reachable again.

use super::context::Context;
use super::error::{Error, ErrorClass};
use super::frontend::{Confirmation, Frontend};
use super::operation::Operation;

/// Forgets the removed site or node `name`. Until then, every run checks that it holds nothing of the cluster.
pub fn forget(context: &Context, frontend: &dyn Frontend, name: &str) -> Result<(), Error> {
    let _operation = Operation::begin(context, frontend, "forget")?;
    let mut lock = context.existing_lock()?;
    let former = lock.former(&context.blueprint);
    if !former.contains(name) {
        let known: Vec<&str> = former.iter().map(String::as_str).collect();
        let hint = if known.is_empty() {
            "no removed sites or hosts are being tracked".to_owned()
        } else {
            format!("the names that can be forgotten are {}", known.join(", "))
        };
        let text = format!(
            "cannot forget `{name}`: it is not a site or an existing host that was removed from the blueprint"
        );
        return Err(Error::new(ErrorClass::Usage, text).hint(hint));
    }
    frontend.confirm(Confirmation::Forget(name))?;
    lock.forget_former(&context.blueprint, name);
    Ok(context.project.write_lock(&lock)?)
}
