//! Signs each S3 request again on its way out, with two changes that the library cannot make.
//!
//! - The signature is for the region that the store asks for, so a blueprint needs only `endpoint`.
//! - An upload has `Content-MD5`, which Object Lock requires. Fewer stores know the newer `x-amz-checksum-*` headers.

#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, RANGE};
use http::response::Parts;
use http::{HeaderValue, Method, StatusCode, Uri};
use http_body_util::BodyExt as _;
use md5::{Digest as _, Md5};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsAuthorizer, AwsCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::{ClientOptions, CredentialProvider};

use super::response::{REDACTED, element};

/// Redacting a shorter value would damage ordinary words.
const MIN_SECRET_LENGTH: usize = 8;

/// The region that the store has asked for, shared by the clients of one bucket.
pub(super) type LearnedRegion = Arc<Mutex<Option<String>>>;

pub(super) fn build(builder: AmazonS3Builder, learned: &LearnedRegion) -> object_store::Result<AmazonS3> {
    // Directory buckets have their own sessions, and refuse `Content-MD5`.
    if builder.get_config_value(&AmazonS3ConfigKey::S3Express).is_some_and(|value| value != "false") {
        return builder.build();
    }

    let signer = Signer {
        configured: builder
            .get_config_value(&AmazonS3ConfigKey::Region)
            .unwrap_or_else(|| "us-east-1".to_owned()),
        learned: Arc::clone(learned),
        credentials: Arc::default(),
    };
    // Only the second signature needs the payload's hash.
    let store = builder.with_unsigned_payload(true).with_http_connector(signer.clone()).build()?;
    signer.credentials.get_or_init(|| Arc::downgrade(store.credentials()));
    Ok(store)
}

#[derive(Debug, Clone)]
struct Signer {
    configured: String,
    learned: LearnedRegion,
    /// Weak, because a provider that fetches tokens owns one of this connector's clients.
    credentials: Arc<OnceLock<Weak<dyn CredentialProvider<Credential = AwsCredential>>>>,
}

impl HttpConnector for Signer {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let http = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(SigningClient { http, signer: self.clone() }))
    }
}

#[derive(Debug)]
struct SigningClient {
    http: HttpClient,
    signer: Signer,
}

#[async_trait]
impl HttpService for SigningClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // Requests for credentials have no signature.
        let authorization = request.headers().get(AUTHORIZATION);
        let is_signed = authorization.is_some_and(|value| value.as_bytes().starts_with(b"AWS4-"));
        let provider = self.signer.credentials.get().and_then(Weak::upgrade);
        let (true, Some(provider)) = (is_signed, provider) else { return self.http.execute(request).await };

        let credential = provider.get_credential().await.map_err(invalid_request)?;
        let request = with_checksum(request).await?;
        Ok(match self.send_to_region(&request, &credential).await? {
            Ok(response) => response,
            Err(refusal) => refusal.redacted(&credential),
        })
    }
}

type Answer = Result<HttpResponse, Refusal>;

impl SigningClient {
    /// Sends the request once more if the store refuses its region. A refused request has had no effect.
    async fn send_to_region(
        &self,
        request: &HttpRequest,
        credential: &AwsCredential,
    ) -> Result<Answer, HttpError> {
        let learned = self.signer.learned.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let region = learned.as_ref().unwrap_or(&self.signer.configured);
        let mut request = request.clone();
        if let Some(learned) = &learned {
            move_to_aws_region(&mut request, learned)?;
        }

        let refusal = match self.send_and_explain(&request, credential, region).await? {
            Ok(response) => return Ok(Ok(response)),
            Err(refusal) => refusal,
        };
        let named = refusal.named_region();
        let is_guess = named.is_none();
        let other =
            if is_guess && refusal.is_about_signature() { region_in_host(request.uri()) } else { named };
        let Some(other) = other.filter(|other| other != region) else { return Ok(Err(refusal)) };

        move_to_aws_region(&mut request, &other)?;
        let answer = self.send_and_explain(&request, credential, &other).await?;
        if is_guess && answer.as_ref().is_err_and(Refusal::is_about_signature) {
            return Ok(Err(refusal));
        }
        *self.signer.learned.lock().unwrap_or_else(PoisonError::into_inner) = Some(other);
        Ok(answer)
    }

