//! The compiled rules that the policy server sends to a node.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use castrum_kube_runtime::api::Protocol;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// Sorted ranges that do not overlap.
pub type AddressSet = Arc<Vec<Ipv4Net>>;

/// All that one node must enforce. During an upgrade, nodes and masters of different versions exchange it.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRules {
    /// By the pod's UID, which is known before its address. A pod that is not listed has no connectivity.
    pub pods: BTreeMap<String, PodRules>,
    pub sets: Vec<AddressSet>,
}

/// The allowed connections of a pod. A direction is `None` if no policy restricts it.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodRules {
    pub ingress: Option<Vec<Rule>>,
    pub egress: Option<Vec<Rule>>,
    pub may_reach_metadata: bool,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rule {
    /// An index into [`NodeRules::sets`].
    pub peers: usize,
    /// `None` allows all protocols.
    pub ports: Option<Ports>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ports {
    pub protocol: Protocol,
    pub first: u16,
    pub last: u16,
}

impl Ports {
    pub fn new(protocol: Protocol, range: RangeInclusive<u16>) -> Self {
        Self { protocol, first: *range.start(), last: *range.end() }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    Ingress,
    Egress,
}
