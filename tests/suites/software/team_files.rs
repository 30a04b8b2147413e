//! Files as teams keep them, with the real SOPS and Kustomize, and the API's verdict on them in the plan.

use std::env;
use std::process::Command;

use castrum_artifacts::{Cache, conda_program};
use castrum_config::stack::CondaPackage;
use serde_json::json;

use super::{install, printed};
use crate::kubernetes::{apply, assert_printed};
use crate::volumes::{assert_ends, disable_monitoring};
use crate::world::{
    RunOutput, RunningProcess, SETTLE_TIMEOUT, Scenario, TestCluster, block_on, ok_if, poll_until,
    run_scenarios, scenario, setup, teardown,
};

/// Every secret begins with this text.
const CANARY: &str = "canary-secret";
const ONLY_DATA: &str = "--encrypted-regex '^(data|stringData)$'";
const INVALID: i32 = 10;
const PREFLIGHT_FAILED: i32 = 11;
const RELEASE_FAILED: i32 = 25;

#[test]
fn encrypted_and_kustomized_files_are_installed() {
    const SCENARIOS: &[Scenario] = &[
        setup("install", &apply),
        scenario("encrypted values", &database_gets_the_decrypted_password),
        scenario("encrypted lists", &decrypted_values_keep_their_types_and_precedence),
        scenario("encrypted manifests", &encrypted_manifests_are_decrypted),
        scenario("overlay", &overlay_is_built_and_follows_its_base),
        scenario("broken overlay", &broken_overlay_is_refused).needs(&["overlay"]),
        scenario("rejections", &plan_shows_each_rejection),
        scenario("empty policy", &claims_with_an_empty_policy_outlive_their_manifest),
        teardown("destroy", &TestCluster::destroy_ok),
    ];
    let mut world = TestCluster::kubernetes("team-files", &[("masters", "master", 1)]);
    world.set("groups.masters.schedulable", json!(true));
    disable_monitoring(&world);
    provide_sops(&mut world);
    run_scenarios("team_files", &world, SCENARIOS);
}

fn provide_sops(world: &mut TestCluster) {
    let package = CondaPackage {
        file: "go-sops-3.13.1-hfc2019e_1.conda".to_owned(),
        sha256: "598feb84ead805c0e51c23eda80f109448a697752a54e98972ed2d0200d3e2a9".parse().expect("a digest"),
    };
    let cache = Cache::open(Cache::default_root()).expect("the cache");
    let program = block_on(conda_program(&cache, None, &package, "bin/sops")).expect("SOPS");

    let dir = world.dir().display().to_string();
    world.environment.insert("PATH".to_owned(), format!("{dir}/bin:{}", env::var("PATH").expect("PATH")));
    world.environment.insert("SOPS_AGE_KEY_FILE".to_owned(), format!("{dir}/age.key"));
    shell(world, &format!("mkdir -p bin; ln -sf '{}' bin/sops; age-keygen >age.key", program.display()));
}

#[track_caller]
fn shell(world: &TestCluster, script: &str) {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(world.dir());
    assert_ends(RunningProcess::start(command, world.dir()), 0, "");
}

fn write_encrypted(world: &TestCluster, path: &str, text: &str, flags: &str) {
    world.write(path, text);
    shell(world, &format!("bin/sops --encrypt --in-place --age $(age-keygen -y age.key) {flags} {path}"));
}

/// Runs `castrum`, which must exit with `code`, and print `text` but no secret.
#[track_caller]
fn run(world: &TestCluster, line: &str, code: i32, text: &str) -> RunOutput {
    let ran = assert_ends(world.start(&line.split(' ').collect::<Vec<_>>()), code, text);
    assert!(!printed(&ran, CANARY), "{}", ran.tail());
    ran
}

fn secret(name: &str, token: &str) -> String {
    format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: {name}}}\nstringData: {{token: {token:?}}}\n")
}

#[track_caller]
fn assert_has_token(world: &TestCluster, name: &str, token: &str) {
    let found = world.kubectl(&["get", "secret", name, "--template=[{{.data.token | base64decode}}]"]);
    assert_eq!(found, format!("[{token}]"));
}

