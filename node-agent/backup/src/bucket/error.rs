//! Classifies the errors of `object_store`. Their text may contain signed URLs and whole responses, so it is never printed.

use std::error::Error as StdError;

use object_store::client::{HttpError, HttpErrorKind};
use object_store::{Error, RetryError};

use super::response;
use BucketErrorKind::{Absent, Conflict, Refused, Unreachable};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BucketErrorKind {
    /// The object does not exist, but the bucket does.
    Absent,
    /// The condition of a write did not hold, so nothing was written.
    Conflict,
    /// The same request would fail again.
    Refused,
    /// The request may have taken effect, and may succeed if it is repeated.
    Unreachable,
}

/// A failed request to a bucket. Contains no secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BucketError {
    pub kind: BucketErrorKind,
    /// What went wrong, followed by the store's own status, error code and message.
    pub cause: String,
    /// The next step, if the cause suggests a particular one.
    pub fix: Option<&'static str>,
}

/// One class of errors. An error belongs to the first class that has a marker in its text.
struct Class {
    markers: &'static [&'static str],
    kind: BucketErrorKind,
    cause: &'static str,
    fix: Option<&'static str>,
}

// The library writes an HTTP status as `status code: 403`, or as `(code: 403)` for a deletion in Azure.
const CLASSES: &[Class] = &[
    Class {
        markers: &["dns error"],
        kind: Unreachable,
        cause: "its host name, or that of the proxy, does not resolve",
        fix: None,
    },
    Class {
        markers: &["UnknownIssuer"],
        kind: Unreachable,
        cause: "its certificate is not trusted",
        fix: Some("name its CA in `SSL_CERT_FILE` for the CLI, and in `host.caCertificates` for the masters"),
    },
    Class {
        markers: &["invalid peer certificate"],
        kind: Unreachable,
        cause: "its certificate is not valid",
        fix: Some("check the clock, and that `endpoint` is the store's address without the bucket's name"),
    },
    Class {
        markers: &["NoSuchBucket", "ContainerNotFound", "bucket does not exist"],
        kind: Refused,
        cause: "the bucket does not exist",
        fix: Some("check that the bucket exists at this endpoint; Castrum does not create it"),
    },
    Class {
        markers: &["ExpiredToken"],
        kind: Refused,
        cause: "the credential has expired",
        fix: Some("log in again, or use a key that does not expire"),
    },
    Class {
        markers: &["RequestTimeTooSkewed"],
        kind: Refused,
        cause: "this machine's clock is wrong",
        fix: Some("set the clock, and enable time synchronization"),
    },
    Class {
        markers: &["InvalidAccessKeyId", "SignatureDoesNotMatch", "failed to authenticate", "invalid_grant"],
        kind: Refused,
        cause: REJECTED,
        fix: Some(CHECK_CREDENTIAL),
    },
    Class {
        markers: &["AuthorizationHeaderMalformed", "InvalidRegion", "Received redirect"],
        kind: Refused,
        cause: "the bucket is in another region",
        fix: Some("set `region` and `endpoint` to those that the store shows for this bucket"),
    },
    Class {
        markers: &["cap exceeded", "QuotaExceeded", "code: 507"],
        kind: Refused,
        cause: "the store is full, or its quota is exhausted",
        fix: Some("raise the quota or the spending cap, or delete data and its noncurrent versions"),
    },
    Class {
        markers: &["InvalidObjectState", "BlobArchived"],
        kind: Refused,
        cause: "a lifecycle rule has archived the object",
        fix: Some("restore the object from the archive, and let no rule archive current objects"),
    },
    Class {
        markers: &["RetentionPolicyNotMet", "BlobImmutableDueTo", "ObjectLockedByBucketPolicy"],
        kind: Refused,
        cause: "a retention policy forbids changing the object",
        fix: Some("retain versions instead, because Castrum replaces and deletes current objects"),
    },
    Class {
        markers: &["NoSuchUpload"],
        kind: Unreachable,
        cause: "it no longer knows the multipart upload",
        fix: Some("let lifecycle rules abort only uploads that are older than a day"),
    },
    Class {
        markers: &["NotImplemented", "code: 501", "code: 405"],
        kind: Refused,
        cause: "the store does not support this request",
        fix: Some(
            "choose a store from docs/guides/buckets.md; shared state needs conditional writes, and backups need multipart uploads",
        ),
    },
    Class {
        markers: &["<Code>RequestTimeout<", "code: 408"],
        kind: Unreachable,
        cause: "the request timed out",
        fix: None,
    },
    Class {
        markers: &["SecondLevelDomainForbidden", "PathStyleDomainForbidden"],
        kind: Refused,
        cause: "the store refuses path-style URLs",
        fix: Some("allow path-style URLs in the store, or choose a store from docs/guides/buckets.md"),
    },
    Class {
        markers: &["must be made to API port"],
        kind: Refused,
        cause: "this is the port of the store's web console",
        fix: Some("set `endpoint` to the port of its S3 API, which is 9000 by default"),
    },
    Class {
        markers: &["code: 400"],
        kind: Refused,
        cause: "the store refused the request",
        fix: Some(
            "check that the URL's scheme and `endpoint` name the same kind of store, and the bucket's policy",
        ),
    },
    Class { markers: &["code: 401"], kind: Refused, cause: REJECTED, fix: Some(CHECK_CREDENTIAL) },
    Class {
        markers: &["code: 403"],
        kind: Refused,
        cause: "permission denied",
        fix: Some("let the credential list, read, write and delete objects in the bucket"),
    },
    Class {
        markers: &["code: 429"],
        kind: Unreachable,
        cause: "too many requests",
        fix: Some("try again later"),
    },
    Class { markers: &["code: 5"], kind: Unreachable, cause: "server error", fix: Some("try again later") },
    Class {
        markers: &["169.254.169.254"],
        kind: Unreachable,
        cause: "no credentials were found in the environment",
        fix: Some("provide credentials as in docs/guides/state.md"),
    },
    Class {
        markers: &["Connection refused"],
        kind: Unreachable,
        cause: "connection failed, because nothing listens on that port",
        fix: None,
    },
    Class {
        markers: &["InvalidContentType"],
        kind: Unreachable,
        cause: "connection failed, because that port does not serve HTTPS",
        fix: None,
    },
];

