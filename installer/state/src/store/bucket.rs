//! A state backend in an object store: S3 and compatible stores, Google Cloud Storage, or Azure Blob Storage.
//!
//! Credentials come from the cloud's provider or from the environment, and never from a blueprint.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use castrum_backup::bucket::{BucketBuilder, BucketError, BucketErrorKind, Limits, Location};
use castrum_backup::storage::{self, Storage};
use castrum_config::blueprint::{ObjectStoreKind, StateBackendConfig};
use castrum_input::limits;
use castrum_provider::Failure;
use futures_util::TryStreamExt as _;
use object_store::path::Path;
use object_store::{Certificate, ClientOptions, Error, ObjectStore, ObjectStoreExt as _, PutMode, PutResult};

use super::backend::{BackendError, ObjectVersion, StateBackend, StoredObject, WriteCondition};
use super::credentials;
use crate::text::chain;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Requests fail fast, because lease renewal has a deadline and does its own retries.
const LIMITS: Limits = Limits {
    connect: REQUEST_TIMEOUT,
    silence: REQUEST_TIMEOUT,
    attempt: REQUEST_TIMEOUT,
    retries: 2,
    max_backoff: Duration::from_millis(400),
    retry_for: REQUEST_TIMEOUT,
};

/// A state backend that keeps its objects under one prefix of an object store bucket.
pub struct Bucket {
    name: String,
    prefix: Path,
    store: Arc<dyn ObjectStore>,
    /// Whether the store compares `If-Match` with the entity tag without its quotes, as many releases of Ceph do.
    wants_bare_etags: AtomicBool,
}

impl Bucket {
    /// Configures the blueprint's bucket with credentials from the environment. Sends no request.
    pub fn open(state: &StateBackendConfig) -> Result<Self, BackendError> {
        let builder = builder(state, state.to_string())?;
        let store = builder.build(&LIMITS).map_err(|error| misconfigured(state, &error))?;
        Ok(Self::from_store(store, state.to_string(), builder.location().prefix()))
    }

    /// Configures the backup store beside the state. Sends no request.
    pub fn backup_storage(state: &StateBackendConfig) -> Result<Arc<dyn Storage>, BackendError> {
        let builder = builder(state, format!("{state}/backups"))?;
        storage::in_bucket(&builder).map_err(|error| misconfigured(state, &error))
    }

    /// Uses `prefix` in `store`. `name` identifies the backend in messages.
    pub fn from_store(store: Arc<dyn ObjectStore>, name: String, prefix: Path) -> Self {
        Self { name, prefix, store, wants_bare_etags: AtomicBool::new(false) }
    }

    fn path(&self, name: &str) -> Path {
        name.split('/').fold(self.prefix.clone(), Path::join)
    }

    /// The result of a request for the object `name`, or `None` if the object does not exist.
    fn if_present<T>(&self, name: &str, result: Result<T, Error>) -> Result<Option<T>, BackendError> {
        match result {
            Err(error) if BucketError::from(&error).kind == BucketErrorKind::Absent => Ok(None),
            result => result.map(Some).map_err(|error| self.failed(name, &error)),
        }
    }

    fn failed(&self, name: &str, error: &Error) -> BackendError {
        let backend = self.name.clone();
        let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
        if let Some(Failure { class, message, hint, .. }) = causes.find_map(|cause| cause.downcast_ref()) {
            let cause = hint.as_ref().map_or_else(|| message.clone(), |hint| format!("{message} ({hint})"));
            return if class.is_retryable() {
                BackendError::Unreachable { backend, cause, fix: None }
            } else {
                BackendError::Refused { backend, cause, fix: None }
            };
        }

        let BucketError { kind, cause, fix } = BucketError::from(error);
        match kind {
            BucketErrorKind::Conflict => BackendError::Conflict { name: name.to_owned() },
            BucketErrorKind::Absent | BucketErrorKind::Refused => {
                BackendError::Refused { backend, cause, fix }
            }
            BucketErrorKind::Unreachable => BackendError::Unreachable { backend, cause, fix },
        }
    }

