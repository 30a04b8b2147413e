//! Checks that creating, updating and removing are idempotent, also when calls are concurrent or interrupted.

use std::time::Duration;

use castrum_model::names::ResourceKind;
use tokio::time::{Instant, sleep, timeout};

use super::{CheckResult, Suite, TestedProvider, Verdict, failed, failed_with, require, skipped};
use crate::{Change, EnsureRequest, EnsureResponse, Failure, FailureClass, ObservedResource, RemoveOutcome};

/// The points at which a call is interrupted, in percent of its normal duration.
const INTERRUPT_PERCENTAGES: [u32; 6] = [0, 10, 30, 60, 90, 100];

fn incarnation(observed: &ObservedResource) -> Option<&str> {
    observed.machine.as_ref().map(|machine| machine.incarnation.as_str())
}

impl TestedProvider<'_> {
    /// One request for each supported resource kind, in creation order.
    fn all_requests(&self) -> Vec<EnsureRequest> {
        self.dependencies().into_iter().chain(self.machine(0, false)).collect()
    }

    /// The request for a machine, or for another resource if the provider creates no machines.
    fn last_request(&self) -> CheckResult<EnsureRequest> {
        self.all_requests().pop().ok_or_else(|| skipped("the provider supports no resource kinds"))
    }

    /// Runs `call` for the given time, then kills the provider's process, or drops the call if the provider
    /// runs in-process.
    async fn interrupt<T: std::fmt::Debug>(
        &self,
        call: impl Future<Output = Result<T, Failure>>,
        after: Duration,
    ) -> CheckResult {
        let Some(process) = &self.process else {
            let _ = timeout(after, call).await;
            return Ok(());
        };
        let kill = async {
            sleep(after).await;
            process.kill_process().await;
        };
        let (result, ()) = tokio::join!(call, kill);
        match self.record(result) {
            Err(failure) if !failure.class.is_retryable() => {
                Err(failed(format!("the interrupted call failed with a non-retryable error: {failure}")))
            }
            _ => Ok(()),
        }
    }
}

