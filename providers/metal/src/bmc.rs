//! Controls a server through its baseboard management controller (BMC), by Redfish or IPMI.

mod driver;
mod ipmi;
mod redfish;
mod settings;
mod tls;

use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use castrum_provider::poll::Poller;
use castrum_provider::{Failure, FailureClass, PowerState};
use reqwest::Url;
use tokio::sync::Mutex;

use self::driver::{Driver, POLL_INTERVAL, PowerCommand, no_answer};
use self::settings::{DEFAULT_TIMEOUT_SECONDS, host, proxy_for};

pub use driver::{BootOverride, Firmware};
pub use settings::BmcSettings;

/// A BMC accepts a power command at once, but may report the new state much later.
const POWER_CHANGE_TIMEOUT: Duration = Duration::from_mins(1);
/// Some BMCs download the whole image before they answer, and some run a job to select the boot device.
const JOB_TIMEOUT: Duration = Duration::from_mins(5);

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

#[cfg(test)]
mod tests;
