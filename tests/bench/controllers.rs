//! Measures the controllers of `castrum-kube` on an agent of a `local` cluster. Needs root.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::local_cluster::{Outcome, REPEATS, median, output_of, run_on_node, send_objects, with_cluster};

/// The number of Node objects that are added to the cluster. They have no machines.
pub const NODES: u32 = 1000;
/// Long enough for several periodic passes of each controller.
const IDLE_TIME: Duration = Duration::from_secs(45);

/// Prints the proportional set size of all controllers in KiB.
const MEMORY: &str = "for pid in $(pidof castrum-kube); do cat /proc/$pid/smaps_rollup; done | awk '/^Pss:/ {sum += $2} END {print sum}'";
/// Starts the network controller without its device. Prints the milliseconds until it is done, and the number of routes.
const PROGRAM_ROUTES: &str = "
systemctl stop castrum-agent castrum-pod-network
ip link delete castrum-vxlan
start=$(date +%s%3N)
systemctl start castrum-pod-network
timeout 60 sh -c 'until grep -qsx ok /run/castrum-pod-network/status; do sleep 0.02; done'
echo $(($(date +%s%3N) - start)) $(ip route show dev castrum-vxlan | grep -c via)
";

#[derive(Debug, Clone, Copy)]
pub struct ControllerCost {
    /// PSS in MiB, in a cluster of three nodes.
    pub idle_memory: f64,
    /// PSS in MiB, with [`NODES`] more Nodes.
    pub large_cluster_memory: f64,
    /// Seconds from the start of the controller until it has listed all Nodes and programmed their routes.
    pub routes: f64,
}

pub fn cost(castrum: &Path) -> Outcome<ControllerCost> {
    Ok(with_cluster(castrum, |dir| measure(castrum, dir))?.1)
}

fn measure(castrum: &Path, dir: &Path) -> Outcome<ControllerCost> {
    let as_root = |node: &str, script: &str| run_on_node(castrum, dir, node, script);
    let kubectl = |args: &[&str]| output_of(castrum, dir, &[&["kubectl", "--"], args].concat());
    let idle_memory = || -> Outcome<f64> {
        std::thread::sleep(IDLE_TIME);
        Ok(as_root("agents-1", MEMORY)?.trim().parse::<f64>()? / 1024.0)
    };
    let small_cluster_memory = idle_memory()?;

    // The controller manager would create a probe pod for each Node, and Prometheus is not part of the measurement.
    as_root("masters-1", "systemctl stop castrum-agent castrum-kube-controller-manager castrum-prometheus")?;
    let template: Value = serde_json::from_str(&kubectl(&["get", "node/agents-1", "--output=json"])?)?;
    let nodes = (0..NODES).map(|number| copy_of_node(&template, number)).collect::<Outcome<Vec<_>>>()?;
    send_objects(castrum, dir, &["create"], &nodes)?;

    let mut times = Vec::new();
    for _ in 0..REPEATS {
        let output = as_root("agents-1", PROGRAM_ROUTES)?;
        let (milliseconds, routes) = output.trim().split_once(' ').ok_or("the script printed no result")?;
        if routes.parse::<u32>()? < NODES {
            return Err(format!("the controller programmed only {routes} routes").into());
        }
        times.push(milliseconds.parse::<f64>()? / 1000.0);
    }
    Ok(ControllerCost {
        idle_memory: small_cluster_memory,
        large_cluster_memory: idle_memory()?,
        routes: median(times),
    })
}

/// A Node of realistic size, with a pod range after those of the real nodes and an address for benchmarks (RFC 2544).
fn copy_of_node(template: &Value, number: u32) -> Outcome<Value> {
    let range = template["spec"]["podCIDR"].as_str().ok_or("the Node has no pod range")?;
    let range = Ipv4Addr::from_bits(
        range.trim_end_matches("/24").parse::<Ipv4Addr>()?.to_bits() + ((number + 8) << 8),
    );
    let address = Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 1).to_bits() + number);
    let name = format!("copy-{number}");

    let mut node = template.clone();
    node["metadata"] = json!({ "name": name, "labels": template["metadata"]["labels"] });
    node["metadata"]["labels"]["castrum.internal/node"] = json!(name);
    node["spec"] = json!({ "podCIDR": format!("{range}/24") });
    node["status"]["addresses"] = json!([{ "type": "InternalIP", "address": address }]);
    Ok(node)
}
