//! The requests to the CA.

use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use castrum_model::https::Https;
use castrum_model::names::Digest;
use http_body_util::BodyExt as _;
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, Error, HttpClient, Identifier,
    NewAccount, NewOrder, Order, OrderStatus, Problem, RetryPolicy,
};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::fmt::rfc2822::DateTimeParser;
use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::config::{CHALLENGE_PATH, Challenge, SERVER_ANNOTATION};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.3).timeout(Duration::from_secs(90));
const ACCOUNT_KEY: &str = "account.json";

/// Unlike the crate's own client, it follows the proxy variables, and keeps the `Retry-After` of a refusal.
#[derive(Clone)]
struct Transport {
    client: reqwest::Client,
    retry_after: watch::Sender<Option<Timestamp>>,
}

impl Transport {
    async fn send(self, request: http::Request<BodyWrapper<Bytes>>) -> Result<BytesResponse> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let request = self.client.request(parts.method, parts.uri.to_string()).headers(parts.headers);

        let response = request.body(body).send().await?;
        if !response.status().is_success() {
            self.retry_after.send_replace(retry_after(response.headers()));
        }

        // The crate would report the CA's maintenance page as a malformed directory.
        ensure!(response.status() != http::StatusCode::SERVICE_UNAVAILABLE, "the CA is down or busy");
        Ok(http::Response::<reqwest::Body>::from(response).into())
    }
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let response = self.clone().send(request);
        Box::pin(async move { response.await.map_err(|error| Error::Other(error.into())) })
    }
}

/// The header has a number of seconds or a date (RFC 9110, section 10.2.3).
fn retry_after(headers: &http::HeaderMap) -> Option<Timestamp> {
    let text = headers.get(http::header::RETRY_AFTER)?.to_str().ok()?;
    match text.parse() {
        Ok(seconds) => Timestamp::now().checked_add(Duration::from_secs(seconds)).ok(),
        Err(_) => DateTimeParser::new().parse_timestamp(text).ok(),
    }
}

/// The text is that of Let's Encrypt. A CA may also refuse a host as `unauthorized`, with which a tenant must
/// not be able to discard the account.
fn is_account_lost(problem: &Problem) -> bool {
    let is_deactivated = problem.detail.as_ref().is_some_and(|text| text.contains(r#"status "deactivated""#));
    match problem.r#type.as_deref() {
        Some("urn:ietf:params:acme:error:accountDoesNotExist") => true,
        Some("urn:ietf:params:acme:error:unauthorized") => is_deactivated,
        _ => false,
    }
}

/// The client for one order.
pub(super) struct Session<'a> {
    pub settings: &'a Https,
    pub secrets: &'a Api<Secret>,
    pub retry_after: watch::Sender<Option<Timestamp>>,
}

impl Session<'_> {
    async fn store(&self, name: &str, kind: &str, data: Value) -> Result<()> {
        let metadata = json!({ "name": name, "annotations": { SERVER_ANNOTATION: self.settings.server } });
        let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": kind, "stringData": data });

        let params = PatchParams::apply("ingress-gateway").force();
        let stored = self.secrets.patch(name, &params, &Patch::Apply(secret)).await;
        stored.map(drop).with_context(|| format!("the Secret {name} cannot be written"))
    }

    /// Reads the account from the Secret `name`, or else registers one.
    async fn account(&self, name: &str) -> Result<Account> {
        let Https { email, server, ca_certificates } = self.settings;
        let roots = reqwest::Certificate::from_pem_bundle(ca_certificates.join("\n").as_bytes())?;
        let client = reqwest::Client::builder().tls_certs_merge(roots).timeout(REQUEST_TIMEOUT).build()?;
        let builder =
            Account::builder_with_http(Box::new(Transport { client, retry_after: self.retry_after.clone() }));

        if let Some(stored) =
            self.secrets.get_opt(name).await?.and_then(|secret| secret.data?.remove(ACCOUNT_KEY))
        {
            return Ok(builder.from_credentials(serde_json::from_slice(&stored.0)?).await?);
        }

        let address = format!("mailto:{email}");
        let contact = &[address.as_str()];
        let request = NewAccount { contact, terms_of_service_agreed: true, only_return_existing: false };
        let (account, credentials) = builder.create(&request, server.clone(), None).await?;
        self.store(name, "Opaque", json!({ ACCOUNT_KEY: serde_json::to_string(&credentials)? })).await?;
        Ok(account)
    }

    async fn new_order(&self, host: &str) -> Result<Order> {
        // Without a dot, the name differs from those of all certificates.
        let name =
            format!("account-{}", Digest::of_json(&[&self.settings.server, &self.settings.email]).short());
        let account = self.account(&name).await;
        let account =
            account.context("the masters cannot use the CA (check the blueprint's https section)")?;

        let order = account.new_order(&NewOrder::new(&[Identifier::Dns(host.to_owned())])).await;
        if matches!(&order, Err(Error::Api(problem)) if is_account_lost(problem)) {
            self.secrets.delete(&name, &DeleteParams::default()).await?;
        }
        order.context("the CA did not accept the order")
    }

    /// Orders and stores a certificate. `publish` must return only once the ingress answers the challenge.
    pub async fn issue(&self, host: &str, publish: impl AsyncFnOnce(Challenge) -> Result<()>) -> Result<()> {
        let mut order = self.new_order(host).await?;

        let mut authorizations = order.authorizations();
        let mut authorization = authorizations.next().await.context("the CA sent no authorization")??;
        // The CA may reuse an earlier validation.
        if authorization.status == AuthorizationStatus::Pending {
            let mut challenge = authorization
                .challenge(ChallengeType::Http01)
                .context("the CA offers no HTTP-01 challenge")?;
            let path = format!("{CHALLENGE_PATH}/{}", challenge.token);
            let answer = challenge.key_authorization().as_str().to_owned();
            publish(Challenge { host: host.to_owned(), path, answer }).await?;
            challenge.set_ready().await?;
        }

        let validated = wait_for_validation(&mut order).await;
        validated.context(
            "the CA could not validate it (its A and AAAA records must lead to port 80 of the ingress)",
        )?;

        let key = order.finalize().await?;
        let chain = order.poll_certificate(&POLLING).await?;
        self.store(host, "kubernetes.io/tls", json!({ "tls.crt": chain, "tls.key": key })).await
    }
}

async fn wait_for_validation(order: &mut Order) -> Result<()> {
    if order.poll_ready(&POLLING).await? == OrderStatus::Ready {
        return Ok(());
    }

    // Pebble puts the cause into the order, but Let's Encrypt only into the challenge.
    let mut authorizations = order.authorizations();
    let mut authorization = authorizations.next().await.context("the CA sent no authorization")??;
    let challenges = &authorization.refresh().await?.challenges;
    let problem = challenges.iter().find_map(|challenge| challenge.error.clone());
    bail!(problem.context("the order is invalid")?)
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    #[test]
    fn deactivated_account_is_replaced_but_not_for_a_refused_host() {
        let is_lost = |detail: &str| {
            let problem = format!("{{type: 'urn:ietf:params:acme:error:unauthorized', detail: '{detail}'}}");
            is_account_lost(&from_yaml(&problem))
        };
        assert!(is_lost(r#"Account is not valid, has status "deactivated""#));
        assert!(!is_lost(r#"Account may not order "deactivated.example.org""#));
    }
}
