//! Keeps one namespace from receiving the requests for the hosts of another, and closes the paths of refused Ingresses.

use std::collections::BTreeSet;
use std::sync::Arc;

use castrum_kube_api::access_rules::{AccessRule, ServiceRules};
use castrum_kube_api::hosts::{ANY_HOST, Owners, host, hosts, owner, wildcard_owner};
use castrum_kube_api::ingress::{
    MATCHER_ANNOTATION, OVERSIZED, options, oversized_namespaces, paths, refusal, rules,
};
use itertools::Itertools;
use k8s_openapi::api::networking::v1::{
    HTTPIngressPath, HTTPIngressRuleValue, Ingress, IngressBackend, IngressRule, IngressServiceBackend,
    IngressSpec, ServiceBackendPort,
};
use kube::ResourceExt as _;
use kube::api::ObjectMeta;

use super::closed_paths::{ALL_PATHS, AMBIGUOUS_PATHS, PathSyntax};
use super::collections::hash;
use super::identity;
use crate::api::SYSTEM_NAMESPACE;

pub const PRIORITY_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.priority";
pub const MIDDLEWARES_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.middlewares";
/// Traefik replaces the priority 0 with its own.
const FALLBACK_RANK: i64 = 1;
/// Exact hosts, wildcards and rules without a host each have this many priorities.
pub const PRIORITIES: i64 = 1_000_000;

pub struct Hosts {
    pub owners: Owners,
    /// The namespaces that may use every host. They own none.
    sharing: Vec<String>,
    /// The namespaces that exceed a limit. They keep their hosts, but get no new ones.
    oversized: BTreeSet<String>,
}

/// Requests that get the status 404, unless a route with a higher rank matches.
#[derive(Hash)]
struct ClosedRoute {
    host: String,
    /// A regular expression for the path.
    pattern: String,
    rank: i64,
}

pub struct Review {
    pub ingress: Arc<Ingress>,
    /// The objects that Traefik gets in its place.
    pub admitted: Vec<Ingress>,
    pub refusals: BTreeSet<String>,
    closed: Vec<ClosedRoute>,
}

impl Hosts {
    /// A namespace keeps a `recorded` host while it uses it. A free host goes to the oldest Ingress.
    pub fn assign(mut recorded: Owners, ingresses: &[Arc<Ingress>], sharing: Vec<String>) -> Self {
        let mut claims = Vec::new();
        for ingress in ingresses.iter().sorted_by_key(|ingress| ingress.creation_timestamp()) {
            if let Some(namespace) =
                ingress.metadata.namespace.as_ref().filter(|namespace| !sharing.contains(namespace))
            {
                claims.extend(hosts(ingress).map(|host| (host, namespace.as_str())));
            }
        }

        // Without a record, a wildcard must not displace the hosts that are being served.
        claims.sort_by_key(|(host, _)| host.starts_with('*'));
        let in_use: BTreeSet<_> = claims.iter().copied().collect();
        recorded.retain(|host, namespace| in_use.contains(&(host.as_str(), namespace.as_str())));

        let oversized = oversized_namespaces(ingresses.iter().map(AsRef::as_ref));
        claims.retain(|(_, namespace)| !oversized.contains(*namespace));

        let mut assigned = Self { owners: recorded, sharing, oversized };
        for (host, namespace) in claims {
            if assigned.owner(host).is_none_or(|owner| owner == namespace) {
                assigned.owners.insert(host.to_owned(), namespace.to_owned());
            }
        }
        assigned
    }

    pub fn is_sharing(&self, namespace: &str) -> bool {
        self.sharing.iter().any(|sharing| sharing == namespace)
    }

    /// The owner of `host`, or else of the wildcard that covers it.
    pub fn owner(&self, host: &str) -> Option<&String> {
        owner(&self.owners, host)
    }

    /// The other namespace that keeps `namespace` from using `host`.
    fn rival(&self, host: &str, namespace: &str) -> Option<&String> {
        self.owner(host).filter(|owner| *owner != namespace && !self.is_sharing(namespace))
    }

