//! Writes the admitted routes as Traefik's custom resources. These objects exist only in the gateway's [`Collections`].

use std::cmp::Reverse;
use std::collections::HashSet;

use castrum_kube_api::hosts::ANY_HOST;
use castrum_kube_api::ingress::{
    ENTRY_POINTS_ANNOTATION, MATCHER_ANNOTATION, MIDDLEWARES_ANNOTATION, PRIORITY_ANNOTATION,
};
use itertools::Itertools as _;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Secret};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::core::{ApiResource, DynamicObject};
use serde_json::{Value, json};

use crate::backends::ServiceRef;
use crate::certificates::Certificate;
use crate::collections::{Collections, Item};
use crate::route::{PathMatch, Route, RouteKey};
use crate::traefik_objects::{item, middleware, object, resource};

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
    /// For the Traefik of 0.1.0, until the rollout reaches its node.
    ingresses: Vec<Item>,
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
        for (index, route) in declared.iter().enumerate() {
            self.ingresses.push(item(&to_ingress(&format!("{name}_{index}"), route)));
        }

        routes.sort_by_key(|route| Reverse(route.priority()));
        for (entry_point, routes) in routes.iter().into_group_map_by(|route| &route.entry_point) {
            let routers: Vec<_> = routes.into_iter().unique_by(|route| route.rule()).map(to_router).collect();
            let spec = json!({ "entryPoints": [entry_point], "routes": routers });
            let name = format!("{name}-{entry_point}");
            self.ingress_routes.push(item(&object(&resource("IngressRoute"), namespace, &name, &spec)));
        }
    }

    /// Traefik has one store of certificates for all routes.
    pub fn add_certificate(&mut self, certificate: &Certificate) {
        let Certificate { secret, namespace, .. } = certificate;
        let name = format!("{}_certificate", secret.key.1);
        let tls = json!({ "secretName": secret.key.1 });
        self.secrets.push(secret.clone());

        let spec = json!({ "routes": [], "tls": tls });
        self.ingress_routes.push(item(&object(&resource("IngressRoute"), namespace, &name, &spec)));
        let ingress = object(&ApiResource::erase::<Ingress>(&()), namespace, &name, &json!({ "tls": [tls] }));
        self.ingresses.push(item(&ingress));
    }

    pub fn publish(self, collections: &Collections) {
        collections.publish::<Secret>(self.secrets);
        collections.publish_as(&resource("Middleware"), self.middlewares);
        collections.publish_as(&resource("IngressRoute"), self.ingress_routes);
        for kind in UNUSED_KINDS {
            collections.publish_as(&resource(kind), []);
        }
        collections.publish::<ConfigMap>([]);

        collections.publish::<Ingress>(self.ingresses);
        collections.publish::<IngressClass>([]);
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

/// Closes a route that needs more than an Ingress can express.
fn to_ingress(name: &str, route: &Route) -> DynamicObject {
    let plain =
        route.forward().filter(|forward| forward.middlewares.is_empty() && route.conditions.is_empty());
    let service = plain.map_or_else(ServiceRef::unavailable, |forward| forward.services[0].clone());
    let port = match &service.port {
        IntOrString::Int(number) => json!({ "number": number }),
        IntOrString::String(name) => json!({ "name": name }),
    };

    let backend = json!({ "service": { "name": service.name, "port": port } });
    let path = json!({ "path": route.path.text(), "pathType": "ImplementationSpecific", "backend": backend });
    let rule =
        json!({ "host": (route.host != ANY_HOST).then_some(&route.host), "http": { "paths": [path] } });
    let mut ingress =
        object(&ApiResource::erase::<Ingress>(&()), &service.namespace, name, &json!({ "rules": [rule] }));

    let matcher = match route.path {
        PathMatch::Exact(_) => "Path",
        PathMatch::Prefix(_) => "PathPrefix",
        PathMatch::Regex(_) => "PathRegexp",
    };
    let priority = route.priority().to_string();
    let options = [
        (ENTRY_POINTS_ANNOTATION, route.entry_point.as_str()),
        (MATCHER_ANNOTATION, matcher),
        (PRIORITY_ANNOTATION, &priority),
    ];
    let options = options.into_iter().chain(plain.is_none().then_some((MIDDLEWARES_ANNOTATION, NOT_FOUND)));
    ingress.metadata.annotations =
        Some(options.map(|(key, value)| (key.to_owned(), value.to_owned())).collect());
    ingress
}
