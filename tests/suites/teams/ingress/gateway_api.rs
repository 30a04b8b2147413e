use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::thread;

use serde_json::{Value, json};

use super::{ROUTE_TIMEOUT, Site, await_response, request};
use crate::kubernetes::http::create_server_certificate;
use crate::kubernetes::workloads::SYSTEM_IMAGE;
use crate::kubernetes::{apply, printed};
use crate::teams::TIMEOUT;
use crate::world::{TestCluster, poll_until};

const GROUP: &str = "gateway.networking.k8s.io";
const API_VERSION: &str = "gateway.networking.k8s.io/v1";
const KINDS: [(&str, &str, &str); 3] = [
    ("GatewayClass", "gatewayclasses", "Cluster"),
    ("Gateway", "gateways", "Namespaced"),
    ("HTTPRoute", "httproutes", "Namespaced"),
];

/// Definitions that accept any content.
fn definitions() -> [Value; 3] {
    KINDS.map(|(kind, plural, scope)| {
        let schema = json!({ "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } });
        let version = json!({ "name": "v1", "served": true, "storage": true, "subresources": { "status": {} }, "schema": schema });
        json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": { "name": format!("{plural}.{GROUP}"), "annotations": { "api-approved.kubernetes.io": "unapproved, for tests" } },
            "spec": { "group": GROUP, "scope": scope, "names": { "kind": kind, "plural": plural }, "versions": [version] },
        })
    })
}

fn delete_definitions(world: &TestCluster) {
    for (_, plural, _) in KINDS {
        world.kubectl_line(&format!("delete crd {plural}.{GROUP}"));
    }
}

#[track_caller]
fn await_shared_gateway(world: &TestCluster) {
    poll_until(ROUTE_TIMEOUT, "the shared Gateway", || {
        world
            .try_kubectl_line("wait -n castrum-system gateway/public --for=condition=Programmed --timeout=1s")
    });
}

/// A route on the shared Gateway.
fn route(site: &Site, name: &str, host: &str, rules: Value) -> Value {
    let mut route = site.object(API_VERSION, "HTTPRoute", name);
    route["spec"] =
        json!({ "parentRefs": [{ "namespace": "castrum-system", "name": "public" }], "hostnames": [host] });
    route["spec"]["rules"] = rules;
    route
}

fn backend(site: &Site) -> Value {
    json!({ "name": site.name, "port": 80 })
}

fn prefix(path: &str) -> Value {
    json!([{ "path": { "type": "PathPrefix", "value": path } }])
}

/// Waits until the status of `object` has this text at the JSON path.
#[track_caller]
fn await_status(site: &Site, object: &str, path: &str, expected: &str) {
    poll_until(ROUTE_TIMEOUT, &format!("{object} to report {expected}"), || {
        let found = site.kubectl(&format!("get {object} --output=jsonpath={{.status.{path}}}"));
        if found == expected { Ok(()) } else { Err(found) }
    });
}

/// Uses the cluster's CRDs if it has any, so it also runs against upstream's.
pub fn routes_are_served_and_share_the_record_of_hosts(world: &TestCluster) {
    let has_definitions = world.try_kubectl_line(&format!("get crd httproutes.{GROUP}")).is_ok();
    if !has_definitions {
        for definition in definitions() {
            world.apply_object(&definition);
        }
    }
    await_shared_gateway(world);
    world.kubectl_line("wait gatewayclass/castrum --for=condition=Accepted");

    let stable = Site::of_alice(world, "stable");
    let canary = Site::of_alice(world, "canary");
    let rival = Site::of_mallory(world, "thief");
    rules_match_and_filter(world, &stable, &canary);
    hosts_keep_their_owner(world, &stable, &rival);
    own_gateway_serves_its_certificate(world, &stable, &rival);

    if has_definitions {
        world.kubectl_line("delete httproutes,gateways --all-namespaces --selector=site");
    } else {
        delete_definitions(world);
    }
    await_response(world, "routed.test/", &[], 404, "");
    stable.apply(&stable.ingress("stable-later", "routed.test/", "stable"));
    await_response(world, "routed.test/", &[], 200, &stable.page());

    for site in [stable, canary, rival] {
        site.remove();
    }
}