    pub fn review(&self, ingress: Arc<Ingress>, services: &ServiceRules) -> Review {
        let namespace = ingress.namespace().unwrap_or_default();
        let (refusal, closed) = if self.oversized.contains(&namespace) {
            (OVERSIZED.to_owned(), Vec::new())
        } else if let Some(refusal) = refusal(&ingress, services) {
            (refusal, self.close(&ingress, &namespace))
        } else {
            return self.admit(ingress, &namespace);
        };
        Review { ingress, admitted: Vec::new(), refusals: [refusal].into(), closed }
    }

    /// The routes that take the place of a refused Ingress, on the hosts that its namespace may use.
    fn close(&self, ingress: &Ingress, namespace: &str) -> Vec<ClosedRoute> {
        let covers_host = AccessRule::find(&ingress.metadata).is_some_and(|rule| rule.covers_host);
        let syntax = PathSyntax::of(ingress);
        let requested = requested_priority(ingress);

        let mut closed = Vec::new();
        for rule in rules(ingress).filter(|rule| self.rival(host(rule), namespace).is_none()) {
            let mut close =
                |pattern, rank| closed.push(ClosedRoute { host: host(rule).to_owned(), pattern, rank });
            // In F5's NGINX, an Ingress without paths has the rules for all others of its host.
            if covers_host || rule.http.is_none() {
                close(ALL_PATHS.to_owned(), PRIORITIES - 1);
            } else {
                close(AMBIGUOUS_PATHS.to_owned(), PRIORITIES - 1);
                paths(rule).for_each(|path| close(syntax.pattern(path), rank(requested, path) + 2));
            }
        }
        closed
    }

    fn admit(&self, ingress: Arc<Ingress>, namespace: &str) -> Review {
        let mut refusals = BTreeSet::new();
        let mut may_use = |host: &str| {
            let Some(owner) = self.rival(host, namespace) else { return true };
            refusals.insert(format!(
                "the host {host} belongs to the namespace {owner}: choose another host, \
                 or set `stack.settings.security.namespaces.{namespace}.sharedHosts` to true"
            ));
            false
        };

        let allowed: Vec<_> = rules(&ingress).filter(|rule| may_use(host(rule))).collect();
        let mut default_backend = ingress.spec.as_ref().and_then(|spec| spec.default_backend.clone());
        if default_backend.is_some() && !may_use(ANY_HOST) {
            default_backend = None;
        }

        let template = with_spec(&ingress, IngressSpec::default());
        let requested = requested_priority(&ingress);
        let routes = allowed.iter().flat_map(|rule| paths(rule).map(move |path| (rule, path)));
        let mut admitted: Vec<_> = routes
            .enumerate()
            .map(|(index, (rule, path))| route(&template, index, host(rule), path, rank(requested, path)))
            .collect();

        if !allowed.is_empty() || default_backend.is_some() {
            // Traefik has one store of certificates for all routes.
            let tls = ingress.spec.as_ref().and_then(|spec| spec.tls.clone());
            admitted
                .push(with_spec(&ingress, IngressSpec { default_backend, tls, ..IngressSpec::default() }));
        }
        Review { ingress, admitted, refusals, closed: Vec::new() }
    }

    /// Routes that answer 404: for the paths of refused Ingresses, and if the owner of a host has no route for a request
    /// that another namespace's wildcard or default backend would get.
    pub fn closed_routes(&self, reviews: &[Review]) -> Vec<Ingress> {
        let exposed = self.owners.iter().filter(|(host, owner)| {
            [wildcard_owner(&self.owners, host), self.owners.get(ANY_HOST)]
                .iter()
                .flatten()
                .any(|other| other != owner)
        });
        let fallbacks: Vec<_> = exposed
            .map(|(host, _)| ClosedRoute {
                host: host.clone(),
                pattern: ALL_PATHS.to_owned(),
                rank: FALLBACK_RANK,
            })
            .collect();

        let all = fallbacks.iter().chain(reviews.iter().flat_map(|review| &review.closed));
        all.map(ClosedRoute::to_ingress).collect()
    }
}

