//! Searches for the users of the API. The master that has the request asks the log servers of all masters.
//!
//! A connection has mutual TLS, and one line of JSON in each direction. The log server limits the cost of each search.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use castrum_kube_api::logs::{LogList, LogQuery};
use castrum_kube_runtime::server::accept_tls;
use castrum_kube_runtime::status::describe;
use castrum_kube_runtime::wire::{self, ServerStream, write_line};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::search::{Limits, Search};
use super::{DIRECTORY, Slots};

const PORT: u16 = 6515;
/// The common name of the only client. Forwarders have certificates from the same CA.
const READER: &str = "castrum:log-reader";
const CONCURRENT_SEARCHES: usize = 2;
const LIMITS: Limits = Limits { time: Duration::from_secs(10), bytes: 8 << 20 };
/// JSON has six bytes for a control character.
const MAX_RESPONSE_BYTES: u64 = 6 * LIMITS.bytes as u64 + (1 << 20);
/// A master that is down delays every search by this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const QUEUE_TIMEOUT: Duration = Duration::from_secs(12);
/// Below the CLI's limit for a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(25);

/// A log server's reason for returning no lines.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// Only the log server validates a query, within its limits: a short expression can take long to compile.
    #[error("{0}")]
    InvalidQuery(String),
    #[error("{0}")]
    Failed(String),
}

/// The error is a [`Refusal`] if the log server has answered.
pub async fn search(connector: &TlsConnector, master: IpAddr, query: &LogQuery) -> Result<LogList> {
    let mut stream =
        timeout(CONNECT_TIMEOUT, wire::connect(connector, master, PORT)).await.context("no connection")??;
    write_line(&mut stream, query).await?;

    let mut line = String::new();
    timeout(RESPONSE_TIMEOUT, stream.take(MAX_RESPONSE_BYTES).read_line(&mut line))
        .await
        .context("no answer")??;
    let response: Result<LogList, Refusal> = serde_json::from_str(&line)?;
    Ok(response?)
}

struct Queue {
    namespaces: Slots,
    running: Semaphore,
}

pub(super) async fn serve(acceptor: &TlsAcceptor) -> Result<()> {
    let queue = Arc::new(Queue { namespaces: Slots::new(1), running: Semaphore::new(CONCURRENT_SEARCHES) });
    accept_tls(acceptor, PORT, |stream| async move { respond(&queue, BufReader::new(stream)).await }).await
}

async fn respond(queue: &Queue, mut stream: ServerStream) -> Result<()> {
    ensure!(wire::identify(&stream)? == READER, "only the API may search");
    let (_, query): (_, LogQuery) = wire::read_request(&mut stream).await?;

    let response = queue.search(query).await;
    timeout(RESPONSE_TIMEOUT, write_line(&mut stream, &response)).await?
}

impl Queue {
    /// Namespaces take turns, so that the searches of one cannot keep those of another waiting.
    async fn search(&self, query: LogQuery) -> Result<LogList, Refusal> {
        let namespace = query.namespace.clone().unwrap_or_default();
        let turn =
            async { anyhow::Ok((self.namespaces.acquire(&namespace).await?, self.running.acquire().await?)) };
        let Ok(Ok(_permits)) = timeout(QUEUE_TIMEOUT, turn).await else {
            return Err(Refusal::Failed("too many searches are running".to_owned()));
        };

        let found = spawn_blocking(move || {
            let search = Search::new(query).map_err(|error| Refusal::InvalidQuery(describe(&error)))?;
            search.run(Path::new(DIRECTORY), LIMITS).map_err(|error| Refusal::Failed(describe(&error)))
        });
        found.await.map_err(|error| Refusal::Failed(error.to_string()))?
    }
}
