use std::process::Command;

use serde_json::json;

use super::{MIDDLEWARES, SHARED_LOGIN, Site, await_response, request};
use crate::kubernetes::http::{curl_from, host_address};
use crate::teams::User;
use crate::world::TestCluster;

pub fn protect_and_change_requests(world: &TestCluster) {
    let site = Site::of_alice(world, "guarded");
    site.apply(&site.ingress("guarded", "guarded.test/", "guarded"));
    await_response(world, "guarded.test/admin", &[], 200, &site.page());

    password_guards_a_path(world, &site);
    allow_list_admits_only_its_addresses(world, &site);
    login_service_decides(world, &site);
    requests_are_limited_and_rewritten(world, &site);

    let vera = User::new(world, "vera");
    assert!(vera.kubectl("get middlewares -n shop").contains("guarded-admin"));
    let refused =
        vera.try_kubectl("delete middleware -n shop guarded-admin").expect_err("`view` cannot write");
    assert!(refused.contains("Forbidden"), "{refused}");

    // Without its Middleware, the path must not fall through to the open route.
    site.kubectl("delete middleware guarded-admin");
    await_response(world, "guarded.test/admin", &["--user", "carol:second"], 404, "");
    site.await_event("ingress/guarded-admin", "MiddlewareRefused", "guarded-admin does not exist");
    await_response(world, "guarded.test/", &[], 200, &site.page());
    site.remove();
}

fn password_guards_a_path(world: &TestCluster, site: &Site) {
    let mut secret = site.object("v1", "Secret", "guarded-users");
    secret["type"] = json!("kubernetes.io/basic-auth");
    secret["stringData"] = json!({ "username": "carol", "password": "first" });
    site.apply(&secret);
    site.route_through(
        "guarded-admin",
        "guarded.test/admin",
        json!({ "basicAuth": { "secret": "guarded-users" } }),
    );

    await_response(world, "guarded.test/admin", &[], 401, "Basic realm");
    await_response(world, "guarded.test/admin", &["--user", "carol:first"], 200, &site.page());
    assert_eq!(request(world, "guarded.test/admin", &["--user", "carol:wrong"]).status, 401);
    assert_eq!(request(world, "https://guarded.test/admin", &["--insecure"]).status, 401);

    // The ingress answers these without a body, unlike the pod behind the open route.
    for path in ["/ADMIN", "/admin;a", "/%2Fadmin", "/cgi-bin/..%2Fadmin"] {
        let response = request(world, &format!("guarded.test{path}"), &[]);
        assert!(response.status == 404 && !response.body.contains("<HTML>"), "{path}: {response:?}");
    }
    await_response(world, "guarded.test/administrator", &[], 404, "<HTML>");

    let hash = Command::new("openssl").args(["passwd", "-apr1", "second"]).output().expect("openssl starts");
    let mut file = site.object("v1", "Secret", "guarded-htpasswd");
    file["stringData"] = json!({ "auth": format!("carol:{}", String::from_utf8_lossy(&hash.stdout)) });
    site.apply(&file);
    site.apply(&site.middleware("guarded-admin", json!({ "basicAuth": { "secret": "guarded-htpasswd" } })));
    await_response(world, "guarded.test/admin", &["--user", "carol:second"], 200, &site.page());
    assert_eq!(request(world, "guarded.test/admin", &["--user", "carol:first"]).status, 401);

    // The open route still has port 80.
    let annotate = "annotate ingress guarded-admin traefik.ingress.kubernetes.io/router.entrypoints";
    site.kubectl(&format!("{annotate}=websecure"));
    await_response(world, "guarded.test/admin", &[], 404, "");
    assert_eq!(request(world, "https://guarded.test/admin", &["--insecure"]).status, 401);
    site.kubectl(&format!("{annotate}-"));
    await_response(world, "guarded.test/admin", &[], 401, "Basic realm");
}

fn allow_list_admits_only_its_addresses(world: &TestCluster, site: &Site) {
    let office = host_address(world).to_string();
    site.route_through(
        "guarded-office",
        "office.test/",
        json!({ "ipAllowList": { "sourceRange": [office] } }),
    );
    await_response(world, "office.test/", &[], 200, &site.page());

    let forged = format!("X-Forwarded-For: {office}");
    let url = format!("http://{}/", world.address("masters-1"));
    assert_eq!(curl_from(world, "agents-1", &["-H", "Host: office.test", "-H", &forged, &url]).status, 403);
}

fn login_service_decides(world: &TestCluster, site: &Site) {
    let login =
        |address: &str| json!({ "forwardAuth": { "address": address, "authResponseHeaders": ["X-User"] } });
    let rival = Site::of_mallory(world, "subscriber");
    site.route_through("guarded-login", "login.test/", login("http://guarded/cgi-bin/auth"));
    rival.route_through("subscriber", "subscriber.test/", login(SHARED_LOGIN));

    for url in ["login.test/cgi-bin/echo", "subscriber.test/cgi-bin/echo"] {
        await_response(world, url, &["-H", "X-User: root"], 401, "log in");
        await_response(world, url, &["-H", "Cookie: valid", "-H", "X-User: root"], 200, "HTTP_X_USER=carol");
        let echo = request(world, url, &["-H", "Cookie: valid", "-H", "X_User: root"]).body;
        assert!(echo.contains("HTTP_X_USER=carol") && !echo.contains("X_USER=root"), "{echo}");
    }
    rival.remove();
}

