//! Creates and repairs the VXLAN device and the node's addresses in the pod network.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use castrum_kube_runtime::sockets::DNS_ADDRESS;
use futures_util::TryStreamExt as _;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage, AddressScope};
use rtnetlink::packet_route::link::{InfoData, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use rtnetlink::{AddressMessageBuilder, Handle, LinkUnspec, LinkVxlan};
use rustix::io::Errno;

use super::desired::{Args, Backend, Network, VXLAN_PORT, mac_address};
use crate::wireguard::tunnel;

const NAME: &str = "castrum-vxlan";
/// The VXLAN network identifier. Flannel uses 1, and Calico 4096.
const VNI: u32 = 0xca57;
/// The `ssh` provider deletes the addresses with this label when it releases a host.
const ADDRESS_LABEL: &str = "lo:castrum";
const LOOPBACK_INDEX: u32 = 1;

/// The interface through which the node reaches other nodes.
pub struct Uplink {
    pub index: u32,
    name: String,
    /// In bytes.
    pub mtu: u32,
}

/// The interface that has `address`.
pub async fn uplink(netlink: &Handle, address: Ipv4Addr) -> Result<Uplink> {
    let assigned = addresses(netlink).await?.into_iter().find(|assigned| is_address(assigned, address));
    let assigned = assigned.with_context(|| format!("no interface has the node address {address}"))?;

    let link = netlink.link().dump().match_ifindex(assigned.header.index).execute().try_next().await?;
    let mut uplink = Uplink { index: assigned.header.index, name: String::new(), mtu: 0 };
    for attribute in link.context("the interface with the node address has disappeared")?.attributes {
        match attribute {
            LinkAttribute::IfName(name) => uplink.name = name,
            LinkAttribute::Mtu(mtu) => uplink.mtu = mtu,
            _ => {}
        }
    }
    Ok(uplink)
}

/// A network manager can turn off forwarding for one interface, although `net.ipv4.ip_forward` stays 1.
pub fn ensure_forwarding(uplink: &Uplink) -> Result<()> {
    for interface in [&uplink.name, NAME, tunnel::DEVICE] {
        let path = format!("/proc/sys/net/ipv4/conf/{interface}/forwarding");
        if std::fs::read_to_string(&path).is_ok_and(|value| value.trim() == "0") {
            std::fs::write(&path, "1")
                .with_context(|| format!("failed to turn on forwarding for {interface}"))?;
        }
    }
    Ok(())
}

/// Brings the device and the addresses to their desired state, and returns the device's index.
pub async fn ensure(netlink: &Handle, args: &Args, network: &Network) -> Result<u32> {
    let index = match network.backend {
        Backend::Vxlan => {
            let index = ensure_link(netlink, args.address, network.mtu).await;
            index.with_context(|| format!("failed to set up the device {NAME} on UDP port {VXLAN_PORT}"))?
        }
        Backend::WireGuard => replace_with_tunnel(netlink).await?,
    };

    let assigned = ensure_addresses(netlink, index, network.own_range.network(), args.dns_service).await;
    assigned.context("failed to assign the node's addresses in the pod network")?;
    Ok(index)
}

/// Deletes the VXLAN device, and returns the index of the tunnel's.
async fn replace_with_tunnel(netlink: &Handle) -> Result<u32> {
    let tunnel = find(netlink, tunnel::DEVICE).await?;
    let tunnel = tunnel.with_context(|| format!("the device {} is missing", tunnel::DEVICE))?;

    if let Some(link) = find(netlink, NAME).await? {
        tracing::info!("deleting the device {NAME}, because WireGuard carries the traffic");
        netlink.link().del_ifindex(link.header.index).execute().await?;
    }
    Ok(tunnel.header.index)
}

async fn ensure_link(netlink: &Handle, local: Ipv4Addr, mtu: u32) -> Result<u32> {
    let link = match find(netlink, NAME).await? {
        Some(link) if has_tunnel_source(&link, local) => link,
        outdated => {
            if let Some(link) = outdated {
                netlink.link().del_ifindex(link.header.index).execute().await?;
            }
            tracing::info!("creating the device {NAME}");
            let link = LinkVxlan::new(NAME, VNI).local(local).port(VXLAN_PORT).learning(false);
            netlink.link().add(link.address(mac_address(local)).build()).execute().await?;
            find(netlink, NAME).await?.context("another program deleted the device")?
        }
    };

    let is_current = link.header.flags.contains(LinkFlags::Up)
        && link.attributes.contains(&LinkAttribute::Mtu(mtu))
        && link.attributes.contains(&LinkAttribute::Address(mac_address(local)));
    if !is_current {
        let settings = LinkUnspec::new_with_ifindex(link.header.index).mtu(mtu).address(mac_address(local));
        netlink.link().set(settings.up().build()).execute().await?;
    }
    Ok(link.header.index)
}

pub async fn find(netlink: &Handle, name: &str) -> Result<Option<LinkMessage>> {
    let is_missing = |error: std::io::Error| Errno::from_io_error(&error) == Some(Errno::NODEV);
    match netlink.link().dump().match_name(name).execute().try_next().await {
        Err(rtnetlink::Error::NetlinkError(error)) if is_missing(error.to_io()) => Ok(None),
        found => Ok(found?),
    }
}

fn has_tunnel_source(link: &LinkMessage, local: Ipv4Addr) -> bool {
    let has_source = |info: &LinkInfo| matches!(info, LinkInfo::Data(InfoData::Vxlan(options)) if options.contains(&InfoVxlan::Local(local)));
    link.attributes
        .iter()
        .any(|attribute| matches!(attribute, LinkAttribute::LinkInfo(infos) if infos.iter().any(has_source)))
}

async fn ensure_addresses(netlink: &Handle, device: u32, own: Ipv4Addr, dns_service: Ipv4Addr) -> Result<()> {
    let assigned = addresses(netlink).await?;
    let is_routable = |message: &&AddressMessage| {
        message.header.index == device && message.header.scope != AddressScope::Host
    };
    for stale in assigned.iter().filter(is_routable).filter(|message| !is_address(message, own)) {
        netlink.address().del(stale.clone()).execute().await?;
    }

    let desired = [
        (device, own, AddressScope::Universe),
        (LOOPBACK_INDEX, DNS_ADDRESS, AddressScope::Host),
        (LOOPBACK_INDEX, dns_service, AddressScope::Host),
    ];
    for (index, address, scope) in desired {
        if !assigned.iter().any(|message| message.header.index == index && is_address(message, address)) {
            let builder = AddressMessageBuilder::<Ipv4Addr>::new().ifindex(index).address(address, 32);
            let mut message = builder.scope(scope).build();
            if address == dns_service {
                message.attributes.push(AddressAttribute::Label(ADDRESS_LABEL.to_owned()));
            }
            netlink.address().replace(message).execute().await?;
        }
    }
    Ok(())
}

async fn addresses(netlink: &Handle) -> Result<Vec<AddressMessage>> {
    let request = netlink.address().dump().match_family(AddressFamily::Inet);
    request.execute().try_collect().await.context("failed to list the node's addresses")
}

fn is_address(message: &AddressMessage, address: Ipv4Addr) -> bool {
    message.attributes.contains(&AddressAttribute::Local(address.into()))
}
