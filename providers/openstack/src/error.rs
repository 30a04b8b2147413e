//! Classifies the errors of the services and of the SDK.

use castrum_kit::failure::{ErrorResponse, ErrorRule, no_response};
use castrum_kit::json::parse;
use castrum_provider::Failure;
use castrum_provider::FailureClass::{Denied, Exhausted, Invalid, NotReady, Transient};
use openstack_sdk::api::ApiError;
use openstack_sdk::{AuthError, OpenStackError, RestError};
use serde_json::Value;

use crate::model::Fault;

pub const QUOTA_HINT: &str =
    "delete unused objects, or ask the cloud's operator to raise the project's quota";
pub const ROLE_HINT: &str =
    "use credentials with the `member` role in the project; Octavia may also need `load-balancer_member`";
const LOGIN_HINT: &str = "set the site's `cloud` or `OS_CLOUD` to an entry of `clouds.yaml` with valid credentials, \
                          or set the `OS_*` variables";
/// The SDK drops the cause of a failed connection during version discovery.
const DISCOVERY_HINT: &str =
    "check the URL and `HTTPS_PROXY`; for a certificate from a private CA, set `cacert` or `SSL_CERT_FILE`";
const ADDRESS_HINT: &str = "the subnet has no free address; release some, or choose another network";
const ROUTER_HINT: &str =
    "connect the subnet to the external network with a router, or set `private: true` in the site's settings";
const ZONE_HINT: &str =
    "this cloud attaches volumes only within a zone; list `zones` that both Nova and Cinder have";

/// The code given to Octavia's refusal to change a load balancer while another change is in progress.
pub const LOCKED: &str = "LoadBalancerLocked";

/// Neutron's codes are the class names in `neutron_lib.exceptions`. Nova and Cinder have one code per HTTP status.
const RULES: &[ErrorRule] = &[
    ("OverQuota", Exhausted, Some(QUOTA_HINT)),
    ("IpAddressGenerationFailure", Exhausted, Some(ADDRESS_HINT)),
    ("ExternalIpAddressExhausted", Exhausted, Some(ADDRESS_HINT)),
    ("ExternalGatewayForFloatingIPNotFound", Invalid, Some(ROUTER_HINT)),
    ("MismatchVolumeAZ", Invalid, Some(ZONE_HINT)),
    ("*InUse*", NotReady, None),
    ("SecurityGroupRuleExists", NotReady, None),
    ("FloatingIPPortAlreadyAssociated", NotReady, None),
    ("conflictingRequest", NotReady, None),
    (LOCKED, NotReady, None),
];

/// The failure for an error response. Each service has its own format.
pub fn of_response(operation: &str, status: u16, body: &Value) -> Failure {
    let mut fields = body.as_object().into_iter().flatten();
    let (code, message) = match fields.find_map(|(key, field)| Some((key, parse::<Fault>(field).ok()?))) {
        Some((key, fault)) => (fault.code.unwrap_or_else(|| key.clone()), fault.message),
        None => (String::new(), parse::<Fault>(body).map_or_default(|fault| fault.message)),
    };
    let code = match status {
        403 | 413 if message.to_lowercase().contains("quota") => "OverQuota",
        413 if code == "overLimit" => "OverQuota",
        // Nova's refusals with `cross_az_attach = false`, for a new server and for an attachment.
        400 if message.contains("not in the same availability") => "MismatchVolumeAZ",
        400 if message.contains("status must be") || message.contains("already attached") => "VolumeInUse",
        409 if message.contains("immutable") || message.contains("Invalid state PENDING") => LOCKED,
        _ => &code,
    };
    // Nova's schema errors quote the rejected value.
    let message = if message.contains("user_data") { "the user data is not valid" } else { &message };
    let mut failure = ErrorResponse { operation, status, code, message }.classify(RULES);
    if failure.class == Denied {
        failure.hint = Some(ROLE_HINT.to_owned());
    }
    failure
}

/// The failure for a request that got no response.
pub fn of_request(operation: &str, error: &ApiError<RestError>) -> Failure {
    match error {
        ApiError::Client { source } => no_response(operation, source),
        _ => Failure::invalid(format!("{operation} failed: {error}")),
    }
}

