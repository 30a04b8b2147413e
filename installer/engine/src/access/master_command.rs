//! Sends calls to the masters.

use std::collections::BTreeMap;

use castrum_kube_api::logs::{LogList, LogQuery};
use castrum_model::names::NodeName;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_state::text::clean;
use castrum_transport::Session;
use futures_util::future::join_all;
use itertools::Itertools;

use super::kube_calls::search_logs;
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

    /// Returns the lines of all masters. Warns about those on which the search fails, and fails if none answers.
    pub(crate) async fn search_logs(&self, query: &LogQuery) -> Result<Vec<LogList>, Error> {
        let searches = self.sessions.iter().map(|(node, session)| search_logs(session.clone(), node, query));
        let results = self.sessions.keys().zip(join_all(searches).await).collect();
        Ok(successes(self.notifier, results)?.into_values().collect())
    }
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
