//! A pull request is previewed in a clone that has no keyring. The plan against the cluster judges the result.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::TIMEOUT;
use crate::world::{RunOutput, RunningProcess, Scenario, TestCluster, scenario};

pub const SCENARIOS: &[Scenario] = &[scenario("preview", &preview_has_the_object_diff_of_the_plan)];

/// The value `colour` and the password differ between the revisions.
const TEMPLATE: &str = "
apiVersion: v1
kind: ConfigMap
metadata: { name: settings }
data: { colour: {{ .Values.colour }}, url: 'db://app:{{ .Values.password }}@{{ .Values.colour }}' }
---
apiVersion: v1
kind: Secret
metadata: { name: login }
data: { password: {{ .Values.password | b64enc }} }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  replicas: 0
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec: { containers: [{ name: app, image: 'registry.invalid/web:{{ .Values.colour }}' }] }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: {{ .Values.colour }} }
{{- range $policy := list \"keep\" \"delete\" }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: {{ $policy }}-{{ $.Values.colour }}, annotations: { helm.sh/resource-policy: {{ $policy }} } }
spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Mi } } }
{{- end }}
";

pub fn configure(_: &TestCluster) {}

fn declare_chart(world: &TestCluster, colour: &str) {
    let release = json!({
        "chart": "./preview/chart",
        "namespace": "preview",
        "wait": false,
        "values": { "colour": colour },
        "secrets": { "password": format!("generated:preview-{colour}") },
    });
    world.set("software.preview-chart", release);
}

fn config_map(name: &str) -> String {
    json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name } }).to_string()
}

/// Commits the files of the project to the repository in `clone`, and checks them out there.
fn commit(world: &TestCluster, clone: &Path) {
    let script = "git init --quiet; git --work-tree=\"$1\" add --all -- . ':!config'
        git -c user.name=Tester -c user.email=tester@example.org commit --quiet --message=Edit; git reset --quiet --hard";
    let status = Command::new("sh").args(["-ec", script, "sh"]).arg(world.dir()).current_dir(clone).status();
    assert!(status.expect("Git runs").success());
}

#[track_caller]
fn software(ran: &RunOutput) -> Value {
    assert_eq!(ran.code, 0, "{}", ran.tail());
    serde_json::from_str::<Value>(&ran.stdout).expect("JSON")["software"].take()
}

fn preview_has_the_object_diff_of_the_plan(world: &TestCluster) {
    world.write("preview/chart/Chart.yaml", "{ apiVersion: v2, name: web, version: 1.0.0 }");
    world.write("preview/chart/templates/all.yaml", TEMPLATE);
    world.write("preview/old.json", &config_map("old"));
    world.write("preview/overlay/kustomization.yaml", "{ resources: [new.json], namePrefix: built- }");
    world.write("preview/overlay/new.json", &config_map("new"));
    declare_chart(world, "red");
    world.set("software.preview-old", json!({ "manifests": "./preview/old.json", "namespace": "preview" }));
    world.apply_ok();
    let [clone, home] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    commit(world, clone.path());

    declare_chart(world, "blue");
    world.remove("software.preview-old");
    world.set("software.preview-new", json!({ "manifests": "./preview/overlay", "namespace": "preview" }));
    commit(world, clone.path());

    let run_in_clone = |args: &[&str]| {
        let mut command = world.castrum_in(clone.path());
        command.args(args).env("XDG_CONFIG_HOME", home.path());
        RunningProcess::start(command, home.path()).wait(TIMEOUT)
    };
    let preview = run_in_clone(&["plan", "--base", "HEAD~1", "-o", "json"]);
    let without_keys = run_in_clone(&["plan"]);
    let plan = world.start(&["plan", "-o", "json"]).wait(TIMEOUT);

    world.remove("software.preview-chart");
    world.remove("software.preview-new");
    world.run_ok(&["apply", "--yes", "--allow-data-loss", "--skip-backup"]);
    world.kubectl_line("delete namespace preview --wait=false");

    assert_ne!(without_keys.code, 0, "{}", without_keys.tail());
    let [previewed, planned] = [&preview, &plan].map(software);
    for part in ["changes", "objects", "summaries", "deleted_claims"] {
        assert_eq!(previewed[part], planned[part], "{part}");
    }

    let text = previewed.to_string();
    for expected in [
        "registry.invalid/web:blue",
        "(sensitive)",
        "ConfigMap/built-new",
        "ConfigMap/old",
        "PersistentVolumeClaim/delete-red",
        "no longer declares the claim preview/keep-red",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
}