impl Suite<'_> {
    pub(super) async fn create_once(&self) -> CheckResult {
        let instance = self.open().await?;
        let all = instance.all_requests();
        require(!all.is_empty(), "the provider supports no resource kinds")?;
        for request in &all {
            let path = &request.path;
            let EnsureResponse { change, resource } = instance.must_ensure(request).await?;
            require(change == Change::Created, format!("`{path}` is new, but `ensure` returned {change:?}"))?;
            require(resource.ready, format!("`{path}` was created but is not ready"))?;
            instance.must_be_unchanged(request, &resource.id).await?;
        }
        let observed = instance.observe_all().await?;
        let reason =
            format!("{} resources were created, but `observe` returned {}", all.len(), observed.len());
        require(observed.len() == all.len(), reason)
    }

    pub(super) async fn concurrent_create(&self) -> CheckResult {
        let one = self.open().await?;
        let two = self.open().await?;
        let request = one.last_request()?;
        one.create_dependencies().await?;
        one.must_remove(&request.path).await?;
        let (first, second) = tokio::join!(one.must_ensure(&request), two.must_ensure(&request));
        let first = first?.resource.id;
        let second = second?.resource.id;
        let reason =
            format!("two concurrent `ensure` calls returned different resources: {first} and {second}");
        require(first == second, reason)?;
        one.must_remove(&request.path).await?;
        two.must_be_gone(&request.path).await
    }

    pub(super) async fn interrupted_create(&self) -> CheckResult {
        let instance = self.open().await?;
        let request = instance.machine(0, false)?;
        instance.create_dependencies().await?;
        let started = Instant::now();
        instance.must_ensure(&request).await?;
        let usual = started.elapsed();
        instance.must_remove(&request.path).await?;
        for percent in INTERRUPT_PERCENTAGES {
            let at = |error| with_interruption("a create", percent, error);
            let call = instance.provider.ensure(&request);
            instance.interrupt(call, usual * percent / 100).await.map_err(at)?;
            let created = instance.must_ensure(&request).await.map_err(at)?;
            require(created.resource.ready, "the resource is not ready after a repeated `ensure`")
                .map_err(at)?;
            instance.must_be_unchanged(&request, &created.resource.id).await.map_err(at)?;
            // Remove once and observe, to detect a duplicate: it would survive the removal.
            instance.must_remove(&request.path).await.map_err(at)?;
            instance.must_be_gone(&request.path).await.map_err(at)?;
        }
        Ok(())
    }

    pub(super) async fn interrupted_remove(&self) -> CheckResult {
        let instance = self.open().await?;
        let (request, _) = instance.create_machine().await?;
        let started = Instant::now();
        instance.must_remove(&request.path).await?;
        let usual = started.elapsed();
        for percent in INTERRUPT_PERCENTAGES {
            let at = |error| with_interruption("a removal", percent, error);
            instance.must_ensure(&request).await.map_err(at)?;
            let call = instance.provider.remove(&request.path);
            instance.interrupt(call, usual * percent / 100).await.map_err(at)?;
            instance.must_remove(&request.path).await.map_err(at)?;
            instance.must_be_gone(&request.path).await.map_err(at)?;
        }
        Ok(())
    }

    pub(super) async fn update_in_place(&self) -> CheckResult {
        let instance = self.open().await?;
        let (_, before) = instance.create_machine().await?;
        let updated = instance.machine(0, true)?;
        let changed = instance.must_ensure(&updated).await?;
        let reason = format!("the machine's spec changed, but `ensure` returned {:?}", changed.change);
        require(changed.change == Change::Changed, reason)?;
        let reason = "changing the machine's spec replaced the machine";
        require(incarnation(&changed.resource) == incarnation(&before), reason)?;
        let reported = changed.resource.spec.as_ref();
        let reason = "the machine was updated, but its reported `spec` does not match the request";
        require(reported.is_none_or(|spec| *spec == updated.spec.digest()), reason)?;
        instance.must_be_unchanged(&updated, &changed.resource.id).await
    }

    pub(super) async fn user_data_once(&self) -> CheckResult {
        let instance = self.open().await?;
        if !instance.provider.capabilities().user_data {
            return Err(skipped("the provider does not support user data"));
        }
        let (request, before) = instance.create_machine().await?;
        for user_data in [Some(self.user_data("second")), None] {
            let again = EnsureRequest { user_data, ..request.clone() };
            instance.must_be_unchanged(&again, &before.id).await?;
        }
        Ok(())
    }

    pub(super) async fn remove_absent(&self) -> CheckResult {
        let instance = self.open().await?;
        let request = instance.last_request()?;
        let absent = |removed| {
            let reason = format!("the resource did not exist, but `remove` returned {removed:?}");
            require(removed == RemoveOutcome::Absent, reason)
        };
        absent(instance.must_remove(&request.path).await?)?;
        let missing = self.path(request.path.kind, "never-made");
        absent(instance.must_remove(&missing).await?)?;
        instance.create(&request).await?;
        let removed = instance.must_remove(&request.path).await?;
        let reason = format!("the resource existed, but `remove` returned {removed:?}");
        require(removed == RemoveOutcome::Removed, reason)?;
        absent(instance.must_remove(&request.path).await?)
    }

    pub(super) async fn not_ready(&self) -> CheckResult {
        let instance = self.open().await?;
        let network =
            instance.dependencies().into_iter().find(|request| request.path.kind == ResourceKind::Network);
        let network = network.ok_or_else(|| skipped("the provider does not create networks"))?;
        let (machine, _) = instance.create_machine().await?;
        let result = instance.record(instance.provider.remove(&network.path).await);
        let refused = failed_with(&result, FailureClass::NotReady);
        require(refused, format!("the network still has a machine, but `remove` returned {result:?}"))?;
        instance.must_remove(&machine.path).await?;
        self.remove_all(|path| path.kind != ResourceKind::Network).await.map_err(failed)?;
        instance.must_remove(&network.path).await.map(drop)
    }
}

/// Prefixes a failure with the point at which the call was interrupted.
fn with_interruption(operation: &str, percent: u32, error: Verdict) -> Verdict {
    match error {
        Verdict::Failed(text) => failed(format!("killed at {percent} % of {operation}: {text}")),
        other => other,
    }
}
