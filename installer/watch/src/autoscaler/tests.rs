use castrum_model::names::{NodeName, Timestamp};
use castrum_model::volumes::Resources;
use k8s_openapi::api::core::v1::{Node, Pod};
use serde::de::DeserializeOwned;

use super::*;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const OWNED: &str = "ownerReferences: [{kind: ReplicaSet, controller: true}]";

fn from_yaml<T: DeserializeOwned>(text: &str) -> T {
    serde_saphyr::from_str(&text.replace("REQUIRED", REQUIRED).replace("OWNED", OWNED)).unwrap()
}

/// Odd nodes are in the zone `a`. Every node has 4 CPUs.
fn node(name: &str) -> Node {
    let zone = if name.ends_with(['1', '3', '5']) { "a" } else { "b" };
    from_yaml(&format!(
        "
metadata: {{name: {name}, labels: {{castrum.internal/node: {name}, host: {name}, topology.kubernetes.io/zone: {zone}}}}}
status: {{allocatable: {{cpu: '4', memory: 8Gi, pods: '110'}}, conditions: [{{type: Ready, status: 'True'}}]}}"
    ))
}

/// A group of at most four nodes, of which the first `size` exist.
fn cluster(size: usize) -> (Objects, Group) {
    let names = (1..=4).map(|number| format!("pool-{number}").parse::<NodeName>().unwrap());
    let mut existing: Vec<_> = names.map(|name| (name.clone(), node(name.as_str()))).collect();
    let spare_nodes = existing.split_off(size);
    let group = Group {
        name: "pool".parse().unwrap(),
        min: 0,
        moves_volumes: false,
        allocatable: Resources { cpu_millis: 4000, memory_bytes: 8 << 30, disk_bytes: 1 << 30, pods: 110 },
        members: existing.iter().map(|(name, _)| (name.clone(), Member::default())).collect(),
        spare_nodes,
        is_paused: false,
        paused_zones: [].into(),
    };
    (Objects { nodes: existing.into_iter().map(|(_, node)| node).collect(), ..Objects::default() }, group)
}

/// Without `node`, the pod is unschedulable.
fn pod(node: Option<&str>, cpus: u32, metadata: &str, spec: &str) -> Pod {
    let mut pod: Pod = from_yaml(&format!("metadata: {{{metadata}}}\nspec: {{{spec}}}"));
    pod.metadata.name = Some("web".to_owned());
    pod.metadata.namespace.get_or_insert_with(|| "shop".to_owned());
    pod.metadata.labels = Some([("app".to_owned(), "web".to_owned())].into());

    let spec = pod.spec.as_mut().unwrap();
    spec.containers.push(from_yaml(&format!("resources: {{requests: {{cpu: '{cpus}'}}}}")));
    spec.node_name = node.map(str::to_owned);
    pod.status = Some(from_yaml(match node {
        Some(_) => "{phase: Running, conditions: [{type: Ready, status: 'True'}]}",
        None => {
            "{phase: Pending, conditions: [{type: PodScheduled, status: 'False', reason: Unschedulable}]}"
        }
    }));
    trim_pod(&mut pod);
    pod
}

/// The added nodes, followed by the reasons for the other pods.
fn growth(objects: &Objects, group: &Group) -> String {
    let decision = decide(objects, std::slice::from_ref(group), Timestamp(60_000));
    let added = decision.additions.keys().map(ToString::to_string);
    added.chain(decision.unhelped.into_iter().map(|(_, reason)| reason)).collect::<Vec<_>>().join(", ")
}

/// The unneeded nodes, followed by the reasons for the other underused ones.
fn shrinkage(objects: &Objects, group: &Group) -> String {
    let decision = decide(objects, std::slice::from_ref(group), Timestamp(0));
    let unneeded = decision.unneeded.iter().map(ToString::to_string);
    unneeded.chain(decision.kept.into_iter().map(|(_, reason)| reason)).collect::<Vec<_>>().join(", ")
}

#[test]
fn pending_pods_get_the_nodes_that_fit_them() {
    let apart = "affinity: {podAntiAffinity: {REQUIRED: [{topologyKey: host, labelSelector: {}}]}}";
    let spread = "topologySpreadConstraints: [{topologyKey: host, maxSkew: 1, whenUnsatisfiable: DoNotSchedule, minDomains: 2}]";
    for (cpus, spec, expected) in [
        ([1, 1, 3, 3].as_slice(), "", "pool-1, pool-2"),
        (&[3, 3, 3, 3, 3], "", "pool-1, pool-2, pool-3, pool-4, pool has reached its maximum"),
        (&[5], "", "a new node of pool has too little CPU"),
        (&[1, 1, 1], apart, "pool-1, pool-2, pool-3"),
        (&[3, 3], "nodeSelector: {topology.kubernetes.io/zone: b}", "pool-2, pool-4"),
        (
            &[1],
            "nodeSelector: {gpu: a}",
            "a new node of pool does not satisfy the node selector or affinity of web",
        ),
        (&[1], "priority: -11", ""),
        (&[1], "schedulerName: other", "the autoscaler cannot evaluate the scheduler other"),
        (
            &[1],
            "containers: [{resources: {requests: {gpu: '1'}}}]",
            "the autoscaler cannot evaluate the resource gpu",
        ),
        (&[1], spread, "the autoscaler cannot evaluate `minDomains` or `nodeAffinityPolicy`"),
        (
            &[1],
            "volumes: [{persistentVolumeClaim: {claimName: a}}]",
            "the autoscaler cannot evaluate the missing claim a",
        ),
    ] {
        let (mut objects, group) = cluster(0);
        objects.pods = cpus.iter().map(|cpus| pod(None, *cpus, "", spec)).collect();
        assert_eq!(growth(&objects, &group), expected, "{spec}");
    }
}

