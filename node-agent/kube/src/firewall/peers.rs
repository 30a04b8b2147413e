//! Carries the addresses of the cluster's machines from the masters' manifests to all nodes.
//!
//! An agent's own manifest cannot have them: a rollout holds it back, and an agent that is being removed gets no new one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use ipnet::Ipv4Net;
use itertools::Itertools;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, BufReader};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;
use tokio_rustls::TlsConnector;

use crate::tls::TlsFiles;
use crate::{server, wire};

pub(super) const PORT: u16 = 6457;
/// The time between two reads of a file, and between two attempts to connect.
const INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub struct PeerArgs {
    /// The JSON file with the addresses, which only masters have
    #[arg(long)]
    peers: PathBuf,
    #[command(flatten)]
    tls: TlsFiles,
}

#[derive(Clone, Serialize, Deserialize)]
struct Peers {
    cluster: Vec<Ipv4Net>,
    masters: Vec<Ipv4Net>,
    hypervisors: Vec<Ipv4Net>,
}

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
async fn watch_file(path: &Path, changed: impl Fn(Option<Peers>)) {
    let mut text = String::new();
    loop {
        text = next_text(path, &text).await;
        changed(serde_json::from_str(&text).ok());
    }
}

pub async fn serve(args: PeerArgs) -> Result<()> {
    let acceptor = args.tls.acceptor()?;
    let (publish, peers) = watch::channel(None);
    let respond = move |stream| send_changes(BufReader::new(stream), peers);
    tokio::select! {
        result = server::accept_tls(&acceptor, PORT, respond) => result,
        () = watch_file(&args.peers, |next| drop(publish.send_replace(next))) => Ok(()),
    }
}

async fn send_changes(
    mut stream: wire::ServerStream,
    mut peers: watch::Receiver<Option<Peers>>,
) -> Result<()> {
    wire::read_request::<()>(&mut stream).await?;
    loop {
        let current = peers.borrow_and_update().clone();
        wire::write_line(&mut stream, &current).await?;
        tokio::select! {
            changed = peers.changed() => changed?,
            _closed = stream.read_u8() => return Ok(()),
        }
    }
}

/// Follows all masters, because one that was off during an `apply` has an outdated list.
pub(super) struct Subscription<'a> {
    own_file: &'a Path,
    connector: TlsConnector,
    changed: Arc<Notify>,
    /// The list of each connected master. That of `own_file` has the key `None`.
    lists: RefCell<BTreeMap<Option<IpAddr>, Option<Peers>>>,
}

impl<'a> Subscription<'a> {
    pub(super) fn new(args: &'a PeerArgs, changed: Arc<Notify>) -> Result<Self> {
        Ok(Self {
            own_file: &args.peers,
            connector: args.tls.connector()?,
            changed,
            lists: RefCell::default(),
        })
    }

    /// `None` while there is no list.
    pub(super) fn rules(&self) -> Option<String> {
        let lists = self.lists.borrow();
        let lists: Vec<_> = lists.values().flatten().collect();
        (!lists.is_empty()).then(|| rules(&lists))
    }

    /// Never returns.
    pub(super) async fn run(&self, masters: &Path) {
        tokio::join!(watch_file(self.own_file, |peers| self.set(None, peers)), self.follow_all(masters));
    }

    async fn follow_all(&self, masters: &Path) {
        loop {
            let text = read(masters);
            let addresses = text.split_whitespace().filter_map(|address| address.parse().ok());
            tokio::select! {
                _ = join_all(addresses.map(|master| self.follow(master))) => sleep(INTERVAL).await,
                _ = next_text(masters, &text) => {}
            }
            self.lists.borrow_mut().retain(|master, _| master.is_none());
        }
    }

    async fn follow(&self, master: IpAddr) {
        loop {
            // The saved rules stay in force, so a lost master is no fault of this node.
            let _ = self.receive(master).await;
            self.lists.borrow_mut().remove(&Some(master));
            sleep(INTERVAL).await;
        }
    }

    async fn receive(&self, master: IpAddr) -> Result<()> {
        let mut stream = wire::connect(&self.connector, master, PORT).await?;
        wire::write_line(&mut stream, &()).await?;
        loop {
            self.set(Some(master), wire::read_line(&mut stream).await?);
        }
    }

    fn set(&self, master: Option<IpAddr>, peers: Option<Peers>) {
        self.lists.borrow_mut().insert(master, peers);
        self.changed.notify_one();
    }
}

/// Extends the stack's chains to admit the machines that any of `lists` has.
fn rules(lists: &[&Peers]) -> String {
    let chain = |name: &str, select: fn(&Peers) -> &Vec<Ipv4Net>| {
        let ranges = Ipv4Net::aggregate(&lists.iter().copied().flat_map(select).copied().collect());
        if ranges.is_empty() {
            return String::new();
        }
        format!("chain {name} {{ ip saddr {{ {} }} accept; }}\n", ranges.iter().join(", "))
    };
    chain("from_cluster", |peers| &peers.cluster)
        + &chain("from_masters", |peers| &peers.masters)
        + &chain("exempt", |peers| &peers.hypervisors)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::from_yaml;

    #[test]
    fn outdated_master_does_not_shut_out_a_new_node() {
        let old: Peers = from_yaml("{cluster: [10.0.0.2/32], masters: [], hypervisors: []}");
        let new: Peers = from_yaml("{cluster: [10.0.0.2/31], masters: [], hypervisors: []}");
        assert_eq!(rules(&[&new, &old]), "chain from_cluster { ip saddr { 10.0.0.2/31 } accept; }\n");
    }
}
