//! An [aggregated API server] on each master's loopback interface. It serves the resource metrics API, and the facts
//! about a namespace that its team cannot read from Kubernetes itself.
//!
//! The Kubernetes API server authenticates each request and authorizes it by RBAC, with the namespace and the resource
//! in its path. This server accepts no other client. So a handler must answer only from the namespace in its path.
//!
//! [aggregated API server]: https://kubernetes.io/docs/concepts/extend-kubernetes/api-extension/apiserver-aggregation/

mod discovery;
mod failure;
mod limits;
mod logs;
mod registration;
mod reports;
mod resources;

use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::Result;
use axum::Router;
use castrum_kube_runtime::controller::Controller;
use castrum_kube_runtime::tls::TlsFiles;
use castrum_kube_runtime::{api, server};

use discovery::{OBSERVABILITY, PORT};
use failure::Failure;
use resources::Collector;

#[derive(clap::Args)]
pub struct Args {
    /// The CA of the API server's client certificate, and this server's certificate
    #[command(flatten)]
    tls: TlsFiles,
    /// The PEM file with the CA of the kubelets, which has also signed this server's certificate
    #[arg(long)]
    api_ca: PathBuf,
    /// The PEM file with the certificate and key for the kubelets
    #[arg(long)]
    kubelet_identity: PathBuf,
    /// Leave the resource metrics API to another server
    #[arg(long)]
    no_resource_metrics: bool,
    #[command(flatten)]
    reports: reports::Options,
    #[command(flatten)]
    logs: logs::LogArgs,
}

pub async fn run(args: Args) -> Result<()> {
    let client = api::client().await?;
    let kubelets = TlsFiles::new(args.api_ca.clone(), args.kubelet_identity).client()?;
    let collector = (!args.no_resource_metrics).then(|| Collector::start(&client, kubelets));

    let costly = reports::routes(&client, args.reports)?.merge(logs::routes(&client, args.logs)?);
    let mut router = discovery::routes(&[&OBSERVABILITY, &resources::GROUP]).merge(limits::apply(costly));
    if let Some(collector) = collector {
        router = router.merge(resources::routes(collector));
    }

    let register = async || {
        let ca = tokio::fs::read(&args.api_ca).await?;
        registration::reconcile(&client, &OBSERVABILITY, Some(&ca)).await?;
        let metrics_ca = (!args.no_resource_metrics).then_some(ca.as_slice());
        registration::reconcile(&client, &resources::GROUP, metrics_ca).await
    };
    let controller = Controller::default();
    tokio::select! {
        // The API server tests a group as soon as it is registered, so the port opens first.
        biased;
        result = serve(&args.tls, router) => result,
        result = controller.run(register) => result,
    }
}

/// Keeps answering while the API is down. Kubernetes deletes no namespace while a registered group does not answer.
async fn serve(tls: &TlsFiles, router: Router) -> Result<()> {
    let router = router.fallback(async || Failure::not_found("the server has no such resource"));

    let listener = server::listen(Ipv4Addr::LOCALHOST, PORT).await?;
    server::serve_https(listener, &tls.acceptor()?, router).await
}
