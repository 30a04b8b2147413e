//! Forged and malformed input for the API server, DNS, the controllers and backups.

use std::time::Duration;

use serde_json::{Value, json};

use super::{BACKUPS, as_component, reported_refusals};
use crate::kubernetes::commands::run_every_command;
use crate::kubernetes::workloads::CHANGE_TIMEOUT;
use crate::kubernetes::{assert_printed, printed};
use crate::world::{Partition, TestCluster, ok_if, poll_until};

/// The API server accepts this date, but `jiff` does not.
const LAST_DATE: &str = "9999-12-31T23:59:59Z";
const BACKUP_TIMEOUT: Duration = Duration::from_mins(10);

/// Sends a strategic merge patch with the kubelet's certificate of the public agent.
pub fn patch_own_node(world: &TestCluster, path: &str, patch: &Value) -> Result<String, String> {
    let url = format!("https://127.0.0.1:6444/api/v1/nodes/public-1{path}");
    let header = "-HContent-Type: application/strategic-merge-patch+json";
    as_component(world, "kubelet", &["-XPATCH", header, "--data", &patch.to_string(), &url])
}

#[track_caller]
fn assert_refused(result: Result<String, String>, message: &str) {
    let refusal = result.expect_err(message);
    assert!(refusal.contains(message), "{refusal}");
}

pub fn kubelet_reports_only_its_own_address(world: &TestCluster) {
    let [own, other] = ["public-1", "agents-1"].map(|node| world.address(node).to_string());
    let report = |status: Value| patch_own_node(world, "/status?dryRun=All", &json!({ "status": status }));
    let report_address = |kind: &str, address: &str| {
        report(json!({ "addresses": [{ "type": kind, "address": address }, { "$patch": "replace" }] }))
    };
    assert_eq!(report_address("InternalIP", &own).err(), None);
    for kind in ["InternalIP", "ExternalIP", "Hostname", "InternalDNS"] {
        assert_refused(report_address(kind, &other), "only the InternalIP in its certificate");
    }

    let report_port =
        |port: u16| report(json!({ "daemonEndpoints": { "kubeletEndpoint": { "Port": port } } }));
    assert_eq!(report_port(10250).err(), None);
    assert_refused(report_port(6443), "only the port 10250");

    let provider = json!({ "spec": { "providerID": "aws:///zone/other" } });
    world.kubectl_line(&format!("patch node/public-1 --dry-run=server --patch={provider}"));
    assert_refused(patch_own_node(world, "?dryRun=All", &provider), "only the provider ID");

    // An administrator's write stands for one that is older than the policy. The honest kubelet soon undoes it.
    assert!(!reported_refusals(world).contains("its Node has"));
    let addresses = [&own, &other].map(|address| json!({ "type": "InternalIP", "address": address }));
    let forged = json!({ "status": { "addresses": addresses } });
    let warning = format!("node public-1: its Node has the InternalIP {other}");
    poll_until(CHANGE_TIMEOUT, &warning, || {
        world
            .kubectl_line(&format!("patch node/public-1 --subresource=status --type=merge --patch={forged}"));
        ok_if(reported_refusals(world).contains(&warning))
    });
    run_every_command(world, BACKUPS);
}

pub fn dns_wildcards_list_no_services(world: &TestCluster) {
    let victim = world.kubectl_line("get -n victim service/web --output=jsonpath={.spec.clusterIP}");
    let resolve = |kind: &str, name: &str| {
        let script = format!("busybox nslookup -type={kind} '{name}.svc.cluster.local.' 2>&1; true");
        world.kubectl(&["exec", "-n", "tenant", "web", "--", "/bin/sh", "-c", &script])
    };
    poll_until(CHANGE_TIMEOUT, "the address of the victim's Service", || {
        let answer = resolve("a", "web.victim");
        if answer.contains(victim.trim()) { Ok(()) } else { Err(answer) }
    });

    for (kind, name) in [("srv", "any.any"), ("a", "*.*"), ("a", "AnY.victim"), ("srv", "web.*")] {
        let answer = resolve(kind, name);
        assert!(answer.contains("NXDOMAIN"), "{name}: {answer}");
    }

    let alias = |target: &str| {
        world.try_kubectl_line(&format!(
            "create service externalname alias --kubeconfig=mallory.yaml -n tenant --dry-run=server \
             --external-name={target}.svc.cluster.local"
        ))
    };
    assert_eq!(alias("web.victim").err(), None);
    assert_refused(alias("any.any"), "is a wildcard");
    run_every_command(world, BACKUPS);
}

pub fn role_binding_cannot_be_hidden_from_the_blueprint(world: &TestCluster) {
    let hide = "label -n tenant rolebinding/castrum:User:mallory:edit castrum.internal/applied-by-rbac- --dry-run=server";
    world.kubectl_line(hide);
    world.kubectl_line(
        "create rolebinding own -n tenant --as=owner --clusterrole=view --user=a --dry-run=server",
    );

    assert_refused(world.try_kubectl_line(&format!("{hide} --as=owner")), "belong to the blueprint");
}

