//! Builds nftables tables, updates them atomically, and restores them after another program has changed them.

mod monitor;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::{Result, anyhow};
use ipnet::Ipv4Net;
use nftables::batch::Batch;
use nftables::expr::{
    CT, Expression, Meta, MetaKey, NamedExpression, Payload, PayloadField, Prefix, SetItem,
};
use nftables::helper::{self, DEFAULT_ARGS, DEFAULT_NFT, NftablesError};
use nftables::schema::{
    self, Chain, Element, NfListObject, NfObject, Nftables, Rule, Set, SetFlag, SetType, SetTypeValue,
};
use nftables::stmt::{JumpTarget, Mangle, Match, Operator, Statement};
use nftables::types::{NfChainPolicy, NfChainType, NfFamily, NfHook};
use tokio::sync::Notify;

pub use monitor::Monitor;

pub const ACCEPT: Statement<'static> = Statement::Accept(None);
pub const DROP: Statement<'static> = Statement::Drop(None);

/// Before connection tracking (nft(8), "Standard priority names").
pub const RAW_PRIORITY: i32 = -300;
/// After connection tracking, and before destination NAT.
pub const MANGLE_PRIORITY: i32 = -150;

/// The desired content of one table.
pub struct Ruleset {
    family: NfFamily,
    table: &'static str,
    objects: Vec<NfListObject<'static>>,
    /// The elements of each set that has only single addresses. They change without a reload of the table.
    addresses: BTreeMap<String, BTreeSet<Ipv4Addr>>,
}

impl Ruleset {
    pub fn new(family: NfFamily, table: &'static str) -> Self {
        Self { family, table, objects: Vec::new(), addresses: BTreeMap::new() }
    }

    /// Adds a set that rules refer to as `@NAME`. The ranges must not overlap.
    pub fn set(&mut self, name: &str, ranges: impl IntoIterator<Item = Ipv4Net>) {
        let ranges: Vec<_> = ranges.into_iter().collect();
        let mut set = Set {
            family: self.family,
            table: self.table.into(),
            name: name.to_owned().into(),
            set_type: SetTypeValue::Single(SetType::Ipv4Addr),
            ..Set::default()
        };

        if ranges.iter().all(|range| range.prefix_len() == range.max_prefix_len()) {
            self.addresses.insert(name.to_owned(), ranges.iter().map(Ipv4Net::addr).collect());
        } else {
            set.flags = Some([SetFlag::Interval].into());
            set.elem = Some(ranges.into_iter().map(prefix).collect());
        }
        self.objects.push(NfListObject::Set(Box::new(set)));
    }

    /// Adds a chain that packets enter through [`goto`].
    pub fn chain(&mut self, name: &str) {
        self.objects.push(NfListObject::Chain(self.new_chain(name)));
    }

    /// Adds a chain that sees all packets at `hook`, and accepts by default.
    pub fn base_chain(&mut self, name: &str, kind: NfChainType, hook: NfHook, priority: i32) {
        self.objects.push(NfListObject::Chain(Chain {
            _type: Some(kind),
            hook: Some(hook),
            prio: Some(priority),
            policy: Some(NfChainPolicy::Accept),
            ..self.new_chain(name)
        }));
    }

    pub fn rule(&mut self, chain: &str, statements: impl IntoIterator<Item = Statement<'static>>) {
        self.objects.push(NfListObject::Rule(Rule {
            family: self.family,
            table: self.table.into(),
            chain: chain.to_owned().into(),
            expr: statements.into_iter().collect(),
            ..Rule::default()
        }));
    }

    fn new_chain(&self, name: &str) -> Chain<'static> {
        let name = name.to_owned().into();
        Chain { family: self.family, table: self.table.into(), name, ..Chain::default() }
    }

    /// One transaction that replaces the whole table.
    fn transaction(&self) -> Nftables<'static> {
        let table =
            NfListObject::Table(schema::Table { family: self.family, name: self.table.into(), handle: None });
        let mut batch = Batch::new();
        // Deleting a missing table is an error.
        batch.add(table.clone());
        batch.delete(table.clone());
        batch.add(table);

        for object in &self.objects {
            batch.add(object.clone());
        }
        for elements in self.addresses.iter().filter_map(|(set, addresses)| self.elements(set, addresses)) {
            batch.add(elements);
        }
        batch.to_nftables()
    }

    /// One transaction that adds and deletes addresses. `applied` must have the same objects.
    fn changes_since(&self, applied: &Self) -> Nftables<'static> {
        let mut batch = Batch::new();
        for ((set, new), old) in self.addresses.iter().zip(applied.addresses.values()) {
            if let Some(removed) = self.elements(set, &(old - new)) {
                batch.delete(removed);
            }
            if let Some(added) = self.elements(set, &(new - old)) {
                batch.add(added);
            }
        }
        batch.to_nftables()
    }

    /// Returns `None` for an empty list, which nft refuses.
    fn elements(&self, set: &str, addresses: &BTreeSet<Ipv4Addr>) -> Option<NfListObject<'static>> {
        let element = Element {
            family: self.family,
            table: self.table.into(),
            name: set.to_owned().into(),
            elem: addresses.iter().map(text).collect(),
        };
        (!addresses.is_empty()).then_some(NfListObject::Element(element))
    }

    async fn list_from_kernel(&self) -> Result<String> {
        let args = ["list", "table", ipv4_family_name(self.family).unwrap_or_default(), self.table];
        helper::get_current_ruleset_raw_async(DEFAULT_NFT, args).await.map_err(nft_error)
    }
}