fn database_gets_the_decrypted_password(world: &TestCluster) {
    write_encrypted(world, "db.yaml", &format!("password: {CANARY}\nstorage: 1Gi\n"), "");
    world.set("software", json!({ "db": { "chart": "castrum/postgresql", "valuesFiles": ["db.yaml"] } }));
    assert!(!printed(&run(world, "apply --yes -v", 0, "install db"), "plain text"));
    run(world, "plan --detailed-exitcode", 0, "");

    let log_in = |password: &str| {
        let url = format!("postgresql://app@db/app?password={password}");
        world.try_kubectl(&["exec", "db-0", "--", "psql", &url, "-Atc", "SELECT 1"])
    };
    poll_until(SETTLE_TIMEOUT, "the login", || log_in(CANARY));
    assert!(log_in("wrong").is_err());
    shell(world, &format!("! grep -r {CANARY} .castrum castrum.lock"));

    shell(world, "mv age.key lost.key");
    run(world, "validate", 0, "");
    run(world, "status", 0, "");
    run(world, "plan", PREFLIGHT_FAILED, "cannot decrypt `db.yaml`");
    shell(world, "mv lost.key age.key; sed -i /^storage/d db.yaml");
    run(world, "apply --yes", PREFLIGHT_FAILED, "MAC mismatch");
    install(world, json!({}));
}

