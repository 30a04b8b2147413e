//! Maps AWS errors to the contract's failure classes. Only the error code and message are reported, never the
//! request, which may contain user data.

use std::error::Error;

use FailureClass::{Denied, Exhausted, NotReady, Throttled, Transient, Unsupported};
use aws_credential_types::provider::error::CredentialsError;
use aws_sdk_ec2::error::{ConnectorError, ProvideErrorMetadata, SdkError};
use castrum_kit::failure::{ErrorResponse, ErrorRule, matches, no_response};
use castrum_model::names::ResourcePath;
use castrum_provider::{Failure, FailureClass};

/// A failure with its AWS error code, so that callers can handle specific codes.
#[derive(Debug)]
pub(crate) struct ApiError {
    code: Option<String>,
    failure: Failure,
}

impl ApiError {
    /// Whether the error code matches one of the patterns.
    pub(crate) fn has_code(&self, codes: &[&str]) -> bool {
        self.code.as_deref().is_some_and(|code| codes.iter().any(|pattern| matches(pattern, code)))
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        error.failure
    }
}

/// The error code for an idempotency token that an earlier call used with other parameters.
pub(crate) const TOKEN_MISMATCH: &[&str] = &["IdempotentParameterMismatch"];
/// Error code patterns for a resource that does not exist.
pub(crate) const NOT_FOUND: &[&str] = &["*NotFound*"];

const CREDENTIALS_HINT: &str = "run `aws login` or `aws sso login` and set `AWS_PROFILE`, or set \
     `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`; check with `aws sts get-caller-identity`";
const EXPIRED_HINT: &str =
    "the AWS session has expired: run `aws login` or `aws sso login`, or export new credentials";
const PERMISSIONS_HINT: &str =
    "grant the IAM user or role permission for this call, or ask the account's administrator";
const POLICY_HINT: &str = "a policy forbids this request, so more permissions will not help; ask the account's \
     administrator what it requires, such as `tags`, `private`, `network`, `image` or `instanceType`";
const FREE_PLAN_HINT: &str =
    "on the free plan, set `instanceType: c7i-flex.large` and remove the groups' `size`";
const CAPACITY_HINT: &str = "change the site's `instanceType` or `zones`, or try again later";
const QUOTA_HINT: &str = "request a quota increase in the Service Quotas console";
const VCPU_QUOTA_HINT: &str =
    "request an increase of `Running On-Demand Standard instances` (L-1216C47A) in Service Quotas";
const SPOT_QUOTA_HINT: &str =
    "request an increase of `All Standard Spot Instance Requests` (L-34B43A08) in Service Quotas";
pub(crate) const ELASTIC_IP_QUOTA_HINT: &str =
    "request an increase of `EC2-VPC Elastic IPs` (L-0263D0A3) in Service Quotas";
const VPC_QUOTA_HINT: &str = "request an increase of `VPCs per Region` (L-F678F1CE) in Service Quotas";

