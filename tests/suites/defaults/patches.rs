//! Patch releases arrive through `watch`, and raise an alert without it.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::Path;

use castrum_artifacts::UPSTREAM_MIRROR;
use serde_json::{Value, json};

use crate::world::{
    APPLY_TIMEOUT, RunningProcess, SETTLE_TIMEOUT, Scenario, TestCluster, ok_if, poll_until, scenario, shell,
};

pub const SCENARIOS: &[Scenario] = &[scenario("available patches", &masters_report_an_available_patch)];

const SIGN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/sign-release.sh");

/// Makes the example stack take the program `probe` from a project that signs its releases.
const UPSTREAM: &str = r#"
upstream:
  newestPatch: "stable-{minor}.txt"
  minorVersions: [{version: "1.0", endOfLife: "2999-01-01"}]
  projects:
    example: {url: "https://example.invalid", checksums: "{path}.sha256"}
    probe:
      url: https://probe.invalid
      checksums: "{path}.sha256"
      version: 2.0.0
      signature: {format: cosign, file: "{path}", signers: [release@probe.invalid], issuer: "https://issuer.invalid"}
"#;
const COMPONENT: &str = r#"
category: networking
description: Writes its version to a file.
roles: [master]
source:
  deb: {packages: [busybox-static]}
upstream:
  - {project: probe, package: busybox-static, path: "v{version}/probe", executable: bin/probe}
unit: probe/unit.service.hbs
"#;
const UNIT: &str = "[Unit]\nStartLimitIntervalSec=0\n\n[Service]\nExecStart={{store}}/bin/probe\nRestart=always\nRestartSec=1\n\n\
                    [Install]\nWantedBy=multi-user.target\n";
const SETTINGS: &str = "maintenance: { schedule: \"0 * * * *\", duration: 1h }\nrollout: { minReady: 3s }\ntimeouts: { ready: 1m }\n";

#[test]
fn patch_release_arrives_after_a_tested_backup_and_a_bad_one_rolls_back() {
    let mut world = TestCluster::new("patches", &[("masters", "master", 1)], SETTINGS);
    let dir = world.dir().display().to_string();
    world.environment.insert(UPSTREAM_MIRROR.to_owned(), format!("file://{dir}/mirror"));
    world.environment.insert("CASTRUM_SIGSTORE_ROOT".to_owned(), format!("{dir}/authority.pem"));
    add_probe_to_the_stack(&world);
    publish(&world, "2.0.0", "exec sleep infinity");
    world.apply_ok();
    let first_lock_file = lock_file(&world);

    publish(&world, "2.0.1", "exec sleep infinity");
    watch_until(&world, "installed busybox-static 2.0.1 in `probe`");
    assert_runs(&world, "2.0.1");
    let backups = world.run_ok(&["backup", "list", "--output=json"]).stdout;
    assert!(backups.contains("\"before_change\"") && backups.contains("\"restored\""), "{backups}");

    publish(&world, "2.0.2", "exit 1");
    let output = watch_until(&world, "busybox-static 2.0.2 in `probe` has failed and is rolled back");
    assert!(output.contains("rolled back busybox-static 2.0.2"), "{output}");
    assert_runs(&world, "2.0.1");

    assert_eq!(lock_file(&world), first_lock_file);
    world.assert_converged();
    assert_runs(&world, "2.0.1");
    assert!(lock_file(&world).contains("v2.0.1/probe"));
    world.destroy_ok();
}

fn add_probe_to_the_stack(world: &TestCluster) {
    fs::remove_dir_all(world.dir().join("stack/web")).expect("the example has this component");
    let stack = OpenOptions::new().append(true).open(world.dir().join("stack/stack.yaml"));
    stack.and_then(|mut file| file.write_all(UPSTREAM.as_bytes())).expect("the file is written");

    world.write("stack/probe/component.yaml", COMPONENT);
    world.write("stack/probe/unit.service.hbs", UNIT);
    world.write("mirror/example/stable-1.0.txt", "v1.0.0");
}

/// The program writes its version, and then runs `last_line`.
fn publish(world: &TestCluster, version: &str, last_line: &str) {
    let program = format!("mirror/probe/v{version}/probe");
    world.write(&program, &format!("#!/bin/sh\necho {version} >/run/probe-version\n{last_line}\n"));

    let sign = r#"sha256sum "$3" | head -c 64 >"$3.sha256"; "$1" "$2" release@probe.invalid https://issuer.invalid "$3""#;
    shell(sign, &[Path::new(SIGN), &world.dir().join("authority"), &world.dir().join(program)]);
}

/// Returns the output. Without a Debian mirror, the patches of etcd's packages stay out of the test.
fn watch_until(world: &TestCluster, expected: &str) -> String {
    let mut command = world.castrum_in(world.dir());
    command.args(["watch", "--interval", "2s"]).env("CASTRUM_DEBIAN_MIRROR", "file:///nowhere");
    let watch = RunningProcess::start(command, world.dir());

    poll_until(APPLY_TIMEOUT, expected, || {
        let output = watch.output(0);
        ok_if(output.stderr.contains(expected)).map_err(|_| output.tail())
    });
    watch.interrupt();
    watch.wait(SETTLE_TIMEOUT).stderr
}

#[track_caller]
fn assert_runs(world: &TestCluster, version: &str) {
    let found = world.exec("masters-1", "systemctl is-active castrum-probe && cat /run/probe-version");
    assert_eq!(found.split_whitespace().collect::<Vec<_>>(), ["active", version]);
}

fn lock_file(world: &TestCluster) -> String {
    fs::read_to_string(world.dir().join("castrum.lock")).expect("a lock file")
}

/// The node has no route to a real mirror, so a page of its own Prometheus stands for the checksum file of a new release.
fn masters_report_an_available_patch(world: &TestCluster) {
    const PROMETHEUS: &str = "http://127.0.0.1:9090/prometheus";
    let published = world.kubectl_line(
        "get configmap patch-sources --namespace=castrum-system --output=jsonpath={.data.sources}",
    );
    assert!(published.contains("-security/main/binary-") && published.contains("\"libc6\""), "{published}");

    let set_sources = |sources: &str| {
        let patch = json!({ "data": { "sources": sources } }).to_string();
        world.kubectl(&[
            "patch",
            "configmap",
            "patch-sources",
            "--namespace=castrum-system",
            "--patch",
            &patch,
        ]);
    };
    set_sources(&json!({ "projects": { "etcd": [format!("{PROMETHEUS}/-/ready")] } }).to_string());

    let get = "no_proxy=127.0.0.1 python3 -c 'import sys, urllib.request as r; print(r.urlopen(sys.argv[1]).read().decode())'";
    poll_until(2 * SETTLE_TIMEOUT, "the pending alert", || {
        let body = world.exec("masters-1", &format!("{get} {PROMETHEUS}/api/v1/alerts"));
        let response: Value = serde_json::from_str(&body).expect("JSON");
        let mut alerts = response["data"]["alerts"].as_array().into_iter().flatten();
        ok_if(alerts.any(|alert| alert["labels"]["alertname"] == "PatchAvailable"))
    });
    set_sources(&published);
}