/// Restarts a controller, so that it lists all objects again. Returns its status once that is `ok`, or after a minute.
fn status_after_restart(world: &TestCluster, component: &str) -> String {
    let file = format!("/run/castrum-{component}/status");
    let wait = format!("timeout 60 sh -c 'until grep -qsx ok {file}; do sleep 0.2; done' || true");
    world.exec("masters-1", &format!("systemctl restart castrum-{component} && ({wait}) && cat {file}"))
}

fn report_condition(world: &TestCluster, condition: &Value) -> String {
    let patch = json!({ "status": { "conditions": [condition] } });
    patch_own_node(world, "/status", &patch).expect("a kubelet may report conditions")
}

pub fn report_odd_date(world: &TestCluster) {
    let condition = json!({ "type": "Odd", "status": "False", "lastHeartbeatTime": LAST_DATE });
    let node = report_condition(world, &condition);
    assert!(node.contains(LAST_DATE), "{node}");
}

pub fn date_in_a_node_does_not_stop_the_controllers(world: &TestCluster) {
    report_odd_date(world);

    let status = status_after_restart(world, "node-metadata");
    report_condition(world, &json!({ "type": "Odd", "$patch": "delete" }));
    assert_eq!(status.trim(), "ok");
}

pub fn label_of_the_platform_does_not_stop_its_controller(world: &TestCluster) {
    let as_tenant = |line: &str| world.kubectl_line(&format!("{line} --kubeconfig=mallory.yaml -n tenant"));
    as_tenant("create configmap labeled --from-literal=a=b");
    as_tenant("label configmap/labeled castrum.internal/applied-by-addons=true");
    let patch = odd_fields_patch();
    let patched = as_tenant(&format!(
        "patch configmap/labeled --type=json --patch={patch} --show-managed-fields --output=json"
    ));
    assert!(patched.contains(LAST_DATE), "{patched}");

    let status = status_after_restart(world, "addons");
    as_tenant("delete configmap/labeled");
    assert_eq!(status.trim(), "ok");
}

/// A JSON patch that puts [`LAST_DATE`] and a deep nesting into `managedFields`.
pub fn odd_fields_patch() -> Value {
    let deep = (0..300).fold(json!({}), |inner, _| json!({ "f:a": inner }));
    json!([
        { "op": "add", "path": "/metadata/managedFields/0/fieldsV1/f:a", "value": deep },
        { "op": "replace", "path": "/metadata/managedFields/0/time", "value": LAST_DATE },
        { "op": "replace", "path": "/metadata/managedFields/0/manager", "value": "odd" },
    ])
}

pub fn objects_of_backups_are_out_of_reach(world: &TestCluster) {
    for objects in ["backupjobs", "-n castrum-verify pods", "-n castrum-system configmap/backup-status"] {
        world.kubectl_line(&format!("get {objects}"));
        let refusal =
            world.try_kubectl_line(&format!("get --kubeconfig=mallory.yaml {objects}")).expect_err(objects);
        assert!(refusal.contains("Forbidden"), "{refusal}");
    }
}

pub fn invalid_backup_annotation_does_not_end_retention(world: &TestCluster) {
    // With a selected node, the claim gets its volume without a pod.
    let annotations =
        json!({ "volume.kubernetes.io/selected-node": "agents-1", "castrum.internal/backup": "skip" });
    world.apply_object(&json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": { "namespace": "tenant", "name": "mistyped", "annotations": annotations },
        "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Mi" } } },
    }));
    world.kubectl_line("wait -n tenant pvc/mistyped --for=jsonpath={.status.phase}=Bound --timeout=90s");
    let back_up = ["backup", "create", "--to", "retention", "--keep", "1"];
    world.run_ok(&back_up);

    world.kubectl_line(
        "annotate --kubeconfig=mallory.yaml -n tenant pvc/mistyped --overwrite castrum.internal/backup=x",
    );
    let expected = ["`castrum.internal/backup` is invalid", "tenant/mistyped: saved as", "removed: etcd-"];
    assert_printed(&world.run_ok(&back_up), &expected);

    // A claim whose backup fails does not end the retention of others either.
    world.partition("agents-1", Partition::Port(6451));
    let ran = world.start(&back_up).wait(BACKUP_TIMEOUT);
    world.heal_partitions();
    world.kubectl_line("delete -n tenant pvc/mistyped");

    assert!(ran.code != 0 && printed(&ran, "tenant/mistyped: failed"), "{}", ran.tail());
    assert!(printed(&ran, "removed: etcd-"), "{}", ran.tail());
}