#[test]
fn booting_nodes_and_their_daemon_sets_count() {
    let (mut objects, mut group) = cluster(1);
    group.members.get_mut("pool-1").unwrap().booting = objects.nodes.pop();
    objects.pods = vec![pod(None, 2, "", ""); 2];
    assert_eq!(growth(&objects, &group), "");

    let daemon_set = |selector: &str| {
        from_yaml(&format!(
            "spec: {{template: {{spec: {{nodeSelector: {{{selector}}}, containers: [{{resources: {{limits: {{cpu: '1'}}}}}}]}}}}}}"
        ))
    };
    objects.daemon_sets = vec![daemon_set("gpu: a")];
    assert_eq!(growth(&objects, &group), "");
    objects.daemon_sets = vec![daemon_set("")];
    assert_eq!(growth(&objects, &group), "pool-2");

    for (hard, expected) in [("pods: '1'", ""), ("requests.cpu: 500m", ""), ("pods: '2', cpu: '1'", "pool-2")]
    {
        objects.quotas = vec![from_yaml(&format!("status: {{hard: {{{hard}}}, used: {{pods: '1'}}}}"))];
        assert_eq!(growth(&objects, &group), expected, "{hard}");
    }

    objects.daemon_sets[0].status = Some(from_yaml("desiredNumberScheduled: 3"));
    assert_eq!(growth(&objects, &group), "");
    objects.daemon_sets[0].status = None;

    group.is_paused = true;
    assert_eq!(growth(&objects, &group), "pool is paused after a failure");
}

#[test]
fn pod_of_a_daemon_set_on_the_new_node_meets_an_affinity() {
    let (mut objects, group) = cluster(0);
    let beside = "affinity: {podAffinity: {REQUIRED: [{topologyKey: host, labelSelector: {matchLabels: {app: cache}}}]}}";
    objects.pods = vec![pod(None, 1, "", beside)];
    assert_eq!(growth(&objects, &group), "a new node of pool does not satisfy the pod affinity of web");

    let set = "{metadata: {namespace: shop}, spec: {template: {metadata: {labels: {app: cache}}, spec: {}}}}";
    objects.daemon_sets = vec![from_yaml(set)];
    objects.daemon_sets.iter_mut().for_each(trim_daemon_set);
    assert_eq!(growth(&objects, &group), "pool-1");
}

#[test]
fn pod_that_another_scheduler_ignores_gets_a_reason() {
    let (mut objects, group) = cluster(0);
    objects.pods = vec![Pod { status: None, ..pod(None, 1, "", "schedulerName: other") }];
    assert_eq!(growth(&objects, &group), "the autoscaler cannot evaluate the scheduler other");
}

#[test]
fn pod_that_the_scheduler_rejects_for_another_reason_neither_adds_nor_removes_a_node() {
    let (mut objects, group) = cluster(1);
    objects.pods = vec![pod(None, 1, "", "")];
    assert_eq!(growth(&objects, &group), "pool-1 has room for it");
    assert_eq!(shrinkage(&objects, &group), "a pending pod should fit on it");
}

#[test]
fn pod_that_its_new_node_did_not_help_gets_no_other_one_for_hours() {
    let mut pending = pod(None, 4, "", "");
    pending.metadata.uid = Some("a".to_owned());
    let mut attempts = Attempts::default();
    let (mut objects, group) = cluster(0);
    objects.pods = vec![pending.clone()];
    attempts.record(&decide(&objects, &[group], Timestamp(0)));

    let mut futile = |nodes, neighbour: Option<Pod>, hours: u64| {
        let (mut objects, group) = cluster(nodes);
        objects.pods = neighbour.into_iter().chain([pending.clone()]).collect();
        attempts.take_futile_pods(&mut objects, &[group], Timestamp(hours * 3_600_000)).len()
    };
    let daemon = "ownerReferences: [{kind: DaemonSet, controller: true}]";
    assert_eq!(futile(1, None, 0), 0, "the scheduler is about to place the pod");
    assert_eq!(futile(1, Some(pod(Some("pool-1"), 3, "OWNED", "")), 0), 0, "another pod was faster");
    assert_eq!(futile(1, Some(pod(Some("pool-1"), 1, daemon, "")), 0), 1);
    assert_eq!(futile(0, None, 5), 1);
    assert_eq!(futile(0, None, 6), 0);
}

