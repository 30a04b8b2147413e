//! Implements the `Provider` trait for the local host. All operations block, so each runs on a blocking
//! thread.

use std::sync::Arc;

use async_trait::async_trait;
use castrum_model::names::{ClusterId, ResourceKind, ResourcePath, SiteName};
use castrum_model::resource::MachineProperty;
use castrum_provider::{
    Capabilities, EnsureRequest, EnsureResponse, Failure, FailureClass, Observation, PowerControl,
    PowerState, Provider, RemoveOutcome, ResourceSpec, UnobservedSite,
};

use crate::cgroup::Cgroup;
use crate::error::LocalError;
use crate::store::{DirLock, Record, Store};
use crate::{LocalOptions, image, ip, machine, network, observe, power, preflight};

/// The provider that runs one site of one cluster on this host.
#[derive(Debug, Clone)]
pub struct LocalProvider {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    store: Store,
    options: LocalOptions,
}

impl LocalProvider {
    /// Creates the provider for `site` of `cluster`. Performs no I/O.
    pub fn new(cluster: ClusterId, site: SiteName, options: LocalOptions) -> Self {
        let store = Store::new(options.state_root.clone(), cluster, site);
        Self { inner: Arc::new(Inner { store, options }) }
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Inner) -> Result<T, LocalError> + Send + 'static,
    ) -> Result<T, Failure> {
        let inner = Arc::clone(&self.inner);
        match tokio::task::spawn_blocking(move || work(&inner)).await {
            Ok(done) => done.map_err(Failure::from),
            Err(error) => Err(Failure::new(
                FailureClass::Transient,
                format!("a task of provider `local` failed: {error}"),
            )),
        }
    }
}

impl Inner {
    fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, LocalError> {
        let (change, record) = match &request.spec {
            ResourceSpec::Image(spec) => image::ensure_resource(&self.store, &self.options, request, spec)?,
            ResourceSpec::Network(spec) => network::ensure(&self.store, request, spec)?,
            ResourceSpec::Machine(spec) => machine::ensure(&self.store, &self.options, request, spec)?,
            other => return Err(LocalError::Unsupported { kind: other.kind() }),
        };
        let resource = observe::status_of(&self.store, &self.options, &record, &ip::links()?)?;
        Ok(EnsureResponse { change, resource })
    }

    fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, LocalError> {
        match path.kind {
            ResourceKind::Image => image::remove_resource(&self.store, path),
            ResourceKind::Network => network::remove(&self.store, path),
            ResourceKind::Machine => machine::remove(&self.store, path),
            _ => Ok(RemoveOutcome::Absent),
        }
    }

    /// Locks a completely created machine and returns its record and cgroup.
    fn machine(&self, path: &ResourcePath) -> Result<(DirLock, Record, Cgroup), LocalError> {
        if path.kind != ResourceKind::Machine {
            return Err(machine::not_a_machine(path));
        }
        let lock = DirLock::existing(&self.store.dir(path)?)?.ok_or_else(|| no_machine(path))?;
        let record = self.store.read(path)?.ok_or_else(|| no_machine(path))?;
        if !record.complete {
            return Err(LocalError::NotReady {
                message: format!("the creation of machine `{path}` is incomplete"),
            });
        }
        Ok((lock, record, Cgroup::of(&self.store.cluster, path)?))
    }

    fn set_power(&self, path: &ResourcePath, desired: PowerState) -> Result<(), LocalError> {
        let (_lock, record, cgroup) = self.machine(path)?;
        let dir = self.store.dir(path)?;
        let now = power::state(&cgroup, &dir);
        match (now, desired) {
            (now, desired) if now == desired => Ok(()),
            (PowerState::Paused, PowerState::On) => cgroup.freeze(false),
            (_, PowerState::On) => machine::start(&self.store, &self.options, &record),
            (_, PowerState::Off) => power::stop(&cgroup, &dir),
            (PowerState::On, PowerState::Paused) => cgroup.freeze(true),
            _ => Err(LocalError::Invalid {
                message: format!("machine `{path}` is {now:?} and cannot become {desired:?}").to_lowercase(),
                hint: "switch it on first".to_owned(),
            }),
        }
    }
}

fn no_machine(path: &ResourcePath) -> LocalError {
    LocalError::Invalid {
        message: format!("there is no machine `{path}`"),
        hint: "apply the blueprint first".to_owned(),
    }
}

#[async_trait]
impl Provider for LocalProvider {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            provider: "local".to_owned(),
            kinds: observe::KINDS.to_vec(),
            user_data: true,
            power: true,
            // Disk directories are mounted when a node starts, in list order.
            immutable: [MachineProperty::Disks].into(),
            identity: true,
            ..Capabilities::default()
        }
    }

    async fn observe(&self) -> Observation {
        let observation = self.blocking(|inner| Ok(observe::observe(&inner.store, &inner.options))).await;
        observation.unwrap_or_else(|failure| Observation {
            unobserved: vec![UnobservedSite {
                site: self.inner.store.site.clone(),
                kind: None,
                reason: failure.message,
            }],
            taken_at: castrum_provider::now(),
            ..Observation::default()
        })
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        let request = request.clone();
        self.blocking(move |inner| inner.ensure(&request)).await
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        let path = path.clone();
        self.blocking(move |inner| inner.remove(&path)).await
    }

    fn power(&self) -> Option<&dyn PowerControl> {
        Some(self)
    }

    async fn preflight(&self, _machines: &[castrum_provider::MachineSpec]) -> Vec<Failure> {
        let checked = self.blocking(|inner| Ok(preflight::check(&inner.options))).await;
        checked.unwrap_or_else(|failure| vec![failure])
    }
}

#[async_trait]
impl PowerControl for LocalProvider {
    async fn state(&self, machine: &ResourcePath) -> Result<PowerState, Failure> {
        let path = machine.clone();
        self.blocking(move |inner| {
            if inner.store.read(&path)?.is_none() {
                return Err(no_machine(&path));
            }
            Ok(power::state(&Cgroup::of(&inner.store.cluster, &path)?, &inner.store.dir(&path)?))
        })
        .await
    }

    async fn set(&self, machine: &ResourcePath, desired: PowerState) -> Result<(), Failure> {
        let path = machine.clone();
        self.blocking(move |inner| inner.set_power(&path, desired)).await
    }

    async fn kill(&self, machine: &ResourcePath) -> Result<(), Failure> {
        let path = machine.clone();
        self.blocking(move |inner| {
            let (_lock, _, cgroup) = inner.machine(&path)?;
            cgroup.kill()
        })
        .await
    }
}
