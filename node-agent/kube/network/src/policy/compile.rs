//! Resolves selectors and port names into the addresses and ports that each node enforces.
//!
//! Each selector becomes one set, which all rules share. A new pod on another node then changes only elements of sets.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_kube_runtime::api::Protocol;
use ipnet::Ipv4Net;

use super::budget::{Budget, OBJECT_SIZE, STEPS_PER_INSERT, TooComplex};
use super::objects::{Endpoint, Labels, Peer, Policy, PolicyRule, Port, Selector};
use super::rules::{AddressSet, Direction, NodeRules, PodRules, Ports, Rule};

/// A namespace with this label may reach the cloud's metadata service.
const METADATA_LABEL: &str = "castrum.internal/allow-metadata";
/// For each direction and range of ports, there is one rule per selector, and one for all `ipBlock` peers.
const MAX_RULES_PER_POD: usize = 2000;
const DIRECTIONS: [Direction; 2] = [Direction::Ingress, Direction::Egress];

/// An index into [`Sets::all`].
type SetId = usize;
/// The connections that a pod may have in one direction. `None` if no policy restricts it.
type Allowed = Option<Arc<[(Option<Ports>, SetId)]>>;

/// A search for the pods that are a peer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Query<'a> {
    /// The only namespace to search.
    namespace: Option<&'a str>,
    peer: &'a Peer,
    /// Finds only the pods that have this port.
    port_name: Option<(&'a str, Protocol)>,
}

/// The address sets of the whole cluster.
#[derive(Default)]
struct Sets<'a> {
    all: Vec<AddressSet>,
    /// A query with a port name has one set for each number of that port. Any other has exactly one.
    by_query: BTreeMap<Query<'a>, Vec<(Option<Ports>, SetId)>>,
}

#[derive(Default)]
pub struct Compiled<'a> {
    /// The rules of each Node that has pods, by its name.
    pub nodes: BTreeMap<&'a str, NodeRules>,
    /// The namespaces that have exceeded their budget. Their pods are allowed nothing in the restricted directions.
    pub too_complex: BTreeSet<&'a str>,
}

struct Namespace<'a> {
    labels: &'a Labels,
    endpoints: Vec<&'a Endpoint>,
    /// The endpoints by the key and value of each of their labels.
    by_label: BTreeMap<&'a String, BTreeMap<&'a String, Vec<&'a Endpoint>>>,
    policies: Vec<&'a Policy>,
}

pub struct Cluster<'a> {
    namespaces: BTreeMap<&'a str, Namespace<'a>>,
}

impl<'a> Cluster<'a> {
    /// Leaves out the objects whose namespace is not in `labels` yet.
    pub fn new(
        labels: &'a [(String, Labels)],
        endpoints: &'a [Arc<Endpoint>],
        policies: &'a [Arc<Policy>],
    ) -> Self {
        let mut namespaces = BTreeMap::new();
        for (name, labels) in labels {
            namespaces.insert(
                name.as_str(),
                Namespace { labels, endpoints: Vec::new(), by_label: BTreeMap::new(), policies: Vec::new() },
            );
        }

        for endpoint in endpoints {
            namespaces.entry(&endpoint.namespace).and_modify(|namespace| namespace.add(endpoint));
        }
        for policy in policies {
            namespaces.entry(&policy.namespace).and_modify(|namespace| namespace.policies.push(policy));
        }
        Self { namespaces }
    }

    pub fn compile(&self) -> Compiled<'a> {
        let mut compiled = Compiled::default();
        let mut sets = Sets::default();
        let mut indexes_by_node = BTreeMap::new();

        for (name, namespace) in &self.namespaces {
            let allowed = Compiler::new(self, name, &mut sets).compile().unwrap_or_else(|TooComplex| {
                compiled.too_complex.insert(name);
                namespace.allow_nothing()
            });
            let may_reach_metadata =
                namespace.labels.get(METADATA_LABEL).is_some_and(|value| value == "true");

            for (pod, allowed) in namespace.endpoints.iter().zip(allowed) {
                let Some(node) = pod.node.as_deref() else { continue };
                let indexes = indexes_by_node.entry(node).or_default();
                let node = compiled.nodes.entry(node).or_default();
                let [ingress, egress] =
                    allowed.map(|allowed| Some(node.add_sets(&allowed?, &sets.all, indexes)));
                node.pods.insert(pod.uid.clone(), PodRules { ingress, egress, may_reach_metadata });
            }
        }
        compiled
    }

    fn search(&self, query: Query<'a>) -> Matches {
        match query.namespace {
            Some(name) => query.run(self.namespaces.get(name)),
            None => query.run(self.namespaces.values()),
        }
    }
}

