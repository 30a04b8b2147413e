//! Creates, updates and removes machines, and controls their power.
//!
//! The domain is defined before its disks are created and undefined after they are deleted, so an interrupted call always
//! leaves a domain that `observe` reports. Its record is complete only from the first start until the removal begins.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use castrum_image::Seed;
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::{
    BootStage, Change, EnsureRequest, EnsureResponse, Failure, FailureClass, MachineSpec, ObservedMachine,
    ObservedResource, PowerState, Progress, RemoveOutcome, resource_status,
};
use virt::domain::Domain;
use virt_sys as sys;

use crate::domain::{self, Definition, Link};
use crate::error::{Result, invalid};
use crate::hypervisor::{Hypervisor, optional};
use crate::image;
use crate::lock::Lock;
use crate::names::{COMMON_PREFIX, Content};
use crate::record::{NAMESPACE, Record, element, not_owned, parse, text};
use crate::site::Site;

/// A domain of this site.
pub(crate) struct Machine<'a> {
    pub host: &'a Hypervisor<'a>,
    pub domain: Domain,
    pub record: Record,
    pub power: PowerState,
    /// Whether QEMU paused the machine because a disk write failed.
    is_stalled: bool,
    /// Also the machine's incarnation.
    uuid: String,
    /// The paths of its disks.
    pub files: Vec<String>,
    /// The libvirt network that it is attached to.
    pub network: Option<String>,
}

impl<'a> Machine<'a> {
    /// Returns `None` if the domain belongs to another owner or no longer exists.
    fn read(host: &'a Hypervisor<'a>, domain: Domain) -> Result<Option<Self>> {
        let read =
            domain.get_xml_desc(sys::VIR_DOMAIN_XML_INACTIVE).and_then(|xml| Ok((xml, domain.get_state()?)));
        let Some((xml, (state, reason))) = optional(read).map_err(host.failed("inspect a domain"))? else {
            return Ok(None);
        };
        let xml = parse(&xml)?;
        let Some(record) = Record::read_owned(&xml, host.owner) else { return Ok(None) };

        let power = match state {
            sys::VIR_DOMAIN_RUNNING | sys::VIR_DOMAIN_BLOCKED | sys::VIR_DOMAIN_SHUTDOWN => PowerState::On,
            sys::VIR_DOMAIN_PAUSED => PowerState::Paused,
            sys::VIR_DOMAIN_SHUTOFF => PowerState::Off,
            _ => PowerState::Unknown,
        };
        let network =
            element(&xml, &["devices", "interface", "source"]).and_then(|node| node.attribute("network"));

        Ok(Some(Self {
            is_stalled: power == PowerState::Paused && reason == sys::VIR_DOMAIN_PAUSED_IOERROR.cast_signed(),
            uuid: text(&xml, &["uuid"]).unwrap_or_default().to_owned(),
            files: xml.descendants().filter_map(|node| node.attribute("file")).map(str::to_owned).collect(),
            network: network.map(str::to_owned),
            host,
            domain,
            record,
            power,
        }))
    }

    pub(crate) fn status(&self) -> ObservedResource {
        let Record { path, spec, created_at, complete, address, .. } = self.record.clone();
        let note = if self.is_stalled {
            Some("QEMU paused it because a disk write failed; the storage pool may be full")
        } else {
            (!complete).then_some("its creation or removal is incomplete")
        };

        ObservedResource {
            machine: Some(ObservedMachine {
                address: address.map(Into::into),
                public_address: None,
                // The planner would take `Paused` for the operator's choice, and not resume the machine.
                power: if self.is_stalled { PowerState::Unknown } else { self.power },
                created_at,
                incarnation: self.uuid.clone(),
                instance: None,
            }),
            ..resource_status(path, self.uuid.clone(), Some(spec), note.map(str::to_owned))
        }
    }

    fn action(&self, verb: &str) -> String {
        format!("{verb} machine `{}`", self.record.path.name)
    }

