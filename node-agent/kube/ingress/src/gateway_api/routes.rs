//! Turns an `HTTPRoute` into routes.

use std::sync::Arc;

use castrum_kube_api::access_rules::AccessRule;
use castrum_kube_api::ingress::MIDDLEWARES_ANNOTATION;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt as _;

use super::attachment::{AttachedRoute, Binding};
use super::filters;
use super::types::{BackendRef, Comparison, HttpRoute, Match, Rule};
use crate::backends::ServiceRef;
use crate::closed_paths::PathSyntax;
use crate::middlewares::Middleware;
use crate::middlewares::schema::{REGEX_RULE, is_regex};
use crate::review::{Problem, Reason, References, Review, Source};
use crate::route::{Action, Forward, PathMatch, Rank, Route, matcher};

/// The API allows a match at most 16 headers, and as many query parameters.
const COUNTS: usize = 17;

pub fn review(attached: &Arc<AttachedRoute>, references: &References<'_>) -> Review {
    let mut review = Review::new(Source::HttpRoute(Arc::clone(attached)));
    for note in &attached.missing_parents {
        review.report(Reason::NotAttached, note);
    }
    for parent in &attached.parents {
        if let Err(rejection) = &parent.listeners {
            let note =
                format!("the Gateway {} refuses the route, because {}", parent.gateway.1, rejection.message);
            review.report(Reason::NotAttached, &note);
        }
    }
    if attached.bindings.is_empty() || !review.check_limits(references.hosts) {
        return review;
    }

    let mut bindings: Vec<_> = attached.bindings.iter().collect();
    bindings.retain(|binding| review.check_host(&binding.host, references.hosts));
    for binding in &bindings {
        review
            .hosts_with_secret
            .extend(binding.secret_namespace.clone().map(|name| (binding.host.clone(), name)));
    }

    let reader = Reader { route: &attached.route, bindings, references };
    for rule in &attached.route.spec.rules {
        reader.add_rule(&mut review, rule);
    }
    review
}

struct Reader<'a> {
    route: &'a HttpRoute,
    /// Those whose host the namespace may use.
    bindings: Vec<&'a Binding>,
    references: &'a References<'a>,
}

impl Reader<'_> {
    fn add_rule(&self, review: &mut Review, rule: &Rule) {
        if rule.timeouts.is_some() || rule.retry.is_some() || rule.session_persistence.is_some() {
            let note = "`timeouts`, `retry` and `sessionPersistence` have no effect: remove them";
            review.report(Reason::SettingIgnored, note);
        }

        let mut services = Vec::new();
        for backend in rule.backend_refs.iter().filter(|backend| backend.weight != Some(0)) {
            let mut service = review.check_backend(self.service(&review.namespace, backend));
            service.weight = backend.weight;
            services.push(service);
        }

        let any = [Match::default()];
        for each in if rule.matches.is_empty() { &any[..] } else { &rule.matches } {
            match self.admit(&review.namespace, rule, each) {
                Ok(middlewares) => {
                    review.routes.extend(self.routes(each, Forward::new(middlewares, services.clone())));
                }
                Err(problem) => {
                    review.problems.insert(problem);
                    review.routes.extend(self.closed_routes(each));
                }
            }
        }
    }

    fn service(&self, namespace: &str, backend: &BackendRef) -> Result<ServiceRef, String> {
        let target = &backend.target;
        if !target.is("", "Service") || !target.is_in(namespace) {
            return Err(format!(
                "the backend {} is no Service of the namespace {namespace}: put the route in its Service's namespace",
                target.name
            ));
        }
        let port = IntOrString::Int(target.port.unwrap_or_default());
        self.references.backends.resolve(namespace, &target.name, &port)
    }

    fn admit(&self, namespace: &str, rule: &Rule, matched: &Match) -> Result<Vec<Middleware>, Problem> {
        let refuse = |note: &str| Err(Problem::new(Reason::RuleRefused, note));
        if let Some(access_rule) = AccessRule::find(&self.route.metadata) {
            return refuse(&access_rule.refusal(None));
        }
        if self.route.annotations().contains_key(MIDDLEWARES_ANNOTATION) {
            return refuse("an annotation names no Middleware here: use a filter of the type ExtensionRef");
        }
        if rule.backend_refs.iter().any(|backend| !backend.filters.is_empty()) {
            return refuse("a backend cannot have filters: move them to its rule");
        }
        let mut comparisons = matched.path.iter().chain(&matched.headers).chain(&matched.query_params);
        if let Some(invalid) = comparisons.find(|each| is_pattern(each) && !is_regex(&each.value)) {
            return refuse(&format!("{} must be {REGEX_RULE}", invalid.value));
        }

        filters::translate(&rule.filters, &path(matched), namespace, &self.references.middlewares)
    }

    fn routes(&self, matched: &Match, forward: Forward) -> impl Iterator<Item = Route> {
        let forward = Arc::new(forward);
        self.bindings.iter().map(move |binding| Route {
            entry_point: binding.entry_point.to_owned(),
            host: binding.host.clone(),
            path: path(matched),
            conditions: conditions(matched),
            rank: rank(matched),
            action: Action::Forward(Arc::clone(&forward)),
        })
    }

    fn closed_routes(&self, matched: &Match) -> impl Iterator<Item = Route> {
        let pattern = match path(matched) {
            PathMatch::Exact(text) => PathSyntax::Standard.pattern(&text, "Exact"),
            PathMatch::Prefix(text) => PathSyntax::Standard.pattern(&text, "Prefix"),
            PathMatch::Regex(text) => PathSyntax::UnanchoredRegex.pattern(text.trim_start_matches('^'), ""),
        };
        let close = move |binding: &&Binding| {
            Route::refused(binding.entry_point, &binding.host, &pattern, rank(matched))
        };
        self.bindings.iter().flat_map(close)
    }
}

