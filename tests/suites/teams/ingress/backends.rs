use serde_json::{Value, json};

use super::{MIDDLEWARES, Site, await_response};
use crate::world::TestCluster;

const NGINX: &str = "nginx.ingress.kubernetes.io";

pub fn of_popular_charts_are_served(world: &TestCluster) {
    let site = Site::of_alice(world, "kinds");

    let mut headless = site.service("kinds-headless");
    headless["spec"]["clusterIP"] = json!("None");
    let mut alias = site.service("kinds-alias");
    alias["spec"] = json!({ "type": "ExternalName", "externalName": "kinds.shop.svc.cluster.local" });
    for (name, service) in [("kinds-headless", headless), ("kinds-alias", alias)] {
        site.apply(&service);
        site.apply(&site.ingress(name, &format!("{name}.test/"), name));
        await_response(world, &format!("{name}.test/"), &[], 200, &site.page());
    }

    let mut with_default = site.ingress("kinds-default", "default.test/api", "kinds");
    with_default["spec"]["defaultBackend"] =
        json!({ "service": { "name": "kinds", "port": { "number": 80 } } });
    site.apply(&with_default);
    await_response(world, "default.test/admin", &[], 200, &site.page());

    let mut pattern = site.ingress("kinds-pattern", "pattern.test/ad(min|vice)", "kinds");
    pattern["spec"]["rules"][0]["http"]["paths"][0]["pathType"] = json!("ImplementationSpecific");
    site.apply(&pattern);
    await_response(world, "pattern.test/admin", &[], 200, &site.page());

    sessions_stick(world, &site);
    protocols_follow_their_declarations(world, &site);
    site.remove();
}

fn sessions_stick(world: &TestCluster, site: &Site) {
    let twin = Site::of_alice(world, "kinds-twin");
    world.kubectl_line("label pods -n shop kinds kinds-twin pair=kinds");
    let mut both = site.service("kinds-both");
    both["spec"]["selector"] = json!({ "pair": "kinds" });
    site.apply(&both);

    let mut ingress = site.ingress("kinds-sticky", "sticky.test/", "kinds-both");
    ingress["metadata"]["annotations"][format!("{NGINX}/affinity")] = json!("cookie");
    site.apply(&ingress);

    for page in [site.page(), twin.page()].map(|page| page + "\n") {
        let first = await_response(world, "sticky.test/", &[], 200, &page);
        let cookie =
            first.split(['\n', ';']).find_map(|part| part.strip_prefix("Set-Cookie: ")).expect("a cookie");
        for _ in 0..6 {
            let response = super::request(world, "sticky.test/", &["--cookie", cookie]);
            assert!(response.body.contains(&page), "{response:?}");
        }
    }

    both["metadata"]["annotations"]["traefik.ingress.kubernetes.io/service.sticky.cookie.name"] =
        json!("pod");
    site.apply(&both);
    site.apply(&site.ingress("kinds-sticky", "sticky.test/", "kinds-both"));
    await_response(world, "sticky.test/", &[], 200, "Set-Cookie: pod=");
    twin.remove();
}

/// Gives a new Service the endpoint `port` on the master. Only an administrator can do that.
fn serve_from_master(world: &TestCluster, site: &Site, name: &str, port: u16) -> Value {
    let mut service = site.service(name);
    service["spec"] = json!({ "ports": [{ "name": "http", "port": 80 }] });
    site.apply(&service);

    let mut slice = site.object("discovery.k8s.io/v1", "EndpointSlice", name);
    slice["metadata"]["labels"]["kubernetes.io/service-name"] = json!(name);
    slice["addressType"] = json!("IPv4");
    slice["ports"] = json!([{ "name": "http", "port": port }]);
    slice["endpoints"] = json!([{ "addresses": [world.address("masters-1")] }]);
    world.apply_object(&slice);
    service
}

