//! `castrum/nats`: a message in a stream survives the loss of the pod. The client is NATS's own for Python.

use std::process::Command;

use serde_json::json;

use super::{back_up_and_verify, cluster_ip, install, kill_pod, secret_value};
use crate::world::{SETTLE_TIMEOUT, TestCluster, poll_until};

pub(super) fn nats(world: &TestCluster) {
    let mut venv = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/venv.sh"));
    venv.arg(concat!(env!("CARGO_TARGET_TMPDIR"), "/nats-venv"));
    let python =
        output(venv.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/suites/catalog/nats-requirements.txt")))
            .expect("the command succeeds");

    // The client runs on a node.
    install(world, json!({ "queue": { "chart": "castrum/nats", "values": { "allowFrom": ["*"] } } }));
    let address = cluster_ip(world, "queue");
    let client = |url: &str, action: &str| {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", world.root("agents-1").with_file_name("ns/net").display()));
        output(command.args([python.as_str(), "-c", include_str!("nats_client.py"), url, action]))
    };
    let url = secret_value(world, "queue", "NATS_URL").replace("queue.default.svc", &address);
    poll_until(SETTLE_TIMEOUT, "a message to be published", || client(&url, "publish"));
    back_up_and_verify(world, "queue");
    kill_pod(world, "queue-0");
    assert_eq!(poll_until(SETTLE_TIMEOUT, "a message to be consumed", || client(&url, "consume")), "order 1");
    let refusal =
        client(&format!("nats://{address}"), "publish").expect_err("an anonymous client is refused");
    assert!(refusal.contains("Authorization Violation"), "{refusal}");
}

fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().expect("the program starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}
