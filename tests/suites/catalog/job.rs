//! `castrum/job`: when a one-off job runs, a failure, and a schedule.

use serde_json::{Value, json};

use super::{fail_to_install, install};
use crate::kubernetes::printed;
use crate::kubernetes::workloads::SYSTEM_IMAGE;
use crate::world::TestCluster;

const ONCE: &str = "--selector=app.kubernetes.io/instance=once";

pub(super) fn job(world: &TestCluster) {
    let runs = || world.kubectl(&["get", "jobs", ONCE, "--output=jsonpath={.items[*].metadata.uid}"]);
    install(world, entries("echo $TOKEN", "first"));
    assert_eq!(world.kubectl(&["logs", ONCE]), "first\n");

    let first = runs();
    let mut upgraded = entries("echo $TOKEN", "first");
    upgraded["once"]["values"]["retries"] = json!(2);
    install(world, upgraded);
    assert_eq!(runs(), first, "the job ran again although its spec is the same");

    install(world, entries("echo $TOKEN", "second"));
    world.await_kubectl(&["logs", ONCE], |log| log == "second\n");

    let mut failing = entries("echo the $((6 * 7))nd row is wrong; exit 1", "second");
    failing["once"]["values"]["retries"] = json!(0);
    let ran = fail_to_install(world, failing);
    assert!(printed(&ran, "the 42nd row is wrong"), "{}", ran.tail());

    world.await_kubectl(&["logs", "--selector=app.kubernetes.io/instance=minutely"], |log| {
        log.contains("tick")
    });
}

fn entries(script: &str, token: &str) -> Value {
    json!({
        "once": { "chart": "castrum/job", "values": {
            "image": SYSTEM_IMAGE,
            "command": ["sh", "-c", script],
            "secrets": { "TOKEN": token },
        } },
        "minutely": { "chart": "castrum/job", "values": {
            "image": SYSTEM_IMAGE,
            "command": ["sh", "-c", "echo tick"],
            "schedule": "* * * * *",
            "timeZone": "Europe/Berlin",
        } },
    })
}
