//! The nftables table `ip castrum-load-balancer` of an ingress node.
//!
//! A connection can have only one destination NAT, which kube-proxy needs. So these rules just rewrite the first packet to
//! the Service's cluster IP. Connection tracking has already recorded the original address, and restores it in replies.
//!
//! A `Local` Service is reached through its node port instead, where kube-proxy keeps the client's address. A node without a
//! ready pod still uses the cluster IP, because neither DNS nor a virtual address follows the pods of one Service.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};

use anyhow::{Context as _, Result};
use castrum_kube_runtime::api::{self, Protocol};
use castrum_kube_runtime::controller::Controller;
use castrum_kube_runtime::events::Warnings;
use futures_util::TryStreamExt as _;
use ipnet::Ipv4Net;
use itertools::Itertools as _;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{EndpointConditions, EndpointSlice};
use kube::ResourceExt as _;
use nftables::expr::{Expression, Fib, FibFlag, FibResult, NamedExpression};
use nftables::types::{NfChainType, NfFamily, NfHook};
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};

use super::{CONTROLLER, Port, flows, granted_ports, own_service};
use crate::nft::{
    ACCEPT, MANGLE_PRIORITY, Ruleset, Table, any_of, assign, destination, field, goto, has_state, is, number,
    prefix, source, text, to_port,
};

/// The older form of `loadBalancerSourceRanges`.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);
const LINK_LOCAL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16);

#[derive(clap::Args)]
pub struct Args {
    /// The name of this node's Node
    #[arg(long)]
    node_name: String,
    /// The address of this node
    #[arg(long)]
    address: Ipv4Addr,
    /// The range of Service addresses
    #[arg(long)]
    service_cidr: Ipv4Net,
}

struct Listener {
    address: Ipv4Addr,
    port: Port,
}

struct Forward {
    port: Port,
    target: SocketAddrV4,
    clients: Vec<Ipv4Net>,
}

impl Forward {
    /// Returns `None` if no IPv4 client can reach the Service.
    fn new(service: &Service, port: Port, local_target: Option<SocketAddrV4>) -> Option<Self> {
        let spec = service.spec.as_ref()?;
        let listed = spec.load_balancer_source_ranges.as_ref().map(|ranges| ranges.join(","));
        let listed = listed
            .or_else(|| service.annotations().get(SOURCE_RANGES_ANNOTATION).cloned())
            .unwrap_or_default();
        let clients = match listed.trim() {
            "" => vec![Ipv4Net::default()],
            listed => {
                Ipv4Net::aggregate(&listed.split(',').filter_map(|range| range.trim().parse().ok()).collect())
            }
        };
        let cluster_ip = spec.cluster_ip.as_ref()?.parse().ok()?;
        let target = local_target.unwrap_or(SocketAddrV4::new(cluster_ip, port.number));
        (!clients.is_empty()).then_some(Self { port, target, clients })
    }
}

/// `taken` has the addresses and ports of other programs, which keep their traffic.
fn desired(forwards: &[Forward], taken: &[Listener], service_cidr: Ipv4Net) -> Ruleset {
    let mut table = Ruleset::new(NfFamily::IP, "castrum-load-balancer");
    table.chain("services");
    for (name, hook) in [("prerouting", NfHook::Prerouting), ("output", NfHook::Output)] {
        // The address of a cloud's pass-through load balancer is local too.
        let address_type = Fib { result: FibResult::Type, flags: [FibFlag::Daddr].into() };
        let is_local = is(Expression::Named(NamedExpression::Fib(address_type)), text("local"));
        table.base_chain(name, NfChainType::Filter, hook, MANGLE_PRIORITY);
        table.rule(name, [has_state(&["new"]), is_local, goto("services")]);
    }

    // A Service on port 53 must not receive the node's own DNS queries.
    let is_internal = is(destination(), any_of([LOOPBACK, LINK_LOCAL, service_cidr].map(prefix)));
    table.rule("services", [is_internal, ACCEPT]);
    for Listener { address, port } in taken {
        let has_port = to_port(port.protocol.name(), port.number);
        table.rule("services", [has_port, is(destination(), text(address)), ACCEPT]);
    }

    for Forward { port, target, clients } in forwards {
        let has_port = to_port(port.protocol.name(), port.number);
        let is_client = is(source(), any_of(clients.iter().copied().map(prefix)));
        let set_port = assign(field(port.protocol.name(), "dport"), number(target.port()));
        let set_address = assign(destination(), text(target.ip()));
        table.rule("services", [has_port, is_client, set_address, set_port, ACCEPT]);
    }
    table
}

