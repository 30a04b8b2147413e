//! Recognizes the annotations with which other controllers restrict access. Castrum cannot enforce them, so it refuses the
//! Ingress or the load balancer that has one.
//!
//! The controllers have hundreds of annotations and keep adding more, so the tables list parts of keys. The sources, as
//! GitHub repository and path:
//!
//! - `kubernetes/ingress-nginx`: `docs/user-guide/nginx-configuration/annotations-risk.md`
//! - `nginx/kubernetes-ingress`: `internal/k8s/validation.go`
//! - `haproxytech/kubernetes-ingress`: `documentation/annotations.md`
//! - `jcmoraisjr/haproxy-ingress`: `pkg/converters/ingress/types/annotations.go`
//! - `openshift/openshift-docs`: `modules/nw-route-specific-annotations.adoc`
//! - `Kong/kubernetes-ingress-controller`: `internal/annotations/annotations.go`
//! - `apache/apisix-ingress-controller`: `pkg/providers/ingress/translation/annotations/types.go`
//! - `traefik/traefik`: `pkg/provider/kubernetes/ingress/annotations.go`, and `provider/kubernetes/annotations.go` for version 1
//! - `zalando/skipper`: `docs/kubernetes/ingress-usage.md`
//! - `pomerium/ingress-controller`: `pomerium/ingress_annotations.go`
//! - `kubernetes-sigs/aws-load-balancer-controller`: `pkg/annotations/constants.go`
//! - `kubernetes/ingress-gce`: `pkg/annotations/service.go`
//! - `Azure/application-gateway-kubernetes-ingress`: `pkg/annotations/ingress_annotations.go`
//! - `kubernetes-sigs/cloud-provider-azure`: `pkg/consts/consts.go`
//! - `projectcontour/contour`: `internal/annotation/annotations.go`
//! - `cilium/cilium`: `operator/pkg/ingress/annotations/annotations.go`, which has no access rule

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::ingress::MIDDLEWARES_ANNOTATION;

/// Parts of the prefixes of ingress controllers. `ingress` also covers Traefik, Citrix, Pomerium and the clouds.
const CONTROLLERS: [&str; 10] =
    ["apisix", "bunkerweb", "f5.com", "haproxy", "higress", "ingress", "konghq", "nginx", "ngrok", "zalando"];

