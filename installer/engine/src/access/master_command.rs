//! Runs one of the stack's `commands` on the masters.

use std::collections::BTreeMap;
use std::path::Path;

use castrum_config::stack::CommandKind;
use castrum_model::names::{ComponentName, NodeName};
use castrum_planner::backup::with_contexts;
use castrum_state::text::clean;
use castrum_transport::{Session, Stdin};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use super::node::NodeAccess;
use crate::error::{Error, ErrorClass, WithClass as _};
use crate::notifier::Notifier;
use crate::project::context::Context;
use crate::script::ScriptRunner;

/// Runs the script with the environment `variables`, and with the file `input` as its standard input. Returns the
/// output of each master on which it succeeded, and warns about the others. Fails if it succeeded on none.
pub(crate) async fn run_on_masters(
    context: &Context,
    notifier: &dyn Notifier,
    kind: CommandKind,
    variables: &[(&str, &str)],
    input: Option<&Path>,
) -> Result<BTreeMap<NodeName, String>, Error> {
    Masters::connect(context, notifier, kind).await?.run(kind, |_| true, variables, || open(input)).await
}

/// One SSH session to each reachable master, for any number of commands.
pub(crate) struct Masters<'a> {
    context: &'a Context,
    notifier: &'a dyn Notifier,
    access: NodeAccess<'a>,
    sessions: BTreeMap<NodeName, Session>,
}

impl<'a> Masters<'a> {
    /// Warns about unreachable masters. Fails if none is reachable, or if the stack does not offer the command `needed`.
    pub(crate) async fn connect(
        context: &'a Context,
        notifier: &'a dyn Notifier,
        needed: CommandKind,
    ) -> Result<Self, Error> {
        implementing_component(context, needed)?;
        let access = NodeAccess::observe(context).await?;
        let attempts = access.desired.masters().map(async |(node, _)| (node, access.session(node).await));
        let sessions = successes(notifier, join_all(attempts).await)?;
        Ok(Self { context, notifier, access, sessions })
    }

    /// Like [`run_on_masters`], for the masters that `is_chosen` selects. Each gets its own standard input from `input`.
    pub(crate) async fn run(
        &self,
        kind: CommandKind,
        is_chosen: impl Fn(&NodeName) -> bool,
        variables: &[(&str, &str)],
        input: impl Fn() -> Result<Stdin, Error>,
    ) -> Result<BTreeMap<NodeName, String>, Error> {
        let component = implementing_component(self.context, kind)?;
        let input = &input;
        let chosen = self.sessions.iter().filter(|(node, _)| is_chosen(node));
        let runs = chosen.map(|(node, session)| async move {
            let run = async {
                let runner = ScriptRunner { session: session.clone(), node, component };
                let script = render(&self.access, &runner, kind)?;
                Ok::<_, Error>(runner.run(kind.as_str(), &script, variables, input()?).await?)
            };
            (node, run.await)
        });
        successes(self.notifier, join_all(runs).await)
    }
}

/// Runs a script that only reads, with `input` as its standard input. Tries the masters in the order in which they answer.
pub(crate) async fn run_on_any_master(
    context: &Context,
    kind: CommandKind,
    input: &str,
) -> Result<String, Error> {
    let component = implementing_component(context, kind)?;
    let access = NodeAccess::observe(context).await?;
    let mut sessions: FuturesUnordered<_> =
        access.desired.masters().map(async |(node, _)| (node, access.session(node).await)).collect();

    let mut failure = None;
    while let Some((node, session)) = sessions.next().await {
        match session {
            Ok(session) => {
                let runner = ScriptRunner { session, node, component };
                match runner.run(kind.as_str(), &render(&access, &runner, kind)?, &[], input.into()).await {
                    Ok(output) => return Ok(output),
                    Err(error) => failure = Some(error.into()),
                }
            }
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    Err(failure.expect("a cluster has a master"))
}

pub(crate) fn render(
    access: &NodeAccess<'_>,
    runner: &ScriptRunner<'_>,
    kind: CommandKind,
) -> Result<String, Error> {
    let script = with_contexts(&access.desired, &access.observed, runner.node, |own, cluster| {
        access.desired.renderer.command_script(runner.component, kind, own, cluster)
    });
    script.expect("a connected node has an address").with_class(ErrorClass::Other)
}

/// Returns the successful results, and warns about the others. Fails if all are errors.
fn successes<T>(
    notifier: &dyn Notifier,
    results: Vec<(&NodeName, Result<T, Error>)>,
) -> Result<BTreeMap<NodeName, T>, Error> {
    let mut outputs = BTreeMap::new();
    let mut failures = Vec::new();
    for (node, result) in results {
        match result {
            Ok(output) => {
                outputs.insert(node.clone(), output);
            }
            Err(error) => failures.push((node, error)),
        }
    }
    let fatal = if outputs.is_empty() { failures.pop() } else { None };
    for (node, error) in failures {
        notifier.note(&format!("warning: skipped {node}: {}\n", clean(&error.lines().join(": "))));
    }
    fatal.map_or(Ok(outputs), |(_, error)| Err(error))
}

pub(crate) fn implementing_component(context: &Context, kind: CommandKind) -> Result<&ComponentName, Error> {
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

/// The file `input`, or nothing, as standard input.
pub(crate) fn open(input: Option<&Path>) -> Result<Stdin, Error> {
    let Some(path) = input else { return Ok(().into()) };
    let file = std::fs::File::open(path).map(tokio::fs::File::from_std);
    let failed = |error| Error::other(format!("failed to open `{}`: {error}", path.display()));
    file.map(Stdin::reader).map_err(failed)
}
