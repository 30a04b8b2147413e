//! A thin client for Azure Resource Manager: authentication, errors, pagination and long-running operations.

use std::time::{Duration, Instant};

use castrum_kit::failure::{ErrorResponse, ErrorRule, no_response};
use castrum_kit::json::{parse, parse_response};
use castrum_provider::Failure;
use castrum_provider::FailureClass::{Denied, Exhausted, Invalid, NotReady, Transient};
use reqwest::header::{CONTENT_TYPE, HeaderMap};
use reqwest::{Method, RequestBuilder, StatusCode, Url};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::credentials::Credentials;
use crate::model::{BootDiagnostics, ErrorDetail, ErrorEnvelope, Operation, Page};

// API versions. Those for machines and disks are the ones that `azure_mgmt_compute` sends.
pub const COMPUTE_API: &str = "2024-07-01";
pub const DISK_API: &str = "2024-03-02";
pub const GALLERY_API: &str = "2024-03-03";
pub const SKU_API: &str = "2021-07-01";
pub const NETWORK_API: &str = "2024-05-01";
pub const RESOURCES_API: &str = "2021-04-01";
pub const AUTHORIZATION_API: &str = "2022-04-01";
pub const IDENTITY_API: &str = "2023-01-31";

const PUBLIC_CLOUD: &str = "https://management.azure.com";
const MAX_OPERATION_TIME: Duration = Duration::from_mins(10);
const DEFAULT_POLL_DELAY: Duration = Duration::from_secs(2);
const MIN_POLL_DELAY: Duration = Duration::from_millis(5);

pub const QUOTA_HINT: &str =
    "request an increase under Quotas in the Azure portal, or use fewer or smaller machines";
pub const ROLE_HINT: &str = "assign the roles that docs/providers/azure.md lists";
const CAPACITY_HINT: &str = "try again later, or change `instanceType`, `zones` or `spot`";

/// See <https://learn.microsoft.com/azure/azure-resource-manager/troubleshooting/common-deployment-errors>.
const ERRORS: &[ErrorRule] = &[
    ("*AuthorizationFailed", Denied, Some(ROLE_HINT)),
    ("ExpiredAuthenticationToken", Denied, Some("run `az login`, and check this host's clock")),
    ("*AuthenticationToken*", Denied, Some("log in to the subscription's tenant with `az login --tenant`")),
    (
        "RequestDisallowedByPolicy",
        Denied,
        Some("adapt the site's settings, such as `tags` or `private`, to the policy"),
    ),
    ("ScopeLocked", Denied, Some("remove the management lock")),
    ("ResourceGroupNotFound", Invalid, Some("create it with `az group create`, or correct `resourceGroup`")),
    ("SubscriptionNotFound", Invalid, Some("correct `subscription`")),
    ("MissingSubscriptionRegistration", Invalid, Some("register the namespace with `az provider register`")),
    ("*Quota*", Exhausted, Some(QUOTA_HINT)),
    ("*LimitReached", Exhausted, Some(QUOTA_HINT)),
    ("SubnetIsFull", Exhausted, Some("use a larger subnet or fewer machines")),
    ("*Allocation*Failed", Exhausted, Some(CAPACITY_HINT)),
    ("Overconstrained*", Exhausted, Some(CAPACITY_HINT)),
    ("SkuNotAvailable", Exhausted, Some(CAPACITY_HINT)),
    ("AnotherOperationInProgress", NotReady, None),
    ("AttachDiskWhileBeingDetached", NotReady, None),
    ("Canceled*", NotReady, None),
    ("ConflictingConcurrentWriteNotAllowed", NotReady, None),
    ("*InUse*", NotReady, None),
    ("InvalidResourceReference", NotReady, None),
    // Azure reserves an interface for 180 seconds after a failed attempt to create its machine.
    ("NicReservedForAnotherVm", NotReady, None),
    ("OperationPreempted", NotReady, None),
    ("PreconditionFailed", NotReady, None),
    ("PublicIPAddressCannotBeDeleted", NotReady, None),
    ("ReferencedResourceNotProvisioned", NotReady, None),
    ("ResourceNotFound", NotReady, None),
    ("Internal*Error", Transient, None),
    ("NetworkingInternalOperationError", Transient, None),
    ("RetryableError", Transient, None),
];

/// Classifies the `error` object of a response or of a failed operation.
pub fn classify(operation: &str, status: StatusCode, error: &ErrorDetail) -> Failure {
    let messages = std::iter::once(error).chain(&error.details).map(|error| error.message.as_str());
    let message = messages.collect::<Vec<_>>().join(" ");
    let code = error.code.as_str();
    let failure =
        ErrorResponse { operation, status: status.as_u16(), code, message: &message }.classify(ERRORS);
    // Compute uses one code for exhausted quotas, for disks that are still being detached, and for final refusals.
    match (code, failure.class) {
        ("OperationNotAllowed", Invalid) if message.contains("quota") => {
            Failure { class: Exhausted, ..failure }.with_hint(QUOTA_HINT)
        }
        ("OperationNotAllowed", Invalid) if message.contains("is attached to VM") => {
            Failure { class: NotReady, ..failure }
        }
        _ => failure,
    }
}

