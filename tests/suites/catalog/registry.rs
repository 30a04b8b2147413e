//! `castrum/registry`: push and pull with crane.

use std::fs;

use serde_json::json;

use super::{back_up_and_verify, cluster_ip, install, kill_pod, secret_value};
use crate::world::{SETTLE_TIMEOUT, TestCluster, crane, poll_until};

pub(super) fn registry(world: &TestCluster) {
    // The client runs on a node.
    fs::copy(crane(), world.root("masters-1").join("crane")).expect("a copy");
    install(world, json!({ "artifacts": { "chart": "castrum/registry", "values": { "allowFrom": ["*"] } } }));
    let host = format!("{}:5000", cluster_ip(world, "artifacts"));
    let run = |script: &str| {
        let prelude = "mkdir -p /tmp/crane && cd /tmp/crane && export DOCKER_CONFIG=$PWD \
            && crane() { /crane --insecure \"$@\"; }";
        world.exec("masters-1", &format!("{prelude} && {script}"))
    };
    let await_refusal = || {
        poll_until(SETTLE_TIMEOUT, "an anonymous client to be refused", || {
            let answer = run(&format!("DOCKER_CONFIG=/nonexistent crane catalog {host} 2>&1 || true"));
            if answer.contains("UNAUTHORIZED") { Ok(()) } else { Err(answer) }
        });
    };
    await_refusal();
    let password = secret_value(world, "artifacts", "REGISTRY_PASSWORD");
    run(&format!("crane auth login {host} --username app --password {password}"));
    run(&format!(
        "echo artifact >file && tar -cf layer.tar file && crane append -f layer.tar -t {host}/team/tool:1"
    ));
    kill_pod(world, "artifacts-0");
    await_refusal();
    assert_eq!(run(&format!("crane export {host}/team/tool:1 - | tar -xO file")).trim(), "artifact");

    back_up_and_verify(world, "artifacts");
}
