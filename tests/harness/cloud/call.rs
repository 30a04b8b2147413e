//! Classifies the HTTP requests of the four clouds' APIs.

use hyper::Method;
use hyper::http::request::Parts;

use super::Cloud;

/// The parameters that ask for a further page of a listing, in lower case.
const PAGE_PARAMETERS: [&str; 5] = ["nexttoken", "marker", "pagetoken", "$skiptoken", "%24skiptoken"];
/// The parameters with an idempotency token, which may differ between two attempts at the same call.
const TOKEN_PARAMETERS: [&str; 2] = ["clienttoken", "requestid"];

/// One API call of a provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The call without names and ids: `RunInstances` on AWS, and otherwise like `POST /*/servers/*/action`.
    pub operation: String,
    pub kind: CallKind,
    /// The operation with its target and arguments. Equal for two attempts at the same call.
    pub request: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    /// A request for an access token.
    Authentication,
    Read,
    /// The second or a later page of a listing.
    NextPage,
    Mutation,
}

impl Call {
    pub(super) fn parse(cloud: Cloud, head: &Parts, body: &[u8]) -> Self {
        let path = head.uri.path();
        let body = String::from_utf8_lossy(body);
        // AWS has the action and its arguments in a form body.
        let (form, body) =
            if cloud == Cloud::Aws { (&*body, "") } else { (head.uri.query().unwrap_or_default(), &*body) };
        let is_among = |names: &[&str], name: &str| names.contains(&name.to_ascii_lowercase().as_str());
        let parameters: Vec<_> = form
            .split('&')
            .filter_map(|pair| pair.split_once('='))
            .filter(|(name, value)| !value.is_empty() && !is_among(&TOKEN_PARAMETERS, name))
            .collect();
        let action = parameters.iter().find(|(name, _)| *name == "Action").map(|(_, action)| *action);
        let verb = action.or(path.rsplit(['/', ':']).next()).unwrap_or_default().to_ascii_lowercase();
        // Some reads are POST requests. A POST to Octavia's `listeners` creates one.
        let is_query = ["describe", "get", "list", "simulate"].iter().any(|start| verb.starts_with(start))
            && verb != "listeners";
        let is_read = matches!(head.method, Method::GET | Method::HEAD)
            || parameters.contains(&("DryRun", "true"))
            || head.method == Method::POST && (is_query || verb == "wait" || verb == "testiampermissions");
        let kind = if verb == "token" || verb == "tokens" {
            CallKind::Authentication
        } else if !is_read {
            CallKind::Mutation
        } else if parameters.iter().any(|(name, _)| is_among(&PAGE_PARAMETERS, name)) {
            CallKind::NextPage
        } else {
            CallKind::Read
        };
        // Every name that Castrum chooses, and every id, contains a digit.
        let is_name = |segment: &str| segment.contains(|letter: char| letter.is_ascii_digit());
        let template: Vec<_> = path.split('/').map(|part| if is_name(part) { "*" } else { part }).collect();
        let operation =
            action.map_or_else(|| format!("{} {}", head.method, template.join("/")), str::to_owned);
        Self { operation, kind, request: format!("{} {path} {parameters:?} {body}", head.method) }
    }

    pub fn is_mutation(&self) -> bool {
        self.kind == CallKind::Mutation
    }

    /// Whether the call creates an instance.
    pub fn is_launch(&self) -> bool {
        match self.operation.split_once(' ') {
            Some(("POST", path)) => path.ends_with("/instances") || path.ends_with("/servers"),
            Some(("PUT", path)) => path.ends_with("/virtualMachines/*"),
            _ => self.operation == "RunInstances" && self.is_mutation(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(cloud: Cloud, line: &str, body: &str) -> Call {
        let (method, uri) = line.split_once(' ').unwrap();
        let (head, ()) = hyper::Request::builder().method(method).uri(uri).body(()).unwrap().into_parts();
        Call::parse(cloud, &head, body.as_bytes())
    }

    #[test]
    fn only_posts_that_change_something_are_mutations() {
        use CallKind::{Authentication, Mutation, NextPage, Read};
        for (cloud, line, body, kind) in [
            (Cloud::Aws, "POST /", "Action=CreateListener", Mutation),
            (Cloud::Aws, "POST /", "Action=RunInstances&DryRun=true", Read),
            (Cloud::Aws, "POST /", "Action=DescribeVpcs&NextToken=a", NextPage),
            (Cloud::Gcp, "POST /v1/operations/operation-1/wait", "", Read),
            (Cloud::Gcp, "POST /v1/instanceGroups/group-1/listInstances?pageToken=", "", Read),
            (Cloud::Gcp, "POST /v1/instanceGroups/group-1/addInstances", "", Mutation),
            (Cloud::OpenStack, "POST /v3/auth/tokens", "", Authentication),
            (Cloud::OpenStack, "POST /v2/lbaas/listeners", "", Mutation),
        ] {
            assert_eq!(call(cloud, line, body).kind, kind, "{line} {body}");
        }
    }

    #[test]
    fn attempts_at_one_call_are_equal_and_calls_for_other_objects_share_the_operation() {
        let [first, again, other] = ["disk-1?requestId=a", "disk-1?requestId=b", "disk-2"]
            .map(|rest| call(Cloud::Gcp, &format!("DELETE /disks/{rest}"), ""));
        assert_eq!(first, again);
        assert_ne!(first, other);
        assert_eq!(first.operation, other.operation);
    }
}
