//! Predicts whether the scheduler would accept a pod on a Node. The scheduler has no API for that question.
//!
//! This covers the default filters of <https://kubernetes.io/docs/reference/scheduling/config/#scheduling-plugins>.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use castrum_model::volumes::Resources;
use k8s_openapi::api::core::v1::{
    Container, Namespace, Node, NodeSelector, NodeSelectorRequirement, Pod, PodAffinityTerm, PodSpec, Taint,
    Toleration, TopologySpreadConstraint,
};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};

use crate::pods::{is_ready, is_running};
use crate::quantity::parse_millis;

type Labels = BTreeMap<String, String>;
type Quantities = BTreeMap<String, Quantity>;
/// The values of a topology key.
type Domains<'a> = BTreeSet<&'a str>;

/// Nodes and the pods on them. A Node is identified by the index that [`Self::add_node`] returns.
pub struct Cluster<'a> {
    namespaces: BTreeMap<&'a str, &'a Labels>,
    hosts: Vec<Host<'a>>,
    /// A rule is evaluated once for each set of replicas, and not for each pod.
    replicas: HashMap<(&'a str, &'a Labels), Vec<Replicas<'a>>>,
}

struct Host<'a> {
    node: &'a Node,
    pods: Vec<&'a Pod>,
    /// Whether the Node and its pods count for the rules of pods on other Nodes.
    is_present: bool,
}

/// Pods with the same namespace, labels and anti-affinity.
struct Replicas<'a> {
    sample: &'a Pod,
    /// One entry for each pod.
    hosts: Vec<usize>,
}

/// The rules of one pod, evaluated against the other pods. They are outdated once the cluster changes.
pub struct Filters<'a> {
    pod: &'a Pod,
    /// By topology key.
    forbidden: BTreeMap<&'a str, Domains<'a>>,
    required: Vec<(&'a str, Domains<'a>)>,
    spreads: Vec<Spread<'a>>,
}

struct Spread<'a> {
    constraint: &'a TopologySpreadConstraint,
    /// The number of matching pods in each domain, and the smallest of these.
    counts: BTreeMap<&'a str, i32>,
    least: i32,
}

