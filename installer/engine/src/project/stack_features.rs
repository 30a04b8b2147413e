//! Refuses a command if the stack lacks a part that the command needs.

use castrum_config::stack::{CommandKind, KubernetesComponent, KubernetesStack, Stack};
use castrum_model::names::ComponentName;

use crate::error::Error;

pub(crate) fn require_kubernetes(stack: &Stack) -> Result<KubernetesStack<'_>, Error> {
    stack.kubernetes().ok_or_else(|| {
        Error::usage(format!("the stack `{}` has no Kubernetes API", stack.name))
            .hint("this command needs the stack `kubernetes`")
    })
}

pub(crate) fn require_component(
    stack: &Stack,
    component: KubernetesComponent,
) -> Result<KubernetesStack<'_>, Error> {
    let kubernetes = require_kubernetes(stack)?;
    if stack.runs(component) { Ok(kubernetes) } else { Err(disabled(component.as_str())) }
}

pub(crate) fn implementing_component(stack: &Stack, kind: CommandKind) -> Result<&ComponentName, Error> {
    match stack.declared_components().find(|(_, component)| component.commands.template(kind).is_some()) {
        Some((name, _)) if stack.components.contains_key(name) => Ok(name),
        Some((name, _)) => Err(disabled(name.as_str())),
        None => Err(Error::usage(format!("the stack `{}` does not support this command", stack.name))
            .hint(format!("use a stack that has a component with `commands.{}`", kind.as_str()))),
    }
}

fn disabled(component: &str) -> Error {
    Error::usage(format!("this command needs `{component}`, which is disabled"))
        .hint(format!("enable it under `stack.settings.{component}`, and run `castrum apply`"))
}