/// Parts of names, in lower case and without punctuation.
const RESTRICTIONS: [&[&str]; 5] = [ADDRESS_RULES, AUTHENTICATION, FIREWALLS, OPAQUE_RULES, HOST_RULES];
const ADDRESS_RULES: &[&str] = &[
    "accesscontrol",
    "allowedhosts",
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
    &["aclid", "appprotect", "blockmethods", "httpallowmethods", "csrf", "modsecurity", "owasp", "waf"];
/// Code, or references to other objects. They may hold any rule.
const OPAQUE_RULES: &[&str] = &[
    "configbackend",
    "configtcpservice",
    "crbackend",
    "middleware",
    "modules",
    "plugin",
    "policies",
    "responder",
    "routeacl",
    "skipperfilter",
    "skipperpredicate",
    "skipperroutes",
    "snippet",
    "trafficpolicy",
];
/// Client certificates, and lists and code for a whole server. They also protect the paths that other Ingresses have on the same host.
const HOST_RULES: &[&str] = &[
    "appgwsslprofile",
    "authtls",
    "clientca",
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
    // It may turn on Identity-Aware Proxy or Cloud Armor.
    "cloud.google.com/backend-config",
    "ingress.pomerium.io/policy",
    "konghq.com/headers.",
    "konghq.com/methods",
    "konghq.com/override",
    "kubernetes.io/elb.acl-id",
    "kubernetes.io/ingress.allow-http",
];

/// Parts of names whose value names an object, like those of `OPAQUE_RULES`. An object may be called `off`.
const REFERENCES: &[&str] =
    &["clientca", "jwtkey", "override", "policy", "profile", "secret", "securitygroup", "tlsoption"];

/// Parts of names that match a table above, but restrict no client.
const LOOKALIKES: &[&str] =
    &["framedeny", "limitallowlist", "limitwhitelist", "managebackend", "unauthenticatedaccess"];

/// Parts of names, and the kind of Middleware that can replace such a rule.
const REPLACEMENTS: [(&[&str], &str); 4] = [
    (&["allowlist", "inboundcidrs", "whitelist"], "ipAllowList"),
    (&["authresponseheaders", "authsignin", "authurl", "jwt", "oauth", "oidc"], "forwardAuth"),
    (&["authrealm", "authsecret", "authtype", "basicauth"], "basicAuth"),
    (&["configurationsnippet"], "headers"),
];

/// Parts of the keys for load balancers, in lower case and without dashes.
const LOAD_BALANCERS: &[&str] = &["/azure", "/elb.", "loadbalancer", "oraclecloud.com/"];
/// Parts of the names in those keys.
const LOAD_BALANCER_RULES: &[&str] = &[
    "aclid",
    "allowedipranges",
    "allowedservicetags",
    "allowrules",
    "balancerprivate",
    "denyrules",
    "disablepublicnetwork",
    "firewall",
    "internal",
    "prefixlists",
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

    /// Why an object with this rule is not served, and what to do about it. `service` names the backend that has the rule.
    pub fn refusal(&self, service: Option<&str>) -> String {
        let name = self.key.to_lowercase().replace(['-', '_'], "");
        let advice = match REPLACEMENTS.iter().find(|(parts, _)| contains_any(&name, parts)) {
            Some((_, kind)) => &format!("replace it with a Middleware that has `{kind}`"),
            None => "move the rule into a Middleware or the application and remove the annotation",
        };

        let place = service.map_or_default(|name| format!(" of the Service {name}"));
        format!(
            "the annotation {}{place} may restrict access, and the built-in ingress cannot enforce it: \
             {advice}, or use another ingress class",
            self.key
        )
    }

    fn parse(key: &str, value: &str) -> Option<Self> {
        let lowercase = key.to_lowercase();
        let (prefix, name) = lowercase.split_once('/')?;
        let name = name.replace(['-', '_', '.'], "");
        if key == MIDDLEWARES_ANNOTATION || is_harmless(&name, value) {
            return None;
        }

        let restricts = (contains_any(prefix, &CONTROLLERS) && restricts_ingress(&name, value))
            || contains_any(&lowercase, &RESTRICTING_KEYS);
        restricts.then(|| Self { key: key.to_owned(), covers_host: contains_any(&name, HOST_RULES) })
    }
}

fn contains_any(text: &str, parts: &[&str]) -> bool {
    parts.iter().any(|part| text.contains(part))
}

fn is_private(value: &str) -> bool {
    matches!(value.to_lowercase().as_str(), "internal" | "intranet" | "private")
}

fn restricts_ingress(name: &str, value: &str) -> bool {
    // On AWS, the user names an action, and a fixed response is the usual way to block a path.
    if name.starts_with("actions") {
        return contains_any(value, &["fixed-response", "FixedResponse"]);
    }

    RESTRICTIONS.iter().any(|parts| contains_any(name, parts))
        || name.starts_with("internal")
        || (contains_any(name, &["addresstype", "scheme"]) && is_private(value))
}

/// Whether an annotation admits every client, whatever its name suggests.
fn is_harmless(name: &str, value: &str) -> bool {
    let is_reference = contains_any(name, REFERENCES) || contains_any(name, OPAQUE_RULES);
    let is_off = match value.trim().to_lowercase().as_str() {
        "" => true,
        allowed if name == "ingressallowhttp" => allowed == "true",
        other => !is_reference && matches!(other, "false" | "no" | "none" | "off"),
    };

    // cert-manager puts such a list on the Ingress of each HTTP-01 challenge. In HAProxy, `!` starts an exception.
    let allows_all = contains_any(name, &["allowedipranges", "allowlist", "inboundcidrs", "whitelist"])
        && value.split([',', ' ']).any(|range| range.trim() == "0.0.0.0/0")
        && !value.contains('!');
    let is_default_tls = name == "routertlsoptions" && value == "default";

    is_off || allows_all || contains_any(name, LOOKALIKES) || is_default_tls
}

/// A Service with a `loadBalancerClass` belongs to another controller.
pub fn uses_built_in_load_balancer(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|spec| {
        spec.type_.as_deref() == Some("LoadBalancer") && spec.load_balancer_class.is_none()
    })
}

