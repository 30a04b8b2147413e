//! The nftables table `ip castrum-wireguard`. It drops clear text between nodes, in case the routes are missing.
//!
//! A node can still open a connection outside the tunnel, by dialling the public address of another. Such a connection gets a
//! mark. It is answered outside, and the firewall treats it like that of any client.

use castrum_model::network::{AGENT_PORT, Port, Protocol};
use castrum_model::wireguard::{self, PeerList};
use nftables::expr::{
    BinaryOperation, CT, CTDir, Expression, Fib, FibFlag, FibResult, MetaKey, NamedExpression, RT, RTKey,
    TcpOption,
};
use nftables::stmt::Statement;
use nftables::types::{NfChainType, NfFamily, NfHook};

use super::probes;
use super::tunnel::{Args, DEVICE, OUTSIDE_MARK};
use crate::nft::{
    ACCEPT, DROP, RAW_PRIORITY, Ruleset, assign, connection, destination, field, from_interface, has_flag,
    has_state, is, is_not, meta, number, prefix, source, text, to_interface, to_port,
};
use crate::peers;
use crate::pod_network::pod_ranges::PodRanges;

pub const SSH: Port = Port { number: 22, protocol: Protocol::Tcp };
/// The ports that stay outside the tunnel, so that a node can join, and a broken tunnel can be reported and repaired. Each has
/// its own encryption.
pub const UNDERLAY_PORTS: [Port; 3] = [
    Port { number: wireguard::PORT, protocol: Protocol::Udp },
    Port { number: AGENT_PORT, protocol: Protocol::Tcp },
    Port { number: peers::PORT, protocol: Protocol::Tcp },
];

/// The interfaces whose packets no other machine can read or forge.
const INSIDE_INTERFACES: [&str; 3] = [DEVICE, "veth*", "lo"];
/// After connection tracking, and before the stack's firewall.
const MARK_PRIORITY: i32 = -195;
/// After all source NAT.
const LAST_PRIORITY: i32 = 200;
/// VRRP must use the link of the virtual address, and carries no data.
const VRRP: u16 = 112;
/// For each direction of a connection, the bit of its mark which says that this direction has entered the tunnel.
const TUNNELLED_MARKS: [(&str, u32); 2] = [("original", 0x400), ("reply", 0x800)];

pub(super) fn desired(list: &PeerList, pod_ranges: &PodRanges, args: &Args) -> Ruleset {
    let mut table = Ruleset::new(NfFamily::IP, "castrum-wireguard");
    let others = list.nodes.values().map(|node| node.address).filter(|address| *address != args.address);
    table.set("nodes", others.map(Into::into));
    table.set("own_pods", pod_ranges.get(&args.address).copied());

    add_forwarding(&mut table);
    add_inbound(&mut table, args);
    add_outbound(&mut table, args);
    table
}

fn add_forwarding(table: &mut Ruleset) {
    // Another master may take over in the middle of a connection, so no state may depend on seeing all of its packets.
    let next_hop = Fib { result: FibResult::Oifname, flags: [FibFlag::Daddr].into() };
    let is_relayed = is(Expression::Named(NamedExpression::Fib(next_hop)), text(DEVICE));
    table.base_chain("relay", NfChainType::Filter, NfHook::Prerouting, RAW_PRIORITY);
    // The node's own range is routed to the device too, and has the address for its connections to other nodes' pods.
    table.rule("relay", [is(destination(), text("@own_pods")), ACCEPT]);
    table.rule("relay", [from_interface(DEVICE), is_relayed, Statement::Notrack]);

    // A pod's packet would get the node's address from NAT, and pass for a probe.
    table.base_chain("forward", NfChainType::Filter, NfHook::Forward, 0);
    table.rule("forward", [to_port("udp", probes::PORT), is(destination(), text("@nodes")), DROP]);

    // Another node must not reach this node's network or metadata service with this node's address.
    let leaves_cluster = [DEVICE, "veth*"].map(|interface| is_not(meta(MetaKey::Oifname), text(interface)));
    let is_no_service = is(masked_flag(connection("status"), "dnat"), Expression::Number(0));
    let opens_connection = [from_interface(DEVICE), has_direction("original"), is_no_service];
    table.rule("forward", opens_connection.into_iter().chain(leaves_cluster).chain([DROP]));

    // An outside client may not get the ICMP message that a packet is too large for the tunnel.
    let segment_size = TcpOption { name: "maxseg".into(), field: Some("size".into()) };
    let segment_size = Expression::Named(NamedExpression::TcpOption(segment_size));
    let route_mtu = Expression::Named(NamedExpression::RT(RT { key: RTKey::MTU, family: None }));
    for interface in [MetaKey::Iifname, MetaKey::Oifname] {
        let clamp = assign(segment_size.clone(), route_mtu.clone());
        let is_syn = has_flag(field("tcp", "flags"), text("syn"));
        table.rule("forward", [is_syn, is(meta(interface), text(DEVICE)), clamp]);
    }
}