/// Why a pod cannot run on a Node, as the predicate of a sentence about the Node.
#[derive(Debug, Clone, Copy, derive_more::Display)]
pub enum Objection<'a> {
    #[display("has the taint {_0}")]
    Taint(&'a str),
    #[display("has no {_0}")]
    Device(&'a str),
    #[display("does not satisfy the {rule} of {pod}")]
    Rule { rule: &'static str, pod: &'a str },
}

impl<'a> Cluster<'a> {
    pub fn new(namespaces: &'a [Namespace]) -> Self {
        let namespaces = namespaces.iter().map(|object| (name(&object.metadata), labels(&object.metadata)));
        Self { namespaces: namespaces.collect(), hosts: Vec::new(), replicas: HashMap::new() }
    }

    pub fn add_node(&mut self, node: &'a Node) -> usize {
        self.hosts.push(Host { node, pods: Vec::new(), is_present: true });
        self.hosts.len() - 1
    }

    pub fn set_present(&mut self, host: usize, is_present: bool) {
        self.hosts[host].is_present = is_present;
    }

    pub fn node(&self, host: usize) -> &'a Node {
        self.hosts[host].node
    }

    pub fn pods(&self, host: usize) -> &[&'a Pod] {
        &self.hosts[host].pods
    }

    pub fn place(&mut self, pod: &'a Pod, host: usize) {
        self.hosts[host].pods.push(pod);
        self.replicas_of(pod).hosts.push(host);
    }

    /// Undoes the last [`Self::place`] on `host`, and returns its pod.
    pub fn unplace_last(&mut self, host: usize) -> Option<&'a Pod> {
        let pod = self.hosts[host].pods.pop()?;
        let hosts = &mut self.replicas_of(pod).hosts;
        hosts.remove(hosts.iter().rposition(|other| *other == host)?);
        Some(pod)
    }

    fn replicas_of(&mut self, pod: &'a Pod) -> &mut Replicas<'a> {
        let sets = self.replicas.entry((namespace(&pod.metadata), labels(&pod.metadata))).or_default();
        let known = sets.iter().position(|set| anti_affinity_terms(set.sample) == anti_affinity_terms(pod));
        let index = known.unwrap_or_else(|| {
            sets.push(Replicas { sample: pod, hosts: Vec::new() });
            sets.len() - 1
        });
        &mut sets[index]
    }

    /// `companions` are the pods that are scheduled together with `pod`, including itself. They can meet its affinity.
    pub fn filters(&self, pod: &'a Pod, companions: &[&Pod]) -> Filters<'a> {
        // Anti-affinity applies in both directions.
        let mut forbidden: BTreeMap<_, Domains<'a>> = BTreeMap::new();
        for set in self.replicas.values().flatten() {
            for (owner, subject) in [(pod, set.sample), (set.sample, pod)] {
                let terms = anti_affinity_terms(owner).into_iter().flatten();
                for term in terms.filter(|term| self.term_selects(term, owner, subject)) {
                    let key = term.topology_key.as_str();
                    forbidden.entry(key).or_default().extend(self.domains(set, key));
                }
            }
        }

        let required = affinity_terms(pod).into_iter().flatten().filter_map(|term| {
            let key = term.topology_key.as_str();
            let partners =
                self.replicas.values().flatten().filter(|set| self.term_selects(term, pod, set.sample));
            let domains: Domains<'a> = partners.flat_map(|set| self.domains(set, key)).collect();
            let is_first =
                domains.is_empty() && companions.iter().any(|other| self.term_selects(term, pod, other));
            (!is_first).then_some((key, domains))
        });

        let constraints = pod.spec.iter().flat_map(|spec| spec.topology_spread_constraints.iter().flatten());
        let spreads = constraints
            .filter(|constraint| constraint.when_unsatisfiable == "DoNotSchedule")
            .map(|constraint| self.spread(pod, constraint));
        Filters { pod, forbidden, required: required.collect(), spreads: spreads.collect() }
    }

    /// Ignores CPU, memory and temporary taints.
    pub fn objection(&self, filters: &Filters<'a>, host: usize) -> Option<Objection<'a>> {
        let Filters { pod, forbidden, required, spreads } = filters;
        let Host { node, pods: neighbours, .. } = &self.hosts[host];
        let spec = pod.spec.as_ref()?;
        if let Some(taint) = taints(node).find(|taint| !is_temporary(taint) && !is_tolerated(taint, spec)) {
            return Some(Objection::Taint(&taint.key));
        }
        if let Some(resource) = missing_device(spec, node) {
            return Some(Objection::Device(resource));
        }

        let is_in =
            |key: &str, domains: &Domains<'_>| label(node, key).is_some_and(|own| domains.contains(own));
        let is_taken = |port| neighbours.iter().any(|other| host_ports(other).any(|used| used == port));
        let rule = if !matches_node_rules(spec, node) {
            "node selector or affinity"
        } else if host_ports(pod).any(is_taken) {
            "host ports"
        } else if forbidden.iter().any(|(key, domains)| is_in(key, domains)) {
            "pod anti-affinity"
        } else if !required.iter().all(|(key, domains)| is_in(key, domains)) {
            "pod affinity"
        } else if spreads.iter().any(|spread| spread.is_exceeded_on(node)) {
            "topology spread constraints"
        } else {
            return None;
        };
        Some(Objection::Rule { rule, pod: name(&pod.metadata) })
    }

    /// The domain of each pod in `set`.
    fn domains(&self, set: &Replicas<'a>, key: &str) -> impl Iterator<Item = &'a str> {
        let hosts = set.hosts.iter().map(|host| &self.hosts[*host]);
        hosts.filter(|host| host.is_present).filter_map(move |host| label(host.node, key))
    }

    fn term_selects(&self, term: &PodAffinityTerm, owner: &Pod, subject: &Pod) -> bool {
        let home = namespace(&subject.metadata);
        let listed = term.namespaces.as_deref().unwrap_or_default();
        let is_in_scope = if listed.is_empty() && term.namespace_selector.is_none() {
            namespace(&owner.metadata) == home
        } else {
            let home_labels = self.namespaces.get(home);
            listed.iter().any(|listed| listed == home)
                || home_labels.is_some_and(|labels| selects(term.namespace_selector.as_ref(), labels))
        };
        is_in_scope && selects(term.label_selector.as_ref(), labels(&subject.metadata))
    }

    fn spread(&self, pod: &Pod, constraint: &'a TopologySpreadConstraint) -> Spread<'a> {
        let key = constraint.topology_key.as_str();
        let honours_taints = constraint.node_taints_policy.as_deref() == Some("Honor");
        let is_eligible = |node: &Node| {
            pod.spec.as_ref().is_some_and(|spec| {
                matches_node_rules(spec, node)
                    && (!honours_taints || taints(node).all(|taint| is_tolerated(taint, spec)))
            })
        };
        let eligible = self.hosts.iter().filter(|host| host.is_present && is_eligible(host.node));
        let mut counts: BTreeMap<_, _> =
            eligible.filter_map(|host| Some((label(host.node, key)?, 0))).collect();

        let matching = self.replicas.iter().filter(|((home, labels), _)| {
            *home == namespace(&pod.metadata) && selects(constraint.label_selector.as_ref(), labels)
        });
        for domain in matching.flat_map(|(_, sets)| sets).flat_map(|set| self.domains(set, key)) {
            counts.entry(domain).and_modify(|count| *count += 1);
        }
        Spread { constraint, least: counts.values().min().copied().unwrap_or(0), counts }
    }
}

impl Spread<'_> {
    /// A Node that is not present yet may begin a new domain.
    fn is_exceeded_on(&self, node: &Node) -> bool {
        let Some(domain) = label(node, &self.constraint.topology_key) else { return true };
        self.counts.get(domain).is_some_and(|own| own + 1 - self.least > self.constraint.max_skew)
    }
}

pub fn name(metadata: &ObjectMeta) -> &str {
    metadata.name.as_deref().unwrap_or_default()
}

pub fn namespace(metadata: &ObjectMeta) -> &str {
    metadata.namespace.as_deref().unwrap_or_default()
}

pub fn labels(metadata: &ObjectMeta) -> &Labels {
    static NONE: Labels = Labels::new();
    metadata.labels.as_ref().unwrap_or(&NONE)
}

pub fn label<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    labels(&node.metadata).get(key).map(String::as_str)
}

pub fn taints(node: &Node) -> impl Iterator<Item = &Taint> {
    node.spec.iter().flat_map(|spec| spec.taints.iter().flatten())
}

/// Parses `KEY[=VALUE]:EFFECT`.
pub fn parse_taint(text: &str) -> Option<Taint> {
    let (rest, effect) = text.rsplit_once(':')?;
    let (key, value) = rest.split_once('=').unwrap_or((rest, ""));
    let value = (!value.is_empty()).then(|| value.to_owned());
    Some(Taint { key: key.to_owned(), value, effect: effect.to_owned(), time_added: None })
}

pub fn is_node_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

pub fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))
}

