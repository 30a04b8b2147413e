//! Data volumes, which outlive the machines that they are attached to.

use castrum_model::names::ResourcePath;
use castrum_provider::{
    Change, EnsureResponse, ObservedResource, PowerState, RemoveOutcome, ResourceSpec, VolumeSpec,
    resource_status,
};
use virt_sys as sys;

use crate::error::{Result, invalid};
use crate::hypervisor::Hypervisor;
use crate::machine::{self, Machine};
use crate::names::Content;
use crate::site::{Site, in_use};

/// A volume cannot store the digest of its spec, so the spec is reconstructed from the volume.
fn status(host: &Hypervisor<'_>, path: &ResourcePath, bytes: u64) -> ObservedResource {
    let spec = ResourceSpec::Volume(VolumeSpec { zone: host.endpoint.zone.clone(), size_gib: bytes >> 30 });
    resource_status(path.clone(), host.owner.serial(path), Some(spec.digest()), None)
}

pub(crate) fn observe(host: &Hypervisor<'_>) -> Result<Vec<ObservedResource>> {
    let mut resources = Vec::new();
    for volume in host.owned_volumes()?.iter().filter(|volume| volume.content == Content::Data) {
        resources.extend(host.capacity(&volume.name)?.map(|bytes| status(host, &volume.path, bytes)));
    }
    Ok(resources)
}

fn attached_to<'a>(host: &'a Hypervisor<'a>, name: &str) -> Result<Option<Machine<'a>>> {
    Ok(machine::list(host)?.into_iter().find(|machine| machine.files.contains(&host.file(name))))
}

pub(crate) fn ensure(site: &Site<'_>, path: &ResourcePath, spec: &VolumeSpec) -> Result<EnsureResponse> {
    let host = site.host(&spec.zone)?;
    let name = site.owner.volume_name(path, &Content::Data);
    let bytes = spec.size_gib << 30;
    let change = match host.capacity(&name)? {
        None => {
            host.require_space(0, "create a data volume")?;
            host.create_disk(&name, bytes, None)?;
            Change::Created
        }
        Some(current) if current > bytes => {
            let message =
                format!("`{path}` has {} GiB and cannot shrink to {} GiB", current >> 30, spec.size_gib);
            return Err(invalid(message, "restore the previous size in the blueprint"));
        }
        Some(current) if current < bytes => {
            grow(host, &name, bytes)?;
            Change::Changed
        }
        Some(_) => Change::Unchanged,
    };
    Ok(EnsureResponse { change, resource: status(host, path, bytes) })
}

fn grow(host: &Hypervisor<'_>, name: &str, bytes: u64) -> Result<()> {
    let resized = match attached_to(host, name)?.filter(|machine| machine.power != PowerState::Off) {
        // Only QEMU may change a file that it has open.
        Some(machine) => {
            machine.domain.block_resize(&host.file(name), bytes, sys::VIR_DOMAIN_BLOCK_RESIZE_BYTES)
        }
        None => host.volume(name)?.map_or(Ok(0), |volume| volume.resize(bytes, 0)),
    };
    resized.map(drop).map_err(host.failed("grow a data volume"))
}

pub(crate) fn remove(site: &Site<'_>, path: &ResourcePath) -> Result<RemoveOutcome> {
    let name = site.owner.volume_name(path, &Content::Data);
    let mut outcome = RemoveOutcome::Absent;
    for host in &site.hosts {
        if host.volume(&name)?.is_some() {
            if let Some(machine) = attached_to(host, &name)? {
                return Err(in_use(path, &machine.record.path));
            }
            host.delete_volume(&name)?;
            outcome = RemoveOutcome::Removed;
        }
    }
    Ok(outcome)
}
