//! What other people's charts and their users take for granted.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::process::Command;
use std::time::Duration;

use castrum_provider::PowerState;
use serde_json::{Value, json};

use super::http::{curl, curl_from, host_address, through_ingress};
use super::workloads::{self, SYSTEM_IMAGE, await_event, await_page, fetch, start_pod, web_pod};
use super::{apply, await_log_line, printed};
use crate::e2e::secret_leaks::ClusterSecrets;
use crate::world::{
    APPLY_TIMEOUT, RunningProcess, SETTLE_TIMEOUT, SMALL, Scenario, TestCluster, poll_until, run_scenarios,
    scenario,
};

const WEB: Option<&str> = Some("default/web");
const MIRROR_PASSWORD: &str = "open-sesame-42";
const HEARTBEAT_URL: &str = "http://127.0.0.1:9/hooks/only-we-know";
const RESOLVER: &str = include_str!("basics/resolver.py");
/// Answers an upload with its size.
const UPLOAD_SCRIPT: &str = "busybox mkdir cgi-bin; \
    printf '#!/bin/sh\\nn=$(busybox wc -c); echo Content-Type: text/plain; echo; echo $n' >cgi-bin/size; busybox chmod +x cgi-bin/size";

const SCENARIOS: &[Scenario] = &[
    scenario("LoadBalancer", &load_balancer_answers_at_the_public_agent),
    scenario("LoadBalancer for UDP", &udp_flow_follows_the_endpoints),
    scenario("Ingress", &ingress_has_an_address_and_takes_a_slow_upload),
    scenario("CertificateSigningRequest", &approved_request_yields_a_working_certificate),
    scenario("DNS and containerd", &settings_of_dns_and_containerd_take_effect),
    scenario("registry", &images_are_limited_listed_and_deleted).needs(&["DNS and containerd"]),
    scenario("add-on", &add_on_brings_what_its_chart_needs),
    scenario("alerts", &alerts_cover_pods_certificates_and_backups),
    // This scenario turns a node off.
    scenario("support bundle", &support_bundle_has_no_secret_and_survives_a_dead_node),
];

#[test]
fn cluster_has_what_charts_expect() {
    let world = TestCluster::kubernetes("basics", SMALL);
    world.set("groups.public.openPorts", json!(["8080/tcp"]));
    world.set("stack.settings.prometheus.scrapeSeconds", json!(10));
    world.set("alerts.heartbeat", json!(HEARTBEAT_URL));
    fs::write(world.dir().join("login"), format!("puller:{MIRROR_PASSWORD}\n")).expect("the file is written");
    apply(&world);

    start_pods(&world);
    expose(&world, "web", 8080);

    run_scenarios("basics", &world, SCENARIOS);
    world.destroy_ok();
}

fn start_pods(world: &TestCluster) {
    // /dev/shm allows no programs.
    let mut pod = web_pod("default", "web", UPLOAD_SCRIPT);
    pod["spec"]["volumes"] = json!([{ "name": "www", "emptyDir": {} }]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{ "name": "www", "mountPath": "/dev/shm" }]);
    start_pod(world, &pod);
    world.apply_object(&web_pod("default", "crashing", "exit 1"));
}

fn expose(world: &TestCluster, name: &str, port: u16) {
    world.kubectl_line(&format!(
        "expose pod/web --name={name} --type=LoadBalancer --port={port} --target-port=http"
    ));
}

fn get(world: &TestCluster, node: &str, port: u16) -> Result<String, String> {
    curl(world, &[&format!("http://{}:{port}", world.address(node))]).into_result()
}

