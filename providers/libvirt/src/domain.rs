//! The virtual hardware of a machine: its domain XML, and the network configuration that matches it.

use std::net::Ipv4Addr;

use castrum_model::names::ResourceKind;
use castrum_model::os::Architecture;
use castrum_provider::{Failure, MachineSpec, settings};
use quick_xml::escape::escape;
use serde_json::{Value, json};

use crate::error::{Result, invalid};
use crate::hypervisor::Hypervisor;
use crate::names::Content;
use crate::network;
use crate::record::{Record, parse};
use crate::settings::{Accelerator, Addressing, GroupSettings, Settings};

/// An x86-64-v2 CPU. `qemu64` has AMD's vendor id, so guests skip page-table isolation, which is slow to emulate.
const EMULATED_CPU: &str = "<cpu mode='custom' check='none'><model>qemu64</model>\
    <feature policy='require' name='ssse3'/><feature policy='require' name='sse4.1'/>\
    <feature policy='require' name='sse4.2'/><feature policy='require' name='popcnt'/></cpu>";
/// QEMU's default for the `virt` machine is a 32-bit CPU, and newer models are slower to emulate.
const EMULATED_ARM64_CPU: &str = "<cpu mode='custom' check='none'><model>cortex-a57</model></cpu>";
const AMD64_FIRMWARE: &str = "<os><type arch='x86_64'>hvm</type></os><features><acpi/><apic/></features>";
/// UEFI without Secure Boot, because the boot loader of Castrum's images is not signed. Asking only for no enrolled keys
/// would select a firmware file that Debian 12 describes but does not install.
const ARM64_FIRMWARE: &str = "<os firmware='efi'><type arch='aarch64' machine='virt'>hvm</type>\
    <firmware><feature enabled='no' name='secure-boot'/></firmware></os><features><acpi/></features>";
/// Disks are named `vda` to `vdz`, and the root disk and the seed take two names.
const MAX_DATA_VOLUMES: usize = 24;

/// The network that a hypervisor's machines are attached to.
pub(crate) struct Link {
    /// `bridge` or `network`, as in libvirt's `<interface type>`.
    kind: &'static str,
    name: String,
    pub addressing: Addressing,
    dns: Vec<Ipv4Addr>,
}

impl Link {
    pub(crate) fn of(host: &Hypervisor<'_>, settings: &Settings) -> Result<Self> {
        let mut dns = settings.dns.clone();
        if let Some(bridge) = settings.bridge.clone() {
            return Ok(Self { kind: "bridge", name: bridge.name, addressing: bridge.addressing, dns });
        }
        let network = network::list(host)?
            .pop()
            .ok_or_else(|| Failure::not_ready(format!("the site's network is not on {} yet", host.label)))?;
        let addressing = network::addressing(network.range);
        if dns.is_empty() {
            dns.extend(addressing.gateway);
        }
        Ok(Self { kind: "network", name: network.name, addressing, dns })
    }

    /// The cloud-init network configuration of the machine with `address`.
    pub(crate) fn network_config(&self, address: Ipv4Addr) -> Value {
        let mut interface = json!({
            "match": { "macaddress": mac(address) },
            "set-name": "eth0",
            "addresses": [format!("{address}/{}", self.addressing.range.prefix_len())],
        });
        if let Some(gateway) = self.addressing.gateway {
            // The networkd renderer of cloud-init 22.4 does not understand a default route under `routes`.
            interface["gateway4"] = json!(gateway);
        }
        if !self.dns.is_empty() {
            interface["nameservers"] = json!({ "addresses": self.dns });
        }
        json!({ "version": 2, "ethernets": { "eth0": interface } })
    }
}

