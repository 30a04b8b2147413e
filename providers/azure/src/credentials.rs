//! Gets access tokens from the first credential source that is configured.

use std::env;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use azure_core::credentials::{AccessToken, TokenCredential};
use azure_core::http::{ClientOptions, RetryOptions, Transport};
use azure_core::time::OffsetDateTime;
use azure_identity::{
    AzureCliCredential, AzureCliCredentialOptions, AzureDeveloperCliCredential,
    ClientAssertionCredentialOptions, ClientSecretCredential, ClientSecretCredentialOptions,
    ManagedIdentityCredential, ManagedIdentityCredentialOptions, UserAssignedId, WorkloadIdentityCredential,
    WorkloadIdentityCredentialOptions,
};
use castrum_kit::failure::no_response;
use castrum_provider::Failure;
use reqwest::ClientBuilder;
use tokio::sync::Mutex;

/// A token is renewed this long before it expires.
const RENEWAL_MARGIN: Duration = Duration::from_mins(2);
/// Outside Azure, requests to the instance metadata service often get no answer at all.
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);
const HINT: &str = "run `az login`, or set `AZURE_TENANT_ID`, `AZURE_CLIENT_ID` and `AZURE_CLIENT_SECRET`";

type Source = Arc<dyn TokenCredential>;

pub struct Credentials {
    pub http: reqwest::Client,
    /// Uses no proxy. A proxy cannot reach this host's metadata service, and could answer with its own identity.
    direct: reqwest::Client,
    scope: String,
    subscription: Option<String>,
    /// The source that worked first, with its latest token. The source never changes, so neither does the principal.
    session: Mutex<Option<(Source, AccessToken)>>,
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn denied(cause: &str) -> Failure {
    Failure::denied(format!("cannot get Azure credentials: {cause}")).with_hint(HINT)
}

/// The first line of the error, because `azure_identity` appends troubleshooting links.
fn summary(error: &azure_core::Error) -> String {
    error.to_string().lines().next().unwrap_or_default().trim().to_owned()
}

/// The failure if `error` reports an expired credential. See
/// <https://learn.microsoft.com/entra/identity-platform/reference-error-codes>.
fn expiry(error: &azure_core::Error) -> Option<Failure> {
    let text = error.to_string();
    let code: String = text.split_once("AADSTS")?.1.chars().take_while(char::is_ascii_digit).collect();
    let (subject, hint) = match code.as_str() {
        "50078" | "50132" | "50133" | "50173" | "70008" | "70043" | "700082" => (
            "session",
            if text.starts_with("AzureDeveloperCli") { "run `azd auth login`" } else { "run `az login`" },
        ),
        "700024" => ("federated token", "renew the token in `AZURE_FEDERATED_TOKEN_FILE`, or run `az login`"),
        "7000222" => ("client secret", "create a new one with `az ad app credential reset --append`"),
        _ => return None,
    };
    Some(Failure::denied(format!("the Azure {subject} has expired (AADSTS{code})")).with_hint(hint))
}

#[expect(clippy::needless_pass_by_value, reason = "an argument for `map_err`")]
fn classify(error: azure_core::Error) -> Failure {
    let causes = || std::iter::successors(Some(&error as &dyn Error), |&cause| cause.source());
    if let Some(lost) = causes().find(|cause| cause.is::<reqwest::Error>()) {
        return no_response("the request for an Azure token", lost);
    }

    let is_temporary = causes().any(|cause| {
        let status = cause.downcast_ref().and_then(azure_core::Error::http_status).map(u16::from);
        matches!(status, Some(408 | 429 | 500..))
    });
    let failure = expiry(&error).unwrap_or_else(|| denied(&summary(&error)));
    if is_temporary { Failure::transient(failure.message) } else { failure }
}

fn http_client(builder: ClientBuilder) -> Result<reqwest::Client, Failure> {
    builder
        .user_agent(concat!("castrum/", env!("CARGO_PKG_VERSION")))
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(Duration::from_secs(10))
        .timeout(Duration::from_mins(2))
        .build()
        .map_err(|error| {
            Failure::invalid(format!("cannot create an HTTPS client: {error}"))
                .with_hint("install CA certificates, or correct `SSL_CERT_FILE`")
        })
}

impl Credentials {
    pub fn new(scope: String, subscription: Option<String>) -> Result<Self, Failure> {
        let http = http_client(ClientBuilder::new())?;
        let direct = http_client(ClientBuilder::new().no_proxy())?;
        Ok(Self { http, direct, scope, subscription, session: Mutex::default() })
    }

