//! The port on which images are pushed and deleted, with the protocol of the OCI distribution specification.
//!
//! Users connect directly, and the CLI with the keyring connects through SSH. No write is passed on to the registry:
//! uploads wait in a directory of their own until a tag is pushed, and only a verified, complete image then enters the
//! registry. So a slow or abandoned upload holds no lock, and leaves nothing behind.

mod access;
mod commit;
mod connections;
mod images;
mod listener;
mod manifest;
mod protocol;
mod uploads;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use axum::Json;
use axum::body::Body;
use axum::extract::{Query, Request};
use axum::response::{IntoResponse as _, Response};
use castrum_kube_api::images::{KEYRING_GROUP, Verb};
use castrum_kube_runtime::status::runtime_directory;
use castrum_kube_runtime::tls::{TlsFiles, direct_client};
use castrum_model::names::Digest;
use http::header::{ACCEPT, CONTENT_LENGTH, LOCATION, RANGE};
use http::request::Parts;
use http::{Method, StatusCode};
use serde::Deserialize;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::client::Registry;
use crate::masters::Masters;
use crate::writer::Storage;
use access::Caller;
use connections::{Connection, Connections};
use protocol::{DIGEST_HEADER, Failure, Resource, Route, parse_digest};
use uploads::{IDLE_TIMEOUT, Uploads};

/// The limit on a manifest, and on the message of another master.
const MAX_DOCUMENT_BYTES: usize = 1 << 20;
/// The common name in the certificate of each master's push port.
const PEER_USER: &str = "castrum:registry";
/// Only this user may read the metrics, because each request reads the sizes of all files.
const METRICS_USER: &str = "castrum:prometheus";
/// The URL of the read-only registry, whose client uses a Unix socket.
const READER_URL: &str = "http://registry";

#[derive(clap::Args)]
#[group(skip)]
pub struct Args {
    /// The PEM file with the CAs of the Kubernetes API
    #[arg(long)]
    api_ca: PathBuf,
    /// The PEM file with this role's certificate from such a CA, and its key
    #[arg(long)]
    api_identity: PathBuf,
    /// The limit on the size of all images and uploads
    #[arg(long)]
    max_size_mib: u64,
    /// A load balancer spreads the connections of a client over the masters
    #[arg(long)]
    load_balanced: bool,
}

struct Server {
    api: kube::Client,
    connections: Connections,
    storage: Storage,
    user_uploads: Arc<Uploads>,
    keyring_uploads: Arc<Uploads>,
    /// Writes queue here, where a request ends with its connection. Each waiter for the registry's file lock takes a
    /// thread, so many waiters would leave none for the holder of that lock.
    write_turn: Arc<Mutex<()>>,
    /// Listings and deletions are slow, so they queue here first. A push then waits for at most one deletion.
    cleanup_turn: Arc<Mutex<()>>,
    reader: reqwest::Client,
    /// The registry behind `reader`.
    stored: Registry,
    masters: Arc<Masters>,
    /// A client for this port of the other masters.
    notifier: reqwest::Client,
}

pub async fn run(args: Args, storage: &Storage, masters: Arc<Masters>) -> Result<()> {
    let tls = TlsFiles::new(args.api_ca, args.api_identity);
    let reader = direct_client().unix_socket(runtime_directory()?.join("socket")).build()?;
    let max_bytes = args.max_size_mib << 20;
    let server = Arc::new(Server {
        api: castrum_kube_runtime::api::client().await?,
        connections: Connections::default(),
        storage: storage.clone(),
        user_uploads: Uploads::of_users(storage.clone(), max_bytes)?.into(),
        keyring_uploads: Uploads::of_keyring(storage.clone(), max_bytes)?.into(),
        write_turn: Arc::default(),
        cleanup_turn: Arc::default(),
        stored: Registry::open(reader.clone(), READER_URL.to_owned()).await?,
        reader,
        masters,
        notifier: tls.client()?,
    });

    tokio::select! {
        result = listener::run(&server, tls.acceptor_with_optional_certificate()?, args.load_balanced) => result,
        () = server.user_uploads.expire_periodically() => Ok(()),
        () = server.keyring_uploads.expire_periodically() => Ok(()),
    }
}

#[derive(Deserialize)]
struct UploadQuery {
    digest: Option<String>,
}

#[derive(Deserialize)]
struct DeletionQuery {
    /// Keeps the pushes after this time, in Unix milliseconds.
    until: Option<u64>,
}