/// The pods' image has no server for TLS or HTTP/2, so the API server and Traefik's ping are the backends.
fn protocols_follow_their_declarations(world: &TestCluster, site: &Site) {
    serve_from_master(world, site, "kinds-tls", 6443);
    let mut ingress = site.ingress("kinds-tls", "tls.test/", "kinds-tls");
    site.apply(&ingress);
    await_response(world, "tls.test/api", &[], 400, "HTTP request to an HTTPS server");
    ingress["metadata"]["annotations"][format!("{NGINX}/backend-protocol")] = json!("HTTPS");
    site.apply(&ingress);
    await_response(world, "tls.test/api", &[], 401, "Unauthorized");

    let mut modern = serve_from_master(world, site, "kinds-h2c", 80);
    modern["spec"]["ports"][0]["appProtocol"] = json!("kubernetes.io/h2c");
    site.apply(&modern);
    site.apply(&site.middleware("kinds-ping", json!({ "replacePath": { "path": "/.castrum/ping" } })));
    let mut ingress = site.ingress("kinds-h2c", "h2c.test/", "kinds-h2c");
    ingress["metadata"]["annotations"][MIDDLEWARES] = json!("shop-kinds-ping@kubernetescrd");
    site.apply(&ingress);
    await_response(world, "h2c.test/", &["--http2-prior-knowledge"], 200, "OK");

    // The pod knows only HTTP/1, so this shows that Traefik follows the declaration.
    let mut old = site.service("kinds");
    old["spec"]["ports"][0]["appProtocol"] = json!("kubernetes.io/h2c");
    site.apply(&old);
    await_response(world, "default.test/admin", &[], 500, "");
}

pub fn problems_reach_the_owner(world: &TestCluster) {
    let site = Site::of_alice(world, "broken");
    let rival = Site::of_mallory(world, "squatter");
    site.apply(&site.ingress("broken", "broken.test/", "broken"));
    await_response(world, "broken.test/admin", &[], 200, &site.page());

    site.apply(&site.ingress("broken-service", "broken.test/admin", "typo"));
    let mut port = site.ingress("broken-port", "broken.test/port", "broken");
    port["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["port"] = json!({ "number": 81 });
    port["spec"]["tls"] = json!([{ "secretName": "absent" }]);
    port["metadata"]["annotations"][format!("{NGINX}/rewrite-target")] = json!("/");
    site.apply(&port);
    let mut nginx = site.ingress("broken-nginx", "broken.test/nginx", "broken");
    nginx["metadata"]["annotations"][format!("{NGINX}/auth-url")] = json!("http://login");
    site.apply(&nginx);
    site.apply(&site.ingress("broken-twin", "broken.test/", "broken"));
    rival.apply(&rival.ingress("squatter-used", "broken.test/", "squatter"));
    rival.apply(&rival.ingress("squatter-reserved", "www.reserved.test/", "squatter"));
    rival.apply(&rival.ingress("squatter-free", "free.test/", "squatter"));

    site.await_event("ingress/broken-service", "BackendUnusable", "the Service typo does not exist");
    site.await_event("ingress/broken-port", "BackendUnusable", "has no TCP port 81");
    site.await_event("ingress/broken-port", "CertificateUnusable", "the TLS Secret absent is missing");
    site.await_event("ingress/broken-port", "SettingIgnored", "replacePathRegex");
    site.await_event("ingress/broken-twin", "SettingIgnored", "the older Ingress shop/broken gets");
    site.await_event("ingress/broken-nginx", "RuleRefused", "forwardAuth");
    await_response(world, "broken.test/admin", &[], 301, "https://broken.test/admin");
    await_response(world, "https://broken.test/admin", &["--insecure"], 503, "");

    for name in ["ingress/squatter-used", "ingress/squatter-reserved"] {
        rival.await_event(name, "HostRefused", "belongs to the namespace shop");
    }
    await_response(world, "free.test/", &[], 200, &rival.page());
    await_response(world, "www.reserved.test/", &[], 404, "");
    site.apply(&site.ingress("broken-reserved", "www.reserved.test/", "broken"));
    await_response(world, "www.reserved.test/", &[], 200, &site.page());

    site.remove();
    rival.remove();
}