/// Error code patterns with their class and hint. The first match wins, and `*` matches any text.
const ERROR_CLASSES: &[ErrorRule] = &[
    ("RequestLimitExceeded", Throttled, None),
    ("Throttl*", Throttled, None),
    ("*RequestThrottled*", Throttled, None),
    ("TooManyRequests*", Throttled, None),
    ("EC2ThrottledException", Throttled, None),
    ("InsufficientFreeAddressesInSubnet", Exhausted, Some("set a larger `cidr` for the network of the site")),
    ("Insufficient*Capacity*", Exhausted, Some(CAPACITY_HINT)),
    ("VcpuLimitExceeded", Exhausted, Some(VCPU_QUOTA_HINT)),
    ("InstanceLimitExceeded", Exhausted, Some(VCPU_QUOTA_HINT)),
    ("MaxSpotInstanceCountExceeded", Exhausted, Some(SPOT_QUOTA_HINT)),
    ("AddressLimitExceeded", Exhausted, Some(ELASTIC_IP_QUOTA_HINT)),
    ("VpcLimitExceeded", Exhausted, Some(VPC_QUOTA_HINT)),
    ("*LimitExceeded*", Exhausted, Some(QUOTA_HINT)),
    ("*Quota*", Exhausted, Some(QUOTA_HINT)),
    ("TooMany*", Exhausted, Some(QUOTA_HINT)),
    ("AuthFailure", Denied, Some(CREDENTIALS_HINT)),
    ("UnauthorizedOperation", Denied, Some(PERMISSIONS_HINT)),
    ("AccessDenied*", Denied, Some(PERMISSIONS_HINT)),
    ("*ExpiredToken*", Denied, Some(EXPIRED_HINT)),
    // EC2 uses this code for both causes.
    (
        "RequestExpired",
        Denied,
        Some("the AWS session has expired, or this host's clock is wrong: log in again"),
    ),
    ("InvalidClientTokenId", Denied, Some(CREDENTIALS_HINT)),
    ("SignatureDoesNotMatch", Denied, Some(CREDENTIALS_HINT)),
    ("UnrecognizedClient*", Denied, Some(CREDENTIALS_HINT)),
    ("IncompleteSignature", Denied, Some(CREDENTIALS_HINT)),
    ("MissingAuthenticationToken", Denied, Some(CREDENTIALS_HINT)),
    ("InvalidAccessKeyId", Denied, Some(CREDENTIALS_HINT)),
    ("OptInRequired", Denied, Some("opt in to the service or the region in the AWS console")),
    ("PendingVerification", Denied, Some("AWS is verifying the account: wait, or contact AWS Support")),
    ("Blocked", Denied, Some("the account is blocked: contact AWS Support")),
    (
        "OperationNotPermitted",
        Denied,
        Some("check whether the resource is protected, for example by termination protection"),
    ),
    ("DependencyViolation", NotReady, None),
    ("*InUse*", NotReady, None),
    ("*IncorrectState*", NotReady, None),
    ("*IncorrectInstanceState*", NotReady, None),
    ("IncorrectModificationState", NotReady, None),
    ("VolumeModificationRateExceeded", NotReady, None),
    ("*NotFound*", NotReady, None),
    // The load balancing API does not see a new instance at once.
    ("InvalidTarget", NotReady, None),
    // These follow from a stale listing or a concurrent change.
    ("InvalidPermission.Duplicate", NotReady, None),
    ("RouteAlreadyExists", NotReady, None),
    ("Gateway.NotAttached", NotReady, None),
    ("*Conflict*", NotReady, None),
    ("Resource.AlreadyAssociated", NotReady, None),
    ("IdempotentParameterMismatch", NotReady, None),
    ("ConcurrentTagAccess", NotReady, None),
    ("InternalError", Transient, None),
    ("InternalFailure", Transient, None),
    ("ServiceUnavailable", Transient, None),
    ("Unavailable", Transient, None),
    ("RequestTimeout*", Transient, None),
    ("UnsupportedOperation", Unsupported, None),
    ("Unsupported", Unsupported, Some(CAPACITY_HINT)),
];

/// The delay after a throttled call, in milliseconds: the time in which the action's token bucket gains one
/// token.
///
/// From "Request throttling for the Amazon EC2 API"
/// (docs.aws.amazon.com/ec2/latest/devguide/ec2-api-throttling.html) and the equivalent page for load
/// balancers, whose actions also share a token bucket that gains ten tokens per second.
const TOKEN_REFILL_MS: &[(&str, u64)] = &[
    ("DescribeInstances", 100),
    ("DescribeNetworkInterfaces", 100),
    ("DescribeSecurityGroups", 100),
    ("DescribeVolumes", 100),
    ("DescribeTags", 100),
    ("DescribeL*", 100),
    ("DescribeTarget*", 100),
    ("Describe*", 50),
    ("RunInstances", 500),
    ("StartInstances", 500),
    ("CreateNatGateway", 1000),
    ("DeleteNatGateway", 1000),
    ("CreateTags", 100),
    ("DeleteTags", 100),
    ("CreateLoadBalancer", 5000),
    ("SetSubnets", 5000),
    ("RegisterTargets", 250),
    ("DeregisterTargets", 250),
    ("*Listener*", 334),
    ("*LoadBalancer*", 334),
    ("*TargetGroup*", 334),
    ("AddTags", 334),
    ("RemoveTags", 334),
    ("*", 200),
];

