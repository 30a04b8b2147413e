//! Reads Ingresses, and the gateway's record of its verdicts about them.
//!
//! The gateway cannot judge an Ingress that does not exist yet, so a plan calls [`refusal`] for those of a release.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressRule};

use crate::access_rules::{AccessRule, ServiceRules};
use crate::keys::SYSTEM_NAMESPACE;
use crate::records::recorded;

const CLASS: &str = "traefik";
pub const MATCHER_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.pathmatcher";
pub const ENTRY_POINTS_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.entrypoints";
pub const MIDDLEWARES_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.middlewares";
pub const PRIORITY_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.priority";
/// Ends each name in [`MIDDLEWARES_ANNOTATION`].
pub const MIDDLEWARE_SUFFIX: &str = "@kubernetescrd";
/// Traefik serves it on the loopback address.
pub const PROBE_ENTRY_POINT: &str = "probe";
/// Each path gets a route for each.
pub const MAX_ENTRY_POINTS: usize = 4;
/// The `ConfigMap` in the system namespace in which the gateway records the routes that cannot work. Each key is a
/// namespace, and its value a JSON object from a [`problem_key`] to a message.
pub const PROBLEMS_NAME: &str = "ingress-problems";
/// The kind in the [`problem_key`] of a refused Ingress, of which `status` also warns. The message is a whole sentence.
pub const WARNING_KIND: &str = "Warning";
/// Precedes the [`problem_key`] of a route with an unusable TLS Secret.
pub const CERTIFICATE_PREFIX: &str = "Certificate/";
const MAX_OPTION_BYTES: usize = 2048;

pub fn class(ingress: &Ingress) -> Option<&String> {
    let annotated = || ingress.metadata.annotations.as_ref()?.get("kubernetes.io/ingress.class");
    ingress.spec.as_ref()?.ingress_class_name.as_ref().or_else(annotated)
}

/// Whether the Ingress has the built-in class, or none.
pub fn is_built_in(ingress: &Ingress) -> bool {
    ingress.spec.is_some() && class(ingress).is_none_or(|class| class == CLASS)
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

/// The items of an option that is a list.
pub fn listed<'a>(options: &'a BTreeMap<String, String>, key: &str) -> Vec<&'a str> {
    let items = options.get(key).into_iter().flat_map(|list| list.split(','));
    items.map(str::trim).filter(|item| !item.is_empty()).collect()
}

pub fn problem_key(kind: &str, name: &str) -> String {
    format!("{kind}/{name}")
}

/// The reason why the gateway cannot serve an object, or a part of it. `record` is [`PROBLEMS_NAME`].
pub fn recorded_problem(record: &ConfigMap, namespace: &str, key: &str) -> Option<String> {
    recorded::<BTreeMap<String, String>>(record, namespace)?.remove(key)
}

/// The namespace and the text of each warning in `record`, which is [`PROBLEMS_NAME`].
pub fn recorded_warnings(record: ConfigMap) -> impl Iterator<Item = (String, String)> {
    record.data.into_iter().flatten().flat_map(|(namespace, text)| {
        let problems: BTreeMap<String, String> = serde_json::from_str(&text).unwrap_or_default();
        let warnings = problems.into_iter().filter(|(key, _)| key.starts_with(WARNING_KIND));
        warnings.map(move |(_, warning)| (namespace.clone(), warning))
    })
}

/// Why no rule of this Ingress is served, and what to do about it.
pub fn refusal(ingress: &Ingress, services: &ServiceRules) -> Option<String> {
    let own = AccessRule::find(&ingress.metadata).map(|rule| rule.refusal(None));
    let of_backend = backends(ingress).find_map(|backend| {
        let name = &backend.service.as_ref()?.name;
        let rule = services.get(&(ingress.metadata.namespace.clone(), name.clone()))?;
        Some(rule.refusal(Some(name)))
    });

    own.or(of_backend).or_else(|| unsafe_option(ingress))
}

/// The first path, annotation or backend that the gateway does not accept, and what to do about it.
fn unsafe_option(ingress: &Ingress) -> Option<String> {
    let options = options(ingress);
    let annotation = |key: &str| options.get(key).map(String::as_str);
    let entry_points = listed(&options, ENTRY_POINTS_ANNOTATION);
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
    } else if listed(&options, MIDDLEWARES_ANNOTATION).iter().any(|name| !name.ends_with(MIDDLEWARE_SUFFIX)) {
        Some(format!(
            "{MIDDLEWARES_ANNOTATION} must name each Middleware as NAMESPACE-NAME{MIDDLEWARE_SUFFIX}"
        ))
    } else if entry_points.len() > MAX_ENTRY_POINTS {
        Some(format!("{ENTRY_POINTS_ANNOTATION} must not have more than {MAX_ENTRY_POINTS} names"))
    } else if !is_system && entry_points.iter().any(|name| name.contains(PROBE_ENTRY_POINT)) {
        Some("the entry point `probe` is reserved for health checks: use `web` or `websecure`".to_owned())
    } else {
        None
    }
}
