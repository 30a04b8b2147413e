//! Finds the Service behind a route, and how to talk to it. A tenant must not point Traefik at an address of its choice,
//! such as the ingress node's loopback address.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use castrum_kube_api::access_rules::{AccessRule, ServiceRules};
use castrum_kube_runtime::api::SYSTEM_NAMESPACE;
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt as _;
use serde::Serialize;
use serde_json::{Value, json};

use crate::collections::{Item, Key, hash, shown_namespace};

const OPTION_PREFIX: &str = "traefik.ingress.kubernetes.io/service.";
/// Each route gets a copy of the options.
pub const MAX_OPTION_BYTES: usize = 128;

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Scheme {
    Http,
    Https,
    /// HTTP/2 without TLS, as gRPC uses it.
    H2c,
}

impl Scheme {
    /// Reads a port's `appProtocol`, Traefik's `serversscheme` or the `backend-protocol` of ingress-nginx.
    pub fn parse(protocol: &str) -> Option<Self> {
        match protocol.to_lowercase().trim_start_matches("kubernetes.io/") {
            "http" | "ws" => Some(Self::Http),
            "https" | "wss" | "grpcs" => Some(Self::Https),
            "h2c" | "http2" | "grpc" => Some(Self::H2c),
            _ => None,
        }
    }
}

/// The cookie of a sticky session.
#[serde_with::skip_serializing_none]
#[derive(Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Cookie {
    pub name: String,
    pub secure: bool,
    pub http_only: bool,
    pub same_site: Option<String>,
    pub max_age: Option<i32>,
    pub path: Option<String>,
    pub domain: Option<String>,
}

/// A port of a Service that exists.
#[derive(Clone)]
pub struct ServiceRef {
    pub namespace: String,
    pub name: String,
    pub port: IntOrString,
    pub scheme: Scheme,
    pub weight: Option<u32>,
    pub cookie: Option<Cookie>,
    passes_host: bool,
    uses_cluster_ip: bool,
}

impl ServiceRef {
    pub fn new(namespace: &str, name: &str, port: IntOrString) -> Self {
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            port,
            scheme: Scheme::Http,
            weight: None,
            cookie: None,
            passes_host: true,
            uses_cluster_ip: false,
        }
    }

    /// The stack defines this Service. It has no endpoints, so Traefik answers 503.
    pub fn unavailable() -> Self {
        Self::new(SYSTEM_NAMESPACE, "ingress-probe", IntOrString::Int(80))
    }

    /// The form that Traefik's custom resources use.
    pub fn to_json(&self) -> Value {
        json!({
            "namespace": shown_namespace(&self.namespace),
            "name": self.name,
            "port": self.port,
            "scheme": self.scheme,
            // The stack defines it.
            "serversTransport": (self.scheme == Scheme::Https).then_some("unverified@file"),
            "weight": self.weight,
            "sticky": self.cookie.as_ref().map(|cookie| json!({ "cookie": cookie })),
            "passHostHeader": self.passes_host,
            "nativeLB": self.uses_cluster_ip,
        })
    }
}

#[derive(PartialEq)]
pub struct Backend {
    pub service: Item,
    /// Only those for TCP.
    ports: Vec<ServicePort>,
    cluster_ip: Option<IpAddr>,
    external_name: Option<String>,
    /// Traefik's annotations, in lower case and without [`OPTION_PREFIX`].
    options: BTreeMap<String, String>,
    access_rule: Option<AccessRule>,
}

