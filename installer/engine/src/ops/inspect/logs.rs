//! Searches the logs that the masters have collected.

use castrum_config::stack::KubernetesComponent;
use castrum_kube_api::logs::{CLUSTER_RESOURCE, LogList};
use castrum_kube_api::observability::GROUP;
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_project::stack_features::require_component;
use castrum_software::kubernetes::logs;
use castrum_software::kubernetes::scope::{Permission, may};
use castrum_state::text::clean;
use futures_util::future::try_join_all;
use k8s_openapi::jiff::Timestamp;

use crate::access::master_command::Masters;
use crate::access::user::UserAccess;
use crate::notifier::Notifier;

pub use castrum_kube_api::logs::{LogLine, LogQuery};

/// A master that is down delays each request by seconds, so namespaces are not searched one by one.
const CONCURRENT_NAMESPACES: usize = 8;

/// Returns the newest matching lines of all masters that answer over SSH, oldest first.
pub async fn search_logs(
    context: &Context,
    notifier: &dyn Notifier,
    query: &LogQuery,
) -> Result<Vec<LogLine>, Error> {
    require_component(&context.stack, KubernetesComponent::LogServer)?;
    query.start(Timestamp::now()).map_err(Error::usage)?;

    let lists = Masters::connect(context, notifier).await?.search_logs(query).await?;
    Ok(merge(notifier, lists, query))
}

/// Like [`search_logs`], through the Kubernetes API. Unless the user may read all logs, it searches their namespaces.
pub async fn search_logs_in_api(
    access: &UserAccess,
    notifier: &dyn Notifier,
    query: &LogQuery,
) -> Result<Vec<LogLine>, Error> {
    query.start(Timestamp::now()).map_err(Error::usage)?;
    let client = &access.client;

    let read_all = Permission { verb: "list", group: GROUP, resource: CLUSTER_RESOURCE, namespace: None };
    if may(client, read_all).await? {
        return Ok(merge(notifier, vec![logs::search(client, None, query).await?], query));
    }
    if query.component.is_some() {
        let message = format!("{} may not read the logs of components", access.user);
        return Err(Error::new(ErrorClass::Preflight, message).hint(format!(
            "that needs the permission to list `{CLUSTER_RESOURCE}.{GROUP}`, which administrators have"
        )));
    }

    let namespaces = access.scope(query.namespace.as_deref()).await?.names(client).await?;
    let mut lists = Vec::new();
    for batch in namespaces.chunks(CONCURRENT_NAMESPACES) {
        let searches = batch.iter().map(|namespace| logs::search(client, Some(namespace.as_str()), query));
        lists.extend(try_join_all(searches).await?);
    }
    Ok(merge(notifier, lists, query))
}

fn merge(notifier: &dyn Notifier, lists: Vec<LogList>, query: &LogQuery) -> Vec<LogLine> {
    let LogList { items, warnings } = LogList::merge(lists, query.lines);
    for warning in warnings {
        notifier.note(&format!("warning: {}\n", clean(&warning)));
    }
    items
}