impl ClosedRoute {
    /// The stack defines the middleware and the Service.
    fn to_ingress(&self) -> Ingress {
        let annotations = [(MIDDLEWARES_ANNOTATION, "not-found@file"), (MATCHER_ANNOTATION, "PathRegexp")];
        let metadata = ObjectMeta {
            // Traefik gets one change at a time, so a name that moved between routes would open one for a moment.
            name: Some(format!("not-found-{:x}-{}", hash(self), self.host)),
            namespace: Some(SYSTEM_NAMESPACE.to_owned()),
            annotations: Some(annotations.map(|(key, value)| (key.to_owned(), value.to_owned())).into()),
            ..ObjectMeta::default()
        };

        let port = ServiceBackendPort { number: Some(80), name: None };
        let service = IngressServiceBackend { name: "ingress-probe".to_owned(), port: Some(port) };
        let path = HTTPIngressPath {
            path: Some(self.pattern.clone()),
            path_type: "ImplementationSpecific".to_owned(),
            backend: IngressBackend { service: Some(service), resource: None },
        };
        route(&Ingress { metadata, ..Ingress::default() }, 0, &self.host, &path, self.rank)
    }
}

fn with_spec(ingress: &Ingress, spec: IngressSpec) -> Ingress {
    Ingress {
        metadata: ObjectMeta { annotations: Some(options(ingress)), ..identity(ingress) },
        spec: Some(spec),
        status: None,
    }
}

fn requested_priority(ingress: &Ingress) -> Option<i64> {
    options(ingress).get(PRIORITY_ANNOTATION)?.parse().ok()
}

/// The order among the paths of one host. As Kubernetes specifies, the longest wins, and then the exact one.
/// Each rank leaves room for the path's redirect, and above that for a closed route with the same path. A redirect passes
/// a request to the backend if a trusted proxy has received it over HTTPS.
fn rank(requested: Option<i64>, path: &HTTPIngressPath) -> i64 {
    let length = path.path.as_ref().map_or(0, |path| path.trim_end_matches('/').len());
    let specificity = 2 * (length + 1) + usize::from(path.path_type == "Exact");
    3 * requested.unwrap_or(i64::try_from(specificity).unwrap_or(PRIORITIES)).clamp(1, PRIORITIES / 3 - 1)
}

