//! The nftables table `inet castrum-policy`.
//!
//! The chains run after kube-proxy has replaced a Service's address and before any source NAT, so they see the real
//! peers. Pods are identified by their veth, whose name, unlike an address, is never reused.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use nftables::expr::{Expression, MetaKey, NamedExpression, Prefix, Range};
use nftables::stmt::Statement;
use nftables::types::{NfChainType, NfFamily, NfHook};

use super::rules::{Direction, NodeRules, Ports, Rule};
use crate::nft::{
    ACCEPT, DROP, Ruleset, destination, field, from_interface, goto, has_state, is, is_not, meta, number,
    prefix, source, text, to_interface,
};
use crate::pod_network::metadata;

/// The protocol number of ICMP for IPv6, which neighbor discovery needs.
const IPV6_ICMP: u16 = 58;

/// A pod that is connected to this node's network.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalPod {
    pub uid: String,
    pub interface: String,
    pub address: Ipv4Addr,
}

pub fn desired(rules: &NodeRules, pods: &[LocalPod], pod_cidr: Ipv4Net) -> Ruleset {
    let mut table = Ruleset::new(NfFamily::INet, "castrum-policy");
    for (index, set) in rules.sets.iter().enumerate() {
        table.set(&format!("peers-{index}"), set.iter().copied());
    }

    // A packet that one base chain accepts still passes the next. No chain sees connections from the node itself, such
    // as the kubelet's probes.
    table.chain("egress");
    table.chain("ingress");
    let entries = [
        ("to-node", NfHook::Input, 0, "egress"),
        ("from-pod", NfHook::Forward, 0, "egress"),
        ("to-pod", NfHook::Forward, 1, "ingress"),
    ];
    for (name, hook, priority, target) in entries {
        table.base_chain(name, NfChainType::Filter, hook, priority);
        table.rule(name, [has_state(&["established", "related"]), ACCEPT]);
        table.rule(name, [goto(target)]);
    }
    table.base_chain("prerouting", NfChainType::Filter, NfHook::Prerouting, 0);

    let mut shared = SharedChains::new();
    for pod in pods {
        let Some(allowed) = rules.pods.get(&pod.uid) else { continue };

        let chain = format!("to-{}", pod.interface);
        table.chain(&chain);
        table.rule("ingress", [to_interface(&pod.interface), goto(&chain)]);
        restrict(&mut table, &mut shared, &chain, pod, Direction::Ingress, allowed.ingress.as_deref());

        let chain = format!("from-{}", pod.interface);
        table.chain(&chain);
        table.rule("egress", [from_interface(&pod.interface), goto(&chain)]);
        if allowed.may_reach_metadata {
            table.rule("prerouting", metadata::forward_replies(pod.address));
        } else {
            table.rule(&chain, metadata::reject_requests());
        }
        restrict(&mut table, &mut shared, &chain, pod, Direction::Egress, allowed.egress.as_deref());
    }

    // A new pod has no connectivity until its chains exist. Other software's containers have other addresses.
    table.rule("egress", [from_interface("veth*"), is(source(), prefix(pod_cidr)), DROP]);
    table.rule("ingress", [to_interface("veth*"), is(destination(), prefix(pod_cidr)), DROP]);

    // A new pod could also reach its node from its IPv6 link-local address.
    let link_local = NamedExpression::Prefix(Prefix { addr: Box::new(text("fe80::")), len: 10 });
    let from_link_local = is(field("ip6", "saddr"), Expression::Named(link_local));
    let is_not_icmp = is_not(meta(MetaKey::L4proto), number(IPV6_ICMP));
    table.rule("egress", [from_interface("veth*"), from_link_local, is_not_icmp, DROP]);
    table
}

/// The name of the chain for each list of rules. The replicas of a workload share it.
type SharedChains<'a> = BTreeMap<(Direction, &'a [Rule]), String>;

/// Makes `chain` drop what no rule allows.
fn restrict<'a>(
    table: &mut Ruleset,
    shared: &mut SharedChains<'a>,
    chain: &str,
    pod: &LocalPod,
    direction: Direction,
    rules: Option<&'a [Rule]>,
) {
    let Some(rules) = rules else { return };
    let peer = match direction {
        Direction::Ingress => source,
        Direction::Egress => destination,
    };

    let name = format!("allowed-{}", shared.len());
    let allowed = shared.entry((direction, rules)).or_insert_with(|| {
        table.chain(&name);
        for rule in rules {
            let has_peer = is(peer(), text(format!("@peers-{}", rule.peers)));
            table.rule(&name, rule.ports.map(has_port).into_iter().chain([has_peer, ACCEPT]));
        }
        table.rule(&name, [DROP]);
        name
    });

    // A pod can always reach itself, also through a Service.
    table.rule(chain, [is(peer(), text(pod.address)), ACCEPT]);
    table.rule(chain, [goto(allowed)]);
}

fn has_port(Ports { protocol, first, last }: Ports) -> Statement<'static> {
    let ports = if first == last {
        number(first)
    } else {
        Expression::Range(Box::new(Range { range: [first, last].map(number) }))
    };
    is(field(protocol.name(), "dport"), ports)
}
