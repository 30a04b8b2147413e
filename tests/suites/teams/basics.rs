//! What teams expect of any cluster: claims that grow, and pods that work without privileges.

use serde_json::{Value, json};

use super::{TIMEOUT, User};
use crate::kubernetes::workloads::SYSTEM_IMAGE;
use crate::kubernetes::{apply, assert_printed};
use crate::world::{Scenario, TestCluster, ok_if, poll_until, scenario};

pub const SCENARIOS: &[Scenario] = &[
    scenario("unprivileged pod", &unprivileged_pod_has_what_apps_expect),
    scenario("claim growth", &outgrown_claim_alerts_until_it_grows),
    scenario("release growth", &claims_of_a_release_grow_without_a_restart),
];

const NON_ROOT: u32 = 1000;

/// A pod in `shop` without root or capabilities, which has `volume` at `/data`.
fn pod(name: &str, volume: &Value, script: &str) -> Value {
    let mut volume = volume.clone();
    volume["name"] = json!("data");
    let container = json!({
        "name": "main",
        "image": SYSTEM_IMAGE,
        "command": ["/bin/sh", "-ec", script],
        "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
        "volumeMounts": [{ "name": "data", "mountPath": "/data", "subPath": "app" }],
    });
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "namespace": "shop", "name": name, "labels": { "app": name } },
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "securityContext": { "runAsUser": NON_ROOT, "runAsGroup": NON_ROOT, "fsGroup": 2000 },
            "containers": [container],
            "volumes": [volume],
        },
    })
}

fn claim_spec(size: &str) -> Value {
    json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": size } } })
}

#[track_caller]
fn await_output(user: &User<'_>, line: &str, expected: &str) {
    poll_until(TIMEOUT, &format!("`{expected}` from `kubectl {line}`"), || {
        let output = user.try_kubectl(line)?;
        if output.trim() == expected { Ok(()) } else { Err(output) }
    });
}

fn unprivileged_pod_has_what_apps_expect(world: &TestCluster) {
    let alice = User::new(world, "alice");
    let volume = json!({ "ephemeral": { "volumeClaimTemplate": { "spec": claim_spec("1Mi") } } });
    alice.apply(&pod(
        "plain",
        &volume,
        "echo served >/data/index.html; exec busybox httpd -f -p 80 -h /data",
    ));
    alice.kubectl("expose -n shop pod/plain --port=80 --session-affinity=ClientIP");

    // The pod reaches itself through its Service.
    let exec = "exec -n shop plain -- busybox";
    await_output(&alice, &format!("{exec} timeout 5 busybox wget -qO- http://plain.shop"), "served");
    await_output(&alice, &format!("{exec} stat -c %u:%g /data/index.html"), "1000:2000");

    let ping_groups = alice.kubectl(&format!("{exec} cat /proc/sys/net/ipv4/ping_group_range"));
    assert_eq!(ping_groups.split_whitespace().collect::<Vec<_>>(), ["0", "2147483647"]);

    let debug = |profile| {
        format!(
            "debug -n shop plain --image={SYSTEM_IMAGE} --container=debug --profile={profile} -- busybox id -u"
        )
    };
    assert!(alice.try_kubectl(&debug("sysadmin")).expect_err("a refusal").contains("violates PodSecurity"));
    assert!(
        User::new(world, "vera")
            .try_kubectl(&debug("baseline"))
            .expect_err("a refusal")
            .contains("Forbidden")
    );
    alice.kubectl(&debug("baseline"));
    await_output(&alice, "logs -n shop plain --container=debug", "1000");
    alice.kubectl("delete -n shop pod/plain service/plain");
}

/// The results of a query to the Prometheus of `masters-1`.
fn series(world: &TestCluster, query: &str) -> Vec<Value> {
    let url = "http://127.0.0.1:9090/prometheus/api/v1/query";
    let post = "no_proxy=127.0.0.1 python3 -c 'import sys, urllib.request as r; \
        print(r.urlopen(sys.argv[1], sys.argv[2].encode()).read().decode())'";
    let body = world.exec("masters-1", &format!("{post} {url} 'query={query}'"));
    let response: Value = serde_json::from_str(&body).expect("JSON");
    response["data"]["result"].as_array().expect("a result").clone()
}

