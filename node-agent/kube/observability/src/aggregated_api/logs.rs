//! The collected logs. A master lacks the lines from before it joined or while it was down, so each search asks all masters.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::routing::get;
use axum::{Json, Router};
use castrum_kube_api::logs::{CLUSTER_RESOURCE, LogList, LogQuery, NAMESPACE_RESOURCE};
use castrum_kube_runtime::controller::find;
use castrum_kube_runtime::status::describe;
use castrum_kube_runtime::tls::TlsFiles;
use futures_util::future::join_all;
use itertools::Itertools as _;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::jiff::Timestamp;
use kube::{Api, Client};
use tokio_rustls::TlsConnector;

use super::discovery::OBSERVABILITY;
use super::failure::Failure;
use crate::logs::remote::{self, Refusal};

const MAX_LINES: u32 = 10_000;

#[derive(clap::Args)]
pub struct LogArgs {
    /// The JSON file with the address of each log server, by the name of its master
    #[arg(long)]
    log_servers: PathBuf,
    /// The PEM file with the CA of the log servers
    #[arg(long)]
    logs_ca: PathBuf,
    /// The PEM file with the certificate and key for the log servers
    #[arg(long)]
    logs_identity: PathBuf,
}

struct Logs {
    client: Client,
    connector: TlsConnector,
    servers_file: PathBuf,
}

type Parameters = Result<Query<LogQuery>, QueryRejection>;

pub fn routes(client: &Client, args: LogArgs) -> anyhow::Result<Router> {
    let connector = TlsFiles::new(args.logs_ca, args.logs_identity).connector()?;
    let logs = Logs { client: client.clone(), connector, servers_file: args.log_servers };

    let group = OBSERVABILITY.path();
    Ok(Router::new()
        .route(&format!("{group}/namespaces/{{namespace}}/{NAMESPACE_RESOURCE}"), get(of_namespace))
        .route(&format!("{group}/{CLUSTER_RESOURCE}"), get(of_cluster))
        .with_state(Arc::new(logs)))
}

async fn of_cluster(State(logs): State<Arc<Logs>>, parameters: Parameters) -> Result<Json<LogList>, Failure> {
    logs.search(&read_query(parameters)?).await.map(Json)
}

async fn of_namespace(
    State(logs): State<Arc<Logs>>,
    Path(namespace): Path<String>,
    parameters: Parameters,
) -> Result<Json<LogList>, Failure> {
    let query = read_query(parameters)?;
    if query.namespace.as_ref().is_some_and(|other| *other != namespace) {
        return Err(Failure::bad_request("the parameter `namespace` differs from the namespace in the path"));
    }

    // An earlier namespace with this name may have belonged to another team.
    let start = query.start(Timestamp::now()).map_err(Failure::bad_request)?;
    let since = start.max(logs.creation_time(&namespace).await?);

    let query = LogQuery { namespace: Some(namespace), since: Some(since.to_string()), ..query };
    logs.search(&query).await.map(Json)
}

fn read_query(parameters: Parameters) -> Result<LogQuery, Failure> {
    let Query(query) = parameters.map_err(|rejection| Failure::bad_request(rejection.body_text()))?;
    if !(1..=MAX_LINES).contains(&query.lines) {
        return Err(Failure::bad_request(format!("`lines` must be between 1 and {MAX_LINES}")));
    }
    Ok(query)
}

impl Logs {
    async fn creation_time(&self, name: &str) -> Result<Timestamp, Failure> {
        let namespace = find(Api::<Namespace>::all(self.client.clone()), name).await;
        let namespace = namespace.map_err(|error| Failure::unavailable(describe(&error)))?;
        let created = namespace.and_then(|namespace| namespace.metadata.creation_timestamp);
        created
            .map(|time| time.0)
            .ok_or_else(|| Failure::not_found(format!("the namespace `{name}` does not exist")))
    }

    /// The node agent rewrites the file when the masters change.
    fn servers(&self) -> anyhow::Result<BTreeMap<String, IpAddr>> {
        Ok(serde_json::from_slice(&std::fs::read(&self.servers_file)?)?)
    }

    async fn search(&self, query: &LogQuery) -> Result<LogList, Failure> {
        let servers = self.servers().map_err(|error| Failure::unavailable(describe(&error)))?;
        if servers.is_empty() {
            return Err(Failure::not_found(
                "logs are not collected, because `log-server` is disabled in the blueprint",
            ));
        }

        let searches = servers.iter().map(|(master, address)| async move {
            let found = remote::search(&self.connector, *address, query).await;
            found.with_context(|| format!("the logs on {master} were not searched"))
        });
        combine(join_all(searches).await, query.lines)
    }
}

/// One master's answer is enough. The failures of the others become warnings.
fn combine(answers: Vec<anyhow::Result<LogList>>, lines: u32) -> Result<LogList, Failure> {
    let (lists, errors): (Vec<LogList>, Vec<anyhow::Error>) = answers.into_iter().partition_result();
    for error in &errors {
        if let Some(Refusal::InvalidQuery(message)) = error.downcast_ref::<Refusal>() {
            return Err(Failure::bad_request(message.clone()));
        }
    }

    let failures: Vec<String> = errors.iter().map(describe).collect();
    if lists.is_empty() {
        return Err(Failure::unavailable(failures.join("; ")));
    }

    let mut merged = LogList::merge(lists, lines);
    merged.warnings.extend(failures);
    Ok(merged)
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;
    use http::StatusCode;

    use super::*;

    #[test]
    fn search_fails_only_for_an_invalid_query_or_without_any_master() {
        let down = || Err(anyhow!("no connection"));
        let invalid = anyhow!(Refusal::InvalidQuery("unclosed group".to_owned())).context("masters-2");

        let partial = combine(vec![down(), Ok(LogList::default())], 1).unwrap();
        assert!(partial.warnings.contains("no connection"));
        assert_eq!(combine(vec![down(), down()], 1).unwrap_err().code, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(combine(vec![down(), Err(invalid)], 1).unwrap_err().code, StatusCode::BAD_REQUEST);
    }

    #[test]
    fn stack_renders_the_addresses_of_the_log_servers() {
        let text = crate::rendered::live_file("observability-api", "log-servers.json");
        let servers: BTreeMap<String, IpAddr> = serde_json::from_str(&text).unwrap();
        assert_eq!(servers["masters-1"], IpAddr::from([192, 0, 2, 1]));
    }
}
