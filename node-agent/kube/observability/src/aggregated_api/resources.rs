//! The [resource metrics API], from which `kubectl top` and autoscalers read the CPU and memory use of pods and nodes.
//!
//! [resource metrics API]: https://kubernetes.io/docs/reference/external-api/metrics.v1beta1/

mod collector;
mod samples;
mod selectors;

use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Value, json};

use super::discovery::{Group, Resource};
use super::failure::Failure;
pub use collector::Collector;
use collector::{Identity, Measured};
use samples::Usage;
use selectors::Filter;

const API_VERSION: &str = "metrics.k8s.io/v1beta1";
const VERBS: &[&str] = &["get", "list"];

pub const GROUP: Group = Group {
    name: "metrics.k8s.io",
    version: "v1beta1",
    resources: &[
        Resource { name: "nodes", kind: "NodeMetrics", is_namespaced: false, verbs: VERBS },
        Resource { name: "pods", kind: "PodMetrics", is_namespaced: true, verbs: VERBS },
    ],
};

pub fn routes(collector: Arc<Collector>) -> Router {
    let routes = Router::new()
        .route("/nodes", get(nodes))
        .route("/nodes/{name}", get(nodes))
        .route("/pods", get(pods))
        .route("/namespaces/{namespace}/pods", get(pods))
        .route("/namespaces/{namespace}/pods/{name}", get(pods));
    Router::new().nest(&GROUP.path(), routes.with_state(collector))
}

/// The parts of a request's path.
#[derive(Default, Deserialize)]
struct Target {
    namespace: Option<String>,
    name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ListOptions {
    label_selector: String,
    field_selector: String,
    watch: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct List<I: Iterator<Item: Serialize> + Clone> {
    api_version: &'static str,
    kind: String,
    /// An iterator, so that only one item at a time is in memory.
    #[serde(serialize_with = "serialize_items")]
    items: I,
}

fn serialize_items<S: Serializer>(
    items: &(impl Iterator<Item: Serialize> + Clone),
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(items.clone())
}

/// The fields that `NodeMetrics` and `PodMetrics` share. The former also has `usage`, and the latter `containers`.
fn metrics_object(kind: &str, identity: &Identity, usage: &Usage) -> Value {
    json!({
        "apiVersion": API_VERSION,
        "kind": kind,
        "metadata": identity,
        "timestamp": usage.time,
        "window": format!("{}ms", usage.window.as_millis()),
    })
}

fn quantities(usage: &Usage) -> Value {
    json!({ "cpu": format!("{}n", usage.nanocores), "memory": format!("{}Ki", usage.memory_bytes / 1024) })
}

async fn nodes(
    State(collector): State<Arc<Collector>>,
    target: Option<Path<Target>>,
    Query(options): Query<ListOptions>,
) -> Result<Response, Failure> {
    let Path(target) = target.unwrap_or(Path(Target::default()));
    let nodes = collector.nodes(&filter(&target, &options)?)?;

    let items = nodes.iter().map(|Measured { object, usage }| {
        let mut item = metrics_object("NodeMetrics", &object.identity, usage);
        item["usage"] = quantities(usage);
        item
    });
    respond("NodeMetrics", &target, items)
}

async fn pods(
    State(collector): State<Arc<Collector>>,
    target: Option<Path<Target>>,
    Query(options): Query<ListOptions>,
) -> Result<Response, Failure> {
    let Path(target) = target.unwrap_or(Path(Target::default()));
    let pods = collector.pods(&filter(&target, &options)?)?;

    let items = pods.iter().filter_map(|Measured { object, usage }| {
        let containers =
            usage.iter().map(|(name, usage)| json!({ "name": name, "usage": quantities(usage) }));
        let oldest = usage.iter().map(|(_, usage)| usage).min_by_key(|usage| usage.time)?;
        let mut item = metrics_object("PodMetrics", &object.identity, oldest);
        item["containers"] = containers.collect();
        Some(item)
    });
    respond("PodMetrics", &target, items)
}

fn filter(target: &Target, options: &ListOptions) -> Result<Filter, Failure> {
    if options.watch.as_deref().is_some_and(|watch| !matches!(watch, "0" | "false")) {
        return Err(Failure::bad_request("metrics cannot be watched: list them again instead"));
    }

    let filter = Filter::parse(&options.label_selector, &options.field_selector);
    let filter = filter.map_err(|error| Failure::bad_request(error.to_string()))?;
    Ok(filter.within(target.namespace.as_deref(), target.name.as_deref()))
}

/// One object if the path has a name, and otherwise a list.
fn respond(
    kind: &str,
    target: &Target,
    mut items: impl Iterator<Item = Value> + Clone,
) -> Result<Response, Failure> {
    let Some(name) = &target.name else {
        let list = List { api_version: API_VERSION, kind: format!("{kind}List"), items };
        return Ok(Json(list).into_response());
    };

    let item = items.next().ok_or_else(|| {
        Failure::not_found(format!("`{name}` has no metrics: it does not run, or has only just started"))
    })?;
    Ok(Json(item).into_response())
}