    fn save_record(&self) -> Result<()> {
        let element = format!("<resource>{}</resource>", self.record.to_text());
        let kind = sys::VIR_DOMAIN_METADATA_ELEMENT.cast_signed();
        let flags = sys::VIR_DOMAIN_AFFECT_CONFIG;
        let saved = self.domain.set_metadata(kind, Some(&element), Some("castrum"), Some(NAMESPACE), flags);
        saved.map(drop).map_err(self.host.failed(&self.action("update the metadata of")))
    }

    fn mark_complete(&mut self) -> Result<()> {
        self.domain.set_autostart(true).map_err(self.host.failed(&self.action("enable autostart for")))?;
        self.record.complete = true;
        self.save_record()
    }

    pub(crate) fn power_on(&mut self) -> Result<()> {
        let action = self.action("power on");
        match self.power {
            PowerState::On => {}
            PowerState::Paused => {
                // QEMU pauses a guest whose write fails for lack of space, and would do so again.
                self.host.require_space(0, &action)?;
                self.domain.resume().map_err(self.host.failed(&action))?;
            }
            PowerState::Off | PowerState::Unknown => {
                self.kill()?;
                self.record.started_at = Some(castrum_provider::now());
                self.save_record()?;
                self.domain.create().map_err(self.host.failed(&action))?;
            }
        }
        self.power = PowerState::On;
        self.is_stalled = false;
        Ok(())
    }

    fn is_active(&self) -> Result<bool> {
        let active = optional(self.domain.is_active()).map_err(self.host.failed(&self.action("inspect")))?;
        Ok(active == Some(true))
    }

    pub(crate) fn kill(&self) -> Result<()> {
        if self.is_active()?
            && let Err(error) = self.domain.destroy()
            && self.is_active()?
        {
            return Err(self.host.failed(&self.action("power off"))(error));
        }
        Ok(())
    }

    /// Asks the guest to shut down, and cuts the power after `timeout`.
    pub(crate) fn power_off(&self, timeout: Duration) -> Result<()> {
        let started = Instant::now();
        // Repeat the request, because a guest that is still booting misses it.
        while self.power == PowerState::On && started.elapsed() < timeout && self.domain.shutdown().is_ok() {
            sleep(Duration::from_secs(1));
        }
        self.kill()
    }

    fn remove(mut self) -> Result<()> {
        // A domain that an administrator undefined while it ran has no persistent record, and disappears when it stops.
        let action = self.action("delete");
        let failed = self.host.failed(&action);
        if self.domain.is_persistent().map_err(failed)? {
            self.record.complete = false;
            self.save_record()?;
        }
        self.kill()?;
        delete_disks(self.host, &self.record.path)?;
        let flags = sys::VIR_DOMAIN_UNDEFINE_MANAGED_SAVE
            | sys::VIR_DOMAIN_UNDEFINE_SNAPSHOTS_METADATA
            | sys::VIR_DOMAIN_UNDEFINE_NVRAM;
        optional(self.domain.undefine_flags(flags)).map(drop).map_err(failed)
    }
}

/// The domains whose names start with `prefix`.
fn domains(host: &Hypervisor<'_>, prefix: &str) -> Result<Vec<Domain>> {
    let mut domains = host.connection.list_all_domains(0).map_err(host.failed("list the domains"))?;
    domains.retain(|domain| domain.get_name().is_ok_and(|name| name.starts_with(prefix)));
    Ok(domains)
}

pub(crate) fn list<'a>(host: &'a Hypervisor<'a>) -> Result<Vec<Machine<'a>>> {
    let domains = domains(host, &host.owner.prefix())?;
    domains.into_iter().filter_map(|domain| Machine::read(host, domain).transpose()).collect()
}

fn lookup(host: &Hypervisor<'_>, path: &ResourcePath) -> Result<Option<Domain>> {
    let domain = Domain::lookup_by_name(&host.connection, &host.owner.object_name(path));
    optional(domain).map_err(host.failed("look up a domain"))
}

