//! Predicts whether the scheduler would accept a pod on a Node. The scheduler has no API for that question.
//!
//! This covers the default filters of <https://kubernetes.io/docs/reference/scheduling/config/#scheduling-plugins>.

use std::collections::BTreeMap;

use castrum_kube_api::quantity::parse_millis;
use castrum_model::volumes::Resources;
use k8s_openapi::api::core::v1::{
    Container, Namespace, Node, NodeSelector, NodeSelectorRequirement, Pod, PodAffinityTerm, PodSpec, Taint,
    Toleration, TopologySpreadConstraint,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt as _;

use super::consumers::selects;

type Quantities = BTreeMap<String, Quantity>;

/// The rest of the cluster, as the pods of one move would find it.
pub struct Cluster<'a> {
    pub nodes: &'a [Node],
    pub namespaces: &'a [Namespace],
    /// The pods that stay, each with its Node.
    pub staying: Vec<(&'a Pod, &'a Node)>,
    pub moving: &'a [&'a Pod],
}

impl Cluster<'_> {
    /// Why `pod` cannot run on `node`, as the predicate of a sentence about the node. Ignores CPU, memory and
    /// temporary taints.
    pub fn objection(&self, pod: &Pod, node: &Node) -> Option<String> {
        let spec = pod.spec.as_ref()?;
        let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        if let Some(taint) = taints.find(|taint| !is_temporary(taint) && !is_tolerated(taint, spec)) {
            return Some(format!("has the taint {}", taint.key));
        }
        if let Some(resource) = missing_device(spec, node) {
            return Some(format!("has no {resource}"));
        }

        let mut spread = spec.topology_spread_constraints.iter().flatten();
        let rule = if !matches_node_rules(spec, node) {
            "node selector or affinity"
        } else if self.has_port_conflict(pod, node) {
            "host ports"
        } else if self.violates_anti_affinity(pod, node) {
            "pod anti-affinity"
        } else if !self.meets_affinity(pod, node) {
            "pod affinity"
        } else if spread.any(|constraint| self.exceeds_skew(pod, spec, constraint, node)) {
            "topology spread constraints"
        } else {
            return None;
        };
        Some(format!("does not satisfy the {rule} of {}", pod.name_any()))
    }

    fn has_port_conflict(&self, pod: &Pod, node: &Node) -> bool {
        let neighbours = self.staying.iter().filter(|(_, host)| host.metadata.name == node.metadata.name);
        neighbours
            .flat_map(|(other, _)| host_ports(other))
            .any(|used| host_ports(pod).any(|port| port == used))
    }

    /// The rule applies in both directions.
    fn violates_anti_affinity(&self, pod: &Pod, node: &Node) -> bool {
        self.staying.iter().any(|(other, host)| {
            [(pod, *other), (*other, pod)].into_iter().any(|(owner, subject)| {
                let mut terms = anti_affinity_terms(owner).into_iter().flatten();
                terms.any(|term| {
                    share_domain(&term.topology_key, node, host) && self.term_selects(term, owner, subject)
                })
            })
        })
    }

    fn meets_affinity(&self, pod: &Pod, node: &Node) -> bool {
        affinity_terms(pod).into_iter().flatten().all(|term| {
            let mut partners =
                self.staying.iter().filter(|(other, _)| self.term_selects(term, pod, other)).peekable();
            if partners.peek().is_none() {
                return self.moving.iter().any(|other| self.term_selects(term, pod, other));
            }
            partners.any(|(_, host)| share_domain(&term.topology_key, node, host))
        })
    }

    fn term_selects(&self, term: &PodAffinityTerm, owner: &Pod, subject: &Pod) -> bool {
        let namespace = subject.namespace().unwrap_or_default();
        let listed = term.namespaces.as_deref().unwrap_or_default();
        let is_in_scope = if listed.is_empty() && term.namespace_selector.is_none() {
            owner.namespace() == subject.namespace()
        } else {
            let object = self.namespaces.iter().find(|object| object.name_any() == namespace);
            listed.contains(&namespace)
                || object.is_some_and(|object| selects(term.namespace_selector.as_ref(), object.labels()))
        };
        is_in_scope && selects(term.label_selector.as_ref(), subject.labels())
    }

    /// The source still counts as a domain, because its Node exists until the move has ended.
    fn exceeds_skew(
        &self,
        pod: &Pod,
        spec: &PodSpec,
        constraint: &TopologySpreadConstraint,
        node: &Node,
    ) -> bool {
        if constraint.when_unsatisfiable != "DoNotSchedule" {
            return false;
        }
        let key = &constraint.topology_key;
        let honours_taints = constraint.node_taints_policy.as_deref() == Some("Honor");
        let eligible = self.nodes.iter().filter(|other| {
            let mut taints = other.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
            matches_node_rules(spec, other)
                && (!honours_taints || taints.all(|taint| is_tolerated(taint, spec)))
        });
        let mut counts: BTreeMap<_, i32> =
            eligible.filter_map(|other| Some((other.labels().get(key)?, 0))).collect();

        for (other, host) in &self.staying {
            if other.namespace() == pod.namespace()
                && selects(constraint.label_selector.as_ref(), other.labels())
                && let Some(count) = host.labels().get(key).and_then(|domain| counts.get_mut(domain))
            {
                *count += 1;
            }
        }
        let own = node.labels().get(key).and_then(|domain| counts.get(domain));
        own.zip(counts.values().min()).is_none_or(|(own, least)| own + 1 - least > constraint.max_skew)
    }
}

