//! One `watch`, without the blueprint's secrets, keeps three masters and an agent with a database running.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use castrum_provider::PowerState;
use castrum_tests::backups::{BUCKET_URL, Bucket, KEY_ID, SECRET};
use serde_json::{Value, json};

use crate::e2e::backup::assert_no_scratch_left;
use crate::e2e::watch::await_output;
use crate::kubernetes::{apply, await_ready_nodes};
use crate::outages::etcd::etcdctl;
use crate::world::{
    RunningProcess, SETTLE_TIMEOUT, TestCluster, ok_if, poll_until, run_scenarios, scenario, setup, teardown,
};

const AGENT: &str = "agents-1";
/// The machine keeps running, but neither a reboot nor an enrollment over SSH brings the node back.
const BREAK_NODE: &str = "touch /root/old; for unit in castrum-agent castrum-kubelet ssh; do systemctl stop $unit; \
                          ln -sf /dev/null /etc/systemd/system/$unit.service; done; systemctl daemon-reload";

#[test]
fn dead_machines_are_rebooted_and_replaced_within_the_budget() {
    let world = TestCluster::kubernetes("watch", &[("masters", "master", 3), ("agents", "agent", 1)]);
    world.set("timeouts.heartbeat", json!("20s"));
    world.set("timeouts.boot", json!("90s"));
    world.set("timeouts.drain", json!("15s"));
    world.set("watch", json!({ "rebootAfter": "1s", "replaceAfter": "45s", "maxReplacementsPerDay": 3 }));
    world.set(
        "software.db",
        json!({ "chart": "castrum/postgresql", "secrets": { "password": "file:password" } }),
    );
    // It listens on the cluster's bridge, which the first scenario creates.
    let bucket = std::cell::LazyCell::new(|| Bucket::start(world.address("masters-1")));

    run_scenarios(
        "watch",
        &world,
        &[
            setup("install", &|world| {
                apply_with_secrets(world);
                sql(world, "CREATE TABLE notes AS SELECT 'kept'").expect("a table");
                world.set(
                    "backup",
                    json!({ "to": BUCKET_URL, "endpoint": bucket.endpoint, "credentials": "file:bucket" }),
                );
                apply_with_secrets(world);
            }),
            scenario("silent agent", &ready_node_with_a_silent_agent_is_left_alone),
            scenario("reboot", &reboot_brings_a_node_back),
            scenario("release", &deleted_secret_returns_from_the_stored_inputs),
            scenario("volume", &volume_is_restored_only_with_permission_and_from_a_recent_backup),
            scenario("backup cleanup", &assert_no_scratch_left).needs(&["volume"]),
            scenario("dead master", &dead_master_is_replaced),
            scenario("deleted master", &deleted_master_is_replaced),
            scenario("budget", &fourth_machine_of_a_day_is_not_replaced).needs(&[
                "volume",
                "dead master",
                "deleted master",
            ]),
            teardown("destroy", &|world| with_secrets(world, &TestCluster::destroy_ok)),
        ],
    );
}

fn with_secrets(world: &TestCluster, command: &dyn Fn(&TestCluster)) {
    let secrets =
        [("password", "only-apply-reads-this".to_owned()), ("bucket", format!("{KEY_ID}:{SECRET}"))];
    for (file, value) in &secrets {
        world.write(file, value);
    }
    command(world);
    for (file, _) in secrets {
        fs::remove_file(world.dir().join(file)).expect("the file is deleted");
    }
}

fn apply_with_secrets(world: &TestCluster) {
    with_secrets(world, &apply);
}

fn start_watch(world: &TestCluster) -> RunningProcess {
    world.start(&["watch", "--interval", "2s"])
}

fn stop(watch: RunningProcess) {
    watch.interrupt();
    assert_eq!(watch.wait(SETTLE_TIMEOUT).code, 0);
}

fn sql(world: &TestCluster, statement: &str) -> Result<String, String> {
    world.try_kubectl(&["exec", "db-0", "--", "psql", "-qtAc", statement])
}

fn await_rows(world: &TestCluster) {
    assert_eq!(poll_until(SETTLE_TIMEOUT, "PostgreSQL", || sql(world, "TABLE notes")).trim(), "kept");
}

/// Asks an Alertmanager for one field of each alert of `watch`. `field` is a JSON pointer.
fn alerts(world: &TestCluster, field: &str) -> Result<String, String> {
    let issued = world.run_ok(&["keys", "admin-cert", "--user", "alice", "--out", "admin"]);
    let line = issued.stderr.lines().find(|line| line.trim().starts_with("curl ")).expect("a curl command");
    let mut curl = Command::new("sh");
    curl.args(["-c", &line.replace("/health", "/alertmanager/api/v2/alerts")])
        .current_dir(world.dir())
        .env("no_proxy", "*");

    let ran = RunningProcess::start(curl, world.dir()).wait(SETTLE_TIMEOUT);
    let all: Vec<Value> = serde_json::from_str(&ran.stdout).map_err(|_| ran.tail())?;
    let own = all.iter().filter(|alert| alert["labels"]["alertname"] == "WatchAlert");
    Ok(own.filter_map(|alert| alert.pointer(field)?.as_str()).collect())
}

