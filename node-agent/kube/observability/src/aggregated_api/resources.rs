//! The [resource metrics API], from which `kubectl top` and autoscalers read the CPU and memory use of pods and nodes.
//!
//! [resource metrics API]: https://kubernetes.io/docs/reference/external-api/metrics.v1beta1/

mod collector;
mod samples;
mod selectors;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize, Serializer};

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

/// A `NodeMetrics` object has `usage`, and a `PodMetrics` object has `containers`.
#[serde_with::skip_serializing_none]
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Metrics<'a> {
    api_version: &'static str,
    kind: &'static str,
    metadata: Metadata<'a>,
    timestamp: Timestamp,
    window: String,
    usage: Option<Quantities>,
    containers: Option<Vec<Container<'a>>>,
}

#[serde_with::skip_serializing_none]
#[derive(Serialize)]
struct Metadata<'a> {
    namespace: Option<&'a str>,
    name: &'a str,
    labels: &'a BTreeMap<String, String>,
}

#[derive(Serialize)]
struct Container<'a> {
    name: &'a str,
    usage: Quantities,
}

#[derive(Serialize)]
struct Quantities {
    cpu: String,
    memory: String,
}

impl From<&Usage> for Quantities {
    fn from(usage: &Usage) -> Self {
        Self { cpu: format!("{}n", usage.nanocores), memory: format!("{}Ki", usage.memory_bytes / 1024) }
    }
}

impl<'a> Metrics<'a> {
    fn new(kind: &'static str, identity: &'a Identity, usage: &Usage) -> Self {
        Self {
            api_version: API_VERSION,
            kind,
            metadata: Metadata {
                namespace: identity.namespace.as_deref(),
                name: &identity.name,
                labels: &identity.labels,
            },
            timestamp: usage.time,
            window: format!("{}ms", usage.window.as_millis()),
            usage: None,
            containers: None,
        }
    }
}

async fn nodes(
    State(collector): State<Arc<Collector>>,
    target: Option<Path<Target>>,
    Query(options): Query<ListOptions>,
) -> Result<Response, Failure> {
    let Path(target) = target.unwrap_or(Path(Target::default()));
    let nodes = collector.nodes(&filter(&target, &options)?)?;

    let items = nodes.iter().map(|Measured { object, usage }| Metrics {
        usage: Some(usage.into()),
        ..Metrics::new("NodeMetrics", &object.identity, usage)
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
        let containers = usage.iter().map(|(name, usage)| Container { name, usage: usage.into() });
        let oldest = usage.iter().map(|(_, usage)| usage).min_by_key(|usage| usage.time)?;
        Some(Metrics {
            containers: Some(containers.collect()),
            ..Metrics::new("PodMetrics", &object.identity, oldest)
        })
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
fn respond<'a>(
    kind: &str,
    target: &Target,
    mut items: impl Iterator<Item = Metrics<'a>> + Clone,
) -> Result<Response, Failure> {
    let Some(name) = &target.name else {
        return Ok(
            Json(List { api_version: API_VERSION, kind: format!("{kind}List"), items }).into_response()
        );
    };

    let item = items.next().ok_or_else(|| {
        Failure::not_found(format!("`{name}` has no metrics: it does not run, or has only just started"))
    })?;
    Ok(Json(item).into_response())
}
