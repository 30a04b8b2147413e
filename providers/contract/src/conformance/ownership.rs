//! Checks that a provider touches only its own resources and reports the ones that it cannot observe.

use castrum_model::names::ResourceKind;

use super::fixtures::one_of_each;
use super::{CheckResult, Suite, TestedProvider, failed, failed_with, require, skipped};
use crate::{FailureClass, PowerState, RemoveOutcome};

impl Suite<'_> {
    pub(super) async fn unsupported(&self) -> CheckResult {
        let instance = self.open().await?;
        let kinds = instance.provider.capabilities().kinds;
        let all = one_of_each(&kinds, None, None).into_iter().map(|(_, spec)| spec);
        let missing: Vec<_> = all.filter(|spec| !kinds.contains(&spec.kind())).collect();
        if missing.is_empty() {
            return Err(skipped("the provider supports every resource kind"));
        }
        for spec in missing {
            let request = self.request("unsupported", spec);
            let result = instance.ensure(&request).await;
            let path = &request.path;
            let reason = format!(
                "the kind of `{path}` is not in the provider's capabilities, but `ensure` returned {result:?}"
            );
            require(failed_with(&result, FailureClass::Unsupported), reason)?;
            instance.must_remove(&request.path).await?;
        }
        Ok(())
    }

    pub(super) async fn remove_completely(&self) -> CheckResult {
        let instance = self.open().await?;
        let first = instance.machine(0, false)?;
        let second = instance.machine(1, false)?;
        instance.create(&first).await?;
        let survivor = instance.create(&second).await?.resource;
        instance.must_remove(&first.path).await?;
        let observed = self.open().await?.observe_all().await?;
        let reason = format!("`{}` is still observed after its removal", first.path);
        require(observed.iter().all(|observed| observed.path != first.path), reason)?;
        let survived = observed
            .iter()
            .any(|other| other.path == survivor.path && other.id == survivor.id && other.ready);
        require(
            survived,
            format!("removing `{}` also affected `{}`: {observed:?}", first.path, second.path),
        )?;
        instance.must_be_unchanged(&second, &survivor.id).await
    }

    pub(super) async fn not_owned(&self) -> CheckResult {
        let ours = self.open().await?;
        let theirs = self.open_for(1).await?;
        let (request, before) = ours.create_machine().await?;
        require(theirs.observe_all().await?.is_empty(), "`observe` lists another cluster's resources")?;
        let result = theirs.remove(&request.path).await;
        let untouched = result == Ok(RemoveOutcome::Absent) || failed_with(&result, FailureClass::NotOwned);
        require(untouched, format!("`remove` of another cluster's resource returned {result:?}"))?;
        let has_existing_host = self.config.nodes.first().is_some_and(|(_, existing)| existing.is_some());
        if has_existing_host || !self.config.hosts.is_empty() {
            theirs.create_dependencies().await?;
            let taken = theirs.ensure(&request).await;
            let refused = failed_with(&taken, FailureClass::NotOwned);
            require(refused, format!("`ensure` of another cluster's machine returned {taken:?}"))?;
        }
        ours.must_be_unchanged(&request, &before.id).await
    }

    pub(super) async fn labels(&self) -> CheckResult {
        let instance = self.open().await?;
        let (request, created) = instance.create_machine().await?;
        if let Some(process) = &instance.process {
            process.kill_process().await;
        }
        let observed = self.open().await?.observe_all().await?;
        let Some(found) = observed.iter().find(|observed| observed.path == request.path) else {
            return Err(failed("a new provider instance does not find the machine by its label"));
        };
        let reason =
            format!("the machine is observed with id {}, but was created with id {}", found.id, created.id);
        require(found.id == created.id, reason)?;
        let reason = "the observed `spec` differs from the one that the machine was created with";
        require(found.spec == created.spec, reason)?;
        let reason = "`observe` lists resources of another site";
        require(observed.iter().all(|observed| observed.path.site == self.config.site), reason)
    }

    async fn unreachable(&self) -> CheckResult<TestedProvider<'_>> {
        match self.factory.open_unreachable(&self.config.clusters[0]).await {
            Some(Ok(instance)) => Ok(TestedProvider::new(self, 0, instance)),
            Some(Err(failure)) => Err(failed(format!(
                "failed to open the provider while its backend is unreachable: {failure}"
            ))),
            None => Err(skipped("no settings were given that make the backend unreachable")),
        }
    }

    pub(super) async fn unobserved(&self) -> CheckResult {
        let offline = self.unreachable().await?;
        let (request, _) = self.open().await?.create_machine().await?;
        let observation = offline.record(offline.provider.observe().await);
        let resources = &observation.resources;
        let unobserved = &observation.unobserved;
        let not_ready = resources.get(&request.path).is_some_and(|observed| !observed.ready);
        let reason = format!(
            "the backend is unreachable, but `observe` returned {resources:?} and reported nothing as unobserved"
        );
        require(!unobserved.is_empty() || not_ready, reason)?;
        let reason = "the provider reports another site as unobserved";
        require(unobserved.iter().all(|unobserved| unobserved.site == self.config.site), reason)
    }

    pub(super) async fn not_absent(&self) -> CheckResult {
        let offline = self.unreachable().await?;
        let (request, before) = self.open().await?.create_machine().await?;
        let result = offline.record(offline.provider.remove(&request.path).await);
        require(result.is_err(), format!("the backend is unreachable, but `remove` returned {result:?}"))?;
        self.open().await?.must_be_unchanged(&request, &before.id).await
    }

    pub(super) async fn failure_classes(&self) -> CheckResult {
        let instance = self.open().await?;
        let mut checked = 0;

        if let Some(power) = instance.provider.power() {
            let missing = self.path(ResourceKind::Machine, "never-made");
            let results = [
                instance.record(power.state(&missing).await.map(drop)),
                instance.record(power.set(&missing, PowerState::On).await),
            ];
            for result in results {
                let permanent = matches!(&result, Err(failure) if !failure.class.is_retryable());
                let reason = format!("the machine does not exist, but power control returned {result:?}");
                require(permanent, reason)?;
                checked += 1;
            }
        }

        if let Ok(offline) = self.unreachable().await {
            let request = offline.machine(0, false)?;
            let result = offline.record(offline.provider.ensure(&request).await);
            let retryable = result.as_ref().is_err_and(|failure| failure.class.is_retryable());
            let classified = retryable || failed_with(&result, FailureClass::Denied);
            require(classified, format!("the backend is unreachable, but `ensure` returned {result:?}"))?;
            checked += 1;
        }

        if checked > 0 { Ok(()) } else { Err(skipped("no failure can be provoked with this provider")) }
    }
}
