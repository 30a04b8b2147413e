//! Passwords, hosts and images are safe from the network and from other tenants.

use serde_json::json;

use crate::kubernetes::apply;
use crate::kubernetes::http::{create_server_certificate, curl};
use crate::kubernetes::workloads::{SYSTEM_IMAGE, await_page, fetch, start_pod, web_pod};
use crate::world::{SETTLE_TIMEOUT, Scenario, TestCluster, ok_if, poll_until, scenario};

pub const SCENARIOS: &[Scenario] = &[
    scenario("guarded app", &guarded_app_is_not_exposed),
    scenario("foreign images", &tenant_runs_no_image_of_another_namespace),
    scenario("search domains", &pods_inherit_no_search_domain),
];

const MASTER: &str = "masters-1";
const HOST: &str = "vault.test";
const APP_CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../blueprints/catalog/app");

fn guarded_app_is_not_exposed(world: &TestCluster) {
    for namespace in ["vault", "squatter", "partner"] {
        world.kubectl_line(&format!("create namespace {namespace}"));
        start_pod(world, &web_pod(namespace, "client", ""));
    }
    world.kubectl_line(&format!("--namespace=squatter create ingress first --rule={HOST}/*=none:80"));
    let owners = ["get", "configmap/ingress-hosts", "--namespace=castrum-system", "--output=yaml"];
    world.await_kubectl(&owners, |record| record.contains("squatter"));
    install_vault(world);

    only_https_asks_for_the_password(world);
    only_admitted_pods_bypass_the_ingress(world);
    right_guess_gives_another_checksum(world);

    world.remove("software.vault");
    apply(world);
    world.kubectl_line("delete namespace vault squatter partner --wait=false");
}

fn install_vault(world: &TestCluster) {
    create_server_certificate(world, &format!("DNS:{HOST}"));
    world.kubectl_line("--namespace=vault create secret tls certificate --cert=server.crt --key=server.key");
    world.write("vault-pin", "1234");

    let values = json!({
        "image": SYSTEM_IMAGE,
        "command": ["busybox", "httpd", "-f", "-p", "8080", "-h", "/www"],
        "files": { "/www/index.html": "gold" },
        "host": HOST,
        "tlsSecret": "certificate",
        "allowFrom": ["partner"],
    });
    let secrets = json!({ "password": "file:vault-pin", "secrets.PIN": "file:vault-pin" });
    let entry = json!({ "chart": "castrum/app", "namespace": "vault", "values": values, "secrets": secrets });
    world.set("software.vault", entry);
    apply(world);
}

/// The app has its host although another namespace used it first.
fn only_https_asks_for_the_password(world: &TestCluster) {
    let target = format!("::{}:", world.address(MASTER));
    let request = |scheme: &str, options: &[&str]| {
        let url = format!("{scheme}://{HOST}/");
        let common = ["--cacert", "server.crt", "--connect-to", target.as_str(), url.as_str()];
        curl(world, &[&common[..], options].concat())
    };

    await_page(Some("gold"), || request("https", &["--user", "admin:1234"]).into_result());
    assert_eq!(request("https", &[]).status, 401);
    assert_eq!(request("http", &[]).status, 301);
    assert_eq!(request("http", &["--user", "admin:1234"]).status, 301);
}

fn only_admitted_pods_bypass_the_ingress(world: &TestCluster) {
    await_page(Some("gold"), || fetch(world, "partner/client", "http://vault.vault"));
    for pod in ["vault/client", "squatter/client"] {
        let page = fetch(world, pod, "http://vault.vault");
        assert!(page.is_err(), "{pod} got {page:?}");
    }
}

/// A user who may view the pod knows the chart and all its values except the secrets.
fn right_guess_gives_another_checksum(world: &TestCluster) {
    let template = "--output=jsonpath={.spec.template.metadata.annotations.checksum/config}";
    let checksum = world.kubectl(&["get", "deployment/vault", "--namespace=vault", template]);
    assert_eq!(checksum.len(), 64, "{checksum}");

    let guess = json!({ "image": SYSTEM_IMAGE, "files": { "/www/index.html": "gold" }, "secrets": { "PIN": "1234" } });
    world.write("vault-guess.json", &guess.to_string());
    let line = format!("template vault {APP_CHART} --namespace=vault --values=vault-guess.json");
    let rendered = world.helm("/dev/null", &line);
    assert!(rendered.contains("checksum/config") && !rendered.contains(&checksum), "{rendered}");
}

fn tenant_runs_no_image_of_another_namespace(world: &TestCluster) {
    const FOREIGN: &str = "registry.castrum.internal/bank/web:1";
    world.kubectl_line("create namespace lodger");
    world.kubectl_line("--namespace=lodger create rolebinding lodger --clusterrole=edit --user=lodger");
    let as_tenant = |line: &str| world.try_kubectl_line(&format!("--namespace=lodger --as=lodger {line}"));
    let create = |image: &str| as_tenant(&format!("create deployment web --dry-run=server --image={image}"));

    for repository in ["lodger/web:1", "shared:1", "castrum/postgresql:17"] {
        let image = format!("registry.castrum.internal/{repository}");
        poll_until(SETTLE_TIMEOUT, &image, || create(&image));
    }

    // An administrator's workload still gets its pods.
    world.kubectl_line(&format!("--namespace=lodger create deployment granted --image={FOREIGN}"));
    world.await_kubectl(&["get", "pods", "--namespace=lodger"], |pods| pods.contains("granted-"));
    start_pod(world, &web_pod("lodger", "own", ""));

    for attempt in [
        create(FOREIGN),
        create("sha256:0a1b"),
        as_tenant(&format!("run other --image={FOREIGN}")),
        as_tenant(&format!("set image pod/own main={FOREIGN}")),
    ] {
        let refusal = attempt.expect_err("the image is refused");
        assert!(refusal.contains("castrum-images"), "{refusal}");
    }

    // An operator creates pods in all namespaces, and has no access to the registry.
    world.kubectl_line("create clusterrole pod-operator --verb=create --resource=pods");
    world.kubectl_line("create clusterrolebinding pod-operator --clusterrole=pod-operator --user=operator");
    let operated =
        format!("--namespace=lodger --as=operator run operated --dry-run=server --image={FOREIGN}");
    poll_until(SETTLE_TIMEOUT, "the operator's pod", || world.try_kubectl_line(&operated));

    world.kubectl_line("delete clusterrole,clusterrolebinding pod-operator");
    world.kubectl_line("delete namespace lodger --wait=false");
}

fn pods_inherit_no_search_domain(world: &TestCluster) {
    world.exec(MASTER, r"printf 'search wildcard.test\noptions attempts:3\n' >>/etc/resolv.conf");
    poll_until(SETTLE_TIMEOUT, "the kubelet's copy of the resolvers", || {
        ok_if(world.exec(MASTER, "cat /run/castrum-kubelet/resolvers").contains("attempts:3"))
    });
    start_pod(world, &web_pod("default", "resolver", ""));
    let config = world.kubectl_line("exec resolver -- busybox cat /etc/resolv.conf");

    world.kubectl_line("delete pod resolver");
    world.exec(MASTER, "sed -i '/wildcard.test/d; /attempts:3/d' /etc/resolv.conf");
    assert!(config.contains("svc.cluster.local") && !config.contains("wildcard.test"), "{config}");
}
