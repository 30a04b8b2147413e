//! Lends a cloud provider's credentials to the state backend, so that both act as the same principal.

use std::process::Stdio;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{Executable, Failure, FailureClass};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Credentials for a cloud's object store. The type has no `Debug`, because it holds secrets.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct StorageCredentials {
    /// The ID and the secret of an AWS access key.
    pub access_key: Option<(String, String)>,
    /// An OAuth access token, or the session token of the access key.
    pub token: Option<String>,
    /// How long the credentials remain valid, if that is known.
    pub lifetime: Option<Duration>,
}

impl StorageCredentials {
    /// With this argument, a cloud provider's executable prints a `Result<StorageCredentials, Failure>` as JSON.
    pub const ARGUMENT: &str = "storage-credentials";

    /// Asks `provider` for its credentials.
    pub async fn fetch(provider: &Executable) -> Result<Self, Failure> {
        let failure = |class, cause: &str| {
            Failure::new(class, format!("`{}` returned no credentials: {cause}", provider.path().display()))
        };
        let output = provider.command().arg(Self::ARGUMENT).stdin(Stdio::null()).output();
        let output = timeout(TIMEOUT, output)
            .await
            .map_err(|_| failure(FailureClass::Transient, "timed out"))?
            .map_err(|error| failure(FailureClass::Transient, &error.to_string()))?;
        // A parse error may quote a secret.
        serde_json::from_slice(&output.stdout).map_err(|_| {
            failure(FailureClass::Invalid, "its output is malformed")
                .with_hint("install the provider of this Castrum version")
        })?
    }
}