/// The ruleset that was applied last, and how the kernel listed the table afterwards.
pub struct Table {
    changed: Arc<Notify>,
    monitor: Option<Monitor>,
    applied: Option<Ruleset>,
    listing: String,
}

impl Table {
    /// Once a ruleset is applied, each change to the table notifies `changed`. A firewall that reloads with
    /// `flush ruleset` would otherwise leave the pods unprotected until the next periodic pass.
    pub fn new(changed: Arc<Notify>) -> Self {
        Self { changed, monitor: None, applied: None, listing: String::new() }
    }

    /// Applies `desired` if it has changed, or if another program has changed the table. Returns whether the table
    /// needed no write.
    pub async fn ensure(&mut self, desired: Ruleset) -> Result<bool> {
        let changed = &self.changed;
        let monitor =
            self.monitor.get_or_insert_with(|| Monitor::start(&[desired.table], Arc::clone(changed)));

        // The ruleset stays forgotten if a step fails or is cancelled, so the next call replaces the table.
        let mut reusable = self.applied.take().filter(|applied| applied.objects == desired.objects);
        if reusable.is_some() && monitor.take_change() {
            let is_intact = desired.list_from_kernel().await.is_ok_and(|listing| listing == self.listing);
            if !is_intact {
                tracing::warn!(
                    "restoring the nftables table `{}`, which another program has changed",
                    desired.table
                );
                reusable = None;
            }
        }

        let transaction = match reusable {
            Some(applied) if applied.addresses == desired.addresses => {
                self.applied = Some(desired);
                return Ok(true);
            }
            Some(applied) => desired.changes_since(&applied),
            None => desired.transaction(),
        };

        // The library writes this statement as a string, but nft expects an object.
        let json = serde_json::to_string(&transaction)?.replace(r#""notrack""#, r#"{"notrack":null}"#);
        helper::apply_ruleset_raw_async(&json, DEFAULT_NFT, DEFAULT_ARGS).await.map_err(nft_error)?;
        self.listing = desired.list_from_kernel().await?;
        self.applied = Some(desired);
        Ok(false)
    }
}

fn ipv4_family_name(family: NfFamily) -> Option<&'static str> {
    match family {
        NfFamily::IP => Some("ip"),
        NfFamily::INet => Some("inet"),
        _ => None,
    }
}

/// Describes each IPv4 chain at `hook` whose policy is `drop`. This includes the chains of iptables-nft.
pub async fn dropping_chains(hook: NfHook) -> Result<Vec<String>> {
    let chains = helper::get_current_ruleset_with_args_async(DEFAULT_NFT, ["list", "chains"]).await;
    let chains = chains.map_err(nft_error)?;

    let dropping = chains.objects.iter().filter_map(|object| {
        let NfObject::ListObject(NfListObject::Chain(chain)) = object else { return None };
        let family = ipv4_family_name(chain.family)?;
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

pub fn is(left: Expression<'static>, right: Expression<'static>) -> Statement<'static> {
    Statement::Match(Match { left, right, op: Operator::EQ })
}

pub fn is_not(left: Expression<'static>, right: Expression<'static>) -> Statement<'static> {
    Statement::Match(Match { left, right, op: Operator::NEQ })
}

pub fn field(protocol: &'static str, field: &'static str) -> Expression<'static> {
    let field = PayloadField { protocol: protocol.into(), field: field.into() };
    Expression::Named(NamedExpression::Payload(Payload::PayloadField(field)))
}

pub fn prefix(range: Ipv4Net) -> Expression<'static> {
    let addr = Box::new(text(range.network()));
    Expression::Named(NamedExpression::Prefix(Prefix { addr, len: range.prefix_len().into() }))
}

pub fn text(value: impl Display) -> Expression<'static> {
    Expression::String(value.to_string().into())
}

pub fn number(value: u16) -> Expression<'static> {
    Expression::Number(value.into())
}

pub fn any_of(values: impl IntoIterator<Item = Expression<'static>>) -> Expression<'static> {
    Expression::Named(NamedExpression::Set(values.into_iter().map(SetItem::Element).collect()))
}

pub fn meta(key: MetaKey) -> Expression<'static> {
    Expression::Named(NamedExpression::Meta(Meta { key }))
}

pub fn source() -> Expression<'static> {
    field("ip", "saddr")
}

pub fn destination() -> Expression<'static> {
    field("ip", "daddr")
}

/// Matches the packets of connections in one of the `states`, such as `new`.
pub fn has_state(states: &[&str]) -> Statement<'static> {
    has_flag(connection("state"), Expression::List(states.iter().map(text).collect()))
}

/// Matches if `left` has any of the flags in `right`.
pub fn has_flag(left: Expression<'static>, right: Expression<'static>) -> Statement<'static> {
    Statement::Match(Match { left, right, op: Operator::IN })
}

/// `name` may end with `*`.
pub fn from_interface(name: &str) -> Statement<'static> {
    is(meta(MetaKey::Iifname), text(name))
}

pub fn to_interface(name: &str) -> Statement<'static> {
    is(meta(MetaKey::Oifname), text(name))
}

pub fn to_port(protocol: &'static str, port: u16) -> Statement<'static> {
    is(field(protocol, "dport"), number(port))
}

/// A property of the packet's connection.
pub fn connection(key: &'static str) -> Expression<'static> {
    Expression::Named(NamedExpression::CT(CT { key: key.into(), family: None, dir: None }))
}

pub fn goto(chain: &str) -> Statement<'static> {
    Statement::Goto(JumpTarget { target: chain.to_owned().into() })
}

pub fn assign(key: Expression<'static>, value: Expression<'static>) -> Statement<'static> {
    Statement::Mangle(Mangle { key, value })
}
