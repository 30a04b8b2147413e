//! The policy routing that sends the packets for other nodes into the device (ip-rule(8)).
//!
//! | priority | packets | action |
//! |---|---|---|
//! | 69 | those for pods | table 5182 |
//! | 70 | those of the ports outside the tunnel, and marked replies | continue at 74 |
//! | 71 | all others | table 5182: pods, and the nodes of other sites |
//! | 72 | SSH | continue at 74 |
//! | 73 | all others | table 5183: the nodes of the own site |
//!
//! SSH from a master to an agent of another site thus uses the tunnel, because no other path may exist.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, ensure};
use castrum_model::network::{Port, Protocol};
use futures_util::TryStreamExt as _;
use ipnet::Ipv4Net;
use itertools::Itertools as _;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteProtocol, RouteScope,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use rtnetlink::packet_route::{AddressFamily, IpProtocol};
use rtnetlink::{Handle, RouteMessageBuilder};

use super::rules::{SSH, UNDERLAY_PORTS};
use super::topology::{Route, RouteKind};
use super::tunnel::{Args, OUTSIDE_MARK};

const REMOTE_TABLE: u32 = 5182;
const LOCAL_TABLE: u32 = 5183;
/// The `ssh` provider deletes the rules from this priority to [`END`] when it releases a host.
const PODS: u32 = START - 1;
const START: u32 = 70;
const END: u32 = START + 4;
/// systemd-networkd deletes the rules and routes that it did not add, unless they have this protocol.
const PROTOCOL: RouteProtocol = RouteProtocol::Kernel;

pub(super) async fn ensure(
    netlink: &Handle,
    device: u32,
    args: &Args,
    routes: &BTreeSet<Route>,
) -> Result<()> {
    ensure_routes(netlink, device, args.address, routes)
        .await
        .context("failed to update the routes of the tunnel")?;
    ensure_rules(netlink, args.pod_cidr).await.context("failed to add the routing rules of the tunnel")
}

/// Fails if the kernel would not use the route to the first local or the first remote node. `ip rule add` without a priority, as `wg-quick` runs it, puts
/// its rule before all others.
pub(super) async fn check(
    netlink: &Handle,
    device: u32,
    source: Ipv4Addr,
    routes: &BTreeSet<Route>,
) -> Result<()> {
    for route in routes.iter().filter(|route| route.kind != RouteKind::Pods).unique_by(|route| route.kind) {
        let address = route.destination.addr();
        let query =
            RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(address, 32).source_prefix(source, 32);
        let chosen = netlink.route().lookup(query.build())?.execute().try_next().await;
        ensure!(
            chosen.is_ok_and(|chosen| chosen
                .is_some_and(|chosen| chosen.attributes.contains(&RouteAttribute::Oif(device)))),
            "another program's routing rule keeps the packets for {address} out of the tunnel; \
             see `ip rule`, and give that rule a priority above {END}"
        );
    }
    Ok(())
}

async fn ensure_routes(
    netlink: &Handle,
    device: u32,
    source: Ipv4Addr,
    routes: &BTreeSet<Route>,
) -> Result<()> {
    let destinations: BTreeSet<_> =
        routes.iter().map(|route| (route.destination, table(route.kind))).collect();
    let mut present = BTreeSet::new();

    let request = netlink.route().dump().match_family(AddressFamily::Inet);
    for message in request.execute().try_collect::<Vec<_>>().await? {
        let Some((destination, table, mtu)) = own_route(&message) else { continue };
        if destinations.contains(&(destination, table)) {
            present.insert((destination, table, mtu));
        } else {
            netlink.route().del(message).execute().await?;
        }
    }

    for route in
        routes.iter().filter(|route| !present.contains(&(route.destination, table(route.kind), route.mtu)))
    {
        let mut builder = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(route.destination.network(), route.destination.prefix_len())
            .output_interface(device)
            .table_id(table(route.kind))
            .protocol(PROTOCOL)
            .scope(RouteScope::Link);
        // Toward pods, the source is the device's address in the pod network, on which network policies rely.
        if route.kind != RouteKind::Pods {
            builder = builder.pref_source(source);
        }

        let mut message = builder.build();
        message.attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(route.mtu)]));
        netlink.route().replace(message).execute().await?;
    }
    Ok(())
}

