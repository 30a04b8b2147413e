//! Runs a provider with other credentials, or behind a proxy with a private CA.

use castrum_provider::{Executable, Failure, Provider as _, StorageCredentials};
use castrum_tests::cloud::{Account, Cloud, start_provider, write_wrapper};
use serde_json::json;

use crate::support::CLUSTER;

/// Nothing listens on port 1, so only the emulator's proxy can answer for this URL.
pub const BEHIND_PROXY: &str = "https://127.0.0.1:1";
/// The variables for a proxy that refuses all connections.
pub const BROKEN_PROXY: [(&str, &str); 2] = [("HTTP_PROXY", "http://127.0.0.1:1"), ("NO_PROXY", "")];

/// Runs the preflight checks with `variables` in addition to the account's own.
pub async fn preflight_with(account: &Account, variables: &[(&str, &str)]) -> Vec<Failure> {
    let dir = tempfile::tempdir().unwrap();
    let mut environment = account.environment.clone();
    environment.extend(variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())));
    let program = write_wrapper(account.cloud, dir.path(), &environment);
    let provider =
        start_provider(account.cloud, &program, &CLUSTER.parse().unwrap(), &account.settings).await;
    provider.unwrap().preflight(&[]).await
}

/// A proxy that intercepts TLS, and answers as the account's emulator.
pub struct HttpsProxy {
    url: String,
    ca: tempfile::NamedTempFile,
}

impl HttpsProxy {
    pub async fn start(account: &Account) -> Self {
        let (url, certificate): (String, String) = account.ask("https-proxy", json!({})).await;
        let ca = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&ca, certificate).unwrap();
        Self { url, ca }
    }

    /// The variables that select the proxy and trust its CA, followed by `others`, which take precedence.
    pub fn variables<'a>(&'a self, others: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
        let own = [
            ("HTTPS_PROXY", self.url.as_str()),
            ("NO_PROXY", ""),
            ("SSL_CERT_FILE", self.ca.path().to_str().unwrap()),
        ];
        [&own, others].concat()
    }

    /// Asserts that `credentials` work through the proxy, but neither without its CA nor if `NO_PROXY` has the host.
    pub async fn assert_is_used(&self, account: &Account, credentials: &[(&str, &str)]) {
        assert_eq!(preflight_with(account, &self.variables(credentials)).await, []);

        let bypassing = [credentials, &[("NO_PROXY", "127.0.0.1")]].concat();
        assert_ne!(preflight_with(account, &self.variables(&bypassing)).await, []);

        let mut untrusting = self.variables(credentials);
        untrusting.retain(|(name, _)| *name != "SSL_CERT_FILE");
        let failures = preflight_with(account, &untrusting).await;
        assert!(format!("{failures:?}").contains("certificate"), "{failures:#?}");
    }
}

pub async fn state_backend_gets_the_credentials_of_the_provider(account: &Account) {
    let found = StorageCredentials::fetch(&Executable::at(account.cloud.name(), &account.program)).await;
    match account.cloud {
        Cloud::Aws => {
            assert_eq!(found.unwrap().access_key.unwrap().0, account.environment["AWS_ACCESS_KEY_ID"]);
        }
        Cloud::Gcp | Cloud::Azure => assert!(found.unwrap().token.unwrap().contains("token")),
        Cloud::OpenStack => assert!(found.err().unwrap().message.contains("no state backend")),
    }
}
