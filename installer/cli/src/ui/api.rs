//! The HTTP endpoints. None changes the cluster or the project. A failed operation is a normal response with `error`.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use axum::{Json, Router};
use castrum_engine::ops::{self, Error, ErrorClass, LogQuery};
use castrum_model::names::NodeName;
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;
use serde_json::Value;

use super::access::{self, Access};
use super::feeds::{Feeds, Topic};
use super::worker::{Worker, outcome};
use super::{assets, catalog, documents};
use crate::view::logs::collected_json;

const LOG_LINES: u32 = 300;

pub fn router(access: Access, worker: Worker) -> Router {
    let access = Arc::new(access);
    let feeds = Router::new()
        .route("/api/watch", get(watch))
        .route("/api/nodes/{name}", get(node))
        .with_state(Feeds::start(worker.clone()));
    Router::new()
        .route("/api/runs/{id}", get(run))
        .route("/api/logs", get(logs))
        .route("/api/packages", get(catalog::packages))
        .route("/api/package", get(catalog::package))
        .route("/api/preview", post(catalog::preview))
        .with_state(worker)
        .merge(feeds)
        .route_layer(from_fn_with_state(Arc::clone(&access), access::require_session))
        .route("/api/session", post(access::open_session).with_state(access))
        .fallback(get(assets::get))
        .layer(from_fn(access::protect))
}

#[derive(Deserialize)]
struct WatchQuery {
    /// Separated by commas.
    topics: String,
}

/// Streams the results of some topics as JSON Lines. A page uses one stream, because browsers allow six connections.
async fn watch(
    State(feeds): State<Arc<Feeds>>,
    Query(query): Query<WatchQuery>,
) -> Result<impl IntoResponse, StatusCode> {
    let topics: Vec<Topic> =
        serde_json::from_value(query.topics.split(',').collect()).map_err(|_| StatusCode::BAD_REQUEST)?;
    let lines = stream::select_all(topics.into_iter().map(|topic| feeds.subscribe(topic).boxed()));
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines.map(Ok::<_, Infallible>))))
}

/// A node in the observation that `status` last reported.
async fn node(State(feeds): State<Arc<Feeds>>, Path(name): Path<String>) -> Json<Value> {
    let node = feeds.snapshot().and_then(|snapshot| snapshot.node(&name.parse().ok()?));
    Json(outcome(node.ok_or_else(|| Error::usage(format!("the blueprint declares no node `{name}`")))))
}

async fn run(State(worker): State<Worker>, Path(id): Path<String>) -> Json<Value> {
    let details = worker.run(async move |context, viewer| {
        documents::run(&context.project, &context.stack, viewer, Some(&id))
    });
    Json(details.await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LogFilter {
    node: Option<String>,
    component: Option<String>,
    namespace: Option<String>,
    pod: Option<String>,
    since: Option<String>,
    grep: Option<String>,
}

async fn logs(State(worker): State<Worker>, Query(filter): Query<LogFilter>) -> Json<Value> {
    let found = worker.run(async move |context, viewer| {
        let node = filter.node.as_deref().map(str::parse::<NodeName>).transpose();
        let node = node.map_err(|error| Error::from_error(ErrorClass::Usage, &error))?;
        if filter.component.is_some() && (filter.namespace.is_some() || filter.pod.is_some()) {
            return Err(
                Error::usage("a component has no namespace and no pod").hint("clear one of these fields")
            );
        }
        let query = LogQuery {
            node: node.map(|node| node.to_string()),
            hide_own_access: filter.component.is_none(),
            component: filter.component,
            namespace: filter.namespace,
            pod: filter.pod,
            container: None,
            since: filter.since,
            grep: filter.grep,
            lines: LOG_LINES,
        };
        Ok(collected_json(&ops::search_logs(context, viewer, &query).await?))
    });
    Json(found.await)
}