impl Backend {
    pub fn from_service(service: &Service) -> Option<Arc<Self>> {
        let spec = service.spec.as_ref()?;
        let mut ports = spec.ports.clone().unwrap_or_default();
        ports.retain(|port| port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP"));

        let options = service.annotations().iter().filter_map(|(key, value)| {
            let name = key.strip_prefix(OPTION_PREFIX)?.to_lowercase();
            (value.len() <= MAX_OPTION_BYTES).then(|| (name, value.clone()))
        });

        let is_alias = spec.type_.as_deref() == Some("ExternalName");
        Some(Arc::new(Self {
            service: Item::new(service)?,
            ports,
            cluster_ip: spec.cluster_ip.as_ref().and_then(|address| address.parse().ok()),
            external_name: is_alias.then(|| spec.external_name.clone().unwrap_or_default()),
            options: options.collect(),
            access_rule: AccessRule::find(&service.metadata),
        }))
    }

    fn port(&self, wanted: &IntOrString) -> Option<&ServicePort> {
        self.ports.iter().find(|port| match wanted {
            IntOrString::Int(number) => port.port == *number,
            IntOrString::String(name) => port.name.as_ref() == Some(name),
        })
    }

    fn flag(&self, name: &str) -> Option<bool> {
        self.options.get(name)?.to_lowercase().parse().ok()
    }

    fn scheme(&self, port: &ServicePort) -> Scheme {
        let declared = [self.options.get("serversscheme"), port.app_protocol.as_ref()];
        let looks_secure =
            port.port == 443 || port.name.as_ref().is_some_and(|name| name.starts_with("https"));
        let default = if looks_secure { Scheme::Https } else { Scheme::Http };
        declared.into_iter().flatten().find_map(|protocol| Scheme::parse(protocol)).unwrap_or(default)
    }

    fn cookie(&self) -> Option<Cookie> {
        let has_option = self.options.keys().any(|key| key.starts_with("sticky.cookie"));
        if !self.flag("sticky.cookie").unwrap_or(has_option) {
            return None;
        }

        let text = |name: &str| self.options.get(&format!("sticky.cookie.{name}")).cloned();
        Some(Cookie {
            // Traefik would choose another name for each route.
            name: text("name").unwrap_or_else(|| format!("_{:x}", hash(&self.service.key) >> 32)),
            secure: self.flag("sticky.cookie.secure") == Some(true),
            http_only: self.flag("sticky.cookie.httponly") == Some(true),
            same_site: text("samesite"),
            max_age: text("maxage").and_then(|seconds| seconds.parse().ok()),
            path: text("path"),
            domain: text("domain"),
        })
    }
}

/// The API refuses loopback and link-local addresses in a slice, but not the names that resolve to them.
pub fn endpoints(slice: &EndpointSlice) -> Option<Item> {
    // Traefik 3.7.1 crashes on a port without a name or a number.
    let has_ports = slice.ports.iter().flatten().all(|port| port.name.is_some() && port.port.is_some());
    if slice.address_type == "FQDN" || !has_ports { None } else { Item::new(slice) }
}

/// The Service that a DNS name such as `web.shop.svc` stands for.
pub fn qualified_service(host: &str) -> Option<Key> {
    let short = host.trim_end_matches('.').trim_end_matches(".cluster.local").strip_suffix(".svc")?;
    let (name, namespace) = short.split_once('.')?;
    Some((Some(namespace.to_owned()), name.to_owned()))
}

/// The name of the Service of `namespace` that a pod there reaches as `host`.
pub fn local_service(host: &str, namespace: &str) -> Option<String> {
    if let Some((other, name)) = qualified_service(host) {
        return (other.as_deref() == Some(namespace)).then_some(name);
    }
    let (name, other) = host.split_once('.').unwrap_or((host, namespace));
    (other == namespace).then(|| name.to_owned())
}

struct Target<'a> {
    backend: &'a Backend,
    port: &'a ServicePort,
}

/// The Services of all namespaces. An error is a message for the owner of a route.
pub struct Backends(BTreeMap<Key, Arc<Backend>>);

impl Backends {
    pub fn new(all: Vec<Arc<Backend>>) -> Self {
        Self(all.into_iter().map(|backend| (backend.service.key.clone(), backend)).collect())
    }

    pub fn services(&self) -> impl Iterator<Item = Item> {
        self.0.values().map(|backend| backend.service.clone())
    }

    pub fn access_rules(&self) -> ServiceRules {
        self.0.iter().filter_map(|(key, backend)| Some((key.clone(), backend.access_rule.clone()?))).collect()
    }

    pub fn resolve(&self, namespace: &str, name: &str, port: &IntOrString) -> Result<ServiceRef, String> {
        let Target { backend, port } = self.target(namespace, name, port)?;

        // For a number, Traefik might take a port for UDP.
        let name = port.name.clone().filter(|name| !name.is_empty());
        let reference = name.map_or(IntOrString::Int(port.port), IntOrString::String);
        Ok(ServiceRef {
            scheme: backend.scheme(port),
            cookie: backend.cookie(),
            passes_host: backend.flag("passhostheader") != Some(false),
            uses_cluster_ip: backend.flag("nativelb") == Some(true) && backend.cluster_ip.is_some(),
            ..ServiceRef::new(namespace, &backend.service.key.1, reference)
        })
    }

