//! Implements the provider traits. Every libvirt call blocks, so each method runs on a blocking thread.

use std::sync::Arc;

use async_trait::async_trait;
use castrum_model::names::{ResourceKind, ResourcePath, Role};
use castrum_model::os::Architecture;
use castrum_model::resource::MachineProperty;
use castrum_provider::{
    BootLog, BootStage, Capabilities, Console, EnsureRequest, EnsureResponse, Failure, Hello, MachineSpec,
    Observation, PowerControl, PowerState, Progress, Provider, RemoveOutcome, ResourceSpec,
};

use crate::error::{Result, invalid};
use crate::hypervisor::Connector;
use crate::lock::Lock;
use crate::machine::Machine;
use crate::names::Owner;
use crate::settings::Settings;
use crate::site::Site;
use crate::{console, domain, image, machine, network, volume};

pub(crate) struct LibvirtProvider(Arc<Shared>);

struct Shared {
    owner: Owner,
    settings: Settings,
    connectors: Vec<Connector>,
}

impl Shared {
    /// Connects to all hypervisors. A resource may be on any of them, so one that is unreachable fails the call.
    fn site(&self) -> Result<Site<'_>> {
        let hosts = self.connectors.iter().map(|connector| connector.open(&self.owner));
        Site::new(&self.owner, &self.settings, hosts.collect::<Result<_>>()?)
    }

    fn preflight(&self, machines: &[MachineSpec]) -> Vec<Failure> {
        let check = |connector: &Connector| {
            let host = connector.open(&self.owner)?;
            // One architecture is enough here, because each machine's own is checked later.
            let offers = |architecture| domain::domain_type(&host, self.settings.accelerator, architecture);
            offers(Architecture::Arm64).or_else(|_| offers(Architecture::Amd64))
        };
        let failures: Vec<_> =
            self.connectors.iter().filter_map(|connector| check(connector).err()).collect();
        if !failures.is_empty() {
            return failures;
        }
        match self.site() {
            Ok(site) => machines.iter().filter_map(|spec| machine::preflight(&site, spec).err()).collect(),
            Err(failure) => vec![failure],
        }
    }
}

impl LibvirtProvider {
    /// Performs no I/O.
    pub(crate) fn open(hello: &Hello) -> Result<Self> {
        let settings = Settings::parse(&hello.settings)?;
        let connectors = settings.endpoints.iter().cloned().map(Connector::new).collect();
        let owner = Owner { cluster: hello.cluster.clone(), site: hello.site.clone() };
        Ok(Self(Arc::new(Shared { owner, settings, connectors })))
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Shared) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let shared = Arc::clone(&self.0);
        tokio::task::spawn_blocking(move || work(&shared))
            .await
            .map_err(|error| Failure::transient(format!("a task of provider `libvirt` failed: {error}")))?
    }

    /// Runs `change` while no other change to the site is in progress on this host.
    async fn exclusively<T: Send + 'static>(
        &self,
        change: impl FnOnce(&Site<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.blocking(|shared| {
            let _lock = Lock::acquire(&shared.owner.prefix())?;
            change(&shared.site()?)
        })
        .await
    }

    /// Runs `work` on an existing machine. Unlike other calls, it needs only the machine's own hypervisor.
    async fn with_machine<T: Send + 'static>(
        &self,
        path: &ResourcePath,
        work: impl FnOnce(Machine<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let path = path.clone();
        self.blocking(move |shared| {
            let mut failure = invalid(format!("there is no machine `{path}`"), "apply the blueprint first");
            for connector in &shared.connectors {
                match connector.open(&shared.owner) {
                    Ok(host) => {
                        if let Some(machine) = machine::find(&[host], &path)? {
                            return work(machine);
                        }
                    }
                    Err(unreachable) => failure = unreachable,
                }
            }
            Err(failure)
        })
        .await
    }
}