/// The failure for an error response, or for an asynchronous operation that failed.
pub(crate) fn service_failure(
    operation: &str,
    code: Option<&str>,
    message: Option<&str>,
    status: u16,
) -> Failure {
    // The encoded part is unreadable without `sts:DecodeAuthorizationMessage`.
    let message =
        message.unwrap_or_default().split("Encoded authorization failure").next().unwrap_or_default();
    let code = code.unwrap_or_default();
    let mut failure = ErrorResponse { operation, status, code, message }.classify(ERROR_CLASSES);

    if message.contains("explicit deny") || message.contains("service control policy") {
        failure.hint = Some(POLICY_HINT.to_owned());
    } else if message.contains("Free Tier") {
        failure.hint = Some(FREE_PLAN_HINT.to_owned());
    } else if code == "OperationNotPermitted" && operation == "CreateLoadBalancer" {
        failure.hint =
            Some("ask AWS Support to enable load balancers, or set `loadBalancers: false`".to_owned());
    } else if code == "UnsupportedOperation" && operation == "StopInstances" {
        failure.hint =
            Some("a spot instance cannot be stopped; `castrum node replace` replaces it".to_owned());
    } else if code == "UnauthorizedOperation" {
        failure.hint =
            Some(format!("grant the IAM permission `ec2:{operation}`, or ask the account's administrator"));
    }

    if failure.class == Throttled {
        failure.retry_after_ms =
            TOKEN_REFILL_MS.iter().find(|(pattern, _)| matches(pattern, operation)).map(|(_, wait)| *wait);
    }
    failure
}

/// The failure of a call without a response: `Denied` if credentials are missing, else `Transient`.
pub(crate) fn transport_failure(operation: &str, error: &(dyn Error + 'static)) -> Failure {
    let causes = || std::iter::successors(Some(error), |&error| error.source());
    let mut inner_causes = causes().skip_while(|cause| !cause.is::<CredentialsError>());
    let is_unreachable = inner_causes.any(<dyn Error>::is::<ConnectorError>);
    let denied = |cause| Failure::new(Denied, format!("failed to send {operation}: {cause}"));
    // The causes are only matched, because they may quote the output of a credential process.
    match causes().find_map(|cause| cause.downcast_ref::<CredentialsError>()) {
        Some(CredentialsError::ProviderTimedOut(_)) | None => no_response(operation, error),
        Some(_) if causes().any(|cause| means_expiry(&cause.to_string())) => {
            denied("the credentials could not be renewed").with_hint(EXPIRED_HINT)
        }
        Some(CredentialsError::ProviderError(_)) if is_unreachable => no_response(operation, error),
        Some(_) => denied("no valid AWS credentials were found").with_hint(CREDENTIALS_HINT),
    }
}

/// IAM Identity Center reports the end of a session as an invalid grant or token.
fn means_expiry(message: &str) -> bool {
    ["expired", "InvalidGrant", "Session token not found"].iter().any(|text| message.contains(text))
}

/// Converts the result of an SDK call. `operation` is the API action's name, such as `CreateVpc`.
pub(crate) trait SdkResult<T>: Sized {
    fn classify(self, operation: &str) -> Result<T, ApiError>;

    /// Returns `None` if the error code matches one of the `expected` patterns, and classifies any other error.
    fn tolerate(self, operation: &str, expected: &[&str]) -> Result<Option<T>, Failure> {
        match self.classify(operation) {
            Err(error) if error.has_code(expected) => Ok(None),
            result => Ok(Some(result?)),
        }
    }
}

impl<T, E: ProvideErrorMetadata + Error + 'static> SdkResult<T> for Result<T, SdkError<E>> {
    fn classify(self, operation: &str) -> Result<T, ApiError> {
        self.map_err(|error| {
            let status = error.raw_response().map_or(0, |response| response.status().as_u16());
            let code = error.as_service_error().and_then(ProvideErrorMetadata::code);
            let failure = match &error {
                SdkError::ServiceError(service) => {
                    service_failure(operation, code, service.err().message(), status)
                }
                // A proxy or an overloaded service returned a response that cannot be parsed.
                SdkError::ResponseError(_) => {
                    let text = format!("{operation} returned a malformed response (HTTP status {status})");
                    Failure::new(Transient, text)
                }
                _ => transport_failure(operation, &error),
            };
            let failure = Failure { operation: Some(operation.to_owned()), ..failure };
            ApiError { code: code.map(str::to_owned), failure }
        })
    }
}

