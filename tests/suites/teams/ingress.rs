//! Tenants protect and route their apps, and attack each other's. curl judges.

mod backends;
mod gateway_api;
mod middlewares;

use std::time::Duration;

use serde_json::{Value, json};

use super::User;
use crate::kubernetes::http::{Response, curl};
use crate::kubernetes::workloads::web_pod;
use crate::world::{Scenario, TestCluster, poll_until, scenario};

pub const SCENARIOS: &[Scenario] = &[
    scenario("middlewares", &middlewares::protect_and_change_requests),
    scenario("hostile middlewares", &middlewares::cannot_leave_their_namespace),
    scenario("backends", &backends::of_popular_charts_are_served),
    scenario("route events", &backends::problems_reach_the_owner),
    scenario("gateway api", &gateway_api::routes_are_served_and_share_the_record_of_hosts),
    scenario("route releases", &gateway_api::releases_install_the_crds_and_a_password),
];

/// Timeout for the ingress to follow a change, including the start of a pod.
const ROUTE_TIMEOUT: Duration = Duration::from_mins(1);
const MIDDLEWARES: &str = "traefik.ingress.kubernetes.io/router.middlewares";
/// The blueprint lets every namespace use it for `forwardAuth`.
const SHARED_LOGIN: &str = "http://guarded.shop.svc/cgi-bin/auth";

/// `echo` prints the pod, the URI and the headers. `auth` admits the requests with the cookie `valid`.
const SCRIPTS: &str = r#"busybox mkdir cgi-bin; busybox cp index.html admin
busybox cat >cgi-bin/echo <<'END'
#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n'; busybox cat ../index.html; busybox env
END
busybox cat >cgi-bin/auth <<'END'
#!/bin/sh
[ "$HTTP_COOKIE" = valid ] || printf 'Status: 401 Unauthorized\r\n'
printf 'X-User: carol\r\nContent-Type: text/plain\r\n\r\nlog in\n'
END
busybox chmod +x cgi-bin/*"#;

pub fn configure(world: &TestCluster) {
    world.set("stack.settings.ingress.reservedHosts", json!({ "*.reserved.test": "shop" }));
    world.set("stack.settings.ingress.authAddresses", json!([SHARED_LOGIN]));
}

/// A user's pod and Service of one name, and the objects that route to them.
struct Site<'a> {
    user: User<'a>,
    namespace: &'static str,
    name: &'static str,
}

impl<'a> Site<'a> {
    fn of_alice(world: &'a TestCluster, name: &'static str) -> Self {
        Self { user: User::new(world, "alice"), namespace: "shop", name }.start()
    }

    fn of_mallory(world: &'a TestCluster, name: &'static str) -> Self {
        Self { user: User::new(world, "mallory"), namespace: "rival", name }.start()
    }

    fn start(self) -> Self {
        self.remove();
        let mut pod = web_pod(self.namespace, self.name, SCRIPTS);
        pod["metadata"]["labels"]["site"] = json!(self.name);
        self.user.apply(&pod);

        self.apply(&self.service(self.name));
        self
    }

    fn remove(&self) {
        let kinds = "ingresses,middlewares,services,secrets,pods";
        self.kubectl(&format!("delete {kinds} --selector=site={}", self.name));
    }

    /// The body that its pod answers.
    fn page(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    #[track_caller]
    fn kubectl(&self, line: &str) -> String {
        self.user.kubectl(&format!("--namespace={} {line}", self.namespace))
    }

    #[track_caller]
    fn apply(&self, object: &Value) {
        self.user.apply(object);
    }

    fn object(&self, api_version: &str, kind: &str, name: &str) -> Value {
        let metadata = json!({ "namespace": self.namespace, "name": name, "labels": { "site": self.name } });
        json!({ "apiVersion": api_version, "kind": kind, "metadata": metadata })
    }

    fn service(&self, name: &str) -> Value {
        let mut service = self.object("v1", "Service", name);
        let port = json!({ "name": "http", "port": 80, "targetPort": "http" });
        service["spec"] = json!({ "selector": { "app": self.name }, "ports": [port] });
        service
    }

    fn middleware(&self, name: &str, spec: Value) -> Value {
        let mut middleware = self.object("traefik.io/v1alpha1", "Middleware", name);
        middleware["spec"] = spec;
        middleware
    }

    /// Routes `url`, a host and a path, to the port `http` of `service`.
    fn ingress(&self, name: &str, url: &str, service: &str) -> Value {
        let (host, path) = url.split_at(url.find('/').expect("a path"));
        let backend = json!({ "service": { "name": service, "port": { "name": "http" } } });
        let path = json!({ "path": path, "pathType": "Prefix", "backend": backend });

        let mut ingress = self.object("networking.k8s.io/v1", "Ingress", name);
        ingress["spec"] = json!({ "rules": [{ "host": host, "http": { "paths": [path] } }] });
        ingress
    }

    /// Routes `url` to the site through the Middleware with this `spec`. Both objects get this `name`.
    fn route_through(&self, name: &str, url: &str, spec: Value) {
        self.apply(&self.middleware(name, spec));
        let mut ingress = self.ingress(name, url, self.name);
        ingress["metadata"]["annotations"][MIDDLEWARES] =
            json!(format!("{}-{name}@kubernetescrd", self.namespace));
        self.apply(&ingress);
    }

    /// Waits until the user can read an event with `reason` and `text` about `object`, such as `ingress/web`.
    #[track_caller]
    fn await_event(&self, object: &str, reason: &str, text: &str) {
        let uid = self.kubectl(&format!("get {object} --output=jsonpath={{.metadata.uid}}"));
        poll_until(ROUTE_TIMEOUT, text, || {
            let events = self
                .kubectl(&format!("get events --field-selector=involvedObject.uid={uid},reason={reason}"));
            if events.contains(text) { Ok(()) } else { Err(events) }
        });
    }
}

/// Sends a request to the ingress. The body starts with the response's headers.
fn request(world: &TestCluster, url: &str, options: &[&str]) -> Response {
    let target = format!("::{}:", world.address("masters-1"));
    curl(world, &[&["--include", "--path-as-is", "--connect-to", &target, url], options].concat())
}

/// Waits for a response with `status` whose headers or body contain `text`.
#[track_caller]
fn await_response(world: &TestCluster, url: &str, options: &[&str], status: u16, text: &str) -> String {
    poll_until(ROUTE_TIMEOUT, &format!("{url} to answer {status} with `{text}`"), || {
        let response = request(world, url, options);
        let matches = response.status == status && response.body.contains(text);
        if matches { Ok(response.body) } else { Err(format!("{response:?}")) }
    })
}