pub(crate) fn find<'a>(hosts: &'a [Hypervisor<'a>], path: &ResourcePath) -> Result<Option<Machine<'a>>> {
    for host in hosts {
        let Some(domain) = lookup(host, path)? else { continue };
        match Machine::read(host, domain)? {
            Some(machine) if machine.record.path == *path => return Ok(Some(machine)),
            None if lookup(host, path)?.is_none() => {}
            _ => return Err(not_owned("domain", &host.owner.object_name(path), &host.label)),
        }
    }
    Ok(None)
}

/// Deletes the root disk, the seed and the console logs.
fn delete_disks(host: &Hypervisor<'_>, path: &ResourcePath) -> Result<()> {
    host.refresh()?;
    host.volumes_of(path)?.iter().try_for_each(|volume| host.delete_volume(&volume.name))
}

/// Deletes the disks of machines whose domains were deleted with other tools.
pub(crate) fn delete_orphaned_disks(host: &Hypervisor<'_>) -> Result<()> {
    for volume in host.owned_volumes()? {
        if volume.path.kind == ResourceKind::Machine && lookup(host, &volume.path)?.is_none() {
            host.delete_volume(&volume.name)?;
        }
    }
    Ok(())
}

pub(crate) fn remove(site: &Site<'_>, path: &ResourcePath) -> Result<RemoveOutcome> {
    let Some(machine) = find(&site.hosts, path)? else { return Ok(RemoveOutcome::Absent) };
    let host = machine.host;
    machine.remove()?;
    image::delete_unused(host)?;
    Ok(RemoveOutcome::Removed)
}

pub(crate) fn ensure(
    site: &Site<'_>,
    request: &EnsureRequest,
    spec: &MachineSpec,
    progress: &Progress,
) -> Result<EnsureResponse> {
    let mut machine = match find(&site.hosts, &request.path)? {
        // A running domain has all of its disks, even if the call that started it was interrupted.
        Some(machine) if machine.record.complete || machine.power != PowerState::Off => machine,
        incomplete => {
            let machine = create(site, request, spec, incomplete)?;
            progress.reached(BootStage::Power, &format!("started on {}", machine.host.label));
            return Ok(EnsureResponse { change: Change::Created, resource: machine.status() });
        }
    };

    let before = machine.status();
    let digest = request.spec.digest();
    if machine.record.spec != digest {
        machine.record.spec = digest;
        let link = Link::of(machine.host, site.settings)?;
        let definition = Definition { spec, record: &machine.record, link: &link, uuid: Some(&machine.uuid) };
        define(site, machine.host, &definition)?;
    }

    machine.power_on()?;
    if !machine.record.complete {
        machine.mark_complete()?;
    }

    let resource = machine.status();
    let change = if resource == before { Change::Unchanged } else { Change::Changed };
    Ok(EnsureResponse { change, resource })
}

fn define(site: &Site<'_>, host: &Hypervisor<'_>, definition: &Definition<'_>) -> Result<Domain> {
    let defined = Domain::define_xml(&host.connection, &definition.to_xml(host, site.settings)?);
    defined.map_err(host.failed(&format!("define machine `{}`", definition.spec.node)))
}

fn placement<'a>(site: &'a Site<'a>, spec: &MachineSpec) -> Result<&'a Hypervisor<'a>> {
    spec.zone.as_ref().map_or(Ok(&site.hosts[0]), |zone| site.host(zone))
}

/// Returns the name of the machine's base image, if the root disk is large enough for it.
fn base_image(host: &Hypervisor<'_>, spec: &MachineSpec) -> Result<String> {
    let image = host.owner.path(ResourceKind::Image, spec.image.as_deref().unwrap_or_default());
    let (name, bytes) = image::base(host, &image)?;
    if spec.size.disk_gib << 30 >= bytes {
        return Ok(name);
    }
    let node = &spec.node;
    let size = spec.size.disk_gib;
    let needed = bytes.div_ceil(1 << 30);
    Err(invalid(
        format!(
            "failed to create the root disk of machine `{node}`: it has {size} GiB, but the image needs {needed} GiB"
        ),
        format!("raise the group's disk size to at least {needed} GiB"),
    ))
}