/// A missing selector matches nothing, and an empty one everything.
pub fn selects(selector: Option<&LabelSelector>, labels: &Labels) -> bool {
    selector.is_some_and(|selector| {
        let mut expressions = selector.match_expressions.iter().flatten();
        selector.match_labels.iter().flatten().all(|(key, value)| labels.get(key) == Some(value))
            && expressions.all(|rule| meets(&rule.operator, rule.values.as_deref(), labels.get(&rule.key)))
    })
}

fn affinity_terms(pod: &Pod) -> Option<&Vec<PodAffinityTerm>> {
    let rules = pod.spec.as_ref()?.affinity.as_ref()?.pod_affinity.as_ref()?;
    rules.required_during_scheduling_ignored_during_execution.as_ref()
}

fn anti_affinity_terms(pod: &Pod) -> Option<&Vec<PodAffinityTerm>> {
    let rules = pod.spec.as_ref()?.affinity.as_ref()?.pod_anti_affinity.as_ref()?;
    rules.required_during_scheduling_ignored_during_execution.as_ref()
}

fn host_ports(pod: &Pod) -> impl Iterator<Item = (i32, Option<&String>)> {
    let containers = pod.spec.iter().flat_map(|spec| {
        let sidecars = spec.init_containers.iter().flatten().filter(|container| is_sidecar(container));
        sidecars.chain(&spec.containers)
    });
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    ports.filter_map(|port| Some((port.host_port?, port.protocol.as_ref())))
}

