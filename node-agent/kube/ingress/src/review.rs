//! The gateway's decision about one object of a tenant.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use castrum_kube_api::access_rules::ServiceRules;
use k8s_openapi::api::networking::v1::Ingress;
use kube::api::ObjectMeta;

use crate::admission::Hosts;
use crate::backends::{Backends, ServiceRef};
use crate::collections::Key;
use crate::gateway_api::attachment::AttachedRoute;
use crate::gateway_api::types::Gateway;
use crate::limits::OVERSIZED;
use crate::middlewares::Middlewares;
use crate::route::Route;

/// The objects to which routes refer.
pub struct References<'a> {
    pub hosts: &'a Hosts,
    pub backends: &'a Backends,
    pub service_rules: ServiceRules,
    pub middlewares: Middlewares<'a>,
}

pub enum Source {
    Ingress(Arc<Ingress>),
    HttpRoute(Arc<AttachedRoute>),
    Gateway(Arc<Gateway>),
}

impl Source {
    pub fn metadata(&self) -> &ObjectMeta {
        match self {
            Self::Ingress(ingress) => &ingress.metadata,
            Self::HttpRoute(attached) => &attached.route.metadata,
            Self::Gateway(gateway) => &gateway.metadata,
        }
    }

    pub fn kind(&self) -> &'static str {
        match self {
            Self::Ingress(_) => "Ingress",
            Self::HttpRoute(_) => "HTTPRoute",
            Self::Gateway(_) => "Gateway",
        }
    }
}

/// The reason of an event. The most severe comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
pub enum Reason {
    RuleRefused,
    NotAttached,
    HostRefused,
    MiddlewareRefused,
    BackendUnusable,
    CertificateUnusable,
    SettingIgnored,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    pub reason: Reason,
    pub note: String,
}

impl Problem {
    /// The API refuses an event with more than 1 kB.
    pub fn new(reason: Reason, note: &str) -> Self {
        Self { reason, note: note[..note.floor_char_boundary(1000)].to_owned() }
    }
}

pub struct Review {
    pub source: Source,
    pub namespace: String,
    pub routes: Vec<Route>,
    /// The TLS Secrets that Traefik should serve.
    pub secrets: BTreeSet<Key>,
    /// The hosts for which a Secret is named, even a missing one, and the namespace of that Secret.
    pub hosts_with_secret: BTreeMap<String, String>,
    /// The hosts that an Ingress lists under `tls`, with or without a Secret.
    pub tls_hosts: BTreeSet<String>,
    pub problems: BTreeSet<Problem>,
}

impl Review {
    pub fn new(source: Source) -> Self {
        Self {
            namespace: source.metadata().namespace.clone().unwrap_or_default(),
            source,
            routes: Vec::new(),
            secrets: BTreeSet::new(),
            hosts_with_secret: BTreeMap::new(),
            tls_hosts: BTreeSet::new(),
            problems: BTreeSet::new(),
        }
    }

    pub fn report(&mut self, reason: Reason, note: &str) {
        self.problems.insert(Problem::new(reason, note));
    }

    /// Reports the namespace if it exceeds a limit.
    pub fn check_limits(&mut self, hosts: &Hosts) -> bool {
        let is_oversized = hosts.is_oversized(&self.namespace);
        if is_oversized {
            self.report(Reason::RuleRefused, OVERSIZED);
        }
        !is_oversized
    }

    /// Reports the host if it belongs to another namespace.
    pub fn check_host(&mut self, host: &str, hosts: &Hosts) -> bool {
        let Some(refusal) = hosts.refusal(host, &self.namespace) else { return true };
        self.report(Reason::HostRefused, &refusal);
        false
    }

    /// Reports a backend that is unusable. Its requests get the status 503, and do not go to a route with a shorter path.
    pub fn check_backend(&mut self, backend: Result<ServiceRef, String>) -> ServiceRef {
        backend.unwrap_or_else(|note| {
            self.report(Reason::BackendUnusable, &note);
            ServiceRef::unavailable()
        })
    }

    pub fn is_served(&self) -> bool {
        self.routes.iter().any(|route| route.forward().is_some())
    }

    pub fn asks_for_tls(&self, host: &str) -> bool {
        self.tls_hosts.contains(host) || self.hosts_with_secret.contains_key(host)
    }

    /// Whether the object has this annotation with the value `false`.
    pub fn opts_out(&self, annotation: &str) -> bool {
        let annotations = self.source.metadata().annotations.as_ref();
        annotations.and_then(|all| all.get(annotation)).is_some_and(|value| value == "false")
    }

    /// Starts the names of its routers. The dashboard finds their metrics by the UID.
    pub fn router_name(&self) -> String {
        let ObjectMeta { uid, name, .. } = self.source.metadata();
        format!("{}-{}", uid.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default())
    }
}

/// Reports each route that gets no requests, because an older object has the same one.
pub fn report_duplicates(oldest_first: &mut [Review]) {
    let mut first_users = HashMap::new();
    for Review { source, namespace, routes, problems, .. } in oldest_first {
        let name = source.metadata().name.as_deref().unwrap_or_default();
        let object = format!("{} {namespace}/{name}", source.kind());

        for route in routes.iter().filter(|route| route.forward().is_some()) {
            let first = first_users.entry(route.key()).or_insert_with(|| object.clone());
            if *first != object {
                let url = format!("{}{}", route.host, route.path.text());
                let note = format!("the older {first} gets the requests for {url}: remove one of the rules");
                problems.insert(Problem::new(Reason::SettingIgnored, &note));
            }
        }
    }
}