/// Fails if the machine could not be created. An image that is not uploaded yet is no obstacle.
pub(crate) fn preflight(site: &Site<'_>, spec: &MachineSpec) -> Result<()> {
    let host = placement(site, spec)?;
    domain::check(host, site.settings, spec)?;
    host.require_space(0, &format!("create the root disk of machine `{}`", spec.node))?;
    match base_image(host, spec) {
        Err(failure) if failure.class != FailureClass::NotReady => Err(failure),
        _ => Ok(()),
    }
}

/// Returns `preferred` if it is free, or else the lowest address that no domain of any cluster has.
fn free_address(site: &Site<'_>, link: &Link, preferred: Option<Ipv4Addr>) -> Result<Ipv4Addr> {
    let mut taken = BTreeSet::new();
    for host in &site.hosts {
        for domain in domains(host, COMMON_PREFIX)? {
            let xml = optional(domain.get_xml_desc(sys::VIR_DOMAIN_XML_INACTIVE));
            if let Some(xml) = xml.map_err(host.failed("inspect a domain"))? {
                taken.extend(Record::read(&parse(&xml)?).and_then(|record| record.address));
            }
        }
    }
    let span = &link.addressing.addresses;
    let mut candidates = preferred.filter(|address| span.contains(address)).into_iter().chain(span.clone());
    candidates.find(|address| !taken.contains(address)).ok_or_else(|| {
        let message = format!("all addresses from {} to {} are in use", span.start(), span.end());
        Failure::exhausted(message).with_hint("extend the setting `addresses`, or declare fewer nodes")
    })
}

fn create<'a>(
    site: &'a Site<'a>,
    request: &EnsureRequest,
    spec: &MachineSpec,
    incomplete: Option<Machine<'_>>,
) -> Result<Machine<'a>> {
    preflight(site, spec)?;
    let host = placement(site, spec)?;
    let path = &request.path;
    let base = base_image(host, spec)?;
    let link = Link::of(host, site.settings)?;
    for name in &spec.attached.volumes {
        let volume = site.owner.path(ResourceKind::Volume, name);
        if host.volume(&site.owner.volume_name(&volume, &Content::Data))?.is_none() {
            return Err(Failure::not_ready(format!("`{volume}` is not on {} yet", host.label)));
        }
    }

    // Other clusters and sites may allocate from the same addresses.
    let allocation = Lock::acquire(&link.addressing.range.to_string())?;
    let previous_address = incomplete.as_ref().and_then(|machine| machine.record.address);
    incomplete.map_or_else(|| delete_disks(host, path), Machine::remove)?;
    let address = free_address(site, &link, previous_address)?;
    let record = Record {
        complete: false,
        address: Some(address),
        ..Record::new(site.owner, path, request.spec.digest())
    };
    let domain = define(site, host, &Definition { spec, record: &record, link: &link, uuid: None })?;
    drop(allocation);
    let mut machine = Machine::read(host, domain)?
        .ok_or_else(|| Failure::transient(format!("`{path}` was deleted while it was being created")))?;

    let name = |content| site.owner.volume_name(path, &content);
    let seed = Seed {
        instance_id: &machine.uuid,
        hostname: spec.node.as_str(),
        user_data: request.user_data.as_ref(),
        network_config: link.network_config(address),
    };
    host.create_disk(&name(Content::Root), spec.size.disk_gib << 30, Some(&base))?;
    host.create_empty_file(&name(Content::Console))?;
    host.upload(&name(Content::Seed), seed.to_volume()?.as_slice(), drop)?;
    machine.power_on()?;
    machine.mark_complete()?;
    Ok(machine)
}
