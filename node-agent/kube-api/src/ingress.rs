//! Decides which Ingresses the built-in ingress refuses, whatever other namespaces do. The gateway enforces this. The CLI
//! predicts it, also for a cluster whose gateway is older.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressRule};

use crate::access_rules::{AccessRule, ServiceRules};
use crate::keys::SYSTEM_NAMESPACE;

const CLASS: &str = "traefik";
pub const MATCHER_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.pathmatcher";
pub const ENTRY_POINTS_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.entrypoints";
/// Each path gets a copy of the annotations.
const MAX_OPTION_BYTES: usize = 2048;
/// For one namespace. Traefik rebuilds the routes of all namespaces after each change.
const MAX_PATHS: usize = 5000;
/// A path counts once more for each such length.
const PATH_BYTES: usize = 256;
/// The room for one namespace's hosts in the record of owners, and again for the names in its certificates. All
/// namespaces share that `ConfigMap` of 1 MiB.
pub const MAX_RECORDED_BYTES: usize = 100_000;
pub const OVERSIZED: &str = "the namespace has too many hosts or paths, so none of its Ingresses is served: \
                             use wildcards, or spread them over several namespaces";

/// Whether the Ingress has the built-in class, or none.
pub fn is_built_in(ingress: &Ingress) -> bool {
    let Some(spec) = &ingress.spec else { return false };
    let annotated = || ingress.metadata.annotations.as_ref()?.get("kubernetes.io/ingress.class");
    spec.ingress_class_name.as_ref().or_else(annotated).is_none_or(|class| class == CLASS)
}

pub fn paths(rule: &IngressRule) -> impl Iterator<Item = &HTTPIngressPath> {
    rule.http.iter().flat_map(|http| &http.paths)
}

pub fn rules(ingress: &Ingress) -> impl Iterator<Item = &IngressRule> {
    ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten())
}

pub fn backends(ingress: &Ingress) -> impl Iterator<Item = &IngressBackend> {
    let default = ingress.spec.as_ref().and_then(|spec| spec.default_backend.as_ref());
    rules(ingress).flat_map(paths).map(|path| &path.backend).chain(default)
}

/// The annotations for Traefik. It ignores the case of their keys.
pub fn options(ingress: &Ingress) -> BTreeMap<String, String> {
    let annotations = ingress.metadata.annotations.iter().flatten();
    let own = annotations.filter(|(key, _)| key.starts_with("traefik.ingress.kubernetes.io/"));
    own.map(|(key, value)| (key.to_lowercase(), value.clone())).collect()
}

/// The size of one entry in the record of owners, which is JSON.
pub fn recorded_bytes(name: &str, namespace: &str) -> usize {
    name.len() + namespace.len() + r#""":"","#.len()
}

/// The namespaces to which [`OVERSIZED`] applies.
pub fn oversized_namespaces<'a>(ingresses: impl IntoIterator<Item = &'a Ingress>) -> BTreeSet<String> {
    let mut by_namespace: BTreeMap<&str, Vec<&IngressRule>> = BTreeMap::new();
    for ingress in ingresses {
        let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
        by_namespace.entry(namespace).or_default().extend(rules(ingress));
    }

    by_namespace.retain(|namespace, rules| {
        let hosts: BTreeSet<_> = rules.iter().filter_map(|rule| rule.host.as_ref()).collect();
        let host_bytes: usize = hosts.iter().map(|host| recorded_bytes(host, namespace)).sum();
        let weight = |path: &HTTPIngressPath| 1 + path.path.as_ref().map_or(0, String::len) / PATH_BYTES;
        let path_count: usize = rules.iter().map(|rule| paths(rule).map(weight).sum::<usize>().max(1)).sum();
        host_bytes > MAX_RECORDED_BYTES || path_count > MAX_PATHS
    });
    by_namespace.into_keys().map(str::to_owned).collect()
}

/// Why no rule of this Ingress is served, and what to do about it.
pub fn refusal(ingress: &Ingress, services: &ServiceRules) -> Option<String> {
    let own = AccessRule::find(&ingress.metadata).map(|rule| rule.key);
    let of_backend = backends(ingress).find_map(|backend| {
        let name = &backend.service.as_ref()?.name;
        let rule = services.get(&(ingress.metadata.namespace.clone(), name.clone()))?;
        Some(format!("{} of the Service {name}", rule.key))
    });

    let Some(annotation) = own.or(of_backend) else { return unsafe_option(ingress) };
    Some(format!(
        "the annotation {annotation} may restrict access, and the built-in ingress cannot enforce it: \
         move the rule into the application and remove the annotation, or use another ingress class"
    ))
}

/// Traefik builds an expression from the path and the matcher, in which they could name another host.
fn unsafe_option(ingress: &Ingress) -> Option<String> {
    let options = options(ingress);
    let annotation = |key: &str| options.get(key).map(String::as_str);
    let is_system = ingress.metadata.namespace.as_deref() == Some(SYSTEM_NAMESPACE);

    if rules(ingress)
        .flat_map(paths)
        .any(|path| path.path.as_ref().is_some_and(|path| path.contains(['`', '"'])))
    {
        Some("a path must not contain a quote or a backtick".to_owned())
    } else if !matches!(annotation(MATCHER_ANNOTATION), None | Some("Path" | "PathPrefix" | "PathRegexp")) {
        Some(format!("{MATCHER_ANNOTATION} must be Path, PathPrefix or PathRegexp"))
    } else if options.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > MAX_OPTION_BYTES {
        Some(format!("the annotations for Traefik must not exceed {MAX_OPTION_BYTES} bytes"))
    } else if backends(ingress).any(|backend| backend.resource.is_some()) {
        Some("a backend must be a Service".to_owned())
    } else if options.values().any(|value| value.contains("@kubernetescrd")) {
        Some("Traefik's custom resources are not available: remove the annotation that names one".to_owned())
    } else if !is_system && annotation(ENTRY_POINTS_ANNOTATION).is_some_and(|names| names.contains("probe")) {
        Some("the entry point `probe` is reserved for health checks: use `web` or `websecure`".to_owned())
    } else {
        None
    }
}
