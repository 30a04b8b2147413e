//! The Redfish driver. DMTF DSP0266 specifies the protocol, and DSP0268 the resources.

use std::sync::Arc;

use async_trait::async_trait;
use castrum_model::names::Digest;
use castrum_provider::{BootDevice, Failure, FailureClass, PowerState, Secret};
use reqwest::header::{ACCEPT, CONTENT_TYPE, ETAG, IF_MATCH};
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url, redirect};
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use super::tls::Verifier;
use super::{
    BootOverride, Driver, Firmware, POLL_INTERVAL, PowerCommand, boot_override_ignored, credentials_refused,
};

const MAX_RESPONSE_BYTES: usize = 4 << 20;
const TARGET: &str = "BootSourceOverrideTarget";
const ENABLED: &str = "BootSourceOverrideEnabled";
const MODE: &str = "BootSourceOverrideMode";

pub struct Redfish {
    url: Url,
    username: String,
    password: Secret,
    client: Client,
    verifier: Arc<Verifier>,
    system_path: OnceCell<String>,
}

struct Resource {
    path: String,
    etag: Option<String>,
    body: Value,
}

impl Redfish {
    pub fn new(url: &Url, username: &str, password: Secret, pin: Option<Digest>) -> Result<Self, Failure> {
        let verifier = Verifier::new(pin);
        // Every request carries the password, so no request may reach another server. Connections are not reused,
        // because BMCs drop idle ones without notice.
        let client = Client::builder()
            .no_proxy()
            .redirect(redirect::Policy::none())
            .pool_max_idle_per_host(0)
            .http1_title_case_headers()
            .tls_backend_preconfigured(verifier.client_config())
            .build()
            .map_err(|error| invalid(format!("failed to create the HTTP client: {error}")))?;
        let (url, username) = (url.clone(), username.to_owned());
        Ok(Self { url, username, password, client, verifier, system_path: OnceCell::new() })
    }

    fn request(&self, method: Method, path: &str) -> Result<RequestBuilder, Failure> {
        let url = self.url.join(path).ok().filter(|url| url.origin() == self.url.origin());
        let url = url.ok_or_else(|| invalid(format!("the BMC links to another server: `{path}`")))?;
        Ok(self
            .client
            .request(method, url)
            .basic_auth(&self.username, Some(self.password.expose()))
            .header(ACCEPT, "application/json")
            .header("OData-Version", "4.0"))
    }

    async fn send(&self, request: RequestBuilder) -> Result<Response, Failure> {
        request.send().await.map_err(|error| self.network_failure(&error))
    }

    fn network_failure(&self, error: &reqwest::Error) -> Failure {
        self.verifier.take_rejection().unwrap_or_else(|| {
            let causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
            Failure::new(FailureClass::Transient, causes.last().map(ToString::to_string).unwrap_or_default())
                .with_hint("check `bmc.url`, and that this machine can reach the BMC")
        })
    }