struct Response {
    status: StatusCode,
    headers: HeaderMap,
    body: Value,
}

impl Response {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    fn retry_after(&self) -> Option<Duration> {
        self.header("retry-after")?.parse().ok().map(Duration::from_secs)
    }

    /// Some services omit the envelope. Empty if the body is not an error document, as from a proxy.
    fn error(&self) -> ErrorDetail {
        let enveloped = parse::<ErrorEnvelope>(&self.body).map(|envelope| envelope.error);
        enveloped.or_else(|_| parse(&self.body)).unwrap_or_default()
    }

    /// Whether the object is missing, as opposed to its resource group or subscription.
    fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
            && matches!(
                self.error().code.as_str(),
                "NotFound" | "ResourceNotFound" | "ParentResourceNotFound"
            )
    }

    fn check(self, operation: &str) -> Result<Self, Failure> {
        if self.status.is_success() {
            return Ok(self);
        }
        let retry_after_ms = self.retry_after().and_then(|delay| delay.as_millis().try_into().ok());
        Err(Failure { retry_after_ms, ..classify(operation, self.status, &self.error()) })
    }
}

/// A token for Azure Storage. The command line tools issue it in the tenant of their default subscription.
pub async fn storage_token() -> Result<String, Failure> {
    Credentials::new("https://storage.azure.com/.default".to_owned(), None)?.token().await
}

pub struct Arm {
    pub endpoint: Url,
    http: reqwest::Client,
    credentials: Credentials,
}

impl Arm {
    pub fn new(endpoint: Option<&str>, subscription: &str) -> Result<Self, Failure> {
        let endpoint = Url::parse(endpoint.unwrap_or(PUBLIC_CLOUD))
            .map_err(|error| Failure::invalid(format!("`endpoint` is not a valid URL: {error}")))?;
        let scope = format!("{}/.default", endpoint.origin().ascii_serialization());
        let credentials = Credentials::new(scope, Some(subscription.to_owned()))?;
        Ok(Self { endpoint, http: credentials.http.clone(), credentials })
    }

    /// The URL of `path`, which may have a query.
    pub fn url(&self, path: &str, version: &str) -> Url {
        let (path, query) = path.split_once('?').map_or((path, None), |(path, query)| (path, Some(query)));
        let mut url = self.endpoint.clone();
        url.set_path(path);
        url.set_query(query);
        url.query_pairs_mut().append_pair("api-version", version);
        url
    }

    /// The object at `path`; `None` if it does not exist.
    pub async fn get<T: DeserializeOwned>(&self, path: &str, version: &str) -> Result<Option<T>, Failure> {
        let url = self.url(path, version);
        let operation = operation_name(&Method::GET, &url);
        parse_response(&operation, &self.call(Method::GET, url, &[], None).await?)
    }

