//! The log server of a master. It receives the lines of every node's forwarder, stores them, and answers searches.
//!
//! The forwarders are rsyslog. [`decode`] turns their lines into entries, [`store`] writes and prunes those, and [`search`]
//! reads them. The API's searches reach all masters through [`remote`]. The CLI can also run a search over SSH.

mod decode;
pub(crate) mod remote;
mod search;
mod store;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use castrum_kube_api::logs::LogQuery;
use castrum_kube_runtime::server::accept_tls;
use castrum_kube_runtime::status::StatusFile;
use castrum_kube_runtime::tls::TlsFiles;
use castrum_kube_runtime::wire::{self, ServerStream};
use castrum_model::names::NodeName;
use k8s_openapi::jiff::Timestamp;
use tokio::io::{AsyncReadExt as _, BufReader};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

use decode::Decoder;
use search::{Limits, Search};
use store::Store;

const DIRECTORY: &str = "/var/lib/castrum/logs";
const PORT: u16 = 6514;
/// The common name in a forwarder's certificate, before the name of its node.
const FORWARDER_PREFIX: &str = "castrum:log-forwarder:";
/// A forwarder has two connections. Those from before a power cut remain for a minute.
const CONNECTIONS_PER_NODE: usize = 8;
const READ_BYTES: usize = 64 << 10;
/// Above the forwarder's `maxMessageSize`.
const MAX_SENT_BYTES: usize = 512 << 10;
const PRUNE_INTERVAL: Duration = Duration::from_mins(10);

#[derive(clap::Subcommand)]
pub enum Command {
    /// Receive and store the logs of all nodes, and answer the API's searches
    Serve(Args),
    /// Search this master's logs. Reads the query from standard input, and prints the result, both as JSON
    Search,
}

#[derive(clap::Args)]
pub struct Args {
    /// How long a file is kept after its last line, such as `7d`
    #[arg(long, value_parser = store::parse_retention)]
    retention: Duration,
    /// The disk space for all logs
    #[arg(long)]
    max_size_mib: u64,
    #[command(flatten)]
    tls: TlsFiles,
}

pub async fn run(command: Command) -> Result<()> {
    match command {
        Command::Serve(args) => serve(args).await,
        Command::Search => {
            let query: LogQuery = serde_json::from_reader(std::io::stdin()).context("invalid query")?;
            let found = Search::new(query)?.run(Path::new(DIRECTORY), Limits::NONE)?;
            println!("{}", serde_json::to_string(&found)?);
            Ok(())
        }
    }
}

async fn serve(args: Args) -> Result<()> {
    let store = Store::new(PathBuf::from(DIRECTORY), args.retention, args.max_size_mib << 20);
    let receiver =
        Arc::new(Receiver { store: Mutex::new(store), connections: Slots::new(CONNECTIONS_PER_NODE) });
    let acceptor = args.tls.acceptor()?;

    let shared = Arc::clone(&receiver);
    let receive =
        accept_tls(&acceptor, PORT, |stream| async move { shared.receive(BufReader::new(stream)).await });
    let prune = async {
        StatusFile::new()?.report(&Ok(()))?;
        loop {
            lock(&receiver.store).prune();
            sleep(PRUNE_INTERVAL).await;
        }
    };

    // The status is written last, so that it is never `ok` for a port that is taken.
    tokio::select! {
        biased;
        result = receive => result,
        result = remote::serve(&acceptor) => result,
        result = prune => result,
    }
}

struct Receiver {
    store: Mutex<Store>,
    connections: Slots,
}

impl Receiver {
    /// The certificate names the node, so a node cannot write as another.
    async fn receive(&self, mut stream: ServerStream) -> Result<()> {
        let caller = wire::identify(&stream)?;
        let node: NodeName = caller.strip_prefix(FORWARDER_PREFIX).context("not a forwarder")?.parse()?;
        let _slot = self.connections.acquire(node.as_str()).await?;

        let mut decoder = Decoder::default();
        let outcome = self.store_lines(&node, &mut stream, &mut decoder).await;
        lock(&self.store).append(&node, decoder.finish());
        outcome
    }

    async fn store_lines(
        &self,
        node: &NodeName,
        stream: &mut ServerStream,
        decoder: &mut Decoder,
    ) -> Result<()> {
        let mut unread = Vec::new();
        loop {
            unread.reserve(READ_BYTES);
            if let Ok(count) = timeout(decode::PIECE_TIMEOUT, stream.read_buf(&mut unread)).await
                && count? == 0
            {
                return Ok(());
            }

            let complete = unread.iter().rposition(|&byte| byte == b'\n').map_or(0, |end| end + 1);
            let now = Timestamp::now();
            for line in unread[..complete].split(|&byte| byte == b'\n') {
                decoder.push(line, now);
            }
            unread.drain(..complete);

            lock(&self.store).append(node, decoder.take(now));
            ensure!(unread.len() <= MAX_SENT_BYTES, "{node} sent an endless line");
        }
    }
}

/// Limits the concurrent work of each client, so that one cannot starve the others.
pub(crate) struct Slots {
    per_client: usize,
    clients: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

impl Slots {
    pub fn new(per_client: usize) -> Self {
        Self { per_client, clients: Mutex::default() }
    }

    pub async fn acquire(&self, client: &str) -> Result<OwnedSemaphorePermit> {
        Ok(self.semaphore(client).acquire_owned().await?)
    }

    fn semaphore(&self, client: &str) -> Arc<Semaphore> {
        let mut clients = lock(&self.clients);
        if let Some(existing) = clients.get(client).and_then(Weak::upgrade) {
            return existing;
        }

        clients.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(self.per_client));
        clients.insert(client.to_owned(), Arc::downgrade(&semaphore));
        semaphore
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
