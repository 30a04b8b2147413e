//! Checks that power control matches the declared capabilities and reaches the requested state.

use castrum_model::names::{ResourceKind, ResourcePath};

use super::{CheckResult, Suite, failed, require, require_ok, skipped};
use crate::{Change, FailureClass, PowerControl, PowerState, Provider};

fn power_control(provider: &dyn Provider) -> CheckResult<&dyn PowerControl> {
    provider.power().ok_or_else(|| skipped("the provider has no power control"))
}

async fn require_state(power: &dyn PowerControl, machine: &ResourcePath, desired: PowerState) -> CheckResult {
    let state = require_ok("reading the power state", power.state(machine).await)?;
    require(state == desired, format!("expected power state {desired:?}, found {state:?}"))
}

impl Suite<'_> {
    pub(super) async fn power_capability(&self) -> CheckResult {
        let instance = self.open().await?;
        let capabilities = instance.provider.capabilities();
        let reason =
            format!("the `power` capability is {}, but `Provider::power` disagrees", capabilities.power);
        require(capabilities.power == instance.provider.power().is_some(), reason)?;
        require(instance.provider.capabilities() == capabilities, "the capabilities differ between calls")?;
        let reason = "the capabilities differ between provider instances";
        require(self.open().await?.provider.capabilities() == capabilities, reason)?;
        let Some(power) = instance.provider.power() else { return Ok(()) };
        let missing = self.path(ResourceKind::Machine, "never-made");
        match instance.record(power.state(&missing).await) {
            Err(failure) if failure.class == FailureClass::Unsupported => Err(failed(format!(
                "the capabilities include power control, but the call is unsupported: {failure}"
            ))),
            _ => Ok(()),
        }
    }

    pub(super) async fn ensure_powers_on(&self) -> CheckResult {
        let instance = self.open().await?;
        let power = power_control(&*instance.provider)?;
        let (request, before) = instance.create_machine().await?;
        require_ok("powering off", power.set(&request.path, PowerState::Off).await)?;
        let again = instance.must_ensure(&request).await?;
        let reason = format!("the machine was off, but `ensure` returned {:?}", again.change);
        require(again.change == Change::Changed, reason)?;
        let reason = "`ensure` replaced a stopped machine instead of starting it";
        require(again.resource.id == before.id, reason)?;
        require_state(power, &request.path, PowerState::On).await
    }

    pub(super) async fn power_set(&self) -> CheckResult {
        let instance = self.open().await?;
        let power = power_control(&*instance.provider)?;
        let (machine, before) = instance.create_machine().await?;
        let path = &machine.path;
        require_state(power, path, PowerState::On).await?;
        for desired in [PowerState::On, PowerState::Off, PowerState::Off, PowerState::On] {
            require_ok(&format!("setting the power state to {desired:?}"), power.set(path, desired).await)?;
            require_state(power, path, desired).await?;
        }
        require_ok("forcing power off", power.kill(path).await)?;
        require_state(power, path, PowerState::Off).await?;
        let observed = instance.observe(path).await?;
        let reason = format!("the machine is only powered off, but `observe` returned {observed:?}");
        require(observed.as_ref().is_some_and(|observed| observed.id == before.id), reason)
    }
}
