//! The resource metrics API, as kubectl sees it.

use serde_json::json;

use super::{TIMEOUT, User};
use crate::kubernetes::workloads::web_pod;
use crate::world::{Scenario, TestCluster, ok_if, poll_until, scenario};

pub const SCENARIOS: &[Scenario] = &[
    scenario("top", &top_shows_what_rbac_allows),
    scenario("other metrics server", &registration_of_another_server_is_left_alone),
    scenario("metrics impostor", &only_the_api_server_is_answered),
];

fn top_shows_what_rbac_allows(world: &TestCluster) {
    let alice = User::new(world, "alice");
    let vera = User::new(world, "vera");
    let mallory = User::new(world, "mallory");
    alice.apply(&web_pod("shop", "measured", ""));
    alice.apply(&web_pod("shop", "unselected", ""));

    let table = poll_until(TIMEOUT, "both pods in `kubectl top`", || {
        let table = vera.try_kubectl("top pods -n shop")?;
        if table.contains("measured") && table.contains("unselected") { Ok(table) } else { Err(table) }
    });
    let selected = vera.kubectl("top pods -n shop --selector=app=measured --containers --no-headers");
    assert!(selected.starts_with("measured") && selected.lines().count() == 1, "{selected}\n{table}");

    let nodes = world.kubectl_line("top nodes --no-headers");
    assert!(nodes.lines().count() == world.nodes().len() && !nodes.contains("unknown"), "{nodes}");

    for (user, line) in [(&mallory, "top pods -n shop"), (&mallory, "top pods -A"), (&vera, "top nodes")] {
        let error = user.try_kubectl(line).expect_err(line);
        assert!(error.contains("Forbidden"), "{line}: {error}");
    }
    alice.kubectl("delete pods -n shop measured unselected");
}

/// A cluster of version 0.1.0 may have this object from upstream's manifest.
fn registration_of_another_server_is_left_alone(world: &TestCluster) {
    let registration = "apiservice/v1beta1.metrics.k8s.io";
    let upstream = json!({
        "apiVersion": "apiregistration.k8s.io/v1",
        "kind": "APIService",
        "metadata": { "name": "v1beta1.metrics.k8s.io" },
        "spec": {
            "group": "metrics.k8s.io",
            "version": "v1beta1",
            "groupPriorityMinimum": 100,
            "versionPriority": 100,
            "insecureSkipTLSVerify": true,
            "service": { "namespace": "kube-system", "name": "metrics-server" },
        },
    });
    world.write("registration.json", &upstream.to_string());
    world.kubectl_line("replace --filename=registration.json");

    // A new process reports its status after its first pass.
    world.exec("masters-1", "systemctl restart castrum-observability-api");
    poll_until(TIMEOUT, "a pass of the controller", || {
        ok_if(world.exec("masters-1", "cat /run/castrum-observability-api/status || true").trim() == "ok")
    });
    world.await_field(registration, "{.spec.service.name}", "metrics-server");

    world.kubectl(&["delete", registration]);
    world.await_kubectl(&["top", "nodes"], |table| table.contains("agents-1"));
}

/// The server trusts the API server's authorization, so no other client may reach it.
fn only_the_api_server_is_answered(world: &TestCluster) {
    let request = |component: &str, certificate: &str| {
        let secrets = format!("/opt/castrum/active/{component}/secrets");
        let script = format!(
            "printf 'GET /apis/metrics.k8s.io/v1beta1/nodes HTTP/1.0\\r\\n\\r\\n' | openssl s_client -quiet \
             -connect 127.0.0.1:6461 -cert {secrets}/{certificate}.crt -key {secrets}/{certificate}.key 2>&1 || true"
        );
        world.exec("masters-1", &script)
    };

    assert!(request("kube-apiserver", "front-proxy-client").contains("NodeMetricsList"));
    let refusal = request("addons", "client");
    assert!(refusal.contains("alert unknown ca"), "{refusal}");
}
