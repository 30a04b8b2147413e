//! Starts and stops instances.

use async_trait::async_trait;
use aws_sdk_ec2::types::InstanceStateName;
use castrum_model::names::ResourcePath;
use castrum_provider::{Failure, FailureClass, PowerControl, PowerState};

use crate::failure::api_error;
use crate::resources::machine::{find, power};
use crate::site::AwsProvider;
use crate::wait::Backoff;

#[async_trait]
impl PowerControl for AwsProvider {
    async fn state(&self, machine: &ResourcePath) -> Result<PowerState, Failure> {
        Ok(power(&find(self, machine).await?.inner))
    }

    async fn set(&self, machine: &ResourcePath, desired: PowerState) -> Result<(), Failure> {
        let lock = self.lock_of(machine);
        let _guard = lock.lock().await;
        match desired {
            PowerState::On => start(self, machine).await,
            PowerState::Off => stop(self, machine, false).await,
            PowerState::Paused | PowerState::Unknown => {
                let text = format!("provider `aws` can only power `{machine}` on or off");
                Err(Failure::new(FailureClass::Unsupported, text))
            }
        }
    }

    async fn kill(&self, machine: &ResourcePath) -> Result<(), Failure> {
        let lock = self.lock_of(machine);
        let _guard = lock.lock().await;
        stop(self, machine, true).await
    }
}

async fn start(aws: &AwsProvider, machine: &ResourcePath) -> Result<(), Failure> {
    let (mut backoff, mut requested) = (Backoff::new(), false);
    loop {
        let instance = find(aws, machine).await?;
        match instance.inner.state().and_then(|state| state.name()) {
            Some(InstanceStateName::Running) => return Ok(()),
            Some(InstanceStateName::Stopped) if !requested => {
                let call = aws.ec2.start_instances().instance_ids(&instance.id);
                call.send().await.map_err(api_error("StartInstances"))?;
                requested = true;
            }
            _ => {}
        }
        backoff.wait(|| format!("`{machine}` is not running yet")).await?;
    }
}

/// Stops the instance, gracefully unless `force` is set.
async fn stop(aws: &AwsProvider, machine: &ResourcePath, force: bool) -> Result<(), Failure> {
    let (mut backoff, mut requested) = (Backoff::new(), false);
    loop {
        let instance = find(aws, machine).await?;
        let state = instance.inner.state().and_then(|state| state.name());
        if state == Some(&InstanceStateName::Stopped) {
            return Ok(());
        }
        // A forced stop also applies to an instance that is stuck in `stopping`.
        if !requested && (state == Some(&InstanceStateName::Running) || force) {
            let call = aws.ec2.stop_instances().instance_ids(&instance.id).force(force);
            call.send().await.map_err(api_error("StopInstances"))?;
            requested = true;
        }
        backoff.wait(|| format!("`{machine}` is not off yet")).await?;
    }
}