fn decrypted_values_keep_their_types_and_precedence(world: &TestCluster) {
    world.write("echo/Chart.yaml", "{apiVersion: v2, name: echo, version: 1.0.0}");
    world.write("echo/values.schema.json", r#"{"properties": {"port": {"type": "integer"}}}"#);
    let template =
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: echo}\ndata: {all: {{ toJson .Values | quote }} }";
    world.write("echo/templates/all.yaml", template);
    write_encrypted(
        world,
        "a.yaml",
        &format!("keys:\n  # A comment.\n  - {CANARY}-1\nmode: a\ntls: false\n"),
        "",
    );
    write_encrypted(world, "b.json", r#"{"port": 5432, "mode": "b"}"#, "");

    let entry =
        json!({ "chart": "./echo", "valuesFiles": ["a.yaml", "b.json"], "values": { "mode": "own" } });
    world.set("software", json!({ "echo": entry }));
    run(world, "apply --yes", 0, "install echo");
    let expected = format!(r#"{{"keys":["{CANARY}-1"],"mode":"own","port":5432,"tls":false}}"#);
    assert_eq!(world.kubectl_line("get configmap/echo --output=jsonpath={.data.all}"), expected);

    write_encrypted(world, "a.yaml", &format!("keys: [{CANARY}-2]"), "");
    run(world, "plan -v", 0, "data.all: (sensitive) -> (sensitive)");
    run(world, "plan -o json", 0, "data.all");

    world.set("software.echo.secrets", json!({ "token": "file:a.yaml" }));
    run(world, "plan", PREFLIGHT_FAILED, "SOPS ciphertext");
}

fn encrypted_manifests_are_decrypted(world: &TestCluster) {
    let token = format!("{CANARY} {{{{ no template }}}}\n");
    let pair = [secret("first", CANARY), secret("second", &token)].join("---\n");
    write_encrypted(world, "plain/pair.yaml", &pair, ONLY_DATA);
    write_encrypted(world, "plain/whole.yaml", &secret("whole", CANARY), "");
    world.write("plain/.sops.yaml", "creation_rules: []");
    world.set("software", json!({ "plain": { "manifests": "./plain" } }));

    run(world, "apply --yes -v", 0, "Secret/second");
    assert_has_token(world, "second", &token);
    assert_has_token(world, "whole", CANARY);
    run(world, "plan --detailed-exitcode", 0, "");

    write_encrypted(world, "plain/pair.yaml", &secret("first", &format!("{CANARY}-2")), ONLY_DATA);
    run(world, "apply --yes -v", 0, "data.token: (sensitive) -> (sensitive)");
    assert_has_token(world, "first", &format!("{CANARY}-2"));
}

fn overlay_is_built_and_follows_its_base(world: &TestCluster) {
    let write_base = |colour: &str| {
        let generator = format!("configMapGenerator: [{{name: theme, literals: [colour={colour}]}}]");
        world.write("k8s/base/kustomization.yaml", &generator);
    };
    let colours =
        || world.kubectl_line("get configmaps --selector=tier=live --output=jsonpath={..data.colour}");
    write_base("red");
    write_encrypted(world, "k8s/live/secret.yaml", &secret("login", CANARY), ONLY_DATA);
    let overlay = "namePrefix: live-\nlabels: [{pairs: {tier: live}}]\nresources: [../base, secret.yaml]";
    world.write("k8s/live/kustomization.yaml", overlay);
    world.set("software", json!({ "live": { "manifests": "./k8s/live" } }));

    run(world, "apply --yes", 0, "ConfigMap/live-theme-");
    assert_eq!(colours(), "red");
    assert_has_token(world, "live-login", CANARY);
    run(world, "plan --detailed-exitcode", 0, "");

    write_base("blue");
    world.set("software.live.manifests", json!("./k8s/live/kustomization.yaml"));
    run(world, "apply --yes", 0, "- ConfigMap/live-theme-");
    assert_eq!(colours(), "blue");
}

fn broken_overlay_is_refused(world: &TestCluster) {
    write_encrypted(world, "k8s/live/login.env", &format!("TOKEN={CANARY}\n"), "");
    for (overlay, cause) in [
        ("resources: [missing.yaml]", "missing.yaml"),
        ("helmCharts: [{name: a}]", "its own entry"),
        ("secretGenerator: [{name: a, envs: [login.env]}]", "SOPS ciphertext"),
        ("configMapGenerator: [{name: a, envs: [login.env]}]", "SOPS ciphertext"),
        (&format!("secretGenerator: [{{name: a, literals: [{CANARY}]}}]"), "literal sources"),
    ] {
        world.write("k8s/live/kustomization.yaml", overlay);
        run(world, "validate", RELEASE_FAILED, cause);
    }
    run(world, "status", 0, "");

    world.set("software.live.manifests", json!("./k8s"));
    run(world, "validate", INVALID, "one overlay");
}

fn plan_shows_each_rejection(world: &TestCluster) {
    world.write("objects.yaml", "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: by-policy}");
    install(world, json!({ "objects": { "manifests": "./objects.yaml", "namespace": "guarded" } }));
    world.write("guards.yaml", include_str!("guards.yaml"));
    world.kubectl_line("apply --filename=guards.yaml");

    world.write("objects.yaml", include_str!("rejected.yaml"));
    let plan = poll_until(SETTLE_TIMEOUT, "the policy and the quota to take effect", || {
        let plan = run(world, "plan", 0, "");
        ok_if(printed(&plan, "no data here") && printed(&plan, "exceeded quota")).map_err(|_| plan.tail())?;
        Ok(plan)
    });
    let always =
        ["failed calling webhook", "rejects ConfigMap/Bad_Name", "no kind `CronJob` in `batch/v1beta1`"];
    assert_printed(&plan, &always);
    assert_printed(&plan, &["rejects ConfigMap/unknown-field"]);
    assert!(!printed(&plan, "rejects Pod/") && !printed(&plan, "rejects ServiceAccount/"), "{}", plan.tail());

    world.set("software.objects.serverSideApply", json!(false));
    let plan = run(world, "plan", 0, "no data here");
    assert_printed(&plan, &always);
    assert!(!printed(&plan, "rejects ConfigMap/unknown-field"), "{}", plan.tail());
    assert!(world.try_kubectl(&["get", "--namespace=guarded", "configmap/unknown-field"]).is_err());
    world.kubectl_line("delete --filename=guards.yaml");
}

fn claims_with_an_empty_policy_outlive_their_manifest(world: &TestCluster) {
    let claim = |name: &str, annotation: &str| {
        format!(
            "---\napiVersion: v1\nkind: PersistentVolumeClaim\nmetadata:\n  name: {name}\n  annotations:\n    {annotation}\n\
             spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}\n"
        )
    };
    let claims = [
        claim("empty", "helm.sh/resource-policy: ''"),
        claim("unset", "helm.sh/resource-policy:"),
        claim("mentioned", "note: see helm.sh/resource-policy"),
        claim("disposable", "helm.sh/resource-policy: delete"),
    ];
    let software =
        json!({ "claims": { "manifests": "./claims.yaml", "namespace": "claims", "wait": false } });
    world.write("claims.yaml", &claims.concat());
    install(world, software);

    world.write("claims.yaml", "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: rest}");
    run(world, "apply --yes --allow-data-loss", 0, "upgrade claims");
    let names = ["get", "pvc", "--namespace=claims", "--output=jsonpath={.items[*].metadata.name}"];
    world.await_kubectl(&names, |names| names == "empty mentioned unset");
}
