//! The NAT network of a site without `bridge`. Addresses are static, so the network has no DHCP server.

use std::net::Ipv4Addr;

use castrum_model::names::{Digest, ResourcePath};
use castrum_model::network::{overlap, parse_cidr};
use castrum_provider::{
    Change, EnsureResponse, Failure, NetworkSpec, ObservedResource, RemoveOutcome, resource_status,
};
use ipnet::Ipv4Net;
use quick_xml::escape::escape;
use roxmltree::Document;
use virt::network::Network;
use virt_sys as sys;

use crate::error::{Result, invalid};
use crate::hypervisor::{Hypervisor, optional};
use crate::lock::Lock;
use crate::machine;
use crate::record::{Record, element, not_owned, parse, text};
use crate::settings::Addressing;
use crate::site::{Site, in_use};

/// The offset of the first node address. The hypervisor's address and a reserve come before it.
const FIRST_NODE: u32 = 10;

/// A network of this site.
pub(crate) struct NatNetwork {
    network: Network,
    pub name: String,
    pub range: Ipv4Net,
    record: Record,
    uuid: String,
    /// The elements that libvirt generated, which a new definition must keep.
    generated: String,
    is_started: bool,
}

impl NatNetwork {
    pub(crate) fn status(&self) -> ObservedResource {
        let problem = (!self.is_started).then(|| "the network is not started".to_owned());
        ObservedResource {
            address: addressing(self.range).gateway.map(|address| address.to_string()),
            ..resource_status(
                self.record.path.clone(),
                self.uuid.clone(),
                Some(self.record.spec.clone()),
                problem,
            )
        }
    }
}

pub(crate) fn addressing(range: Ipv4Net) -> Addressing {
    let at = |offset| Ipv4Addr::from(range.network().to_bits() + offset);
    let last = Ipv4Addr::from(range.broadcast().to_bits() - 1);
    Addressing { range, addresses: at(FIRST_NODE)..=last, gateway: Some(at(1)) }
}

fn capacity(prefix: u8) -> u32 {
    u32::MAX.unbounded_shr(prefix.into()).saturating_sub(FIRST_NODE)
}

/// Every network of the hypervisor, with its persistent definition.
fn definitions(host: &Hypervisor<'_>) -> Result<Vec<(Network, String)>> {
    let failed = host.failed("list the networks");
    let mut all = Vec::new();
    for network in host.connection.list_all_networks(0).map_err(failed)? {
        let xml = optional(network.get_xml_desc(sys::VIR_NETWORK_XML_INACTIVE)).map_err(failed)?;
        all.extend(xml.map(|xml| (network, xml)));
    }
    Ok(all)
}

fn ranges(network: &Document<'_>) -> Vec<Ipv4Net> {
    let elements = network.root_element().children().filter(|node| node.has_tag_name("ip"));
    let ranges = elements.filter_map(|ip| {
        let address = ip.attribute("address")?.parse().ok()?;
        match ip.attribute("prefix") {
            Some(prefix) => Ipv4Net::new(address, prefix.parse().ok()?).ok(),
            None => Ipv4Net::with_netmask(address, ip.attribute("netmask")?.parse().ok()?).ok(),
        }
    });
    ranges.map(|range| range.trunc()).collect()
}

pub(crate) fn list(host: &Hypervisor<'_>) -> Result<Vec<NatNetwork>> {
    let mut owned = Vec::new();
    for (network, source) in definitions(host)? {
        let xml = parse(&source)?;
        let (Some(record), Some(range)) = (Record::read_owned(&xml, host.owner), ranges(&xml).pop()) else {
            continue;
        };
        let is_started = network.is_active().and_then(|active| Ok(active && network.get_autostart()?));
        let Some(is_started) = optional(is_started).map_err(host.failed("inspect the network"))? else {
            continue;
        };

        let generated =
            ["uuid", "bridge", "mac"].map(|name| element(&xml, &[name]).map(|node| &source[node.range()]));
        owned.push(NatNetwork {
            name: host.owner.object_name(&record.path),
            uuid: text(&xml, &["uuid"]).unwrap_or_default().to_owned(),
            generated: generated.into_iter().flatten().collect(),
            network,
            range,
            record,
            is_started,
        });
    }
    Ok(owned)
}

