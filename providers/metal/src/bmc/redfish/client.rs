//! The Redfish protocol (DMTF DSP0266): authentication, conditional requests, tasks and errors.

use std::sync::Arc;
use std::time::Duration;

use castrum_model::names::Digest;
use castrum_provider::{Failure, FailureClass, Secret};
use reqwest::header::{ACCEPT, ALLOW, CONTENT_TYPE, ETAG, HeaderMap, HeaderName, IF_MATCH, LOCATION};
use reqwest::{Method, RequestBuilder, StatusCode, Url, redirect};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use super::resources::{ErrorResponse, Messages, Task, Versioned};
use crate::bmc::driver::{POLL_INTERVAL, credentials_refused, no_answer};
use crate::bmc::settings::proxy_for;
use crate::bmc::tls::Verifier;

const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// The message IDs of a temporary refusal, which can have the status 400. Two are from HPE iLO, and two from iDRAC.
const BUSY_MESSAGES: [&str; 4] =
    ["InvalidOperationForSystemState", "UnableToModifyDuringSystemPOST", "SYS518", "RAC0679"];
/// The previous command often causes the refusal, so a retry of the whole installation would be refused again.
const BUSY_DELAYS_SECONDS: [u64; 4] = [1, 2, 4, 8];

pub struct Client {
    pub url: Url,
    username: String,
    password: Secret,
    read_timeout: Duration,
    http: reqwest::Client,
    verifier: Arc<Verifier>,
}

pub struct Resource<T> {
    pub path: String,
    pub body: T,
    /// Whether the `Allow` header excludes PATCH.
    pub is_read_only: bool,
    etag: Option<String>,
}

/// A response with any status.
#[must_use]
pub struct Reply {
    path: String,
    status: StatusCode,
    headers: HeaderMap,
    body: String,
}

impl Client {
    pub fn new(
        url: &Url,
        username: &str,
        password: Secret,
        pin: Option<Digest>,
        read_timeout: Duration,
    ) -> Result<Self, Failure> {
        let verifier = Verifier::new(pin);
        // Every request carries the password, so no request may reach another server. Connections are not reused,
        // because BMCs drop idle ones without notice.
        let mut builder = reqwest::Client::builder()
            .redirect(redirect::Policy::none())
            .pool_max_idle_per_host(0)
            .http1_title_case_headers()
            .tls_backend_preconfigured(verifier.client_config());
        if proxy_for(url).is_none() {
            builder = builder.no_proxy();
        }
        let http = builder
            .build()
            .map_err(|error| Failure::invalid(format!("failed to create the HTTP client: {error}")))?;
        Ok(Self { url: url.clone(), username: username.to_owned(), password, read_timeout, http, verifier })
    }

    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Resource<T>, Failure> {
        self.read(path).await?.into_resource()
    }

    /// Returns `None` if the resource does not exist. Some BMCs link to resources that they do not implement.
    pub async fn find<T: DeserializeOwned>(&self, path: &str) -> Result<Option<Resource<T>>, Failure> {
        let reply = self.read(path).await?;
        if reply.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        reply.into_resource().map(Some)
    }

    pub async fn post(&self, path: &str, parameters: &impl Serialize) -> Result<Reply, Failure> {
        self.write(self.request(Method::POST, path)?, parameters).await
    }

    pub async fn patch<T>(&self, resource: &Resource<T>, change: &impl Serialize) -> Result<Reply, Failure> {
        // A weak ETag never satisfies `If-Match` (RFC 9110, section 13.1.1), yet some BMCs issue only weak ones. They
        // differ in the alternative that they accept.
        let etag = resource.etag.as_deref();
        let mut conditions =
            etag.into_iter().chain(etag.and_then(|etag| etag.strip_prefix("W/"))).chain(etag.and(Some("*")));
        loop {
            let condition = conditions.next();
            let mut request = self.request(Method::PATCH, &resource.path)?;
            if let Some(condition) = condition {
                request = request.header(IF_MATCH, condition);
            }
            let reply = self.write(request, change).await?;
            if reply.status != StatusCode::PRECONDITION_FAILED || condition.is_none() {
                return Ok(reply);
            }
        }
    }