fn table(kind: RouteKind) -> u32 {
    if kind == RouteKind::LocalNode { LOCAL_TABLE } else { REMOTE_TABLE }
}

/// The destination, table and MTU of a route that this module has added.
fn own_route(message: &RouteMessage) -> Option<(Ipv4Net, u32, u32)> {
    let mut destination = None;
    let mut table = None;
    let mut mtu = 0;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => destination = Some(*address),
            RouteAttribute::Table(id @ (REMOTE_TABLE | LOCAL_TABLE)) => table = Some(*id),
            RouteAttribute::Metrics(metrics) => {
                if let [RouteMetric::Mtu(bytes)] = metrics[..] {
                    mtu = bytes;
                }
            }
            _ => {}
        }
    }

    let is_own = message.header.protocol == PROTOCOL && !message.header.flags.contains(RouteFlags::Cloned);
    let destination = Ipv4Net::new(destination?, message.header.destination_prefix_length).ok()?;
    is_own.then_some((destination, table?, mtu))
}

/// In the order in which they must be added, so that the exceptions exist first.
fn desired_rules(pod_cidr: Ipv4Net) -> Vec<RuleMessage> {
    let rule = |priority, action, mut attributes: Vec<RuleAttribute>| {
        let mut message = RuleMessage::default();
        message.header.family = AddressFamily::Inet;
        message.header.action = action;
        attributes.extend([RuleAttribute::Priority(priority), RuleAttribute::Protocol(PROTOCOL)]);
        message.attributes = attributes;
        message
    };
    let bypass = |priority, Port { number, protocol }| {
        let ports = RulePortRange::new(number, number);
        let protocol = if protocol == Protocol::Tcp { IpProtocol::Tcp } else { IpProtocol::Udp };
        [RuleAttribute::SourcePortRange(ports), RuleAttribute::DestinationPortRange(ports)].map(|port| {
            // `lo` matches the node's own packets, and not those of pods.
            let own = RuleAttribute::IifName("lo".to_owned());
            let attributes = vec![own, RuleAttribute::IpProtocol(protocol), port, RuleAttribute::Goto(END)];
            rule(priority, RuleAction::Goto, attributes)
        })
    };

    let marked = vec![
        RuleAttribute::FwMark(OUTSIDE_MARK),
        RuleAttribute::FwMask(OUTSIDE_MARK),
        RuleAttribute::Goto(END),
    ];
    let mut rules = vec![rule(END, RuleAction::Nop, Vec::new()), rule(START, RuleAction::Goto, marked)];
    rules.extend(UNDERLAY_PORTS.into_iter().flat_map(|port| bypass(START, port)));
    rules.extend(bypass(START + 2, SSH));
    rules.push(rule(START + 1, RuleAction::ToTable, vec![RuleAttribute::Table(REMOTE_TABLE)]));
    rules.push(rule(START + 3, RuleAction::ToTable, vec![RuleAttribute::Table(LOCAL_TABLE)]));

    // A pod may listen on a port that nodes use outside the tunnel.
    let to_pods =
        vec![RuleAttribute::Destination(pod_cidr.network().into()), RuleAttribute::Table(REMOTE_TABLE)];
    let mut to_pods = rule(PODS, RuleAction::ToTable, to_pods);
    to_pods.header.dst_len = pod_cidr.prefix_len();
    rules.push(to_pods);
    rules
}

async fn ensure_rules(netlink: &Handle, pod_cidr: Ipv4Net) -> Result<()> {
    let present: Vec<_> =
        netlink.rule().dump().match_family(AddressFamily::Inet).execute().try_collect().await?;
    for rule in desired_rules(pod_cidr) {
        let is_same =
            |other: &RuleMessage| rule.attributes.iter().all(|wanted| other.attributes.contains(wanted));
        if !present.iter().any(is_same) {
            netlink.rule().add(rule).execute().await?;
        }
    }
    Ok(())
}
