//! Configures the SDK: credentials, the proxy, trusted CAs and timeouts.

use std::error::Error;
use std::time::{Duration, SystemTime};
use std::{env, fs};

use aws_config::retry::RetryConfig;
use aws_config::timeout::TimeoutConfig;
use aws_config::{BehaviorVersion, ConfigLoader};
use aws_credential_types::provider::ProvideCredentials as _;
use aws_sdk_ec2::config::{RuntimeComponents, SharedHttpClient};
use aws_smithy_http_client::proxy::ProxyConfig;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_http_client::tls::{self, TlsContext, TrustStore};
use aws_smithy_http_client::{Builder, Connector};
use castrum_provider::{Failure, StorageCredentials};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::failure::transport_failure;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The SDK's default configuration. Fails if the environment has an invalid proxy or CA file.
pub(crate) fn loader() -> Result<ConfigLoader, Failure> {
    let timeouts =
        TimeoutConfig::builder().connect_timeout(CONNECT_TIMEOUT).operation_attempt_timeout(CALL_TIMEOUT);
    Ok(aws_config::defaults(BehaviorVersion::v2026_12_14())
        .http_client(http_client()?)
        // The engine retries, so the SDK must not.
        .retry_config(RetryConfig::disabled())
        .timeout_config(timeouts.build()))
}

pub(crate) async fn storage_credentials() -> Result<StorageCredentials, Failure> {
    // Assuming a role needs a region, but the credentials are valid in all of them.
    let mut config = loader()?.load().await;
    if config.region().is_none() {
        config = loader()?.region("us-east-1").load().await;
    }
    let chain = config.credentials_provider().expect("the default configuration has a credentials provider");
    let found =
        chain.provide_credentials().await.map_err(|error| transport_failure("the S3 request", &error))?;
    Ok(StorageCredentials {
        access_key: Some((found.access_key_id().to_owned(), found.secret_access_key().to_owned())),
        token: found.session_token().map(str::to_owned),
        lifetime: found.expiry().map(|end| end.duration_since(SystemTime::now()).unwrap_or_default()),
    })
}

fn http_client() -> Result<SharedHttpClient, Failure> {
    let proxy = proxy()?;
    let tls = tls_context().map_err(|error| {
        Failure::invalid(format!("cannot use the file in `AWS_CA_BUNDLE`: {error}"))
            .with_hint("set it to the path of a file with PEM certificates, or unset it")
    })?;
    Ok(Builder::new().build_with_connector_fn(move |settings, components| {
        let mut connector = Connector::builder()
            .tls_provider(tls::Provider::Rustls(CryptoMode::Ring))
            .tls_context(tls.clone())
            .proxy_config(proxy.clone());
        connector.set_connector_settings(settings.cloned());
        connector.set_sleep_impl(components.and_then(RuntimeComponents::sleep_impl));
        connector.build()
    }))
}

/// The value of the first variable that is not empty.
fn variable(names: &[&str]) -> Option<String> {
    names.iter().filter_map(|name| env::var(name).ok()).find(|value| !value.is_empty())
}

/// `HTTP_PROXY` does not apply: only the metadata services use plain HTTP, and a proxy would answer for its own host.
fn proxy() -> Result<ProxyConfig, Failure> {
    let Some(mut url) = variable(&["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"]) else {
        return Ok(ProxyConfig::disabled());
    };
    if !url.contains("://") {
        url.insert_str(0, "http://");
    }
    // The cause may quote the URL, with its password.
    let proxy = ProxyConfig::https(url).map_err(|_| {
        Failure::invalid("the proxy in the environment is not an HTTP or HTTPS URL")
            .with_hint("set `HTTPS_PROXY=http://HOST:PORT`")
    })?;
    Ok(proxy.no_proxy(variable(&["NO_PROXY", "no_proxy"]).unwrap_or_default()))
}

/// Trusts `AWS_CA_BUNDLE`, besides the system's CAs or those in `SSL_CERT_FILE`.
fn tls_context() -> Result<TlsContext, Box<dyn Error>> {
    let mut trusted = TrustStore::default();
    if let Some(path) = variable(&["AWS_CA_BUNDLE"]) {
        let pem = fs::read(path)?;
        // The SDK would panic on a malformed certificate.
        let mut parsed = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(&pem) {
            parsed.add(certificate?)?;
        }
        if parsed.is_empty() {
            return Err("it has no certificate".into());
        }
        trusted.add_pem_certificate(pem);
    }
    Ok(TlsContext::builder().with_trust_store(trusted).build()?)
}
