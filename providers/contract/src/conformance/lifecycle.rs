//! Checks that creating, updating and removing are idempotent, also when calls are concurrent or interrupted.

use std::time::Duration;

use castrum_model::names::ResourceKind;
use tokio::time::{Instant, sleep, timeout};

use super::{CheckError, CheckOutcome, ProviderInstance, Suite, failed, require, skipped};
use crate::{Change, EnsureRequest, ObservedResource, RemoveOutcome};

/// The points at which a call is interrupted, in percent of its normal duration.
const INTERRUPT_PERCENTAGES: [u32; 6] = [0, 10, 30, 60, 90, 100];

fn incarnation(observed: &ObservedResource) -> Option<&str> {
    observed.machine.as_ref().map(|machine| machine.incarnation.as_str())
}

impl Suite<'_> {
    /// One request for each supported resource kind, in creation order.
    fn all_requests(&self, instance: &ProviderInstance) -> Vec<EnsureRequest> {
        self.dependencies(instance).into_iter().chain(self.machine(instance, 0, false)).collect()
    }

    pub(super) async fn create_once(&self) -> CheckOutcome {
        let instance = self.open().await?;
        let all = self.all_requests(&instance);
        require(!all.is_empty(), || "the provider supports no resource kinds".to_owned())?;
        for request in &all {
            let created = self.must_ensure(&instance, 0, request).await?;
            require(created.change == Change::Created, || {
                format!("`{}` is new, but `ensure` returned {:?}", request.path, created.change)
            })?;
            require(created.resource.ready, || format!("`{}` was created but is not ready", request.path))?;
            self.must_be_unchanged(&instance, request, &created.resource.id).await?;
        }
        let observed = self.observe_all(&instance).await?;
        require(observed.len() == all.len(), || {
            format!("{} resources were created, but `observe` returned {}", all.len(), observed.len())
        })
    }

    pub(super) async fn concurrent_create(&self) -> CheckOutcome {
        let (one, two) = (self.open().await?, self.open().await?);
        let Some(request) = self.all_requests(&one).pop() else {
            return Err(skipped("the provider supports no resource kinds"));
        };
        for dependency in self.dependencies(&one) {
            self.must_ensure(&one, 0, &dependency).await?;
        }
        self.must_remove(&one, &request.path).await?;
        let (first, second) =
            tokio::join!(self.must_ensure(&one, 0, &request), self.must_ensure(&two, 0, &request));
        let (first, second) = (first?, second?);
        require(first.resource.id == second.resource.id, || {
            format!(
                "two concurrent `ensure` calls returned different resources: {} and {}",
                first.resource.id, second.resource.id
            )
        })?;
        self.must_remove(&one, &request.path).await?;
        self.must_be_gone(&two, &request.path).await
    }

    pub(super) async fn interrupted_create(&self) -> CheckOutcome {
        let instance = self.open().await?;
        let request = self.machine(&instance, 0, false)?;
        for dependency in self.dependencies(&instance) {
            self.must_ensure(&instance, 0, &dependency).await?;
        }
        let started = Instant::now();
        self.must_ensure(&instance, 0, &request).await?;
        let usual = started.elapsed();
        self.must_remove(&instance, &request.path).await?;
        for percent in INTERRUPT_PERCENTAGES {
            self.interrupt(&instance, instance.provider.ensure(&request), usual * percent / 100)
                .await
                .map_err(|text| failed(format!("killed at {percent} % of a create: {text}")))?;
            let at = |error| with_interruption("a create", percent, error);
            let created = self.must_ensure(&instance, 0, &request).await.map_err(at)?;
            require(created.resource.ready, || {
                format!(
                    "killed at {percent} % of a create: the resource is not ready after a repeated `ensure`"
                )
            })?;
            self.must_be_unchanged(&instance, &request, &created.resource.id).await.map_err(at)?;
            // A duplicate with the same label would survive this removal.
            self.must_remove(&instance, &request.path).await.map_err(at)?;
            self.must_be_gone(&instance, &request.path).await.map_err(at)?;
        }
        Ok(())
    }

    pub(super) async fn interrupted_remove(&self) -> CheckOutcome {
        let instance = self.open().await?;
        let (request, _) = self.create_machine(&instance).await?;
        let started = Instant::now();
        self.must_remove(&instance, &request.path).await?;
        let usual = started.elapsed();
        for percent in INTERRUPT_PERCENTAGES {
            let at = |error| with_interruption("a removal", percent, error);
            self.must_ensure(&instance, 0, &request).await.map_err(at)?;
            self.interrupt(&instance, instance.provider.remove(&request.path), usual * percent / 100)
                .await
                .map_err(|text| failed(format!("killed at {percent} % of a removal: {text}")))?;
            self.must_remove(&instance, &request.path).await.map_err(at)?;
            self.must_be_gone(&instance, &request.path).await.map_err(at)?;
        }
        Ok(())
    }

    /// Runs `call` for the given time, then kills the provider's process, or drops the call if the provider
    /// runs in-process.
    async fn interrupt<T: std::fmt::Debug>(
        &self,
        instance: &ProviderInstance,
        call: impl Future<Output = Result<T, crate::Failure>>,
        after: Duration,
    ) -> Result<(), String> {
        let Some(process) = &instance.process else {
            let _ = timeout(after, call).await;
            return Ok(());
        };
        let killed = async {
            sleep(after).await;
            process.kill_process().await;
        };
        let (result, ()) = tokio::join!(call, killed);
        match self.record(instance, result) {
            Err(failure) if !failure.class.is_retryable() => {
                Err(format!("the interrupted call failed with a non-retryable error: {failure}"))
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn update_in_place(&self) -> CheckOutcome {
        let instance = self.open().await?;
        let (_, before) = self.create_machine(&instance).await?;
        let larger = self.machine(&instance, 0, true)?;
        let changed = self.must_ensure(&instance, 0, &larger).await?;
        require(changed.change == Change::Changed, || {
            format!("the machine's memory changed, but `ensure` returned {:?}", changed.change)
        })?;
        require(incarnation(&changed.resource) == incarnation(&before), || {
            "changing the machine's memory replaced the machine".to_owned()
        })?;
        let reported = changed.resource.spec.as_ref();
        require(reported.is_none_or(|spec| *spec == larger.spec.digest()), || {
            "the machine was updated, but its reported `spec` does not match the request".to_owned()
        })?;
        self.must_be_unchanged(&instance, &larger, &changed.resource.id).await
    }

    pub(super) async fn user_data_once(&self) -> CheckOutcome {
        let instance = self.open().await?;
        if !instance.provider.capabilities().user_data {
            return Err(skipped("the provider does not support user data"));
        }
        let (request, before) = self.create_machine(&instance).await?;
        for user_data in [Some(self.user_data("second")), None] {
            let again = EnsureRequest { user_data, ..request.clone() };
            self.must_be_unchanged(&instance, &again, &before.id).await?;
        }
        Ok(())
    }

    pub(super) async fn remove_absent(&self) -> CheckOutcome {
        let instance = self.open().await?;
        let Some(request) = self.all_requests(&instance).pop() else {
            return Err(skipped("the provider supports no resource kinds"));
        };
        let absent = |removed| {
            require(removed == RemoveOutcome::Absent, || {
                format!("the resource did not exist, but `remove` returned {removed:?}")
            })
        };
        absent(self.must_remove(&instance, &request.path).await?)?;
        let never = self.path(request.path.kind, "never-made");
        absent(self.must_remove(&instance, &never).await?)?;
        self.create(&instance, &request).await?;
        let removed = self.must_remove(&instance, &request.path).await?;
        require(removed == RemoveOutcome::Removed, || {
            format!("the resource existed, but `remove` returned {removed:?}")
        })?;
        absent(self.must_remove(&instance, &request.path).await?)
    }

    pub(super) async fn not_ready(&self) -> CheckOutcome {
        let instance = self.open().await?;
        let Some(network) =
            self.dependencies(&instance).into_iter().find(|w| w.path.kind == ResourceKind::Network)
        else {
            return Err(skipped("the provider does not create networks"));
        };
        let (machine, _) = self.create_machine(&instance).await?;
        match self.record(&instance, instance.provider.remove(&network.path).await) {
            Err(failure) if failure.class == crate::FailureClass::NotReady => {}
            other => {
                return Err(failed(format!(
                    "the network still has a machine, but `remove` returned {other:?}"
                )));
            }
        }
        self.must_remove(&instance, &machine.path).await?;
        let others = self.remove_all(|path| path.kind != ResourceKind::Network).await;
        others.map_err(failed)?;
        self.must_remove(&instance, &network.path).await.map(drop)
    }
}

/// Prefixes a failure with the point at which the call was interrupted.
fn with_interruption(operation: &str, percent: u32, error: CheckError) -> CheckError {
    match error {
        CheckError::Failed(text) => failed(format!("killed at {percent} % of {operation}: {text}")),
        skipped @ CheckError::Skipped(_) => skipped,
    }
}