    /// Replaces an object that still has `version`.
    ///
    /// A store gets bare entity tags only after it has refused the current one in quotes. Another store might ignore a
    /// condition without quotes, and write anyway.
    async fn update(&self, path: &Path, bytes: Bytes, version: ObjectVersion) -> Result<PutResult, Error> {
        let put = |version| self.store.put_opts(path, bytes.clone().into(), PutMode::Update(version).into());
        let bare_etag = version.e_tag.as_ref().map(|e_tag| e_tag.trim_matches('"').to_owned());
        let bare = ObjectVersion { e_tag: bare_etag, ..version.clone() };
        if self.wants_bare_etags.load(Ordering::Relaxed) {
            return put(bare).await;
        }

        let quoted = put(version.clone()).await;
        let is_refused = matches!(quoted, Err(Error::Precondition { .. }));
        if !is_refused || !self.store.head(path).await.is_ok_and(|stored| stored.e_tag == version.e_tag) {
            return quoted;
        }

        let written = put(bare).await?;
        self.wants_bare_etags.store(true, Ordering::Relaxed);
        Ok(written)
    }
}

#[async_trait]
impl StateBackend for Bucket {
    fn name(&self) -> String {
        self.name.clone()
    }

    async fn read(&self, name: &str) -> Result<Option<StoredObject>, BackendError> {
        let Some(got) = self.if_present(name, self.store.get(&self.path(name)).await)? else {
            return Ok(None);
        };
        limits::STATE.check(got.meta.size).map_err(|error| BackendError::Corrupt {
            backend: self.name(),
            name: name.to_owned(),
            cause: error.to_string(),
        })?;

        let version = ObjectVersion { e_tag: got.meta.e_tag.clone(), version: got.meta.version.clone() };
        let bytes = got.bytes().await.map_err(|error| self.failed(name, &error))?;
        Ok(Some(StoredObject { bytes, version }))
    }

    async fn write(
        &self,
        name: &str,
        bytes: Bytes,
        when: WriteCondition,
    ) -> Result<ObjectVersion, BackendError> {
        let path = self.path(name);
        let put = match when {
            WriteCondition::Absent => self.store.put_opts(&path, bytes.into(), PutMode::Create.into()).await,
            WriteCondition::Matches(version) => self.update(&path, bytes, version).await,
        };
        put.map(ObjectVersion::from).map_err(|error| self.failed(name, &error))
    }

    async fn list(&self, prefix: &str) -> Result<Vec<String>, BackendError> {
        let listed = self.store.list(Some(&self.path(prefix))).try_collect().await;
        let all: Vec<_> = listed.map_err(|error| self.failed(prefix, &error))?;

        let relative_name = |path: &Path| -> Option<String> {
            let parts: Vec<_> =
                path.prefix_match(&self.prefix)?.map(|part| part.as_ref().to_owned()).collect();
            Some(parts.join("/"))
        };
        let mut names: Vec<_> = all.iter().filter_map(|meta| relative_name(&meta.location)).collect();
        names.sort();
        Ok(names)
    }

    async fn remove(&self, name: &str) -> Result<(), BackendError> {
        self.if_present(name, self.store.delete(&self.path(name)).await).map(drop)
    }
}

/// The CAs to trust besides the system's, or those in `SSL_CERT_FILE`.
fn extra_authorities(store: ObjectStoreKind) -> std::io::Result<Vec<Certificate>> {
    match std::env::var_os("AWS_CA_BUNDLE") {
        Some(path) if store == ObjectStoreKind::S3 && !path.is_empty() => {
            Ok(Certificate::from_pem_bundle(&limits::CONFIGURATION.read(path.as_ref())?)?)
        }
        _ => Ok(Vec::new()),
    }
}

/// `url` is a prefix in the bucket of the state.
fn builder(state: &StateBackendConfig, url: String) -> Result<BucketBuilder, BackendError> {
    let authorities = extra_authorities(state.store).map_err(|error| BackendError::Refused {
        backend: state.to_string(),
        cause: format!("cannot use the file in `AWS_CA_BUNDLE`: {error}"),
        fix: Some("let the variable name a PEM file, or unset it"),
    })?;
    let tls = authorities.into_iter().fold(ClientOptions::new(), ClientOptions::with_root_certificate);

    let location = Location { url, endpoint: state.endpoint.clone(), region: state.region.clone() };
    Ok(BucketBuilder::new(location, credentials::for_store(state.store), tls))
}

/// The library's text may contain a credential, so it is only matched.
fn misconfigured(state: &StateBackendConfig, error: &Error) -> BackendError {
    let problem =
        if chain(error).contains("Missing") { "lacks a required setting" } else { "has an invalid setting" };
    BackendError::Refused {
        backend: state.to_string(),
        cause: format!("the environment {problem}"),
        fix: Some("provide credentials as in docs/guides/state.md"),
    }
}