fn rules_match_and_filter(world: &TestCluster, stable: &Site, canary: &Site) {
    let new_prefix = |path: &str| json!({ "type": "ReplacePrefixMatch", "replacePrefixMatch": path });
    let extension = |name: &str| json!({ "type": "ExtensionRef", "extensionRef": { "group": "traefik.io", "kind": "Middleware", "name": name } });
    let rewrite = json!([
        { "type": "URLRewrite", "urlRewrite": { "hostname": "inner.test", "path": new_prefix("/cgi-bin") } },
        { "type": "RequestHeaderModifier", "requestHeaderModifier": { "set": [{ "name": "X-Team", "value": "shop" }] } },
    ]);
    let redirect = json!({ "scheme": "https", "statusCode": 301, "path": new_prefix("/new") });
    let split =
        json!([{ "name": "stable", "port": 80, "weight": 3 }, { "name": "canary", "port": 80, "weight": 1 }]);

    stable.apply(
        &stable.middleware("stable-closed", json!({ "ipAllowList": { "sourceRange": ["192.0.2.1"] } })),
    );
    let rules = json!([
        { "backendRefs": [backend(stable)] },
        { "matches": [{ "headers": [{ "name": "X-Version", "value": "next" }] }], "backendRefs": [backend(canary)] },
        { "matches": [{ "queryParams": [{ "name": "split", "value": "yes" }] }], "backendRefs": split },
        { "matches": prefix("/api"), "filters": rewrite, "backendRefs": [backend(stable)] },
        { "matches": prefix("/old"), "filters": [{ "type": "RequestRedirect", "requestRedirect": redirect }] },
        { "matches": prefix("/office"), "filters": [extension("stable-closed")], "backendRefs": [backend(stable)] },
        { "matches": prefix("/admin"), "filters": [extension("typo")], "backendRefs": [backend(stable)] },
    ]);
    stable.apply(&route(stable, "routed", "routed.test", rules));

    await_response(world, "routed.test/", &[], 200, &stable.page());
    await_response(world, "routed.test/", &["-H", "X-Version: next"], 200, &canary.page());
    await_response(world, "routed.test/?split=yes", &[], 200, &canary.page());
    await_response(world, "routed.test/?split=yes", &[], 200, &stable.page());

    let echo = await_response(world, "routed.test/api/echo?a=b", &[], 200, "REQUEST_URI=/cgi-bin/echo?a=b");
    assert!(echo.contains("HTTP_X_TEAM=shop") && echo.contains("HTTP_HOST=inner.test"), "{echo}");
    await_response(world, "routed.test/old/page?a=b", &[], 301, "Location: https://routed.test/new/page?a=b");
    await_response(world, "routed.test/office", &[], 403, "");
    assert_eq!(request(world, "routed.test/admin", &[]).status, 404);

    await_status(stable, "httproute/routed", "parents[0].conditions[*].status", "True False");
    stable.await_event("httproute/routed", "MiddlewareRefused", "typo does not exist");
}

fn hosts_keep_their_owner(world: &TestCluster, owner: &Site, rival: &Site) {
    owner.apply(&owner.ingress("stable", "classic.test/", "stable"));
    await_response(world, "classic.test/", &[], 200, &owner.page());

    let rules = json!([{ "matches": prefix("/cgi-bin/echo"), "backendRefs": [backend(rival)] }]);
    for name in ["routed", "classic", "unclaimed"] {
        rival.apply(&route(rival, name, &format!("{name}.test"), rules.clone()));
    }
    rival.apply(&rival.ingress("thief", "routed.test/cgi-bin/echo", "thief"));
    await_response(world, "unclaimed.test/cgi-bin/echo", &[], 200, &rival.page());

    rival.await_event("ingress/thief", "HostRefused", "belongs to the namespace shop");
    for name in ["routed", "classic"] {
        await_status(rival, &format!("httproute/{name}"), "parents[0].conditions[0].reason", "HostRefused");
        let response = request(world, &format!("{name}.test/cgi-bin/echo"), &[]);
        assert!(response.body.contains(&owner.page()), "{response:?}");
    }

    // It would get the host as soon as the owner drops it.
    rival.kubectl("delete ingress thief");

    let foreign = json!([{ "backendRefs": [{ "namespace": "shop", "name": owner.name, "port": 80 }] }]);
    rival.apply(&route(rival, "unclaimed", "unclaimed.test", foreign));
    await_response(world, "unclaimed.test/", &[], 503, "");
}

