//! Refuses a command if the stack lacks a part that the command needs.

use castrum_config::stack::{KubernetesComponent, KubernetesStack, Stack};

use crate::error::Error;

pub fn require_kubernetes(stack: &Stack) -> Result<KubernetesStack<'_>, Error> {
    stack.kubernetes().ok_or_else(|| {
        Error::usage(format!("the stack `{}` has no Kubernetes API", stack.name))
            .hint("this command needs the stack `kubernetes`")
    })
}

pub fn require_component(stack: &Stack, component: KubernetesComponent) -> Result<(), Error> {
    require_kubernetes(stack)?;
    if stack.runs(component) { Ok(()) } else { Err(disabled(component.as_str())) }
}

fn disabled(component: &str) -> Error {
    Error::usage(format!("this command needs `{component}`, which is disabled"))
        .hint(format!("enable it under `stack.settings.{component}`, and run `castrum apply`"))
}
