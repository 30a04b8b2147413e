//! Checks that a provider touches only its own resources and reports the ones that it cannot observe.

use castrum_model::names::ResourceKind;

use super::fixtures::one_of_each;
use super::{CheckError, CheckOutcome, ProviderInstance, Suite, failed, require, skipped};
use crate::{FailureClass, PowerState, RemoveOutcome};

impl Suite<'_> {
    pub(super) async fn unsupported(&self) -> CheckOutcome {
        let instance = self.open().await?;
        let kinds = instance.provider.capabilities().kinds;
        let all = one_of_each("a").into_iter().map(|(_, spec)| spec);
        let missing: Vec<_> = all.filter(|spec| !kinds.contains(&spec.kind())).collect();
        if missing.is_empty() {
            return Err(skipped("the provider supports every resource kind"));
        }
        for spec in missing {
            let request = self.request("unsupported", spec);
            let result = self.ensure(&instance, 0, &request).await;
            let refused = matches!(&result, Err(failure) if failure.class == FailureClass::Unsupported);
            require(refused, || {
                format!(
                    "the kind of `{}` is not in the provider's capabilities, but `ensure` returned {result:?}",
                    request.path
                )
            })?;
            self.must_remove(&instance, &request.path).await?;
        }
        Ok(())
    }

    pub(super) async fn remove_completely(&self) -> CheckOutcome {
        let instance = self.open().await?;
        let (first, second) = (self.machine(&instance, 0, false)?, self.machine(&instance, 1, false)?);
        self.create(&instance, &first).await?;
        let survivor = self.create(&instance, &second).await?.resource;
        self.must_remove(&instance, &first.path).await?;
        let observed = self.observe_all(&self.open().await?).await?;
        require(observed.iter().all(|observed| observed.path != first.path), || {
            format!("`{}` is still observed after its removal", first.path)
        })?;
        require(
            observed.iter().any(|observed| {
                observed.path == survivor.path && observed.id == survivor.id && observed.ready
            }),
            || format!("removing `{}` also affected `{}`: {observed:?}", first.path, second.path),
        )?;
        self.must_be_unchanged(&instance, &second, &survivor.id).await
    }

    pub(super) async fn not_owned(&self) -> CheckOutcome {
        let (ours, theirs) = (self.open().await?, self.open_for(1).await?);
        let (request, before) = self.create_machine(&ours).await?;
        require(self.observe_all(&theirs).await?.is_empty(), || {
            "`observe` lists another cluster's resources".to_owned()
        })?;
        match self.remove(&theirs, 1, &request.path).await {
            Ok(RemoveOutcome::Absent) => {}
            Err(failure) if failure.class == FailureClass::NotOwned => {}
            other => {
                return Err(failed(format!("`remove` of another cluster's resource returned {other:?}")));
            }
        }
        if self.config.nodes.first().is_some_and(|(_, existing)| existing.is_some()) {
            let taken = self.ensure(&theirs, 1, &request).await;
            let refused = matches!(&taken, Err(failure) if failure.class == FailureClass::NotOwned);
            require(refused, || format!("`ensure` of another cluster's machine returned {taken:?}"))?;
        }
        self.must_be_unchanged(&ours, &request, &before.id).await
    }

    pub(super) async fn labels(&self) -> CheckOutcome {
        let instance = self.open().await?;
        let (request, created) = self.create_machine(&instance).await?;
        if let Some(process) = &instance.process {
            process.kill_process().await;
        }
        let fresh_instance = self.open().await?;
        let observed = self.observe_all(&fresh_instance).await?;
        let found = observed.iter().find(|observed| observed.path == request.path);
        let Some(found) = found else {
            return Err(failed("a new provider instance does not find the machine by its label"));
        };
        require(found.id == created.id, || {
            format!("the machine is observed with id {}, but was created with id {}", found.id, created.id)
        })?;
        require(found.spec == created.spec, || {
            "the observed `spec` differs from the one that the machine was created with".to_owned()
        })?;
        require(observed.iter().all(|observed| observed.path.site == self.config.site), || {
            "`observe` lists resources of another site".to_owned()
        })
    }

    async fn unreachable(&self) -> Result<ProviderInstance, CheckError> {
        match self.factory.open_unreachable(self.cluster(0)).await {
            Some(Ok(instance)) => Ok(instance),
            Some(Err(failure)) => Err(failed(format!(
                "failed to open the provider while its backend is unreachable: {failure}"
            ))),
            None => Err(skipped("no settings were given that make the backend unreachable")),
        }
    }

    pub(super) async fn unobserved(&self) -> CheckOutcome {
        let offline = self.unreachable().await?;
        let (request, _) = self.create_machine(&self.open().await?).await?;
        let observation = self.record(&offline, offline.provider.observe().await);
        let resource = observation.resources.get(&request.path);
        require(
            !observation.unobserved.is_empty() || resource.is_some_and(|observed| !observed.ready),
            || {
                format!(
                    "the backend is unreachable, but `observe` returned {:?} and reported nothing as unobserved",
                    observation.resources
                )
            },
        )?;
        require(observation.unobserved.iter().all(|unobserved| unobserved.site == self.config.site), || {
            "the provider reports another site as unobserved".to_owned()
        })
    }

    pub(super) async fn not_absent(&self) -> CheckOutcome {
        let offline = self.unreachable().await?;
        let (request, before) = self.create_machine(&self.open().await?).await?;
        let result = self.record(&offline, offline.provider.remove(&request.path).await);
        require(result.is_err(), || format!("the backend is unreachable, but `remove` returned {result:?}"))?;
        self.must_be_unchanged(&self.open().await?, &request, &before.id).await
    }

    pub(super) async fn failure_classes(&self) -> CheckOutcome {
        let instance = self.open().await?;
        let mut checked = 0;
        if let Some(power) = instance.provider.power() {
            let never = self.path(ResourceKind::Machine, "never-made");
            let results = [
                self.record(&instance, power.state(&never).await.map(drop)),
                self.record(&instance, power.set(&never, PowerState::On).await),
            ];
            for result in results {
                let permanent = matches!(&result, Err(failure) if !failure.class.is_retryable());
                require(permanent, || {
                    format!("the machine does not exist, but power control returned {result:?}")
                })?;
                checked += 1;
            }
        }
        if let Ok(offline) = self.unreachable().await {
            let request = self.machine(&offline, 0, false)?;
            match self.record(&offline, offline.provider.ensure(&request).await) {
                Err(failure) if failure.class.is_retryable() || failure.class == FailureClass::Denied => {
                    checked += 1;
                }
                other => {
                    return Err(failed(format!(
                        "the backend is unreachable, but `ensure` returned {other:?}"
                    )));
                }
            }
        }
        if checked > 0 { Ok(()) } else { Err(skipped("no failure can be provoked with this provider")) }
    }
}
