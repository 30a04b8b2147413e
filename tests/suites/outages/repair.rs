//! Faults that stop the control plane on all masters at once.

use std::time::Duration;

use serde_json::json;

use super::client::Client;
use super::output::assert_status_snapshot;
use super::{MASTERS, Undo, await_healthy};
use crate::world::{Scenario, TestCluster, ok_if, poll_until, scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    scenario("broken etcd flag", &apply_repairs_a_flag_that_broke_on_all_masters),
    scenario("damaged files", &nodes_restore_damaged_files),
];

/// etcd does not start unless it can open this file.
const LOG_FILE: &str = "/var/lib/castrum/etcd/extra.log";
const TIMEOUT: Duration = Duration::from_mins(4);

pub(super) fn configure(world: &TestCluster) {
    world.set("stack.settings.etcd.extraArgs", json!({ "log-outputs": format!("stderr,{LOG_FILE}") }));
}

fn on_masters(world: &TestCluster, command: &str) {
    for master in MASTERS {
        world.exec(master, command);
    }
}

fn apply_repairs_a_flag_that_broke_on_all_masters(world: &TestCluster) {
    let client = Client::start(world);
    client.await_write();

    let _undo = Undo(|| on_masters(world, &format!("rmdir {LOG_FILE} || true")));
    on_masters(
        world,
        &format!("rm -f {LOG_FILE} && mkdir {LOG_FILE} && systemctl restart --no-block castrum-etcd"),
    );
    for master in MASTERS {
        poll_until(TIMEOUT, "etcd keeps crashing", || {
            let restarts = world.exec(master, "systemctl show --property=NRestarts --value castrum-etcd");
            ok_if(restarts.trim().parse::<u32>().is_ok_and(|count| count >= 20))
        });
    }
    assert_status_snapshot(world, "etcd-does-not-start", "is a directory");

    world.remove("stack.settings.etcd.extraArgs");
    world.apply_ok();

    client.await_write();
    client.stop().assert_no_write_lost(world);
    await_healthy(world);
}

fn nodes_restore_damaged_files(world: &TestCluster) {
    const CONFIG: &str = "/opt/castrum/active/kube-apiserver/config/admission.yaml";
    const SAVED: &str = "/run/admission.yaml";
    let client = Client::start(world);
    client.await_write();

    on_masters(world, &format!("cp {CONFIG} {SAVED}"));
    let _undo = Undo(|| on_masters(world, &format!("cp {SAVED} {CONFIG} || true")));
    on_masters(
        world,
        &format!("echo damaged >{CONFIG} && systemctl kill --signal=KILL castrum-kube-apiserver"),
    );

    world.await_kubectl(&["get", "--raw", "/readyz"], |answer| answer.trim() == "ok");
    await_healthy(world);
    client.await_write();
    client.stop().assert_no_write_lost(world);
}