/// Runs a script in the project directory, and returns its output.
fn shell(world: &TestCluster, script: &str) -> String {
    let output =
        Command::new("sh").args(["-euc", script]).current_dir(world.dir()).output().expect("sh starts");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[track_caller]
fn assert_refused(world: &TestCluster, args: &[&str], text: &str) {
    let ran = world.start(args).wait(APPLY_TIMEOUT);
    assert!(ran.code != 0 && printed(&ran, text), "{}", ran.tail());
}

fn load_balancer_answers_at_the_public_agent(world: &TestCluster) {
    let address = world.address("public-1").to_string();
    let url = format!("http://{address}:8080");
    await_page(WEB, || get(world, "public-1", 8080));
    await_page(WEB, || fetch(world, "default/web", &url));
    await_page(WEB, || curl_from(world, "public-1", &[&url]).into_result());
    world.await_field("service/web", "{.status.loadBalancer.ingress[*].ip}", &address);

    let patch_status = |patch| world.kubectl(&["patch", "service/web", "--subresource=status", "-p", patch]);
    patch_status("status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}");
    let advice = "status: {loadBalancer: null}";
    await_event(world, advice);
    patch_status(advice);
    world.await_field("service/web", "{.status.loadBalancer.ingress[*].ip}", &address);

    world.exec("public-1", "systemd-run --unit=other --socket-property=ListenStream=2222 /bin/true");
    let cases = [
        ("second", 8080, "port 8080/tcp belongs to the Service default/web"),
        ("ssh", 22, "port 22/tcp belongs to the platform"),
        ("taken", 2222, "listens on port 2222/tcp"),
        ("closed", 8081, "port 8081/tcp is not in"),
    ];
    for (name, port, event) in cases {
        expose(world, name, port);
        await_event(world, event);
    }
    world.ssh("public-1", "true");
    world.await_field("service/second", "{.status.loadBalancer.ingress}", "");

    await_page(WEB, || get(world, "public-1", 8081));
    let patch =
        json!({ "spec": { "loadBalancerSourceRanges": [format!("{}/32", world.address("masters-1"))] } });
    world.kubectl_line(&format!("patch service/closed --patch={patch}"));
    await_page(None, || get(world, "public-1", 8081));
    await_page(WEB, || curl_from(world, "masters-1", &[&format!("http://{address}:8081")]).into_result());
}

/// One socket keeps sending, from before the Service exists until after its pod is replaced.
fn udp_flow_follows_the_endpoints(world: &TestCluster) {
    let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
    socket.connect((world.address("public-1"), 53)).expect("a route");
    socket.set_read_timeout(Some(Duration::from_secs(1))).expect("a timeout");
    // Asks for the address of `a`, and returns its last byte.
    let resolve = || {
        let mut reply = [0; 512];
        let sent = socket.send(b"id\0\0\0\x01\0\0\0\0\0\0\x01a\0\0\x01\0\x01");
        let length = sent.and_then(|_| socket.recv(&mut reply)).map_err(|error| error.to_string())?;
        Ok(reply[length - 1].to_string())
    };
    // BusyBox has no UDP server, so the node runs one in the pod's network namespace.
    fs::write(world.root("agents-1").join("opt/resolver.py"), RESOLVER).expect("the file is written");
    let start = || {
        start_pod(world, &web_pod("default", "dns", ""));
        let process = "$(grep -lsxz HOSTNAME=dns /proc/[0-9]*/environ | head -n 1 | cut -d/ -f3)";
        world.exec(
            "agents-1",
            &format!("systemd-run nsenter --net --target {process} python3 /opt/resolver.py 0.0.0.0 5353"),
        );
    };

    start();
    await_page(None, resolve);
    world.kubectl_line("expose pod/dns --type=LoadBalancer --protocol=UDP --port=53 --target-port=5353");
    await_page(Some("7"), resolve);
    world.kubectl_line("delete pod/dns");
    start();
    await_page(Some("7"), resolve);
    world.kubectl_line("delete service/dns");
    await_page(None, resolve);
}

fn ingress_has_an_address_and_takes_a_slow_upload(world: &TestCluster) {
    let address = world.address("public-1").to_string();
    // Traefik must also follow changes after the gateway has restarted.
    world.exec("masters-1", "systemctl restart castrum-ingress-gateway");
    world.kubectl_line("create ingress web --rule=/*=web:8080");
    await_page(WEB, || through_ingress(world, "any.test", "/"));
    world.await_field("ingress/web", "{.status.loadBalancer.ingress[*].ip}", &address);

    world.kubectl_line("create service externalname outside --external-name=outside.test");
    world.kubectl_line("create ingress outside --rule=outside.test/*=outside:80");
    await_event(world, "the backend outside is an ExternalName Service");

    let upload = format!(
        "for _ in $(seq 65); do head -c 10000 /dev/zero; sleep 1; done | curl --silent --noproxy '*' --request POST --upload-file - \
         -H Transfer-Encoding: -H Expect: -H 'Content-Length: 650000' http://{address}/cgi-bin/size"
    );
    assert_eq!(shell(world, &upload).trim(), "650000");
}

fn approved_request_yields_a_working_certificate(world: &TestCluster) {
    let request = shell(
        world,
        "openssl req -new -newkey rsa:2048 -nodes -keyout carol.key -subj /CN=carol | base64 --wrap=0",
    );
    world.apply_object(&json!({
        "apiVersion": "certificates.k8s.io/v1",
        "kind": "CertificateSigningRequest",
        "metadata": { "name": "carol" },
        "spec": { "request": request, "signerName": "kubernetes.io/kube-apiserver-client", "usages": ["client auth"] },
    }));
    world.kubectl_line("certificate approve carol");
    let certificate = world
        .await_kubectl(&["get", "csr/carol", "--output=jsonpath={.status.certificate}"], |text| {
            !text.is_empty()
        });
    shell(world, &format!("echo {certificate} | base64 --decode >carol.crt"));

    let url = format!("https://{}:6443/api/v1/pods", world.address("masters-1"));
    let response = curl(world, &["--insecure", "--cert", "carol.crt", "--key", "carol.key", &url]);
    assert!(response.status == 403 && response.body.contains("carol"), "{response:?}");
}

fn settings_of_dns_and_containerd_take_effect(world: &TestCluster) {
    let host = host_address(world);
    let [mirror, resolver] = [(); 2]
        .map(|()| TcpListener::bind((host, 0)).expect("a port"))
        .map(|free| free.local_addr().expect("an address"));
    let start = |script: &str, args: &[&str]| {
        let mut command = Command::new("sh");
        command.args(["-euc", script, "sh"]).args(args).current_dir(world.dir());
        RunningProcess::start(command, world.dir())
    };
    workloads::push_image(world);
    let images = world.root("masters-1").join("var/lib/castrum/registry");
    let _mirror = start(include_str!("basics/mirror.sh"), &[&mirror.to_string(), &images.to_string_lossy()]);
    let _resolver =
        start(r#"exec python3 -c "$@""#, &[RESOLVER, &host.to_string(), &resolver.port().to_string()]);
    assert_eq!(
        curl(world, &["--retry", "5", "--retry-connrefused", &format!("http://{mirror}/v2/")]).status,
        401
    );

    world.exec(
        "agents-1",
        "printf '#!/bin/sh\\ntouch /run/wrapped; exec runc \"$@\"' >/opt/wrapper; chmod +x /opt/wrapper",
    );
    world.set(
        "stack.settings.registry-mirror.mirrors",
        json!({ "images.test": [format!("http://{mirror}")] }),
    );
    let containerd = json!({
        "registryCredentials": { mirror.to_string(): "file:login" },
        "runtimes": { "wrapped": { "binary": "/opt/wrapper" } },
        "config": { "plugins": { "io.containerd.grpc.v1.cri": { "enable_unprivileged_ports": false } } },
    });
    world.set("stack.settings.containerd", containerd);
    let rewrites = json!({ "shop.example.org": "web.default.svc.cluster.local" });
    world.set(
        "stack.settings.coredns",
        json!({ "stubZones": { "corp.test": [resolver] }, "rewrites": rewrites }),
    );
    apply(world);
    // The node was drained before containerd restarted.
    start_pods(world);
    await_page(WEB, || fetch(world, "default/web", "http://web:8080"));

    let script = "busybox sysctl net.ipv4.ip_unprivileged_port_start; busybox wget -qO- http://shop.example.org:8080; \
        busybox nslookup -type=a db.corp.test. kube-dns.kube-system.svc.cluster.local";
    let mut job = workloads::job("mirrored", "images.test/team/test:1", script);
    job["spec"]["template"]["spec"]["runtimeClassName"] = json!("wrapped");
    let log = workloads::run_job(world, &job);
    assert!(["port_start = 1024", "default/web", "192.0.2.7"].iter().all(|text| log.contains(text)), "{log}");
    world.exec("agents-1", "test -e /run/wrapped");
    assert!(world.ssh("agents-1", "sudo ctr images list --quiet").contains("images.test/team/test:1"));
}

fn images_are_limited_listed_and_deleted(world: &TestCluster) {
    let listed = || world.run_ok(&["image", "list"]).stdout;
    workloads::push_image(world);
    world.run_ok(&["image", "push", "image.tar", "team/test:1"]);
    world.kubectl_line("create deployment user --replicas=0 --image=registry.castrum.internal/team/test:1");
    assert!(listed().contains("superseded"));
    world.run_ok(&["image", "delete", "team/test:1", "--superseded", "--yes"]);
    assert_eq!(listed().matches("team/test:1").count(), 1);
    assert_refused(world, &["image", "delete", "team/test:1", "--yes"], "Deployment default/user uses");

    // The limit has room for the image, but not twice. Its configuration and its tag count as 256 KiB each.
    let images: Value =
        serde_json::from_str(&world.run_ok(&["image", "list", "--output=json"]).stdout).expect("JSON");
    let size = images["items"][0]["bytes"].as_u64().expect("a size") + (600 << 10);
    world.set("stack.settings.registry.maxSizeMiB", json!(size.div_ceil(1 << 20)));
    apply(world);
    let push = ["image", "push", "image.tar", "other"];
    assert_refused(world, &push, "raise `stack.settings.registry.maxSizeMiB`");
    world.kubectl_line("delete deployment/user");
    world.run_ok(&["image", "delete", "team/test:1", "--yes"]);
    world.run_ok(&push);
    assert!(!listed().contains("team/test"));
}

fn add_on_brings_what_its_chart_needs(world: &TestCluster) {
    shell(world, include_str!("basics/add-on.sh"));
    world.set("software.exporter.chart", json!("./upstream/exporter"));
    let plan = world.run_ok(&["plan"]);
    assert!(printed(&plan, "default: { level: privileged, placement: any }"), "{}", plan.tail());

    world.set("software.exporter.chart", json!("./exporter"));
    assert!(!printed(&world.run_ok(&["apply", "--yes"]), "will refuse"));
    for node in world.nodes() {
        await_page(Some("from the add-on"), || get(world, node, 9100));
    }
    assert!(get(world, "public-1", 8080).is_err(), "the replaced load balancer still forwards");
    world.assert_converged();

    world.set("software", json!({}));
    apply(world);
    await_page(WEB, || get(world, "public-1", 8080));
    assert!(!world.kubectl_line("get namespace/monitoring --show-labels").contains("privileged"));
}

fn alerts_cover_pods_certificates_and_backups(world: &TestCluster) {
    world.run_ok(&["keys", "admin-cert", "--out", "admin"]);
    let url = format!("https://{}:8443/prometheus/api/v1/query", world.address("masters-1"));
    let await_series = |query: &str, count: usize| {
        let form = format!("query={query}");
        let args = [
            "--insecure",
            "--cert",
            "admin/admin.crt",
            "--key",
            "admin/admin.key",
            "--data-urlencode",
            &form,
            &url,
        ];
        poll_until(SETTLE_TIMEOUT, query, || {
            let body = curl(world, &args).into_result()?;
            let response: Value = serde_json::from_str(&body).expect("JSON");
            if response["data"]["result"].as_array().map(Vec::len) == Some(count) {
                Ok(())
            } else {
                Err(body)
            }
        });
    };
    await_series(
        r#"max_over_time(ALERTS{alertname="PodCrashLooping",pod="crashing",alertstate="firing"}[1h])"#,
        1,
    );
    await_series(
        r#"round((castrum_certificate_expiry_timestamp_seconds{use="components"} - time()) / 86400) == 365"#,
        3,
    );
    await_series(r#"castrum_component_healthy{component="kubelet"} == 1"#, 3);
    await_series(r#"count by (node) (node_cpu_seconds_total{mode="idle"})"#, 3);

    let rules = world.exec("masters-1", "cat /opt/castrum/active/prometheus/config/default-rules.yaml");
    fs::write(world.dir().join("rules.yaml"), rules).expect("the file is written");
    fs::write(world.dir().join("alerts.yaml"), include_str!("basics/alerts.yaml"))
        .expect("the file is written");
    shell(world, r#""$CASTRUM_PROMTOOL" test rules alerts.yaml"#);

    await_series("time() - castrum_backup_status_timestamp_seconds < 900", 1);
}

fn support_bundle_has_no_secret_and_survives_a_dead_node(world: &TestCluster) {
    let values = json!({ "image": SYSTEM_IMAGE, "env": { "PLAIN": "value-in-the-blueprint" } });
    let secrets = json!({ "secrets.A": "generated:token", "secrets.B": "file:login" });
    world.set("software.job", json!({ "chart": "castrum/job", "values": values, "secrets": secrets }));
    world.kubectl_line("create secret generic own --from-literal=password=value-of-a-secret");
    let generated = world.run_ok(&["package", "password", "token"]).stdout;
    let keys = ClusterSecrets::collect(world);

    // A component that logs secrets, on a node that stays up and on one that goes down.
    let logged = [MIRROR_PASSWORD, HEARTBEAT_URL, "value-of-a-secret", generated.trim()];
    let line = format!("careless {} &Container{{Env:value-in-the-blueprint}}", logged.join(" "));
    for node in ["masters-1", "public-1"] {
        let cgroup = "/sys/fs/cgroup/system.slice/castrum-kube-proxy.service/cgroup.procs";
        world.exec(node, &format!("echo $$ >{cgroup}; {{ echo '{line}'; sleep 2; }} | systemd-cat"));
        await_log_line(world, &["--node", node, "--component", "kube-proxy"], "careless");
    }
    world.set_power(&["public-1"], PowerState::Off);

    let ran = world.run_ok(&["support-bundle", "--out", "support.tar.gz"]);
    assert!(printed(&ran, "the bundle lacks nodes/public-1.txt"), "{}", ran.tail());
    let read = |name: &str| shell(world, &format!("tar -xOf support.tar.gz castrum-support/{name}"));
    for (name, text) in [
        ("nodes/masters-1.txt", "careless (sensitive)"),
        ("last-logs/public-1.txt", "careless (sensitive)"),
        ("kubernetes/pods.json", "crashing"),
        ("status.json", "public-1"),
        ("blueprint.json", "PLAIN"),
    ] {
        assert!(read(name).contains(text), "{name} lacks `{text}`");
    }

    let everything = read("");
    for secret in logged.iter().chain(&["value-in-the-blueprint", "PRIVATE KEY"]) {
        assert!(!everything.contains(secret), "the bundle has `{secret}`");
    }
    keys.assert_not_in("the support bundle", &everything);
}
