//! Measures the memory of the resource metrics API in a large cluster. Needs root.
//!
//! The pods and their Nodes are only objects. One stand-in on the master answers for all their kubelets.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::local_cluster::{Outcome, output_of, run_on_node, send_objects, with_cluster};

pub const PODS: u32 = 5000;
const PODS_PER_NODE: u32 = 100;
const NAMESPACES: u32 = 10;
/// Lists of all pods, 15 seconds apart, as an autoscaler would ask.
const REQUESTS: usize = 8;

/// Prints the highest resident set size of the server since its start, in KiB.
const PEAK_MEMORY: &str = "awk '/^VmHWM:/ {print $2}' \
                           /proc/$(systemctl show --value --property=MainPID castrum-observability-api)/status";

/// The server's peak resident memory in MiB.
pub fn memory(castrum: &Path) -> Outcome<f64> {
    Ok(with_cluster(castrum, |dir| measure(castrum, dir))?.1)
}

fn measure(castrum: &Path, dir: &Path) -> Outcome<f64> {
    let on_master = |script: &str| run_on_node(castrum, dir, "masters-1", script);

    // The controller manager would evict the pods of silent nodes. The stand-in needs the kubelet's port.
    on_master(
        "systemctl stop castrum-agent castrum-kube-controller-manager castrum-kubelet castrum-node-metadata \
         castrum-node-registration castrum-prometheus castrum-log-forwarder",
    )?;
    let nodes: Vec<_> = (0..PODS / PODS_PER_NODE).map(node).collect();
    let pods: Vec<_> = (0..PODS).map(pod).collect();
    send_objects(
        castrum,
        dir,
        &["create"],
        &(0..NAMESPACES).flat_map(namespace).chain(nodes).collect::<Vec<_>>(),
    )?;
    send_objects(castrum, dir, &["create"], &pods)?;
    send_objects(castrum, dir, &["replace", "--subresource=status"], &pods)?;

    let stand_in = include_str!("metrics/kubelets.py");
    on_master(&format!(
        "cat >/run/kubelets.py <<'END'\n{stand_in}END\n\
         systemd-run --service-type=forking python3 /run/kubelets.py {PODS} {PODS_PER_NODE} {NAMESPACES}\n\
         systemctl restart castrum-observability-api"
    ))?;

    let mut listed = 0;
    for _ in 0..REQUESTS {
        std::thread::sleep(Duration::from_secs(15));
        let list = ["kubectl", "--", "get", "--raw=/apis/metrics.k8s.io/v1beta1/pods"];
        listed = output_of(castrum, dir, &list)?.matches(r#""namespace":"team-"#).count();
    }
    if listed != PODS as usize {
        return Err(format!("the API has metrics of only {listed} pods").into());
    }
    Ok(on_master(PEAK_MEMORY)?.trim().parse::<f64>()? / 1024.0)
}

/// The stopped controller manager creates no default account.
fn namespace(number: u32) -> [Value; 2] {
    let name = format!("team-{number}");
    [
        json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } }),
        json!({ "apiVersion": "v1", "kind": "ServiceAccount", "metadata": { "namespace": name, "name": "default" } }),
    ]
}

fn node(number: u32) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": { "name": format!("absent-{number}") },
        "status": { "addresses": [{ "type": "InternalIP", "address": format!("127.1.0.{}", number + 1) }] },
    })
}

/// A pod with two containers, and the labels that a chart gives it.
fn pod(number: u32) -> Value {
    let app = format!("app-{}", number / 5);
    let labels = json!({
        "app.kubernetes.io/name": app,
        "app.kubernetes.io/instance": app,
        "app.kubernetes.io/managed-by": "Helm",
        "app.kubernetes.io/version": "1.2.3",
        "pod-template-hash": "7d9c8f6b54",
    });
    let image = "castrum.internal/system:1";
    let containers = ["main", "sidecar"].map(|name| json!({ "name": name, "image": image }));
    let statuses = ["main", "sidecar"].map(|name| {
        json!({ "name": name, "image": image, "imageID": "", "ready": true, "restartCount": 0, "state": { "running": {} } })
    });

    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "namespace": format!("team-{}", number % NAMESPACES), "name": format!("pod-{number}"), "labels": labels },
        "spec": { "nodeName": format!("absent-{}", number / PODS_PER_NODE), "containers": containers },
        "status": { "phase": "Running", "containerStatuses": statuses },
    })
}
