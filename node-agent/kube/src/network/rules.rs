//! The nftables table `ip castrum`, and the search for other tables that drop pod traffic.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow};
use ipnet::Ipv4Net;
use nftables::batch::Batch;
use nftables::expr::{
    Expression, Fib, FibFlag, FibResult, Meta, MetaKey, NamedExpression, Payload, PayloadField, Prefix,
};
use nftables::helper::{self, DEFAULT_NFT, NftablesError};
use nftables::schema::{self, Chain, NfListObject, NfObject, Nftables, Rule, Set, SetType, SetTypeValue};
use nftables::stmt::{Match, NAT, NATFlag, Operator, Statement};
use nftables::types::{NfChainPolicy, NfChainType, NfFamily, NfHook};

use super::{Args, Network, VXLAN_PORT};

const TABLE: &str = "castrum";
/// Before connection tracking (nft(8), "Standard priority names").
const RAW_PRIORITY: i32 = -300;
/// After the source NAT of kube-proxy.
const MASQUERADE_PRIORITY: i32 = 110;

/// One transaction that replaces the whole table.
pub(super) fn desired(args: &Args, network: &Network) -> Nftables<'static> {
    let mut batch = Batch::new();
    let table = NfListObject::Table(schema::Table { family: NfFamily::IP, name: TABLE.into(), handle: None });
    // Deleting a missing table is an error.
    batch.add(table.clone());
    batch.delete(table.clone());
    batch.add(table);

    let nodes: BTreeSet<_> = network.peers.iter().map(|peer| peer.address).chain([args.address]).collect();
    batch.add(NfListObject::Set(Box::new(Set {
        family: NfFamily::IP,
        table: TABLE.into(),
        name: "nodes".into(),
        set_type: SetTypeValue::Single(SetType::Ipv4Addr),
        elem: Some(nodes.iter().map(|address| text(&address.to_string())).collect()),
        ..Set::default()
    })));

    let source = || field("ip", "saddr");
    let destination = || field("ip", "daddr");
    let from_pod = || is(source(), prefix(args.pod_cidr));
    let is_vxlan = || is(field("udp", "dport"), Expression::Number(VXLAN_PORT.into()));
    let drop = || Statement::Drop(None);

    // A pod may send only from an address that is routed to its own veth.
    let interface = Expression::Named(NamedExpression::Meta(Meta { key: MetaKey::Iifname }));
    let route_back = Fib { result: FibResult::Oif, flags: [FibFlag::Saddr, FibFlag::Iif].into() };
    let has_no_route_back =
        is(Expression::Named(NamedExpression::Fib(route_back)), Expression::Boolean(false));
    batch.add(chain("prerouting", NfChainType::Filter, NfHook::Prerouting, RAW_PRIORITY));
    batch.add(rule("prerouting", [is(interface, text("veth*")), has_no_route_back, drop()]));

    // VXLAN has no authentication, so only nodes may send it. A pod's packet would get a node's address from NAT.
    batch.add(chain("input", NfChainType::Filter, NfHook::Input, 0));
    batch.add(rule("input", [is_vxlan(), is_not(source(), text("@nodes")), drop()]));
    batch.add(rule("input", [is_vxlan(), is_not(destination(), text("@nodes")), drop()]));
    batch.add(chain("forward", NfChainType::Filter, NfHook::Forward, 0));
    batch.add(rule("forward", [is_vxlan(), is(destination(), text("@nodes")), drop()]));

    let nat = NAT { addr: None, family: None, port: None, flags: Some([NATFlag::FullyRandom].into()) };
    let to_outside = is_not(destination(), prefix(args.pod_cidr));
    batch.add(chain("postrouting", NfChainType::NAT, NfHook::Postrouting, MASQUERADE_PRIORITY));
    batch.add(rule("postrouting", [from_pod(), to_outside, Statement::Masquerade(Some(nat))]));

    batch.to_nftables()
}