fn is_taken(address: Ipv4Addr, port: Port) -> bool {
    let error = match port.protocol {
        Protocol::Udp => UdpSocket::bind((address, port.number)).err(),
        Protocol::Tcp | Protocol::Sctp => TcpListener::bind((address, port.number)).err(),
    };
    error.is_some_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// The programs that have `port` at one of the node's `addresses`, such as the resolver of libvirt or of a VPN.
fn listeners(addresses: &[AddressMessage], port: Port) -> impl Iterator<Item = Listener> {
    let attributes = addresses.iter().flat_map(|message| &message.attributes);
    let addresses = attributes.filter_map(|attribute| match attribute {
        AddressAttribute::Local(IpAddr::V4(address)) => Some(*address),
        _ => None,
    });
    addresses
        .unique()
        .filter(move |address| is_taken(*address, port))
        .map(move |address| Listener { address, port })
}

/// The endpoints in one slice of a Service.
#[derive(Clone, PartialEq)]
struct Endpoints {
    namespace: Option<String>,
    service: String,
    /// Those of the serving endpoints.
    addresses: Vec<Ipv4Addr>,
    /// The Nodes that have a ready endpoint.
    nodes: BTreeSet<String>,
}

impl Endpoints {
    fn from_slice(slice: &EndpointSlice) -> Option<Self> {
        // The API defines an unknown condition as true.
        let having = |condition: fn(&EndpointConditions) -> Option<bool>| {
            let endpoints = slice.endpoints.iter();
            endpoints.filter(move |endpoint| endpoint.conditions.as_ref().and_then(condition) != Some(false))
        };
        let ready = having(|conditions| conditions.ready);
        let serving = having(|conditions| conditions.serving);
        Some(Self {
            namespace: slice.namespace(),
            service: slice.labels().get("kubernetes.io/service-name")?.clone(),
            addresses: serving.filter_map(|endpoint| endpoint.addresses.first()?.parse().ok()).collect(),
            nodes: ready.filter_map(|endpoint| endpoint.node_name.clone()).collect(),
        })
    }
}

fn slices_of<'a>(service: &Service, slices: &'a [Endpoints]) -> Vec<&'a Endpoints> {
    let own = slices
        .iter()
        .filter(|slice| slice.namespace == service.metadata.namespace && slice.service == service.name_any());
    own.collect()
}

/// The node port that keeps the client's address, or `None` unless the Service is `Local` and has a ready pod. The error is
/// the advice for a Service whose clients this node must hide.
fn local_target(
    service: &Service,
    port: Port,
    slices: &[&Endpoints],
    args: &Args,
) -> Result<Option<SocketAddrV4>, &'static str> {
    let Some(spec) = &service.spec else { return Ok(None) };
    let has_ready_pod = slices.iter().any(|slice| !slice.nodes.is_empty());
    if spec.external_traffic_policy.as_deref() != Some("Local") || !has_ready_pod {
        return Ok(None);
    }
    if !slices.iter().any(|slice| slice.nodes.contains(&args.node_name)) {
        return Err("run a pod of the Service on every ingress node");
    }

    let mut entries = spec.ports.iter().flatten();
    let entry = entries.find(|entry| Port::new(entry.port, entry.protocol.as_deref()) == Some(port));
    let node_port = entry.and_then(|entry| u16::try_from(entry.node_port?).ok());
    Ok(Some(SocketAddrV4::new(args.address, node_port.ok_or("set `allocateLoadBalancerNodePorts` to true")?)))
}

/// Whether the rules of [`desired`] apply to this destination. Only a local address can be bound.
fn is_forwarded(address: Ipv4Addr, service_cidr: Ipv4Net) -> bool {
    ![LOOPBACK, LINK_LOCAL, service_cidr].iter().any(|range| range.contains(&address))
        && UdpSocket::bind((address, 0)).is_ok()
}