/// The retryable `NotReady` failure for an object that was created but is missing from listings.
pub(crate) fn not_listed(object: &str, path: &ResourcePath) -> Failure {
    Failure::not_ready(format!("the {object} of `{path}` is not yet listed by AWS"))
}

#[cfg(test)]
mod tests {
    use FailureClass::Invalid;

    use super::*;

    #[test]
    fn aws_error_codes_map_to_failure_classes() {
        for (code, class) in [
            ("RequestLimitExceeded", Throttled),
            ("Throttling", Throttled),
            ("ThrottlingException", Throttled),
            ("InsufficientInstanceCapacity", Exhausted),
            ("InsufficientHostCapacity", Exhausted),
            ("VcpuLimitExceeded", Exhausted),
            ("RulesPerSecurityGroupLimitExceeded", Exhausted),
            ("TooManyLoadBalancers", Exhausted),
            ("AuthFailure", Denied),
            ("InvalidClientTokenId", Denied),
            ("UnauthorizedOperation", Denied),
            ("ExpiredTokenException", Denied),
            ("DependencyViolation", NotReady),
            ("InvalidGroup.InUse", NotReady),
            ("ResourceInUse", NotReady),
            ("VolumeInUse", NotReady),
            ("IncorrectInstanceState", NotReady),
            ("InvalidVpcID.NotFound", NotReady),
            ("InvalidSubnet.Conflict", NotReady),
            ("InvalidTarget", NotReady),
            ("DuplicateListener", Invalid),
            ("InvalidParameterValue", Invalid),
            ("MalformedQueryString", Invalid),
            ("SomethingNew", Invalid),
            ("InternalError", Transient),
            ("UnsupportedOperation", Unsupported),
        ] {
            assert_eq!(service_failure("X", Some(code), None, 400).class, class, "{code}");
        }
    }

    #[test]
    fn limit_errors_say_which_quota_to_raise_or_how_long_to_wait() {
        for (code, quota) in [
            ("VcpuLimitExceeded", "L-1216C47A"),
            ("AddressLimitExceeded", "L-0263D0A3"),
            ("VpcLimitExceeded", "L-F678F1CE"),
        ] {
            let hint = service_failure("X", Some(code), None, 400).hint.unwrap_or_default();
            assert!(hint.contains(quota), "{code}: {hint}");
        }
        let wait =
            |operation| service_failure(operation, Some("RequestLimitExceeded"), None, 503).retry_after_ms;
        assert_eq!(
            [wait("DescribeVpcs"), wait("RunInstances"), wait("CreateVpc"), wait("CreateNatGateway")],
            [Some(50), Some(500), Some(200), Some(1000)]
        );
        assert_eq!(service_failure("CreateVpc", Some("InternalError"), None, 500).retry_after_ms, None);
    }

    #[test]
    fn refusal_to_stop_a_spot_instance_is_unsupported_and_names_the_alternative() {
        let failure = service_failure("StopInstances", Some("UnsupportedOperation"), None, 400);
        assert_eq!(failure.class, Unsupported);
        assert!(failure.hint.unwrap_or_default().contains("`castrum node replace`"));
    }

    #[test]
    fn error_message_omits_the_encoded_authorization_details() {
        let text = "You are not authorized. Encoded authorization failure message: 0123456789abcdef";
        let failure = service_failure("CreateVpc", Some("UnauthorizedOperation"), Some(text), 403);
        assert_eq!(failure.message, "CreateVpc failed: UnauthorizedOperation: You are not authorized.");
        assert_eq!(
            failure.hint.as_deref(),
            Some("grant the IAM permission `ec2:CreateVpc`, or ask the account's administrator")
        );
        assert_eq!(service_failure("A", Some("B"), None, 400).message, "A failed: B");
        assert_eq!(service_failure("A", None, None, 502).class, Transient);
    }

    #[test]
    fn missing_credentials_are_distinguished_from_connection_errors() {
        let missing = CredentialsError::not_loaded("none");
        let failure = transport_failure("CreateVpc", &missing);
        assert_eq!((failure.class, failure.hint.as_deref()), (Denied, Some(CREDENTIALS_HINT)));
        let dead = std::io::Error::other("connection refused");
        assert_eq!(transport_failure("CreateVpc", &dead).class, Transient);
    }
}
