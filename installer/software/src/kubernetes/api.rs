//! A small client for the Kubernetes API, with objects as JSON.

use std::net::SocketAddr;
use std::time::Duration;

use castrum_state::text::{chain, clean};
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use reqwest::{Certificate, Client, Identity, Method, RequestBuilder, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{Error, ErrorKind};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Asks for a list without the objects' contents.
const METADATA_ONLY: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

pub struct Api {
    client: Client,
    base: String,
}

impl Api {
    /// Connects to `address`, and expects a certificate for `server_name` from `ca`. `identity` is the client's
    /// certificate followed by its key. Both are in PEM.
    pub fn new(ca: &str, identity: &str, server_name: &str, address: SocketAddr) -> Result<Self, Error> {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let build = || {
            Client::builder()
                .no_proxy()
                .timeout(REQUEST_TIMEOUT)
                .resolve(server_name, address)
                .tls_certs_only(Certificate::from_pem_bundle(ca.as_bytes())?)
                .identity(Identity::from_pem(identity.as_bytes())?)
                .build()
        };
        let client = build().map_err(|error| Error::from_error(&error))?;
        Ok(Self { client, base: format!("https://{server_name}:{}", address.port()) })
    }

    /// Returns null if the object does not exist.
    pub async fn get(&self, path: &str) -> Result<Value, Error> {
        json(self.request(Method::GET, path, &[])).await
    }

    /// The objects of a collection. Empty if the API has no such collection.
    pub async fn list(&self, path: &str, query: &[(&str, &str)]) -> Result<Vec<Value>, Error> {
        Ok(items(json(self.request(Method::GET, path, query)).await?))
    }

    /// Like [`Self::list`], but the objects have only their `metadata`.
    pub async fn list_metadata(&self, path: &str, query: &[(&str, &str)]) -> Result<Vec<Value>, Error> {
        Ok(items(json(self.request(Method::GET, path, query).header(ACCEPT, METADATA_ONLY)).await?))
    }

    /// Like [`Self::list`], with typed objects.
    pub async fn list_as<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<Vec<T>, Error> {
        self.list(path, query).await?.iter().map(parse).collect()
    }

    pub async fn text(&self, path: &str, query: &[(&str, &str)]) -> Result<String, Error> {
        Ok(send(self.request(Method::GET, path, query)).await?.unwrap_or_default())
    }

    pub async fn patch(&self, path: &str, patch: &Value) -> Result<(), Error> {
        let request =
            self.request(Method::PATCH, path, &[]).header(CONTENT_TYPE, "application/merge-patch+json");
        send(request.body(patch.to_string())).await.map(drop)
    }

    /// Creates or updates an object by server-side apply, and returns it.
    pub async fn apply(&self, path: &str, manager: &str, yaml: &str) -> Result<Value, Error> {
        let request = self.request(Method::PATCH, path, &[("fieldManager", manager), ("force", "true")]);
        json(request.header(CONTENT_TYPE, "application/apply-patch+yaml").body(yaml.to_owned())).await
    }

    /// Succeeds if the object does not exist. Does not wait for its dependents, even if an earlier deletion asked for that.
    pub async fn delete(&self, path: &str) -> Result<(), Error> {
        send(self.request(Method::DELETE, path, &[("propagationPolicy", "Background")])).await.map(drop)
    }

    fn request(&self, method: Method, path: &str, query: &[(&str, &str)]) -> RequestBuilder {
        let url = format!("{}{path}", self.base);
        match reqwest::Url::parse_with_params(&url, query) {
            Ok(url) => self.client.request(method, url),
            // Sending the request reports the error.
            Err(_) => self.client.request(method, url),
        }
    }
}

/// Converts an object to a type that has some of its fields.
pub fn parse<T: DeserializeOwned>(object: &Value) -> Result<T, Error> {
    T::deserialize(object).map_err(|error| failure(&format!("an object has an unexpected form: {error}")))
}

/// The string at a JSON pointer, or an empty one.
pub fn string<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// The list at a JSON pointer, or an empty one.
pub fn list<'a>(object: &'a Value, pointer: &str) -> &'a [Value] {
    object.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Whether the status of an object has the condition `kind`, such as `Ready`.
pub fn has_condition(object: &Value, kind: &str) -> bool {
    list(object, "/status/conditions")
        .iter()
        .any(|condition| condition["type"] == kind && condition["status"] == "True")
}

fn items(mut list: Value) -> Vec<Value> {
    if let Some(Value::Array(items)) = list.get_mut("items").map(Value::take) { items } else { Vec::new() }
}

async fn json(request: RequestBuilder) -> Result<Value, Error> {
    let Some(body) = send(request).await? else { return Ok(Value::Null) };
    serde_json::from_str(&body).map_err(|error| failure(&format!("its response is not JSON: {error}")))
}

/// Returns the body of the response, or `None` for the status 404.
async fn send(request: RequestBuilder) -> Result<Option<String>, Error> {
    let unreachable = |error: reqwest::Error| failure(&chain(&error.without_url()));
    let response = request.send().await.map_err(unreachable)?;
    let status = response.status();
    let body = response.text().await.map_err(unreachable)?;
    match status {
        StatusCode::NOT_FOUND => Ok(None),
        _ if status.is_success() => Ok(Some(body)),
        _ => Err(failure(&format!(
            "{status}: {}",
            string(&serde_json::from_str(&body).unwrap_or_default(), "/message")
        ))),
    }
}

fn failure(cause: &str) -> Error {
    Error::new(ErrorKind::Api, format!("a request to the Kubernetes API failed: {}", clean(cause)))
        .hint("check the cluster with `castrum status`")
}