    /// Returns the JSON body of a successful response, or `Null` if there is none.
    async fn read(&self, mut response: Response) -> Result<Value, Failure> {
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| self.network_failure(&error))? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > MAX_RESPONSE_BYTES {
                return Err(invalid("the response is too large for a Redfish resource".to_owned()));
            }
        }
        let body = serde_json::from_slice(&bytes).unwrap_or_default();
        if response.status().is_success() {
            return Ok(body);
        }
        Err(status_failure(response.status(), response.url().path(), &body))
    }

    async fn get(&self, path: &str) -> Result<Resource, Failure> {
        let response = self.send(self.request(Method::GET, path)?).await?;
        let header = response.headers().get(ETAG).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let body = self.read(response).await?;
        if !body.is_object() {
            return Err(invalid(format!("`{path}` is not a Redfish resource")).with_hint("check `bmc.url`"));
        }
        let etag = header.or_else(|| body["@odata.etag"].as_str().map(str::to_owned));
        Ok(Resource { path: path.to_owned(), etag, body })
    }

    async fn patch(&self, resource: &Resource, changes: &Value) -> Result<(), Failure> {
        let request =
            || self.request(Method::PATCH, &resource.path).map(|request| with_json(request, changes));
        let mut response = match &resource.etag {
            Some(etag) => self.send(request()?.header(IF_MATCH, etag)).await?,
            None => self.send(request()?).await?,
        };
        // A weak ETag never satisfies `If-Match` (RFC 9110, section 13.1.1), yet some BMCs issue only weak ones.
        if response.status() == StatusCode::PRECONDITION_FAILED {
            response = self.send(request()?.header(IF_MATCH, "*")).await?;
        }
        self.read(response).await.map(drop)
    }

    async fn run_action(&self, resource: &Resource, action: &str, parameters: &Value) -> Result<(), Failure> {
        let target = resource.body["Actions"][format!("#{action}")]["target"].as_str();
        let target =
            target.ok_or_else(|| unsupported(format!("`{}` has no action `{action}`", resource.path)))?;
        let response = self.send(with_json(self.request(Method::POST, target)?, parameters)).await?;
        self.read(response).await.map(drop)
    }

    async fn system(&self) -> Result<Resource, Failure> {
        self.get(self.system_path.get_or_try_init(|| self.find_system()).await?).await
    }

    async fn find_system(&self) -> Result<String, Failure> {
        if !["", "/redfish", "/redfish/v1", "/redfish/v1/Systems"]
            .contains(&self.url.path().trim_end_matches('/'))
        {
            return Ok(self.url.path().to_owned());
        }
        let root = self.get("/redfish/v1/").await?;
        let systems = self.get(link(&root.body["Systems"]).unwrap_or("/redfish/v1/Systems")).await?;
        match links(&systems.body["Members"])[..] {
            [] => Err(invalid("the BMC manages no system".to_owned())),
            [only] => Ok(only.to_owned()),
            ref several => Err(invalid(format!("the BMC manages several systems: {}", several.join(", ")))
                .with_hint("add the path of one system to `bmc.url`")),
        }
    }

    /// Finds the virtual CD drive. Newer BMCs list it under the system, and older ones under its manager.
    async fn cd_drive(&self) -> Result<Resource, Failure> {
        let system = self.system().await?.body;
        if let Some(drive) = self.cd_drive_of(&system).await? {
            return Ok(drive);
        }
        for manager in links(&system["Links"]["ManagedBy"]) {
            if let Some(drive) = self.cd_drive_of(&self.get(manager).await?.body).await? {
                return Ok(drive);
            }
        }
        Err(unsupported("the BMC has no virtual CD drive".to_owned())
            .with_hint("check that the BMC's license includes virtual media, or use `boot: pxe`"))
    }

    async fn cd_drive_of(&self, owner: &Value) -> Result<Option<Resource>, Failure> {
        let Some(collection) = link(&owner["VirtualMedia"]) else { return Ok(None) };
        for path in links(&self.get(collection).await?.body["Members"]) {
            let drive = self.get(path).await?;
            let is_optical = items(&drive.body["MediaTypes"]).any(|kind| kind == "CD" || kind == "DVD");
            if is_optical && drive.body["Actions"]["#VirtualMedia.InsertMedia"].is_object() {
                return Ok(Some(drive));
            }
        }
        Ok(None)
    }

    /// A BMC may finish a media action in the background. The caller limits the time.
    async fn await_media(&self, drive: &Resource, inserted: bool) -> Result<(), Failure> {
        while is_inserted(&self.get(&drive.path).await?) != inserted {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

#[async_trait]
impl Driver for Redfish {
    async fn power_state(&self) -> Result<PowerState, Failure> {
        let system = self.system().await?;
        match system.body["PowerState"].as_str() {
            Some("On") => Ok(PowerState::On),
            Some("Off") => Ok(PowerState::Off),
            Some("Paused") => Ok(PowerState::Paused),
            Some(_) => Ok(PowerState::Unknown),
            None => Err(invalid(format!("`{}` has no power state", system.path))
                .with_hint("check that `bmc.url` names a system, such as `/redfish/v1/Systems/1`")),
        }
    }

    async fn power(&self, command: PowerCommand) -> Result<(), Failure> {
        let system = self.system().await?;
        let candidates: &[&str] = match command {
            PowerCommand::On => &["On", "ForceOn"],
            PowerCommand::ShutDown => &["GracefulShutdown", "PushPowerButton"],
            PowerCommand::ForceOff => &["ForceOff"],
        };
        let reset_type = choose(&system.body["Actions"]["#ComputerSystem.Reset"], "ResetType", candidates)?;
        self.run_action(&system, "ComputerSystem.Reset", &json!({ "ResetType": reset_type })).await
    }

    async fn set_boot(&self, boot: BootOverride) -> Result<(), Failure> {
        let system = self.system().await?;
        let current = &system.body["Boot"];
        let target = match boot.device {
            BootDevice::Disk => "Hdd",
            BootDevice::Network => "Pxe",
            BootDevice::Cd => "Cd",
        };
        let durations = if boot.persistent { ["Continuous", "Once"] } else { ["Once", "Continuous"] };
        let mut changes = json!({ TARGET: choose(current, TARGET, &[target])?, ENABLED: choose(current, ENABLED, &durations)? });
        let mode = boot.firmware.map(|firmware| if firmware == Firmware::Uefi { "UEFI" } else { "Legacy" });
        // The mode is absent or read-only on servers that have only one.
        if let Some(mode) = mode.filter(|mode| current[MODE].as_str().is_some_and(|current| current != *mode))
        {
            changes[MODE] = choose(current, MODE, &[mode])?.into();
        }
        self.patch(&system, &json!({ "Boot": changes })).await?;

        let reported = &self.system().await?.body["Boot"];
        let differs = |key: &&str| changes.get(key).is_some_and(|value| *value != reported[key]);
        match [TARGET, MODE]
            .into_iter()
            .find(differs)
            .or((reported[ENABLED] == "Disabled").then_some(ENABLED))
        {
            Some(key) => Err(boot_override_ignored(&format!("`{key}` as {}", reported[key]))),
            None => Ok(()),
        }
    }

    async fn insert_media(&self, image_url: &str) -> Result<(), Failure> {
        let drive = self.cd_drive().await?;
        // `Inserted` and `WriteProtected` default to true, and some BMCs refuse them as parameters.
        self.run_action(&drive, "VirtualMedia.InsertMedia", &json!({ "Image": image_url })).await?;
        self.await_media(&drive, true).await
    }

    async fn eject_media(&self) -> Result<(), Failure> {
        let drive = self.cd_drive().await?;
        if !is_inserted(&drive) {
            return Ok(());
        }
        self.run_action(&drive, "VirtualMedia.EjectMedia", &json!({})).await?;
        self.await_media(&drive, false).await
    }
}

fn is_inserted(drive: &Resource) -> bool {
    drive.body["Inserted"] == true
}

fn with_json(request: RequestBuilder, body: &Value) -> RequestBuilder {
    request.header(CONTENT_TYPE, "application/json").body(body.to_string())
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn link(reference: &Value) -> Option<&str> {
    reference["@odata.id"].as_str()
}

fn links(references: &Value) -> Vec<&str> {
    items(references).filter_map(link).collect()
}

/// Returns the first candidate that `object` allows for `property`. Without a list, it allows every value.
fn choose<'a>(object: &Value, property: &str, candidates: &[&'a str]) -> Result<&'a str, Failure> {
    let allowed = &object[format!("{property}@Redfish.AllowableValues")];
    let is_allowed = |candidate: &&str| !allowed.is_array() || items(allowed).any(|value| value == candidate);
    candidates.iter().copied().find(is_allowed).ok_or_else(|| {
        unsupported(format!(
            "`{property}` cannot be `{}`; the BMC allows {allowed}",
            candidates.join("` or `")
        ))
    })
}