impl Server {
    /// `certified` is the user in the connection's client certificate.
    async fn respond(
        self: Arc<Self>,
        connection: Arc<Connection>,
        certified: Option<Caller>,
        request: Request,
    ) -> Result<Response, Failure> {
        let (head, body) = request.into_parts();
        let caller = match certified {
            Some(caller) => caller,
            None => access::authenticate(&self.api, &head.headers).await?,
        };

        let (repository, resource) = match Route::parse(head.uri.path())? {
            Route::Version => return Ok(StatusCode::OK.into_response()),
            Route::Copy if caller.name() == PEER_USER => {
                connection.assign_to(PEER_USER);
                return self.copy_from_peer(&read_document(body).await?).await;
            }
            Route::Copy => return Err(Failure::Denied("only a master may ask for a copy".to_owned())),
            Route::Images => return Ok(Json(self.list_images(&caller).await?).into_response()),
            Route::Metrics if caller.name() == METRICS_USER => {
                connection.assign_to(METRICS_USER);
                return Ok(self.user_uploads.metrics().await?.into_response());
            }
            Route::Metrics => return Err(Failure::Denied("only Prometheus may read the metrics".to_owned())),
            Route::Repository { name, resource } => (name, resource),
        };
        let is_read = matches!(head.method, Method::GET | Method::HEAD);
        let verb = match resource {
            _ if is_read => Verb::Pull,
            Resource::Tag(_) if head.method == Method::DELETE => Verb::Delete,
            _ => Verb::Push,
        };
        match access::authorize(&self.api, &caller, repository, verb).await {
            // This answer has no body. The client goes on to upload, and then shows why it is refused.
            Err(Failure::Denied(_)) if head.method == Method::HEAD => {
                return Ok(StatusCode::NOT_FOUND.into_response());
            }
            decision => decision?,
        }
        let namespace = repository.split_once('/').map_or("", |(namespace, _)| namespace);
        connection.assign_to(if caller.has_keyring { KEYRING_GROUP } else { namespace });
        let uploads = if caller.has_keyring { &self.keyring_uploads } else { &self.user_uploads };

        match (&head.method, resource) {
            (&Method::HEAD, Resource::Blob(digest)) => match uploads.size(repository, &digest) {
                Some(size) => {
                    Ok([(CONTENT_LENGTH, size.to_string()), (DIGEST_HEADER, format!("sha256:{digest}"))]
                        .into_response())
                }
                None => self.read(&head).await,
            },
            (_, Resource::Blob(_) | Resource::Manifest(_) | Resource::Tag(_)) if is_read => {
                self.read(&head).await
            }
            (_, Resource::Tags) if is_read => Ok(Json(self.list_tags(repository).await?).into_response()),
            // A request to mount another repository's blob starts an ordinary upload, as the specification allows.
            (&Method::POST, Resource::Uploads) => {
                let id = uploads.begin(repository).await?;
                continue_upload(uploads, repository, &id, &head, body).await
            }
            (&Method::PATCH | &Method::PUT, Resource::Upload(id)) => {
                continue_upload(uploads, repository, &id, &head, body).await
            }
            (&Method::DELETE, Resource::Upload(id)) => {
                uploads.cancel(repository, &id);
                Ok(StatusCode::NO_CONTENT.into_response())
            }
            // It becomes part of the registry with the index that names it.
            (&Method::PUT, Resource::Manifest(digest)) => {
                let manifest = read_document(body).await?;
                let id = uploads.begin(repository).await?;
                uploads.append(repository, &id, manifest.into()).await?;
                uploads.finish(repository, &id, &digest).await?;
                Ok(created(repository, "manifests", &digest))
            }
            (&Method::PUT, Resource::Tag(tag)) => {
                let digest = self.push_tag(uploads, repository, tag, read_document(body).await?).await?;
                tracing::info!("{:?} pushed {repository}:{tag}@sha256:{digest}", caller.name());
                Ok(created(repository, "manifests", &digest))
            }
            (&Method::DELETE, Resource::Tag(tag)) => {
                let query =
                    Query::<DeletionQuery>::try_from_uri(&head.uri).map_err(|_| Failure::Unsupported)?;
                self.delete_tag(repository, tag, query.until.unwrap_or(u64::MAX)).await?;
                tracing::info!("{:?} deleted {repository}:{tag}", caller.name());
                Ok(StatusCode::ACCEPTED.into_response())
            }
            (&Method::DELETE, Resource::Manifest(_)) => Err(Failure::DeletionByDigest),
            _ => Err(Failure::Unsupported),
        }
    }

    /// Asks the read-only registry, which shows a blob only in the repositories to which it was pushed.
    async fn read(&self, head: &Parts) -> Result<Response, Failure> {
        let mut request =
            self.reader.request(head.method.clone(), format!("{READER_URL}{}", head.uri.path()));
        for (name, value) in head.headers.iter().filter(|(name, _)| [ACCEPT, RANGE].contains(name)) {
            request = request.header(name, value);
        }
        let response = request.send().await.context("failed to read the registry")?;
        Ok(Response::<reqwest::Body>::from(response).into_response())
    }
}

/// Adds the body to an upload. A request with a digest is the last one.
async fn continue_upload(
    uploads: &Uploads,
    repository: &str,
    id: &Digest,
    head: &Parts,
    body: Body,
) -> Result<Response, Failure> {
    let query = Query::<UploadQuery>::try_from_uri(&head.uri).map_err(|_| Failure::InvalidDigest)?;
    let digest = query.digest.as_deref().map(parse_digest).transpose()?;
    let size = uploads.append(repository, id, body).await?;

    if let Some(digest) = digest {
        uploads.finish(repository, id, &digest).await?;
        return Ok(created(repository, "blobs", &digest));
    }
    let headers = [
        (LOCATION, format!("/v2/{repository}/blobs/uploads/{id}")),
        (RANGE, format!("0-{}", size.saturating_sub(1))),
    ];
    Ok((StatusCode::ACCEPTED, headers).into_response())
}

async fn read_document(body: Body) -> Result<bytes::Bytes, Failure> {
    let read = timeout(IDLE_TIMEOUT, axum::body::to_bytes(body, MAX_DOCUMENT_BYTES)).await;
    read.ok()
        .and_then(Result::ok)
        .ok_or_else(|| Failure::InvalidManifest("it is incomplete, or larger than 1 MiB".to_owned()))
}

fn created(repository: &str, collection: &str, digest: &Digest) -> Response {
    let headers = [
        (LOCATION, format!("/v2/{repository}/{collection}/sha256:{digest}")),
        (DIGEST_HEADER, format!("sha256:{digest}")),
    ];
    (StatusCode::CREATED, headers).into_response()
}
