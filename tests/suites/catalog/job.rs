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
    upgraded["once"]["values"]["retries"] = json!(5);
    upgraded["once"]["values"]["resources"] = json!({ "requests": { "memory": "48Mi" } });
    install(world, upgraded);
    assert_eq!(runs(), first, "the job ran again although its work is the same");

    install(world, entries("echo $TOKEN", "second"));
    world.await_kubectl(&["logs", ONCE], |log| log == "second\n");
    // The name has the number of the revision, and so reveals nothing about the secret.
    assert_eq!(world.kubectl(&["get", "jobs", ONCE, "--output=name"]), "job.batch/once-3\n");

    let second = runs();
    let mut failing = entries("echo the $((6 * 7))nd row is wrong; exit 1", "second");
    failing["once"]["values"]["retries"] = json!(0);
    let ran = fail_to_install(world, failing);
    assert!(printed(&ran, "the 42nd row is wrong"), "{}", ran.tail());
    assert_eq!(runs(), second, "the rollback ran the previous job again");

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