/// Kubernetes sets such a taint while a Node starts, is cordoned or is short of a resource. A new machine does not inherit it.
pub fn is_temporary(taint: &Taint) -> bool {
    taint.key.starts_with("node.") && taint.key.contains(".kubernetes.io/")
}

fn is_tolerated(taint: &Taint, spec: &PodSpec) -> bool {
    let tolerates = |toleration: &Toleration| {
        toleration.effect.as_ref().is_none_or(|effect| *effect == taint.effect)
            && toleration.key.as_ref().is_none_or(|key| *key == taint.key)
            && (toleration.operator.as_deref() == Some("Exists") || toleration.value == taint.value)
    };
    taint.effect == "PreferNoSchedule" || spec.tolerations.iter().flatten().any(tolerates)
}

fn matches_node_rules(spec: &PodSpec, node: &Node) -> bool {
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required =
        affinity.and_then(|rules| rules.required_during_scheduling_ignored_during_execution.as_ref());
    required.is_none_or(|selector| matches_selector(selector, node))
        && spec.node_selector.iter().flatten().all(|(key, value)| label(node, key) == Some(value))
}

/// A term without rules matches no Node.
pub fn matches_selector(selector: &NodeSelector, node: &Node) -> bool {
    let holds = |rule: &NodeSelectorRequirement, value| meets(&rule.operator, rule.values.as_deref(), value);
    selector.node_selector_terms.iter().any(|term| {
        let is_empty = term.match_expressions.iter().chain(&term.match_fields).all(Vec::is_empty);
        let mut expressions = term.match_expressions.iter().flatten();
        !is_empty
            && expressions.all(|rule| holds(rule, labels(&node.metadata).get(&rule.key)))
            && term.match_fields.iter().flatten().all(|rule| holds(rule, node.metadata.name.as_ref()))
    })
}

fn meets(operator: &str, values: Option<&[String]>, value: Option<&String>) -> bool {
    let values = values.unwrap_or_default();
    let number = |text: Option<&String>| text?.parse::<i64>().ok();
    let numbers = number(value).zip(number(values.first()));
    match operator {
        "In" => value.is_some_and(|value| values.contains(value)),
        "NotIn" => value.is_none_or(|value| !values.contains(value)),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => numbers.is_some_and(|(value, bound)| value > bound),
        "Lt" => numbers.is_some_and(|(value, bound)| value < bound),
        _ => false,
    }
}

fn is_sidecar(init_container: &Container) -> bool {
    init_container.restart_policy.as_deref() == Some("Always")
}

pub fn container_requests(container: &Container) -> Option<&Quantities> {
    container.resources.as_ref()?.requests.as_ref()
}

/// A requested resource, such as a GPU or huge pages, of which an existing Node has none.
fn missing_device<'a>(spec: &'a PodSpec, node: &Node) -> Option<&'a String> {
    let offered = node.status.as_ref()?.allocatable.as_ref()?;
    let mut requested = spec.containers.iter().filter_map(container_requests).flatten();
    let missing = requested
        .find(|(name, amount)| amount.0 != "0" && offered.get(*name).is_none_or(|offer| offer.0 == "0"));
    missing.map(|(name, _)| name)
}