#[test]
fn young_pod_waits_for_its_delay() {
    for (delay, expected) in [("61s", ""), ("1m", "pool-1"), ("soon", "pool-1")] {
        let (mut objects, group) = cluster(0);
        let metadata = format!(
            "creationTimestamp: '1970-01-01T00:00:00Z', annotations: {{cluster-autoscaler.kubernetes.io/pod-scale-up-delay: {delay}}}"
        );
        objects.pods = vec![pod(None, 1, &metadata, "")];
        assert_eq!(growth(&objects, &group), expected);
    }
}

#[test]
fn flood_of_pods_in_one_namespace_does_not_hide_those_of_another() {
    let (mut objects, group) = cluster(0);
    objects.pods = vec![pod(None, 9, "namespace: flood", ""); 2000];
    objects.pods.push(pod(None, 1, "", ""));
    assert!(growth(&objects, &group).starts_with("pool-1, "));
}

#[test]
fn underused_node_leaves_only_if_its_pod_may_be_evicted() {
    let annotated =
        |annotation: &str| format!("annotations: {{cluster-autoscaler.kubernetes.io/{annotation}}}");
    let scratch = "volumes: [{name: tmp, emptyDir: {}}]";
    for (metadata, spec, expected) in [
        ("OWNED", "", "pool-2"),
        ("", "", "has no controller"),
        ("", "priority: -11", "pool-2"),
        ("ownerReferences: [{kind: DaemonSet, controller: true}]", "nodeSelector: {host: pool-2}", "pool-2"),
        (&annotated("safe-to-evict: 'true'"), scratch, "pool-2"),
        (&format!("OWNED, {}", annotated("safe-to-evict: 'false'")), "", "safe-to-evict: false"),
        ("OWNED", scratch, "would lose its volume tmp"),
        (&format!("OWNED, {}", annotated("safe-to-evict-local-volumes: 'a,tmp'")), scratch, "pool-2"),
        ("OWNED, namespace: kube-system", "", "is a system pod"),
        ("OWNED, namespace: guarded", "", "PodDisruptionBudget guarded/all"),
        (
            "OWNED",
            "affinity: {podAntiAffinity: {REQUIRED: [{topologyKey: host, labelSelector: {}}]}}",
            "fits on no other node",
        ),
        ("OWNED", "schedulerName: other", "cannot evaluate the scheduler other"),
    ] {
        let (mut objects, group) = cluster(2);
        objects.budgets = from_yaml("[{metadata: {namespace: guarded, name: all}, spec: {selector: {}}}]");
        objects.pods = vec![pod(Some("pool-1"), 2, "OWNED", ""), pod(Some("pool-2"), 1, metadata, spec)];
        let outcome = shrinkage(&objects, &group);
        assert!(outcome.contains(expected), "{metadata} {spec}: {outcome}");
    }
}

#[test]
fn unneeded_nodes_can_leave_together_and_keep_the_minimum() {
    let (mut objects, mut group) = cluster(4);
    let names = ["pool-1", "pool-2", "pool-3", "pool-4"];
    objects.pods = names.map(|name| pod(Some(name), 1, "OWNED", "")).into();
    assert_eq!(shrinkage(&objects, &group), "pool-2, pool-3, pool-4, the pod shop/web fits on no other node");

    group.min = 3;
    group.members.get_mut("pool-2").unwrap().was_unneeded = true;
    assert_eq!(shrinkage(&objects, &group), "pool-2");

    objects.nodes[0].status = None;
    assert_eq!(shrinkage(&objects, &group), "");
}

#[test]
fn node_with_a_local_volume_stays_unless_its_group_moves_volumes() {
    let (mut objects, mut group) = cluster(2);
    let mounts = "volumes: [{persistentVolumeClaim: {claimName: data}}]";
    objects.pods = vec![pod(Some("pool-1"), 3, "OWNED", ""), pod(Some("pool-2"), 1, "OWNED", mounts)];
    objects.claims = from_yaml("[{metadata: {namespace: shop, name: data}, spec: {volumeName: pv}}]");
    objects.volumes = from_yaml(
        "
- metadata: {name: pv, labels: {castrum.internal/node: pool-2}}
  spec: {nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: host, operator: In, values: [pool-2]}]}]}}}",
    );
    group.members.get_mut("pool-2").unwrap().has_local_volumes = true;
    assert!(shrinkage(&objects, &group).contains("moveVolumes"));

    group.moves_volumes = true;
    assert_eq!(shrinkage(&objects, &group), "pool-2");

    objects.pods = vec![pod(Some("pool-2"), 4, "OWNED", ""), pod(None, 1, "OWNED", mounts)];
    assert_eq!(growth(&objects, &group), "a new node of pool cannot mount one of its volumes");
}