#[async_trait]
impl Provider for LibvirtProvider {
    fn capabilities(&self) -> Capabilities {
        let settings = &self.0.settings;
        let mut kinds =
            vec![ResourceKind::Image, ResourceKind::Network, ResourceKind::Volume, ResourceKind::Machine];
        kinds.retain(|kind| *kind != ResourceKind::Network || settings.bridge.is_none());
        Capabilities {
            provider: "libvirt".to_owned(),
            architectures: Architecture::ALL.into(),
            kinds,
            user_data: true,
            power: true,
            immutable: MachineProperty::ALL.into(),
            identity: true,
            machine_settings: Role::ALL.map(|role| (role, settings.for_new_machines.clone())).into(),
            image_sources: true,
            console: true,
            zones: settings.zones(),
            ..Capabilities::default()
        }
    }

    async fn observe(&self) -> Observation {
        let taken_at = castrum_provider::now();
        let observed = self.blocking(move |shared| {
            let site = shared.site()?;
            let resources =
                site.observe()?.into_iter().map(|resource| (resource.path.clone(), resource)).collect();
            Ok(Observation { resources, unobserved: Vec::new(), identity: Some(site.identity()), taken_at })
        });
        observed
            .await
            .unwrap_or_else(|failure| Observation::failed(&self.0.owner.site, failure.into_line(), taken_at))
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse> {
        let node = request.path.node();
        let request = request.clone();
        let progress = Progress::current();
        let ensured = self.exclusively(move |site| {
            let path = &request.path;
            let digest = request.spec.digest();
            match &request.spec {
                ResourceSpec::Image(spec) => image::ensure(site, path, spec, &digest, &progress),
                ResourceSpec::Network(spec) if site.settings.bridge.is_none() => {
                    network::ensure(site, path, spec, digest)
                }
                ResourceSpec::Volume(spec) => volume::ensure(site, path, spec),
                ResourceSpec::Machine(spec) => machine::ensure(site, &request, spec, &progress),
                other => {
                    let message =
                        format!("provider `libvirt` does not support resources of kind {}", other.kind());
                    Err(Failure::unsupported(message))
                }
            }
        });

        ensured.await.map_err(|failure| match node {
            Some(node) => {
                let message = format!("machine `{node}` failed at stage `{}`: {failure}", BootStage::Power);
                Failure { message, ..failure }
            }
            None => failure,
        })
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome> {
        let path = path.clone();
        self.exclusively(move |site| match path.kind {
            ResourceKind::Image => image::remove(site, &path),
            ResourceKind::Network => network::remove(site, &path),
            ResourceKind::Volume => volume::remove(site, &path),
            ResourceKind::Machine => machine::remove(site, &path),
            _ => Ok(RemoveOutcome::Absent),
        })
        .await
    }

    fn power(&self) -> Option<&dyn PowerControl> {
        Some(self)
    }

    fn console(&self) -> Option<&dyn Console> {
        Some(self)
    }

    async fn preflight(&self, machines: &[MachineSpec]) -> Vec<Failure> {
        let machines = machines.to_vec();
        self.blocking(move |shared| Ok(shared.preflight(&machines)))
            .await
            .unwrap_or_else(|failure| vec![failure])
    }
}

#[async_trait]
impl PowerControl for LibvirtProvider {
    async fn state(&self, machine: &ResourcePath) -> Result<PowerState> {
        self.with_machine(machine, |machine| Ok(machine.power)).await
    }

    async fn set(&self, machine: &ResourcePath, desired: PowerState) -> Result<()> {
        let timeout = self.0.settings.shutdown_timeout;
        self.with_machine(machine, move |mut machine| match desired {
            _ if machine.power == desired => Ok(()),
            PowerState::Off => machine.power_off(timeout),
            PowerState::On if machine.record.complete => machine.power_on(),
            PowerState::Paused if machine.power == PowerState::On => {
                machine.domain.suspend().map(drop).map_err(machine.host.failed("pause a machine"))
            }
            _ => Err(invalid(
                format!("machine `{}` is incomplete or not running", machine.record.path),
                "apply the blueprint first",
            )),
        })
        .await
    }

    async fn kill(&self, machine: &ResourcePath) -> Result<()> {
        self.with_machine(machine, |machine| machine.kill()).await
    }
}

#[async_trait]
impl Console for LibvirtProvider {
    async fn read(&self, machine: &ResourcePath) -> Result<BootLog> {
        self.with_machine(machine, |machine| console::read(&machine)).await
    }
}