pub async fn run(args: Args) -> Result<()> {
    let client = api::client().await?;
    let events = Warnings::new(client.clone(), CONTROLLER);
    let controller = Controller::default();
    let slices = controller.watch_all(&client, Endpoints::from_slice);
    let services = controller.watch_all(&client, own_service);
    let mut table = Table::new(controller.trigger());
    let mut udp_ports = Vec::new();
    let (connection, netlink, _) = rtnetlink::new_connection().context("failed to open a netlink socket")?;
    tokio::spawn(connection);

    let reconcile = async || {
        let slices = slices.list()?;
        let own_addresses: Vec<_> = netlink.address().dump().execute().try_collect().await?;
        let mut taken = Vec::new();
        let mut forwards = Vec::new();
        let mut udp_endpoints = BTreeMap::new();
        for service in services.list()? {
            let slices = slices_of(&service, &slices);
            for port in granted_ports(&service) {
                if is_taken(args.address, port) {
                    let note = format!(
                        "a program on {} listens on port {port}: stop it, or choose another port",
                        args.address
                    );
                    events.send(&*service, "PortInUse", note).await;
                } else {
                    let target = local_target(&service, port, &slices, &args);
                    if let Err(advice) = target {
                        let note = format!(
                            "pods do not see the addresses of clients that arrive at {}: {advice}",
                            args.node_name
                        );
                        events.send(&*service, "ClientAddressHidden", note).await;
                    }

                    taken.extend(listeners(&own_addresses, port));
                    forwards.extend(Forward::new(&service, port, target.unwrap_or_default()));
                    if port.protocol == Protocol::Udp {
                        let addresses = slices.iter().flat_map(|slice| &slice.addresses).copied();
                        udp_endpoints.insert(port.number, addresses.collect::<BTreeSet<_>>());
                    }
                }
            }
        }
        table.ensure(desired(&forwards, &taken, args.service_cidr)).await?;

        // A port that was just closed has no endpoints.
        for port in std::mem::replace(&mut udp_ports, udp_endpoints.keys().copied().collect()) {
            udp_endpoints.entry(port).or_default();
        }
        for (port, endpoints) in &udp_endpoints {
            flows::delete_stale(*port, endpoints, |address| is_forwarded(address, args.service_cidr)).await?;
        }
        Ok(())
    };
    controller.run(reconcile).await
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    #[test]
    fn program_at_another_address_keeps_its_port() {
        let [free, bound] = [2, 3].map(|host| Ipv4Addr::new(127, 0, 0, host));
        let program = TcpListener::bind((bound, 0)).unwrap();
        let port = Port { number: program.local_addr().unwrap().port(), protocol: Protocol::Tcp };
        let mut message = AddressMessage::default();
        message.attributes.extend([free, bound].map(|address| AddressAttribute::Local(address.into())));

        let found: Vec<_> = listeners(&[message], port).map(|listener| listener.address).collect();
        assert_eq!(found, [bound]);
    }

    #[test]
    fn local_service_uses_its_node_port_only_next_to_a_ready_pod() {
        let target = |policy: &str, node: &str| {
            let service = from_yaml(&format!(
                "spec: {{externalTrafficPolicy: {policy}, ports: [{{port: 25, nodePort: 30025}}]}}"
            ));
            let slice = Endpoints::from_slice(&from_yaml(
                "metadata: {labels: {kubernetes.io/service-name: mail}}\naddressType: IPv4\n\
                 endpoints: [{addresses: [], nodeName: a}, {addresses: [], nodeName: b, conditions: {ready: false}}]",
            ));
            let args = Args {
                node_name: node.to_owned(),
                address: Ipv4Addr::new(192, 0, 2, 1),
                service_cidr: Ipv4Net::default(),
            };
            local_target(&service, Port::new(25, None).unwrap(), &[&slice.unwrap()], &args)
        };

        assert_eq!(target("Local", "a"), Ok("192.0.2.1:30025".parse().ok()));
        assert_eq!(target("Cluster", "a"), Ok(None));
        assert!(target("Local", "b").is_err());
    }
}