    pub async fn token(&self) -> Result<String, Failure> {
        let mut session = self.session.lock().await;
        let (source, token) = match &mut *session {
            Some(session) => session,
            empty => empty.insert(self.sign_in().await?),
        };
        if token.expires_on < OffsetDateTime::now_utc() + RENEWAL_MARGIN {
            *token = source.get_token(&[&self.scope], None).await.map_err(classify)?;
        }
        Ok(token.token.secret().to_owned())
    }

    async fn sign_in(&self) -> Result<(Source, AccessToken), Failure> {
        let try_source = |source: azure_core::Result<Source>| async move {
            let source = source?;
            let token = source.get_token(&[&self.scope], None).await?;
            Ok::<_, azure_core::Error>((source, token))
        };

        // If the environment selects a source, falling back to another one would act as the wrong principal.
        if let Some(source) = self.configured_source()? {
            return try_source(source).await.map_err(classify);
        }

        let subscription = self.subscription.clone();
        let az =
            AzureCliCredential::new(Some(AzureCliCredentialOptions { subscription, ..Default::default() }));
        let azd = AzureDeveloperCliCredential::new(None);
        let mut cause = None;
        for source in [az.map(|source| source as Source), azd.map(|source| source as Source)] {
            let error = match try_source(source).await {
                Ok(session) => return Ok(session),
                Err(error) => error,
            };
            // The next source would act as another principal than the one whose session has expired.
            if let Some(failure) = expiry(&error) {
                return Err(failure);
            }
            cause.get_or_insert_with(|| summary(&error));
        }

        let cause = cause.unwrap_or_default();
        match tokio::time::timeout(METADATA_TIMEOUT, try_source(self.managed_identity())).await {
            Ok(Ok(session)) => Ok(session),
            _ => Err(denied(&format!(
                "the environment, `az`, `azd` and the host's managed identity have none: {cause}"
            ))),
        }
    }

    fn configured_source(&self) -> Result<Option<azure_core::Result<Source>>, Failure> {
        let client_options = Self::client_options(&self.http);
        if let Some(secret) = variable("AZURE_CLIENT_SECRET") {
            let (Some(tenant), Some(client)) = (variable("AZURE_TENANT_ID"), variable("AZURE_CLIENT_ID"))
            else {
                return Err(denied(
                    "`AZURE_CLIENT_SECRET` is set without `AZURE_TENANT_ID` and `AZURE_CLIENT_ID`",
                ));
            };
            let options = Some(ClientSecretCredentialOptions { client_options });
            let source = ClientSecretCredential::new(&tenant, client, secret.into(), options);
            return Ok(Some(source.map(|source| source as Source)));
        }
        if variable("AZURE_FEDERATED_TOKEN_FILE").is_some() {
            let credential_options = ClientAssertionCredentialOptions { client_options };
            let options = WorkloadIdentityCredentialOptions { credential_options, ..Default::default() };
            return Ok(Some(WorkloadIdentityCredential::new(Some(options)).map(|source| source as Source)));
        }
        if variable("AZURE_CLIENT_CERTIFICATE_PATH").is_some() {
            let hint = "unset it, and pass the certificate to `az login --service-principal`";
            return Err(denied("`AZURE_CLIENT_CERTIFICATE_PATH` is not supported").with_hint(hint));
        }
        Ok(variable("IDENTITY_ENDPOINT").map(|_| self.managed_identity()))
    }

    fn managed_identity(&self) -> azure_core::Result<Source> {
        let user_assigned_id = variable("AZURE_CLIENT_ID").map(UserAssignedId::ClientId);
        let options = ManagedIdentityCredentialOptions {
            user_assigned_id,
            client_options: Self::client_options(&self.direct),
        };
        Ok(ManagedIdentityCredential::new(Some(options))?)
    }

    fn client_options(http: &reqwest::Client) -> ClientOptions {
        let transport = Some(Transport::new(Arc::new(http.clone())));
        ClientOptions { retry: RetryOptions::none(), transport, ..ClientOptions::default() }
    }
}
