//! The paths and errors of the OCI distribution specification.

use axum::Json;
use axum::response::{IntoResponse, Response};
use castrum_kube_api::images::{IMAGES_PATH, is_repository, is_tag};
use castrum_kube_runtime::status::describe;
use castrum_model::names::Digest;
use http::header::WWW_AUTHENTICATE;
use http::{HeaderName, HeaderValue, StatusCode};
use serde_json::json;

pub const DIGEST_HEADER: HeaderName = HeaderName::from_static("docker-content-digest");
/// Here one master asks another to copy a push.
pub const COPY_PATH: &str = "/castrum/copy";

#[derive(Debug, PartialEq, Eq)]
pub enum Route<'a> {
    Version,
    Copy,
    Images,
    Metrics,
    Repository { name: &'a str, resource: Resource<'a> },
}

#[derive(Debug, PartialEq, Eq)]
pub enum Resource<'a> {
    Blob(Digest),
    Uploads,
    Upload(Digest),
    Manifest(Digest),
    Tag(&'a str),
    Tags,
}

impl<'a> Route<'a> {
    /// Verifies every part of the path, so that the registry cannot read it as that of another repository.
    pub fn parse(path: &'a str) -> Result<Self, Failure> {
        let rest = match path {
            "/v2" | "/v2/" => return Ok(Self::Version),
            COPY_PATH => return Ok(Self::Copy),
            IMAGES_PATH => return Ok(Self::Images),
            "/metrics" => return Ok(Self::Metrics),
            _ => path.strip_prefix("/v2/").ok_or(Failure::Unsupported)?,
        };

        let (parent, last) = rest.rsplit_once('/').ok_or(Failure::Unsupported)?;
        let (name, resource) = if let Some(name) = parent.strip_suffix("/blobs/uploads") {
            let upload = || last.parse().map(Resource::Upload).map_err(|_| Failure::UnknownUpload);
            (name, if last.is_empty() { Resource::Uploads } else { upload()? })
        } else {
            let (name, collection) = parent.rsplit_once('/').ok_or(Failure::Unsupported)?;
            (name, Resource::parse(collection, last)?)
        };

        if is_repository(name) { Ok(Self::Repository { name, resource }) } else { Err(Failure::InvalidName) }
    }
}

impl<'a> Resource<'a> {
    fn parse(collection: &str, name: &'a str) -> Result<Self, Failure> {
        match collection {
            "blobs" => parse_digest(name).map(Self::Blob),
            "manifests" if name.contains(':') => parse_digest(name).map(Self::Manifest),
            "manifests" if is_tag(name) => Ok(Self::Tag(name)),
            "manifests" => Err(Failure::InvalidTag),
            "tags" if name == "list" => Ok(Self::Tags),
            _ => Err(Failure::Unsupported),
        }
    }
}

pub fn parse_digest(text: &str) -> Result<Digest, Failure> {
    text.strip_prefix("sha256:").and_then(|hex| hex.parse().ok()).ok_or(Failure::InvalidDigest)
}

/// Why a request is refused. Clients show the message.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("log in with any user name, and a valid token of the Kubernetes API as the password")]
    Unauthenticated,
    #[error("{0}")]
    Denied(String),
    #[error(
        "a repository has at most 200 characters: lowercase letters and digits, joined by one of `._-/`, and no dot in its first part"
    )]
    InvalidName,
    #[error("a tag has at most 100 letters, digits and `._-`, and begins with a letter or digit")]
    InvalidTag,
    #[error("the digest is not the SHA-256 of the content")]
    InvalidDigest,
    #[error("the manifest is refused: {0}")]
    InvalidManifest(String),
    #[error("the manifest needs sha256:{0}, which was not pushed to this repository")]
    UnknownBlob(Digest),
    #[error("the upload has expired, or began on another master; push again")]
    UnknownUpload,
    #[error("the repository has no images; `castrum image list` shows the others")]
    UnknownRepository,
    #[error("the repository has no such tag; `castrum image list` shows the images")]
    UnknownTag,
    #[error(
        "the registry is full: find your old images with `castrum image list`, and remove them with `castrum image \
         delete`; or ask an administrator to raise `stack.settings.registry.maxSizeMiB`, or for larger disks"
    )]
    Full,
    #[error(
        "an image cannot be deleted by its digest, which skopeo sends even for a tag; use `castrum image delete \
         NAME:TAG` or `crane delete`"
    )]
    DeletionByDigest,
    #[error("this port only pushes, pulls and deletes images; `castrum image list` lists them")]
    Unsupported,
    #[error("{}", describe(.0))]
    Internal(#[from] anyhow::Error),
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let (status, code) = match self {
            Self::Unauthenticated => (StatusCode::UNAUTHORIZED, "UNAUTHORIZED"),
            Self::Denied(_) => (StatusCode::FORBIDDEN, "DENIED"),
            Self::InvalidName => (StatusCode::BAD_REQUEST, "NAME_INVALID"),
            Self::InvalidTag => (StatusCode::BAD_REQUEST, "TAG_INVALID"),
            Self::InvalidDigest => (StatusCode::BAD_REQUEST, "DIGEST_INVALID"),
            Self::InvalidManifest(_) => (StatusCode::BAD_REQUEST, "MANIFEST_INVALID"),
            Self::UnknownBlob(_) => (StatusCode::BAD_REQUEST, "MANIFEST_BLOB_UNKNOWN"),
            Self::UnknownUpload => (StatusCode::NOT_FOUND, "BLOB_UPLOAD_UNKNOWN"),
            Self::UnknownRepository => (StatusCode::NOT_FOUND, "NAME_UNKNOWN"),
            Self::UnknownTag => (StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN"),
            Self::Full => (StatusCode::PAYLOAD_TOO_LARGE, "SIZE_INVALID"),
            Self::DeletionByDigest => (StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED"),
            Self::Unsupported => (StatusCode::NOT_FOUND, "UNSUPPORTED"),
            Self::Internal(_) => (StatusCode::INTERNAL_SERVER_ERROR, "UNKNOWN"),
        };

        let body = json!({ "errors": [{ "code": code, "message": self.to_string() }] });
        let mut response = (status, Json(body)).into_response();
        if status == StatusCode::UNAUTHORIZED {
            response
                .headers_mut()
                .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"castrum\""));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_is_everything_before_the_last_collection() {
        let route = |name, resource| Route::Repository { name, resource };
        assert_eq!(
            Route::parse("/v2/shop/web/blobs/uploads/").unwrap(),
            route("shop/web", Resource::Uploads)
        );
        assert_eq!(
            Route::parse("/v2/shop/manifests/a/manifests/v1").unwrap(),
            route("shop/manifests/a", Resource::Tag("v1"))
        );
    }

    #[test]
    fn path_cannot_leave_its_repository_or_name_the_records_of_pushes() {
        for path in [
            "/v2/_catalog",
            "/v2/rival/../shop/web/tags/list",
            "/v2/rival/%2e%2e/shop/web/tags/list",
            "/v2/rival//web/tags/list",
            "/v2/rival/web/manifests/..",
            "/v2/rival/web/blobs/sha256:..",
            "/v2/rival/web/blobs/uploads/..",
            "/v2/rival/web/manifests/_9999999999999_v1",
            "/v2/castrum.deleted/shop/web/manifests/v1",
        ] {
            assert!(Route::parse(path).is_err(), "{path}");
        }
    }
}