const REJECTED: &str = "the credential was rejected";
const CHECK_CREDENTIAL: &str = "check the bucket's credential and endpoint; the masters get a new credential for backups with `castrum apply`";

impl From<&Error> for BucketError {
    fn from(error: &Error) -> Self {
        let text = causes(error).map(ToString::to_string).collect::<Vec<_>>().join(": ");
        let class = CLASSES.iter().find(|class| class.markers.iter().any(|marker| text.contains(marker)));
        let (kind, cause) = class.map_or_else(|| without_class(error), |class| (class.kind, class.cause));

        let cause = match store_answer(error) {
            Some(answer) => format!("{cause} ({answer})"),
            None => cause.to_owned(),
        };
        Self { kind, cause, fix: class.and_then(|class| class.fix) }
    }
}

fn causes(error: &Error) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    let first: &(dyn StdError + 'static) = error;
    std::iter::successors(Some(first), |&cause| cause.source())
}

/// Whether the store's response did not arrive.
pub(crate) fn is_transport_error(error: &Error) -> bool {
    transport_error(error).is_some()
}

fn transport_error(error: &Error) -> Option<HttpErrorKind> {
    causes(error).find_map(|cause| cause.downcast_ref::<HttpError>()).map(HttpError::kind)
}

fn without_class(error: &Error) -> (BucketErrorKind, &'static str) {
    match error {
        Error::NotFound { .. } => return (Absent, "the bucket or the object does not exist"),
        Error::AlreadyExists { .. } | Error::Precondition { .. } | Error::NotModified { .. } => {
            return (Conflict, "the object was changed by another process");
        }
        _ => {}
    }

    let cause = match transport_error(error) {
        Some(HttpErrorKind::Connect) => "connection failed",
        Some(HttpErrorKind::Timeout) => "the request timed out",
        Some(HttpErrorKind::Request | HttpErrorKind::Interrupted) => "the connection was lost",
        _ => "unexpected response",
    };
    (Unreachable, cause)
}

/// Such as `HTTP 403, AccessDenied: Access Denied`. `None` if the store did not answer.
fn store_answer(error: &Error) -> Option<String> {
    let failed = causes(error).find_map(|cause| cause.downcast_ref::<RetryError>())?;
    let status = failed.status()?.as_u16();
    Some(match failed.body().and_then(response::quote) {
        Some(quote) => format!("HTTP {status}, {quote}"),
        None => format!("HTTP {status}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_endpoint_is_not_blamed_on_the_credential() {
        for (text, cause) in [
            ("status code: 403 Forbidden: <Code>SecondLevelDomainForbidden</Code>", "path-style"),
            ("status code: 400 Bad Request: S3 API Requests must be made to API port.", "web console"),
            ("tcp connect error: Connection refused (os error 111)", "nothing listens"),
            ("received corrupt message of type InvalidContentType", "does not serve HTTPS"),
        ] {
            let error = BucketError::from(&Error::Generic { store: "S3", source: text.into() });
            assert!(error.cause.contains(cause), "{text}: {error:?}");
        }
    }
}
