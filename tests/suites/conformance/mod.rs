//! Runs the conformance and `NetworkPolicy` tests of upstream Kubernetes. `docs/testing.md` describes the suite.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use castrum_tests::print_uncaptured;
use serde_json::{Value, json};

use crate::kubernetes::{Step, run_independent_steps};
use crate::world::TestCluster;

const SKIPS: &str = include_str!("skips.tsv");
/// The keys of the file in `KUBE_TEST_REPO_LIST`.
const REGISTRIES: [&str; 4] = ["dockerLibraryRegistry", "e2eRegistry", "gcRegistry", "promoterE2eRegistry"];
/// This test updates a pod's status while the kubelet does, and fails on the conflict. It is the only one that is retried.
const RACY: &str = "lifecycle of Pods and PodStatus";
/// These tests keep the API server rebuilding and sending its `OpenAPI` document. On a slow machine, the kubectl of a concurrent
/// test then times out while it downloads that document.
const OPENAPI: &str = "CustomResourcePublishOpenAPI";

/// The counts keep a test from being skipped unnoticed.
const STEPS: &[Step] = &[
    ("policies", |world| assert_eq!(ginkgo(world, "policies", "NetworkPolicy", &[], "-nodes=10"), 30)),
    ("parallel", |world| {
        assert_eq!(
            ginkgo(world, "parallel", r"\[Conformance\]", &["Serial", RACY, OPENAPI], "-nodes=10"),
            278
        );
    }),
    ("openapi", |world| {
        assert_eq!(ginkgo(world, "openapi", &format!(r"{OPENAPI}.*\[Conformance\]"), &[], "-nodes=1"), 9);
    }),
    ("racy", |world| assert_eq!(ginkgo(world, "racy", RACY, &[], "-flakeAttempts=3"), 1)),
    ("serial", |world| assert_eq!(ginkgo(world, "serial", r"Serial.*\[Conformance\]", &[], "-nodes=1"), 19)),
];

#[test]
fn upstream_tests_pass() {
    let world = TestCluster::kubernetes("conformance", &[("masters", "master", 1), ("agents", "agent", 2)]);
    for unused in ["admin-router", "alertmanager", "log-server", "node-exporter", "prometheus"] {
        world.set(&format!("stack.settings.{unused}.enabled"), json!(false));
    }
    world.apply_ok();
    for node in world.nodes() {
        assert_eq!(world.exec(node, "ip route show default"), "", "{node} has a route to the outside");
    }

    for image in fs::read_dir(build_directory().join("images")).expect("the images are built").flatten() {
        let name = format!("e2e/{}", image.file_name().display());
        world.run_ok(&["image", "push", &image.path().to_string_lossy(), &name]);
    }
    let registries = Value::from_iter(REGISTRIES.map(|key| (key, "registry.castrum.internal/e2e")));
    fs::write(world.dir().join("registries.yaml"), registries.to_string()).expect("the file is written");
    world.run_ok(&["kubeconfig", "--ttl", "8h", "--out", "admin.yaml"]);

    match std::env::var("CASTRUM_FOCUS").ok().filter(|focus| !focus.is_empty()) {
        Some(focus) => assert_ne!(ginkgo(&world, "focus", &focus, &[], "-nodes=1"), 0, "no test matches"),
        None => run_independent_steps("conformance", &world, STEPS),
    }
    world.destroy_ok();
}

fn build_directory() -> PathBuf {
    std::env::var_os("CASTRUM_CONFORMANCE").expect("`make test-conformance` builds the suite").into()
}

/// Runs the tests that match `focus`, all of which must pass, and returns their number.
fn ginkgo(world: &TestCluster, name: &str, focus: &str, also_skipped: &[&str], flag: &str) -> u32 {
    let built = build_directory();
    let mut skipped: Vec<_> = SKIPS.lines().filter_map(|line| Some(line.split_once('\t')?.0)).collect();
    skipped.extend(also_skipped);
    let log = built.join(format!("{name}.log"));
    let file = File::create(&log).expect("a log file");
    print_uncaptured(format!("conformance: writing {}", log.display()));

    // Some upstream tests contact public servers. The master's network namespace has no route to them.
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", world.root("masters-1").with_file_name("ns/net").display()));
    command.arg(built.join("bin/ginkgo"));
    command.args(["-noColor", "-timeout=2h", flag, "-focus", focus, "-skip", &skipped.join("|")]);
    command.arg(built.join("bin/e2e.test"));
    command.args(["--", "--provider=skeleton", "--num-nodes=2", "--allowed-not-ready-nodes=1"]);
    command.arg("--non-blocking-taints=node-role.kubernetes.io/control-plane");
    command.arg("--kubeconfig").arg(world.dir().join("admin.yaml"));
    command.arg("--kubectl-path").arg(built.join("bin/kubectl"));
    command.arg("--repo-root").arg(built.join("src/k8s.io/kubernetes"));
    command.env_clear().env("PATH", "/usr/bin:/bin").env("HOME", world.dir()).env("TMPDIR", world.dir());
    command.env("KUBE_TEST_REPO_LIST", world.dir().join("registries.yaml"));
    let status = command
        .stdout(file.try_clone().expect("a second handle"))
        .stderr(file)
        .status()
        .expect("ginkgo starts");

    // The summary has the form `SUCCESS! -- 30 Passed | 0 Failed | 0 Pending | 700 Skipped`.
    let output = String::from_utf8_lossy(&fs::read(&log).expect("the log")).into_owned();
    let summary = output.lines().rfind(|line| line.contains(" Passed | ")).unwrap_or("no summary");
    print_uncaptured(format!("conformance: {summary}"));
    let failures: Vec<_> = output.lines().filter(|line| line.starts_with("[Fail]")).collect();
    assert!(status.success(), "see {}\n{}", log.display(), failures.join("\n"));
    summary.split(' ').nth(2).and_then(|count| count.parse().ok()).expect(summary)
}
