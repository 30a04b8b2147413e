//! The pod network: routed veth pairs on each node, and VXLAN or WireGuard between the nodes.
//!
//! The controller manager gives each Node a pod range. On the VXLAN device, a node has the first address of its range, and
//! a MAC address that is derived from its node address. Nodes therefore need to read only the Nodes, and write nothing.
//! The kernel state stays in place when the controller stops.
//!
//! With WireGuard, that address is on the tunnel's device, and the tunnel's controller adds the routes to other nodes.

pub(crate) mod attachments;
pub(crate) mod cni;
pub(crate) mod desired;
pub(crate) mod device;
pub mod external;
mod kube_proxy;
pub(crate) mod metadata;
pub(crate) mod pod_ranges;
mod routes;
mod rules;
mod silent_nodes;

use anyhow::{Context as _, Result};
use castrum_kube_runtime::api::{self, NODE_LABEL};
use castrum_kube_runtime::controller::Controller;
use kube::Api;

use crate::nft::Table;
use crate::wireguard::tunnel;
pub use desired::Args;
use desired::{Backend, Network, NetworkNode};

pub async fn run(args: Args) -> Result<()> {
    let controller = Controller::default();
    let nodes = controller.watch(Api::all(api::client().await?), NODE_LABEL, NetworkNode::from_node);
    let (connection, netlink, _) = rtnetlink::new_connection().context("failed to open a netlink socket")?;
    tokio::spawn(connection);
    let mut table = Table::new(controller.trigger());
    let mut jumps = kube_proxy::Jumps::watch(controller.trigger());
    let mut host_ports_are_intact = false;

    let (send_peers, peers) = tokio::sync::watch::channel(Vec::new());

    let reconcile = async || {
        let uplink = device::uplink(&netlink, args.address).await?;
        let backend = if tunnel::is_active()? { Backend::WireGuard } else { Backend::Vxlan };
        let network = Network::desired(&args, &nodes.list()?, uplink.mtu, backend)?;
        pod_ranges::write(args.address, &network)?;
        send_peers.send_replace(network.peers.iter().map(|peer| peer.range).collect());

        // The rules come first, so that the device never receives unfiltered packets. Pods start once CNI is configured.
        host_ports_are_intact &= table.ensure(rules::desired(&args, &network)).await?;
        let index = device::ensure(&netlink, &args, &network).await?;
        routes::ensure(&netlink, index, &routes::desired(&args, &network)).await?;
        device::ensure_forwarding(&uplink)?;
        cni::restore_plugins(&args.plugins).context("failed to restore the CNI plugins")?;
        cni::ensure(&network)?;
        host_ports_are_intact &= jumps.resync_if_flushed().await?;

        let attachments = attachments::running();
        routes::restore_pod_routes(&netlink, &attachments).await?;
        host_ports_are_intact &= attachments::reach_host_ports(&attachments).await?;
        if !host_ports_are_intact {
            attachments::restore_host_ports(&attachments).await?;
            host_ports_are_intact = true;
        }
        attachments::check_range(&attachments, network.own_range)
    };
    tokio::select! {
        result = controller.run(reconcile) => result,
        never = silent_nodes::watch(peers), if args.ingress => match never {},
    }
}
