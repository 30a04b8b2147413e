//! The nftables table `ip castrum`.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use castrum_kube_runtime::sockets::DNS_ADDRESS;
use nftables::expr::{CT, CTDir, Expression, Fib, FibFlag, FibResult, MetaKey, NamedExpression, Range};
use nftables::stmt::{NAT, NATFlag, Statement};
use nftables::types::{NfChainType, NfFamily, NfHook};

use super::desired::{Args, Network, VXLAN_PORT, ingress_address};
use crate::nft::{
    DROP, MANGLE_PRIORITY, RAW_PRIORITY, Ruleset, destination, field, from_interface, has_state, is, is_not,
    meta, number, prefix, source, text, to_interface, to_port,
};
use crate::wireguard::tunnel;

const DESTINATION_NAT_PRIORITY: i32 = -100;
/// After the source NAT of kube-proxy.
const MASQUERADE_PRIORITY: i32 = 110;

pub(super) fn desired(args: &Args, network: &Network) -> Ruleset {
    let mut table = Ruleset::new(NfFamily::IP, "castrum");
    let nodes: BTreeSet<_> = network.peers.iter().map(|peer| peer.address).chain([args.address]).collect();
    table.set("nodes", nodes.into_iter().map(Into::into));

    let from_pod = || is(source(), prefix(args.pod_cidr));
    let is_vxlan = || to_port("udp", VXLAN_PORT);

    // A pod may send only from an address that is routed to its own veth.
    let route_back = Fib { result: FibResult::Oif, flags: [FibFlag::Saddr, FibFlag::Iif].into() };
    let has_no_route_back =
        is(Expression::Named(NamedExpression::Fib(route_back)), Expression::Boolean(false));
    table.base_chain("prerouting", NfChainType::Filter, NfHook::Prerouting, RAW_PRIORITY);
    table.rule("prerouting", [from_interface("veth*"), has_no_route_back, DROP]);
    drop_forged_icmp(&mut table, args);

    // VXLAN has no authentication, so only nodes may send it. A pod's packet would get a node's address from NAT.
    table.base_chain("input", NfChainType::Filter, NfHook::Input, 0);
    table.rule("input", [is_vxlan(), is_not(source(), text("@nodes")), DROP]);
    table.rule("input", [is_vxlan(), is_not(destination(), text("@nodes")), DROP]);
    table.base_chain("forward", NfChainType::Filter, NfHook::Forward, 0);
    table.rule("forward", [is_vxlan(), is(destination(), text("@nodes")), DROP]);

    // In its nftables mode, kube-proxy drops the node's own packets to a Service address that it does not manage.
    let nat = nat_to(DNS_ADDRESS);
    table.base_chain("output", NfChainType::NAT, NfHook::Output, DESTINATION_NAT_PRIORITY);
    table.rule("output", [is(destination(), text(args.dns_service)), Statement::DNAT(Some(nat))]);

    let nat = NAT { addr: None, family: None, port: None, flags: Some([NATFlag::FullyRandom].into()) };
    let to_outside = is_not(destination(), prefix(args.pod_cidr));
    table.base_chain("postrouting", NfChainType::NAT, NfHook::Postrouting, MASQUERADE_PRIORITY);
    // Masquerading would take the device's address in the pod network, but other nodes expect the node's address.
    let as_node = NAT { addr: Some(text(args.address)), ..nat.clone() };
    let is_tunnelled = to_interface(tunnel::DEVICE);
    let ports = Expression::Range(Box::new(Range { range: tunnel::NAT_PORTS.map(number) }));
    for protocol in ["tcp", "udp"] {
        let has_protocol = is(meta(MetaKey::L4proto), text(protocol));
        let nat = Statement::SNAT(Some(NAT { port: Some(ports.clone()), ..as_node.clone() }));
        table.rule("postrouting", [is_tunnelled.clone(), has_protocol, from_pod(), to_outside.clone(), nat]);
    }
    table.rule("postrouting", [is_tunnelled, from_pod(), to_outside.clone(), Statement::SNAT(Some(as_node))]);
    table.rule("postrouting", [from_pod(), to_outside, Statement::Masquerade(Some(nat))]);

    // Network policies must tell the ingress from the clients of a NodePort, to which kube-proxy gives the node's address.
    if args.ingress {
        let nat = nat_to(ingress_address(network.own_range));
        // To this node's own pods, that address is the broadcast address.
        let is_remote = is_not(destination(), prefix(network.own_range));
        let from_node = is(source(), text(network.own_range.network()));
        table.rule("postrouting", [from_node, is_remote, Statement::SNAT(Some(nat))]);
    }
    table
}

fn nat_to(address: Ipv4Addr) -> NAT<'static> {
    NAT { addr: Some(text(address)), family: None, port: None, flags: None }
}

/// A pod may report errors only about the connections of pods. It could otherwise lower the path MTU between any two nodes.
fn drop_forged_icmp(table: &mut Ruleset, args: &Args) {
    table.base_chain("icmp_from_pods", NfChainType::Filter, NfHook::Prerouting, MANGLE_PRIORITY);
    let mut drop_if = |conditions: &[Statement<'static>]| {
        let from_pod = [from_interface("veth*"), is(meta(MetaKey::L4proto), text("icmp"))];
        table.rule("icmp_from_pods", from_pod.into_iter().chain(conditions.iter().cloned()).chain([DROP]));
    };
    let is_no_pod = |direction| {
        let sender = CT { key: "ip saddr".into(), family: None, dir: Some(direction) };
        is_not(Expression::Named(NamedExpression::CT(sender)), prefix(args.pod_cidr))
    };

    drop_if(&[has_state(&["invalid"])]);
    drop_if(&[has_state(&["related"]), is_no_pod(CTDir::Original), is_no_pod(CTDir::Reply)]);
    // NAT would turn "fragmentation needed" about the pod's own connection into one about its node.
    drop_if(&[
        is(field("icmp", "type"), text("destination-unreachable")),
        is(field("icmp", "code"), number(4)),
        is(destination(), text("@nodes")),
    ]);
}