/// Traefik prefers the longest expression, so a wildcard or a long path would win over an exact host. A priority applies
/// to a whole Ingress, so each path becomes one, with a name that no real object can have.
fn route(ingress: &Ingress, index: usize, host: &str, path: &HTTPIngressPath, rank: i64) -> Ingress {
    let lowest = match host {
        ANY_HOST => -2 * PRIORITIES,
        _ if host.starts_with('*') => -PRIORITIES,
        _ => 0,
    };
    let rule = IngressRule {
        host: (host != ANY_HOST).then(|| host.to_owned()),
        http: Some(HTTPIngressRuleValue { paths: vec![path.clone()] }),
    };

    let mut route = with_spec(ingress, IngressSpec { rules: Some(vec![rule]), ..IngressSpec::default() });
    route.metadata.name = Some(format!("{}_{index}", ingress.name_any()));
    route.annotations_mut().insert(PRIORITY_ANNOTATION.to_owned(), (lowest + rank).to_string());
    route
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::from_yaml;

    fn ingress(namespace: &str, year: u32, host: &str, path: &str) -> Arc<Ingress> {
        Arc::new(from_yaml(&format!(
            "metadata: {{name: web, namespace: {namespace}, creationTimestamp: '{year}-01-01T00:00:00Z'}}\n\
             spec: {{rules: [{{host: '{host}', http: {{paths: [{{path: '{path}', pathType: Prefix, backend: {{}}}}]}}}}]}}"
        )))
    }

    /// The namespaces whose Ingress is admitted. The namespace `shared` may use every host.
    fn served(recorded: &str, ingresses: &[Arc<Ingress>]) -> Vec<String> {
        let hosts = Hosts::assign(from_yaml(recorded), ingresses, vec!["shared".to_owned()]);
        let admitted = ingresses
            .iter()
            .filter_map(|ingress| hosts.review(Arc::clone(ingress), &ServiceRules::new()).admitted.pop());
        admitted.filter_map(|ingress| ingress.namespace()).collect()
    }

    #[test]
    fn host_stays_with_its_owner_until_the_owner_drops_it() {
        let all = [("shared", 2020), ("new", 2022), ("old", 2021)]
            .map(|(namespace, year)| ingress(namespace, year, "a.test", "/"));
        assert_eq!(served("{}", &all), ["shared", "old"]);
        assert_eq!(served("{a.test: new}", &all), ["shared", "new"]);
        assert_eq!(served("{a.test: gone}", &all), ["shared", "old"]);
    }

    #[test]
    fn wildcard_covers_only_the_hosts_that_were_free() {
        let all = [
            ingress("before", 2020, "a.test", "/"),
            ingress("wild", 2021, "*.test", "/"),
            ingress("after", 2022, "b.test", "/"),
        ];
        assert_eq!(served("{a.test: before, '*.test': wild}", &all), ["before", "wild"]);
        assert_eq!(served("{}", &all), ["before", "wild", "after"]);
    }

    #[test]
    fn path_cannot_name_another_host() {
        assert!(served("{}", &[ingress("shop", 2020, "a.test", "/`) || Host(`b.test")]).is_empty());
    }

    #[test]
    fn more_specific_host_wins_over_a_longer_path() {
        let hosts = Hosts::assign(Owners::new(), &[], Vec::new());
        let priorities =
            [("", "/"), ("", "/a/long/path"), ("*.test", "/"), ("*.test", "/a")].map(|(host, path)| {
                hosts.review(ingress("shop", 2020, host, path), &ServiceRules::new()).admitted[0]
                    .annotations()[PRIORITY_ANNOTATION]
                    .parse::<i64>()
                    .unwrap()
            });
        assert!(priorities.is_sorted_by(|a, b| a < b) && priorities[3] < 0, "{priorities:?}");
    }

    const PASSWORD: &str = "nginx.ingress.kubernetes.io/auth-type: basic";

    fn annotated(namespace: &str, path: &str, annotation: &str) -> Arc<Ingress> {
        let mut ingress = ingress(namespace, 2021, "a.test", path);
        Arc::make_mut(&mut ingress).metadata.annotations = from_yaml(annotation);
        ingress
    }

    #[test]
    fn ingress_with_an_access_rule_is_not_served() {
        for annotation in [
            PASSWORD,
            "nginx.ingress.kubernetes.io/whitelist-source-range: 10.0.0.0/8",
            "nginx.ingress.kubernetes.io/denylist-source-range: 0.0.0.0/0",
            "nginx.ingress.kubernetes.io/configuration-snippet: deny all;",
            "nginx.ingress.kubernetes.io/enable-modsecurity: 'true'",
            "nginx.org/basic-auth-secret: users",
            "nginx.com/jwt-key: key",
            "appprotect.f5.com/app-protect-enable: 'True'",
            "haproxy.org/allow-list: 10.0.0.0/8",
            "haproxy-ingress.github.io/allowlist-source-range: 0.0.0.0/0,!10.0.0.0/8",
            "ingress.kubernetes.io/auth-url: http://login",
            "traefik.ingress.kubernetes.io/whitelist-source-range: 10.0.0.0/8",
            "traefik.ingress.kubernetes.io/router.Middlewares: login@file",
            "traefik.ingress.kubernetes.io/router.tls.options: mutual@file",
            "konghq.com/plugins: login",
            "konghq.com/methods: GET",
            "alb.ingress.kubernetes.io/scheme: internal",
            "alb.ingress.kubernetes.io/inbound-cidrs: 10.0.0.0/8",
            "alb.ingress.kubernetes.io/wafv2-acl-arn: arn",
            r#"alb.ingress.kubernetes.io/actions.closed: '{"type":"fixed-response"}'"#,
            r#"beta.cloud.google.com/backend-config: '{"default":"iap"}'"#,
            "bunkerweb.io/USE_AUTH_BASIC: 'yes'",
            "ingress.citrix.com/rewrite-responder_crd: block",
            "kubernetes.io/elb.acl-id: office",
        ] {
            assert!(served("{}", &[annotated("shop", "/", annotation)]).is_empty(), "{annotation}");
        }
    }

    #[test]
    fn ingress_with_a_harmless_annotation_is_served() {
        for annotation in [
            "nginx.ingress.kubernetes.io/whitelist-source-range: 0.0.0.0/0,::/0",
            "nginx.ingress.kubernetes.io/enable-global-auth: 'false'",
            "nginx.ingress.kubernetes.io/limit-whitelist: 10.0.0.0/8",
            "nginx.ingress.kubernetes.io/cors-allow-methods: GET",
            "nginx.ingress.kubernetes.io/proxy-body-size: 8m",
            "traefik.ingress.kubernetes.io/router.tls: 'true'",
            "projectcontour.io/response-timeout: 1s",
            "alb.ingress.kubernetes.io/scheme: internet-facing",
            r#"alb.ingress.kubernetes.io/actions.secure: '{"type":"redirect"}'"#,
            "cert-manager.io/cluster-issuer: acme",
            "example.org/author: alice",
        ] {
            assert_eq!(served("{}", &[annotated("shop", "/", annotation)]), ["shop"], "{annotation}");
        }
    }

    /// The paths that Traefik gets for `refused` and for the `open` path of `shop`, in the order in which it tries them.
    fn routes(open: &str, refused: Arc<Ingress>) -> Vec<String> {
        let all = [ingress("shop", 2020, "a.test", open), refused];
        let hosts = Hosts::assign(Owners::new(), &all, Vec::new());
        let reviews = all.map(|ingress| hosts.review(ingress, &ServiceRules::new()));

        let mut routes = [&reviews[0].admitted[..1], &hosts.closed_routes(&reviews)].concat();
        routes.sort_by_key(|route| -route.annotations()[PRIORITY_ANNOTATION].parse::<i64>().unwrap());
        routes.iter().flat_map(rules).flat_map(paths).filter_map(|path| path.path.clone()).collect()
    }

    #[test]
    fn refused_path_does_not_fall_through_to_another_ingress() {
        for (open, refused, [first, second]) in [
            ("/", "/admin/", ["(?i)^/admin(/|$)", "/"]),
            ("/admin", "/admin", ["(?i)^/admin(/|$)", "/admin"]),
            ("/public", "/", ["/public", "(?i)^(/|$)"]),
            ("/", "/admins?(/|$)(.*)", ["(?i)^/admin", "/"]),
            ("/", "/a|/b", ["^/", "/"]),
            ("/", "/a`) && Host(`b.test", ["(?i)^/a", "/"]),
        ] {
            assert_eq!(routes(open, annotated("shop", refused, PASSWORD)), [AMBIGUOUS_PATHS, first, second]);
        }
    }

    #[test]
    fn path_parameters_are_closed_before_a_longer_open_path() {
        let ordered = routes("/public/files", annotated("shop", "/admin", PASSWORD));
        assert!(ordered[0].split('|').any(|alternative| alternative == ";"), "{ordered:?}");
    }

    #[test]
    fn client_certificate_closes_the_whole_host_but_only_for_its_owner() {
        let rule = "nginx.ingress.kubernetes.io/auth-tls-secret: ca";
        assert_eq!(routes("/public", annotated("shop", "/a", rule)), ["^/", "/public"]);
        assert_eq!(routes("/public", annotated("other", "/a", rule)), ["/public"]);
    }

    #[test]
    fn namespace_with_too_many_hosts_keeps_its_recorded_ones_and_harms_no_other() {
        let mut all: Vec<_> =
            (0..500).map(|index| ingress("big", 2020, &format!("{index:0200}.test"), "/")).collect();
        all.extend([ingress("big", 2020, "a.test", "/"), ingress("shop", 2021, "b.test", "/")]);

        assert_eq!(served("{}", &all), ["shop"]);
        let hosts = Hosts::assign(from_yaml("{a.test: big}"), &all, Vec::new());
        assert_eq!(hosts.owners, from_yaml::<Owners>("{a.test: big, b.test: shop}"));
    }
}
