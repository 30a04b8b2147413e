//! The tunnel's arguments and fixed properties. The pod network reads them too.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::Result;
use castrum_model::names::NodeName;
use castrum_model::wireguard::{OVERHEAD, PORT};
use ipnet::Ipv4Net;

use super::saved::Saved;
use crate::peers;

pub const DEVICE: &str = "castrum-wg";
/// The usual MTU of WireGuard, in bytes.
const MAX_MTU: u32 = 1420;
pub const STATE_DIRECTORY: &str = "/var/lib/castrum/wireguard";
/// Marks the connections between nodes that stay outside the tunnel, and their replies. The stack's firewall has the same value.
pub const OUTSIDE_MARK: u32 = 0x1000;

#[derive(clap::Args)]
pub struct Args {
    /// Castrum's name for this node
    #[arg(long)]
    pub node: NodeName,
    /// The address at which other nodes reach this one
    #[arg(long)]
    pub address: Ipv4Addr,
    /// The range that contains the pod ranges of all nodes
    #[arg(long)]
    pub pod_cidr: Ipv4Net,
    /// The directory with `wg` and `wireguard-go`
    #[arg(long)]
    pub programs: PathBuf,
    /// A file with the address and the endpoint of each master
    #[arg(long)]
    pub masters: PathBuf,
    #[command(flatten)]
    pub peers: peers::PeerArgs,
}

/// The first and last source port for NAT into the tunnel. A reply to a port that stays outside the tunnel would be lost.
pub const NAT_PORTS: [u16; 2] = [10_000, PORT - 1];

/// Whether the tunnel carries this node's traffic.
pub fn is_active() -> Result<bool> {
    Ok(Saved::read()?.list.is_active)
}

/// The MTU of the device over an uplink with `interface_mtu`, in bytes.
pub fn device_mtu(interface_mtu: u32) -> u32 {
    MAX_MTU.min(interface_mtu.saturating_sub(OVERHEAD))
}
