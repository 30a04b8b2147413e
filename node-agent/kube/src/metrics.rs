//! Exports the facts for the default alerts that no engine exports: restarts, certificate expiry and the last backup.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use axum::Router;
use castrum_kube_api::keys::LAST_BACKUP_ANNOTATION;
use futures_util::{StreamExt as _, stream};
use http::header::CONTENT_TYPE;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use kube::{Api, ResourceExt as _};
use reqwest::Certificate;
use reqwest::redirect::Policy;
use reqwest::tls::TlsInfo;
use tokio::sync::watch;

use crate::api::{self, NODE_LABEL, SYSTEM_NAMESPACE};
use crate::controller::Controller;
use crate::server;
use crate::tls::{TlsFiles, direct_client};

const PORT: u16 = 6448;
const CERTIFICATE_INTERVAL: Duration = Duration::from_mins(10);
const KUBELET_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_KUBELETS: usize = 100;

#[derive(clap::Args)]
pub struct Args {
    /// The PEM file with the CAs of the kubelets
    #[arg(long)]
    kubelet_ca: PathBuf,
    #[command(flatten)]
    tls: TlsFiles,
}

/// One line in the text format of Prometheus. Most pods have no restarts, and need no series.
fn restarts(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let containers = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    let count: i64 = containers.map(|container| i64::from(container.restart_count)).sum();
    let labels = format!(r#"namespace="{}",pod="{}""#, pod.namespace()?, pod.name_any());
    (count > 0).then(|| format!("castrum_pod_restarts_total{{{labels}}} {count}\n"))
}

/// A cluster without a backup counts from its creation.
fn last_backup(namespace: &Namespace) -> Option<String> {
    let recorded =
        namespace.annotations().get(LAST_BACKUP_ANNOTATION).and_then(|seconds| seconds.parse().ok());
    let seconds = recorded.or_else(|| Some(namespace.creation_timestamp()?.0.as_second()))?;
    Some(format!("castrum_last_backup_timestamp_seconds {seconds}\n"))
}

/// In Unix seconds. All certificates of a node expire with that of its kubelet.
async fn certificate_expiry(http: &reqwest::Client, address: Ipv4Addr) -> Option<i64> {
    let response =
        http.get(format!("https://{address}:10250/")).timeout(KUBELET_TIMEOUT).send().await.ok()?;
    let der = response.extensions().get::<TlsInfo>()?.peer_certificate()?;
    Some(x509_parser::parse_x509_certificate(der).ok()?.1.validity().not_after.timestamp())
}

pub async fn run(args: Args) -> Result<()> {
    let authorities = Certificate::from_pem_bundle(&std::fs::read(&args.kubelet_ca)?)?;
    // A kubelet could redirect the request to a local port of this master.
    let builder = direct_client().redirect(Policy::none());
    let http = &builder.tls_certs_only(authorities).tls_info(true).pool_max_idle_per_host(0).build()?;
    let client = api::client().await?;
    let controller = Controller::default();
    let restarts = controller.watch(Api::all(client.clone()), "", restarts);
    let backup = controller.watch(
        Api::all(client.clone()),
        &format!("kubernetes.io/metadata.name={SYSTEM_NAMESPACE}"),
        last_backup,
    );
    let nodes = controller.watch(Api::all(client.clone()), NODE_LABEL, |node: &Node| {
        Some((node.labels().get(NODE_LABEL)?.clone(), api::address(node, "InternalIP")?))
    });

    let (publish, page) = watch::channel(String::new());
    let mut expiries = BTreeMap::new();
    let mut refreshed = Instant::now();
    let reconcile = async || {
        if refreshed.elapsed() > CERTIFICATE_INTERVAL {
            expiries.clear();
            refreshed = Instant::now();
        }
        let unknown = nodes.list()?.into_iter().filter(|(name, _)| !expiries.contains_key(name));
        let found = stream::iter(unknown)
            .map(|(name, address)| async move { Some((name, certificate_expiry(http, address).await?)) });
        let found: Vec<_> = found.buffer_unordered(CONCURRENT_KUBELETS).collect().await;
        expiries.extend(found.into_iter().flatten());

        let mut text = restarts.list()?.concat() + &backup.list()?.concat();
        for (node, seconds) in &expiries {
            writeln!(text, r#"castrum_certificate_expiry_timestamp_seconds{{node="{node}"}} {seconds}"#)?;
        }
        publish.send_replace(text);
        Ok(())
    };

    let metrics = || async move { ([(CONTENT_TYPE, "text/plain; version=0.0.4")], page.borrow().clone()) };
    tokio::select! {
        result = controller.run(reconcile) => result,
        result = server::serve(&client, &args.tls, PORT, Router::new().fallback(metrics)) => result,
    }
}
