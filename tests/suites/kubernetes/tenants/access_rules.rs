//! Access rules that the platform cannot enforce, and input that aims at the shared ingress and policy server.
//!
//! Each step has its own namespaces and hosts.

use std::fs;

use serde_json::{Value, json};

use super::{BACKUPS, reported_refusals};
use crate::kubernetes::commands::run_every_command;
use crate::kubernetes::http::{curl, curl_from, through_ingress};
use crate::kubernetes::workloads::{CHANGE_TIMEOUT, await_event, await_page, fetch, start_pod, web_pod};
use crate::kubernetes::{NFT, printed};
use crate::world::{SETTLE_TIMEOUT, TestCluster, ok_if, poll_until};

const ALLOW_LIST: &str = "nginx.ingress.kubernetes.io/whitelist-source-range";
const PASSWORD: &str = "nginx.ingress.kubernetes.io/auth-type";

/// Creates a namespace with the pod and the Service `web`, which also has the pages `/admin`, `/admin;a` and `/healthz`.
/// Returns the pod's URL.
fn deploy_web(world: &TestCluster, namespace: &str, node: &str) -> String {
    world.kubectl_line(&format!("create namespace {namespace}"));
    poll_until(CHANGE_TIMEOUT, "the namespace's service account", || {
        world.try_kubectl_line(&format!("get -n {namespace} serviceaccount/default"))
    });

    let mut pod = web_pod(
        namespace,
        "web",
        "for page in admin 'admin;a' healthz; do busybox cp index.html $page; done",
    );
    pod["spec"]["nodeName"] = json!(node);
    start_pod(world, &pod);
    world.kubectl_line(&format!("expose -n {namespace} pod/web --port=80 --target-port=http"));

    let address =
        world.kubectl_line(&format!("get -n {namespace} pod/web --output=jsonpath={{.status.podIP}}"));
    format!("http://{address}:8080")
}

#[track_caller]
fn await_status_warning(world: &TestCluster, text: &str, is_expected: bool) {
    poll_until(CHANGE_TIMEOUT, &format!("a healthy status in which `{text}` is {is_expected}"), || {
        let status = world.start(&["status", "-v"]).wait(SETTLE_TIMEOUT);
        let matches = printed(&status, text) == is_expected && printed(&status, "platform: healthy");
        if matches { Ok(()) } else { Err(status.tail()) }
    });
}

pub fn protected_path_is_closed_and_reported(world: &TestCluster) {
    let page = Some("guarded/web");
    let get = |path| through_ingress(world, "guarded.invalid", path);
    let annotate =
        |change: &str| world.kubectl_line(&format!("annotate --overwrite -n guarded ingress/admin {change}"));

    deploy_web(world, "guarded", "agents-1");
    world.kubectl_line(&format!(
        "create -n guarded ingress open --rule=guarded.invalid/*=web:80 --annotation={ALLOW_LIST}=0.0.0.0/0 \
         --annotation=nginx.ingress.kubernetes.io/proxy-body-size=8m"
    ));
    world.kubectl_line("create -n guarded ingress admin --rule=guarded.invalid/admin*=web:80");
    await_page(page, || get("/admin"));
    await_page(page, || get("/admin;a"));

    for (key, value) in [
        (ALLOW_LIST, "192.0.2.0/24"),
        (PASSWORD, "basic"),
        ("nginx.org/basic-auth-secret", "off"),
        ("kubernetes.io/ingress.allow-http", "false"),
    ] {
        annotate(&format!("{key}={value}"));
        await_page(None, || get("/admin"));
        await_page(None, || get("/admin;a"));
        await_page(page, || get("/"));

        await_event(world, &format!("the annotation {key} may restrict access"));
        let warning = format!("namespace guarded: Ingress/admin is not served, because the annotation {key}");
        await_status_warning(world, &warning, true);
        assert!(get("/admin").is_err_and(|error| error.contains("404")));

        annotate(&format!("{key}-"));
        await_page(page, || get("/admin"));
    }

    // The refused Ingress stays until the cluster is destroyed.
    annotate(&format!("{ALLOW_LIST}=192.0.2.0/24 {PASSWORD}=basic"));
    let warning = "namespace guarded: Ingress/admin is not served";
    await_status_warning(world, warning, true);
    assert!(reported_refusals(world).contains(warning));
    run_every_command(world, BACKUPS);
    assert!(get("/admin").is_err_and(|error| error.contains("404")));
}

