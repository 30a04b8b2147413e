//! Implements the `Provider` trait by dispatching on the resource kind.

use async_trait::async_trait;
use castrum_model::names::{ResourceKind, ResourcePath, Role};
use castrum_model::resource::MachineProperty::{Cpus, Disks, Memory, Zone};
use castrum_provider::{
    Capabilities, Change, EnsureRequest, EnsureResponse, Failure, FailureClass, ImageLookup, MachineSpec,
    Observation, ObservedResource, PowerControl, Provider, RemoveOutcome, ResourceSpec,
};

use crate::failure::invalid;
use crate::resources::machine::launch;
use crate::resources::{address, firewall, key, load_balancer, machine, network, placement, subnet, volume};
use crate::site::AwsProvider;
use crate::wait::Backoff;
use crate::{observe, preflight};

impl AwsProvider {
    /// Creates or updates the resource, then polls until it is ready. Fails with `NotReady` after 10 minutes.
    async fn ensure_resource(&self, request: &EnsureRequest) -> Result<(Change, ObservedResource), Failure> {
        let change = match &request.spec {
            ResourceSpec::Network(spec) => network::ensure(self, request, spec).await,
            ResourceSpec::Address => address::ensure(self, request).await,
            ResourceSpec::Subnet(spec) => subnet::ensure(self, request, spec).await,
            ResourceSpec::Firewall(spec) => firewall::ensure(self, request, spec).await,
            ResourceSpec::Key(spec) => key::ensure(self, request, spec).await,
            ResourceSpec::Placement => placement::ensure(self, request).await,
            ResourceSpec::Volume(spec) => volume::ensure(self, request, spec).await,
            ResourceSpec::LoadBalancer(spec) => load_balancer::ensure(self, request, spec).await,
            ResourceSpec::Machine(spec) => Box::pin(machine::ensure(self, request, spec)).await,
            ResourceSpec::Image(_) => {
                let text =
                    format!("cannot create `{}`: provider `aws` only looks up existing images", request.path);
                Err(Failure::new(FailureClass::Unsupported, text))
            }
        }?;
        let (path, mut backoff) = (&request.path, Backoff::new());
        loop {
            let note = match Box::pin(self.observe_one(path)).await? {
                Some(observed) if observed.ready => return Ok((change, observed)),
                observed => observed.and_then(|observed| observed.note),
            };
            let note = note.as_deref().unwrap_or("it is not yet listed by AWS");
            backoff.wait(|| format!("`{path}` is not ready: {note}")).await?;
        }
    }
}

#[async_trait]
impl Provider for AwsProvider {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            provider: "aws".to_owned(),
            kinds: observe::KINDS.to_vec(),
            user_data: true,
            power: true,
            stale_ms: self.settings.stale_ms,
            image_names: true,
            // Changing the instance type requires a stop, and data disks are mounted by user data.
            immutable: [Cpus, Memory, Disks, Zone].into(),
            identity: true,
            machine_settings: Role::ALL
                .map(|role| (role, launch::machine_settings(&self.settings, role)))
                .into(),
            ..Capabilities::default()
        }
    }

    async fn observe(&self) -> Observation {
        Box::pin(observe::observe(self)).await
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        let (path, kind) = (&request.path, request.spec.kind());
        if path.kind != kind {
            return Err(invalid(format!("`{path}` does not match its spec, which is of kind {kind}")));
        }
        let _guard = self.lock(&request.path).await;
        match self.ensure_resource(request).await {
            // Report the requested spec digest, because a stale listing may still show the old tag.
            Ok((change, observed)) => Ok(EnsureResponse {
                change,
                resource: ObservedResource { spec: Some(request.spec.digest()), ..observed },
            }),
            Err(failure) => {
                // A dependency's cached id may be stale, so make the next call look it up again.
                if !matches!(failure.class, FailureClass::Throttled | FailureClass::Transient) {
                    for (kind, name) in request.spec.dependencies() {
                        self.forget(&self.path(kind, name));
                    }
                }
                Err(failure)
            }
        }
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        let _guard = self.lock(path).await;
        let existed = match path.kind {
            ResourceKind::Network => network::remove(self, path).await,
            ResourceKind::Address => address::remove(self, path).await,
            ResourceKind::Subnet => subnet::remove(self, path).await,
            ResourceKind::Firewall => firewall::remove(self, path).await,
            ResourceKind::Key => key::remove(self, path).await,
            ResourceKind::Placement => placement::remove(self, path).await,
            ResourceKind::Volume => volume::remove(self, path).await,
            ResourceKind::LoadBalancer => load_balancer::remove(self, path).await,
            ResourceKind::Machine => machine::remove(self, path).await,
            ResourceKind::Image => Ok(false),
        }?;
        self.record_removed(path);
        Ok(if existed { RemoveOutcome::Removed } else { RemoveOutcome::Absent })
    }

    fn power(&self) -> Option<&dyn PowerControl> {
        Some(self)
    }

    fn images(&self) -> Option<&dyn ImageLookup> {
        Some(self)
    }

    async fn preflight(&self, machines: &[MachineSpec]) -> Vec<Failure> {
        Box::pin(preflight::check(self, machines)).await
    }
}