/// The addresses of pods, by the number of the port that the query names.
type Matches = BTreeMap<Option<Ports>, BTreeSet<Ipv4Net>>;

impl Query<'_> {
    fn run<'n>(self, namespaces: impl IntoIterator<Item = &'n Namespace<'n>>) -> Matches {
        let mut matches = Matches::new();
        if self.port_name.is_none() {
            // The set exists while it is empty, so that the first pod changes no rule.
            matches.insert(None, BTreeSet::new());
        }

        for pod in namespaces.into_iter().flat_map(|namespace| namespace.select(self.peer)) {
            let Some(address) = pod.address else { continue };
            let ports = self.port_name.and_then(|(name, protocol)| pod.port_named(name, protocol));
            if self.port_name.is_none() || ports.is_some() {
                matches.entry(ports).or_default().insert(address.into());
            }
        }
        matches
    }
}

impl Sets<'_> {
    fn add(&mut self, ranges: Vec<Ipv4Net>) -> SetId {
        self.all.push(Arc::new(ranges));
        self.all.len() - 1
    }
}

/// Compiles the policies of one namespace.
struct Compiler<'a, 'c> {
    cluster: &'c Cluster<'a>,
    name: &'a str,
    own: &'c Namespace<'a>,
    sets: &'c mut Sets<'a>,
    budget: Budget<'a>,
    /// The queries that the budget has paid for, with the number of rules that each use is charged.
    paid: BTreeMap<Query<'a>, usize>,
    block_sets: BTreeMap<Vec<Ipv4Net>, SetId>,
}

impl<'a, 'c> Compiler<'a, 'c> {
    fn new(cluster: &'c Cluster<'a>, name: &'a str, sets: &'c mut Sets<'a>) -> Self {
        let own = &cluster.namespaces[name];
        Self {
            cluster,
            name,
            own,
            sets,
            budget: Budget::default(),
            paid: BTreeMap::new(),
            block_sets: BTreeMap::new(),
        }
    }

    /// Returns the ingress and the egress of each endpoint.
    fn compile(mut self) -> Result<Vec<[Allowed; 2]>, TooComplex> {
        let Namespace { endpoints, policies, .. } = self.own;
        let comparisons: usize = policies.iter().map(|policy| policy.pods.size()).sum();
        self.budget.spend_steps(endpoints.len() * comparisons)?;

        // Pods with the same policies and port names share one result.
        let mut shared = BTreeMap::new();
        let mut results = Vec::new();
        for pod in endpoints {
            let (indexes, policies): (Vec<_>, Vec<&Policy>) =
                policies.iter().enumerate().filter(|(_, policy)| policy.pods.matches(&pod.labels)).unzip();

            let allowed = match shared.entry((indexes, &pod.named_ports)) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let [ingress, egress] =
                        DIRECTIONS.map(|direction| self.allowed(pod, &policies, direction));
                    entry.insert([ingress?, egress?])
                }
            };
            results.push(allowed.clone());
        }
        Ok(results)
    }

    fn allowed(
        &mut self,
        pod: &Endpoint,
        policies: &[&'a Policy],
        direction: Direction,
    ) -> Result<Allowed, TooComplex> {
        let rules: Vec<_> = policies.iter().filter_map(|policy| policy.rules.get(&direction)).collect();
        if rules.is_empty() {
            return Ok(None);
        }

        let mut blocks: BTreeMap<_, Vec<Ipv4Net>> = BTreeMap::new();
        let mut queries = BTreeSet::new();
        for (peer, port) in rules.into_iter().flatten().flat_map(PolicyRule::pairs) {
            self.budget.spend_steps(peer.size() * STEPS_PER_INSERT + pod.named_ports.len())?;

            // A name refers to a port of the connection's destination.
            let (ports, port_name) = match (port, direction) {
                (Port::All, _) => (None, None),
                (Port::Range(ports), _) => (Some(*ports), None),
                (Port::Named(name, protocol), Direction::Egress) => (None, Some((name.as_str(), *protocol))),
                (Port::Named(name, protocol), Direction::Ingress) => match pod.port_named(name, *protocol) {
                    None => continue,
                    ports => (ports, None),
                },
            };

            if let (Peer::Addresses(ranges), None) = (peer, port_name) {
                blocks.entry(ports).or_default().extend(ranges);
            } else {
                let namespace = matches!(peer, Peer::Pods { namespaces: None, .. }).then_some(self.name);
                queries.insert((ports, Query { namespace, peer, port_name }));
            }
            if blocks.len() + queries.len() > MAX_RULES_PER_POD {
                return Err(TooComplex);
            }
        }

        let mut allowed = Vec::new();
        for (ports, ranges) in blocks {
            allowed.push((ports, self.block_set(Ipv4Net::aggregate(&ranges))?));
        }
        for (ports, query) in queries {
            self.pay_for(query)?;
            allowed.extend(self.pod_sets(query).iter().map(|(named, set)| (named.or(ports), *set)));
        }
        Ok(Some(allowed.into()))
    }

    /// Returns the set for one rule with the ranges of `ipBlock` peers.
    fn block_set(&mut self, ranges: Vec<Ipv4Net>) -> Result<SetId, TooComplex> {
        self.budget.spend_size(OBJECT_SIZE)?;
        if let Some(set) = self.block_sets.get(&ranges) {
            return Ok(*set);
        }

        self.budget.spend_size(OBJECT_SIZE + ranges.len())?;
        let set = self.sets.add(ranges.clone());
        self.block_sets.insert(ranges, set);
        Ok(set)
    }

    /// Charges for one use of a query. Of its matches, only the namespace's own pods count.
    fn pay_for(&mut self, query: Query<'a>) -> Result<(), TooComplex> {
        if let Entry::Vacant(entry) = self.paid.entry(query) {
            if query.namespace.is_none() {
                self.budget.spend_cluster_search(query.peer)?;
            }
            self.budget.spend_steps(self.own.endpoints.len() * query.peer.size())?;

            let matches = query.run([self.own]);
            self.budget.spend_size(matches.values().map(|set| OBJECT_SIZE + set.len()).sum())?;
            entry.insert(matches.len().max(1));
        }
        self.budget.spend_size(self.paid[&query] * OBJECT_SIZE)
    }

    fn pod_sets(&mut self, query: Query<'a>) -> &[(Option<Ports>, SetId)] {
        if !self.sets.by_query.contains_key(&query) {
            let matches = self.cluster.search(query).into_iter();
            let added =
                matches.map(|(ports, addresses)| (ports, self.sets.add(Vec::from_iter(addresses)))).collect();
            self.sets.by_query.insert(query, added);
        }
        &self.sets.by_query[&query]
    }
}

