//! Classifies the errors of calls and of long-running operations.

use castrum_kit::failure::{ErrorResponse, ErrorRule, no_response};
use castrum_provider::Failure;
use castrum_provider::FailureClass::{Denied, Exhausted, NotReady, Throttled, Transient};
use google_cloud_gax::error::rpc::{Status, StatusDetails};
use google_cloud_gax::error::{CredentialsError, Error};

use crate::model::Operation;

pub const QUOTA_HINT: &str = "request an increase under IAM & Admin > Quotas in the Google Cloud console";
pub const ROLE_HINT: &str = "grant the role that docs/providers/gcp.md describes";
const LOGIN_HINT: &str = "run `gcloud auth application-default login`, or set GOOGLE_APPLICATION_CREDENTIALS";
const RENEWAL_HINT: &str = "run `gcloud auth application-default login`, or renew the federated token";
const ENABLE_HINT: &str = "run `gcloud services enable compute.googleapis.com` for the project";

/// A call reports its reason in camel case, and an operation in upper case. Rate limits and quotas have HTTP status 403.
/// See <https://cloud.google.com/compute/docs/troubleshooting/troubleshooting-vm-creation>.
const RULES: &[ErrorRule] = &[
    ("*ateLimitExceeded", Throttled, None),
    ("*RATE*_EXCEEDED", Throttled, None),
    ("quotaExceeded", Exhausted, Some(QUOTA_HINT)),
    ("QUOTA_EXCEEDED", Exhausted, Some(QUOTA_HINT)),
    ("*RESOURCE_POOL_EXHAUSTED*", Exhausted, Some("try again later, or change `zones` or `instanceType`")),
    ("IP_SPACE_EXHAUSTED*", Exhausted, Some("expand the subnet, or use fewer machines")),
    ("resourceNotReady", NotReady, None),
    ("RESOURCE_NOT_READY", NotReady, None),
    ("resourceInUseByAnotherResource", NotReady, None),
    ("RESOURCE_IN_USE_BY_ANOTHER_RESOURCE", NotReady, None),
    ("memberAlreadyExists", NotReady, None),
    ("INTERNAL_ERROR", Transient, None),
    ("accessNotConfigured", Denied, Some(ENABLE_HINT)),
    ("SERVICE_DISABLED", Denied, Some(ENABLE_HINT)),
];

/// A failure, with the details that decide whether a caller expected it.
#[derive(Debug)]
pub struct ApiError {
    /// The HTTP status; 0 if there was no response.
    pub status: u16,
    pub code: String,
    pub failure: Box<Failure>,
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        *error.failure
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        Self { status: 0, code: String::new(), failure: Box::new(failure) }
    }
}

/// By the name of an organization policy's constraint. The first match wins.
const POLICY_HINTS: [(&str, &str); 5] = [
    ("constraints/compute.requireShieldedVm", "set `secureBoot: true`"),
    ("constraints/compute.vmExternalIpAccess", "create the cluster with `private: true`"),
    ("constraints/compute.restrictLoadBalancerCreationForTypes", "set `loadBalancers: false`"),
    ("constraints/compute.trustedImageProjects", "set `image` to one from a trusted project"),
    ("constraints/", "ask the organization's administrator for an exception"),
];

impl ApiError {
    fn new(operation: &str, status: u16, code: &str, message: &str) -> Self {
        let mut failure = ErrorResponse { operation, status, code, message }.classify(RULES);
        match status {
            401 => failure.hint = Some(LOGIN_HINT.to_owned()),
            403 if failure.class == Denied && failure.hint.is_none() => {
                failure.hint = Some(ROLE_HINT.to_owned());
            }
            // The object changed after it was read. An organization policy gives the same status and code, but is final.
            412 if message.to_lowercase().contains("fingerprint") => failure.class = Transient,
            _ => {}
        }
        if let Some((_, hint)) = POLICY_HINTS.iter().find(|(constraint, _)| message.contains(constraint)) {
            failure.hint = Some(format!("an organization policy forbids this request: {hint}"));
        }
        Self { status, code: code.to_owned(), failure: Box::new(failure) }
    }