fn await_alerts(world: &TestCluster, description: &str, accept: impl Fn(&str) -> bool) {
    poll_until(SETTLE_TIMEOUT, description, || {
        let alerts = alerts(world, "/annotations/description")?;
        ok_if(accept(&alerts)).map_err(|_| alerts)
    });
}

/// Each pass sends its alerts with a later end.
fn await_passes(world: &TestCluster, count: usize) {
    let mut ends = BTreeSet::new();
    poll_until(SETTLE_TIMEOUT, "further passes", || {
        ends.insert(alerts(world, "/endsAt")?);
        ok_if(ends.len() > count)
    });
}

fn ready_node_with_a_silent_agent_is_left_alone(world: &TestCluster) {
    let watch = start_watch(world);
    for node in [AGENT, "masters-2"] {
        world.exec(node, "touch /run/kept; systemctl stop castrum-agent");
        await_output(&watch, &format!("{node} does not report, but Kubernetes reports its Node as Ready"));
        await_passes(world, 3);

        // A reboot would have emptied `/run`.
        world.exec(node, "test -e /run/kept");
        await_rows(world);

        world.run_ok(&["node", "ssh", node, "--", "sudo", "systemctl", "restart", "castrum-agent"]);
        await_output(&watch, &format!("alert node-down resolved: the node agent of {node}"));
    }

    assert!(!watch.output(0).stderr.lines().any(|line| line.starts_with("rebooted")));
    stop(watch);
}

fn reboot_brings_a_node_back(world: &TestCluster) {
    let watch = start_watch(world);
    world.exec(AGENT, "touch /root/kept /run/lost; systemctl stop castrum-agent castrum-kubelet");
    await_output(&watch, "rebooted agents-1");
    await_output(&watch, "alert node-down resolved");

    world.exec(AGENT, "test -e /root/kept && test ! -e /run/lost");
    await_rows(world);
    await_alerts(world, "the end of the alert", |alerts| !alerts.contains("agents-1"));
    stop(watch);
}

fn deleted_secret_returns_from_the_stored_inputs(world: &TestCluster) {
    let secret = || world.kubectl_line("get secret/db --output=jsonpath={.data}");
    let before = secret();
    world.kubectl_line("delete secret/db");

    let watch = start_watch(world);
    await_output(&watch, "repaired the software");
    stop(watch);
    assert_eq!(secret(), before);
}

fn volume_is_restored_only_with_permission_and_from_a_recent_backup(world: &TestCluster) {
    with_secrets(world, &|world| drop(world.run_ok(&["backup", "create"])));
    // The node does not report, so these runs fail. They store the new policy nevertheless.
    let permit = |age: &str| {
        world.set("watch.restoreVolumes.maxBackupAge", json!(age));
        with_secrets(world, &|world| drop(world.apply()));
    };

    let watch = start_watch(world);
    world.exec(AGENT, BREAK_NODE);
    await_output(&watch, "rebooted agents-1");
    await_alerts(world, "the refusal", |alerts| alerts.contains("loses the claim default/data-db-0"));

    permit("1m");
    await_output(&watch, "is older than `watch.restoreVolumes.maxBackupAge`");
    world.exec(AGENT, "test -e /root/old");

    permit("1h");
    await_output(&watch, "replaced agents-1");
    stop(watch);
    world.exec(AGENT, "test ! -e /root/old");
    await_rows(world);
}

fn assert_has_three_members(world: &TestCluster) {
    await_ready_nodes(world, 4);
    let members = etcdctl(world, "masters-3", "member list");
    assert!(members.lines().count() == 3 && members.matches(", started, ").count() == 3, "{members}");
    await_rows(world);
}

fn dead_master_is_replaced(world: &TestCluster) {
    let watch = start_watch(world);
    world.exec("masters-2", BREAK_NODE);
    await_output(&watch, "rebooted masters-2");

    // The timers are in the state, so another process goes on with the next step.
    watch.kill();
    let watch = start_watch(world);
    await_output(&watch, "replaced masters-2");
    assert!(!watch.output(0).stderr.contains("rebooted"));
    stop(watch);

    world.exec("masters-2", "test ! -e /root/old");
    assert_has_three_members(world);
}

fn deleted_master_is_replaced(world: &TestCluster) {
    let watch = start_watch(world);
    world.delete_machines(&["masters-1"]);
    await_output(&watch, "replaced masters-1");
    stop(watch);
    assert_has_three_members(world);
}

fn fourth_machine_of_a_day_is_not_replaced(world: &TestCluster) {
    let watch = start_watch(world);
    world.delete_machines(&["masters-3"]);
    await_output(&watch, "alert repair-failed firing: a new machine for masters-3 would exceed");
    stop(watch);

    let machines = world.machines();
    assert!(
        machines.len() == 3 && machines.values().all(|(_, power)| *power == PowerState::On),
        "{machines:?}"
    );
}