    /// Traefik runs on the host, where the names of Services do not resolve.
    pub fn cluster_address(&self, namespace: &str, name: &str, port: u16) -> Result<SocketAddr, String> {
        let Target { backend, .. } = self.target(namespace, name, &IntOrString::Int(port.into()))?;
        let headless = || format!("the Service {name} is headless: use one with a cluster IP");
        Ok(SocketAddr::new(backend.cluster_ip.ok_or_else(headless)?, port))
    }

    fn find(&self, namespace: &str, name: &str) -> Result<&Backend, String> {
        let Some(backend) = self.0.get(&(Some(namespace.to_owned()), name.to_owned())) else {
            return Err(format!("the Service {name} does not exist: create it, or correct the name"));
        };
        match &backend.access_rule {
            Some(rule) => Err(rule.refusal(Some(name))),
            None => Ok(backend),
        }
    }

    /// Follows one alias.
    fn target(&self, namespace: &str, name: &str, wanted: &IntOrString) -> Result<Target<'_>, String> {
        let mut backend = self.find(namespace, name)?;
        let mut wanted = wanted.clone();

        if let Some(host) = &backend.external_name {
            let Some(target) = local_service(host, namespace) else {
                return Err(format!(
                    "the backend {name} is an ExternalName Service for a name outside its namespace: \
                     name a Service of the namespace {namespace}, or run a proxy there"
                ));
            };
            wanted = backend.port(&wanted).map_or(wanted, |port| IntOrString::Int(port.port));
            backend = self.find(namespace, &target)?;
        }

        let name = &backend.service.key.1;
        if backend.external_name.is_some() {
            return Err(format!("the Service {name} is an alias behind an alias: name its target instead"));
        }
        let Some(port) = backend.port(&wanted) else {
            let wanted = json!(wanted);
            return Err(format!("the Service {name} has no TCP port {wanted}: add it, or correct the route"));
        };
        Ok(Target { backend, port })
    }
}

#[cfg(test)]
pub mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    pub fn backends() -> Backends {
        let services: Vec<Service> = from_yaml(
            "
- metadata: {namespace: shop, name: web}
  spec:
    clusterIP: 10.96.0.5
    ports:
      - {name: quic, port: 443, protocol: UDP}
      - {name: tls, port: 443}
      - {name: http, port: 80}
      - {name: rpc, port: 9000, appProtocol: kubernetes.io/h2c}
- {metadata: {namespace: bank, name: web}, spec: {clusterIP: 10.96.0.6, ports: [{port: 80}]}}
- {metadata: {namespace: shop, name: alias}, spec: {type: ExternalName, externalName: web.shop.svc.cluster.local}}
- {metadata: {namespace: shop, name: foreign}, spec: {type: ExternalName, externalName: web.bank.svc}}
- {metadata: {namespace: shop, name: node}, spec: {type: ExternalName, externalName: localhost}}
- {metadata: {namespace: shop, name: loop}, spec: {type: ExternalName, externalName: loop, ports: [{port: 80}]}}",
        );
        Backends::new(services.iter().filter_map(Backend::from_service).collect())
    }

    #[test]
    fn scheme_follows_the_port() {
        for (port, name, scheme) in
            [(80, "http", Scheme::Http), (443, "tls", Scheme::Https), (9000, "rpc", Scheme::H2c)]
        {
            let found = backends().resolve("shop", "web", &IntOrString::Int(port)).unwrap();
            assert_eq!((found.port, found.scheme), (IntOrString::String(name.to_owned()), scheme));
        }
    }

    #[test]
    fn alias_leads_only_to_a_service_of_its_namespace() {
        let resolve = |name| backends().resolve("shop", name, &IntOrString::Int(80)).map(|found| found.name);
        assert_eq!(resolve("alias").unwrap(), "web");
        for name in ["foreign", "node", "loop"] {
            assert!(resolve(name).is_err(), "{name}");
        }
    }
}
