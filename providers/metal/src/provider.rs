//! The provider contract, on top of [`Rack`].

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use castrum_image::host_identity;
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::{
    BootDevice, BootLog, Capabilities, Change, Console, EnsureRequest, EnsureResponse, Failure, Hello,
    ImageSpec, MachineSpec, MachineWarnings, Observation, ObservedResource, PowerControl, PowerState,
    Progress, Provider, RemoveOutcome, ResourceSpec, now, resource_status,
};
use futures_util::future::join_all;

use crate::bmc::{Bmc, BootOverride};
use crate::boot_server::interface_address;
use crate::dnsmasq::{BIOS_LOADER, IPXE_DIR, UEFI_LOADER};
use crate::media::imager_program;
use crate::rack::{Rack, SHUTDOWN_GRACE};
use crate::settings::{BootMethod, Host};
use crate::store::Record;

pub struct MetalProvider {
    rack: Rack,
}

impl MetalProvider {
    pub fn open(hello: Hello) -> Result<Self, Failure> {
        Ok(Self { rack: Rack::open(hello)? })
    }

    async fn list(&self) -> Result<Vec<ObservedResource>, Failure> {
        let store = &self.rack.store;
        let images = store.images()?;
        let machines = store.machines()?;
        let mut resources = join_all(machines.iter().map(|record| self.rack.observe(record))).await;
        resources.extend(images.into_iter().map(|(name, spec)| {
            observed_image(ResourcePath { site: store.site.clone(), kind: ResourceKind::Image, name }, spec)
        }));
        Ok(resources)
    }

    async fn ensure_image(&self, path: &ResourcePath, spec: &ImageSpec) -> Result<EnsureResponse, Failure> {
        Rack::node_image(spec).await?;
        self.rack.imager(Progress::current()).await?;
        let store = &self.rack.store;
        let _lock = store.lock("images", "").await?;
        let change = match store.image(&path.name)? {
            None => Change::Created,
            Some(former) if former == *spec => Change::Unchanged,
            Some(_) => Change::Changed,
        };
        store.save_image(&path.name, spec)?;
        Ok(EnsureResponse { change, resource: observed_image(path.clone(), spec.clone()) })
    }

    fn record(&self, machine: &ResourcePath) -> Result<Record, Failure> {
        self.rack.store.machine(&machine.name)?.ok_or_else(|| {
            Failure::invalid(format!("no host is installed as `{machine}`"))
                .with_hint("run `castrum apply` first")
        })
    }

    fn bmc(&self, machine: &ResourcePath) -> Result<Arc<Bmc>, Failure> {
        self.rack.bmc(self.rack.current_settings(&self.record(machine)?))
    }

    /// The programs and files that this machine lacks for the site's hosts.
    fn missing_tools(&self) -> Vec<Failure> {
        let any = |needs: fn(&Host) -> bool| self.rack.hosts.values().any(needs);
        let pxe = any(|host| host.boot == BootMethod::Pxe);
        let ipmi = any(|host| host.bmc.is_ipmi());
        let virtual_media = any(|host| host.boot == BootMethod::VirtualMedia);

        let search_path = std::env::var_os("PATH").unwrap_or_default();
        let has_program = |name| std::env::split_paths(&search_path).any(|dir| dir.join(name).is_file());
        let has_ipxe = [BIOS_LOADER, UEFI_LOADER].iter().all(|name| Path::new(IPXE_DIR).join(name).is_file());
        let missing = [
            ("dnsmasq-base", pxe && !has_program("dnsmasq")),
            ("ipxe", pxe && !has_ipxe),
            ("ipmitool", ipmi && !has_program("ipmitool")),
            ("xorriso", virtual_media && !has_program("xorriso")),
        ];
        let missing = missing.into_iter().filter(|(_, is_missing)| *is_missing).map(|(package, _)| {
            let message = format!("the site's hosts need `{package}` on this machine");
            Failure::unsupported(message).with_hint(format!("install the Debian package `{package}`"))
        });
        let mut failures: Vec<Failure> = missing.collect();

        if pxe && !rustix::process::geteuid().is_root() {
            let failure = Failure::denied("serving DHCP and TFTP needs root");
            failures.push(failure.with_hint("run as root, or use `boot: virtual-media`"));
        }
        failures
    }
}

fn observed_image(path: ResourcePath, spec: ImageSpec) -> ObservedResource {
    let id = path.name.clone();
    resource_status(path, id, Some(ResourceSpec::Image(spec).digest()), None)
}