fn add_inbound(table: &mut Ruleset, args: &Args) {
    let chain = "prerouting";
    table.base_chain(chain, NfChainType::Filter, NfHook::Prerouting, MARK_PRIORITY);
    // An ICMP error shares the marks of the connection that it quotes. It must neither change them nor follow them outside.
    for interface in INSIDE_INTERFACES {
        table.rule(chain, [from_interface(interface), has_state(&["related"]), ACCEPT]);
    }
    // During the switch, a peer may open a connection outside the tunnel, and continue it inside.
    let unmark = assign(connection("mark"), masked(connection("mark"), !OUTSIDE_MARK));
    table.rule(chain, [is_outside(), from_interface(DEVICE), has_direction("original"), unmark]);
    table.rule(chain, route_reply_outside());
    for interface in INSIDE_INTERFACES {
        table.rule(chain, [from_interface(interface), ACCEPT]);
    }
    table.rule(chain, [is(source(), prefix(args.pod_cidr)), DROP]);
    table.rule(chain, [is_not(source(), text("@nodes")), ACCEPT]);
    table.rule(chain, [is(meta(MetaKey::L4proto), number(VRRP)), ACCEPT]);

    mark_ports(table, chain);
    let is_first_packet = is(masked_flag(connection("status"), "confirmed"), Expression::Number(0));
    table.rule(chain, [is_first_packet, mark(connection("mark"))]);
    table.rule(chain, [is_outside(), ACCEPT]);
    table.rule(chain, [has_state(&["related"]), ACCEPT]);
    table.rule(chain, [DROP]);
}

fn add_outbound(table: &mut Ruleset, args: &Args) {
    table.base_chain("output", NfChainType::Route, NfHook::Output, MARK_PRIORITY);
    table.rule("output", route_reply_outside());

    let chain = "postrouting";
    table.base_chain(chain, NfChainType::Filter, NfHook::Postrouting, LAST_PRIORITY);
    // An ICMP error has no port, so it also enters the tunnel if its connection stays outside.
    table.rule(chain, [to_interface(DEVICE), has_state(&["related"]), ACCEPT]);
    for (direction, bit) in TUNNELLED_MARKS {
        table.rule(chain, [to_interface(DEVICE), has_direction(direction), set_bit(connection("mark"), bit)]);
    }
    for interface in INSIDE_INTERFACES {
        table.rule(chain, [to_interface(interface), ACCEPT]);
    }

    // A removed node has no route into the tunnel, but its connections may still be open. The tunnel's own packets
    // have the bit too if they were once misrouted.
    for (direction, bit) in TUNNELLED_MARKS {
        let was_only_tunnelled = is(masked(connection("mark"), bit | OUTSIDE_MARK), Expression::Number(bit));
        table.rule(chain, [has_direction(direction), was_only_tunnelled, DROP]);
    }
    table.rule(chain, [is(destination(), prefix(args.pod_cidr)), DROP]);
    table.rule(chain, [is_not(destination(), text("@nodes")), ACCEPT]);
    table.rule(chain, [is(meta(MetaKey::L4proto), number(VRRP)), ACCEPT]);

    mark_ports(table, chain);
    table.rule(chain, [has_direction("reply"), is_outside(), ACCEPT]);
    table.rule(chain, [DROP]);
}

/// Accepts and marks the connections to SSH and to [`UNDERLAY_PORTS`].
fn mark_ports(table: &mut Ruleset, chain: &str) {
    let dialled = CT { key: "proto-dst".into(), family: None, dir: Some(CTDir::Original) };
    for port in UNDERLAY_PORTS.into_iter().chain([SSH]) {
        let has_protocol = is(meta(MetaKey::L4proto), text(port.protocol.as_str()));
        let has_port = is(Expression::Named(NamedExpression::CT(dialled.clone())), number(port.number));
        table.rule(chain, [has_protocol, has_port, mark(connection("mark")), ACCEPT]);
    }
}

fn route_reply_outside() -> [Statement<'static>; 3] {
    [is_outside(), has_direction("reply"), mark(meta(MetaKey::Mark))]
}

fn is_outside() -> Statement<'static> {
    is_not(masked(connection("mark"), OUTSIDE_MARK), Expression::Number(0))
}

fn has_direction(direction: &str) -> Statement<'static> {
    is(connection("direction"), text(direction))
}

fn mark(key: Expression<'static>) -> Statement<'static> {
    set_bit(key, OUTSIDE_MARK)
}

fn set_bit(key: Expression<'static>, bit: u32) -> Statement<'static> {
    let marked = BinaryOperation::OR(vec![key.clone(), Expression::Number(bit)]);
    assign(key, Expression::BinaryOperation(Box::new(marked)))
}

fn masked(value: Expression<'static>, mask: u32) -> Expression<'static> {
    Expression::BinaryOperation(Box::new(BinaryOperation::AND(value, Expression::Number(mask))))
}

fn masked_flag(value: Expression<'static>, flag: &str) -> Expression<'static> {
    Expression::BinaryOperation(Box::new(BinaryOperation::AND(value, text(flag))))
}