fn is_pattern(comparison: &Comparison) -> bool {
    comparison.kind == "RegularExpression"
}

fn path(matched: &Match) -> PathMatch {
    match &matched.path {
        Some(path) if is_pattern(path) => PathMatch::Regex(path.value.clone()),
        Some(path) if path.kind == "Exact" => PathMatch::Exact(path.value.clone()),
        Some(path) => PathMatch::Prefix(path.value.clone()),
        None => PathMatch::all(),
    }
}

fn conditions(matched: &Match) -> Vec<String> {
    let compare = |subject: &str, comparison: &Comparison| {
        let suffix = if is_pattern(comparison) { "Regexp" } else { "" };
        matcher(&format!("{subject}{suffix}"), &[&comparison.name, &comparison.value])
    };

    let method = matched.method.iter().map(|method| matcher("Method", &[method]));
    let headers = matched.headers.iter().map(|header| compare("Header", header));
    let parameters = matched.query_params.iter().map(|parameter| compare("Query", parameter));
    method.chain(headers).chain(parameters).collect()
}

/// After the path, the specification compares the method, the number of headers and the number of query parameters.
fn rank(matched: &Match) -> Rank {
    let method = usize::from(matched.method.is_some());
    Rank::of(&path(matched))
        .raised_by((method * COUNTS + matched.headers.len()) * COUNTS + matched.query_params.len())
}

#[cfg(test)]
mod tests {
    use castrum_kube_api::hosts::Owners;
    use castrum_kube_runtime::api::from_yaml;

    use super::*;
    use crate::admission::{Hosts, Reserved};
    use crate::gateway_api::attachment::{Gateways, Namespaces};
    use crate::ingresses::tests::with_references;
    use crate::limits::oversized_namespaces;