/// The last transaction, and how the kernel listed the table afterwards.
#[derive(Default)]
pub(super) struct Table {
    applied: Option<Nftables<'static>>,
    listing: String,
}

impl Table {
    /// Applies `desired` if it has changed, or if another program has changed the table. Returns whether the table was
    /// still as the previous call left it.
    pub async fn ensure(&mut self, desired: Nftables<'static>) -> Result<bool> {
        let list = || helper::get_current_ruleset_raw_async(DEFAULT_NFT, ["list", "table", "ip", TABLE]);
        let was_intact = list().await.is_ok_and(|listing| listing == self.listing);
        if was_intact && self.applied.as_ref() == Some(&desired) {
            return Ok(true);
        }
        if !was_intact && self.applied.is_some() {
            tracing::warn!("restoring the nftables table `ip {TABLE}`, which another program has changed");
        }

        helper::apply_ruleset_async(&desired).await.map_err(nft_error)?;
        self.listing = list().await.map_err(nft_error)?;
        self.applied = Some(desired);
        Ok(was_intact)
    }
}

/// Describes each IPv4 chain at `hook` whose policy is `drop`. This includes the chains of iptables-nft.
pub async fn dropping_chains(hook: NfHook) -> Result<Vec<String>> {
    let chains = helper::get_current_ruleset_with_args_async(DEFAULT_NFT, ["list", "chains"]).await;
    let chains = chains.map_err(nft_error)?;

    let dropping = chains.objects.iter().filter_map(|object| {
        let NfObject::ListObject(NfListObject::Chain(chain)) = object else { return None };
        let family = match chain.family {
            NfFamily::IP => "ip",
            NfFamily::INet => "inet",
            _ => return None,
        };
        let drops = chain.hook == Some(hook) && chain.policy == Some(NfChainPolicy::Drop);
        drops.then(|| {
            format!("the chain `{}` of the table `{family} {}` has the policy drop", chain.name, chain.table)
        })
    });
    Ok(dropping.collect())
}

fn nft_error(error: NftablesError) -> anyhow::Error {
    match error {
        NftablesError::NftFailed { hint, stderr, .. } => {
            anyhow!("nft failed while {hint}: {}", stderr.trim())
        }
        error => error.into(),
    }
}

fn chain(name: &'static str, kind: NfChainType, hook: NfHook, priority: i32) -> NfListObject<'static> {
    NfListObject::Chain(Chain {
        family: NfFamily::IP,
        table: TABLE.into(),
        name: name.into(),
        _type: Some(kind),
        hook: Some(hook),
        prio: Some(priority),
        policy: Some(NfChainPolicy::Accept),
        ..Chain::default()
    })
}

fn rule(
    chain: &'static str,
    statements: impl IntoIterator<Item = Statement<'static>>,
) -> NfListObject<'static> {
    let expr = statements.into_iter().collect();
    NfListObject::Rule(Rule {
        family: NfFamily::IP,
        table: TABLE.into(),
        chain: chain.into(),
        expr,
        ..Rule::default()
    })
}

fn is(left: Expression<'static>, right: Expression<'static>) -> Statement<'static> {
    Statement::Match(Match { left, right, op: Operator::EQ })
}

fn is_not(left: Expression<'static>, right: Expression<'static>) -> Statement<'static> {
    Statement::Match(Match { left, right, op: Operator::NEQ })
}

fn field(protocol: &'static str, field: &'static str) -> Expression<'static> {
    let field = PayloadField { protocol: protocol.into(), field: field.into() };
    Expression::Named(NamedExpression::Payload(Payload::PayloadField(field)))
}

fn prefix(range: Ipv4Net) -> Expression<'static> {
    let addr = Box::new(text(&range.network().to_string()));
    Expression::Named(NamedExpression::Prefix(Prefix { addr, len: range.prefix_len().into() }))
}

fn text(value: &str) -> Expression<'static> {
    Expression::String(value.to_owned().into())
}
