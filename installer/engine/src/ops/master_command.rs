//! Runs one of the stack's `commands` on all masters.

use std::collections::BTreeMap;
use std::path::Path;

use castrum_config::stack::CommandKind;
use castrum_model::names::{ComponentName, NodeName};
use castrum_planner::backup::with_contexts;
use castrum_transport::Stdin;
use futures_util::future::join_all;

use super::context::Context;
use super::error::{Error, ErrorClass, WithClass as _};
use super::frontend::Frontend;
use super::node::NodeAccess;
use crate::script::ScriptRunner;
use crate::text::clean;

/// Runs the script with the environment `variables`, and with the file `input` as its standard input. Returns the
/// output of each master on which it succeeded, and warns about the others. Fails if it succeeded on none.
pub(super) async fn run_on_masters(
    context: &Context,
    frontend: &dyn Frontend,
    kind: CommandKind,
    variables: &[(&str, &str)],
    input: Option<&Path>,
) -> Result<BTreeMap<NodeName, String>, Error> {
    let component = implementing_component(context, kind)?;
    let access = &NodeAccess::observe(context).await?;
    let runs = access.desired.masters().map(|(node, _)| async move {
        let run = async {
            let runner = ScriptRunner { session: access.session(node).await?, node, component };
            let script = with_contexts(&access.desired, &access.observed, node, |own, cluster| {
                access.desired.renderer.command_script(component, kind, own, cluster)
            });
            let script = script.expect("a connected master has an address").with_class(ErrorClass::Other)?;
            Ok::<_, Error>(runner.run(kind.as_str(), &script, variables, open(input).await?).await?)
        };
        (node, run.await)
    });
    let (mut outputs, mut failures) = (BTreeMap::new(), Vec::new());
    for (node, result) in join_all(runs).await {
        match result {
            Ok(output) => {
                outputs.insert(node.clone(), output);
            }
            Err(error) => failures.push((node, error)),
        }
    }
    let fatal = if outputs.is_empty() { failures.pop() } else { None };
    for (node, error) in failures {
        frontend.note(&format!("warning: skipped {node}: {}\n", clean(&error.lines().join(": "))));
    }
    fatal.map_or(Ok(outputs), |(_, error)| Err(error))
}

fn implementing_component(context: &Context, kind: CommandKind) -> Result<&ComponentName, Error> {
    let mut all = context.stack.declared_components();
    match all.find(|(_, component)| component.commands.template(kind).is_some()) {
        Some((name, _)) if context.stack.components.contains_key(name) => Ok(name),
        Some((name, _)) => Err(Error::usage(format!("this command needs `{name}`, which is disabled"))
            .hint(format!("enable it under `stack.settings.{name}`, and run `castrum apply`"))),
        None => {
            Err(Error::usage(format!("the stack `{}` does not support this command", context.stack.name))
                .hint(format!("use a stack that has a component with `commands.{}`", kind.as_str())))
        }
    }
}

async fn open(input: Option<&Path>) -> Result<Stdin, Error> {
    let Some(path) = input else { return Ok(().into()) };
    let file = tokio::fs::File::open(path).await;
    let failed = |error| Error::other(format!("failed to open `{}`: {error}", path.display()));
    file.map(Stdin::reader).map_err(failed)
}
