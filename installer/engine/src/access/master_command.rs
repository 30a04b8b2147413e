//! Sends calls to the masters.

use std::collections::BTreeMap;

use castrum_model::names::NodeName;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_project::stack_features::require_component;
use castrum_reconcile::script::ScriptRunner;
use castrum_state::text::clean;
use castrum_transport::Session;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use itertools::Itertools;

use super::kube_calls::KubeCall;
use super::node::NodeAccess;
use crate::notifier::Notifier;

/// One SSH session to each reachable master, for any number of commands.
pub(crate) struct Masters<'a> {
    notifier: &'a dyn Notifier,
    pub(crate) sessions: BTreeMap<NodeName, Session>,
}

impl<'a> Masters<'a> {
    /// Warns about unreachable masters. Fails if none is reachable.
    pub(crate) async fn connect(context: &'a Context, notifier: &'a dyn Notifier) -> Result<Self, Error> {
        let access = NodeAccess::observe(context).await?;
        let attempts = access.desired.masters().map(async |(node, _)| (node, access.session(node).await));
        let sessions = successes(notifier, join_all(attempts).await)?;
        Ok(Self { notifier, sessions })
    }

    /// Sends `call` to every master. Warns about those on which it fails, and fails if none answers.
    pub(crate) async fn call<C: KubeCall>(&self, call: &C) -> Result<BTreeMap<NodeName, C::Response>, Error> {
        let component = &C::COMPONENT.name();
        let calls = self.sessions.iter().map(|(node, session)| async move {
            (node, call.send(&ScriptRunner { session: session.clone(), node, component }).await)
        });
        successes(self.notifier, join_all(calls).await)
    }
}

/// Sends a call that only reads. Tries the masters in the order in which they answer.
pub(crate) async fn call_any_master<C: KubeCall>(context: &Context, call: &C) -> Result<C::Response, Error> {
    require_component(&context.stack, C::COMPONENT)?;
    let component = &C::COMPONENT.name();
    let access = NodeAccess::observe(context).await?;
    let mut sessions: FuturesUnordered<_> =
        access.desired.masters().map(async |(node, _)| (node, access.session(node).await)).collect();

    let mut failure = None;
    while let Some((node, session)) = sessions.next().await {
        match session {
            Ok(session) => match call.send(&ScriptRunner { session, node, component }).await {
                Ok(response) => return Ok(response),
                Err(error) => failure = Some(error),
            },
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    Err(failure.expect("a cluster has a master"))
}

/// Returns the successful results, and warns about the others. Fails if all are errors.
pub(crate) fn successes<T>(
    notifier: &dyn Notifier,
    results: Vec<(&NodeName, Result<T, Error>)>,
) -> Result<BTreeMap<NodeName, T>, Error> {
    let by_node = results.into_iter().map(|(node, result)| match result {
        Ok(output) => Ok((node.clone(), output)),
        Err(error) => Err((node, error)),
    });
    let (outputs, mut failures): (BTreeMap<_, _>, Vec<_>) = by_node.partition_result();
    let fatal = if outputs.is_empty() { failures.pop() } else { None };
    for (node, error) in failures {
        notifier.note(&format!("warning: skipped {node}: {}\n", clean(&error.lines().join(": "))));
    }
    fatal.map_or(Ok(outputs), |(_, error)| Err(error))
}
