//! The server through which a node sends volumes to the target of their move, and reports their sizes to the masters.
//!
//! A connection has mutual TLS, and starts with one line of JSON in each direction. Rsync's protocol may follow.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use castrum_kube_api::moves::{MoveStage, VolumeMove};
use kube::Client;
use rustix::net::sockopt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, client, server};

use super::disks::{self, CopyState, Inventory};
use super::moves;
use super::node::Args;
use super::rsync;
use crate::server::accept_tls;
use crate::status::describe;

const PORT: u16 = 6450;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time between TCP keepalives. Rsync can be silent for long, so only they detect a power cut.
const KEEPALIVE: Duration = Duration::from_secs(5);
const MAX_LINE_BYTES: u64 = 1 << 20;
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
}

#[derive(Serialize, Deserialize)]
pub struct Usage {
    pub free_bytes: u64,
    /// The volumes that the node has mounted, with their disk space in bytes if it was measured.
    pub volumes: BTreeMap<String, Option<u64>>,
}

/// Sends a request. Returns the response and the connection.
pub async fn call<T: DeserializeOwned>(
    connector: &TlsConnector,
    address: IpAddr,
    request: &Request,
) -> Result<(T, BufReader<client::TlsStream<TcpStream>>)> {
    let connect = async {
        let socket = TcpStream::connect((address, PORT)).await?;
        configure(&socket)?;
        connector.connect(address.into(), socket).await
    };
    let stream = timeout(CONNECT_TIMEOUT, connect).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let mut stream =
        BufReader::new(stream.with_context(|| format!("failed to connect to {address}:{PORT}"))?);

    write_line(&mut stream, request).await?;
    let response: Result<T, String> = read_line(&mut stream).await?;
    Ok((response.map_err(|refusal| anyhow!(refusal))?, stream))
}

pub async fn serve(args: Arc<Args>, client: Client) -> Result<()> {
    let acceptor = args.tls.acceptor()?;
    accept_tls(&acceptor, PORT, |stream| async move { respond(&args, &client, stream).await }).await
}

async fn respond(args: &Args, client: &Client, stream: server::TlsStream<TcpStream>) -> Result<()> {
    let (socket, session) = stream.get_ref();
    configure(socket)?;
    let caller = common_name(session).context("the caller's certificate has no name")?;

    let mut stream = BufReader::new(stream);
    match timeout(CONNECT_TIMEOUT, read_line(&mut stream)).await?? {
        Request::Usage { measure } => {
            let usage = usage(args, &caller, measure).await;
            write_line(&mut stream, &usage.as_ref().map_err(describe)).await
        }
        Request::Read { volume } => {
            let directory = readable_directory(args, client, &caller, &volume).await;
            write_line(&mut stream, &directory.as_ref().map(drop).map_err(describe)).await?;
            rsync::send(&args.rsync, &directory?, stream).await
        }
    }
}

fn common_name(session: &rustls::ServerConnection) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(session.peer_certificates()?.first()?).ok()?;
    let name = certificate.subject().iter_common_name().next()?;
    Some(name.as_str().ok()?.to_owned())
}

async fn readable_directory(args: &Args, client: &Client, caller: &str, volume: &str) -> Result<PathBuf> {
    let moves = moves::unfinished(client).await?;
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
    inventory
        .get(state, volume)
        .cloned()
        .with_context(|| format!("{} has no directory for {volume}", args.node))
}

async fn usage(args: &Args, caller: &str, measure: bool) -> Result<Usage> {
    ensure!(caller == MASTER, "only masters may list volumes");
    let inventory = Inventory::read(&args.disks)?;
    inventory.ensure_complete()?;

    let mut volumes = BTreeMap::new();
    for (name, directory) in inventory.in_state(CopyState::Active) {
        volumes.insert(name.clone(), if measure { disk_usage(directory).await } else { None });
    }
    Ok(Usage { free_bytes: inventory.free_bytes(), volumes })
}

/// Ignores the exit code, because `du` fails if a pod deletes a file meanwhile.
pub(super) async fn disk_usage(directory: &Path) -> Option<u64> {
    let output = Command::new("du").arg("-skx").arg(directory).output().await.ok()?;
    let kibibytes: u64 = String::from_utf8_lossy(&output.stdout).split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

fn configure(socket: &TcpStream) -> std::io::Result<()> {
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE)?;
    socket.set_nodelay(true)
}

async fn write_line(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> Result<()> {
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await?;
    Ok(stream.flush().await?)
}

async fn read_line<T: DeserializeOwned>(stream: impl AsyncBufRead + Unpin) -> Result<T> {
    let mut line = String::new();
    stream.take(MAX_LINE_BYTES).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}
