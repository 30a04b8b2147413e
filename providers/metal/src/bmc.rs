//! Controls a server through its baseboard management controller (BMC), by Redfish or IPMI.

mod ipmi;
mod redfish;
mod tls;

use std::net::IpAddr;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::names::Digest;
use castrum_provider::poll::Poller;
use castrum_provider::{BootDevice, Failure, FailureClass, PowerState, SecretRef};
use hyper_util::client::proxy::matcher::Matcher;
use reqwest::Url;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

const DEFAULT_TIMEOUT_SECONDS: u16 = 30;
/// A BMC accepts a power command at once, but may report the new state much later.
const POWER_CHANGE_TIMEOUT: Duration = Duration::from_mins(1);
/// Some BMCs download the whole image before they answer, and some run a job to select the boot device.
const JOB_TIMEOUT: Duration = Duration::from_mins(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The `bmc` setting of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BmcSettings {
    /// `https://HOST/redfish/v1/Systems/ID` for Redfish, or `ipmi://HOST[:PORT]`. The path is optional if the BMC
    /// manages one system.
    #[schemars(pattern("^(https?|ipmi)://.+$"))]
    pub url: String,
    /// The BMC user.
    #[schemars(length(min = 1))]
    pub username: String,
    /// The BMC user's password. Written as `env:NAME` or `file:PATH`.
    pub password: SecretRef,
    /// Redfish only. The SHA-256 fingerprint of the BMC's certificate. Without it, the certificate must be signed by a
    /// CA that this machine trusts.
    #[schemars(pattern("^([0-9A-Fa-f]{2}:?){32}$"))]
    pub certificate_sha256: Option<String>,
    /// IPMI only. The cipher suite. By default, `ipmitool` asks the BMC.
    #[schemars(extend("enum" = [3, 8, 12, 17]))]
    pub cipher_suite: Option<u8>,
    /// How long to wait for the BMC's answer to one command.
    #[schemars(range(min = 1, max = 600), extend("default" = DEFAULT_TIMEOUT_SECONDS))]
    pub timeout_seconds: Option<u16>,
}

impl BmcSettings {
    /// Checks the rules that the schema cannot express. The error is a message for the blueprint's author.
    pub fn check(&self) -> Result<(), String> {
        self.checked_url().and(self.fingerprint()).map(drop)
    }

    /// IPMI needs `ipmitool`, and has no virtual media.
    pub fn is_ipmi(&self) -> bool {
        self.url.starts_with("ipmi:")
    }

    /// Whether both URLs name the same system, however they are spelled.
    pub fn has_same_url(&self, other: &Self) -> bool {
        let normalized = |settings: &Self| {
            let url = Url::parse(&settings.url).ok()?;
            let port = url.port_or_known_default().unwrap_or(ipmi::DEFAULT_PORT);
            Some(format!("{}:{port}{}", host(&url).to_lowercase(), url.path().trim_end_matches('/')))
        };
        normalized(self).is_some_and(|url| Some(url) == normalized(other))
    }

    fn checked_url(&self) -> Result<Url, String> {
        // No message quotes the URL, because it may contain a password.
        let url = Url::parse(&self.url).map_err(|error| format!("`bmc.url` is not a valid URL: {error}"))?;
        let problem = match url.scheme() {
            _ if !url.username().is_empty() || url.password().is_some() => {
                "`bmc.url` must not contain credentials; use `bmc.username` and `bmc.password`"
            }
            _ if host(&url).is_empty() => "`bmc.url` has no host",
            "http" if !is_loopback(&url) => {
                "`bmc.url` must use `https`, because `http` would send the password unencrypted"
            }
            "http" | "ipmi" if self.certificate_sha256.is_some() => {
                "`bmc.certificateSha256` applies only to an `https` URL"
            }
            "http" | "https" if self.cipher_suite.is_some() => {
                "`bmc.cipherSuite` applies only to an `ipmi` URL"
            }
            "ipmi" if url.path().len() > 1 => "an `ipmi` URL has no path",
            "http" | "https" | "ipmi" => return Ok(url),
            _ => "`bmc.url` must start with `https://` or `ipmi://`",
        };
        Err(problem.to_owned())
    }

    fn fingerprint(&self) -> Result<Option<Digest>, String> {
        let parsed =
            self.certificate_sha256.as_ref().map(|text| text.replace(':', "").to_lowercase().parse());
        parsed.transpose().map_err(|_| "`bmc.certificateSha256` must have 64 hexadecimal digits".to_owned())
    }
}

/// The host of `url`, without the brackets around an IPv6 address.
fn host(url: &Url) -> &str {
    url.host_str().unwrap_or_default().trim_matches(['[', ']'])
}

fn is_loopback(url: &Url) -> bool {
    host(url).parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// The host of the proxy that the environment selects for `url`. Only a TLS tunnel hides the password from a proxy.
fn proxy_for(url: &Url) -> Option<String> {
    if url.scheme() != "https" || is_loopback(url) || host(url) == "localhost" {
        return None;
    }
    Matcher::from_env().intercept(&url.as_str().parse().ok()?)?.uri().host().map(str::to_owned)
}

/// The firmware interface through which a server boots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Firmware {
    Bios,
    Uefi,
}

/// Overrides the firmware's boot order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BootOverride {
    pub device: BootDevice,
    /// Also applies to later boots, if the BMC supports that.
    pub persistent: bool,
    /// `None` keeps the current mode with Redfish, and selects UEFI with IPMI.
    pub firmware: Option<Firmware>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PowerCommand {
    On,
    /// Presses the power button, so that the operating system shuts down.
    ShutDown,
    ForceOff,
}

/// One BMC protocol. A failure's message is only the cause: [`Bmc`] adds the host and the operation.
#[async_trait]
trait Driver: Send + Sync {
    async fn power_state(&self) -> Result<PowerState, Failure>;
    async fn power(&self, command: PowerCommand) -> Result<(), Failure>;
    async fn set_boot(&self, boot: BootOverride) -> Result<(), Failure>;
    async fn insert_media(&self, image_url: &str) -> Result<(), Failure>;
    async fn eject_media(&self) -> Result<(), Failure>;
}

/// The BMC of one host. Every method has a time limit and can be repeated. Every failure names the host.
///
/// Keep one instance for each host. After the BMC has refused the credentials, the instance does not send them again,
/// because BMCs lock an account after a few attempts.
pub struct Bmc {
    host: String,
    url: Url,
    timeout: Duration,
    /// Locked during each command: BMCs allow only a few sessions.
    driver: Mutex<Box<dyn Driver>>,
    denied: OnceLock<Failure>,
}

impl Bmc {
    /// Reads the password, but does not contact the BMC. `base_dir` is the blueprint's directory.
    pub fn new(host: &str, settings: &BmcSettings, base_dir: &Path) -> Result<Self, Failure> {
        let name_host =
            |failure: Failure| Failure { message: format!("host `{host}`: {failure}"), ..failure };
        let invalid = |message| name_host(Failure::invalid(message));
        let url = settings.checked_url().map_err(invalid)?;
        let password = settings.password.resolve(base_dir).map_err(name_host)?;
        let timeout = Duration::from_secs(settings.timeout_seconds.unwrap_or(DEFAULT_TIMEOUT_SECONDS).into());
        let driver: Box<dyn Driver> = if settings.is_ipmi() {
            Box::new(ipmi::Ipmi::new(&url, settings, password))
        } else {
            let pin = settings.fingerprint().map_err(invalid)?;
            let client = redfish::Client::new(&url, &settings.username, password, pin, timeout);
            Box::new(redfish::Redfish::new(client.map_err(name_host)?))
        };
        Ok(Self { host: host.to_owned(), url, timeout, driver: Mutex::new(driver), denied: OnceLock::new() })
    }

    /// Returns `Unknown` while the state is changing.
    pub async fn power_state(&self) -> Result<PowerState, Failure> {
        let driver = self.driver.lock().await;
        self.call("read the power state", self.timeout, driver.power_state()).await
    }

    /// Powers the server on, and waits until the BMC confirms it.
    pub async fn power_on(&self) -> Result<(), Failure> {
        self.require_power("power on", PowerCommand::On).await
    }

    /// Cuts the power, and waits until the BMC confirms it.
    pub async fn force_off(&self) -> Result<(), Failure> {
        self.require_power("power off", PowerCommand::ForceOff).await
    }

    /// Asks the operating system to shut down, and cuts the power if the server is still on after `grace`.
    pub async fn shut_down(&self, grace: Duration) -> Result<(), Failure> {
        match self.change_power("shut down", PowerCommand::ShutDown, grace).await {
            Ok(true) => Ok(()),
            Err(failure) if failure.class != FailureClass::Unsupported => Err(failure),
            _ => self.force_off().await,
        }
    }

    /// Selects the boot device and reads it back. Fails if the BMC has ignored the selection.
    ///
    /// Call it while the server is off: IPMI selections are verified only then.
    pub async fn set_boot(&self, boot: BootOverride) -> Result<(), Failure> {
        let driver = self.driver.lock().await;
        self.call("select the boot device", JOB_TIMEOUT.max(self.timeout), driver.set_boot(boot)).await
    }

    /// Attaches the ISO image at `image_url` as a virtual CD, in place of any other image.
    pub async fn insert_media(&self, image_url: &str) -> Result<(), Failure> {
        self.eject_media().await?;
        let driver = self.driver.lock().await;
        self.call("insert virtual media", JOB_TIMEOUT.max(self.timeout), driver.insert_media(image_url)).await
    }

    /// Empties the virtual CD drives.
    pub async fn eject_media(&self) -> Result<(), Failure> {
        let driver = self.driver.lock().await;
        self.call("eject virtual media", JOB_TIMEOUT.max(self.timeout), driver.eject_media()).await
    }

    async fn require_power(&self, operation: &str, command: PowerCommand) -> Result<(), Failure> {
        if self.change_power(operation, command, POWER_CHANGE_TIMEOUT).await? {
            return Ok(());
        }
        let cause = format!("the power state did not change within {} s", POWER_CHANGE_TIMEOUT.as_secs());
        let failure = Failure::transient(cause).with_hint("check the BMC's event log");
        Err(self.describe(operation, failure))
    }

    /// Returns whether the server has reached the command's state within `limit`.
    async fn change_power(
        &self,
        operation: &str,
        command: PowerCommand,
        limit: Duration,
    ) -> Result<bool, Failure> {
        let desired = if command == PowerCommand::On { PowerState::On } else { PowerState::Off };
        // Many BMCs answer with an error if the server is in the requested state already.
        if self.power_state().await? == desired {
            return Ok(true);
        }

        let driver = self.driver.lock().await;
        self.call(operation, self.timeout, driver.power(command)).await?;
        drop(driver);

        let poller = Poller::new(POLL_INTERVAL, limit);
        loop {
            // A BMC that shares the host's network port loses its link for a while when the power changes.
            let reached = self.power_state().await.map(|state| state == desired);
            let is_final =
                reached.as_ref().map_or_else(|failure| !failure.class.is_retryable(), |reached| *reached);
            if is_final || !poller.wait().await {
                return reached;
            }
        }
    }

    async fn call<T>(
        &self,
        operation: &str,
        limit: Duration,
        command: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let result = match self.denied.get() {
            Some(failure) => Err(failure.clone()),
            None => tokio::time::timeout(limit, command).await.unwrap_or_else(|_| Err(no_answer(limit))),
        };
        result.map_err(|failure| {
            if failure.class == FailureClass::Denied {
                self.denied.get_or_init(|| failure.clone());
            }
            self.describe(operation, failure)
        })
    }

    fn describe(&self, operation: &str, mut cause: Failure) -> Failure {
        if matches!(cause.class, FailureClass::Transient | FailureClass::Denied)
            && let Some(proxy) = proxy_for(&self.url)
        {
            let advice = format!("to bypass the proxy {proxy}, add `{}` to `NO_PROXY`", host(&self.url));
            cause.hint = Some(cause.hint.map_or_default(|hint| hint + "; ") + &advice);
        }
        let message = format!(
            "host `{}`: failed to {operation} through the BMC at {}: {cause}",
            self.host,
            self.url.authority()
        );
        Failure { message, ..cause }
    }
}

fn no_answer(limit: Duration) -> Failure {
    Failure::transient(format!("no answer within {} s", limit.as_secs()))
        .with_hint("check `bmc.url`, reset the BMC, or increase `bmc.timeoutSeconds`")
}

fn credentials_refused() -> Failure {
    Failure::denied("the BMC refused the user name or the password")
        .with_hint("check `bmc.username` and `bmc.password`; repeated attempts may lock the account")
}

fn boot_override_ignored(reported: &str) -> Failure {
    Failure::invalid(format!("the BMC accepted the selection, but then reported {reported}"))
        .with_hint("reset the BMC or update its firmware, and check the host's `firmware` setting")
}

#[cfg(test)]
mod tests;
