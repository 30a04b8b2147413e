//! Turns an Ingress into routes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_kube_api::access_rules::AccessRule;
use castrum_kube_api::hosts::{host, hosts};
use castrum_kube_api::ingress::{
    ENTRY_POINTS_ANNOTATION, MATCHER_ANNOTATION, MAX_ENTRY_POINTS, MIDDLEWARES_ANNOTATION,
    PRIORITY_ANNOTATION, PROBE_ENTRY_POINT, listed, options, paths, refusal, rules,
};
use itertools::Itertools as _;
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt as _;

use crate::admission::wildcard;
use crate::backends::{Cookie, MAX_OPTION_BYTES, Scheme, ServiceRef};
use crate::closed_paths::{ALL_PATHS, PathSyntax};
use crate::middlewares::Middleware;
use crate::middlewares::schema::{REGEX_RULE, is_regex};
use crate::review::{Problem, Reason, References, Review, Source};
use crate::route::{Action, Forward, HTTP, NGINX_ANCHOR, PUBLIC_ENTRY_POINTS, PathMatch, Rank, Route};

const TLS_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.tls";
const NGINX_PREFIX: &str = "nginx.ingress.kubernetes.io/";
/// A path with one of these is meant as a pattern.
const PATTERN_LETTERS: [char; 4] = ['*', '(', '[', '|'];
/// Annotations without which an application misbehaves, and the kind of Middleware that replaces each.
const NGINX_REPLACEMENTS: [(&str, &str); 12] = [
    ("app-root", "redirectRegex"),
    ("custom-http-errors", "errors"),
    ("enable-cors", "headers"),
    ("from-to-www-redirect", "redirectRegex"),
    ("limit-connections", "inFlightReq"),
    ("limit-rpm", "rateLimit"),
    ("limit-rps", "rateLimit"),
    ("permanent-redirect", "redirectRegex"),
    ("rewrite-target", "replacePathRegex"),
    ("temporal-redirect", "redirectRegex"),
    ("upstream-vhost", "headers"),
    ("x-forwarded-prefix", "headers"),
];
/// Those that no Middleware replaces, and the next step for each.
const NGINX_ALTERNATIVES: [(&str, &str); 5] = [
    ("canary", "use an HTTPRoute with weighted backends"),
    ("mirror-target", "copy the requests in a proxy of your own"),
    ("server-alias", "add a rule for each host"),
    ("ssl-passthrough", "use a LoadBalancer Service if the pod must see the client's TLS connection"),
    ("upstream-hash-by", "use `affinity: cookie`"),
];

pub fn review(ingress: &Arc<Ingress>, references: &References<'_>) -> Review {
    let mut review = Review::new(Source::Ingress(Arc::clone(ingress)));
    if !review.check_limits(references.hosts) {
        return review;
    }

    let hosts = hosts(ingress).filter(|host| review.check_host(host, references.hosts)).collect();
    let reader = Reader { ingress, options: options(ingress), hosts, references };
    reader.add_secrets(&mut review);
    reader.report_ignored_annotations(&mut review);

    match reader.admit(&review.namespace) {
        Ok(middlewares) => reader.add_routes(&mut review, &middlewares),
        Err(problem) => {
            review.problems.insert(problem);
            review.routes = reader.closed_routes();
        }
    }
    review
}

/// Reads `/api/*` as the clouds' load balancers do, and other patterns as ingress-nginx does.
fn path_of_other_controllers(text: &str) -> PathMatch {
    let parent = text.trim_suffix("/*");
    if parent.contains(PATTERN_LETTERS) {
        PathMatch::Regex(format!("{NGINX_ANCHOR}{text}"))
    } else if parent == text {
        PathMatch::Prefix(text.to_owned())
    } else {
        PathMatch::Prefix(format!("{parent}/"))
    }
}