impl<'a> Namespace<'a> {
    fn add(&mut self, endpoint: &'a Endpoint) {
        self.endpoints.push(endpoint);
        for (key, value) in &endpoint.labels {
            self.by_label.entry(key).or_default().entry(value).or_default().push(endpoint);
        }
    }

    fn select(&self, peer: &Peer) -> Vec<&'a Endpoint> {
        match peer {
            Peer::Addresses(ranges) => {
                let is_inside = |address| ranges.iter().any(|range| range.contains(&address));
                self.endpoints.iter().copied().filter(|pod| pod.address.is_some_and(is_inside)).collect()
            }
            Peer::Pods { namespaces: Some(namespaces), .. } if !namespaces.matches(self.labels) => Vec::new(),
            Peer::Pods { pods, .. } => {
                self.candidates(pods).iter().copied().filter(|pod| pods.matches(&pod.labels)).collect()
            }
        }
    }

    /// The endpoints that have the first label that `selector` requires, or all.
    fn candidates(&self, selector: &Selector) -> &[&'a Endpoint] {
        let Some((key, value)) = selector.required_labels().next() else { return &self.endpoints };
        self.by_label.get(key).and_then(|values| values.get(value)).map_or(&[], Vec::as_slice)
    }

    /// Closes each direction that any policy restricts, because even matching the pods may be too costly.
    fn allow_nothing(&self) -> Vec<[Allowed; 2]> {
        let is_restricted =
            |direction| self.policies.iter().any(|policy| policy.rules.contains_key(&direction));
        vec![DIRECTIONS.map(|direction| is_restricted(direction).then(Arc::default)); self.endpoints.len()]
    }
}

impl NodeRules {
    /// Adds the sets that are not in `indexes` yet, and returns the rules that refer to them.
    fn add_sets(
        &mut self,
        allowed: &[(Option<Ports>, SetId)],
        sets: &[AddressSet],
        indexes: &mut BTreeMap<SetId, usize>,
    ) -> Vec<Rule> {
        let rules = allowed.iter().map(|&(ports, set)| {
            let peers = *indexes.entry(set).or_insert_with(|| {
                self.sets.push(Arc::clone(&sets[set]));
                self.sets.len() - 1
            });
            Rule { peers, ports }
        });
        rules.collect()
    }
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;
    use castrum_kube_runtime::sockets::DNS_ADDRESS;

