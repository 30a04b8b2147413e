//! Compares the throughput between pods with that of a hand-made WireGuard tunnel. Needs root.

use std::fs;
use std::path::Path;

use serde_json::json;

use crate::local_cluster::{BLUEPRINT, Outcome, REPEATS, median, output_of, run, send_objects, with_cluster};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/bench/wireguard.sh");

/// Medians, in Mbit/s.
#[derive(Debug, Clone, Copy)]
pub struct Throughput {
    pub pods: f64,
    pub hand_made: f64,
}

pub fn throughput(castrum: &Path) -> Outcome<Throughput> {
    Ok(with_cluster(castrum, |dir| measure(castrum, dir))?.1)
}

fn measure(castrum: &Path, dir: &Path) -> Outcome<Throughput> {
    let settings = "name: kubernetes, settings: { pod-network: { backend: wireguard } }";
    fs::write(dir.join("cluster.yaml"), BLUEPRINT.replace("name: kubernetes", settings))?;
    run(castrum, dir, &["apply", "--yes"])?;

    let client = start_pod(castrum, dir, 1)?;
    let server = start_pod(castrum, dir, 2)?;
    let output = output_of(Path::new(SCRIPT), dir, &[&client, &server, &REPEATS.to_string()])?;

    let rates: Vec<f64> = output.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
    let column = |index| median(rates.iter().skip(index).step_by(2).copied().collect());
    Ok(Throughput { pods: column(0), hand_made: column(1) })
}

/// Starts a pod on the agent with this number, and returns the ID of its process on this machine.
fn start_pod(castrum: &Path, dir: &Path, agent: u32) -> Outcome<String> {
    let name = format!("end-{agent}");
    // The duration identifies the process.
    let command = ["busybox", "sleep", &format!("{agent}000{}", std::process::id())];
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": name },
        "spec": {
            "nodeName": format!("agents-{agent}"),
            "containers": [{ "name": "main", "image": "castrum.internal/system:1", "command": command }],
        },
    });
    send_objects(castrum, dir, &["create"], &[pod])?;
    run(castrum, dir, &["kubectl", "--", "wait", "--for=condition=Ready", "--timeout=2m", "pod", &name])?;

    let found = output_of(Path::new("/usr/bin/pgrep"), dir, &["--full", "--exact", &command.join(" ")])?;
    Ok(found.trim().to_owned())
}
