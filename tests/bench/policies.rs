//! Measures how fast a `NetworkPolicy` takes effect in a large cluster, and what policies cost in throughput. Needs root.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::local_cluster::{Outcome, REPEATS, median, output_of, send_objects, with_cluster};

pub const POLICIES: u32 = 1000;
/// The number of Pod objects that are added to the cluster. Their nodes do not exist.
pub const PODS: u32 = 5000;
const NAMESPACES: u32 = 10;
/// Lets the API server and etcd finish their work before a measurement.
const PAUSE: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy)]
pub struct PolicyCost {
    /// Seconds from the request that changes a policy until a pod on another node sees the effect, at most.
    pub latency: f64,
    /// Between pods on two nodes, in MB/s.
    pub throughput_without: f64,
    pub throughput_with: f64,
}

pub fn cost(castrum: &Path) -> Outcome<PolicyCost> {
    Ok(with_cluster(castrum, |dir| measure(castrum, dir))?.1)
}

fn measure(castrum: &Path, dir: &Path) -> Outcome<PolicyCost> {
    let kubectl = |args: &[&str]| output_of(castrum, dir, &[&["kubectl", "--"], args].concat());
    let send = |command: &[&str], items: &[Value]| send_objects(castrum, dir, command, items);

    let namespace = |number| json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": format!("team-{number}") } });
    send(&["create"], &(0..NAMESPACES).map(namespace).collect::<Vec<_>>())?;
    send(
        &["create"],
        &[pod("default", "server", "server", "agents-1"), pod("default", "client", "client", "agents-2")],
    )?;
    kubectl(&["wait", "pods", "--all", "--for=condition=Ready", "--timeout=3m"])?;

    // The controller manager would delete the pods of missing nodes.
    let stop = "sudo systemctl stop castrum-agent castrum-kube-controller-manager castrum-prometheus castrum-log-forwarder";
    output_of(castrum, dir, &["node", "ssh", "masters-1", "--", stop])?;
    let pods: Vec<_> = (0..PODS).map(absent_pod).collect();
    send(&["create"], &pods)?;
    send(&["replace", "--subresource=status"], &pods)?;

    output_of(castrum, dir, &["kubeconfig", "--out", "admin.yaml"])?;
    fs::write(dir.join("probe.py"), include_str!("policies/probe.py"))?;
    let probe = |mode: &str| -> Outcome<Vec<f64>> {
        std::thread::sleep(PAUSE);
        let output =
            output_of(Path::new("/usr/bin/python3"), dir, &["probe.py", mode, &(2 * REPEATS).to_string()])?;
        output.lines().map(|line| Ok(line.parse()?)).collect()
    };
    let throughput_without = median(probe("throughput")?);

    let mut policies: Vec<_> = (2..POLICIES).map(team_policy).collect();
    let everyone = json!([{ "namespaceSelector": {} }]);
    let all_pods = json!({ "ingress": [{ "from": everyone, "ports": [{ "port": 5001 }] }], "egress": [{ "to": everyone }] });
    policies.push(policy("default", "all-pods", &all_pods));
    policies.push(policy("default", "changed", &json!({})));
    send(&["create"], &policies)?;

    Ok(PolicyCost {
        throughput_without,
        throughput_with: median(probe("throughput")?),
        latency: probe("latency")?.into_iter().fold(0.0, f64::max),
    })
}

fn pod(namespace: &str, name: &str, app: &str, node: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "namespace": namespace, "name": name, "labels": { "app": app } },
        "spec": { "nodeName": node, "containers": [{ "name": "main", "image": "castrum.internal/system:1" }] },
    })
}

/// Only every other address is used, so that none can be merged into a range (RFC 2544).
fn absent_pod(number: u32) -> Value {
    let namespace = format!("team-{}", number % NAMESPACES);
    let mut pod = pod(
        &namespace,
        &format!("pod-{number}"),
        &format!("app-{}", number % POLICIES),
        &format!("absent-{}", number / 100),
    );
    let address = Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 1).to_bits() + 2 * number);
    pod["status"] = json!({ "phase": "Running", "podIP": address });
    pod
}

/// Admits one app of any namespace. Every tenth policy applies to the real pods, and the others to one app each.
fn team_policy(number: u32) -> Value {
    let app = |number: u32| json!({ "matchLabels": { "app": format!("app-{}", number % POLICIES) } });
    let rules = json!([{ "from": [{ "namespaceSelector": {}, "podSelector": app(number + 1) }], "ports": [{ "port": 1000 + number }] }]);
    let name = format!("policy-{number}");
    match number % NAMESPACES {
        0 => policy("default", &name, &json!({ "ingress": rules })),
        team => {
            policy(&format!("team-{team}"), &name, &json!({ "podSelector": app(number), "ingress": rules }))
        }
    }
}

fn policy(namespace: &str, name: &str, spec: &Value) -> Value {
    json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "namespace": namespace, "name": name }, "spec": spec })
}