fn outgrown_claim_alerts_until_it_grows(world: &TestCluster) {
    let alice = User::new(world, "alice");
    let metadata = json!({ "namespace": "shop", "name": "small" });
    alice.apply(&json!({ "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": claim_spec("1Mi") }));
    let volume = json!({ "persistentVolumeClaim": { "claimName": "small" } });
    alice.apply(&pod(
        "filler",
        &volume,
        "busybox head -c 3000000 /dev/urandom >/data/file; exec busybox sleep 1d",
    ));

    // The alert is pending here. `basics/alerts.yaml` of the suite `kubernetes` shows that it fires.
    let claim = r#"namespace="shop",persistentvolumeclaim="small""#;
    let alert = format!(r#"ALERTS{{alertname="ClaimOutgrown",{claim}}}"#);
    poll_until(2 * TIMEOUT, "the alert", || ok_if(series(world, &alert).len() == 1));
    assert_eq!(series(world, &format!("3e6 <= castrum_claim_used_bytes{{{claim}}} < 4e6")).len(), 1);

    alice.kubectl(&format!("patch -n shop pvc/small --patch={}", json!({ "spec": claim_spec("1Gi") })));
    await_output(&alice, "get -n shop pvc/small --output=jsonpath={.status.capacity.storage}", "1Gi");
    poll_until(TIMEOUT, "the alert to end", || ok_if(series(world, &alert).is_empty()));

    // A later pod still gets the volume.
    alice.kubectl("delete -n shop pod/filler");
    alice.apply(&pod("reader", &volume, "busybox wc -c </data/file; exec busybox sleep 1d"));
    await_output(&alice, "logs -n shop reader", "3000000");
    alice.kubectl("delete -n shop pod/reader pvc/small");
}

/// Writes the manifests of the release `growing`: a `StatefulSet` with a claim template and a claim of this size.
fn write_release(world: &TestCluster, size: &str, service_port: u32) {
    let shared = json!({ "persistentVolumeClaim": { "claimName": "growing" } });
    let mut template = pod("growing", &shared, "exec busybox sleep 1d");
    template["spec"]["containers"][0]["volumeMounts"] =
        json!([{ "name": "data", "mountPath": "/data" }, { "name": "own", "mountPath": "/own" }]);

    let labels = json!({ "app": "growing" });
    let set = json!({
        "selector": { "matchLabels": labels },
        "template": { "metadata": { "labels": labels }, "spec": template["spec"] },
        "volumeClaimTemplates": [{ "metadata": { "name": "own" }, "spec": claim_spec(size) }],
    });
    let object = |version, kind, spec: Value| {
        json!({ "apiVersion": version, "kind": kind, "metadata": { "name": "growing" }, "spec": spec })
            .to_string()
    };
    let objects = [
        object("v1", "PersistentVolumeClaim", claim_spec(size)),
        object("v1", "Service", json!({ "selector": labels, "ports": [{ "port": service_port }] })),
        object("apps/v1", "StatefulSet", set),
    ];
    world.write("growing/objects.yaml", &objects.join("\n---\n"));
}

fn claims_of_a_release_grow_without_a_restart(world: &TestCluster) {
    let vera = User::new(world, "vera");
    let await_size = |size: &str| {
        let claims = "get -n shop pvc/growing pvc/own-growing-0 --output=jsonpath={..capacity.storage}";
        await_output(&vera, claims, &format!("{size} {size}"));
        await_output(&vera, "get -n shop sts/growing --output=jsonpath={.spec..requests.storage}", size);
    };
    let pod_uid = || vera.kubectl("get -n shop pod/growing-0 --output=jsonpath={.metadata.uid}");

    write_release(world, "1Gi", 80);
    world.set("software.growing", json!({ "manifests": "./growing", "namespace": "shop" }));
    apply(world);
    let first_pod = pod_uid();

    write_release(world, "2Gi", 80);
    let grown = world.run_ok(&["apply", "--yes"]);
    assert_printed(&grown, &["grows the claim `own` of StatefulSet/growing from 1Gi to 2Gi"]);
    await_size("2Gi");

    // The API rejects the port, so Helm rolls back after the claims have grown.
    write_release(world, "3Gi", 100_000);
    assert_printed(&world.apply(), &["was rolled back to revision 2"]);
    await_size("3Gi");
    assert_eq!(pod_uid(), first_pod);

    write_release(world, "1Gi", 80);
    let refused = world.apply();
    assert_ne!(refused.code, 0);
    assert_printed(&refused, &["from 3Gi to 1Gi, but a claim can only grow"]);

    world.remove("software.growing");
    apply(world);
    world.kubectl_line("delete -n shop pvc/growing pvc/own-growing-0");
}
