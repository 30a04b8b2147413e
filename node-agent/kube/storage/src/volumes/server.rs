//! The server through which a node sends volumes to the target of their move, and reports their sizes to the masters.
//!
//! A connection has mutual TLS, and starts with one line of JSON in each direction. Rsync's protocol may follow.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use castrum_kube_api::moves::{MoveStage, VolumeMove};
use castrum_kube_runtime::server::accept_tls;
use castrum_kube_runtime::status::describe;
use castrum_kube_runtime::wire::{self, ClientStream, read_line, write_line};
use castrum_model::volumes::TrashedVolume;
use kube::Client;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, server};

use super::args::Args;
use super::changes::{BaselineId, Baselines, Changes, MAX_LIST_BYTES};
use super::disks::{self, CopyState, DATA_DIRECTORY, Inventory};
use super::{move_objects, rsync, trash};

const PORT: u16 = 6450;
/// The common names in the certificates of a master, and of a node before its name.
const MASTER: &str = "castrum:volume-provisioner";
const NODE_PREFIX: &str = "castrum:local-volumes:";

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// The response is a [`Usage`].
    Usage {
        measure: bool,
    },
    Read {
        volume: String,
    },
    /// The response is a [`ChangesHeader`], followed by the list.
    Changes {
        volume: String,
        since: Option<BaselineId>,
    },
}

#[derive(Serialize, Deserialize)]
struct ChangesHeader {
    list_bytes: Option<usize>,
    next: Option<BaselineId>,
}

#[derive(Serialize, Deserialize)]
pub struct Usage {
    pub free_bytes: u64,
    /// The volumes that the node has mounted, with their disk space in bytes if it was measured.
    pub volumes: BTreeMap<String, Option<u64>>,
    #[serde(default)]
    pub trash: Vec<TrashedVolume>,
}

/// Sends a request. Returns the response and the connection.
pub async fn call<T: DeserializeOwned>(
    connector: &TlsConnector,
    address: IpAddr,
    request: &Request,
) -> Result<(T, ClientStream)> {
    let mut stream = wire::connect(connector, address, PORT).await?;
    write_line(&mut stream, request).await?;
    let response: Result<T, String> = read_line(&mut stream).await?;
    Ok((response.map_err(|refusal| anyhow!(refusal))?, stream))
}

/// Asks the source of a move which files of `volume` may have changed.
pub async fn request_changes(
    connector: &TlsConnector,
    source: IpAddr,
    volume: String,
    since: Option<BaselineId>,
) -> Result<Changes> {
    let (ChangesHeader { list_bytes, next }, mut stream) =
        call(connector, source, &Request::Changes { volume, since }).await?;
    let Some(length) = list_bytes else { return Ok(Changes { paths: None, next }) };

    ensure!(length <= MAX_LIST_BYTES, "the list of changes is too long");
    let mut paths = vec![0; length];
    stream.read_exact(&mut paths).await?;
    Ok(Changes { paths: Some(paths), next })
}

pub async fn serve(args: Arc<Args>, client: Client, baselines: Arc<Baselines>) -> Result<()> {
    let acceptor = args.tls.acceptor()?;
    accept_tls(&acceptor, PORT, |stream| async move { respond(&args, &client, &baselines, stream).await })
        .await
}

async fn respond(
    args: &Args,
    client: &Client,
    baselines: &Baselines,
    stream: server::TlsStream<TcpStream>,
) -> Result<()> {
    let mut stream = BufReader::new(stream);
    let (caller, request) = wire::read_request(&mut stream).await?;
    match request {
        Request::Usage { measure } => {
            let usage = usage(args, &caller, measure).await;
            write_line(&mut stream, &usage.as_ref().map_err(describe)).await
        }
        Request::Read { volume } => {
            let directory = readable_directory(args, client, &caller, &volume).await;
            write_line(&mut stream, &directory.as_ref().map(drop).map_err(describe)).await?;
            rsync::send(&args.rsync, &directory?.1, stream).await
        }
        Request::Changes { volume, since } => {
            let changes = async {
                let (state, directory) = readable_directory(args, client, &caller, &volume).await?;
                let is_mounted = state == CopyState::Active;
                baselines.changes(&volume, &directory.join(DATA_DIRECTORY), since, is_mounted).await
            };
            let changes = changes.await;
            let header = changes.as_ref().map(|changes| ChangesHeader {
                list_bytes: changes.paths.as_ref().map(Vec::len),
                next: changes.next,
            });
            write_line(&mut stream, &header.map_err(describe)).await?;
            stream.write_all(&changes?.paths.unwrap_or_default()).await?;
            Ok(stream.shutdown().await?)
        }
    }
}

async fn readable_directory(
    args: &Args,
    client: &Client,
    caller: &str,
    volume: &str,
) -> Result<(CopyState, PathBuf)> {
    let moves = move_objects::unfinished(client).await?;
    let granted = moves.iter().find(|other| {
        other.is_moving(volume)
            && other.spec.source == args.node
            && caller.strip_prefix(NODE_PREFIX) == Some(other.spec.target.as_str())
    });
    let state = match granted.map(VolumeMove::stage) {
        Some(MoveStage::Copying) => CopyState::Active,
        Some(MoveStage::Verifying) if disks::is_in_use(volume)? => bail!("{volume} is still mounted"),
        Some(MoveStage::Verifying) => CopyState::Frozen,
        _ => bail!("{volume} is not being moved to {caller}"),
    };
    let inventory = Inventory::read(&args.disks)?;
    let directory = inventory
        .get(state, volume)
        .with_context(|| format!("{} has no directory for {volume}", args.node))?;
    Ok((state, directory.clone()))
}

async fn usage(args: &Args, caller: &str, measure: bool) -> Result<Usage> {
    ensure!(caller == MASTER, "only masters may list volumes");
    let inventory = Inventory::read(&args.disks)?;
    inventory.ensure_complete()?;

    let mut volumes = BTreeMap::new();
    for (name, directory) in inventory.in_state(CopyState::Active) {
        volumes.insert(name.clone(), if measure { disks::disk_usage(directory, &[]).await } else { None });
    }
    if measure {
        trash::measure(&inventory).await;
    }
    Ok(Usage { free_bytes: trash::available_bytes(&inventory), volumes, trash: trash::list(&inventory) })
}