pub fn login_failed(cause: impl std::fmt::Display) -> Failure {
    Failure::new(Denied, format!("cannot authenticate to OpenStack: {cause}")).with_hint(LOGIN_HINT)
}

/// The failure of a login with the method `auth_type`. Keystone does not tell an expired token from a wrong one.
pub fn of_login(auth_type: Option<&str>, error: &OpenStackError) -> Failure {
    let failure = of_session(error);
    let is_rejection = matches!(
        error,
        OpenStackError::AuthError { source: AuthError::Identity(_) | AuthError::UnknownAuth { .. } }
    );
    if !is_rejection || failure.class != Denied {
        return failure;
    }
    let (subject, hint) = match auth_type.unwrap_or_default().trim_start_matches("v3") {
        "token" => ("session", "get a new token with `openstack token issue`"),
        "oidcaccesstoken" => ("session", "get a new access token from your identity provider"),
        "websso" => ("session", "run `osc auth login`"),
        "applicationcredential" => {
            ("application credential", "create a new one with `openstack application credential create`")
        }
        _ => return failure,
    };
    Failure::new(Denied, format!("the {subject} has expired or is not valid: {failure}")).with_hint(hint)
}

/// The failure of authentication or of version discovery.
pub fn of_session(error: &OpenStackError) -> Failure {
    let operation = "authentication";
    let rejected = |status, message| {
        let failure = ErrorResponse { operation, status, code: "", message }.classify(&[]);
        if failure.class.is_retryable() { failure } else { login_failed(message) }
    };
    match error {
        OpenStackError::Discovery { service, url, .. } => {
            Failure::new(Transient, format!("the {service} service at {url} did not report its API versions"))
                .with_hint(DISCOVERY_HINT)
        }
        OpenStackError::Communication { source }
        | OpenStackError::AuthError { source: AuthError::Reqwest { source } } => {
            no_response(operation, source)
        }
        OpenStackError::AuthError { source: AuthError::Identity(error) } => {
            rejected(u16::try_from(error.code).unwrap_or_default(), &error.message)
        }
        OpenStackError::AuthError { source: AuthError::UnknownAuth { code, .. } } => {
            rejected(*code, "Keystone rejected the request")
        }
        _ => login_failed(error),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn errors_of_each_service_are_classified() {
        let neutron = |code| json!({ "NeutronError": { "type": code, "message": "no" } });
        for (status, body, class) in [
            (409, neutron("OverQuota"), Exhausted),
            (409, neutron("SubnetInUse"), NotReady),
            (403, neutron("PolicyNotAuthorized"), Denied),
            (403, json!({ "forbidden": { "message": "Quota exceeded for cores" } }), Exhausted),
            (413, json!({ "overLimit": { "message": "VolumeLimitExceeded" } }), Exhausted),
            (409, json!({ "faultstring": "Load Balancer 1 is immutable and cannot be updated." }), NotReady),
            (409, json!({ "faultstring": "Another listener is already using this port" }), Invalid),
            (
                400,
                json!({ "badRequest": { "message": "Invalid volume: status must be available" } }),
                NotReady,
            ),
            (
                409,
                json!({ "faultstring": "Invalid state PENDING_UPDATE of loadbalancer resource 1" }),
                NotReady,
            ),
            (503, Value::Null, Transient),
        ] {
            assert_eq!(of_response("POST", status, &body).class, class, "{body}");
        }
    }

    #[test]
    fn volume_in_another_zone_names_the_setting() {
        let message = "Invalid volume: Instance 1 and volume 2 are not in the same availability_zone.";
        let failure = of_response("POST servers", 400, &json!({ "badRequest": { "message": message } }));
        assert_eq!((failure.class, failure.hint.as_deref()), (Invalid, Some(ZONE_HINT)));
    }

    #[test]
    fn rejected_user_data_is_not_repeated() {
        let message = "Invalid input for field/attribute user_data. Value: c2VjcmV0.";
        let failure = of_response("POST servers", 400, &json!({ "badRequest": { "message": message } }));
        assert_eq!(failure.message, "POST servers failed: badRequest: the user data is not valid");
    }
}
