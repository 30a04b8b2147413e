//! The HTTP server for iPXE, BMCs and imagers.
//!
//! | path | contents |
//! |---|---|
//! | `/boot.ipxe`, `/boot/MAC` | iPXE scripts. The second reveals the token while the host awaits the imager. |
//! | `/TOKEN/kernel`, `/TOKEN/initrd`, `/TOKEN/imager.iso` | The imager's boot files |
//! | `/TOKEN/...` | The protocol of [`castrum_imager`] |

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, SeekFrom};
use std::net::Ipv4Addr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{self, State};
use axum::http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HOST, RANGE};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use castrum_imager::{EVENTS_PATH, Event, HARDWARE_PATH, Hardware, IMAGE_PATH, Instruction, SEED_PATH};
use castrum_provider::BootStage;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use crate::media::{LOCAL_BOOT_SCRIPT, chain_script};
use crate::settings::Mac;

pub const SCRIPT_PATH: &str = "/boot.ipxe";
pub const ISO_PATH: &str = "/imager.iso";

/// The size of one read from a file. A download holds only a few of these in memory.
const CHUNK_BYTES: usize = 128 << 10;
const MAX_REQUEST_BYTES: usize = 1 << 20;
const MAX_UNLISTED_MACS: usize = 8;

/// What the servers learn about one host.
#[derive(Debug)]
pub enum Signal {
    Reached(BootStage),
    Hardware(Hardware, oneshot::Sender<Instruction>),
    Imager(Event),
}

/// One host that is being installed or erased.
pub struct Client {
    pub mac: Mac,
    /// Whether dnsmasq answers the host.
    pub pxe: bool,
    /// The address that dnsmasq leases to the host, in server mode.
    pub lease: Option<Ipv4Addr>,
    /// The iPXE script that boots the imager. `None` once the imager has finished.
    pub script: Option<String>,
    /// The files below the token, by path.
    pub files: BTreeMap<&'static str, PathBuf>,
    pub seed: Option<Bytes>,
    pub signals: mpsc::UnboundedSender<Signal>,
}

#[derive(Default)]
pub struct Clients {
    pub by_token: BTreeMap<String, Client>,
    /// Other hosts that asked dnsmasq for an address. One of them may be a host whose `bootMac` is wrong.
    pub unlisted_macs: BTreeSet<Mac>,
}

/// The clients, shared by the HTTP server, the reader of dnsmasq's log and the installations.
#[derive(Clone, Default)]
pub struct Registry(Arc<Mutex<Clients>>);

impl Registry {
    pub fn lock(&self) -> MutexGuard<'_, Clients> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn reached(&self, mac: &Mac, stage: BootStage) {
        let mut clients = self.lock();
        if let Some(client) = clients.by_token.values().find(|client| client.mac == *mac) {
            let _ = client.signals.send(Signal::Reached(stage));
        } else if clients.unlisted_macs.len() < MAX_UNLISTED_MACS {
            clients.unlisted_macs.insert(mac.clone());
        }
    }

    fn with_client<T>(&self, token: &str, read: impl FnOnce(&Client) -> T) -> Result<T, StatusCode> {
        self.lock().by_token.get(token).map(read).ok_or(StatusCode::NOT_FOUND)
    }

    fn script(&self, mac: &str) -> String {
        let Ok(mac) = mac.to_ascii_lowercase().parse::<Mac>() else {
            return LOCAL_BOOT_SCRIPT.to_owned();
        };
        self.reached(&mac, BootStage::Http);
        let clients = self.lock();
        let client = clients.by_token.values().find(|client| client.pxe && client.mac == mac);
        client.and_then(|client| client.script.clone()).unwrap_or_else(|| LOCAL_BOOT_SCRIPT.to_owned())
    }
}