fn affinity_terms(pod: &Pod) -> Option<&Vec<PodAffinityTerm>> {
    let rules = pod.spec.as_ref()?.affinity.as_ref()?.pod_affinity.as_ref()?;
    rules.required_during_scheduling_ignored_during_execution.as_ref()
}

fn anti_affinity_terms(pod: &Pod) -> Option<&Vec<PodAffinityTerm>> {
    let rules = pod.spec.as_ref()?.affinity.as_ref()?.pod_anti_affinity.as_ref()?;
    rules.required_during_scheduling_ignored_during_execution.as_ref()
}

fn share_domain(key: &str, a: &Node, b: &Node) -> bool {
    a.labels().get(key).is_some_and(|domain| b.labels().get(key) == Some(domain))
}

fn host_ports(pod: &Pod) -> impl Iterator<Item = (i32, Option<&String>)> {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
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
        && spec.node_selector.iter().flatten().all(|(key, value)| node.labels().get(key) == Some(value))
}

pub fn matches_selector(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| {
        term.match_expressions.iter().flatten().all(|rule| meets(rule, node.labels().get(&rule.key)))
            && term.match_fields.iter().flatten().all(|rule| meets(rule, node.metadata.name.as_ref()))
    })
}

fn meets(rule: &NodeSelectorRequirement, value: Option<&String>) -> bool {
    let values = rule.values.as_deref().unwrap_or_default();
    let number = |text: Option<&String>| text?.parse::<i64>().ok();
    let numbers = number(value).zip(number(values.first()));
    match rule.operator.as_str() {
        "In" => value.is_some_and(|value| values.contains(value)),
        "NotIn" => value.is_none_or(|value| !values.contains(value)),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => numbers.is_some_and(|(value, bound)| value > bound),
        "Lt" => numbers.is_some_and(|(value, bound)| value < bound),
        _ => false,
    }
}

fn container_requests(container: &Container) -> Option<&Quantities> {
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

/// Sidecars run beside the containers, and other init containers before them.
pub fn requests(pod: &Pod) -> Resources {
    let mut running = Resources { pods: 1, ..Resources::default() };
    let mut peak = Resources::default();
    let Some(spec) = &pod.spec else { return running };
    for container in spec.init_containers.iter().flatten() {
        let total = running.plus(resources(container_requests(container)));
        peak = peak.combine(total, u64::max);
        if container.restart_policy.as_deref() == Some("Always") {
            running = total;
        }
    }
    let containers = spec.containers.iter().map(|container| resources(container_requests(container)));
    containers.fold(running, Resources::plus).combine(peak, u64::max).plus(resources(spec.overhead.as_ref()))
}

pub fn allocatable(node: &Node) -> Resources {
    resources(node.status.as_ref().and_then(|status| status.allocatable.as_ref()))
}

fn resources(quantities: Option<&Quantities>) -> Resources {
    let millis = |name| quantities.and_then(|all| parse_millis(&all.get(name)?.0)).unwrap_or(0);
    Resources {
        disk_bytes: 0,
        cpu_millis: millis("cpu"),
        memory_bytes: millis("memory") / 1000,
        pods: millis("pods") / 1000,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::from_yaml;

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
        let cluster =
            Cluster { nodes: &nodes, namespaces: &[], staying: vec![(&replica, &nodes[0])], moving: &[&pod] };
        nodes.iter().filter(|node| cluster.objection(&pod, node).is_none()).map(Node::name_any).collect()
    }

    #[test]
    fn each_filter_excludes_its_nodes() {
        for (spec, expected) in [
            ("", "abc"),
            ("tolerations: [{operator: Exists}]", "abcd"),
            ("tolerations: [{key: gpu, effect: NoExecute}]", "abc"),
            ("nodeSelector: {zone: west}", "c"),
            ("containers: [{ports: [{hostPort: 80}]}]", "bc"),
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