fn find(host: &Hypervisor<'_>, path: &ResourcePath) -> Result<Option<NatNetwork>> {
    let name = host.owner.object_name(path);
    let network = optional(Network::lookup_by_name(&host.connection, &name));
    if network.map_err(host.failed("look up the network"))?.is_none() {
        return Ok(None);
    }
    let found = list(host)?.into_iter().find(|network| network.record.path == *path);
    found.map(Some).ok_or_else(|| not_owned("network", &name, &host.label))
}

/// The destinations in the text of `/proc/net/route`, except default routes and their halves, which VPNs add.
fn routes(table: &str) -> Vec<Ipv4Net> {
    let address = |hex: &str| Some(Ipv4Addr::from(u32::from_str_radix(hex, 16).ok()?.to_ne_bytes()));
    let routes = table.lines().filter_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        Ipv4Net::with_netmask(address(fields.get(1)?)?, address(fields.get(7)?)?).ok()
    });
    routes.filter(|route| route.prefix_len() > 1).collect()
}

/// A range in 10.0.0.0/8 for `nodes` that overlaps none of `taken`. The result depends only on the arguments.
fn free_range(seed: &str, nodes: u32, taken: &[Ipv4Net]) -> Option<Ipv4Net> {
    let prefix = (16..=24).rev().find(|prefix| capacity(*prefix) >= nodes)?;
    let mut candidates: Vec<_> =
        Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8).subnets(prefix).ok()?.collect();
    let start =
        usize::from_str_radix(&Digest::of(seed.as_bytes()).as_str()[..4], 16).ok()? % candidates.len();
    candidates.rotate_left(start);
    candidates.into_iter().find(|candidate| !taken.iter().any(|range| overlap(*range, *candidate)))
}

fn choose_range(host: &Hypervisor<'_>, requested: Option<Ipv4Net>, nodes: u32) -> Result<Ipv4Net> {
    let mut taken = Vec::new();
    for (_, xml) in definitions(host)? {
        let xml = parse(&xml)?;
        taken.extend(ranges(&xml));
        if let Some(range) = requested.filter(|range| taken.iter().any(|other| overlap(*other, *range))) {
            let other = text(&xml, &["name"]).unwrap_or_default();
            let message = format!("the range {range} overlaps the network `{other}` on {}", host.label);
            return Err(invalid(message, "set `cidr` to an unused range, or remove it"));
        }
    }
    // The CLI connects to the nodes, so the range must not hide a network that this host uses.
    taken.extend(routes(&std::fs::read_to_string("/proc/net/route").unwrap_or_default()));
    requested.or_else(|| free_range(&host.owner.prefix(), nodes, &taken)).ok_or_else(|| {
        invalid(format!("no range in 10.0.0.0/8 is free on {}", host.label), "set `cidr` to an unused range")
    })
}