/// A path of a rule, or the default backend.
struct Entry<'a> {
    host: &'a str,
    declared: Option<&'a HTTPIngressPath>,
    backend: &'a IngressBackend,
}

struct Reader<'a> {
    ingress: &'a Ingress,
    options: BTreeMap<String, String>,
    /// Those that the namespace may use.
    hosts: BTreeSet<&'a str>,
    references: &'a References<'a>,
}

impl<'a> Reader<'a> {
    fn option(&self, key: &str) -> Option<&str> {
        self.options.get(key).map(String::as_str)
    }

    fn nginx_option(&self, name: &str) -> Option<&'a str> {
        let value = self.ingress.annotations().get(&format!("{NGINX_PREFIX}{name}"))?;
        (value.len() <= MAX_OPTION_BYTES).then_some(value)
    }

    fn entries(&self) -> Vec<Entry<'a>> {
        let mut entries = Vec::new();
        for rule in rules(self.ingress).filter(|rule| self.hosts.contains(host(rule))) {
            entries.extend(paths(rule).map(|path| Entry {
                host: host(rule),
                declared: Some(path),
                backend: &path.backend,
            }));
        }
        if let Some(backend) = self.ingress.spec.as_ref().and_then(|spec| spec.default_backend.as_ref()) {
            entries.extend(self.hosts.iter().map(|host| Entry { host, declared: None, backend }));
        }
        entries
    }

    fn path(&self, entry: &Entry<'_>) -> PathMatch {
        let Some(HTTPIngressPath { path: Some(text), path_type, .. }) = entry.declared else {
            return PathMatch::all();
        };
        let is_nginx_regex = || {
            self.nginx_option("use-regex") == Some("true") || self.nginx_option("rewrite-target").is_some()
        };

        match (path_type.as_str(), self.option(MATCHER_ANNOTATION)) {
            _ if text.is_empty() => PathMatch::all(),
            ("Exact", _) | ("ImplementationSpecific", Some("Path")) => PathMatch::Exact(text.clone()),
            ("ImplementationSpecific", Some("PathRegexp")) => PathMatch::Regex(text.clone()),
            ("ImplementationSpecific", None) => path_of_other_controllers(text),
            ("Prefix", None) if is_nginx_regex() => path_of_other_controllers(text),
            _ => PathMatch::Prefix(text.clone()),
        }
    }

    fn rank(&self, entry: &Entry<'_>) -> Rank {
        if entry.declared.is_none() {
            return Rank::DEFAULT_BACKEND;
        }
        let requested = self.option(PRIORITY_ANNOTATION).and_then(|priority| priority.parse().ok());
        requested.map_or_else(|| Rank::of(&self.path(entry)), Rank::requested)
    }

    fn entry_points(&self) -> Vec<&str> {
        let mut names = listed(&self.options, ENTRY_POINTS_ANNOTATION);
        if names.is_empty() {
            names.extend(PUBLIC_ENTRY_POINTS);
        }
        if self.option(TLS_ANNOTATION).is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            names.retain(|name| *name != HTTP);
        }
        names
    }

    fn admit(&self, namespace: &str) -> Result<Vec<Middleware>, Problem> {
        if let Some(refusal) = refusal(self.ingress, &self.references.service_rules) {
            return Err(Problem::new(Reason::RuleRefused, &refusal));
        }
        for path in self.entries().iter().map(|entry| self.path(entry)) {
            if matches!(&path, PathMatch::Regex(pattern) if !is_regex(pattern)) {
                let note = format!("the path {} must be {REGEX_RULE}", path.text());
                return Err(Problem::new(Reason::RuleRefused, &note));
            }
        }

        let resolved =
            self.references.middlewares.resolve(namespace, &listed(&self.options, MIDDLEWARES_ANNOTATION));
        resolved.map_err(|note| Problem::new(Reason::MiddlewareRefused, &note))
    }

    fn add_routes(&self, review: &mut Review, middlewares: &[Middleware]) {
        let entry_points = self.entry_points();
        for entry in self.entries() {
            let service = review.check_backend(self.service(&review.namespace, entry.backend));
            let forward = Arc::new(Forward::new(middlewares.to_vec(), vec![service]));
            review.routes.extend(entry_points.iter().map(|entry_point| Route {
                entry_point: (*entry_point).to_owned(),
                host: entry.host.to_owned(),
                path: self.path(&entry),
                conditions: Vec::new(),
                rank: self.rank(&entry),
                action: Action::Forward(Arc::clone(&forward)),
            }));
        }
    }

    fn service(&self, namespace: &str, backend: &IngressBackend) -> Result<ServiceRef, String> {
        let declared = backend.service.as_ref().ok_or("a backend must be a Service")?;
        let port = declared.port.clone().unwrap_or_default();
        let port = port.name.map_or(IntOrString::Int(port.number.unwrap_or_default()), IntOrString::String);
        let mut service = self.references.backends.resolve(namespace, &declared.name, &port)?;

        if let Some(protocol) = self.nginx_option("backend-protocol") {
            let unknown = || {
                format!("the backend protocol {protocol} is not supported: use HTTP, HTTPS, GRPC or GRPCS")
            };
            service.scheme = Scheme::parse(protocol.trim_start_matches("AUTO_")).ok_or_else(unknown)?;
        }
        if self.nginx_option("proxy-ssl-verify") == Some("on") {
            return Err(
                "the ingress cannot verify the certificates of pods: remove proxy-ssl-verify".to_owned()
            );
        }
        if self.nginx_option("affinity") == Some("cookie") {
            service.cookie = Some(self.nginx_cookie());
        }
        Ok(service)
    }

    fn nginx_cookie(&self) -> Cookie {
        let option = |name: &str| self.nginx_option(&format!("session-cookie-{name}")).map(str::to_owned);
        Cookie {
            name: option("name").unwrap_or_else(|| "INGRESSCOOKIE".to_owned()),
            secure: option("secure").is_some_and(|value| value == "true"),
            http_only: true,
            same_site: option("samesite").map(|value| value.to_lowercase()),
            max_age: option("max-age").and_then(|seconds| seconds.parse().ok()),
            path: option("path"),
            domain: option("domain"),
        }
    }

    /// The routes that take the place of a refused Ingress.
    fn closed_routes(&self) -> Vec<Route> {
        let covers_host = AccessRule::find(&self.ingress.metadata).is_some_and(|rule| rule.covers_host);
        // In F5's NGINX, an Ingress without paths has the rules for all others of its host.
        let whole_rules = rules(self.ingress).filter(|rule| covers_host || rule.http.is_none());
        let whole_hosts: BTreeSet<_> =
            whole_rules.map(host).filter(|host| self.hosts.contains(host)).collect();

        let syntax = PathSyntax::of(self.ingress);
        let own = self.entry_points().into_iter().filter(|name| *name != PROBE_ENTRY_POINT);
        let mut routes = Vec::new();
        for entry_point in own.take(MAX_ENTRY_POINTS).chain(PUBLIC_ENTRY_POINTS).unique() {
            routes.extend(
                whole_hosts.iter().map(|host| Route::closed(entry_point, host, ALL_PATHS, Rank::TOP)),
            );

            for entry in self.entries().iter().filter(|entry| !whole_hosts.contains(entry.host)) {
                let pattern = entry.declared.map_or_else(
                    || ALL_PATHS.to_owned(),
                    |path| syntax.pattern(path.path.as_deref().unwrap_or_default(), &path.path_type),
                );
                routes.extend(Route::refused(entry_point, entry.host, &pattern, self.rank(entry)));
            }
        }
        routes
    }

    /// An entry without hosts applies to all.
    fn add_secrets(&self, review: &mut Review) {
        if self.hosts.is_empty() {
            return;
        }
        for entry in self.ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten()) {
            let covers = |host: &str| {
                let is_listed = |names: &Vec<String>| {
                    names.iter().any(|name| name == host || Some(name) == wildcard(host).as_ref())
                };
                entry.hosts.as_ref().is_none_or(is_listed)
            };
            let covered: Vec<_> =
                self.hosts.iter().copied().filter(|host| covers(host)).map(str::to_owned).collect();
            review.tls_hosts.extend(covered.clone());

            let Some(name) = entry.secret_name.clone().filter(|name| !name.is_empty()) else { continue };
            review.secrets.insert((Some(review.namespace.clone()), name));
            for host in covered {
                review.hosts_with_secret.insert(host, review.namespace.clone());
            }
        }
    }

    fn report_ignored_annotations(&self, review: &mut Review) {
        let replacements =
            NGINX_REPLACEMENTS.map(|(name, kind)| (name, format!("use a Middleware with `{kind}`")));
        let alternatives = NGINX_ALTERNATIVES.map(|(name, advice)| (name, advice.to_owned()));
        for (name, advice) in replacements.into_iter().chain(alternatives) {
            if self.nginx_option(name).is_some_and(|value| value != "false") {
                let note = format!("the annotation {NGINX_PREFIX}{name} has no effect: {advice}");
                review.report(Reason::SettingIgnored, &note);
            }
        }

        let known = [
            ENTRY_POINTS_ANNOTATION,
            MATCHER_ANNOTATION,
            MIDDLEWARES_ANNOTATION,
            PRIORITY_ANNOTATION,
            TLS_ANNOTATION,
        ];
        for key in self.options.keys().filter(|key| !known.contains(&key.as_str())) {
            let note = format!("the annotation {key} has no effect on an Ingress: remove it");
            review.report(Reason::SettingIgnored, &note);
        }

        for path in self.entries().iter().map(|entry| self.path(entry)) {
            if !matches!(path, PathMatch::Regex(_)) && path.text().contains(PATTERN_LETTERS) {
                let note = format!(
                    "the path {} is taken literally: for a pattern, use the pathType ImplementationSpecific",
                    path.text()
                );
                review.report(Reason::SettingIgnored, &note);
            }
        }

        let is_built_in = |name: &&str| PUBLIC_ENTRY_POINTS.contains(name) || *name == PROBE_ENTRY_POINT;
        if !self.entry_points().iter().any(is_built_in) {
            let note = "its annotations leave it neither port 80 nor port 443: use the entry point `web` or `websecure`";
            review.report(Reason::SettingIgnored, note);
        }
    }
}

