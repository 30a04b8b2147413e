//! Implements the `Provider` trait for the local host. All operations block, so each runs on a blocking
//! thread.

use async_trait::async_trait;
use castrum_model::names::{ClusterId, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::os::Architecture;
use castrum_model::resource::{MachineProperty, MachineSettings};
use castrum_provider::{
    Capabilities, EnsureRequest, EnsureResponse, Failure, Observation, PowerControl, PowerState, Progress,
    Provider, RemoveOutcome, ResourceSpec,
};

use crate::cgroup::Cgroup;
use crate::error::{self, Result};
use crate::store::{DirLock, Record, Store};
use crate::{LocalOptions, image, ip, machine, network, observe, power, preflight};

/// The provider that runs one site of one cluster on this host.
#[derive(Debug, Clone)]
pub struct LocalProvider {
    store: Store,
}

impl LocalProvider {
    /// Creates the provider for `site` of `cluster`. Performs no I/O.
    pub fn new(cluster: ClusterId, site: SiteName, options: LocalOptions) -> Self {
        Self { store: Store { options, cluster, site } }
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let provider = self.clone();
        tokio::task::spawn_blocking(move || work(&provider))
            .await
            .map_err(|error| Failure::transient(format!("a task of provider `local` failed: {error}")))?
    }

    fn ensure_blocking(&self, request: &EnsureRequest, progress: &Progress) -> Result<EnsureResponse> {
        let (change, record) = match &request.spec {
            ResourceSpec::Image(spec) => image::ensure_resource(&self.store, request, spec, progress)?,
            ResourceSpec::Network(spec) => network::ensure(&self.store, request, spec)?,
            ResourceSpec::Machine(spec) => machine::ensure(&self.store, request, spec)?,
            other => {
                let message = format!("provider `local` does not support resources of kind {}", other.kind());
                return Err(Failure::unsupported(message));
            }
        };
        let resource = observe::status_of(&self.store, &record, &ip::links()?)?;
        Ok(EnsureResponse { change, resource })
    }

    /// Locks a machine and returns its record and cgroup. Fails if it is missing or only partly created.
    fn machine(&self, path: &ResourcePath) -> Result<(DirLock, Record, Cgroup)> {
        if path.kind != ResourceKind::Machine {
            return Err(machine::not_a_machine(path));
        }
        let lock = DirLock::existing(&self.store.dir(path)?)?.ok_or_else(|| no_machine(path))?;
        let record = self.store.read(path)?.ok_or_else(|| no_machine(path))?;
        if !record.complete {
            return Err(Failure::not_ready(format!("the creation of machine `{path}` is incomplete")));
        }
        Ok((lock, record, Cgroup::of(&self.store.cluster, path)?))
    }

    fn set_power(&self, path: &ResourcePath, desired: PowerState) -> Result<()> {
        let (_lock, record, cgroup) = self.machine(path)?;
        let dir = self.store.dir(path)?;
        let current = power::state(&cgroup, &dir);
        match (current, desired) {
            (current, desired) if current == desired => Ok(()),
            (PowerState::Paused, PowerState::On) => cgroup.freeze(false),
            (_, PowerState::On) => machine::start(&self.store, &record),
            (_, PowerState::Off) => power::stop(&cgroup, &dir),
            (PowerState::On, PowerState::Paused) => cgroup.freeze(true),
            _ => Err(error::invalid(
                format!("machine `{path}` is {current:?} and cannot become {desired:?}").to_lowercase(),
                "power the machine on first",
            )),
        }
    }
}

fn no_machine(path: &ResourcePath) -> Failure {
    error::invalid(format!("there is no machine `{path}`"), "apply the blueprint first")
}

#[async_trait]
impl Provider for LocalProvider {
    fn capabilities(&self) -> Capabilities {
        // A machine's route and resolver are part of its seed.
        let mut settings = MachineSettings::new();
        if !self.store.options.outbound {
            settings.insert("outbound".to_owned(), "false".to_owned());
        }
        Capabilities {
            machine_settings: Role::ALL.map(|role| (role, settings.clone())).into(),
            provider: "local".to_owned(),
            architectures: [Architecture::HOST].into(),
            kinds: observe::KINDS.to_vec(),
            user_data: true,
            power: true,
            // Disks cannot change, because the directory behind each is named by its position in the list.
            immutable: [MachineProperty::Disks].into(),
            identity: true,
            ..Capabilities::default()
        }
    }

    async fn observe(&self) -> Observation {
        let observation = self.blocking(|this| Ok(observe::observe(&this.store))).await;
        observation.unwrap_or_else(|failure| {
            Observation::failed(&self.store.site, failure.message, castrum_provider::now())
        })
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse> {
        let request = request.clone();
        let progress = Progress::current();
        self.blocking(move |this| this.ensure_blocking(&request, &progress)).await
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome> {
        let path = path.clone();
        self.blocking(move |this| match path.kind {
            ResourceKind::Image => image::remove_resource(&this.store, &path),
            ResourceKind::Network => network::remove(&this.store, &path),
            ResourceKind::Machine => machine::remove(&this.store, &path),
            _ => Ok(RemoveOutcome::Absent),
        })
        .await
    }

    fn power(&self) -> Option<&dyn PowerControl> {
        Some(self)
    }

    async fn preflight(&self, _machines: &[castrum_provider::MachineSpec]) -> Vec<Failure> {
        let checked = self.blocking(|this| Ok(preflight::check(&this.store.options))).await;
        checked.unwrap_or_else(|failure| vec![failure])
    }
}

#[async_trait]
impl PowerControl for LocalProvider {
    async fn state(&self, machine: &ResourcePath) -> Result<PowerState> {
        let path = machine.clone();
        self.blocking(move |this| {
            if this.store.read(&path)?.is_none() {
                return Err(no_machine(&path));
            }
            Ok(power::state(&Cgroup::of(&this.store.cluster, &path)?, &this.store.dir(&path)?))
        })
        .await
    }

    async fn set(&self, machine: &ResourcePath, desired: PowerState) -> Result<()> {
        let path = machine.clone();
        self.blocking(move |this| this.set_power(&path, desired)).await
    }

    async fn kill(&self, machine: &ResourcePath) -> Result<()> {
        let path = machine.clone();
        self.blocking(move |this| {
            let (_lock, _, cgroup) = this.machine(&path)?;
            cgroup.kill()
        })
        .await
    }
}
