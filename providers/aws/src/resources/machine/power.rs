//! Starts and stops instances.

use async_trait::async_trait;
use aws_sdk_ec2::types::InstanceStateName;
use castrum_model::names::ResourcePath;
use castrum_provider::{Failure, FailureClass, PowerControl, PowerState};

use crate::failure::SdkResult;
use crate::resources::machine::{find, power, start_instance, state};
use crate::site::AwsProvider;
use crate::wait::Backoff;

#[async_trait]
impl PowerControl for AwsProvider {
    async fn state(&self, machine: &ResourcePath) -> Result<PowerState, Failure> {
        Ok(power(&find(self, machine).await?.inner))
    }

    async fn set(&self, machine: &ResourcePath, desired: PowerState) -> Result<(), Failure> {
        let _guard = self.lock(machine).await;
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
        let _guard = self.lock(machine).await;
        stop(self, machine, true).await
    }
}

async fn start(aws: &AwsProvider, machine: &ResourcePath) -> Result<(), Failure> {
    let (mut backoff, mut requested) = (Backoff::new(), false);
    loop {
        let instance = find(aws, machine).await?;
        match state(&instance.inner) {
            Some(InstanceStateName::Running) => return Ok(()),
            Some(InstanceStateName::Stopped) if !requested => {
                start_instance(aws, &instance.id).await?;
                requested = true;
            }
            _ => {}
        }
        backoff.wait(|| format!("`{machine}` is not running yet")).await?;
    }
}

/// Stops the instance, gracefully unless `force` is set, and waits up to 10 minutes until it has stopped.
async fn stop(aws: &AwsProvider, machine: &ResourcePath, force: bool) -> Result<(), Failure> {
    let (mut backoff, mut requested) = (Backoff::new(), false);
    loop {
        let instance = find(aws, machine).await?;
        let state = state(&instance.inner);
        if state == Some(&InstanceStateName::Stopped) {
            return Ok(());
        }
        // A forced stop also applies to an instance that is stuck in `stopping`.
        if !requested && (state == Some(&InstanceStateName::Running) || force) {
            let call = aws.ec2.stop_instances().instance_ids(&instance.id).force(force);
            call.send().await.classify("StopInstances")?;
            requested = true;
        }
        backoff.wait(|| format!("`{machine}` is not off yet")).await?;
    }
}
