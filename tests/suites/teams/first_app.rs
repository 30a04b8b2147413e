//! The steps of docs/guides/daily-work.md, in their order, with only a kubeconfig.

use std::fs;

use serde_json::json;

use super::{TIMEOUT, User};
use crate::kubernetes::http::{Response, curl};
use crate::software::ui::browser::Browser;
use crate::world::{Scenario, TestCluster, ok_if, poll_until, scenario, shell};

pub const SCENARIOS: &[Scenario] = &[scenario("first app", &team_publishes_scales_and_debugs_an_app)];

const HOST: &str = "first.shop.test";
const LOGIN: [&str; 2] = ["--user", "carol:open-sesame"];

fn team_publishes_scales_and_debugs_an_app(world: &TestCluster) {
    let alice = User::new(world, "alice");
    let image = push(&alice);
    publish_behind_a_password(&alice, &image);
    scale_under_load(&alice);
    find_the_cause_of_a_crash(&alice);

    alice.kubectl("delete hpa,ingress,middleware,secret,service,deployment first --cascade=foreground");
    world.run_ok(&["image", "delete", "shop/first:1", "--yes"]);
}

fn request(world: &TestCluster, path: &str, options: &[&str]) -> Response {
    let resolve = format!("{HOST}:80:{}", world.address("masters-1"));
    let url = format!("http://{HOST}{path}");
    curl(world, &[&["--resolve", resolve.as_str(), url.as_str()], options].concat())
}

/// Returns the reference for a pod.
fn push(alice: &User<'_>) -> String {
    shell(&format!("cd \"$1\"; {}", include_str!("../kubernetes/image.sh")), &[alice.home.path()]);
    let pushed = alice.castrum(&["image", "push", "image.tar", "shop/first:1"]);
    assert_eq!(pushed.code, 0, "{}", pushed.tail());
    pushed.stdout.trim().to_owned()
}

fn publish_behind_a_password(alice: &User<'_>, image: &str) {
    alice.kubectl(&format!("create deployment first --image={image} -- busybox httpd -f -p 8080 -h /"));
    let quick_stop = json!({ "spec": { "template": { "spec": { "terminationGracePeriodSeconds": 1 } } } });
    alice.kubectl(&format!("patch deployment first --patch={quick_stop}"));
    alice.kubectl("expose deployment first --port=8080");

    let password = alice.home.path().join("password.txt");
    fs::write(&password, "open-sesame").expect("the file is written");
    alice.kubectl(&format!(
        "create secret generic first --type=kubernetes.io/basic-auth --from-literal=username=carol --from-file=password={}",
        password.display()
    ));
    alice.apply(&json!({
        "apiVersion": "traefik.io/v1alpha1",
        "kind": "Middleware",
        "metadata": { "name": "first" },
        "spec": { "basicAuth": { "secret": "first" } },
    }));
    let annotation = "traefik.ingress.kubernetes.io/router.middlewares=shop-first@kubernetescrd";
    alice.kubectl(&format!("create ingress first --rule={HOST}/*=first:8080 --annotation={annotation}"));

    let page =
        poll_until(TIMEOUT, "the app's page", || request(alice.world, "/origin", &LOGIN).into_result());
    assert_eq!(page.trim(), "from the pushed image");
    assert_eq!(request(alice.world, "/origin", &[]).status, 401);
}

fn scale_under_load(alice: &User<'_>) {
    let field =
        |object: &str, template: &str| alice.kubectl(&format!("get {object} --output=jsonpath={template}"));
    alice.kubectl("set resources deployment first --requests=cpu=20m");
    alice.kubectl("rollout status deployment first --timeout=3m");
    alice.kubectl("autoscale deployment first --max=2 --cpu=70%");

    let is_active = r#"{.status.conditions[?(@.type=="ScalingActive")].status}"#;
    poll_until(TIMEOUT, "the autoscaler's figures", || ok_if(field("hpa/first", is_active) == "True"));
    assert_eq!(field("deployment/first", "{.spec.replicas}"), "1");

    // curl sends one request for each number.
    poll_until(TIMEOUT, "a second pod", || {
        request(alice.world, "/origin?[1-500]", &LOGIN);
        ok_if(field("deployment/first", "{.status.readyReplicas}") == "2")
    });
}

fn find_the_cause_of_a_crash(alice: &User<'_>) {
    let command = ["busybox", "cat", "/etc/database.conf"];
    let patch =
        json!([{ "op": "replace", "path": "/spec/template/spec/containers/0/command", "value": command }]);
    alice.kubectl(&format!("patch deployment first --type=json --patch={patch}"));

    let server = alice.start(&["ui", "-o", "json"]);
    let browser = Browser::open_dashboard(&server, alice.home.path()).with_timeout(TIMEOUT);
    browser.await_text(&["Workloads", "has crashed with exit code 1"]);
    browser.eval("location.hash = '#/workloads/shop/Deployment/first'");
    browser.await_text(&["What is wrong", "can't open '/etc/database.conf'"]);
}
