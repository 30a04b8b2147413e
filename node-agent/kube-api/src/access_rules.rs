//! Recognizes the annotations with which other controllers restrict access. Castrum cannot enforce them, so it refuses the
//! Ingress or the load balancer that has one.
//!
//! The controllers have hundreds of annotations and keep adding more, so the tables list parts of keys.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// Parts of the prefixes of ingress controllers. `ingress` also covers Traefik, Citrix, Pomerium, Cilium and the clouds.
const CONTROLLERS: [&str; 12] = [
    "apisix",
    "bunkerweb",
    "f5.com",
    "haproxy",
    "higress",
    "ingress",
    "konghq",
    "nginx",
    "ngrok",
    "contour",
    "traefik",
    "zalando",
];

/// Parts of names, in lower case and without punctuation.
const RESTRICTIONS: [&[&str]; 5] = [ADDRESS_RULES, AUTHENTICATION, FIREWALLS, OPAQUE_RULES, HOST_RULES];
const ADDRESS_RULES: &[&str] = &[
    "accesscontrol",
    "allowlist",
    "blacklist",
    "blocklist",
    "cidr",
    "deny",
    "privateip",
    "securitygroup",
    "sourcerange",
    "whitelist",
];
const AUTHENTICATION: &[&str] =
    &["alloweddomains", "allowedgroups", "allowedidp", "allowedusers", "auth", "jwt", "oidc"];
const FIREWALLS: &[&str] =
    &["appprotect", "blockmethods", "httpallowmethods", "csrf", "modsecurity", "owasp", "waf", "webacl"];
/// Code, or references to other objects. They may hold any rule.
const OPAQUE_RULES: &[&str] = &[
    "configbackend",
    "middleware",
    "plugin",
    "policies",
    "responder",
    "skipperfilter",
    "skipperpredicate",
    "skipperroutes",
    "snippet",
    "trafficpolicy",
];
/// Client certificates, and lists and code for a whole server. They also protect the paths that other Ingresses have on the same host.
const HOST_RULES: &[&str] = &[
    "authtls",
    "clientca",
    "configfrontend",
    "domainblacklist",
    "domainwhitelist",
    "frontendconfigsnippet",
    "mutualauth",
    "serversnippet",
    "tlsoption",
];

/// Parts of keys whose names or prefixes alone would be too common.
const RESTRICTING_KEYS: [&str; 8] = [
    "alb.ingress.kubernetes.io/conditions.",
    "appgw.ingress.kubernetes.io/appgw-ssl-profile",
    // It may turn on Identity-Aware Proxy or Cloud Armor.
    "cloud.google.com/backend-config",
    "ingress.pomerium.io/policy",
    "konghq.com/headers.",
    "konghq.com/methods",
    "konghq.com/override",
    "kubernetes.io/elb.acl-id",
];

/// Parts of the keys for the clouds' load balancers, in lower case and without dashes.
const LOAD_BALANCER_RULES: &[&str] = &[
    "/internal",
    "aclid",
    "allowedipranges",
    "allowedservicetags",
    "allowrules",
    "balancerinternal",
    "balancerprivate",
    "denyrules",
    "disablepublicnetwork",
    "firewall",
    "internalloadbalancer",
    "securitygroups",
];

/// An annotation that restricts access. It has no value, because that may be a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessRule {
    pub key: String,
    /// Whether the rule applies to all paths of a host.
    pub covers_host: bool,
}

/// The access rule of each Service that has one, by namespace and name. `HAProxy`, Kong and Traefik read them there too.
pub type ServiceRules = BTreeMap<(Option<String>, String), AccessRule>;

impl AccessRule {
    /// The widest rule for an ingress controller on this object.
    pub fn find(metadata: &ObjectMeta) -> Option<Self> {
        let annotations = metadata.annotations.iter().flatten();
        annotations.filter_map(|(key, value)| Self::parse(key, value)).max_by_key(|rule| rule.covers_host)
    }

    fn parse(key: &str, value: &str) -> Option<Self> {
        let lowercase = key.to_lowercase();
        let (prefix, name) = lowercase.split_once('/')?;
        let name = name.replace(['-', '_', '.'], "");
        if is_harmless(&name, value) {
            return None;
        }

        // On AWS, a fixed response is the usual way to block a path.
        let is_rule = RESTRICTIONS.iter().any(|parts| contains_any(&name, parts))
            || (name == "scheme" && value == "internal")
            || (name.starts_with("actions") && value.contains("fixed-response"));
        let restricts =
            (is_rule && contains_any(prefix, &CONTROLLERS)) || contains_any(&lowercase, &RESTRICTING_KEYS);
        restricts.then(|| Self { key: key.to_owned(), covers_host: contains_any(&name, HOST_RULES) })
    }
}

fn contains_any(text: &str, parts: &[&str]) -> bool {
    parts.iter().any(|part| text.contains(part))
}

fn is_off(value: &str) -> bool {
    matches!(value.trim(), "" | "false" | "False" | "no" | "none" | "off")
}

/// Whether an annotation admits every client, whatever its name suggests.
fn is_harmless(name: &str, value: &str) -> bool {
    // cert-manager puts such a list on the Ingress of each HTTP-01 challenge. In HAProxy, `!` starts an exception.
    let allows_all = contains_any(name, &["allowlist", "inboundcidrs", "whitelist"])
        && value.split(',').any(|range| range.trim() == "0.0.0.0/0")
        && !value.contains('!');
    let is_lookalike =
        contains_any(name, &["framedeny", "limitallowlist", "limitwhitelist", "unauthenticatedaccess"]);
    is_off(value) || allows_all || is_lookalike || (name == "routertlsoptions" && value == "default")
}

/// A Service with a `loadBalancerClass` belongs to another controller.
pub fn uses_built_in_load_balancer(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|spec| {
        spec.type_.as_deref() == Some("LoadBalancer") && spec.load_balancer_class.is_none()
    })
}

/// Why the public agents must not serve this Service: it asks a cloud for a private or a filtered load balancer.
pub fn load_balancer_refusal(service: &Service) -> Option<String> {
    let (key, _) = service.metadata.annotations.iter().flatten().find(|(key, value)| {
        let name = key.to_lowercase().replace('-', "");
        let restricts = ["internal", "intranet", "private"].contains(&value.to_lowercase().as_str())
            || contains_any(&name, LOAD_BALANCER_RULES);
        contains_any(&name, &["loadbalancer", "/azure", "/elb."]) && restricts && !is_off(value)
    })?;
    Some(format!(
        "the public agents cannot enforce the annotation {key}: replace it with `loadBalancerSourceRanges`, or use the type ClusterIP"
    ))
}