fn warnings(host: &Host, refusal: Option<Failure>) -> MachineWarnings {
    let name = &host.name;
    MachineWarnings {
        create: host.overwrite_disk.then(|| format!("overwrites any data on the root disk of host `{name}`")),
        remove: host.erase_on_destroy.then(|| format!("erases the root disk of host `{name}`")),
        refusal: refusal.map(Failure::into_line),
    }
}

#[async_trait]
impl Provider for MetalProvider {
    fn capabilities(&self) -> Capabilities {
        let rack = &self.rack;
        let warnings =
            rack.hosts.iter().map(|(node, host)| (node.clone(), warnings(host, rack.refusal(node, host))));
        Capabilities {
            provider: "metal".to_owned(),
            kinds: vec![ResourceKind::Image, ResourceKind::Machine],
            user_data: true,
            power: true,
            identity: true,
            image_sources: true,
            console: true,
            boot_device: true,
            warnings: warnings.filter(|(_, warnings)| *warnings != MachineWarnings::default()).collect(),
            ..Capabilities::default()
        }
    }

    async fn observe(&self) -> Observation {
        let taken_at = now();
        match self.list().await {
            Ok(resources) => Observation {
                resources: resources.into_iter().map(|resource| (resource.path.clone(), resource)).collect(),
                unobserved: Vec::new(),
                identity: Some(host_identity()),
                taken_at,
            },
            Err(failure) => Observation::failed(&self.rack.store.site, failure.message, taken_at),
        }
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        match &request.spec {
            ResourceSpec::Image(spec) => self.ensure_image(&request.path, spec).await,
            ResourceSpec::Machine(spec) => Box::pin(self.rack.ensure(request, spec)).await,
            other => {
                let message = format!("the `metal` provider has no resources of kind `{}`", other.kind());
                Err(Failure::unsupported(message))
            }
        }
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        match path.node() {
            Some(node) => Box::pin(self.rack.remove(&node, Progress::current())).await,
            None if path.kind == ResourceKind::Image && self.rack.store.delete_image(&path.name)? => {
                Ok(RemoveOutcome::Removed)
            }
            None => Ok(RemoveOutcome::Absent),
        }
    }

    fn power(&self) -> Option<&dyn PowerControl> {
        Some(self)
    }

    fn console(&self) -> Option<&dyn Console> {
        Some(self)
    }

    /// Checks the BMCs only of the hosts in `machines`. Any other broken BMC must not keep the remaining hosts from
    /// being installed.
    async fn preflight(&self, machines: &[MachineSpec]) -> Vec<Failure> {
        let mut failures = self.missing_tools();
        failures.extend(interface_address(&self.rack.site.interface).err());
        failures.extend(imager_program().err());
        failures.extend(self.rack.exported_imager().err());
        let checks = machines
            .iter()
            .map(|spec| async move { self.rack.bmc(&Rack::host_of(spec)?)?.power_state().await });
        failures.extend(join_all(checks).await.into_iter().filter_map(Result::err));
        failures
    }
}

#[async_trait]
impl PowerControl for MetalProvider {
    async fn state(&self, machine: &ResourcePath) -> Result<PowerState, Failure> {
        self.bmc(machine)?.power_state().await
    }

    async fn set(&self, machine: &ResourcePath, desired: PowerState) -> Result<(), Failure> {
        let bmc = self.bmc(machine)?;
        match desired {
            PowerState::On => bmc.power_on().await,
            PowerState::Off => bmc.shut_down(SHUTDOWN_GRACE).await,
            PowerState::Paused | PowerState::Unknown => {
                Err(Failure::unsupported("a physical host can only be powered on or off"))
            }
        }
    }

    async fn kill(&self, machine: &ResourcePath) -> Result<(), Failure> {
        self.bmc(machine)?.force_off().await
    }

    async fn set_boot_device(&self, machine: &ResourcePath, device: BootDevice) -> Result<(), Failure> {
        let record = self.record(machine)?;
        let host = self.rack.current_settings(&record);
        let boot = BootOverride { device, persistent: device == BootDevice::Disk, firmware: host.firmware };
        self.rack.bmc(host)?.set_boot(boot).await
    }
}

#[async_trait]
impl Console for MetalProvider {
    async fn read(&self, machine: &ResourcePath) -> Result<BootLog, Failure> {
        Ok(self.record(machine)?.log)
    }
}
