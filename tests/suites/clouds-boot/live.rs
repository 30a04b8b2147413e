//! The script of `make test-live`, against an emulated account.

use std::fs;
use std::time::Duration;

use castrum_tests::cloud::{Cloud, Instance, Inventory};
use serde_json::json;

use super::harness::BootedCloud;
use crate::kubernetes::printed;
use crate::world::{
    APPLY_TIMEOUT, RunningProcess, castrum_binary, ok_if, poll_until, run_scenarios, scenario,
};

const TIMEOUT: Duration = Duration::from_mins(40);

#[test]
fn aws_live_test_asks_first_and_always_cleans_up() {
    let cloud = BootedCloud::start(Cloud::Aws);
    let before = cloud.inventory();
    for version in ["1.33.4", "1.34.3"] {
        cloud.world.set("stack.version", json!(version));
        cloud.fill_cache();
    }
    let mut settings = json!(cloud.account.settings);
    // Each cluster would choose another range, but the harness has only one.
    settings["cidr"] = json!("10.115.0.0/16");
    fs::write(cloud.world.dir().join("site.yaml"), settings.to_string()).expect("a file");

    run_scenarios(
        "live",
        &cloud.world,
        &[
            scenario("no approval", &|_| nothing_is_created_without_approval(&cloud, &before)),
            scenario("Ctrl-C", &|_| interrupted_run_cleans_up(&cloud, &before)),
            scenario("whole run", &|_| whole_run_passes_and_cleans_up(&cloud, &before)),
        ],
    );
}

fn nothing_is_created_without_approval(cloud: &BootedCloud, before: &Inventory) {
    let ran = start(cloud, &[]).wait(TIMEOUT);
    assert!(
        ran.code == 1 && printed(&ran, "Type `yes`") && printed(&ran, "Nothing was created"),
        "{}",
        ran.tail()
    );
    cloud.inventory().assert_eq(before, "without approval");
}

fn interrupted_run_cleans_up(cloud: &BootedCloud, before: &Inventory) {
    let interrupted = start(cloud, &["--yes"]);
    poll_until(APPLY_TIMEOUT, "an instance", || {
        ok_if(!cloud.ask::<Vec<Instance>>("instances", json!({})).is_empty())
    });
    interrupted.interrupt();
    assert_eq!(interrupted.wait(TIMEOUT).code, 1);
    assert_reported(cloud, &["create | FAILED", "leftovers | passed"]);
    cloud.inventory().assert_eq(before, "after Ctrl-C");
}

fn whole_run_passes_and_cleans_up(cloud: &BootedCloud, before: &Inventory) {
    let ran = start(cloud, &["--yes"]).wait(TIMEOUT);
    assert_eq!(ran.code, 0, "{}", ran.tail());
    assert_reported(cloud, &["workload | passed", "upgrade | passed", "leftovers | passed"]);
    cloud.inventory().assert_eq(before, "after the test");
}

fn start(cloud: &BootedCloud, args: &[&str]) -> RunningProcess {
    let mut command = cloud.command(concat!(env!("CARGO_MANIFEST_DIR"), "/suites/live/run.py"));
    command.args(["--provider=aws", "--settings=site.yaml", "--dir=live", "--castrum"]);
    command.arg(castrum_binary()).args(args);
    RunningProcess::start(command, cloud.world.dir())
}

#[track_caller]
fn assert_reported(cloud: &BootedCloud, rows: &[&str]) {
    let report = fs::read_to_string(cloud.world.dir().join("live/report.md")).expect("a report");
    assert!(rows.iter().all(|row| report.contains(row)), "{report}");
    assert!(!report.contains(&cloud.account.environment["AWS_SECRET_ACCESS_KEY"]), "{report}");
}
