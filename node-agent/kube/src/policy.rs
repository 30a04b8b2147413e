//! Enforces `NetworkPolicy` objects (<https://kubernetes.io/docs/concepts/services-networking/network-policies/>).
//!
//! ```text
//! API ──▶ server, on each master ──NodeRules──▶ node ──▶ nftables
//! ```
//!
//! A node learns only addresses and ports. It cannot list pods, whose specs may hold passwords.

mod budget;
mod compile;
pub mod node;
mod objects;
mod ruleset;
pub mod server;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::api::Protocol;

/// Sorted ranges that do not overlap.
type AddressSet = Arc<Vec<Ipv4Net>>;

/// All that one node must enforce. During an upgrade, nodes and masters of different versions exchange it.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct NodeRules {
    /// By the pod's UID, which is known before its address. A pod that is not listed has no connectivity.
    pods: BTreeMap<String, PodRules>,
    sets: Vec<AddressSet>,
}

/// The allowed connections of a pod. A direction is `None` if no policy restricts it.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PodRules {
    ingress: Option<Vec<Rule>>,
    egress: Option<Vec<Rule>>,
    may_reach_metadata: bool,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Rule {
    /// An index into [`NodeRules::sets`].
    peers: usize,
    /// `None` allows all protocols.
    ports: Option<Ports>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Ports {
    protocol: Protocol,
    first: u16,
    last: u16,
}

impl Ports {
    fn new(protocol: Protocol, range: RangeInclusive<u16>) -> Self {
        Self { protocol, first: *range.start(), last: *range.end() }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Ingress,
    Egress,
}
