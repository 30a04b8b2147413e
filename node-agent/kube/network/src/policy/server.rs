//! Streams each node's rules from a master. `GET /nodes/NAME` yields one line of JSON whenever they change.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::Result;
use axum::Router;
use axum::extract::{Path, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use castrum_kube_api::keys::POLICY_REFUSALS;
use castrum_kube_runtime::controller::{Controller, RESYNC};
use castrum_kube_runtime::events::Warnings;
use castrum_kube_runtime::sockets::DNS_ADDRESS;
use castrum_kube_runtime::status::describe;
use castrum_kube_runtime::tls::TlsFiles;
use castrum_kube_runtime::{api, server};
use http::StatusCode;
use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::{Namespace, Node};
use kube::api::{ObjectMeta, PostParams};
use kube::{Client, ResourceExt as _};
use tokio::sync::watch;
use tokio::time::timeout;

use super::compile::{Cluster, Compiled};
use super::objects::{Endpoint, Policy};
use super::rules::NodeRules;
use crate::pod_network::desired::ingress_address;

pub(super) const PORT: u16 = 6447;
const TOO_COMPLEX: &str = "its NetworkPolicies have too many selectors, ports and addresses, so its pods are cut off: \
                           use port ranges and fewer peers";

#[derive(clap::Args)]
pub struct Args {
    /// The address of the Service `kube-dns`
    #[arg(long)]
    dns_service: Ipv4Addr,
    #[command(flatten)]
    tls: TlsFiles,
}

/// The rules by Node name. `None` until all objects are listed.
type Published = Option<BTreeMap<String, Arc<NodeRules>>>;

async fn node_rules(
    Path(node): Path<String>,
    State(compiled): State<watch::Receiver<Published>>,
) -> Response {
    if compiled.borrow().is_none() {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }

    let mut sent = None;
    server::stream_changes(compiled, move |compiled| {
        let rules = compiled.as_ref().and_then(|nodes| nodes.get(&node)).cloned().unwrap_or_default();
        let previous = sent.replace(Arc::clone(&rules));
        if previous == sent { Ok(String::new()) } else { serde_json::to_string(&rules) }
    })
}

/// Drops each address that is outside the range of the pod's Node. A kubelet can report any address, and would
/// otherwise pass a pod's permissions on to it.
fn drop_foreign_addresses(pods: &mut [Arc<Endpoint>], ranges: &BTreeMap<String, Ipv4Net>) {
    for pod in pods {
        let range = pod.node.as_ref().and_then(|node| ranges.get(node));
        let is_foreign = |address| range.is_none_or(|range| !range.contains(&address));
        if pod.address.is_some_and(is_foreign) {
            Arc::make_mut(pod).address = None;
        }
    }
}

fn pod_range(node: &Node) -> Option<Ipv4Net> {
    node.spec.as_ref()?.pod_cidr.as_ref()?.parse().ok()
}

/// Tells the namespaces that are cut off, and lists them for `castrum status`.
async fn report_refusals(client: &Client, events: &Warnings, namespaces: &[String]) -> Result<()> {
    for name in namespaces {
        let metadata =
            ObjectMeta { name: Some(name.clone()), namespace: Some(name.clone()), ..ObjectMeta::default() };
        let note = format!("namespace {name}: {TOO_COMPLEX}");
        events.send(&Namespace { metadata, ..Namespace::default() }, "PoliciesTooComplex", note).await;
    }

    let records = api::config_maps(client);
    let mut record = records.get(POLICY_REFUSALS).await?;
    let refusals: BTreeMap<_, _> =
        namespaces.iter().map(|name| (name.clone(), TOO_COMPLEX.to_owned())).collect();
    if record.data.unwrap_or_default() != refusals {
        record.data = Some(refusals);
        api::ignore_race(records.replace(POLICY_REFUSALS, &PostParams::default(), &record).await)?;
    }
    Ok(())
}

pub async fn run(args: Args) -> Result<()> {
    let client = api::client().await?;
    let events = Warnings::new(client.clone(), "castrum.internal/network-policy");
    let controller = Controller::default();
    let pods = controller.watch_all(&client, |pod| Endpoint::from_pod(pod).map(Arc::new));
    let policies = controller.watch_all(&client, |policy| Policy::from_object(policy).map(Arc::new));
    let namespaces = controller
        .watch_all(&client, |namespace: &Namespace| Some((namespace.name_any(), namespace.labels().clone())));
    let ingresses = controller.watch_all(&client, |node: &Node| {
        let range = pod_range(node)?;
        api::is_ingress(node).then(|| Arc::new(Endpoint::ingress(ingress_address(range))))
    });
    let ranges = controller.watch_all(&client, |node: &Node| Some((node.name_any(), pod_range(node)?)));

    let (publish, compiled) = watch::channel(None);
    let (send_refused, mut refused) = watch::channel(None);
    let reconcile = async || {
        let namespaces = namespaces.list()?;
        let policies = policies.list()?;
        let mut endpoints = pods.list()?;
        drop_foreign_addresses(&mut endpoints, &ranges.list()?.into_iter().collect());
        endpoints.extend(ingresses.list()?);
        endpoints.extend([DNS_ADDRESS, args.dns_service].map(Endpoint::dns).map(Arc::new));

        let Compiled { nodes, too_complex } = Cluster::new(&namespaces, &endpoints, &policies).compile();
        publish.send_replace(Some(
            nodes.into_iter().map(|(name, rules)| (name.to_owned(), Arc::new(rules))).collect(),
        ));

        let too_complex = Some(too_complex.into_iter().map(str::to_owned).collect::<Vec<_>>());
        if *send_refused.borrow() != too_complex {
            send_refused.send_replace(too_complex);
        }
        Ok(())
    };

    // New pods must get their rules even while a webhook delays every write.
    let report = async {
        loop {
            let _ = timeout(RESYNC, refused.changed()).await;
            let Some(namespaces) = refused.borrow_and_update().clone() else { continue };
            if let Err(error) = report_refusals(&client, &events, &namespaces).await {
                tracing::warn!("failed to update the ConfigMap {POLICY_REFUSALS}: {}", describe(&error));
            }
        }
    };

    let router = Router::new().route("/nodes/{node}", get(node_rules)).with_state(compiled);
    tokio::select! {
        result = report => result,
        result = controller.run(reconcile) => result,
        result = server::serve(&client, &args.tls, PORT, router) => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubelet_cannot_give_its_pod_an_address_of_another_node() {
        let address = Some(Ipv4Addr::new(10, 0, 1, 5));
        let mut pods = ["owner", "other", "unknown"]
            .map(|node| Arc::new(Endpoint { node: Some(node.to_owned()), address, ..Endpoint::default() }));

        drop_foreign_addresses(&mut pods, &api::from_yaml("{owner: 10.0.1.0/24, other: 10.0.2.0/24}"));
        assert_eq!(pods.map(|pod| pod.address), [address, None, None]);
    }
}
