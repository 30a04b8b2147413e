//! Carries the addresses and WireGuard keys of the cluster's machines from the masters' manifests to all nodes.
//!
//! An agent's own manifest cannot have them: a rollout holds it back, and an agent that is being removed gets no new one.
//! These connections stay outside the tunnel, so that a node which has missed a change of keys can catch up.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use castrum_kube_runtime::tls::TlsFiles;
use castrum_kube_runtime::{server, wire};
use castrum_model::wireguard::UNDERLAY_SEGMENT;
use futures_util::future::join_all;
use ipnet::Ipv4Net;
use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, BufReader};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;
use tokio_rustls::TlsConnector;

pub(crate) const PORT: u16 = 6457;
/// The time between two reads of a file, and between two attempts to connect.
const INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub struct PeerArgs {
    /// The JSON file with the addresses, which only masters have
    #[arg(long)]
    peers: PathBuf,
    #[command(flatten)]
    pub tls: TlsFiles,
}

pub(crate) type Peers = castrum_model::peers::Peers<Ipv4Net>;

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Returns the file's text once it differs from `known`.
async fn next_text(path: &Path, known: &str) -> String {
    loop {
        let text = read(path);
        if text != known {
            return text;
        }
        sleep(INTERVAL).await;
    }
}

/// Calls `changed` with each version of the file. Never returns.
pub(crate) async fn watch_file(path: &Path, changed: impl Fn(&str)) {
    let mut text = String::new();
    loop {
        text = next_text(path, &text).await;
        changed(&text);
    }
}

pub async fn serve(args: PeerArgs) -> Result<()> {
    let acceptor = args.tls.acceptor()?;
    let listener = server::listen(Ipv4Addr::UNSPECIFIED, PORT).await?;
    SockRef::from(&listener).set_tcp_mss(UNDERLAY_SEGMENT)?;

    let (publish, peers) = watch::channel(None);
    let respond = move |stream| send_changes(BufReader::new(stream), peers);
    tokio::select! {
        result = server::accept_tls_from(listener, &acceptor, respond) => result,
        () = watch_file(&args.peers, |text| drop(publish.send_replace(serde_json::from_str(text).ok()))) => Ok(()),
    }
}

async fn send_changes(
    mut stream: wire::ServerStream,
    mut peers: watch::Receiver<Option<Peers>>,
) -> Result<()> {
    let (caller, ()) = wire::read_request(&mut stream).await?;
    loop {
        let current = peers.borrow_and_update().clone();
        ensure!(current.as_ref().is_none_or(|current| current.admits(&caller)), "{caller} is not a node");
        wire::write_line(&mut stream, &current).await?;
        tokio::select! {
            changed = peers.changed() => changed?,
            _closed = stream.read_u8() => return Ok(()),
        }
    }
}

/// Follows all masters, because one that was off during an `apply` has an outdated list.
pub(crate) struct Subscription<'a> {
    own_file: &'a Path,
    connector: TlsConnector,
    changed: Arc<Notify>,
    /// The list of each connected master. That of `own_file` has the key `None`.
    lists: RefCell<BTreeMap<Option<Ipv4Addr>, Option<Peers>>>,
}

impl<'a> Subscription<'a> {
    pub fn new(args: &'a PeerArgs, changed: Arc<Notify>) -> Result<Self> {
        let connector = args.tls.connector()?;
        Ok(Self { own_file: &args.peers, connector, changed, lists: RefCell::default() })
    }

    /// Calls `read` with the current lists. There are none while no master is reachable.
    pub fn with_lists<T>(&self, read: impl FnOnce(&[&Peers]) -> T) -> T {
        read(&self.lists.borrow().values().flatten().collect::<Vec<_>>())
    }

    /// The addresses of the masters that this node has a connection to.
    pub fn connected_masters(&self) -> Vec<Ipv4Addr> {
        self.lists.borrow().keys().flatten().copied().collect()
    }

    /// Never returns. Each line of `masters` has a master's address, and the address at which this node dials it.
    pub async fn run(&self, masters: &Path) {
        let own = watch_file(self.own_file, |text| self.set(None, serde_json::from_str(text).ok()));
        tokio::join!(own, self.follow_all(masters));
    }

    async fn follow_all(&self, masters: &Path) {
        loop {
            let text = read(masters);
            let addresses = text.lines().filter_map(|line| {
                let (address, endpoint) = line.split_once(' ')?;
                address.parse().ok().zip(endpoint.parse().ok())
            });
            tokio::select! {
                _ = join_all(addresses.map(|(master, endpoint)| self.follow(master, endpoint))) => sleep(INTERVAL).await,
                _ = next_text(masters, &text) => {}
            }
            self.lists.borrow_mut().retain(|master, _| master.is_none());
        }
    }

    async fn follow(&self, master: Ipv4Addr, endpoint: Ipv4Addr) {
        loop {
            // The saved lists stay in force, so a lost master is no fault of this node.
            let _ = self.receive(master, endpoint).await;
            self.lists.borrow_mut().remove(&Some(master));
            sleep(INTERVAL).await;
        }
    }

    async fn receive(&self, master: Ipv4Addr, endpoint: Ipv4Addr) -> Result<()> {
        let mut stream = wire::connect_at(&self.connector, master.into(), (endpoint, PORT).into()).await?;
        wire::write_line(&mut stream, &()).await?;
        loop {
            self.set(Some(master), wire::read_line(&mut stream).await?);
        }
    }

    fn set(&self, master: Option<Ipv4Addr>, peers: Option<Peers>) {
        self.lists.borrow_mut().insert(master, peers);
        self.changed.notify_one();
    }
}
