//! Decides which Gateways are served, and attaches each `HTTPRoute` to their listeners.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_kube_api::hosts::ANY_HOST;
use castrum_kube_runtime::api::SYSTEM_NAMESPACE;
use kube::ResourceExt as _;
use kube::core::{Selector, SelectorExt as _};

use super::types::{self, GROUP, Gateway, GatewayClass, HttpRoute, Listener, Reference};
use crate::collections::Key;
use crate::limits::{HostClaim, path_weight};
use crate::review::{Reason, Review, Source};
use crate::route::{HTTP, HTTPS};

pub const CONTROLLER: &str = "castrum.internal/ingress";
/// The gateway creates this class, and in the system namespace this Gateway for the routes of all namespaces.
pub const CLASS: &str = "castrum";
pub const SHARED_GATEWAY: &str = "public";

/// The labels of each namespace.
pub type Namespaces = BTreeMap<String, BTreeMap<String, String>>;

/// The reason and the message of a condition that is false.
#[derive(Clone)]
pub struct Rejection {
    pub reason: &'static str,
    pub message: String,
}

impl Rejection {
    pub fn new(reason: &'static str, message: &str) -> Self {
        Self { reason, message: message.to_owned() }
    }
}

/// The entry point of Traefik that serves a listener.
pub fn entry_point(gateway: &Gateway, listener: &Listener) -> Result<&'static str, Rejection> {
    if !gateway.spec.addresses.is_empty() {
        let message = "a Gateway has the addresses of the ingress nodes: remove `addresses`";
        return Err(Rejection::new("UnsupportedAddress", message));
    }

    let verifies_clients = gateway.spec.tls.is_some() || listener.tls.frontend_validation.is_some();
    match (listener.protocol.as_str(), listener.port) {
        ("HTTP", 80) => Ok(HTTP),
        ("HTTPS", 443) if !verifies_clients => Ok(HTTPS),
        ("HTTPS", 443) => {
            Err(Rejection::new("Invalid", "client certificates are not supported: use another class"))
        }
        ("HTTP" | "HTTPS", _) => {
            Err(Rejection::new("PortUnavailable", "use port 80 for HTTP, and port 443 for HTTPS"))
        }
        _ => Err(Rejection::new(
            "UnsupportedProtocol",
            "use HTTP or HTTPS, or a Service of the type LoadBalancer",
        )),
    }
}

/// The Secrets of a listener.
pub fn listener_secrets(gateway: &Gateway, listener: &Listener) -> Result<Vec<Key>, Rejection> {
    let namespace = gateway.namespace().unwrap_or_default();
    let references = &listener.tls.certificate_refs;
    if references.iter().all(|reference| reference.is("", "Secret") && reference.is_in(&namespace)) {
        Ok(references.iter().map(|reference| (gateway.namespace(), reference.name.clone())).collect())
    } else {
        let message = format!("a certificate must be a Secret of the namespace {namespace}: copy it there");
        Err(Rejection::new("RefNotPermitted", &message))
    }
}

pub fn allows_http_routes(listener: &Listener) -> bool {
    let kinds = &listener.allowed_routes.kinds;
    kinds.is_empty() || kinds.iter().any(|kind| kind.is(GROUP, "HTTPRoute"))
}

/// The more specific of a listener's and a route's host, if one covers the other.
fn intersection<'a>(listener: &'a str, route: &'a str) -> Option<&'a str> {
    let covers =
        |wide: &str, narrow: &str| wide.strip_prefix('*').is_some_and(|suffix| narrow.ends_with(suffix));
    if listener == route || covers(listener, route) {
        Some(route)
    } else {
        covers(route, listener).then_some(listener)
    }
}

/// Another spelling of a host would escape the record of owners.
fn is_host(host: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    host == ANY_HOST || host.trim_prefix("*.").split('.').all(is_label)
}

/// A host on which a route is served.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Binding {
    pub host: String,
    pub entry_point: &'static str,
    /// The Gateway's namespace, if the listener names a certificate.
    pub secret_namespace: Option<String>,
}

pub struct Parent {
    pub reference: Reference,
    pub gateway: Key,
    /// The names of those that accept the route.
    pub listeners: Result<BTreeSet<String>, Rejection>,
}

pub struct AttachedRoute {
    pub route: Arc<HttpRoute>,
    /// Only the Gateways of the built-in class.
    pub parents: Vec<Parent>,
    pub bindings: BTreeSet<Binding>,
    /// A note about each Gateway that does not exist.
    pub missing_parents: Vec<String>,
}

impl AttachedRoute {
    pub fn host_claims(&self) -> impl Iterator<Item = HostClaim<'_>> {
        let match_weight = |each: &types::Match| {
            let comparisons = each.path.iter().chain(&each.headers).chain(&each.query_params);
            path_weight(comparisons.map(|comparison| comparison.name.len() + comparison.value.len()).sum())
        };
        let rule_weight = |rule: &types::Rule| {
            // Each match gets its own copy of the filters and the backends.
            let copies = path_weight(rule.filters.iter().map(types::Filter::header_bytes).sum())
                * rule.backend_refs.len().max(1);
            rule.matches.iter().map(match_weight).sum::<usize>().max(1) * copies
        };
        let paths = self.route.spec.rules.iter().map(rule_weight).sum();

        let hosts: BTreeSet<_> = self.bindings.iter().map(|binding| binding.host.as_str()).collect();
        hosts.into_iter().map(move |host| HostClaim::new(&self.route.metadata, host, paths))
    }
}

