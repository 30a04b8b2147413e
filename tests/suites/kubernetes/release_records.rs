//! A hostile tenant forges Helm's records. After each attack, the administrator runs every command that reads them.

use serde_json::{Value, json};

use super::commands::{declare_shop, destroy_despite_attacks, install, run_every_command};
use super::forgery::{
    assert_no_harm, declare_tenant, forged_secret, tampered_secret, tenant_is_administrator, try_as_tenant,
    undecodable, without_castrum_label,
};
use super::workloads::{start_pod, web_pod};
use super::{apply, assert_printed, printed};
use crate::e2e::backup::{name_of, take_backup};
use crate::e2e::watch::await_output;
use crate::world::{SETTLE_TIMEOUT, Scenario, TestCluster, run_scenarios, scenario, setup, teardown};

const BACKUPS: &[&str] = &["etcd-", "default--data-db-0-"];

const SCENARIOS: &[Scenario] = &[
    setup("apply", &install),
    scenario("control", &plain_helm_falls_for_the_forgery),
    scenario("forged release", &forged_release_is_not_uninstalled),
    scenario("tampered record", &records_of_a_declared_release_cannot_be_changed),
    scenario("undecodable record", &undecodable_record_stops_nothing),
    scenario("stalled check", &stalled_check_holds_up_no_other_backup),
    scenario("own release", &tenant_can_use_helm),
    scenario("taken name", &taken_name_skips_only_its_release_until_it_is_adopted),
    scenario("failed adoption", &failed_adoption_is_neither_rolled_back_nor_uninstalled),
    scenario("edit", &edit_does_not_hold_up_the_repairs_of_others),
    scenario("plan", &plan_shows_hooks_and_objects_outside_the_namespace),
    teardown("destroy", &destroy_despite_attacks),
];

#[test]
fn hostile_tenant_cannot_steer_helm() {
    let world = TestCluster::kubernetes("records", &[("masters", "master", 1)]);
    world.set("groups.masters.schedulable", json!(true));
    for unused in ["admin-router", "alertmanager", "log-server", "node-exporter", "prometheus"] {
        world.set(&format!("stack.settings.{unused}.enabled"), json!(false));
    }
    declare_tenant(&world);

    let _repository = declare_shop(&world);
    world.set("software.db", json!({ "chart": "castrum/postgresql" }));
    run_scenarios("records", &world, SCENARIOS);
}

fn plain_helm_falls_for_the_forgery(world: &TestCluster) {
    try_as_tenant(world, "create", &without_castrum_label(forged_secret("bait", 1))).expect("a record");
    world.run_ok(&["kubeconfig", "--out=admin.yaml"]);
    world.helm("admin.yaml", "upgrade bait ./shop -n tenant");
    assert!(world.try_kubectl_line("get -n victim configmap/precious").is_err());
    world.helm("admin.yaml", "rollback bait 1 -n tenant");
    assert!(tenant_is_administrator(world));

    world.kubectl_line("delete clusterrolebinding/takeover");
    assert_no_harm(world);
}

fn forged_release_is_not_uninstalled(world: &TestCluster) {
    let attempt = try_as_tenant(world, "create", &forged_secret("old-cache", 1));
    // It may also be older than the policy.
    world.apply_object(&forged_secret("older-cache", 1));

    run_every_command(world, BACKUPS);
    assert!(attempt.is_err_and(|error| error.contains("only an administrator")));
    assert_printed(&world.run_ok(&["plan"]), &["left alone", "tenant/older-cache"]);
}