    /// Reviews a route of the namespace `shop`. The namespace `bank` owns `bank.a.test`.
    fn reviewed(listener: &str, spec: &str) -> Review {
        let class =
            from_yaml("{metadata: {name: castrum}, spec: {controllerName: castrum.internal/ingress}}");
        let gateway = from_yaml(&format!(
            "metadata: {{namespace: edge, name: main}}\n\
             spec: {{gatewayClassName: castrum, listeners: [{{name: http, protocol: HTTP, port: 80, {listener}}}]}}"
        ));
        let route = from_yaml(&format!(
            "{{metadata: {{namespace: shop, name: web}}, spec: {{parentRefs: [{{namespace: edge, name: main}}], {spec}}}}}"
        ));

        let namespaces: Namespaces = from_yaml("shop: {team: a}");
        let attached = Gateways::new(vec![Arc::new(class)], vec![Arc::new(gateway)])
            .attach(Arc::new(route), &namespaces);
        let mut hosts = Hosts::assign(Owners::new(), &[], Vec::new(), Reserved::default());
        hosts.owners = from_yaml("bank.a.test: bank");
        with_references(&hosts, |references| review(&Arc::new(attached), references))
    }

    const OPEN: &str = "allowedRoutes: {namespaces: {from: All}}";

    #[test]
    fn route_is_served_on_the_hosts_that_the_listener_and_the_record_allow() {
        let wildcard = format!("{OPEN}, hostname: '*.a.test'");
        for (listener, hostnames, expected) in [
            (OPEN, "", &["*"][..]),
            (&wildcard, "", &["*.a.test"]),
            (&wildcard, "shop.a.test, b.test, bank.a.test, Bank.a.test", &["shop.a.test"]),
            ("hostname: a.test", "a.test", &[]),
            (
                "allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {team: a}}}}",
                "a.test",
                &["a.test"],
            ),
            (
                "allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {team: b}}}}",
                "a.test",
                &[],
            ),
        ] {
            let review = reviewed(listener, &format!("hostnames: [{hostnames}], rules: [{{}}]"));
            let hosts: Vec<_> = review.routes.iter().map(|route| route.host.as_str()).collect();
            assert_eq!(hosts, expected, "{listener} {hostnames}");
        }
    }

    #[test]
    fn matches_rank_as_the_specification_orders_them() {
        let matches = "{}, {queryParams: [{name: a, value: b}]}, {headers: [{name: a, value: b}]}, {method: GET}, \
                       {path: {value: /a}}, {path: {type: Exact, value: /a}}";
        let review = reviewed(OPEN, &format!("rules: [{{matches: [{matches}]}}]"));
        assert_eq!(review.routes.len(), 6);
        assert!(review.routes.iter().map(Route::priority).is_sorted_by(|a, b| a < b));
    }

    #[test]
    fn large_filter_counts_against_the_limit_for_each_match() {
        let is_oversized = |bytes: usize| {
            let filter =
                format!("{{requestHeaderModifier: {{set: [{{name: a, value: {}}}]}}}}", "b".repeat(bytes));
            let matches = ["{}"; 64].join(", ");
            let review = reviewed(OPEN, &format!("rules: [{{matches: [{matches}], filters: [{filter}]}}]"));

            let Source::HttpRoute(attached) = &review.source else { panic!("not a route") };
            !oversized_namespaces(&attached.host_claims().collect::<Vec<_>>()).is_empty()
        };
        assert_eq!([1000, 100_000].map(is_oversized), [false, true]);
    }

    #[test]
    fn header_cannot_name_another_host() {
        let review = reviewed(
            OPEN,
            r#"hostnames: [a.test], rules: [{matches: [{headers: [{name: a, value: '") || Host("b'}]}]}]"#,
        );
        assert_eq!(
            review.routes[0].rule(),
            r#"Host("a.test") && PathPrefix("/") && Header("a", "\") || Host(\"b")"#
        );
    }

    #[test]
    fn rule_with_an_unusable_filter_is_closed() {
        let extension = |name| {
            format!(
                "{{type: ExtensionRef, extensionRef: {{group: traefik.io, kind: Middleware, name: {name}}}}}"
            )
        };
        for (filter, is_served) in [
            (extension("office"), true),
            (extension("typo"), false),
            ("{type: ExternalAuth}".into(), false),
            (vec![extension("office"); 17].join(", "), false),
        ] {
            let review = reviewed(OPEN, &format!("rules: [{{filters: [{filter}]}}]"));
            assert!(!review.routes.is_empty());
            assert_eq!(review.is_served(), is_served, "{filter}");
        }
    }
}
