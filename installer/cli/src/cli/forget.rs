//! `forget`: a place, or a machine that was lent, that is declared no more and is gone for good. Otherwise it is looked for until
//! somebody has seen that nothing of the cluster is there.

use super::args::Forget;
use super::context::Context;
use super::fault::{Fault, code};
use super::hold::guard;
use super::output;
use super::run::{ask, run_id};

/// `castrum forget`.
pub(super) fn forget(args: &Forget) -> Result<u8, Fault> {
    let context = Context::load(&args.blueprint.file)?;
    let _guard = guard(&context.project, &run_id(), "forget")?;
    let mut lock = context.existing_lock()?;
    let (name, former) = (&args.name, lock.former(&context.blueprint));
    if !former.contains(name) {
        let known: Vec<&str> = former.iter().map(String::as_str).collect();
        let hint = if known.is_empty() {
            "nothing is looked for that the blueprint does not declare".to_owned()
        } else {
            format!("there are {}", known.join(", "))
        };
        let text = format!(
            "cannot forget `{name}`: it is not a site or an existing host that was removed from the blueprint"
        );
        return Err(Fault::new(code::USAGE, text).hint(hint));
    }
    if !args.yes {
        ask(
            &format!(
                "What is left of the cluster in `{name}` is not looked for any more. Only `yes` is taken for a yes: "
            ),
            "yes",
        )?;
    }
    lock.forget_former(&context.blueprint, name);
    context.project.write_lock(&lock)?;
    output::note(&format!("`{name}` is forgotten.\n"));
    Ok(code::DONE)
}