fn stalled_check_holds_up_no_other_backup(world: &TestCluster) {
    world.apply_object(&json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": { "name": "bait" },
        "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Mi" } } },
    }));
    // This pod poses as one of the database's, and its check outlasts the test.
    let mut pod = web_pod("default", "a-db", "echo bait >/bait/file");
    pod["metadata"]["labels"]["app.kubernetes.io/instance"] = json!("db");
    pod["metadata"]["annotations"] = json!({ "castrum.internal/backup-check": "busybox sleep 900" });
    pod["spec"]["volumes"] = json!([{ "name": "bait", "persistentVolumeClaim": { "claimName": "bait" } }]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{ "name": "bait", "mountPath": "/bait" }]);
    start_pod(world, &pod);

    let bait = take_backup(world, &["--claim=default/bait"]);
    let mut verify = world.start(&["backup", "verify", name_of(&bait["items"][0])]);
    let checks = ["get", "pods", "--namespace=castrum-verify", "--output=jsonpath={.items[*].status.phase}"];
    world.await_kubectl(&checks, |phases| phases == "Running");

    let ran = world.start(&["backup", "create", "--component=etcd", "--release=db"]).wait(SETTLE_TIMEOUT);
    assert!(!verify.has_ended(), "{}", verify.output(0).tail());
    verify.interrupt();
    let cancelled = verify.wait(SETTLE_TIMEOUT);
    world.kubectl_line("delete pod/a-db pvc/bait");

    assert_eq!(ran.code, 0, "{}", ran.tail());
    assert_printed(&ran, BACKUPS);
    assert_printed(&cancelled, &["was cancelled"]);
    world.await_kubectl(&checks, str::is_empty);
    assert_printed(&world.run_ok(&["backup", "create"]), BACKUPS);
}

