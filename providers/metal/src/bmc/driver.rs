//! The interface and the failures that the IPMI and Redfish drivers share.

use std::time::Duration;

use async_trait::async_trait;
use castrum_provider::{BootDevice, Failure, PowerState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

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
pub(super) enum PowerCommand {
    On,
    /// Presses the power button, so that the operating system shuts down.
    ShutDown,
    ForceOff,
}

/// One BMC protocol. A failure's message is only the cause: [`Bmc`] adds the host and the operation.
#[async_trait]
pub(super) trait Driver: Send + Sync {
    async fn power_state(&self) -> Result<PowerState, Failure>;
    async fn power(&self, command: PowerCommand) -> Result<(), Failure>;
    async fn set_boot(&self, boot: BootOverride) -> Result<(), Failure>;
    async fn insert_media(&self, image_url: &str) -> Result<(), Failure>;
    async fn eject_media(&self) -> Result<(), Failure>;
}

pub(super) fn no_answer(limit: Duration) -> Failure {
    Failure::transient(format!("no answer within {} s", limit.as_secs()))
        .with_hint("check `bmc.url`, reset the BMC, or increase `bmc.timeoutSeconds`")
}

pub(super) fn credentials_refused() -> Failure {
    Failure::denied("the BMC refused the user name or the password")
        .with_hint("check `bmc.username` and `bmc.password`; repeated attempts may lock the account")
}

pub(super) fn boot_override_ignored(reported: &str) -> Failure {
    Failure::invalid(format!("the BMC accepted the selection, but then reported {reported}"))
        .with_hint("reset the BMC or update its firmware, and check the host's `firmware` setting")
}