/// Serves until the future is dropped, which also closes all connections. `axum::serve` has none of the settings below.
pub async fn serve(listener: TcpListener, registry: Registry) {
    let service = TowerToHyperService::new(router(registry));
    let mut server = http1::Builder::new();
    // The HTTP clients of some BMCs compare header names by case.
    server.timer(TokioTimer::new()).title_case_headers(true).max_buf_size(2 * CHUNK_BYTES);

    let mut connections = JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        connections.spawn(server.serve_connection(TokioIo::new(stream), service.clone()));
    }
}

type Segment = extract::Path<String>;

fn router(registry: Registry) -> Router {
    Router::new()
        .route(SCRIPT_PATH, get(first_script))
        .route("/boot/{mac}", get(async |registry: State<Registry>, mac: Segment| registry.script(&mac)))
        .route(&format!("/{{token}}{HARDWARE_PATH}"), post(hardware))
        .route(&format!("/{{token}}{EVENTS_PATH}"), post(event))
        .route(&format!("/{{token}}{SEED_PATH}"), get(seed))
        .fallback(get(file))
        .with_state(registry)
}

async fn first_script(headers: HeaderMap) -> Result<String, StatusCode> {
    let authority = headers.get(HOST).and_then(|value| value.to_str().ok());
    authority.map(chain_script).ok_or(StatusCode::BAD_REQUEST)
}

async fn hardware(registry: State<Registry>, token: Segment, body: Body) -> Result<Response, StatusCode> {
    let signals = registry.with_client(&token, |client| client.signals.clone())?;
    let (reply, instruction) = oneshot::channel();
    signals.send(Signal::Hardware(read_json(body).await?, reply)).map_err(|_| StatusCode::GONE)?;
    Ok(Json(instruction.await.map_err(|_| StatusCode::GONE)?).into_response())
}

async fn event(registry: State<Registry>, token: Segment, body: Body) -> Result<(), StatusCode> {
    let signals = registry.with_client(&token, |client| client.signals.clone())?;
    signals.send(Signal::Imager(read_json(body).await?)).map_err(|_| StatusCode::GONE)
}

async fn seed(registry: State<Registry>, token: Segment) -> Result<Bytes, StatusCode> {
    registry.with_client(&token, |client| client.seed.clone())?.ok_or(StatusCode::NOT_FOUND)
}

/// Unlike a route, this also accepts a path that starts with several slashes.
async fn file(registry: State<Registry>, uri: Uri, headers: HeaderMap) -> Result<Response, StatusCode> {
    let path = uri.path().trim_start_matches('/');
    let (token, path) = path.split_at(path.find('/').ok_or(StatusCode::NOT_FOUND)?);
    let file = registry.with_client(token, |client| client.files.get(path).cloned())?;
    let file = file.ok_or(StatusCode::NOT_FOUND)?;

    if path != IMAGE_PATH {
        let stage = if path == "/initrd" { BootStage::Kernel } else { BootStage::Http };
        registry.with_client(token, |client| drop(client.signals.send(Signal::Reached(stage))))?;
    }

    send_file(&file, &headers).await.map_err(|error| {
        eprintln!("failed to serve `{}`: {error}", file.display());
        StatusCode::INTERNAL_SERVER_ERROR
    })
}

/// The `Json` extractor would read the body before the token is checked.
async fn read_json<T: DeserializeOwned>(body: Body) -> Result<T, StatusCode> {
    let bytes = to_bytes(body, MAX_REQUEST_BYTES).await.map_err(|_| StatusCode::BAD_REQUEST)?;
    serde_json::from_slice(&bytes).map_err(|_| StatusCode::BAD_REQUEST)
}