fn status_failure(status: StatusCode, path: &str, body: &Value) -> Failure {
    let error = &body["error"];
    let details: Vec<_> = items(&error["@Message.ExtendedInfo"]).collect();
    let messages: Vec<_> = details.iter().filter_map(|detail| detail["Message"].as_str()).collect();
    let explanation = if messages.is_empty() {
        let id = details.first().and_then(|detail| detail["MessageId"].as_str());
        [error["message"].as_str(), id].into_iter().flatten().collect::<Vec<_>>().join(" ")
    } else {
        messages.join(" ")
    };
    let explanation = explanation.replace(char::is_control, " ");
    let separator = if explanation.is_empty() { "" } else { ": " };
    let failure = |class| Failure::new(class, format!("`{path}` answered {status}{separator}{explanation}"));
    match status.as_u16() {
        401 => credentials_refused(),
        403 => {
            failure(FailureClass::Denied).with_hint("give the BMC user the Operator or Administrator role")
        }
        300..=399 => failure(FailureClass::Invalid).with_hint("redirects are not followed; check `bmc.url`"),
        404 => failure(FailureClass::Invalid).with_hint("check `bmc.url`"),
        405 | 501 => failure(FailureClass::Unsupported),
        429 => failure(FailureClass::Throttled),
        408 | 409 | 412 | 500.. => failure(FailureClass::Transient),
        _ => failure(FailureClass::Invalid),
    }
}

fn invalid(cause: String) -> Failure {
    Failure::new(FailureClass::Invalid, cause)
}

fn unsupported(cause: String) -> Failure {
    Failure::new(FailureClass::Unsupported, cause)
}
