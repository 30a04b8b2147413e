//! The Redfish driver. It follows the links, actions and allowable values that a BMC advertises.
//!
//! It uses basic authentication, creates no session and follows no redirect. It reads the boot device back after
//! setting it, and reports a BMC that has ignored it.
//!
//! # Variants
//!
//! The driver selects a variant by the BMC's resources and answers, not by the vendor's name. The variants are known
//! from `sushy`, Ironic, `bmclib`, and the example scripts of Dell and Lenovo. Each has a profile in the tests'
//! emulator.
//!
//! - Dell `iDRAC` 9 and 10 list boot properties in their `@Redfish.Settings` resource. The driver writes them there.
//! - Dell `iDRAC` 9 and 10 offer `ImportSystemConfiguration`. Unless the firmware's version is 6 or 7, the driver
//!   selects the virtual CD by an import, and waits for the job. That needs an Administrator account.
//! - Dell `iDRAC` and HPE `iLO` may answer that they are busy. The driver repeats the request for 15 seconds, and then
//!   reports a temporary failure.
//! - Lenovo XCC has drives without actions. The driver inserts and ejects with `PATCH`, and uses only the `EXT` drives.
//! - Lenovo XCC and others do not allow `Continuous`. The driver overrides one boot only.
//! - Supermicro lists the target `UsbCd`. The driver prefers it to `Cd`.
//! - Supermicro X10 lists `UefiHdd` and `UefiUsbCd`. The driver uses them with `firmware: uefi`.
//! - Some BMCs require `TransferProtocolType`, `TransferMethod` or a user name for the image. The driver adds the
//!   parameter.
//! - Some BMCs refuse their own `ETag`. The driver tries the strong form, `*`, and no condition.

mod boot;
mod client;
mod dell;
mod media;
mod resources;

use async_trait::async_trait;
use castrum_provider::{Failure, PowerState};
use tokio::sync::OnceCell;

pub use self::client::Client;
use self::client::Resource;
use self::resources::{Action, ActionInfo, Collection, Reset, ServiceRoot, System, paths};
use super::BootOverride;
use super::driver::{Driver, PowerCommand};

const SYSTEMS: &str = "/redfish/v1/Systems";

pub struct Redfish {
    client: Client,
    system_path: OnceCell<String>,
}

impl Redfish {
    pub fn new(client: Client) -> Self {
        Self { client, system_path: OnceCell::new() }
    }

    async fn system(&self) -> Result<Resource<System>, Failure> {
        self.client.get(self.system_path.get_or_try_init(|| self.find_system()).await?).await
    }

    async fn find_system(&self) -> Result<String, Failure> {
        let path = self.client.url.path();
        if !["", "/redfish", "/redfish/v1", SYSTEMS].contains(&path.trim_end_matches('/')) {
            return Ok(path.to_owned());
        }
        let root: ServiceRoot = self.client.get("/redfish/v1/").await?.body;
        let systems: Collection = self.client.get(paths(&root.systems).pop().unwrap_or(SYSTEMS)).await?.body;
        match paths(&systems.members)[..] {
            [] => Err(Failure::invalid("the BMC manages no system")),
            [only] => Ok(only.to_owned()),
            ref several => {
                Err(Failure::invalid(format!("the BMC manages several systems: {}", several.join(", ")))
                    .with_hint("add the path of one system to `bmc.url`"))
            }
        }
    }

    /// The allowable values are in the action or in a separate resource. A reset can succeed without them.
    async fn reset_types(&self, reset: &Action) -> Option<Vec<String>> {
        if reset.allowed_reset_types.is_some() {
            return reset.allowed_reset_types.clone();
        }
        let info: ActionInfo = self.client.get(reset.info.as_ref()?).await.ok()?.body;
        info.parameters.into_iter().find(|parameter| parameter.name == "ResetType")?.allowable_values
    }
}

#[async_trait]
impl Driver for Redfish {
    async fn power_state(&self) -> Result<PowerState, Failure> {
        let system = self.system().await?;
        match system.body.power_state.as_deref() {
            Some("On") => Ok(PowerState::On),
            Some("Off") => Ok(PowerState::Off),
            Some("Paused") => Ok(PowerState::Paused),
            Some(_) => Ok(PowerState::Unknown),
            None => Err(Failure::invalid(format!("`{}` has no power state", system.path))
                .with_hint("check that `bmc.url` names a system, such as `/redfish/v1/Systems/1`")),
        }
    }

    async fn power(&self, command: PowerCommand) -> Result<(), Failure> {
        let system = self.system().await?;
        let Some(reset) = &system.body.actions.reset else {
            let message = format!("`{}` has no action `ComputerSystem.Reset`", system.path);
            return Err(Failure::unsupported(message));
        };
        let candidates: &[&str] = match command {
            PowerCommand::On => &["On", "ForceOn"],
            PowerCommand::ShutDown => &["GracefulShutdown", "PushPowerButton"],
            PowerCommand::ForceOff => &["ForceOff"],
        };
        let reset_type = choose("ResetType", self.reset_types(reset).await.as_deref(), candidates)?;
        self.client.post(&reset.target, &Reset { reset_type }).await?.check()
    }

    async fn set_boot(&self, boot: BootOverride) -> Result<(), Failure> {
        boot::set(&self.client, &self.system().await?, boot).await
    }

    async fn insert_media(&self, image_url: &str) -> Result<(), Failure> {
        media::insert(&self.client, &self.system().await?.body, image_url).await
    }

    async fn eject_media(&self) -> Result<(), Failure> {
        media::eject(&self.client, &self.system().await?.body).await
    }
}

/// Returns the first candidate that the BMC allows for `property`. Without a list, it allows every value.
fn choose(
    property: &str,
    allowed: Option<&[String]>,
    candidates: &[&'static str],
) -> Result<&'static str, Failure> {
    let allowed = allowed.unwrap_or_default();
    let is_allowed = |candidate: &&str| allowed.is_empty() || allowed.iter().any(|value| value == candidate);
    candidates.iter().copied().find(is_allowed).ok_or_else(|| {
        let candidates = candidates.join("` or `");
        Failure::unsupported(format!("`{property}` cannot be `{candidates}`; the BMC allows {allowed:?}"))
    })
}