fn requests_are_limited_and_rewritten(world: &TestCluster, site: &Site) {
    let members = [
        ("guarded-strip", json!({ "stripPrefix": { "prefixes": ["/api"] } })),
        (
            "guarded-headers",
            json!({ "headers": { "customRequestHeaders": { "X-Team": "shop" }, "frameDeny": true } }),
        ),
        ("guarded-size", json!({ "buffering": { "maxRequestBodyBytes": 10 } })),
    ];
    for (name, spec) in &members {
        site.apply(&site.middleware(name, spec.clone()));
    }
    let names = members.map(|(name, _)| json!({ "name": name }));
    site.route_through("guarded-api", "guarded.test/api", json!({ "chain": { "middlewares": names } }));

    let echo = await_response(world, "guarded.test/api/cgi-bin/echo", &[], 200, "REQUEST_URI=/cgi-bin/echo");
    assert!(echo.contains("HTTP_X_TEAM=shop") && echo.contains("X-Frame-Options: DENY"), "{echo}");
    await_response(world, "guarded.test/api/cgi-bin/echo", &["--data", "more than ten bytes"], 413, "");

    let moved = json!({ "regex": "^http://old.test/(.*)", "replacement": "https://new.test/${1}", "permanent": true });
    site.route_through("guarded-moved", "old.test/", json!({ "redirectRegex": moved }));
    await_response(world, "old.test/page", &[], 301, "Location: https://new.test/page");

    // Traefik forgets a client after about the period, which must thus exceed the time between two requests.
    site.route_through(
        "guarded-rate",
        "rate.test/",
        json!({ "rateLimit": { "average": 1, "period": "1h" } }),
    );
    await_response(world, "rate.test/", &[], 200, &site.page());
    await_response(world, "rate.test/", &[], 429, "");
}

pub fn cannot_leave_their_namespace(world: &TestCluster) {
    let victim = Site::of_alice(world, "victim");
    let attacker = Site::of_mallory(world, "attacker");
    victim.apply(&victim.middleware("victim-zip", json!({ "compress": {} })));
    attacker.apply(&attacker.ingress("attacker-open", "attack.test/", "attacker"));

    let mut alias = attacker.service("attacker-alias");
    alias["spec"] =
        json!({ "type": "ExternalName", "externalName": "localhost", "ports": [{ "port": 10248 }] });
    attacker.apply(&alias);
    let kubelet = "http://127.0.0.1:10248/healthz";
    assert_eq!(curl_from(world, "masters-1", &[kubelet]).body, "ok");

    let login = |address: &str| json!({ "forwardAuth": { "address": address } });
    let foreign_page =
        json!({ "status": ["200"], "service": { "namespace": "shop", "name": "victim", "port": 80 } });
    let attacks = [
        (login(kubelet), "is no Service of the namespace rival"),
        (login("http://victim.shop.svc/"), "is no Service of the namespace rival"),
        (login("http://attacker-alias:10248/healthz"), "the Service localhost does not exist"),
        (json!({ "basicAuth": { "usersFile": "/etc/passwd" } }), "usersFile is not allowed"),
        (json!({ "plugin": { "shell": {} } }), "plugin is not allowed"),
        (json!({ "errors": foreign_page }), "in another namespace"),
        (
            json!({ "chain": { "middlewares": [{ "name": "shop-victim-zip@kubernetescrd" }] } }),
            "is not in the namespace",
        ),
        (json!({ "chain": { "middlewares": [{ "name": "node-ready@file" }] } }), "does not exist"),
        (json!({ "rateLimit": { "average": "many" } }), "needs a whole number"),
        (
            json!({ "replacePathRegex": { "regex": "^(.*)", "replacement": "$1".repeat(100) } }),
            "times as long",
        ),
    ];
    for (index, (spec, _)) in attacks.iter().enumerate() {
        attacker.route_through(
            &format!("attack-{index}"),
            &format!("attack.test/cgi-bin/echo/{index}"),
            spec.clone(),
        );
    }
    await_response(world, "attack.test/cgi-bin/echo/open", &[], 200, &attacker.page());
    for (index, (_, cause)) in attacks.iter().enumerate() {
        attacker.await_event(&format!("ingress/attack-{index}"), "MiddlewareRefused", cause);
        await_response(world, &format!("attack.test/cgi-bin/echo/{index}"), &[], 404, "");
    }

    // The gateway admits this one, and Traefik cannot build it.
    await_response(world, "attack.test/admin", &[], 200, &attacker.page());
    attacker.route_through(
        "attack-late",
        "attack.test/admin",
        json!({ "compress": { "encodings": ["unknown"] } }),
    );
    await_response(world, "attack.test/admin", &[], 404, "");

    // Traefik still follows the changes of other namespaces.
    victim.route_through("victim", "victim.test/", json!({ "headers": { "frameDeny": true } }));
    await_response(world, "victim.test/", &[], 200, "X-Frame-Options: DENY");

    let mut borrower = attacker.ingress("attacker-open", "attack.test/", "attacker");
    borrower["metadata"]["annotations"][MIDDLEWARES] = json!("shop-victim@kubernetescrd");
    attacker.apply(&borrower);
    await_response(world, "attack.test/cgi-bin/echo/open", &[], 404, "");

    // With either object, a Service could lead to any address.
    for resource in ["endpoints", "endpointslices"] {
        assert!(
            attacker.user.try_kubectl(&format!("auth can-i create {resource} -n rival")).is_err(),
            "{resource}"
        );
    }
    attacker.kubectl("auth can-i create services");

    victim.remove();
    attacker.remove();
}
