//! The port on which users push and delete images, with the protocol of the OCI distribution specification.
//!
//! The Kubernetes API authenticates and authorizes each request. No write is passed on to the registry: uploads wait in
//! a directory of their own until a tag is pushed, and only a verified, complete image then enters the registry. So a
//! slow or abandoned upload holds no lock, and leaves nothing behind.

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
use castrum_kube_api::images::Verb;
use castrum_kube_runtime::status::runtime_directory;
use castrum_kube_runtime::tls::{TlsFiles, direct_client};
use castrum_model::names::Digest;
use http::header::{ACCEPT, CONTENT_LENGTH, LOCATION, RANGE};
use http::request::Parts;
use http::{Method, StatusCode};
use k8s_openapi::api::authentication::v1::UserInfo;
use serde::Deserialize;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::client::Registry;
use crate::masters::Masters;
use crate::writer::Storage;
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
    uploads: Uploads,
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
    let server = Arc::new(Server {
        api: castrum_kube_runtime::api::client().await?,
        connections: Connections::default(),
        storage: storage.clone(),
        uploads: Uploads::open(storage.clone(), args.max_size_mib << 20)?,
        write_turn: Arc::default(),
        cleanup_turn: Arc::default(),
        stored: Registry::open(reader.clone(), READER_URL.to_owned()).await?,
        reader,
        masters,
        notifier: tls.client()?,
    });

    tokio::select! {
        result = listener::run(&server, tls.acceptor_with_optional_certificate()?, args.load_balanced) => result,
        () = server.uploads.expire_periodically() => Ok(()),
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
        certified: Option<UserInfo>,
        request: Request,
    ) -> Result<Response, Failure> {
        let (head, body) = request.into_parts();
        let user = match certified {
            Some(user) => user,
            None => access::authenticate(&self.api, &head.headers).await?,
        };

        let (repository, resource) = match Route::parse(head.uri.path())? {
            Route::Version => return Ok(StatusCode::OK.into_response()),
            Route::Copy if user.username.as_deref() == Some(PEER_USER) => {
                connection.assign_to(PEER_USER);
                return self.copy_from_peer(&read_document(body).await?).await;
            }
            Route::Copy => return Err(Failure::Denied("only a master may ask for a copy".to_owned())),
            Route::Images => return Ok(Json(self.list_images(&user).await?).into_response()),
            Route::Metrics if user.username.as_deref() == Some(METRICS_USER) => {
                connection.assign_to(METRICS_USER);
                return Ok(self.uploads.metrics().await?.into_response());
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
        match access::authorize(&self.api, &user, repository, verb).await {
            // This answer has no body. The client goes on to upload, and then shows why it is refused.
            Err(Failure::Denied(_)) if head.method == Method::HEAD => {
                return Ok(StatusCode::NOT_FOUND.into_response());
            }
            decision => decision?,
        }
        connection.assign_to(repository.split_once('/').map_or("", |(namespace, _)| namespace));

        match (&head.method, resource) {
            (&Method::HEAD, Resource::Blob(digest)) => match self.uploads.size(repository, &digest) {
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
                let id = self.uploads.begin(repository).await?;
                self.continue_upload(repository, &id, &head, body).await
            }
            (&Method::PATCH | &Method::PUT, Resource::Upload(id)) => {
                self.continue_upload(repository, &id, &head, body).await
            }
            (&Method::DELETE, Resource::Upload(id)) => {
                self.uploads.cancel(repository, &id);
                Ok(StatusCode::NO_CONTENT.into_response())
            }
            // It becomes part of the registry with the index that names it.
            (&Method::PUT, Resource::Manifest(digest)) => {
                let manifest = read_document(body).await?;
                let id = self.uploads.begin(repository).await?;
                self.uploads.append(repository, &id, manifest.into()).await?;
                self.uploads.finish(repository, &id, &digest).await?;
                Ok(created(repository, "manifests", &digest))
            }
            (&Method::PUT, Resource::Tag(tag)) => {
                let digest = self.push_tag(repository, tag, read_document(body).await?).await?;
                tracing::info!(
                    "{:?} pushed {repository}:{tag}@sha256:{digest}",
                    user.username.unwrap_or_default()
                );
                Ok(created(repository, "manifests", &digest))
            }
            (&Method::DELETE, Resource::Tag(tag)) => {
                let query =
                    Query::<DeletionQuery>::try_from_uri(&head.uri).map_err(|_| Failure::Unsupported)?;
                self.delete_tag(repository, tag, query.until.unwrap_or(u64::MAX)).await?;
                tracing::info!("{:?} deleted {repository}:{tag}", user.username.unwrap_or_default());
                Ok(StatusCode::ACCEPTED.into_response())
            }
            (&Method::DELETE, Resource::Manifest(_)) => Err(Failure::DeletionByDigest),
            _ => Err(Failure::Unsupported),
        }
    }

    /// Adds the body to an upload. A request with a digest is the last one.
    async fn continue_upload(
        &self,
        repository: &str,
        id: &Digest,
        head: &Parts,
        body: Body,
    ) -> Result<Response, Failure> {
        let query = Query::<UploadQuery>::try_from_uri(&head.uri).map_err(|_| Failure::InvalidDigest)?;
        let digest = query.digest.as_deref().map(parse_digest).transpose()?;
        let size = self.uploads.append(repository, id, body).await?;

        if let Some(digest) = digest {
            self.uploads.finish(repository, id, &digest).await?;
            return Ok(created(repository, "blobs", &digest));
        }
        let headers = [
            (LOCATION, format!("/v2/{repository}/blobs/uploads/{id}")),
            (RANGE, format!("0-{}", size.saturating_sub(1))),
        ];
        Ok((StatusCode::ACCEPTED, headers).into_response())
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