/// Sidecars run beside the containers, and other init containers before them. `disk_bytes` is the ephemeral storage.
pub fn requests(pod: &Pod) -> Resources {
    let mut running = Resources { pods: 1, ..Resources::default() };
    let mut peak = Resources::default();
    let Some(spec) = &pod.spec else { return running };
    for container in spec.init_containers.iter().flatten() {
        let total = running.plus(resources(container_requests(container)));
        peak = peak.combine(total, u64::max);
        if is_sidecar(container) {
            running = total;
        }
    }
    // The API accepts no request of the whole pod that is below that of its containers.
    let whole_pod = resources(spec.resources.as_ref().and_then(|own| own.requests.as_ref()));
    let containers = spec.containers.iter().map(|container| resources(container_requests(container)));
    let total =
        containers.fold(running, Resources::plus).combine(peak, u64::max).combine(whole_pod, u64::max);
    total.plus(resources(spec.overhead.as_ref()))
}

pub fn allocatable(node: &Node) -> Resources {
    resources(node.status.as_ref().and_then(|status| status.allocatable.as_ref()))
}

fn resources(quantities: Option<&Quantities>) -> Resources {
    let millis = |name| quantities.and_then(|all| parse_millis(&all.get(name)?.0)).unwrap_or(0);
    Resources {
        disk_bytes: millis("ephemeral-storage") / 1000,
        cpu_millis: millis("cpu"),
        memory_bytes: millis("memory") / 1000,
        pods: millis("pods") / 1000,
    }
}

/// `NAMESPACE/NAME` of a budget that does not let all `pods` be down at once. Evicting them one by one would find that out only
/// after the first has stopped. See <https://kubernetes.io/docs/tasks/run-application/configure-pdb/>.
pub fn blocking_budget(budgets: &[PodDisruptionBudget], pods: &[&Pod]) -> Option<String> {
    budgets.iter().find_map(|budget| {
        let covered = pods.iter().filter(|pod| {
            covers(budget, pod) && is_running(pod) && pod.metadata.deletion_timestamp.is_none()
        });
        let (ready, unready): (Vec<&Pod>, Vec<&Pod>) = covered.copied().partition(|pod| is_ready(pod));

        let status = budget.status.as_ref();
        let protects_unready = status.is_some_and(|status| status.current_healthy < status.desired_healthy)
            && budget.spec.as_ref()?.unhealthy_pod_eviction_policy.as_deref() != Some("AlwaysAllow");
        let allowed = status.and_then(|status| usize::try_from(status.disruptions_allowed).ok()).unwrap_or(0);
        (ready.len() > allowed || (protects_unready && !unready.is_empty()))
            .then(|| format!("{}/{}", namespace(&budget.metadata), name(&budget.metadata)))
    })
}