pub(crate) fn ensure(
    site: &Site<'_>,
    path: &ResourcePath,
    spec: &NetworkSpec,
    digest: Digest,
) -> Result<EnsureResponse> {
    let host = &site.hosts[0];
    let _allocation = Lock::acquire("ranges")?;
    let existing = find(host, path)?;

    let requested = spec.cidr.as_deref().and_then(parse_cidr);
    let range = match &existing {
        Some(network) => network.range,
        None => choose_range(host, requested, spec.nodes)?,
    };
    if let Some(requested) = requested.filter(|requested| *requested != range) {
        let message = format!("`{path}` has the range {range}, which cannot change to {requested}");
        return Err(invalid(message, format!("set `cidr` to {range}")));
    }
    if capacity(range.prefix_len()) < spec.nodes {
        let message = format!("the range {range} of `{path}` is too small for {} nodes", spec.nodes);
        return Err(invalid(message, "declare fewer nodes, or create the site with a larger `cidr`"));
    }

    let change = match &existing {
        Some(network) if network.is_started && network.record.spec == digest => {
            return Ok(EnsureResponse { change: Change::Unchanged, resource: network.status() });
        }
        Some(_) => Change::Changed,
        None => Change::Created,
    };

    let xml = format!(
        "<network><name>{}</name>{}{}<forward mode='nat'/><ip address='{}' prefix='{}'/></network>",
        escape(site.owner.object_name(path)),
        Record::new(site.owner, path, digest).to_metadata(),
        existing.as_ref().map_or("<bridge stp='off' delay='0'/>", |network| &network.generated),
        Ipv4Addr::from(range.network().to_bits() + 1),
        range.prefix_len(),
    );
    let network = Network::define_xml(&host.connection, &xml).map_err(host.failed("define the network"))?;

    let failed = host.failed("start the network");
    if !network.is_active().map_err(failed)? {
        // A network that has never started must not pin its range.
        network.create().map_err(failed).inspect_err(|_| {
            if existing.is_none() {
                let _ = network.undefine();
            }
        })?;
    }
    network.set_autostart(true).map_err(failed)?;

    let vanished = || Failure::transient(format!("`{path}` was deleted while it was being created"));
    Ok(EnsureResponse { change, resource: find(host, path)?.ok_or_else(vanished)?.status() })
}

pub(crate) fn remove(site: &Site<'_>, path: &ResourcePath) -> Result<RemoveOutcome> {
    let mut outcome = RemoveOutcome::Absent;
    for host in &site.hosts {
        let Some(NatNetwork { network, name, .. }) = find(host, path)? else { continue };
        if let Some(machine) =
            machine::list(host)?.iter().find(|machine| machine.network.as_ref() == Some(&name))
        {
            return Err(in_use(path, &machine.record.path));
        }
        let failed = host.failed("delete the network");
        if network.is_active().map_err(failed)? {
            network.destroy().map_err(failed)?;
        }
        optional(network.undefine()).map_err(failed)?;
        outcome = RemoveOutcome::Removed;
    }
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(text: &str) -> Ipv4Net {
        text.parse().unwrap()
    }

    #[test]
    fn free_range_avoids_taken_ranges_and_grows_with_the_nodes() {
        let first = free_range("seed", 5, &[]).unwrap();
        assert_eq!(first.prefix_len(), 24);
        assert_ne!(free_range("seed", 5, &[first]).unwrap(), first);
        assert_eq!(free_range("seed", 246, &[]).unwrap().prefix_len(), 23);
        assert_eq!(free_range("seed", 5, &[range("10.0.0.0/8")]), None);
    }

    #[test]
    fn capacity_is_the_number_of_node_addresses() {
        assert_eq!(addressing(range("10.1.2.0/24")).addresses.count(), capacity(24) as usize);
    }

    #[test]
    fn ranges_are_read_from_networks_and_routes() {
        let xml = "<network><ip address='192.168.122.1' netmask='255.255.255.0'/>\
            <ip address='10.1.0.1' prefix='16'/><ip family='ipv6' address='fd00::1' prefix='64'/></network>";
        assert_eq!(ranges(&parse(xml).unwrap()), [range("192.168.122.0/24"), range("10.1.0.0/16")]);
        let table = "Iface Destination Gateway Flags RefCnt Use Metric Mask\n\
            eth0 00000000 0102010A 0003 0 0 0 00000000\neth0 0002010A 00000000 0001 0 0 0 00FFFFFF\n";
        assert_eq!(routes(table), [range("10.1.2.0/24")]);
    }
}