#[cfg(test)]
pub mod tests {
    use castrum_kube_api::hosts::Owners;
    use castrum_kube_runtime::api::from_yaml;

    use super::*;
    use crate::admission::{Hosts, Reserved};
    use crate::backends::tests::backends;
    use crate::closed_paths::{AMBIGUOUS_PATHS, TRAVERSALS};
    use crate::limits::host_claims;
    use crate::middlewares::Middlewares;
    use crate::middlewares::tests::declare;

    /// The namespace `shop` has the Service `web` and the Middlewares `office` and `login`.
    pub fn with_references<T>(hosts: &Hosts, read: impl FnOnce(&References<'_>) -> T) -> T {
        let backends = backends();
        let declared = vec![
            declare("shop", "office", "{ipAllowList: {sourceRange: [192.0.2.0/24]}}"),
            declare("shop", "login", "{forwardAuth: {address: 'http://web/verify'}}"),
        ];
        let middlewares = Middlewares::new(declared, Vec::new(), &backends, &[]);
        read(&References { hosts, backends: &backends, service_rules: backends.access_rules(), middlewares })
    }

    /// The namespace `shared` may use every host, and `bank` has reserved a domain.
    pub fn assign(recorded: &str, ingresses: &[Arc<Ingress>]) -> Hosts {
        let claims: Vec<_> = ingresses.iter().flat_map(|ingress| host_claims(ingress)).collect();
        let has_bank = ingresses.iter().any(|ingress| ingress.namespace().is_some_and(|name| name == "bank"));
        let reserved = if has_bank { from_yaml("{'*.bank.test': bank}") } else { Reserved::default() };
        Hosts::assign(from_yaml(recorded), &claims, vec!["shared".to_owned()], reserved)
    }

    pub fn review_all(recorded: &str, ingresses: &[Arc<Ingress>]) -> Vec<Review> {
        with_references(&assign(recorded, ingresses), |references| {
            ingresses.iter().map(|ingress| review(ingress, references)).collect()
        })
    }

    fn ingress(namespace: &str, year: u32, host: &str, path: &str) -> Arc<Ingress> {
        Arc::new(from_yaml(&format!(
            "metadata: {{name: web, namespace: {namespace}, creationTimestamp: '{year}-01-01T00:00:00Z'}}\n\
             spec: {{rules: [{{host: '{host}', http: {{paths: [{{path: '{path}', pathType: Prefix, backend: {{}}}}]}}}}]}}"
        )))
    }

    /// The namespaces whose Ingress is admitted.
    fn served(recorded: &str, ingresses: &[Arc<Ingress>]) -> Vec<String> {
        review_all(recorded, ingresses)
            .into_iter()
            .filter(Review::is_served)
            .map(|review| review.namespace)
            .collect()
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
    fn host_of_the_blueprint_displaces_an_earlier_owner_but_no_reservation() {
        let owner = |earlier: &str, host: &str, declared: &[&str]| {
            let all = [ingress("early", 2020, earlier, "/"), ingress("bank", 2021, "b.test", "/")];
            let declared =
                declared.iter().map(|&namespace| (host.to_owned(), namespace.to_owned())).collect();
            assign("{}", &all).with_declared(&declared).owner(host).cloned().unwrap()
        };

        assert_eq!(owner("a.test", "a.test", &["shop"]), "shop");
        assert_eq!(owner("*.test", "a.test", &["shop"]), "shop");
        assert_eq!(owner("a.test", "a.test", &["another", "early", "shop"]), "early");
        assert_eq!(owner("a.test", "a.test", &["shared"]), "early");
        assert_eq!(owner("a.test", "www.bank.test", &["shop"]), "bank");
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
    fn address_cannot_take_the_requests_of_a_rule_without_a_host() {
        for host in ["192.0.2.1", "*.0.2.1"] {
            let all = [ingress("shop", 2020, "", "/"), ingress("rival", 2021, host, "/")];
            assert_eq!(served("{}", &all), ["shop"], "{host}");
            assert!(assign("{}", &all).fallbacks().is_empty(), "{host}");
        }
    }

    #[test]
    fn path_cannot_name_another_host() {
        assert!(served("{}", &[ingress("shop", 2020, "a.test", "/`) || Host(`b.test")]).is_empty());
    }

    #[test]
    fn more_specific_host_wins_over_a_longer_path() {
        let priorities =
            [("", "/"), ("", "/a/long/path"), ("*.test", "/"), ("*.test", "/a"), ("a.test", "/")].map(
                |(host, path)| review_all("{}", &[ingress("shop", 2020, host, path)])[0].routes[0].priority(),
            );
        assert!(priorities.is_sorted_by(|a, b| a < b) && priorities[4] < 0, "{priorities:?}");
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

    /// The paths that Traefik gets on port 80 for `other` and for the `open` path of `shop`, in the order in which it
    /// tries them.
    fn routes(open: &str, other: Arc<Ingress>) -> Vec<String> {
        let reviews = review_all("{}", &[ingress("shop", 2020, "a.test", open), other]);
        let declared = reviews.iter().flat_map(|review| &review.routes);

        let all = declared.flat_map(|route| [vec![route.clone()], route.backstops()].concat());
        all.filter(|route| route.entry_point == HTTP)
            .sorted_by_key(|route| -route.priority())
            .map(|route| route.path.text().to_owned())
            .collect()
    }

    #[test]
    fn missing_middleware_closes_its_path() {
        let annotation = format!("{MIDDLEWARES_ANNOTATION}: shop-typo@kubernetescrd");
        assert_eq!(
            routes("/", annotated("shop", "/admin", &annotation)),
            [AMBIGUOUS_PATHS, "(?i)^/admin(/|$)", "/"]
        );
    }

    #[test]
    fn guarded_route_and_its_backstop_win_over_an_open_route_with_the_same_path() {
        let annotation = format!("{MIDDLEWARES_ANNOTATION}: shop-office@kubernetescrd");
        let ordered = routes("/admin/", annotated("shop", "/admin", &annotation));

        assert_eq!([&ordered[0], &ordered[1], &ordered[3]], [TRAVERSALS, "/admin", "/admin/"]);
        assert!(ordered[2].starts_with("(?i)^") && is_regex(&ordered[2]), "{ordered:?}");
    }

    #[test]
    fn path_that_is_guarded_on_port_443_is_closed_on_port_80() {
        let annotations =
            format!("{{{MIDDLEWARES_ANNOTATION}: shop-office@kubernetescrd, {TLS_ANNOTATION}: 'true'}}");
        let ordered = routes("/", annotated("shop", "/admin", &annotations));
        assert!(ordered.len() == 2 && ordered[0].contains("admin"), "{ordered:?}");

        assert_eq!(routes("/admin", annotated("shop", "/admin", &annotations))[0], "/admin");
    }

    #[test]
    fn patterns_of_other_controllers_are_understood() {
        for (text, expected) in [
            ("/*", PathMatch::all()),
            ("/api/*", PathMatch::Prefix("/api/".to_owned())),
            ("/v1.0", PathMatch::Prefix("/v1.0".to_owned())),
            ("/api(/|$)(.*)", PathMatch::Regex("(?i)^/api(/|$)(.*)".to_owned())),
        ] {
            assert_eq!(path_of_other_controllers(text), expected);
        }

        let regex = annotated("shop", "/(.*)", "nginx.ingress.kubernetes.io/use-regex: 'true'");
        assert_eq!(routes("/admin", regex), ["/admin", "(?i)^/(.*)"]);
    }

    #[test]
    fn setting_without_an_effect_is_reported() {
        for (path, annotation, advice) in [
            ("/", "nginx.ingress.kubernetes.io/canary: 'true'", "weighted backends"),
            ("/api/*", "a: b", "is taken literally"),
        ] {
            let reviews = review_all("{}", &[annotated("shop", path, annotation)]);
            assert!(reviews[0].problems.iter().any(|problem| problem.note.contains(advice)), "{advice}");
        }
    }

    #[test]
    fn reserved_domain_displaces_an_earlier_owner() {
        let all = [("early", 2020), ("bank", 2021)]
            .map(|(namespace, year)| ingress(namespace, year, "a.eu.bank.test", "/"));
        assert_eq!(served("{a.eu.bank.test: early}", &all), ["bank"]);
    }

    #[test]
    fn default_backend_serves_only_the_hosts_of_its_ingress() {
        let mut with_default = ingress("shop", 2020, "a.test", "/api");
        Arc::make_mut(&mut with_default).spec.as_mut().unwrap().default_backend =
            Some(IngressBackend::default());

        assert_eq!(
            assign("{}", std::slice::from_ref(&with_default)).owners,
            from_yaml::<Owners>("{a.test: shop}")
        );
        assert_eq!(routes("/shop", with_default), ["/shop", "/api", "/"]);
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
        let hosts = assign("{a.test: big}", &all);
        assert_eq!(hosts.owners, from_yaml::<Owners>("{a.test: big, b.test: shop}"));
    }
}