    /// The serial log in the boot diagnostics of the machine with this ID; empty until the machine has written to it.
    pub async fn serial_log(&self, machine: &str) -> Result<String, Failure> {
        let operation = "the request for the serial log";
        let path = format!("{machine}/retrieveBootDiagnosticsData?sasUriExpirationTimeInMinutes=5");
        let links = self.call(Method::POST, self.url(&path, COMPUTE_API), &[], None).await?;
        let links: BootDiagnostics = parse_response(operation, &links)?;

        // The storage service must not get the token, and no message may quote the signed URL.
        let lost = |error: reqwest::Error| no_response(operation, &error.without_url());
        let response = self.http.get(links.serial_console_log_blob_uri).send().await.map_err(lost)?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(String::new());
        }
        let log = response.error_for_status().map_err(lost)?.bytes().await.map_err(lost)?;
        // The log is a page blob, which is padded with zeros.
        Ok(String::from_utf8_lossy(&log).replace('\0', ""))
    }

    /// The entries of all pages of a collection.
    pub async fn list<T: DeserializeOwned>(&self, path: &str, version: &str) -> Result<Vec<T>, Failure> {
        let url = self.url(path, version);
        let operation = operation_name(&Method::GET, &url);
        let mut page = self.send(&operation, self.http.get(url)).await?.check(&operation)?.body;
        let mut entries = Vec::new();
        loop {
            let Page::<T> { value, next_link } = parse_response(&operation, &page)?;
            entries.extend(value);
            match next_link.as_str() {
                "" => return Ok(entries),
                link => page = self.follow(&operation, link).await?.body,
            }
        }
    }

    /// Sends a request, and waits for the operation that it starts. Returns the body of the first response, or null if
    /// the object to get or delete does not exist.
    pub async fn call(
        &self,
        method: Method,
        url: Url,
        headers: &[(&str, &str)],
        body: Option<&Value>,
    ) -> Result<Value, Failure> {
        let operation = operation_name(&method, &url);
        let may_be_missing = matches!(method, Method::GET | Method::DELETE);
        let is_action = method == Method::POST;

        let mut request = self.http.request(method, url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, "application/json").body(body.to_string());
        } else if is_action {
            // Azure answers a POST without this header with status 411.
            request = request.header("content-length", "0");
        }

        let response = self.send(&operation, request).await?;
        if may_be_missing && response.is_not_found() {
            return Ok(Value::Null);
        }
        let response = response.check(&operation)?;

        self.wait(&operation, &response).await?;
        Ok(response.body)
    }

    /// See <https://learn.microsoft.com/azure/azure-resource-manager/management/async-operations>.
    async fn wait(&self, operation: &str, first: &Response) -> Result<(), Failure> {
        let status_link = first.header("azure-asyncoperation");
        let location = first.header("location").filter(|_| first.status == StatusCode::ACCEPTED);
        let Some(link) = status_link.or(location) else { return Ok(()) };

        let started = Instant::now();
        let mut delay = first.retry_after();
        while started.elapsed() < MAX_OPERATION_TIME {
            tokio::time::sleep(delay.unwrap_or(DEFAULT_POLL_DELAY).max(MIN_POLL_DELAY)).await;
            let poll = self.follow(operation, link).await?;
            let status = match parse_response::<Operation>(operation, &poll.body) {
                Ok(polled) => polled.status,
                // A `Location` link may answer with the object, or with no body.
                Err(_) if status_link.is_none() => String::new(),
                Err(failure) => return Err(failure),
            };

            match status.as_str() {
                "Succeeded" => return Ok(()),
                "Failed" => return Err(classify(operation, StatusCode::BAD_REQUEST, &poll.error())),
                "Canceled" => {
                    return Err(Failure::not_ready(format!(
                        "{operation} was superseded by another operation"
                    )));
                }
                _ if status_link.is_none() && poll.status != StatusCode::ACCEPTED => return Ok(()),
                _ => delay = poll.retry_after(),
            }
        }

        Err(Failure::not_ready(format!("{operation} is still in progress")))
    }

    /// Gets a link from a response. Ignores the link's host, so that the token reaches only the endpoint.
    async fn follow(&self, operation: &str, link: &str) -> Result<Response, Failure> {
        let link = Url::parse(link).map_err(|error| no_response(operation, &error))?;
        let mut url = self.endpoint.clone();
        url.set_path(link.path());
        url.set_query(link.query());
        self.send(operation, self.http.get(url)).await?.check(operation)
    }

    async fn send(&self, operation: &str, request: RequestBuilder) -> Result<Response, Failure> {
        let lost = |error: reqwest::Error| no_response(operation, &error);
        let response = request.bearer_auth(self.credentials.token().await?).send().await.map_err(lost)?;
        let status = response.status();
        let headers = response.headers().clone();
        let bytes = response.bytes().await.map_err(lost)?;
        let body = match serde_json::from_slice(&bytes) {
            Ok(body) => body,
            Err(_) if bytes.is_empty() || !status.is_success() => Value::Null,
            Err(_) => return Err(Failure::new(Transient, format!("{operation} returned invalid JSON"))),
        };
        Ok(Response { status, headers, body })
    }
}

/// A name for messages, such as `PUT Microsoft.Network/loadBalancers/NAME`.
fn operation_name(method: &Method, url: &Url) -> String {
    format!("{method} {}", url.path().rsplit("/providers/").next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use castrum_provider::FailureClass::Throttled;
    use serde_json::json;

    use super::*;

    #[test]
    fn error_is_read_with_or_without_its_envelope() {
        let error = json!({ "code": "NotFound", "message": "gone", "details": null });
        for body in [json!({ "error": error }), error] {
            assert!(
                Response { status: StatusCode::NOT_FOUND, headers: HeaderMap::new(), body }.is_not_found()
            );
        }
    }

    #[test]
    fn errors_are_classified_by_code_message_and_status() {
        for (status, code, message, class) in [
            (
                409,
                "OperationNotAllowed",
                "it results in exceeding approved Total Regional Cores quota",
                Exhausted,
            ),
            (409, "OperationNotAllowed", "the disk cannot be resized", Invalid),
            (409, "OperationNotAllowed", "Disk data is attached to VM /subscriptions/..", NotReady),
            (429, "OperationNotAllowed", "too many requests have been received", Throttled),
            (400, "ZonalAllocationFailed", "", Exhausted),
            (400, "InUseSubnetCannotBeDeleted", "", NotReady),
            (400, "NicReservedForAnotherVm", "", NotReady),
            (400, "InternalExecutionError", "", Transient),
            (400, "OSProvisioningTimedOut", "", Invalid),
            (403, "LinkedAuthorizationFailed", "", Denied),
        ] {
            let error = parse(&json!({ "code": code, "message": message })).unwrap();
            let failure = classify("PUT", StatusCode::from_u16(status).unwrap(), &error);
            assert_eq!(failure.class, class, "{failure}");
        }
    }
}
