//! The parts of pods and policies that decide which connections are allowed.
//!
//! A peer or port that cannot be read, such as an IPv6 range, matches nothing.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use castrum_kube_api::pods::is_live;
use castrum_kube_runtime::api::{Protocol, SYSTEM_NAMESPACE};
use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt as _;
use kube::core::{Expression, SelectorExt as _};

use super::rules::{Direction, Ports};

pub type Labels = BTreeMap<String, String>;

/// A pod, or a process of the platform that policies can select like a pod.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Endpoint {
    pub uid: String,
    pub namespace: String,
    pub labels: Labels,
    /// The name of the Node. `None` for the platform's processes, which are only peers.
    pub node: Option<String>,
    pub address: Option<Ipv4Addr>,
    pub named_ports: Vec<(String, Ports)>,
}

impl Endpoint {
    /// Returns `None` for a pod that is not on the pod network. A finished pod lists an address that another may have.
    pub fn from_pod(pod: &Pod) -> Option<Self> {
        let spec = pod.spec.as_ref()?;
        let status = pod.status.as_ref()?;
        if spec.host_network == Some(true) || !is_live(pod) {
            return None;
        }

        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let ports = containers.flat_map(|container| container.ports.iter().flatten());
        let named_ports = ports.filter_map(|port| {
            let number = port.container_port.try_into().ok()?;
            let protocol = Protocol::from_field(port.protocol.as_deref());
            Some((port.name.clone()?, Ports::new(protocol, number..=number)))
        });

        Some(Self {
            uid: pod.uid()?,
            namespace: pod.namespace()?,
            labels: pod.labels().clone(),
            node: Some(spec.node_name.clone()?),
            address: status.pod_ip.as_ref().and_then(|address| address.parse().ok()),
            named_ports: named_ports.collect(),
        })
    }

    /// Cluster DNS, with the namespace, label and port names that charts know from other distributions.
    pub fn dns(address: Ipv4Addr) -> Self {
        let ports = [("dns", Protocol::Udp), ("dns-tcp", Protocol::Tcp)];
        Self {
            namespace: "kube-system".to_owned(),
            labels: [("k8s-app".to_owned(), "kube-dns".to_owned())].into(),
            address: Some(address),
            named_ports: ports
                .map(|(name, protocol)| (name.to_owned(), Ports::new(protocol, 53..=53)))
                .into(),
            ..Self::default()
        }
    }

    /// The ingress on one ingress node.
    pub fn ingress(address: Ipv4Addr) -> Self {
        Self {
            namespace: SYSTEM_NAMESPACE.to_owned(),
            labels: [("app.kubernetes.io/name".to_owned(), "traefik".to_owned())].into(),
            address: Some(address),
            ..Self::default()
        }
    }

    pub fn port_named(&self, name: &str, protocol: Protocol) -> Option<Ports> {
        let found = self.named_ports.iter().find(|(own, ports)| own == name && ports.protocol == protocol);
        found.map(|(_, ports)| *ports)
    }
}

#[derive(Debug, PartialEq)]
pub struct Policy {
    pub namespace: String,
    pub pods: Selector,
    /// Has an entry for each direction that the policy restricts.
    pub rules: BTreeMap<Direction, Vec<PolicyRule>>,
}

/// Allows each of the ports for each of the peers.
#[derive(Debug, PartialEq)]
pub struct PolicyRule {
    pub peers: Vec<Peer>,
    pub ports: Vec<Port>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Peer {
    Addresses(Vec<Ipv4Net>),
    /// Without `namespaces`, the pods are in the namespace of the policy.
    Pods {
        namespaces: Option<Selector>,
        pods: Selector,
    },
}

impl Peer {
    /// The number of comparisons that decide whether a pod is this peer.
    pub fn size(&self) -> usize {
        match self {
            Self::Addresses(ranges) => ranges.len().max(1),
            Self::Pods { namespaces, pods } => namespaces.as_ref().map_or(0, Selector::size) + pods.size(),
        }
    }
}

/// A label selector that, unlike the library's, can be the key of a map.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Selector(Vec<Expression>);

impl Selector {
    pub fn matches(&self, labels: &Labels) -> bool {
        self.0.iter().all(|expression| expression.matches(labels))
    }

