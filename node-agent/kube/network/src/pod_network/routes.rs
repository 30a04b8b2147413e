//! The routes, neighbours and forwarding entries of the VXLAN device, and the routes to the node's own pods.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use futures_util::TryStreamExt as _;
use ipnet::Ipv4Net;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteScope,
};
use rtnetlink::{Handle, NeighbourMessageBuilder, RouteMessageBuilder};

use super::attachments::Attachment;
use super::desired::{Args, Backend, Network, mac_address};
use super::device;

/// One entry of a kernel table. Routes sort last, because they need the other entries.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Entry {
    /// Frames for `mac` go through the tunnel to the node address `node`.
    Forwarding {
        mac: Vec<u8>,
        node: Ipv4Addr,
    },
    Neighbour {
        address: Ipv4Addr,
        mac: Vec<u8>,
    },
    Route {
        destination: Ipv4Net,
        gateway: Option<Ipv4Addr>,
    },
}

pub fn desired(args: &Args, network: &Network) -> BTreeSet<Entry> {
    // These routes keep packets for unused addresses off the node's network. Without any route, a connection to a
    // Service would also fail before kube-proxy's rules see it.
    let to_device =
        |pods| [pods, args.service_cidr].map(|destination| Entry::Route { destination, gateway: None });

    // The tunnel has its own routes to other nodes' pods. This one remains if another program deletes the rules that select those.
    if network.backend == Backend::WireGuard {
        return to_device(args.pod_cidr).into();
    }

    let remote = network.peers.iter().flat_map(|peer| {
        let gateway = peer.range.network();
        [
            Entry::Forwarding { mac: mac_address(peer.address), node: peer.address },
            Entry::Neighbour { address: gateway, mac: mac_address(peer.address) },
            Entry::Route { destination: peer.range, gateway: Some(gateway) },
        ]
    });
    remote.chain(to_device(network.own_range)).collect()
}

/// Makes `desired` the only entries of the device. An entry that fails does not hold up the others.
pub async fn ensure(netlink: &Handle, device: u32, desired: &BTreeSet<Entry>) -> Result<()> {
    let present = prune(netlink, device, desired).await.context("failed to remove outdated pod routes")?;

    let mut outcome = Ok(());
    for entry in desired.difference(&present) {
        let added = add(netlink, device, entry).await;
        outcome = outcome.and(added.with_context(|| format!("failed to add {entry:?}")));
    }
    outcome
}

/// Adds the missing routes to running pods. systemd-networkd, for example, deletes routes that it did not add.
pub async fn restore_pod_routes(netlink: &Handle, attachments: &[Attachment]) -> Result<()> {
    for attachment in attachments {
        let Some((name, address)) = attachment.host_interface().zip(attachment.address()) else { continue };
        let Some(link) = device::find(netlink, &name).await? else { continue };
        let route = Entry::Route { destination: address.into(), gateway: None };
        // This fails if the route exists, or if the pod has just ended.
        if add(netlink, link.header.index, &route).await.is_ok() {
            tracing::info!("restored the route to the pod at {address}");
        }
    }
    Ok(())
}

/// Deletes the device's entries that are not desired, and returns the remaining ones.
async fn prune(netlink: &Handle, device: u32, desired: &BTreeSet<Entry>) -> Result<BTreeSet<Entry>> {
    let mut present = BTreeSet::new();

    let request = netlink.route().dump().match_family(AddressFamily::Inet);
    for message in request.execute().try_collect::<Vec<_>>().await? {
        let Some(entry) = route_entry(&message, device) else { continue };
        if desired.contains(&entry) {
            present.insert(entry);
        } else {
            netlink.route().del(message).execute().await?;
        }
    }

    for family in [AddressFamily::Inet, AddressFamily::Bridge] {
        let request = netlink.neighbour().dump().match_family(family);
        for message in request.execute().try_collect::<Vec<_>>().await? {
            let Some(entry) = neighbour_entry(&message, device) else { continue };
            if desired.contains(&entry) {
                present.insert(entry);
            } else {
                netlink.neighbour().del(message).execute().await?;
            }
        }
    }
    Ok(present)
}

async fn add(netlink: &Handle, device: u32, entry: &Entry) -> Result<(), rtnetlink::Error> {
    let neighbour = |address: Ipv4Addr, mac| {
        NeighbourMessageBuilder::new().ifindex(device).destination(address.into()).link_layer_address(mac)
    };
    match entry {
        Entry::Forwarding { mac, node } => {
            let entry = neighbour(*node, mac).family(AddressFamily::Bridge).flags(NeighbourFlags::Own);
            netlink.neighbour().replace(entry.build()).execute().await
        }
        Entry::Neighbour { address, mac } => {
            let entry = neighbour(*address, mac).family(AddressFamily::Inet);
            netlink.neighbour().replace(entry.build()).execute().await
        }
        Entry::Route { destination, gateway } => {
            let route = RouteMessageBuilder::<Ipv4Addr>::new_static()
                .destination_prefix(destination.network(), destination.prefix_len())
                .output_interface(device);
            let route = match gateway {
                Some(gateway) => route.gateway(*gateway).onlink(),
                None => route.scope(RouteScope::Link),
            };
            // Without `replace`, a route of another device to the same range is reported instead of overwritten.
            netlink.route().add(route.build()).execute().await
        }
    }
}

fn route_entry(message: &RouteMessage, device: u32) -> Option<Entry> {
    // A cloned route is the kernel's note of a path MTU. It is listed, but cannot be deleted.
    if message.header.flags.contains(RouteFlags::Cloned)
        || message.header.table != RouteHeader::RT_TABLE_MAIN
        || !message.attributes.contains(&RouteAttribute::Oif(device))
    {
        return None;
    }

    let mut destination = Ipv4Addr::UNSPECIFIED;
    let mut gateway = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => destination = *address,
            RouteAttribute::Gateway(RouteAddress::Inet(address)) => gateway = Some(*address),
            _ => {}
        }
    }
    let destination = Ipv4Net::new(destination, message.header.destination_prefix_length).ok()?;
    Some(Entry::Route { destination, gateway })
}

fn neighbour_entry(message: &NeighbourMessage, device: u32) -> Option<Entry> {
    // The kernel adds and removes such entries itself.
    let is_arp_cache =
        message.header.family == AddressFamily::Inet && message.header.state != NeighbourState::Permanent;
    if message.header.ifindex != device || is_arp_cache {
        return None;
    }

    let mac = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(mac) => Some(mac.clone()),
        _ => None,
    })?;
    let destination = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(destination) => Some(destination),
        _ => None,
    })?;
    match destination {
        NeighbourAddress::Inet(address) => Some(Entry::Neighbour { address: *address, mac }),
        // The library does not decode the addresses of the bridge family.
        NeighbourAddress::Other(bytes) => {
            let octets: [u8; 4] = bytes.as_slice().try_into().ok()?;
            Some(Entry::Forwarding { mac, node: octets.into() })
        }
        _ => None,
    }
}
