//! A small client for the Kubernetes API, with objects as JSON.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use castrum_state::text::{chain, clean};
use reqwest::header::{ACCEPT, CONTENT_TYPE, HeaderMap, RETRY_AFTER};
use reqwest::{Certificate, Client, Identity, Method, RequestBuilder, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::sleep;

use crate::{Error, ErrorKind};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const THROTTLED_RETRIES: usize = 10;
/// The delay after a throttled request whose response names none.
const THROTTLED_DELAY: Duration = Duration::from_secs(1);
/// The longest that a throttled request waits, over all its retries.
const THROTTLED_TIMEOUT: Duration = Duration::from_secs(30);
/// Asks for a list without the objects' contents.
const METADATA_ONLY: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

pub struct Api {
    pub kube: kube::Client,
    client: Client,
    base: String,
    /// The discovery document of each API version that was looked up.
    discovery: Mutex<BTreeMap<String, Value>>,
}

#[derive(Clone, Copy)]
pub enum PatchType {
    /// Server-side apply, which takes over conflicting fields.
    Apply,
    /// A JSON merge patch (RFC 7386), which replaces lists as a whole.
    Merge,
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
        Ok(Self {
            kube: super::connection::client(ca, identity, server_name, address)?,
            client,
            base: format!("https://{server_name}:{}", address.port()),
            discovery: Mutex::default(),
        })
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

    /// The columns that `kubectl get` shows for a collection, as a `Table` object.
    pub async fn table(&self, path: &str) -> Result<Value, Error> {
        json(
            self.request(Method::GET, path, &[])
                .header(ACCEPT, "application/json;as=Table;g=meta.k8s.io;v=v1"),
        )
        .await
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
        self.patch_as(path, PatchType::Merge, &[], patch).await.map(drop)
    }

    /// Returns the patched object, or null if it does not exist.
    pub async fn patch_as(
        &self,
        path: &str,
        kind: PatchType,
        query: &[(&str, &str)],
        patch: &Value,
    ) -> Result<Value, Error> {
        let request = match kind {
            PatchType::Apply => self
                .request(Method::PATCH, path, &[query, &[("force", "true")]].concat())
                .header(CONTENT_TYPE, "application/apply-patch+yaml"),
            PatchType::Merge => {
                self.request(Method::PATCH, path, query).header(CONTENT_TYPE, "application/merge-patch+json")
            }
        };
        json(request.body(patch.to_string())).await
    }

    /// The path of an object of a manifest. `None` if it has no name, or if the API does not serve its kind.
    pub async fn path_of(&self, object: &Value, default_namespace: &str) -> Result<Option<String>, Error> {
        let base = version_path(string(object, "/apiVersion"));
        let mut discovery = self.discovery.lock().await;
        if !discovery.contains_key(&base) {
            discovery.insert(base.clone(), self.get(&base).await?);
        }

        let mut resources = list(&discovery[&base], "/resources").iter();
        let resource = resources
            .find(|resource| resource["kind"] == object["kind"] && !string(resource, "/name").contains('/'));
        let Some((resource, name)) = resource.zip(object["metadata"]["name"].as_str()) else {
            return Ok(None);
        };
        let plural = string(resource, "/name");
        let namespace = object["metadata"]["namespace"]
            .as_str()
            .filter(|own| !own.is_empty())
            .unwrap_or(default_namespace);
        let scope =
            if resource["namespaced"] == true { format!("/namespaces/{namespace}") } else { String::new() };
        Ok(Some(format!("{base}{scope}/{plural}/{name}")))
    }

    /// Creates or updates an object by server-side apply, and returns it.
    pub async fn apply(&self, path: &str, manager: &str, yaml: &str) -> Result<Value, Error> {
        let request = self.request(Method::PATCH, path, &[("fieldManager", manager), ("force", "true")]);
        json(request.header(CONTENT_TYPE, "application/apply-patch+yaml").body(yaml.to_owned())).await
    }

    /// Posts an object to a collection or a subresource. Returns the result, or null if the path does not exist.
    pub async fn create(&self, path: &str, object: &Value) -> Result<Value, Error> {
        let request = self.request(Method::POST, path, &[]).header(CONTENT_TYPE, "application/json");
        json(request.body(object.to_string())).await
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

/// The path below which the API serves a version such as `v1` or `apps/v1`.
pub fn version_path(version: &str) -> String {
    format!("/{}/{version}", if version.contains('/') { "apis" } else { "api" })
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
    let response = Box::pin(send_with_retries(request)).await.map_err(unreachable)?;
    let status = response.status();
    let body = response.text().await.map_err(unreachable)?;
    match status {
        StatusCode::NOT_FOUND => Ok(None),
        _ if status.is_success() => Ok(Some(body)),
        _ => {
            let cause =
                format!("{status}: {}", string(&serde_json::from_str(&body).unwrap_or_default(), "/message"));
            // A quota or a policy also rejects requests in a healthy cluster.
            Err(if status.is_client_error() { rejection(&cause) } else { failure(&cause) })
        }
    }
}

/// Repeats a read that the server throttles, as it does while it fills the cache of a new resource type. A write is not
/// repeated, because the same status reports an eviction that a disruption budget blocks.
async fn send_with_retries(request: RequestBuilder) -> reqwest::Result<Response> {
    let (client, request) = request.build_split();
    let request = request?;
    if request.method() == Method::GET {
        let mut remaining = THROTTLED_TIMEOUT;
        for _ in 0..THROTTLED_RETRIES {
            let Some(attempt) = request.try_clone() else { break };
            let response = client.execute(attempt).await?;
            let delay = retry_delay(response.headers());
            if response.status() != StatusCode::TOO_MANY_REQUESTS || delay > remaining {
                return Ok(response);
            }
            remaining -= delay;
            sleep(delay).await;
        }
    }
    client.execute(request).await
}

/// `Retry-After` may also be a date (RFC 9110, section 10.2.3), but the API server sends only seconds.
fn retry_delay(headers: &HeaderMap) -> Duration {
    let seconds = headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    seconds.map_or(THROTTLED_DELAY, Duration::from_secs)
}

fn rejection(cause: &str) -> Error {
    Error::new(ErrorKind::Api, format!("a request to the Kubernetes API failed: {}", clean(cause)))
}

fn failure(cause: &str) -> Error {
    rejection(cause).hint("check the cluster with `castrum status`")
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;
    use tokio::time::Instant;

    use super::*;

    /// Sends a request to a server that throttles the first `throttled` attempts. Returns the final status and the number
    /// of attempts.
    async fn attempts(method: Method, throttled: usize, retry_after: u32) -> (u16, usize) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let mut count = 0;
        let serve = async {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut lines = BufReader::new(&mut stream).lines();
                while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
                count += 1;
                let status = if count > throttled { "200 OK" } else { "429 Too Many Requests" };
                let headers = format!("Retry-After: {retry_after}\r\nContent-Length: 0\r\nConnection: close");
                stream.write_all(format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n").as_bytes()).await.unwrap();
            }
        };

        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = Client::builder().no_proxy().tls_certs_only([]).build().unwrap();
        let status = tokio::select! {
            response = Box::pin(send_with_retries(client.request(method, url))) => response.unwrap().status(),
            () = serve => panic!("the server has stopped"),
        };
        (status.as_u16(), count)
    }

    #[tokio::test]
    async fn throttled_read_is_repeated_after_the_delay_that_the_server_names() {
        let started = Instant::now();
        assert_eq!(attempts(Method::GET, 1, 2).await, (200, 2));
        assert!(started.elapsed() >= Duration::from_secs(2));
    }

    #[tokio::test]
    async fn throttled_read_fails_after_too_many_attempts_or_too_long_a_delay() {
        assert_eq!(attempts(Method::GET, usize::MAX, 0).await, (429, THROTTLED_RETRIES + 1));
        assert_eq!(attempts(Method::GET, 1, 3600).await, (429, 1));
    }

    #[tokio::test]
    async fn throttled_write_is_not_repeated() {
        assert_eq!(attempts(Method::POST, 1, 0).await, (429, 1));
    }

    #[test]
    fn missing_or_unreadable_delay_is_the_default() {
        let date = HeaderMap::from_iter([(RETRY_AFTER, "Fri, 31 Dec 1999 23:59:59 GMT".parse().unwrap())]);
        assert_eq!([retry_delay(&HeaderMap::new()), retry_delay(&date)], [THROTTLED_DELAY; 2]);
    }
}