    /// Checks `reply`, and waits for the task that it announces, if any. The caller limits the time.
    pub async fn complete(&self, reply: &Reply) -> Result<(), Failure> {
        reply.check()?;
        let (StatusCode::ACCEPTED, Some(monitor)) = (reply.status, reply.header(&LOCATION)) else {
            return Ok(());
        };

        loop {
            let progress = self.read(monitor).await?;
            // A BMC may delete the monitor of a finished task.
            if matches!(progress.status, StatusCode::NOT_FOUND | StatusCode::GONE) {
                return Ok(());
            }
            progress.check()?;

            let task: Task = serde_json::from_str(&progress.body).unwrap_or_default();
            match (task.state.as_deref(), task.health.as_deref()) {
                (Some("Exception" | "Killed" | "Cancelled"), _) | (Some("Completed"), Some("Critical")) => {
                    let cause = as_suffix(task.messages.and_then(Messages::into_text));
                    return Err(Failure::invalid(format!("the task `{}` failed{cause}", progress.path))
                        .with_hint("check the BMC's job queue and event log"));
                }
                (Some("Completed"), _) => return Ok(()),
                (None, _) if progress.status != StatusCode::ACCEPTED => return Ok(()),
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn request(&self, method: Method, path: &str) -> Result<RequestBuilder, Failure> {
        let url = self.url.join(path).ok().filter(|url| url.origin() == self.url.origin());
        let url =
            url.ok_or_else(|| Failure::invalid(format!("the BMC links to another server: `{path}`")))?;
        Ok(self
            .http
            .request(method, url)
            .basic_auth(&self.username, Some(self.password.expose()))
            .header(ACCEPT, "application/json")
            .header("OData-Version", "4.0"))
    }

    async fn read(&self, path: &str) -> Result<Reply, Failure> {
        self.send(self.request(Method::GET, path)?.timeout(self.read_timeout)).await
    }

    async fn write(&self, request: RequestBuilder, body: &impl Serialize) -> Result<Reply, Failure> {
        let body = serde_json::to_string(body).expect("a request serializes to JSON");
        self.send(request.header(CONTENT_TYPE, "application/json").body(body)).await
    }

    /// Repeats the request while the BMC is busy.
    async fn send(&self, request: RequestBuilder) -> Result<Reply, Failure> {
        for seconds in BUSY_DELAYS_SECONDS {
            let Some(copy) = request.try_clone() else { break };
            let reply = self.send_once(copy).await?;
            if !reply.is_busy() {
                return Ok(reply);
            }
            sleep(Duration::from_secs(seconds)).await;
        }
        self.send_once(request).await
    }

    async fn send_once(&self, request: RequestBuilder) -> Result<Reply, Failure> {
        let mut response = request.send().await.map_err(|error| self.network_failure(&error))?;
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| self.network_failure(&error))? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > MAX_RESPONSE_BYTES {
                return Err(Failure::invalid("the response is too large for a Redfish resource"));
            }
        }
        Ok(Reply {
            path: response.url().path().to_owned(),
            status: response.status(),
            headers: response.headers().clone(),
            body: String::from_utf8_lossy_owned(bytes),
        })
    }

    fn network_failure(&self, error: &reqwest::Error) -> Failure {
        if error.is_timeout() {
            return no_answer(self.read_timeout);
        }
        self.verifier.take_rejection().unwrap_or_else(|| {
            let causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
            Failure::transient(causes.last().map_or_default(ToString::to_string))
                .with_hint("check `bmc.url`, and that this machine can reach the BMC")
        })
    }
}

impl Reply {
    /// Whether the BMC objects to the form of the request, so that another form may succeed.
    pub fn is_refusal(&self) -> bool {
        matches!(self.status.as_u16(), 400 | 405 | 422 | 501) && !self.is_busy()
    }

    /// Whether the BMC has scheduled a job instead of applying the change.
    pub fn is_deferred(&self) -> bool {
        self.status == StatusCode::ACCEPTED || self.headers.contains_key(LOCATION)
    }

    /// Whether this is an error that contains `word`. BMCs differ in the field that names a property or a message ID.
    pub fn complains_about(&self, word: &str) -> bool {
        !self.status.is_success() && self.body.contains(word)
    }

    pub fn check(&self) -> Result<(), Failure> {
        if self.status.is_success() { Ok(()) } else { Err(self.failure()) }
    }

    pub fn failure(&self) -> Failure {
        let ErrorResponse { error } = serde_json::from_str(&self.body).unwrap_or_default();
        let cause = as_suffix(error.extended.and_then(Messages::into_text).or(error.message));
        let failure = |class| Failure::new(class, format!("`{}` answered {}{cause}", self.path, self.status));
        match self.status.as_u16() {
            401 => credentials_refused(),
            _ if self.is_busy() => failure(FailureClass::Transient),
            400 | 403 if self.complains_about("License") => failure(FailureClass::Unsupported)
                .with_hint("install the BMC's license, or use IPMI and `boot: pxe`"),
            403 => failure(FailureClass::Denied)
                .with_hint("give the BMC user the Operator or Administrator role"),
            300..=399 => {
                failure(FailureClass::Invalid).with_hint("redirects are not followed; check `bmc.url`")
            }
            404 => failure(FailureClass::Invalid).with_hint("check `bmc.url`"),
            405 | 501 => failure(FailureClass::Unsupported),
            429 => failure(FailureClass::Throttled),
            408 | 409 | 412 | 500.. => failure(FailureClass::Transient),
            _ => failure(FailureClass::Invalid),
        }
    }

    fn is_busy(&self) -> bool {
        match self.status {
            StatusCode::UNAUTHORIZED => false,
            // iDRAC reports a drive as empty before it has finished ejecting.
            StatusCode::INTERNAL_SERVER_ERROR if self.path.ends_with(".InsertMedia") => true,
            _ => BUSY_MESSAGES.iter().any(|id| self.complains_about(id)),
        }
    }

    fn header(&self, name: &HeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok().filter(|value| !value.is_empty())
    }

    fn into_resource<T: DeserializeOwned>(self) -> Result<Resource<T>, Failure> {
        self.check()?;
        let malformed = |error| {
            Failure::invalid(format!("`{}` is not the expected Redfish resource: {error}", self.path))
                .with_hint("check `bmc.url`")
        };
        let Versioned { etag } = serde_json::from_str(&self.body).map_err(malformed)?;
        Ok(Resource {
            body: serde_json::from_str(&self.body).map_err(malformed)?,
            etag: self.header(&ETAG).map(str::to_owned).or(etag),
            is_read_only: self.header(&ALLOW).is_some_and(|methods| !methods.contains("PATCH")),
            path: self.path,
        })
    }
}

/// Formats the BMC's explanation for the end of a one-line message.
fn as_suffix(explanation: Option<String>) -> String {
    explanation.map_or_default(|text| format!(": {}", text.replace(char::is_control, " ")))
}