    /// The response to `HEAD` has no error document, so a refused one is repeated as `GET`.
    async fn send_and_explain(
        &self,
        request: &HttpRequest,
        credential: &AwsCredential,
        region: &str,
    ) -> Result<Answer, HttpError> {
        let answer = self.send(request.clone(), credential, region).await?;
        let is_unexplained =
            request.method() == Method::HEAD && answer.as_ref().is_err_and(Refusal::may_be_about_region);
        if !is_unexplained {
            return Ok(answer);
        }

        let mut get = request.clone();
        *get.method_mut() = Method::GET;
        get.headers_mut().insert(RANGE, HeaderValue::from_static("bytes=0-0"));
        Ok(match self.send(get, credential, region).await? {
            Err(explained) if explained.may_be_about_region() => Err(explained),
            _ => answer,
        })
    }

    async fn send(
        &self,
        mut request: HttpRequest,
        credential: &AwsCredential,
        region: &str,
    ) -> Result<Answer, HttpError> {
        AwsAuthorizer::new(credential, "s3", region)
            .try_authorize(&mut request, None)
            .map_err(invalid_request)?;
        let response = self.http.execute(request).await?;
        if response.status().is_success() {
            return Ok(Ok(response));
        }

        let (head, body) = response.into_parts();
        let document = String::from_utf8_lossy(&body.bytes().await?).into_owned();
        Ok(Err(Refusal { head, document }))
    }
}

/// A response that is no success, with its body.
struct Refusal {
    head: Parts,
    document: String,
}

impl Refusal {
    fn may_be_about_region(&self) -> bool {
        [StatusCode::MOVED_PERMANENTLY, StatusCode::BAD_REQUEST, StatusCode::FORBIDDEN]
            .contains(&self.head.status)
    }

    fn is_about_signature(&self) -> bool {
        let code = element(&self.document, "Code");
        matches!(code.as_deref(), Some("AuthorizationHeaderMalformed" | "SignatureDoesNotMatch"))
    }

    fn named_region(&self) -> Option<String> {
        if !self.may_be_about_region() {
            return None;
        }

        let in_header = || Some(self.head.headers.get("x-amz-bucket-region")?.to_str().ok()?.to_owned());
        let in_message = || {
            let message = element(&self.document, "Message")?;
            Some(message.split_once("expecting '")?.1.split_once('\'')?.0.to_owned())
        };
        let names = [element(&self.document, "Region"), in_message(), in_header()];
        names.into_iter().flatten().find(|name| is_region(name))
    }

    /// Some stores repeat the key's ID, which is the secret if the user has swapped the two.
    fn redacted(mut self, credential: &AwsCredential) -> HttpResponse {
        for value in [&credential.key_id, &credential.secret_key].into_iter().chain(&credential.token) {
            if value.len() >= MIN_SECRET_LENGTH {
                self.document = self.document.replace(value, REDACTED);
            }
        }
        HttpResponse::from_parts(self.head, self.document.into())
    }
}

/// Also puts the body into one buffer, which the signer needs to hash it.
async fn with_checksum(request: HttpRequest) -> Result<HttpRequest, HttpError> {
    let (mut head, body) = request.into_parts();
    let bytes = body.collect().await?.to_bytes();
    if head.method == Method::PUT {
        let checksum = STANDARD.encode(Md5::digest(&bytes));
        head.headers.insert("content-md5", checksum.try_into().map_err(invalid_request)?);
    }
    Ok(HttpRequest::from_parts(head, bytes.into()))
}

/// A region becomes part of a header and of a host name.
fn is_region(name: &str) -> bool {
    (1..64).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// The region in host names such as `s3.REGION.example.org`, `NAME.objectstorage.REGION.example.org` and `REGION.example.org`.
fn region_in_host(uri: &Uri) -> Option<String> {
    let labels: Vec<_> = uri.host()?.split('.').collect();
    let service = labels.iter().position(|label| matches!(*label, "s3" | "objectstorage"));
    let [region, _, _, ..] = &labels[service.map_or(0, |index| index + 1)..] else { return None };
    region.starts_with(|char: char| char.is_ascii_alphabetic()).then(|| (*region).to_owned())
}

/// AWS serves a bucket only at the endpoint of its region. Requests to other hosts stay as they are.
fn move_to_aws_region(request: &mut HttpRequest, region: &str) -> Result<(), HttpError> {
    let labels: Vec<_> = request.uri().host().unwrap_or_default().split('.').collect();
    if !matches!(labels[..], ["s3", "amazonaws", "com"] | ["s3", _, "amazonaws", "com"]) {
        return Ok(());
    }

    let mut uri = request.uri().clone().into_parts();
    uri.authority = Some(format!("s3.{region}.amazonaws.com").parse().map_err(invalid_request)?);
    *request.uri_mut() = Uri::from_parts(uri).map_err(invalid_request)?;
    Ok(())
}

fn invalid_request(error: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::InvalidRequest, error)
}
