//! Tests variables and overlays with the real binary on simulated nodes.

mod program;

use std::fs;
use std::path::Path;

const BASE: &str = concat!(
    "\
apiVersion: castrum/v1
name: shop-${var.env}
variables:
  env: {}
  agents: { default: 1 }
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 1 }
  agents: { role: agent, count: \"${var.agents}\" }
stack: { name: ",
    env!("CARGO_MANIFEST_DIR"),
    "/../../blueprints/examples/stack }
"
);

fn project() -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("base.yaml"), BASE).expect("written");
    for env in ["staging", "production"] {
        let text = format!("extends: base.yaml\nvariables: {{ env: {{ default: {env} }} }}\n");
        fs::write(dir.path().join(format!("{env}.yaml")), text).expect("written");
    }
    dir
}

#[track_caller]
fn expect(dir: &Path, command: &str, code: i32, message: &str) {
    let ran = program::castrum(dir, &command.split(' ').collect::<Vec<_>>());
    let output = String::from_utf8_lossy(&ran.stderr);
    assert!(
        ran.status.code() == Some(code) && output.contains(message),
        "{command}: {}: {output}",
        ran.status
    );
}

#[test]
fn each_overlay_has_its_own_lock_file_and_an_omitted_variable_is_refused() {
    let project = project();
    let dir = project.path();
    expect(dir, "apply staging.yaml --yes", 0, "");
    expect(dir, "apply production.yaml --yes --var agents=2", 0, "");
    expect(dir, "plan staging.yaml --detailed-exitcode", 0, "");
    expect(dir, "--var agents=2 plan staging.yaml --var env=staging", 64, "both before and after");
    expect(dir, "apply production.yaml --yes", 24, "a value for the variable `agents`");
    expect(dir, "apply production.yaml --yes --var agents=1", 0, "");
    expect(dir, "plan production.yaml --detailed-exitcode", 0, "");
    fs::copy(dir.join("staging.castrum.lock"), dir.join("production.castrum.lock")).expect("copied");
    expect(dir, "plan production.yaml", 24, "belongs to the cluster `shop-staging`");
}

#[test]
fn value_of_a_variable_is_not_copied_to_the_saved_plan_or_the_lock_file() {
    let project = project();
    let dir = project.path();
    let site = "provider: sim, host: { files: [{ path: /etc/token, content: \"${var.token}\" }] }";
    let base = BASE.replace("  env: {}", "  env: {}\n  token: {}").replace("provider: sim", site);
    fs::write(dir.join("base.yaml"), base).expect("written");
    expect(dir, "plan staging.yaml --var token=hunter2 --out plan.json", 0, "");
    expect(dir, "apply plan.json --yes --var token=hunter2", 0, "");
    for file in ["plan.json", "staging.castrum.lock", ".castrum/staging/state.json"] {
        assert!(!fs::read_to_string(dir.join(file)).expect("a file").contains("hunter2"), "{file}");
    }
}

#[test]
fn saved_plan_is_stale_after_a_variable_or_the_base_changes() {
    let project = project();
    let dir = project.path();
    fs::write(dir.join("vars.yaml"), "agents: 2\n").expect("written");
    expect(dir, "plan staging.yaml --var-file vars.yaml --out plan.json", 0, "");
    expect(dir, "apply plan.json --yes", 13, "stale");
    fs::write(dir.join("base.yaml"), format!("{BASE}timeouts: {{ drain: 7m }}\n")).expect("written");
    expect(dir, "apply plan.json --yes --var agents=2", 13, "stale");
    fs::write(dir.join("base.yaml"), BASE).expect("written");
    expect(dir, "apply plan.json --yes --var agents=2", 0, "");
}

#[test]
fn edits_are_refused_if_the_value_comes_from_a_variable_or_the_base() {
    let project = project();
    let dir = project.path();
    expect(dir, "scale agents=2 --yes -f staging.yaml", 64, "the overlay does not set group `agents`");
    expect(dir, "scale agents=2 --yes -f base.yaml --var env=dev", 64, "comes from a variable");
    assert_eq!(fs::read_to_string(dir.join("base.yaml")).expect("the base"), BASE);
}