fn records_of_a_declared_release_cannot_be_changed(world: &TestCluster) {
    let tampered = tampered_secret(world, "shop");
    let target = format!(
        "--kubeconfig=mallory.yaml -n tenant secret/{}",
        tampered["metadata"]["name"].as_str().expect("a name")
    );
    let mut found_by_label = without_castrum_label(forged_secret("shop", 99));
    found_by_label["metadata"]["name"] = json!("harmless");
    let mut found_by_name = forged_secret("shop", 98);
    found_by_name["metadata"]["labels"] = Value::Null;

    let attempt = try_as_tenant(world, "replace", &tampered);
    run_every_command(world, BACKUPS);

    let attempts = [
        attempt,
        try_as_tenant(world, "create", &found_by_label),
        try_as_tenant(world, "create", &found_by_name),
        world.try_kubectl_line(&format!("label {target} owner- name-")),
        world.try_kubectl_line(&format!(r#"patch {target} --patch={{"immutable":true}}"#)),
        world.try_kubectl_line(&format!("delete {target}")),
    ];
    for attempt in attempts {
        assert!(
            attempt.as_ref().is_err_and(|error| error.contains("belongs to the blueprint")),
            "{attempt:?}"
        );
    }
    // A key rotation rewrites every Secret in this way, without an administrator's rights.
    world.kubectl_line(&format!("annotate {target} unused-"));
}

fn undecodable_record_stops_nothing(world: &TestCluster) {
    world.apply_object(&undecodable(forged_secret("junk", 1)));
    let mut odd = without_castrum_label(undecodable(forged_secret("odd", 1)));
    // The API accepts a deeper nesting and a later date than the usual JSON and date libraries.
    let deep = (0..300).fold(json!({}), |inner, _| json!({ "f:a": inner }));
    odd["metadata"]["managedFields"] = json!([{
        "manager": "odd",
        "operation": "Update",
        "apiVersion": "v1",
        "time": "9999-12-31T23:59:59Z",
        "fieldsType": "FieldsV1",
        "fieldsV1": deep,
    }]);
    try_as_tenant(world, "create", &odd).expect("a record");
    let stored =
        world.kubectl_line("get -n tenant secret/sh.helm.release.v1.odd.v1 --show-managed-fields -o json");
    assert_eq!(stored.matches("\"f:a\"").count(), 300);

    run_every_command(world, BACKUPS);
}

fn tenant_can_use_helm(world: &TestCluster) {
    // The name of a release in another namespace is free.
    for line in ["install db ./shop", "upgrade db ./shop", "rollback db 1", "history shop"] {
        world.helm("mallory.yaml", &format!("{line} -n tenant"));
    }
    world.assert_converged();
    world.helm("mallory.yaml", "uninstall db -n tenant");
}

fn declare_config_map(world: &TestCluster, name: &str, namespace: &str) {
    world.write(
        &format!("{name}/all.yaml"),
        &format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n"),
    );
    world.set(
        &format!("software.{name}"),
        json!({ "manifests": format!("./{name}"), "namespace": namespace }),
    );
}

fn taken_name_skips_only_its_release_until_it_is_adopted(world: &TestCluster) {
    let mut forged = without_castrum_label(forged_secret("taken", 1));
    forged["metadata"]["finalizers"] = json!(["example.org/never"]);
    try_as_tenant(world, "create", &forged).expect("a record");
    declare_config_map(world, "taken", "tenant");
    declare_config_map(world, "free", "victim");

    let ran = world.apply();
    assert!(ran.code == 25 && printed(&ran, "skipped `tenant/taken`"), "{}", ran.tail());

    world.kubectl_line("delete -n victim configmap/free");
    let watch = world.start(&["watch"]);
    await_output(&watch, "it is not installed (in the namespace `tenant`)");
    await_output(&watch, "repaired the software");
    watch.kill();
    world.kubectl_line("get -n victim configmap/free");

    world.set("software.taken.adopt", json!(true));
    assert_printed(&world.apply_ok(), &["adopt taken", "namespace: tenant"]);
    world.kubectl_line("get -n tenant configmap/taken");

    world.remove("software.taken");
    apply(world);
    assert_no_harm(world);
    world.helm("mallory.yaml", "install taken ./shop -n tenant");
}

fn failed_adoption_is_neither_rolled_back_nor_uninstalled(world: &TestCluster) {
    world.helm("mallory.yaml", "install hers ./shop -n tenant");
    try_as_tenant(world, "replace", &tampered_secret(world, "hers")).expect("her own record");
    world.set("software.hers", json!({ "chart": "./shop", "namespace": "tenant", "adopt": true }));
    let add = |name: &str| {
        world.write(
            "shop/templates/more.yaml",
            &format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n"),
        );
    };

    // Helm refuses the object of another release before it changes anything, so the tenant keeps her release.
    add("site");
    assert_printed(&world.apply(), &["no new revision was created"]);
    assert!(world.helm("mallory.yaml", "status hers -n tenant").contains("STATUS: deployed"));

    add("Not_Valid");
    assert_printed(&world.apply(), &["no revision to roll back to"]);
    world.kubectl_line("get -n tenant configmap/hers");

    world.write("shop/templates/more.yaml", "");
    apply(world);
    assert_no_harm(world);
}

fn edit_does_not_hold_up_the_repairs_of_others(world: &TestCluster) {
    world.kubectl_line(
        r#"patch --kubeconfig=mallory.yaml -n tenant configmap/shop --patch={"data":{"version":"edited"}}"#,
    );
    world.kubectl_line("delete service/db");

    let watch = world.start(&["watch"]);
    await_output(&watch, "in the namespace `tenant`, the repair of the release `shop` needs approval");
    watch.kill();

    world.kubectl_line("get service/db");
    assert!(world.kubectl_line("get -n tenant configmap/shop -o json").contains("edited"));
    apply(world);
}

fn plan_shows_hooks_and_objects_outside_the_namespace(world: &TestCluster) {
    let objects = [
        "apiVersion: v1\nkind: Namespace\nmetadata: {name: wide}",
        "apiVersion: rbac.authorization.k8s.io/v1\nkind: ClusterRole\nmetadata: {name: wide}",
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: far, namespace: victim}",
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: last, annotations: {helm.sh/hook: pre-delete}}",
    ];
    let expected = [
        "namespace: wide",
        "hooks: ConfigMap/last (pre-delete)",
        "cluster-wide objects: ClusterRole/wide, Namespace/wide",
        "objects in other namespaces: ConfigMap/far in victim",
    ];
    world.write("wide/all.yaml", &objects.join("\n---\n"));

    world.set("software.wide", json!({ "manifests": "./wide", "namespace": "wide" }));
    assert_printed(&world.apply_ok(), &expected);
    world.remove("software.wide");
    assert_printed(&world.run_ok(&["plan"]), &expected);

    // The policy must let Kubernetes delete the records with their namespace.
    world.kubectl_line("delete namespace/wide --timeout=2m");
}