    use super::*;

    fn pod(namespace: &str, app: &str, number: u8, phase: &str) -> Option<Endpoint> {
        Endpoint::from_pod(&from_yaml(&format!(
            "metadata: {{uid: {namespace}-{app}, namespace: {namespace}, labels: {{app: {app}}}}}\n\
             spec: {{nodeName: node, containers: [{{name: main, ports: [{{name: http, containerPort: 80{number}}}]}}]}}\n\
             status: {{phase: {phase}, podIP: 10.0.0.{number}}}"
        )))
    }

    /// The ingress and egress rules of the pod `web` in `shop`, under policies with these specs.
    fn rules_of_web(specs: &[&str]) -> [String; 2] {
        let namespaces = ["shop", "other", "kube-system"]
            .map(|name| (name.to_owned(), Labels::from([("name".into(), name.into())])));
        let pods = [
            pod("shop", "web", 10, "Running"),
            pod("shop", "db", 20, "Running"),
            pod("shop", "job", 30, "Succeeded"),
            pod("other", "db", 40, "Running"),
            Some(Endpoint::dns(DNS_ADDRESS)),
        ];
        let pods: Vec<_> = pods.into_iter().flatten().map(Arc::new).collect();
        let policy = |spec| from_yaml(&format!("{{metadata: {{namespace: shop}}, spec: {{{spec}}}}}"));
        let policies: Vec<_> =
            specs.iter().map(|spec| Arc::new(Policy::from_object(&policy(spec)).unwrap())).collect();

        let node = &Cluster::new(&namespaces, &pods, &policies).compile().nodes["node"];
        assert_eq!(
            node.pods["other-db"],
            PodRules { ingress: None, egress: None, may_reach_metadata: false }
        );
        let describe = |rule: &Rule| {
            let ports =
                rule.ports.map(|ports| format!(" {} {}-{}", ports.protocol.name(), ports.first, ports.last));
            format!("{:?}{}", node.sets[rule.peers], ports.unwrap_or_default())
        };
        let web = &node.pods["shop-web"];
        [&web.ingress, &web.egress].map(|rules| match rules {
            Some(rules) => rules.iter().map(describe).collect::<Vec<_>>().join("; "),
            None => "unrestricted".to_owned(),
        })
    }

    #[test]
    fn policy_restricts_only_its_pods_and_directions() {
        assert_eq!(
            rules_of_web(&["podSelector: {}, policyTypes: [Egress], ingress: [{}]"]),
            ["unrestricted", ""]
        );
        assert_eq!(
            rules_of_web(&["podSelector: {matchLabels: {app: db}}, policyTypes: [Ingress]"])[0],
            "unrestricted"
        );
    }

    #[test]
    fn peers_and_ports_resolve_as_the_api_describes() {
        let cases = [
            ("{}", "[0.0.0.0/0]"),
            ("{from: [{podSelector: {}}]}", "[10.0.0.10/32, 10.0.0.20/32]"),
            ("{from: [{podSelector: {matchLabels: {app: absent}}}]}", "[]"),
            ("{from: [{namespaceSelector: {matchLabels: {name: other}}}]}", "[10.0.0.40/32]"),
            (
                "{from: [{namespaceSelector: {}, podSelector: {matchLabels: {app: db}}}]}",
                "[10.0.0.20/32, 10.0.0.40/32]",
            ),
            (
                "{from: [{podSelector: {matchExpressions: [{key: absent, operator: NotIn, values: [a]}]}}]}",
                "[10.0.0.10/32, 10.0.0.20/32]",
            ),
            (
                "{from: [{ipBlock: {cidr: 10.0.0.9/24, except: [10.0.0.64/26]}}]}",
                "[10.0.0.0/26, 10.0.0.128/25]",
            ),
            ("{from: [{ipBlock: {cidr: 0.0.0.0/0, except: [0.0.0.0/2]}}]}", "[64.0.0.0/2, 128.0.0.0/1]"),
            ("{from: [{ipBlock: {cidr: '::/0'}}]}", ""),
            (
                "{ports: [{port: 1, endPort: 9}, {protocol: UDP}]}",
                "[0.0.0.0/0] tcp 1-9; [0.0.0.0/0] udp 0-65535",
            ),
            ("{ports: [{port: http}]}", "[0.0.0.0/0] tcp 8010-8010"),
            ("{ports: [{port: http, protocol: UDP}]}", ""),
        ];
        for (rule, expected) in cases {
            let [ingress, _] =
                rules_of_web(&[&format!("podSelector: {{}}, policyTypes: [Ingress], ingress: [{rule}]")]);
            assert_eq!(ingress, expected, "{rule}");
        }
    }