pub fn covers(budget: &PodDisruptionBudget, pod: &Pod) -> bool {
    budget.metadata.namespace == pod.metadata.namespace
        && selects(budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()), labels(&pod.metadata))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from_yaml<T: serde::de::DeserializeOwned>(text: &str) -> T {
        serde_saphyr::from_str(text).unwrap()
    }

    /// The Nodes that accept a pod with `spec`, while another replica runs on `a`.
    fn accepting(spec: &str) -> String {
        let nodes: Vec<Node> = from_yaml(
            "
- metadata: {name: a, labels: {host: a, zone: east}}
- {metadata: {name: b, labels: {host: b, zone: east, size: '4'}}, status: {allocatable: {gpu: '0'}}}
- metadata: {name: c, labels: {host: c, zone: west}}
- {metadata: {name: d}, spec: {taints: [{key: gpu, effect: NoSchedule}]}}",
        );
        let spec = spec.replace("REQUIRED", "requiredDuringSchedulingIgnoredDuringExecution");
        let [pod, replica]: [Pod; 2] = [&spec, "containers: [{ports: [{hostPort: 80}]}]"]
            .map(|spec: &str| from_yaml(&format!("metadata: {{labels: {{app: db}}}}\nspec: {{{spec}}}")));
        let mut cluster = Cluster::new(&[]);
        let hosts: Vec<_> = nodes.iter().map(|node| cluster.add_node(node)).collect();
        cluster.place(&replica, hosts[0]);

        let filters = cluster.filters(&pod, &[&pod]);
        let accepting = hosts.into_iter().filter(|host| cluster.objection(&filters, *host).is_none());
        accepting.map(|host| name(&nodes[host].metadata)).collect()
    }

    #[test]
    fn budget_must_allow_all_pods_of_a_volume_to_stop() {
        let pod: Pod = from_yaml(
            "{metadata: {namespace: shop}, status: {phase: Running, conditions: [{type: Ready, status: 'True'}]}}",
        );
        let budgets: Vec<_> = from_yaml(
            "
- {metadata: {namespace: other, name: all}, spec: {selector: {}}}
- {metadata: {namespace: shop, name: web}, spec: {selector: {}}, status: {disruptionsAllowed: 1}}",
        );
        assert_eq!(blocking_budget(&budgets, &[&pod]), None);
        assert_eq!(blocking_budget(&budgets, &[&pod, &pod]).unwrap(), "shop/web");
    }

    #[test]
    fn each_filter_excludes_its_nodes() {
        for (spec, expected) in [
            ("", "abc"),
            ("tolerations: [{operator: Exists}]", "abcd"),
            ("tolerations: [{key: gpu, effect: NoExecute}]", "abc"),
            ("nodeSelector: {zone: west}", "c"),
            ("containers: [{ports: [{hostPort: 80}]}]", "bc"),
            ("initContainers: [{restartPolicy: Always, ports: [{hostPort: 80}]}]", "bc"),
            ("affinity: {nodeAffinity: {REQUIRED: {nodeSelectorTerms: [{}]}}}", ""),
            ("containers: [{resources: {requests: {gpu: '1'}}}]", "ac"),
            (
                "affinity: {nodeAffinity: {REQUIRED: {nodeSelectorTerms: [\
                 {matchExpressions: [{key: size, operator: Gt, values: ['3']}]}, {matchFields: [{operator: In, values: [c]}]}]}}}",
                "bc",
            ),
            ("affinity: {podAntiAffinity: {REQUIRED: [{topologyKey: host, labelSelector: {}}]}}", "bc"),
            (
                "affinity: {podAntiAffinity: {REQUIRED: [{topologyKey: host, labelSelector: {}, namespaces: [x]}]}}",
                "abc",
            ),
            ("affinity: {podAffinity: {REQUIRED: [{topologyKey: zone, labelSelector: {}}]}}", "ab"),
            (
                "topologySpreadConstraints: [{topologyKey: zone, maxSkew: 1, whenUnsatisfiable: DoNotSchedule, labelSelector: {}}]",
                "c",
            ),
        ] {
            assert_eq!(accepting(spec), expected, "{spec}");
        }
    }

    #[test]
    fn request_of_the_whole_pod_includes_its_containers() {
        let pod = from_yaml(
            "spec: {resources: {requests: {cpu: '5'}}, containers: [{resources: {requests: {cpu: '1', memory: 1k}}}]}",
        );
        assert_eq!(
            requests(&pod),
            Resources { disk_bytes: 0, cpu_millis: 5000, memory_bytes: 1000, pods: 1 }
        );
    }

    #[test]
    fn requests_count_sidecars_and_the_largest_init_container() {
        let pod = from_yaml(
            "
spec:
  initContainers:
    - {restartPolicy: Always, resources: {requests: {cpu: 100m, memory: '1e3'}}}
    - {resources: {requests: {cpu: '2', memory: 1k}}}
  containers: [{resources: {requests: {cpu: 500m, memory: 1Mi}}}]",
        );
        assert_eq!(
            requests(&pod),
            Resources { disk_bytes: 0, cpu_millis: 2100, memory_bytes: (1 << 20) + 1000, pods: 1 }
        );
    }
}