/// A locally administered MAC address. It follows from the IP address, so ARP caches stay valid when an address is reused.
fn mac(address: Ipv4Addr) -> String {
    let [a, b, c, d] = address.octets();
    format!("52:54:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// The domain type, `kvm` or `qemu`, for the setting `accelerator`.
pub(crate) fn domain_type(
    host: &Hypervisor<'_>,
    accelerator: Accelerator,
    architecture: Architecture,
) -> Result<&'static str> {
    let xml = host.connection.get_capabilities().map_err(host.failed("read the capabilities"))?;
    let xml = parse(&xml)?;
    let architectures =
        xml.descendants().filter(|node| node.attribute("name") == Some(architecture.machine()));
    let offered: Vec<_> =
        architectures.flat_map(|node| node.children()).filter_map(|node| node.attribute("type")).collect();

    let (wanted, hint): (&[&'static str], _) = match accelerator {
        Accelerator::Auto => (&["kvm", "qemu"], "install QEMU for that architecture on the hypervisor"),
        Accelerator::Emulation => (&["qemu"], "install QEMU for that architecture on the hypervisor"),
        Accelerator::Kvm => {
            (&["kvm"], "enable virtualization in the firmware, or set `accelerator: emulation`")
        }
    };
    wanted.iter().copied().find(|kind| offered.contains(kind)).ok_or_else(|| {
        let types = wanted.join("` or `");
        invalid(format!("{} cannot run {architecture} domains of type `{types}`", host.label), hint)
    })
}

fn cpu(host: &Hypervisor<'_>, spec: &MachineSpec, domain_type: &str) -> Result<String> {
    let group: GroupSettings<'_> = settings::parse("the group", &spec.group_settings)?;
    match (group.cpu_model, domain_type) {
        (None | Some("host-passthrough"), "kvm") => Ok("<cpu mode='host-passthrough'/>".to_owned()),
        (None, _) if spec.architecture == Architecture::Arm64 => Ok(EMULATED_ARM64_CPU.to_owned()),
        (None, _) => Ok(EMULATED_CPU.to_owned()),
        (Some("host-passthrough"), _) => Err(invalid(
            format!(
                "`cpuModel: host-passthrough` needs KVM, but `{}` is emulated on {}",
                spec.node, host.label
            ),
            "remove `cpuModel` from the group's settings",
        )),
        (Some("host-model"), _) => Ok("<cpu mode='host-model'/>".to_owned()),
        (Some(model), _) => {
            Ok(format!("<cpu mode='custom'><model fallback='forbid'>{}</model></cpu>", escape(model)))
        }
    }
}

/// Fails if the hypervisor cannot provide the machine's hardware.
pub(crate) fn check(host: &Hypervisor<'_>, settings: &Settings, spec: &MachineSpec) -> Result<()> {
    if spec.attached.volumes.len() > MAX_DATA_VOLUMES {
        let message = format!("`{}` has too many disks", spec.node);
        return Err(invalid(message, format!("use at most {MAX_DATA_VOLUMES}")));
    }
    cpu(host, spec, domain_type(host, settings.accelerator, spec.architecture)?).map(drop)
}

/// Everything that determines the XML of a domain.
pub(crate) struct Definition<'a> {
    pub spec: &'a MachineSpec,
    pub record: &'a Record,
    pub link: &'a Link,
    /// The UUID of the domain to update. With `None`, libvirt refuses the definition if the name is taken.
    pub uuid: Option<&'a str>,
}

impl Definition<'_> {
    pub(crate) fn to_xml(&self, host: &Hypervisor<'_>, settings: &Settings) -> Result<String> {
        let owner = host.owner;
        let path = &self.record.path;
        let file = |path: &_, content| escape(host.file(&owner.volume_name(path, &content))).into_owned();

        // Disks are given as files, because the AppArmor helper of libvirt cannot resolve `<disk type='volume'>`.
        let disk = |file: String, format: &str, letter: char, extra: &str| {
            format!(
                "<disk type='file' device='disk'><driver name='qemu' type='{format}' discard='unmap'/>\
                 <source file='{file}'/><target dev='vd{letter}' bus='virtio'/>{extra}</disk>"
            )
        };
        let mut disks = disk(file(path, Content::Root), "qcow2", 'a', "<boot order='1'/>");
        disks += &disk(file(path, Content::Seed), "raw", 'b', "<readonly/>");
        for (name, letter) in self.spec.attached.volumes.iter().zip('c'..='z') {
            let volume = owner.path(ResourceKind::Volume, name);
            let serial = format!("<serial>{}</serial>", owner.serial(&volume));
            disks += &disk(file(&volume, Content::Data), "qcow2", letter, &serial);
        }

        let domain_type = domain_type(host, settings.accelerator, self.spec.architecture)?;
        let (firmware, video) = match self.spec.architecture {
            Architecture::Amd64 => (AMD64_FIRMWARE, "vga"),
            Architecture::Arm64 => (ARM64_FIRMWARE, "none"),
        };

        let mac = self.record.address.map(|address| format!("<mac address='{}'/>", mac(address)));
        Ok(format!(
            "<domain type='{domain_type}'>
               <name>{name}</name>{uuid}{metadata}
               <memory unit='MiB'>{memory}</memory><vcpu>{cpus}</vcpu>{cpu}
               {firmware}
               <clock offset='utc'/>
               <devices>
                 {disks}
                 <interface type='{kind}'>
                   <source {kind}='{link}'/>{mac}<model type='virtio'/><rom enabled='no'/>
                 </interface>
                 <serial type='pty'><log file='{console}' append='off'/></serial>
                 <rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>
                 <video><model type='{video}'/></video>
                 <controller type='usb' model='none'/>
               </devices>
             </domain>",
            name = escape(owner.object_name(path)),
            uuid = self.uuid.map_or_default(|uuid| format!("<uuid>{uuid}</uuid>")),
            metadata = self.record.to_metadata(),
            memory = self.spec.size.memory_mib,
            cpus = self.spec.size.cpus,
            cpu = cpu(host, self.spec, domain_type)?,
            kind = self.link.kind,
            link = escape(&self.link.name),
            mac = mac.unwrap_or_default(),
            console = file(path, Content::Console),
        ))
    }
}