fn own_gateway_serves_its_certificate(world: &TestCluster, owner: &Site, rival: &Site) {
    create_server_certificate(world, "DNS:secure.test");
    let read = |name: &str| fs::read_to_string(world.dir().join(name)).expect("a PEM file");
    let mut secret = owner.object("v1", "Secret", "stable-tls");
    secret["stringData"] = json!({ "tls.crt": read("server.crt"), "tls.key": read("server.key") });
    owner.apply(&secret);

    let tls = json!({ "certificateRefs": [{ "name": "stable-tls" }] });
    let listeners = json!([
        { "name": "https", "protocol": "HTTPS", "port": 443, "hostname": "secure.test", "tls": tls },
        { "name": "ssh", "protocol": "TCP", "port": 22 },
    ]);
    let mut gateway = owner.object(API_VERSION, "Gateway", "secure");
    gateway["spec"] = json!({ "gatewayClassName": "castrum", "listeners": listeners });
    owner.apply(&gateway);
    for site in [rival, owner] {
        let mut secure = route(site, "secure", "secure.test", json!([{ "backendRefs": [backend(site)] }]));
        secure["spec"]["parentRefs"] = json!([{ "namespace": "shop", "name": "secure" }]);
        site.apply(&secure);
    }

    await_response(world, "https://secure.test/", &["--cacert", "server.crt"], 200, &owner.page());
    await_status(rival, "httproute/secure", "parents[0].conditions[0].reason", "NotAllowedByListeners");
    await_status(
        owner,
        "gateway/secure",
        "listeners[*].conditions[0].reason",
        "Accepted UnsupportedProtocol",
    );
    await_status(owner, "gateway/secure", "listeners[0].attachedRoutes", "1");
    await_status(owner, "gateway/secure", "addresses[0].value", &world.address("masters-1").to_string());
}

/// Answers one request with `body`, so any later run must use the pinned copy. Returns the URL.
fn serve_once(body: String) -> String {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let url = format!("http://{}/install.yaml", listener.local_addr().expect("an address"));
    thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("a client");
        BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
        write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())
            .expect("the client reads");
    });
    url
}

pub fn releases_install_the_crds_and_a_password(world: &TestCluster) {
    let url = serve_once(definitions().map(|definition| definition.to_string()).join("\n---\n"));
    world.set("software.gateway-api", json!({ "manifests": url }));
    world.write("wiki-password", "open-sesame");
    let command = ["busybox", "httpd", "-f", "-p", "8080", "-h", "/etc"];
    let values = json!({ "image": SYSTEM_IMAGE, "command": command, "host": "wiki.test", "middlewares": ["wiki-zip"] });
    let secrets = json!({ "password": "file:wiki-password" });
    let wiki = json!({ "chart": "castrum/app", "namespace": "shop", "wait": false, "values": values, "secrets": secrets });
    world.set("software.wiki", wiki);
    apply(world);
    await_shared_gateway(world);

    poll_until(TIMEOUT, "`status` to name the missing Middleware", || {
        let status = world.start(&["status", "-v"]).wait(TIMEOUT);
        if printed(&status, "the Middleware wiki-zip does not exist") { Ok(()) } else { Err(status.tail()) }
    });
    world.remove("software.wiki.values.middlewares");
    world.remove("software.wiki.wait");
    apply(world);
    await_response(world, "wiki.test/hostname", &[], 401, "");
    await_response(world, "wiki.test/hostname", &["--user", "admin:open-sesame"], 200, "wiki-");

    world.remove("software.wiki");
    world.remove("software.gateway-api");
    apply(world);
    delete_definitions(world);
    fs::remove_file(world.dir().join("wiki-password")).expect("the file is removed");
}
