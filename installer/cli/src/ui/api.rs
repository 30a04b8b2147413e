//! The HTTP endpoints. None changes the cluster or the project. A failed operation is a normal response with `error`.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use axum::{Json, Router};
use castrum_project::error::Error;
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;
use serde_json::Value;

use super::access::{self, Access};
use super::apps::{Apps, Credentials};
use super::feeds::{Feeds, Topic};
use super::worker::{Worker, outcome};
use super::{assets, catalog, documents};

pub fn router(access: Access, apps: Apps) -> Router {
    let platform = match &apps.credentials {
        Credentials::Keyring(worker) => platform_routes(worker.clone()),
        Credentials::Kubeconfig(_) => Router::new(),
    };

    let access = Arc::new(access);
    platform
        .merge(apps.routes())
        .route_layer(from_fn_with_state(Arc::clone(&access), access::require_session))
        .route("/api/session", post(access::open_session).with_state(access))
        .fallback(get(assets::get))
        .layer(from_fn(access::protect))
}

/// The endpoints that need the blueprint and the keyring.
fn platform_routes(worker: Worker) -> Router {
    let feeds = Router::new()
        .route("/api/watch", get(watch))
        .route("/api/nodes/{name}", get(node))
        .with_state(Feeds::start(worker.clone()));
    Router::new()
        .route("/api/runs/{id}", get(run))
        .route("/api/packages", get(catalog::packages))
        .route("/api/package", get(catalog::package))
        .route("/api/preview", post(catalog::preview))
        .with_state(worker)
        .merge(feeds)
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
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines.map(Ok::<_, !>))))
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