    #[test]
    fn policy_beyond_the_budget_allows_nothing() {
        let except: Vec<_> = (0..=255).map(|first| format!("{first}.0.0.1/32")).collect();
        let with_ports = |count: u16| {
            let ports: Vec<_> = (1..=count).map(|port| format!("{{port: {port}}}")).collect();
            let rule = format!(
                "from: [{{ipBlock: {{cidr: 0.0.0.0/0, except: {except:?}}}}}], ports: [{}]",
                ports.join(", ")
            );
            rules_of_web(&[&format!("podSelector: {{}}, policyTypes: [Ingress], ingress: [{{{rule}}}]")])
        };
        assert_ne!(with_ports(2)[0], "");
        assert_eq!(with_ports(1000), ["", "unrestricted"]);
    }

    #[test]
    fn egress_policies_add_up_and_use_the_port_names_of_each_destination() {
        let [_, egress] = rules_of_web(&[
            "podSelector: {}, policyTypes: [Egress], egress: [{ports: [{port: dns, protocol: UDP}]}]",
            "podSelector: {}, policyTypes: [Egress], \
             egress: [{to: [{namespaceSelector: {}, podSelector: {matchLabels: {app: db}}}], ports: [{port: http}]}]",
        ]);
        assert_eq!(
            egress,
            "[169.254.20.10/32] udp 53-53; [10.0.0.20/32] tcp 8020-8020; [10.0.0.40/32] tcp 8040-8040"
        );
    }

    /// The rules of the node on which `shop` runs its `services`, each with one egress rule, and the namespaces that are
    /// cut off. The namespace `other` has `others` pods elsewhere, each with its own number for the port `http`.
    fn compile_shop(services: u8, others: u16, rule: impl Fn(u8) -> String) -> (NodeRules, String) {
        let namespaces = ["shop", "other"].map(|name| (name.to_owned(), Labels::new()));
        let own = (0..services).filter_map(|index| pod("shop", &format!("app{index}"), index, "Running"));
        let others = (0..others).map(|index| Endpoint {
            namespace: "other".to_owned(),
            address: Some((0x0a01_0000 + 3 * u32::from(index)).into()),
            named_ports: vec![("http".to_owned(), Ports::new(Protocol::Tcp, index..=index))],
            ..Endpoint::default()
        });
        let pods: Vec<_> = own.chain(others).map(Arc::new).collect();

        let policies = (0..services).map(|index| {
            let policy = from_yaml(&format!(
                "metadata: {{namespace: shop}}\n\
                 spec: {{podSelector: {{matchLabels: {{app: app{index}}}}}, policyTypes: [Egress], egress: [{{{}}}]}}",
                rule(index)
            ));
            Arc::new(Policy::from_object(&policy).unwrap())
        });
        let policies: Vec<_> = policies.collect();

        let mut compiled = Cluster::new(&namespaces, &pods, &policies).compile();
        (compiled.nodes.remove("node").unwrap(), compiled.too_complex.into_iter().collect())
    }

    #[test]
    fn pods_of_other_namespaces_only_add_elements_to_one_shared_set() {
        let rule =
            |index| format!("to: [{{namespaceSelector: {{}}}}, {{ipBlock: {{cidr: 192.0.2.{index}/32}}}}]");
        let (alone, _) = compile_shop(50, 0, rule);
        let (crowded, cut_off) = compile_shop(50, 5000, rule);

        assert_eq!(cut_off, "");
        assert_eq!(crowded.pods, alone.pods);
        assert_eq!(crowded.sets.iter().map(|set| set.len()).sum::<usize>(), 5000 + 50 + 50);
    }

    #[test]
    fn port_numbers_of_other_namespaces_cut_no_pod_off() {
        assert_eq!(compile_shop(5, 5000, |_| "ports: [{port: http}]".to_owned()).1, "");
    }

    #[test]
    fn only_selectors_that_can_match_the_same_pods_are_limited() {
        let rule = |label: String| {
            format!("to: [{{namespaceSelector: {{}}, podSelector: {{matchLabels: {{{label}}}}}}}]")
        };
        assert_eq!(compile_shop(100, 0, |index| rule(format!("key: value{index}"))).1, "");
        assert_eq!(compile_shop(100, 0, |index| rule(format!("key{index}: value"))).1, "shop");
    }
}