pub struct Gateways {
    /// Also those of other controllers.
    pub classes: Vec<Arc<GatewayClass>>,
    pub all: BTreeMap<Key, Arc<Gateway>>,
}

impl Gateways {
    pub fn new(classes: Vec<Arc<GatewayClass>>, gateways: Vec<Arc<Gateway>>) -> Self {
        let all = gateways.into_iter().map(|gateway| ((gateway.namespace(), gateway.name_any()), gateway));
        Self { classes, all: all.collect() }
    }

    pub fn own_classes(&self) -> impl Iterator<Item = &Arc<GatewayClass>> {
        self.classes.iter().filter(|class| class.spec.controller_name == CONTROLLER)
    }

    fn is_own(&self, gateway: &Gateway) -> bool {
        self.own_classes().any(|class| class.name_any() == gateway.spec.gateway_class_name)
    }

    /// The certificates and the problems of each Gateway of the built-in class.
    pub fn reviews(&self) -> impl Iterator<Item = Review> {
        self.all.values().filter(|gateway| self.is_own(gateway)).map(|gateway| {
            let mut review = Review::new(Source::Gateway(Arc::clone(gateway)));
            for listener in &gateway.spec.listeners {
                match entry_point(gateway, listener).and_then(|_| listener_secrets(gateway, listener)) {
                    Ok(secrets) => review.secrets.extend(secrets),
                    Err(Rejection { message, .. }) => {
                        let note = format!("the listener {}: {message}", listener.name);
                        review.report(Reason::RuleRefused, &note);
                    }
                }
            }
            review
        })
    }

    pub fn attach(&self, route: Arc<HttpRoute>, namespaces: &Namespaces) -> AttachedRoute {
        let mut parents = Vec::new();
        let mut bindings = BTreeSet::new();
        let mut missing_parents = Vec::new();

        for reference in route.spec.parent_refs.iter().filter(|reference| reference.is(GROUP, "Gateway")) {
            let key = (reference.namespace.clone().or_else(|| route.namespace()), reference.name.clone());
            match self.all.get(&key) {
                Some(gateway) if self.is_own(gateway) => {
                    let listeners = accepting_listeners(gateway, reference, &route, namespaces);
                    let names = listeners.and_then(|listeners| bind(gateway, &listeners, &route, &mut bindings));
                    parents.push(Parent { reference: reference.clone(), gateway: key, listeners: names });
                }
                Some(_) => {}
                None => missing_parents.push(format!(
                    "the Gateway {} does not exist in the namespace {}: create it, or use {SHARED_GATEWAY} in {SYSTEM_NAMESPACE}",
                    key.1,
                    key.0.unwrap_or_default()
                )),
            }
        }
        AttachedRoute { route, parents, bindings, missing_parents }
    }
}

/// The listeners that `reference` selects, and that allow the route's namespace.
fn accepting_listeners<'a>(
    gateway: &'a Gateway,
    reference: &Reference,
    route: &HttpRoute,
    namespaces: &Namespaces,
) -> Result<Vec<&'a Listener>, Rejection> {
    let is_selected = |listener: &&Listener| {
        reference.section_name.as_ref().is_none_or(|name| *name == listener.name)
            && reference.port.is_none_or(|port| port == listener.port)
            && entry_point(gateway, listener).is_ok()
    };
    let mut listeners: Vec<_> = gateway.spec.listeners.iter().filter(is_selected).collect();
    if listeners.is_empty() {
        let message = "it has no accepted listener with that name or port: see its status";
        return Err(Rejection::new("NoMatchingParent", message));
    }

    let labels = namespaces.get(&route.namespace().unwrap_or_default());
    listeners.retain(|listener| {
        let allowed = &listener.allowed_routes.namespaces;
        let selector = allowed.selector.clone().and_then(|selector| Selector::try_from(selector).ok());
        let allows_namespace = match allowed.from.as_str() {
            "All" => true,
            "Selector" => selector.zip(labels).is_some_and(|(selector, labels)| selector.matches(labels)),
            _ => route.metadata.namespace == gateway.metadata.namespace,
        };
        allows_namespace && allows_http_routes(listener)
    });
    if listeners.is_empty() {
        let message = "its listeners allow no HTTPRoute of this namespace: change their `allowedRoutes`";
        return Err(Rejection::new("NotAllowedByListeners", message));
    }
    Ok(listeners)
}

/// Adds the hosts that the route and the listeners have in common. Returns the names of the listeners that have any.
fn bind(
    gateway: &Gateway,
    listeners: &[&Listener],
    route: &HttpRoute,
    bindings: &mut BTreeSet<Binding>,
) -> Result<BTreeSet<String>, Rejection> {
    let mut wanted: Vec<_> = route.spec.hostnames.iter().map(String::as_str).collect();
    if wanted.is_empty() {
        wanted.push(ANY_HOST);
    }

    let mut names = BTreeSet::new();
    for listener in listeners {
        let offered = listener.hostname.as_deref().unwrap_or(ANY_HOST);
        for host in wanted.iter().filter_map(|host| intersection(offered, host)).filter(|host| is_host(host))
        {
            let has_secret = !listener.tls.certificate_refs.is_empty();
            names.insert(listener.name.clone());
            bindings.insert(Binding {
                host: host.to_owned(),
                entry_point: entry_point(gateway, listener)?,
                secret_namespace: if has_secret { gateway.namespace() } else { None },
            });
        }
    }

    if names.is_empty() {
        let message = "no listener's hostname matches one of the route: change either";
        return Err(Rejection::new("NoMatchingListenerHostname", message));
    }
    Ok(names)
}
