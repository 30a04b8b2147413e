//! Reads the figures of all kubelets on a timer, and joins them with the API's pods and nodes.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Result, ensure};
use castrum_kube_runtime::api;
use castrum_kube_runtime::controller::{Cache, Controller};
use castrum_kube_runtime::status::describe;
use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Client, ResourceExt};
use serde::Serialize;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::samples::{self, NodeSeries, Usage};
use super::selectors::Filter;
use crate::aggregated_api::failure::Failure;

/// The period of the autoscaler. A kubelet measures every 10 to 15 seconds.
const INTERVAL: Duration = Duration::from_secs(15);
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);
/// The figures of a node that has been silent for longer are not served.
const MAX_AGE: Duration = Duration::from_mins(1);
const CONCURRENT_SCRAPES: usize = 64;
/// cAdvisor's answer has about 30 KiB for each pod.
const MAX_ANSWER_BYTES: usize = 8 << 20;
const KUBELET_PORT: u16 = 10250;

/// The fields by which a request selects an object.
#[derive(Default, PartialEq, Serialize)]
pub struct Identity {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
    pub labels: BTreeMap<String, String>,
}

impl Identity {
    fn of(object: &impl ResourceExt) -> Self {
        Self { namespace: object.namespace(), name: object.name_any(), labels: object.labels().clone() }
    }
}

#[derive(PartialEq)]
pub struct NodeSummary {
    pub identity: Identity,
    address: Ipv4Addr,
}

#[derive(PartialEq)]
pub struct PodSummary {
    pub identity: Identity,
    node: String,
    running_containers: Vec<String>,
}

pub struct Measured<T, U> {
    pub object: Arc<T>,
    pub usage: U,
}

/// The name and the usage of each running container.
pub type PodUsage = Vec<(String, Usage)>;

fn summarize_node(node: &Node) -> Option<Arc<NodeSummary>> {
    Some(Arc::new(NodeSummary { identity: Identity::of(node), address: api::address(node, "InternalIP")? }))
}

fn summarize_pod(pod: &Pod) -> Option<Arc<PodSummary>> {
    let status = pod.status.as_ref()?;
    let containers = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    let running = containers.filter(|each| each.state.as_ref().is_some_and(|state| state.running.is_some()));
    let running_containers: Vec<_> = running.map(|container| container.name.clone()).collect();
    if running_containers.is_empty() {
        return None;
    }

    let node = pod.spec.as_ref()?.node_name.clone()?;
    Some(Arc::new(PodSummary { identity: Identity::of(pod), node, running_containers }))
}

/// The last answer of a kubelet.
struct Report {
    received: Instant,
    series: NodeSeries,
}

pub struct Collector {
    nodes: Cache<Arc<NodeSummary>>,
    pods: Cache<Arc<PodSummary>>,
    /// By node name. A pod's figures come only from the report of its own node, so an agent cannot forge those of others.
    reports: Mutex<BTreeMap<String, Report>>,
}

impl Collector {
    pub fn start(client: &Client, kubelets: reqwest::Client) -> Arc<Self> {
        let controller = Controller::default();
        let collector = Arc::new(Self {
            nodes: controller.watch_all(client, summarize_node),
            pods: controller.watch_all(client, summarize_pod),
            reports: Mutex::default(),
        });

        tokio::spawn(Arc::clone(&collector).collect(kubelets));
        collector
    }

    pub fn nodes(&self, filter: &Filter) -> Result<Vec<Measured<NodeSummary, Usage>>, Failure> {
        let nodes = self.nodes.list().map_err(|error| Failure::unavailable(describe(&error)))?;
        let reports = self.current_reports();

        let selected = nodes.into_iter().filter(|node| filter.matches(&node.identity));
        let measured = selected.filter_map(|object| {
            let usage = reports.get(&object.identity.name)?.series.node()?;
            Some(Measured { object, usage })
        });
        Ok(measured.collect())
    }

    /// Leaves out a pod until all its running containers are measured. An autoscaler would take a part for the whole.
    pub fn pods(&self, filter: &Filter) -> Result<Vec<Measured<PodSummary, PodUsage>>, Failure> {
        let pods = self.pods.list().map_err(|error| Failure::unavailable(describe(&error)))?;
        let reports = self.current_reports();

        let selected = pods.into_iter().filter(|pod| filter.matches(&pod.identity));
        let measured = selected.filter_map(|object| {
            let series = &reports.get(&object.node)?.series;
            let Identity { namespace, name, .. } = &object.identity;
            let containers = object.running_containers.iter().map(|container| {
                Some((container.clone(), series.container(namespace.as_deref()?, name, container)?))
            });
            let usage = containers.collect::<Option<_>>()?;
            Some(Measured { object, usage })
        });
        Ok(measured.collect())
    }

    fn current_reports(&self) -> MutexGuard<'_, BTreeMap<String, Report>> {
        let mut reports = self.reports.lock().unwrap_or_else(PoisonError::into_inner);
        reports.retain(|_, report| report.received.elapsed() < MAX_AGE);
        reports
    }

    async fn collect(self: Arc<Self>, kubelets: reqwest::Client) {
        let mut timer = interval(INTERVAL);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            timer.tick().await;
            let nodes = stream::iter(self.nodes.list().unwrap_or_default());
            nodes.for_each_concurrent(CONCURRENT_SCRAPES, |node| self.update(&kubelets, node)).await;
        }
    }

    async fn update(&self, kubelets: &reqwest::Client, node: Arc<NodeSummary>) {
        let name = &node.identity.name;
        let answer = scrape(kubelets, node.address).await;

        let mut reports = self.current_reports();
        let earlier = reports.get(name).map(|report| &report.series);
        match answer {
            Ok(text) => {
                let series = samples::read(&text, earlier);
                reports.insert(name.clone(), Report { received: Instant::now(), series });
            }
            // A node that stays down is logged only until its report expires.
            Err(error) if earlier.is_some() => {
                tracing::warn!("failed to read the metrics of {name}: {}", describe(&error));
            }
            Err(_) => {}
        }
    }
}

async fn scrape(kubelets: &reqwest::Client, address: Ipv4Addr) -> Result<String> {
    let url = format!("https://{address}:{KUBELET_PORT}/metrics");
    let mut text = download(kubelets, &format!("{url}/resource")).await?;

    if samples::lacks_controllers(&text) {
        let cadvisor = download(kubelets, &format!("{url}/cadvisor")).await?;
        text.extend(samples::cpu_lines(&cadvisor));
    }
    Ok(text)
}

async fn download(kubelets: &reqwest::Client, url: &str) -> Result<String> {
    let mut response = kubelets.get(url).timeout(SCRAPE_TIMEOUT).send().await?.error_for_status()?;

    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        ensure!(body.len() + chunk.len() <= MAX_ANSWER_BYTES, "the answer has over {MAX_ANSWER_BYTES} bytes");
        body.extend_from_slice(&chunk);
    }
    Ok(String::from_utf8(body)?)
}