/// Streams the file, or the requested range of it. The router omits the body of a response to `HEAD`.
async fn send_file(path: &Path, headers: &HeaderMap) -> io::Result<Response> {
    let mut file = tokio::fs::File::open(path).await?;
    let size = file.metadata().await?.len();

    let mut response = Response::builder().header(ACCEPT_RANGES, "bytes");
    let range = match headers.get(RANGE).and_then(|value| parse_range(value.to_str().ok()?, size)) {
        None => 0..size,
        Some(range) if range.is_empty() => {
            let headers = [(CONTENT_RANGE, format!("bytes */{size}"))];
            return Ok((StatusCode::RANGE_NOT_SATISFIABLE, headers).into_response());
        }
        Some(range) => {
            let content_range = format!("bytes {}-{}/{size}", range.start, range.end - 1);
            response = response.status(StatusCode::PARTIAL_CONTENT).header(CONTENT_RANGE, content_range);
            range
        }
    };

    let length = range.end - range.start;
    file.seek(SeekFrom::Start(range.start)).await?;
    let chunks = futures_util::stream::try_unfold(file.take(length), |mut file| async move {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let read = file.read_buf(&mut chunk).await?;
        io::Result::Ok((read > 0).then_some((chunk, file)))
    });

    let response = response.header(CONTENT_TYPE, "application/octet-stream").header(CONTENT_LENGTH, length);
    response.body(Body::from_stream(chunks)).map_err(io::Error::other)
}

/// Parses a `Range` header with one range (RFC 9110, section 14.1.2). The result is empty if it cannot be satisfied.
fn parse_range(header: &str, size: u64) -> Option<Range<u64>> {
    Some(match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", suffix) => size.saturating_sub(suffix.parse().ok()?)..size,
        (first, "") => first.parse().ok()?..size,
        (first, last) => first.parse().ok()?..size.min(last.parse::<u64>().ok()?.saturating_add(1)),
    })
}

#[cfg(test)]
mod tests {
    use axum::http::Request;
    use hyper::service::Service as _;

    use super::*;

    const MAC: &str = "52:54:00:00:00:0a";

    fn registry(iso: &Path) -> Registry {
        let client = Client {
            mac: MAC.parse().unwrap(),
            pxe: true,
            lease: None,
            script: Some("imager".to_owned()),
            files: [(ISO_PATH, iso.to_owned())].into(),
            seed: Some("secret".into()),
            signals: mpsc::unbounded_channel().0,
        };
        let registry = Registry::default();
        registry.lock().by_token.insert("token".to_owned(), client);
        registry
    }

    async fn get(registry: &Registry, path: &str, range: &str) -> (u16, String) {
        let request = Request::get(path).header(RANGE, range).body(Body::empty()).unwrap();
        let response = TowerToHyperService::new(router(registry.clone())).call(request).await.unwrap();
        let status = response.status().as_u16();
        (status, String::from_utf8_lossy(&to_bytes(response.into_body(), 1024).await.unwrap()).into_owned())
    }

    #[tokio::test]
    async fn files_are_served_in_ranges_and_only_with_the_token() {
        let iso = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(iso.path(), "0123456789").unwrap();
        let registry = registry(iso.path());
        for (range, status, body) in [
            ("", 200, "0123456789"),
            ("bytes=2-4", 206, "234"),
            ("bytes=8-", 206, "89"),
            ("bytes=-3", 206, "789"),
            ("bytes=8-99", 206, "89"),
            ("bytes=10-", 416, ""),
        ] {
            assert_eq!(
                get(&registry, "/token/imager.iso", range).await,
                (status, body.to_owned()),
                "{range}"
            );
        }
        assert_eq!(get(&registry, "/token/seed", "").await.1, "secret");
        for path in ["/other/seed", "/seed", "/token/../etc/passwd", "/"] {
            assert_eq!(get(&registry, path, "").await.0, 404, "{path}");
        }
    }

    #[tokio::test]
    async fn host_that_is_not_being_installed_boots_its_disk() {
        let registry = registry(Path::new(""));
        assert_eq!(get(&registry, "/boot/52%3A54%3A00%3A00%3A00%3A0a", "").await.1, "imager");
        assert_eq!(get(&registry, "/boot/52:54:00:00:00:0b", "").await.1, LOCAL_BOOT_SCRIPT);
        registry.lock().by_token.get_mut("token").unwrap().script = None;
        assert_eq!(get(&registry, &format!("/boot/{MAC}"), "").await.1, LOCAL_BOOT_SCRIPT);
    }
}
