//! Supports a pod network from another provider, such as Cilium or Calico. This role does not use the API.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use castrum_kube_runtime::controller::Controller;
use ipnet::Ipv4Net;
use nftables::types::{NfChainType, NfFamily, NfHook};
use rtnetlink::packet_route::route::{RouteProtocol, RouteScope};
use rtnetlink::{Handle, RouteMessageBuilder};

use super::{attachments, device, metadata};
use crate::nft::{ACCEPT, Ruleset, Table, is, is_not, prefix, source, text};

/// The `ssh` provider finds the route by this protocol and metric when it releases a host.
const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(202);
/// High, so that a route of the network provider wins.
const ROUTE_METRIC: u32 = 4096;

#[derive(clap::Args)]
pub struct Args {
    /// The address at which other nodes reach this one
    #[arg(long)]
    address: Ipv4Addr,
    /// The range of pod addresses
    #[arg(long)]
    pod_cidr: Ipv4Net,
    /// The range of Service addresses
    #[arg(long)]
    service_cidr: Ipv4Net,
    /// A namespace whose pods may reach the metadata service
    #[arg(long)]
    allow_metadata: Vec<String>,
}

fn desired(pod_cidr: Ipv4Net, exempt_pods: &BTreeSet<Ipv4Addr>) -> Ruleset {
    let mut table = Ruleset::new(NfFamily::IP, "castrum");
    table.base_chain("prerouting", NfChainType::Filter, NfHook::Prerouting, 0);
    table.base_chain("forward", NfChainType::Filter, NfHook::Forward, 0);
    table.rule("forward", [is_not(source(), prefix(pod_cidr)), ACCEPT]);
    for pod in exempt_pods {
        table.rule("prerouting", metadata::forward_replies(*pod));
        table.rule("forward", [is(source(), text(pod)), ACCEPT]);
    }
    table.rule("forward", metadata::reject_requests());
    table
}

fn pods_of(namespaces: &[String]) -> BTreeSet<Ipv4Addr> {
    attachments::of_all_networks()
        .filter(|pod| namespaces.iter().any(|namespace| namespace == pod.argument("K8S_POD_NAMESPACE")))
        .filter_map(|pod| pod.address())
        .filter(|address| !address.is_loopback())
        .collect()
}

/// Without any route, a connection to a Service fails before kube-proxy's rules see it.
async fn ensure_service_route(netlink: &Handle, args: &Args) -> Result<()> {
    let route = RouteMessageBuilder::<Ipv4Addr>::new_static()
        .destination_prefix(args.service_cidr.network(), args.service_cidr.prefix_len())
        .output_interface(device::uplink(netlink, args.address).await?.index)
        .scope(RouteScope::Link)
        .protocol(ROUTE_PROTOCOL)
        .priority(ROUTE_METRIC);
    netlink.route().replace(route.build()).execute().await.context("failed to add the route to Services")
}

pub async fn run(args: Args) -> Result<()> {
    let (connection, netlink, _) = rtnetlink::new_connection().context("failed to open a netlink socket")?;
    tokio::spawn(connection);
    let controller = Controller::default();
    let mut table = Table::new(controller.trigger());

    let reconcile = async || {
        table.ensure(desired(args.pod_cidr, &pods_of(&args.allow_metadata))).await?;
        ensure_service_route(&netlink, &args).await
    };
    tokio::select! {
        result = controller.run(reconcile) => result,
        result = attachments::watch(controller.trigger()) => result.context("failed to watch for new pods"),
    }
}