pub fn plan_warns_of_a_release_with_an_access_rule(world: &TestCluster) {
    let blueprint = fs::read(world.blueprint()).expect("a blueprint");
    let directory = world.dir().join("wiki");
    fs::create_dir_all(&directory).expect("the directory is created");

    let plans = ["nginx", "traefik"].map(|class| {
        let ingress = world.kubectl_line(&format!(
            "create ingress wiki --dry-run=client --output=yaml --class={class} --rule=wiki.invalid/*=web:80 \
             --annotation={PASSWORD}=basic"
        ));
        fs::write(directory.join("ingress.yaml"), ingress).expect("the file is written");

        world.set("software.wiki", json!({ "manifests": "./wiki" }));
        let plan = world.start(&["plan"]).wait(SETTLE_TIMEOUT);
        fs::write(world.blueprint(), &blueprint).expect("the blueprint is restored");
        plan
    });

    for (plan, is_refused) in plans.iter().zip([false, true]) {
        assert_eq!(plan.code, 0, "{}", plan.tail());
        assert_eq!(
            printed(plan, "namespace default: Ingress/wiki is not served"),
            is_refused,
            "{}",
            plan.tail()
        );
    }
}

pub fn internal_load_balancer_is_not_published(world: &TestCluster) {
    let url = format!("http://{}:8090", world.address("public-1"));
    let get = || curl(world, &["--max-time", "4", &url]).into_result();
    deploy_web(world, "intranet", "agents-2");
    world.kubectl_line(
        "expose -n intranet pod/web --name=edge --type=LoadBalancer --port=8090 --target-port=http",
    );
    await_page(Some("intranet/web"), get);

    world.kubectl_line("annotate -n intranet service/edge networking.gke.io/load-balancer-type=Internal");
    await_page(None, get);
    await_status_warning(world, "namespace intranet: Service/edge is not served", true);

    world.kubectl_line("delete -n intranet service/edge");
}

pub fn service_cannot_point_the_ingress_at_its_node(world: &TestCluster) {
    let kubelet = "http://127.0.0.1:10248";
    assert_eq!(curl_from(world, "public-1", &[&format!("{kubelet}/healthz")]).body, "ok");

    deploy_web(world, "relay", "agents-2");
    world.kubectl_line("create -n relay ingress web --rule=relay.invalid/*=web:80");
    let get = || through_ingress(world, "relay.invalid", "/healthz");
    let set_scheme = |scheme: &str| {
        world.kubectl_line(&format!(
            "annotate --overwrite -n relay service/web traefik.ingress.kubernetes.io/service.serversscheme={scheme}"
        ))
    };
    await_page(Some("relay/web"), get);

    // The pod has no TLS, so this shows that Traefik follows the annotation.
    set_scheme("https");
    await_page(None, get);

    set_scheme(&format!("{kubelet}/#"));
    await_page(Some("relay/web"), get);
}

fn allow_egress(world: &TestCluster, namespace: &str, peers: &[Value]) {
    world.apply_object(&json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": { "namespace": namespace, "name": "egress" },
        "spec": { "podSelector": {}, "policyTypes": ["Egress"], "egress": [{ "to": peers }] },
    }));
}

/// The pods of all namespaces that lack `label`.
fn pods_without(label: &str) -> Value {
    let expression = json!({ "key": label, "operator": "DoesNotExist" });
    json!({ "namespaceSelector": {}, "podSelector": { "matchExpressions": [expression] } })
}

pub fn policies_over_the_limit_cut_off_only_their_namespace(world: &TestCluster) {
    let [greedy, modest] = ["greedy", "modest"].map(|namespace| deploy_web(world, namespace, "agents-1"));
    let peers: Vec<_> = (0..100).map(|index| pods_without(&format!("label-{index}"))).collect();
    let warning = "namespace greedy: its NetworkPolicies have too many";

    allow_egress(world, "modest", &peers[..50]);
    allow_egress(world, "greedy", &peers);
    await_page(None, || fetch(world, "greedy/web", &modest));
    await_page(Some("greedy/web"), || fetch(world, "modest/web", &greedy));
    await_event(world, warning);
    await_status_warning(world, warning, true);
    run_every_command(world, BACKUPS);

    allow_egress(world, "greedy", &peers[..50]);
    await_page(Some("modest/web"), || fetch(world, "greedy/web", &modest));
    await_status_warning(world, warning, false);
}

pub fn remote_pod_changes_a_set_without_a_reload(world: &TestCluster) {
    deploy_web(world, "caller", "agents-1");
    let url = deploy_web(world, "callee", "agents-2");
    let call = || fetch(world, "caller/web", &url);
    allow_egress(world, "caller", &[pods_without("hidden")]);

    // A table that is loaded again gets a new handle.
    let list = format!("{NFT} --handle list table inet castrum-policy");
    let handle = || world.exec("agents-1", &format!("{list} | grep '^table.*handle'"));

    // The policy itself and the pods of the node's probe do cause a reload, so this may need a second attempt.
    poll_until(CHANGE_TIMEOUT, "two changes of a set in the same table", || {
        let before = handle();
        world.kubectl_line("label -n callee pod/web hidden=true");
        await_page(None, call);
        world.kubectl_line("label -n callee pod/web hidden-");
        await_page(Some("callee/web"), call);
        ok_if(handle() == before)
    });
}