/// Why the ingress nodes must not serve this Service: it asks a cloud for a private or a filtered load balancer.
pub fn load_balancer_refusal(service: &Service) -> Option<String> {
    let (key, _) = service.metadata.annotations.iter().flatten().find(|(key, value)| {
        let key = key.to_lowercase().replace('-', "");
        let name = key.rsplit('/').next().unwrap_or_default();
        let restricts = is_private(value) || contains_any(name, LOAD_BALANCER_RULES);
        // Cilium can turn `loadBalancerSourceRanges` into a deny list.
        let inverts_ranges = name == "srcrangespolicy" && value.eq_ignore_ascii_case("deny");
        inverts_ranges || (contains_any(&key, LOAD_BALANCERS) && restricts && !is_harmless(name, value))
    })?;
    Some(format!(
        "the public agents cannot enforce the annotation {key}: replace it with an allow list in `loadBalancerSourceRanges`, or use the type ClusterIP"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn annotated(annotation: &str) -> Service {
        let (key, value) = annotation.split_once(": ").unwrap();
        let annotations = Some(BTreeMap::from([(key.to_owned(), value.to_owned())]));
        Service { metadata: ObjectMeta { annotations, ..ObjectMeta::default() }, ..Service::default() }
    }

    fn find_rule(annotation: &str) -> Option<AccessRule> {
        AccessRule::find(&annotated(annotation).metadata)
    }

    #[test]
    fn rules_for_paths_are_recognized() {
        for annotation in [
            "nginx.org/policies: login",
            "nsm.nginx.com/internal-route: true",
            "haproxy.org/cr-backend: shop/office",
            "haproxy.org/route-acl: src 10.0.0.0/8",
            "haproxy-ingress.github.io/config-tcp-service: tcp-request content reject",
            "haproxy.router.openshift.io/ip_whitelist: 10.0.0.0/8 192.0.2.1",
            "k8s.apisix.apache.org/http-block-methods: POST",
            "k8s.ngrok.com/modules: login",
            "traefik.ingress.kubernetes.io/allowed-hosts: a.test",
            "zalando.org/skipper-filter: status(403)",
            "zalando.org/aws-load-balancer-scheme: internal",
            "ingress.pomerium.io/allow_any_authenticated_user: true",
            "alb.ingress.kubernetes.io/web-acl-id: office",
            "alb.ingress.kubernetes.io/security-group-prefix-lists: pl-1",
            "alb.ingress.kubernetes.io/address-type: intranet",
            "appgw.ingress.kubernetes.io/use-private-ip: true",
            "octavia.ingress.kubernetes.io/internal: true",
        ] {
            assert!(find_rule(annotation).is_some_and(|rule| !rule.covers_host), "{annotation}");
        }
    }

    #[test]
    fn name_of_an_object_does_not_turn_a_rule_off() {
        for key in [
            "nginx.org/basic-auth-secret",
            "nginx.com/jwt-key",
            "haproxy.org/client-ca",
            "konghq.com/plugins",
        ] {
            for name in ["false", "no", "none", "off"] {
                assert!(find_rule(&format!("{key}: {name}")).is_some(), "{key}: {name}");
            }
            assert_eq!(find_rule(&format!("{key}: ")), None, "{key}");
        }
    }

    #[test]
    fn refusal_names_the_middleware_to_use() {
        for (name, kind) in [
            ("whitelist-source-range", "ipAllowList"),
            ("auth-url", "forwardAuth"),
            ("auth-type", "basicAuth"),
        ] {
            let rule = find_rule(&format!("nginx.ingress.kubernetes.io/{name}: a")).unwrap();
            assert!(rule.refusal(None).contains(kind), "{name}");
        }
    }

    #[test]
    fn forbidding_plain_http_is_a_rule() {
        assert!(find_rule("kubernetes.io/ingress.allow-http: false").is_some());
        assert_eq!(find_rule("kubernetes.io/ingress.allow-http: true"), None);
    }

    #[test]
    fn client_certificates_cover_the_host() {
        for annotation in [
            "appgw.ingress.kubernetes.io/appgw-ssl-profile: mutual",
            r#"alb.ingress.kubernetes.io/mutual-authentication: [{"port":443,"mode":"verify"}]"#,
            "haproxy-ingress.github.io/auth-tls-secret: ca",
        ] {
            assert!(find_rule(annotation).is_some_and(|rule| rule.covers_host), "{annotation}");
        }
    }

    #[test]
    fn private_or_filtered_load_balancer_is_refused() {
        for annotation in [
            "service.beta.kubernetes.io/aws-load-balancer-internal: 0.0.0.0/0",
            "service.beta.kubernetes.io/aws-load-balancer-scheme: internal",
            "service.beta.kubernetes.io/aws-load-balancer-security-group-prefix-lists: pl-1",
            "service.beta.kubernetes.io/azure-allowed-ip-ranges: 10.0.0.0/8",
            "service.beta.kubernetes.io/do-loadbalancer-allow-rules: cidr:10.0.0.0/8",
            "service.beta.kubernetes.io/openstack-internal-load-balancer: true",
            "service.kubernetes.io/ibm-load-balancer-cloud-provider-ip-type: private",
            "networking.gke.io/load-balancer-type: Internal",
            "load-balancer.hetzner.cloud/disable-public-network: true",
            "oci.oraclecloud.com/oci-network-security-groups: office",
            "kubernetes.io/elb.acl-id: office",
            "service.cilium.io/src-ranges-policy: deny",
        ] {
            assert!(load_balancer_refusal(&annotated(annotation)).is_some(), "{annotation}");
        }
    }

    #[test]
    fn chart_defaults_and_lookalikes_are_not_refused() {
        for annotation in [
            // The defaults of the charts of Harbor, Rancher and the Kubernetes Dashboard.
            "ingress.kubernetes.io/proxy-body-size: 0",
            "nginx.ingress.kubernetes.io/ssl-redirect: true",
            "nginx.ingress.kubernetes.io/proxy-read-timeout: 1800",
            "nginx.ingress.kubernetes.io/backend-protocol: HTTPS",
            "nginx.ingress.kubernetes.io/ssl-passthrough: true",
            "cert-manager.io/issuer-kind: Issuer",
            // These only resemble rules.
            "nginx.ingress.kubernetes.io/enable-modsecurity: FALSE",
            "haproxy.org/rate-limit-whitelist: 10.0.0.0/8",
            "haproxy.router.openshift.io/ip_whitelist: 0.0.0.0/0 ::/0",
            "ingress.pomerium.io/allow_public_unauthenticated_access: true",
            "alb.ingress.kubernetes.io/manage-backend-security-group-rules: true",
            r#"alb.ingress.kubernetes.io/actions.oauth: {"type":"forward"}"#,
            "octavia.ingress.kubernetes.io/internal: false",
            "service.beta.kubernetes.io/azure-allowed-ip-ranges: 0.0.0.0/0",
            "service.beta.kubernetes.io/load-balancer-source-ranges: 10.0.0.0/8",
            "load-balancer.hetzner.cloud/use-private-ip: true",
            "service.cilium.io/src-ranges-policy: allow",
            "example.internal/load-balancer-owner: shop",
        ] {
            assert_eq!(find_rule(annotation), None, "{annotation}");
            assert_eq!(load_balancer_refusal(&annotated(annotation)), None, "{annotation}");
        }
    }
}
