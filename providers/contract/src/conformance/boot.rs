//! Checks that the console and the boot device selection match the declared capabilities.

use castrum_model::names::ResourceKind;

use super::{CheckResult, Suite, failed_with, require, require_ok};
use crate::{BootDevice, FailureClass};

impl Suite<'_> {
    pub(super) async fn console_capability(&self) -> CheckResult {
        let instance = self.open().await?;
        let declared = instance.provider.capabilities().console;
        let console = instance.provider.console();
        let reason = format!("the `console` capability is {declared}, but `Provider::console` disagrees");
        require(declared == console.is_some(), reason)?;
        let Some(console) = console else { return Ok(()) };
        let (machine, _) = instance.create_machine().await?;
        let log = require_ok("reading the console", instance.record(console.read(&machine.path).await))?;
        let reason = format!("the boot stages are repeated or out of order: {:?}", log.stages);
        require(log.stages.is_sorted_by(|one, next| one.stage < next.stage), reason)
    }

    pub(super) async fn boot_device_capability(&self) -> CheckResult {
        let instance = self.open().await?;
        let declared = instance.provider.capabilities().boot_device;
        let Some(power) = instance.provider.power() else {
            return require(!declared, "the `boot_device` capability requires power control");
        };
        if !declared {
            let missing = self.path(ResourceKind::Machine, "never-made");
            let result = instance.record(power.set_boot_device(&missing, BootDevice::Disk).await);
            let reason = format!("the `boot_device` capability is false, but the call returned {result:?}");
            return require(failed_with(&result, FailureClass::Unsupported), reason);
        }
        let (machine, _) = instance.create_machine().await?;
        for device in [BootDevice::Network, BootDevice::Disk] {
            let result = instance.record(power.set_boot_device(&machine.path, device).await);
            require_ok(&format!("selecting the boot device {device:?}"), result)?;
        }
        Ok(())
    }
}