    /// The keys and values of `matchLabels`.
    pub fn required_labels(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter().filter_map(|expression| match expression {
            Expression::Equal(key, value) => Some((key, value)),
            _ => None,
        })
    }

    pub fn size(&self) -> usize {
        let sizes = self.0.iter().map(|expression| match expression {
            Expression::In(_, values) | Expression::NotIn(_, values) => values.len(),
            _ => 1,
        });
        sizes.sum::<usize>().max(1)
    }
}

#[derive(Debug, PartialEq)]
pub enum Port {
    All,
    Range(Ports),
    Named(String, Protocol),
}

impl Policy {
    pub fn from_object(policy: &NetworkPolicy) -> Option<Self> {
        let spec = policy.spec.as_ref()?;
        let restricts =
            |direction: &str| spec.policy_types.iter().flatten().any(|listed| listed == direction);

        let mut rules = BTreeMap::new();
        if restricts("Ingress") {
            let ingress = spec.ingress.iter().flatten();
            let ingress = ingress.map(|rule| PolicyRule::new(rule.from.as_deref(), rule.ports.as_deref()));
            rules.insert(Direction::Ingress, ingress.collect());
        }
        if restricts("Egress") {
            let egress = spec.egress.iter().flatten();
            let egress = egress.map(|rule| PolicyRule::new(rule.to.as_deref(), rule.ports.as_deref()));
            rules.insert(Direction::Egress, egress.collect());
        }

        let pods = selector(&spec.pod_selector.clone().unwrap_or_default())?;
        Some(Self { namespace: policy.namespace()?, pods, rules })
    }
}

impl PolicyRule {
    pub fn pairs(&self) -> impl Iterator<Item = (&Peer, &Port)> {
        self.peers.iter().flat_map(|peer| self.ports.iter().map(move |port| (peer, port)))
    }

    /// An empty or missing list matches everything.
    fn new(peers: Option<&[NetworkPolicyPeer]>, ports: Option<&[NetworkPolicyPort]>) -> Self {
        Self {
            peers: match peers.unwrap_or_default() {
                [] => vec![Peer::Addresses(vec![Ipv4Net::default()])],
                peers => peers.iter().filter_map(peer).collect(),
            },
            ports: match ports.unwrap_or_default() {
                [] => vec![Port::All],
                ports => ports.iter().filter_map(port).collect(),
            },
        }
    }
}

fn selector(selector: &LabelSelector) -> Option<Selector> {
    let parsed = kube::core::Selector::try_from(selector.clone()).ok()?;
    Some(Selector(parsed.into_iter().collect()))
}

fn peer(peer: &NetworkPolicyPeer) -> Option<Peer> {
    if let Some(IPBlock { cidr, except }) = &peer.ip_block {
        let parse = |text: &String| text.parse().ok().as_ref().map(Ipv4Net::trunc);
        let except: Vec<_> = except.iter().flatten().map(parse).collect::<Option<_>>()?;
        return Some(Peer::Addresses(subtract(parse(cidr)?, &except)));
    }

    let namespaces = match &peer.namespace_selector {
        Some(namespaces) => Some(selector(namespaces)?),
        None => None,
    };
    let pods = peer.pod_selector.clone().unwrap_or_default();
    Some(Peer::Pods { namespaces, pods: selector(&pods)? })
}

fn subtract(range: Ipv4Net, except: &[Ipv4Net]) -> Vec<Ipv4Net> {
    if except.iter().any(|excepted| excepted.contains(&range)) {
        return Vec::new();
    }
    let inside: Vec<_> = except.iter().copied().filter(|excepted| range.contains(excepted)).collect();
    if inside.is_empty() {
        return vec![range];
    }
    let halves = range.subnets(range.prefix_len() + 1).into_iter().flatten();
    halves.flat_map(|half| subtract(half, &inside)).collect()
}

fn port(port: &NetworkPolicyPort) -> Option<Port> {
    let protocol = Protocol::from_field(port.protocol.as_deref());
    let range = match &port.port {
        None => 0..=u16::MAX,
        Some(IntOrString::Int(first)) => {
            (*first).try_into().ok()?..=port.end_port.unwrap_or(*first).try_into().ok()?
        }
        Some(IntOrString::String(name)) => return Some(Port::Named(name.clone(), protocol)),
    };
    Some(Port::Range(Ports::new(protocol, range)))
}
