//! The attacks on the pod network. `victim/web` and `tenant/near` run on `agents-1`, and the other pods on `agents-2`.

use std::process::Command;

use serde_json::{Value, json};

use crate::kubernetes::NFT;
use crate::kubernetes::http::through_ingress;
use crate::kubernetes::workloads::{await_page, fetch, start_pod, web_pod};
use crate::world::{RunningProcess, TestCluster};

const VICTIM: Option<&str> = Some("victim/web");

fn pod_address(world: &TestCluster, namespace: &str, name: &str) -> String {
    world.kubectl_line(&format!("get -n {namespace} pod/{name} --output=jsonpath={{.status.podIP}}"))
}

/// Replaces the only policy of the namespace.
fn set_policy(world: &TestCluster, namespace: &str, spec: &Value) {
    let metadata = json!({ "namespace": namespace, "name": "only" });
    world.apply_object(&json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec }));
}

fn peer(namespace: &str, labels: &Value) -> Value {
    json!({
        "namespaceSelector": { "matchLabels": { "kubernetes.io/metadata.name": namespace } },
        "podSelector": { "matchLabels": labels },
    })
}

fn admit_to_victim(world: &TestCluster, peer: &Value) {
    set_policy(world, "victim", &json!({ "ingress": [{ "from": [peer], "ports": [{ "port": "http" }] }] }));
}

/// The master stands in for the metadata service. Like AWS, it answers with a hop limit of 1.
pub fn metadata_service_is_unreachable(world: &TestCluster) {
    assert_eq!(
        world.exec("agents-2", "ip route show default"),
        "",
        "the node could reach a real metadata service"
    );
    let hop_limit =
        "table ip imds { chain out { type filter hook output priority 0; tcp sport 80 ip ttl set 1; }; }";
    world.exec("masters-1", &format!("ip address add 169.254.169.254/32 dev lo && {NFT} '{hop_limit}'"));
    world.exec("agents-2", &format!("ip route add 169.254.169.254 via {}", world.address("masters-1")));
    std::fs::write(world.dir().join("index.html"), "credentials").expect("the file is written");
    let _servers = [53, 80, 81].map(|port| {
        let mut server = Command::new("nsenter");
        server.arg(format!("--net={}", world.root("masters-1").with_file_name("ns/net").display()));
        server
            .args(["busybox", "httpd", "-f", "-p", &format!("169.254.169.254:{port}"), "-h"])
            .arg(world.dir());
        RunningProcess::start(server, world.dir())
    });

    for url in ["http://169.254.169.254", "http://169.254.169.254:81"] {
        await_page(Some("credentials"), || fetch(world, "trusted/web", url));
        assert!(fetch(world, "tenant/web", url).is_err(), "{url}");
    }
    await_page(Some("credentials"), || fetch(world, "tenant/web", "http://169.254.169.254:53"));
}

pub fn policy_applies_on_every_path(world: &TestCluster) {
    let node_port =
        world.kubectl_line("get -n victim service/web --output=jsonpath={.spec.ports[0].nodePort}");
    let mut urls =
        vec![format!("http://{}:8080", pod_address(world, "victim", "web")), "http://web.victim".to_owned()];
    urls.extend(["agents-1", "public-1"].map(|node| format!("http://{}:{node_port}", world.address(node))));
    let from_tenant = |expected| {
        for client in ["tenant/near", "tenant/web"] {
            for url in &urls {
                await_page(expected, || fetch(world, client, url));
            }
        }
    };
    let from_ingress = || through_ingress(world, "victim.test", "/");
    from_tenant(VICTIM);
    await_page(VICTIM, from_ingress);

    admit_to_victim(world, &peer("trusted", &json!({})));
    await_page(None, from_ingress);
    for client in ["trusted/web", "victim/web"] {
        await_page(VICTIM, || fetch(world, client, "http://web.victim"));
    }

    // The NodePort of the public agent must not pass for the ingress.
    admit_to_victim(world, &peer("castrum-system", &json!({ "app.kubernetes.io/name": "traefik" })));
    await_page(VICTIM, from_ingress);
    from_tenant(None);

    // With only the periodic passes, this would take two minutes.
    let table = "table inet castrum-policy";
    let delete =
        format!("{NFT} delete {table}; until {NFT} list {table} >/dev/null 2>&1; do sleep 0.1; done");
    world.exec("agents-1", &format!("timeout 60 sh -ec 'for _ in $(seq 12); do {delete}; done'"));
    assert!(fetch(world, "tenant/web", &urls[0]).is_err());
}

pub fn pod_cannot_forge_an_address(world: &TestCluster) {
    set_policy(world, "victim", &json!({ "ingress": [{}] }));
    await_page(VICTIM, || fetch(world, "trusted/web", "http://web.victim"));
    let target = pod_address(world, "victim", "web");
    let icmp_counters = || world.kubectl_line("exec -n victim web -- busybox grep Icmp: /proc/net/snmp");
    let arrives_from = |source: &str| {
        let before = icmp_counters();
        let script = format!(
            "busybox ip address add {source}/32 dev lo; busybox ping -c 2 -W 1 -I {source} {target}; true"
        );
        let output = world.kubectl(&["exec", "-n", "trusted", "web", "--", "/bin/sh", "-c", &script]);
        assert!(output.contains("2 packets transmitted"), "{output}");
        icmp_counters() != before
    };
    assert!(arrives_from(&pod_address(world, "trusted", "web")));
    assert!(!arrives_from(&pod_address(world, "tenant", "web")));
}

pub fn new_pod_is_isolated_until_its_rules_exist(world: &TestCluster) {
    admit_to_victim(world, &peer("tenant", &json!({ "app": "web" })));
    await_page(None, || fetch(world, "tenant/near", "http://web.victim"));

    world.freeze_component("agents-1", "network-policy");
    let mut pod = web_pod("victim", "new", "");
    pod["spec"]["nodeName"] = json!("agents-1");
    start_pod(world, &pod);
    let url = format!("http://{}:8080", pod_address(world, "victim", "new"));
    let outgoing = format!("http://{}:8080", pod_address(world, "tenant", "web"));
    let early = [fetch(world, "tenant/near", &url), fetch(world, "victim/new", &outgoing)];
    await_page(VICTIM, || fetch(world, "tenant/web", "http://web.victim"));
    world.thaw_component("agents-1", "network-policy");

    assert!(early.iter().all(Result::is_err), "{early:?}");
    await_page(Some("victim/new"), || fetch(world, "tenant/web", &url));
    await_page(Some("tenant/web"), || fetch(world, "victim/new", &outgoing));
    assert!(fetch(world, "tenant/near", &url).is_err());
}

pub fn egress_policy_can_select_cluster_dns(world: &TestCluster) {
    let allow = |rules: &[&Value]| {
        set_policy(world, "tenant", &json!({ "policyTypes": ["Egress"], "egress": rules }));
    };
    let own_pods = json!({ "to": [{ "podSelector": {} }], "ports": [{ "port": 8000, "endPort": 8100 }] });
    let dns = json!({ "to": [peer("kube-system", &json!({ "k8s-app": "kube-dns" }))], "ports": [{ "port": 53, "protocol": "UDP" }] });

    allow(&[&own_pods]);
    await_page(None, || fetch(world, "tenant/near", "http://web"));
    allow(&[&own_pods, &dns]);
    await_page(Some("tenant/web"), || fetch(world, "tenant/near", "http://web"));
    assert!(fetch(world, "tenant/near", "http://web.trusted").is_err());
}
