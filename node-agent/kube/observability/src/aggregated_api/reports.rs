//! Reports on routes and claims, which the dashboard shows beside the objects. Their facts come from places that a team
//! may not read: Prometheus, volumes, and the system namespace.

mod certificates;
mod prometheus;
mod routes;
mod volumes;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use axum::extract::{Path, State};
use axum::routing::get;
use axum::{Json, Router};
use castrum_kube_runtime::status::describe;
use kube::Client;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::discovery::{OBSERVABILITY, Resource};
use super::failure::Failure;
use prometheus::Prometheus;

pub const ROUTES: Resource =
    Resource { name: "routes", kind: "RouteReport", is_namespaced: true, verbs: &["list"] };
pub const VOLUMES: Resource =
    Resource { name: "volumes", kind: "VolumeReport", is_namespaced: true, verbs: &["list"] };

#[derive(clap::Args)]
#[group(id = "reports")]
pub struct Options {
    /// The URL of Prometheus, unless it is disabled
    #[arg(long)]
    prometheus: Option<String>,
    /// A YAML file with the addresses of the ingress nodes
    #[arg(long)]
    ingress_nodes: PathBuf,
}

struct Sources {
    client: Client,
    prometheus: Prometheus,
    ingress_nodes: PathBuf,
}

/// The part of a request's path that the API server has authorized.
#[derive(Deserialize)]
struct Target {
    /// `None` for all namespaces.
    namespace: Option<String>,
}

#[derive(Serialize)]
struct Metadata {
    namespace: String,
    name: String,
}

pub fn routes(client: &Client, options: Options) -> Result<Router> {
    let prometheus = Prometheus::new(options.prometheus)?;
    let sources = Sources { client: client.clone(), prometheus, ingress_nodes: options.ingress_nodes };

    let mut router = Router::new();
    for (resource, handler) in [(ROUTES, get(list_routes)), (VOLUMES, get(list_volumes))] {
        let group = OBSERVABILITY.path();
        router = router
            .route(&format!("{group}/{}", resource.name), handler.clone())
            .route(&format!("{group}/namespaces/{{namespace}}/{}", resource.name), handler);
    }
    Ok(router.with_state(Arc::new(sources)))
}

async fn list_routes(
    State(sources): State<Arc<Sources>>,
    Path(target): Path<Target>,
) -> Result<Json<Value>, Failure> {
    respond(&ROUTES, routes::reports(&sources, target.namespace.as_deref()).await)
}

async fn list_volumes(
    State(sources): State<Arc<Sources>>,
    Path(target): Path<Target>,
) -> Result<Json<Value>, Failure> {
    respond(&VOLUMES, volumes::reports(&sources, target.namespace.as_deref()).await)
}

fn respond(resource: &Resource, reports: Result<Vec<impl Serialize>>) -> Result<Json<Value>, Failure> {
    let items = reports.map_err(|error| Failure::unavailable(describe(&error)))?;
    let kind = format!("{}List", resource.kind);
    Ok(Json(
        json!({ "apiVersion": OBSERVABILITY.api_version(), "kind": kind, "metadata": {}, "items": items }),
    ))
}