    pub fn of_call(operation: &str, error: &Error) -> Self {
        let cause =
            std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<CredentialsError>());
        if let Some(cause) = cause {
            return of_token(cause).into();
        }
        let Some(status) = error.http_status_code().filter(|status| *status >= 300) else {
            if error.is_binding() || error.is_serialization() {
                return Failure::invalid(format!("cannot build the request for {operation}: {error}")).into();
            }
            return no_response(operation, error).into();
        };
        let mut api_error = Self::of_response(operation, status, error.status());
        let delay = error.http_headers().and_then(|headers| headers.get("retry-after")?.to_str().ok());
        api_error.failure.retry_after_ms =
            delay.and_then(|seconds| seconds.parse::<u64>().ok()?.checked_mul(1000));
        api_error
    }

    /// `body` is `None` if the response is not an error document, as from a proxy.
    pub fn of_response(operation: &str, status: u16, body: Option<&Status>) -> Self {
        let reason = body.into_iter().flat_map(|body| &body.details).find_map(|detail| match detail {
            StatusDetails::ErrorInfo(info) => Some(info.reason.as_str()),
            _ => None,
        });
        let message = body.map_or("", |body| &body.message);
        // Some responses of a disabled API have no reason.
        let is_disabled = status == 403 && message.contains("or it is disabled");
        let code = reason.unwrap_or(if is_disabled { "SERVICE_DISABLED" } else { "" });
        Self::new(operation, status, code, message)
    }

    /// The error of a finished operation, if it has one. The SDK's poller would drop the code.
    pub fn of_operation(operation: &str, finished: &Operation) -> Option<Self> {
        let errors = &finished.error.as_ref()?.errors;
        let status = finished.http_error_status_code;
        let code = errors.first().map_or("", |error| &error.code);
        let messages: Vec<_> = errors.iter().map(|error| error.message.as_str()).collect();
        Some(Self::new(operation, status.unwrap_or(400), code, &messages.join(" ")))
    }
}

/// Turns HTTP status 404 into `None`.
pub fn optional<T>(result: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    match result {
        Err(error) if error.status == 404 => Ok(None),
        other => other.map(Some),
    }
}

/// The failure for credentials that cannot be loaded or used.
pub fn bad_credentials(cause: impl std::fmt::Display) -> Failure {
    Failure::new(Denied, format!("cannot authenticate with Google Cloud: {cause}")).with_hint(LOGIN_HINT)
}

pub fn of_token(error: &CredentialsError) -> Failure {
    let chain = std::iter::successors(Some::<&dyn std::error::Error>(error), |error| error.source());
    let messages: Vec<_> = chain.map(ToString::to_string).collect();
    // The metadata server is the last source of credentials, and the library considers its absence temporary.
    if messages.iter().any(|message| message.contains("not running in a Google Cloud Environment")) {
        return bad_credentials("no Application Default Credentials were found");
    }
    // Only the message that quotes the token endpoint's response has the reason, such as `invalid_grant`.
    let cause = messages.iter().rfind(|message| message.contains("body=<")).or(messages.last());
    let cause = cause.map_or("", String::as_str).split_whitespace().collect::<Vec<_>>().join(" ");
    // Wrong credentials have the same code. `reauth` means that an organization's session length has passed.
    if cause.contains("invalid_grant")
        && ["expired", "reauth", "stale"].iter().any(|word| cause.contains(word))
    {
        let message = format!("the Google Cloud session has expired or was revoked: {cause}");
        return Failure::new(Denied, message).with_hint(RENEWAL_HINT);
    }
    Failure { class: if error.is_transient() { Transient } else { Denied }, ..bad_credentials(cause) }
}

#[cfg(test)]
mod tests {
    use castrum_provider::FailureClass::Invalid;

    use super::*;

    #[test]
    fn disabled_api_is_recognized_without_a_reason() {
        let body = Status::default().set_message("The API is unused, or it is disabled.");
        assert_eq!(ApiError::of_response("call", 403, Some(&body)).code, "SERVICE_DISABLED");
    }

    #[test]
    fn errors_with_the_same_status_are_told_apart() {
        for (status, code, message, class) in [
            (403, "rateLimitExceeded", "", Throttled),
            (403, "RATE_LIMIT_EXCEEDED", "", Throttled),
            (403, "RESOURCE_OPERATION_RATE_EXCEEDED", "", Throttled),
            (403, "QUOTA_EXCEEDED", "", Exhausted),
            (403, "forbidden", "", Denied),
            (503, "ZONE_RESOURCE_POOL_EXHAUSTED_WITH_DETAILS", "", Exhausted),
            (503, "backendError", "", Transient),
            (
                412,
                "conditionNotMet",
                "Labels fingerprint either invalid or resource labels have changed",
                Transient,
            ),
            (412, "conditionNotMet", "Constraint constraints/compute.vmExternalIpAccess violated", Invalid),
        ] {
            assert_eq!(ApiError::new("call", status, code, message).failure.class, class, "{code} {message}");
        }
    }
}
