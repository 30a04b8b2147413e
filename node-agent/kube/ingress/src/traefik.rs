//! Writes the admitted routes as Traefik's custom resources. These objects exist only in the gateway's [`Collections`].

use std::cmp::Reverse;
use std::collections::HashSet;

use itertools::Itertools as _;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Secret};
use serde_json::{Value, json};

use crate::backends::ServiceRef;
use crate::certificates::Certificate;
use crate::collections::{Collections, Item};
use crate::route::{Route, RouteKey};
use crate::traefik_objects::{item, resource};

/// Traefik serves nothing until it has also listed these kinds.
const UNUSED_KINDS: [&str; 8] = [
    "IngressRouteTCP",
    "IngressRouteUDP",
    "MiddlewareTCP",
    "ServersTransport",
    "ServersTransportTCP",
    "TLSOption",
    "TLSStore",
    "TraefikService",
];

/// The stack defines these Middlewares.
const NOT_FOUND: &str = "not-found@file";
const TO_HTTPS: &str = "to-https@file";

#[derive(Default)]
pub struct Configuration {
    ingress_routes: Vec<Item>,
    middlewares: Vec<Item>,
    secrets: Vec<Item>,
    /// The routes that forward.
    taken: HashSet<RouteKey>,
}

impl Configuration {
    /// Adds the routes of one object. Of equal routes, the one that was added first wins.
    ///
    /// Each entry point gets one `IngressRoute`, so that Traefik never has only a part of a change.
    pub fn add_routes(&mut self, namespace: &str, name: &str, declared: &[Route]) {
        let mut routes = Vec::new();
        for route in declared {
            if route.forward().is_none() || self.taken.insert(route.key()) {
                routes.push(route.clone());
                routes.extend(route.backstops());
            }
        }

        for middleware in routes.iter().filter_map(Route::forward).flat_map(|forward| &forward.middlewares) {
            self.middlewares.push(middleware.object.clone());
            self.secrets.extend(middleware.secret.clone());
        }

        routes.sort_by_key(|route| Reverse(route.priority()));
        for (entry_point, routes) in routes.iter().into_group_map_by(|route| &route.entry_point) {
            let routers: Vec<_> = routes.into_iter().unique_by(|route| route.rule()).map(to_router).collect();
            let spec = json!({ "entryPoints": [entry_point], "routes": routers });
            let name = format!("{name}-{entry_point}");
            self.ingress_routes.push(item("IngressRoute", namespace, &name, &spec));
        }
    }

    /// Traefik has one store of certificates for all routes.
    pub fn add_certificate(&mut self, certificate: &Certificate) {
        let Certificate { secret, namespace, .. } = certificate;
        let name = format!("{}_certificate", secret.key.1);
        let tls = json!({ "secretName": secret.key.1 });
        self.secrets.push(secret.clone());

        let spec = json!({ "routes": [], "tls": tls });
        self.ingress_routes.push(item("IngressRoute", namespace, &name, &spec));
    }

    pub fn publish(self, collections: &Collections) {
        collections.publish::<Secret>(self.secrets);
        collections.publish_as(&resource("Middleware"), self.middlewares);
        collections.publish_as(&resource("IngressRoute"), self.ingress_routes);
        for kind in UNUSED_KINDS {
            collections.publish_as(&resource(kind), []);
        }
        collections.publish::<ConfigMap>([]);
        collections.publish::<Node>([]);
    }
}

fn to_router(route: &Route) -> Value {
    let (names, services) = match route.forward() {
        Some(forward) => {
            let own = forward.middlewares.iter().map(|middleware| middleware.object.key.1.as_str());
            // The redirect passes a request on if a trusted proxy has received it over HTTPS.
            let names = forward.redirects_to_https.then_some(TO_HTTPS).into_iter().chain(own);
            (names.collect(), forward.services.iter().map(ServiceRef::to_json).collect())
        }
        None => (vec![NOT_FOUND], vec![ServiceRef::unavailable().to_json()]),
    };

    let middlewares: Vec<_> = names.into_iter().map(|name| json!({ "name": name })).collect();
    json!({ "match": route.rule(), "priority": route.priority(), "middlewares": middlewares, "services": services })
}
