//! Searches for the users of the API. The master that has the request asks the log servers of all masters.
//!
//! A connection has mutual TLS, and one line of JSON in each direction. The log server limits the cost of each search.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use castrum_kube_api::logs::{LogList, LogQuery};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::search::{Limits, Search};
use super::{DIRECTORY, Slots};
use crate::server::accept_tls;
use crate::status::describe;
use crate::wire::{self, ServerStream, write_line};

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

pub async fn search(connector: &TlsConnector, master: IpAddr, query: &LogQuery) -> Result<LogList> {
    let mut stream =
        timeout(CONNECT_TIMEOUT, wire::connect(connector, master, PORT)).await.context("no connection")??;
    write_line(&mut stream, query).await?;

    let mut line = String::new();
    timeout(RESPONSE_TIMEOUT, stream.take(MAX_RESPONSE_BYTES).read_line(&mut line))
        .await
        .context("no answer")??;
    let response: Result<LogList, String> = serde_json::from_str(&line)?;
    response.map_err(|refusal| anyhow!(refusal))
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

    let found = queue.search(query).await;
    let response = found.as_ref().map_err(describe);
    timeout(RESPONSE_TIMEOUT, write_line(&mut stream, &response)).await?
}

impl Queue {
    /// Namespaces take turns, so that the searches of one cannot keep those of another waiting.
    async fn search(&self, query: LogQuery) -> Result<LogList> {
        let namespace = query.namespace.clone().unwrap_or_default();
        let turn =
            async { anyhow::Ok((self.namespaces.acquire(&namespace).await?, self.running.acquire().await?)) };
        let _permits =
            timeout(QUEUE_TIMEOUT, turn).await.map_err(|_| anyhow!("too many searches are running"))??;

        spawn_blocking(move || Search::new(query)?.run(Path::new(DIRECTORY), LIMITS)).await?
    }
}
