//! Finds the hosts that need a certificate, and the routes that Traefik gets for redirects and challenges.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Result;
use castrum_kube_api::faults::SERVICE_LABEL;
use castrum_kube_api::hosts::ANY_HOST;
use castrum_kube_api::https::{CERTIFICATE_ANNOTATION, REDIRECT_ANNOTATION, unsupported_name};
use itertools::Itertools as _;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::jiff::Timestamp;
use serde_json::{from_value, json};

use super::config::{CHALLENGE_PATH, CHALLENGE_PORT, Challenge, Config, Desired, Host, NAMESPACE};
use crate::admission::{Hosts, wildcard};
use crate::backends::ServiceRef;
use crate::certificates::Certificate;
use crate::collections::Item;
use crate::review::Review;
use crate::route::{Action, Forward, HTTP, HTTPS, PUBLIC_ENTRY_POINTS, PathMatch, Rank, Route};

const UNUSABLE_SECRET: &str = "the TLS Secret that its Ingress or Gateway names has no valid one: \
                               fill the Secret, or remove the reference to it";

/// The results of admission.
pub struct Admitted<'a> {
    pub hosts: &'a Hosts,
    pub reviews: &'a [Review],
    /// The tenants' certificates that Traefik gets.
    pub served: &'a [Arc<Certificate>],
}

/// The effects of the `https` section, and of the routes' own certificates.
#[derive(Default)]
pub struct Additions {
    /// The ordered certificates that Traefik gets.
    pub certificates: Vec<Arc<Certificate>>,
    /// The hosts that have a certificate, or are meant to get one.
    secured: BTreeSet<String>,
    /// The hosts for which the `https` section cannot provide a certificate. Only their logins are redirected.
    uncertifiable: BTreeSet<String>,
    /// `None` without an `https` section.
    pub desired: Option<Arc<Desired>>,
}

/// The route of another ACME client needs neither a certificate nor a redirect.
fn secure_routes(review: &Review) -> impl Iterator<Item = &Route> {
    review.routes.iter().filter(|route| {
        let is_challenge = route.path.text().starts_with(CHALLENGE_PATH);
        route.entry_point == HTTPS && route.forward().is_some() && !is_challenge
    })
}

impl Admitted<'_> {
    /// When the last certificate for `host` from one of the `trusted` namespaces expires.
    /// Another tenant's certificate does not count, or a self-signed wildcard would keep a host from getting one.
    fn own_expiry(&self, host: &str, trusted: &[&String]) -> Option<Timestamp> {
        let names = [Some(host.to_owned()), wildcard(host)];
        let own = self.served.iter().filter(|certificate| {
            let is_own =
                trusted.contains(&&certificate.namespace) || self.hosts.is_sharing(&certificate.namespace);
            is_own && names.iter().flatten().any(|name| certificate.names.contains(name))
        });
        own.map(|certificate| certificate.validity.end).max()
    }

    /// Only the exact name competes with an ordered certificate. The Secret is not withdrawn: a tenant could then break
    /// another's site by using a spare name of its certificate as a host.
    fn shadowing_secret(&self, host: &str) -> Option<String> {
        let certificate = self.served.iter().find(|each| each.names.contains(host))?;
        Some(format!("{}/{}", certificate.namespace, certificate.secret.key.1))
    }

    /// `stored` has the certificates of all namespaces.
    pub fn additions(&self, config: &Config, stored: &[Arc<Certificate>], now: Timestamp) -> Additions {
        let mut additions = Additions::default();
        let ordered = stored.iter().filter(|certificate| certificate.namespace == NAMESPACE);
        let mut unused: BTreeMap<_, _> = ordered.map(|each| (each.secret.key.1.clone(), each)).collect();

        let uses = self
            .reviews
            .iter()
            .flat_map(|review| secure_routes(review).map(move |route| (&route.host, review)));
        let mut hosts = Vec::new();
        for (name, users) in uses.into_group_map() {
            let namespace = self.hosts.owners.get(name).unwrap_or(&users[0].namespace);
            let named: Vec<_> =
                users.iter().filter_map(|review| review.hosts_with_secret.get(name)).collect();
            let own_expiry = self.own_expiry(name, &[&named[..], &[namespace]].concat());
            // Without a valid certificate, clients get an error instead of sending their passwords in plain text.
            if own_expiry.is_some() || users.iter().any(|review| review.asks_for_tls(name)) {
                additions.secured.insert(name.clone());
            }

            let Some(settings) = &config.settings else { continue };
            let has_valid_certificate = own_expiry.is_some_and(|end| end > now);
            if has_valid_certificate || users.iter().any(|review| review.opts_out(CERTIFICATE_ANNOTATION)) {
                continue;
            }

            // It stays in use until another CA or the host's own Secret provides a successor.
            let certificate = unused.remove(name);
            additions.certificates.extend(certificate.cloned());
            let unsupported = unsupported_name(name, &settings.server);
            if certificate.is_some() || unsupported.is_none() {
                additions.secured.insert(name.clone());
            } else {
                additions.uncertifiable.insert(name.clone());
            }

            if name != ANY_HOST {
                let current = certificate.filter(|each| each.acme_server.as_ref() == Some(&settings.server));
                hosts.push(Host {
                    shadowed_by: self.shadowing_secret(name),
                    name: name.clone(),
                    namespace: namespace.clone(),
                    obstacle: if named.is_empty() { unsupported } else { Some(UNUSABLE_SECRET) },
                    issued: current.map(|each| each.validity.clone()),
                });
            }
        }

        hosts.sort_by(|a, b| a.name.cmp(&b.name));
        // Until it expires, a certificate spares a returning host a new order.
        unused.retain(|_, certificate| certificate.validity.end < now);
        let obsolete = unused.into_keys().collect();
        additions.desired =
            config.settings.clone().map(|settings| Arc::new(Desired { settings, hosts, obsolete }));
        additions
    }
}

impl Additions {
    /// A copy for port 80 of each route that is meant for HTTPS. It replaces an equal route there.
    pub fn redirects(&self, review: &Review) -> Vec<Route> {
        if review.opts_out(REDIRECT_ANNOTATION) {
            return Vec::new();
        }

        let redirect = |route: &Route| {
            let forward = Forward { redirects_to_https: true, ..route.forward()?.clone() };
            let action = Action::Forward(Arc::new(forward));
            Some(Route { entry_point: HTTP.to_owned(), action, ..route.clone() })
        };
        let needs_https = |route: &&Route| {
            let has_login = route.forward().is_some_and(Forward::has_login);
            self.secured.contains(&route.host) || (has_login && self.uncertifiable.contains(&route.host))
        };
        secure_routes(review).filter(needs_https).filter_map(redirect).collect()
    }
}

/// Routes a challenge to this master. A Traefik that gets the routes thus uses a master that runs and has the answer.
#[derive(Default)]
pub struct ChallengeRoutes {
    pub routes: Vec<Route>,
    pub service: Option<Item>,
    pub endpoints: Option<Item>,
}

impl ChallengeRoutes {
    pub fn new(challenge: &Challenge, config: &Config) -> Result<Self> {
        let name = "challenge";
        let metadata = json!({ "name": name, "namespace": NAMESPACE, "labels": { SERVICE_LABEL: name } });
        let ports = json!([{ "name": "http", "port": CHALLENGE_PORT }]);
        let service: Service = from_value(json!({ "metadata": metadata, "spec": { "ports": ports } }))?;
        let endpoints: EndpointSlice = from_value(json!({
            "metadata": metadata,
            "addressType": "IPv4",
            "ports": ports,
            "endpoints": [{ "addresses": [config.address], "conditions": { "ready": true, "serving": true } }],
        }))?;

        let backend = ServiceRef::new(NAMESPACE, name, IntOrString::Int(CHALLENGE_PORT.into()));
        let forward = Arc::new(Forward::new(Vec::new(), vec![backend]));
        let routes = PUBLIC_ENTRY_POINTS.map(|entry_point| Route {
            entry_point: entry_point.to_owned(),
            host: challenge.host.clone(),
            path: PathMatch::Exact(challenge.path.clone()),
            conditions: Vec::new(),
            rank: Rank::TOP,
            action: Action::AnswerChallenge(Arc::clone(&forward)),
        });
        Ok(Self { routes: routes.into(), service: Item::new(&service), endpoints: Item::new(&endpoints) })
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD as BASE64;
    use castrum_kube_runtime::api::from_yaml;
    use k8s_openapi::api::networking::v1::Ingress;

    use super::*;
    use crate::https::schedule::Ledger;
    use crate::ingresses::tests::{assign, review_all};

    fn config() -> Config {
        from_yaml("{node: m, address: 10.0.0.1, settings: {email: e, server: ca, caCertificates: []}}")
    }

    fn certificate(namespace: &str, name: &str, server: &str) -> Arc<Certificate> {
        let issued = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        let [chain, key] =
            [issued.cert.pem(), issued.signing_key.serialize_pem()].map(|pem| BASE64.encode(pem));
        let secret = from_yaml(&format!(
            "metadata: {{name: '{name}', namespace: {namespace}, annotations: {{castrum.internal/acme-server: {server}}}}}\n\
             data: {{tls.crt: {chain}, tls.key: {key}}}"
        ));
        Arc::new(Certificate::from_secret(&secret).unwrap())
    }

    /// The effects on the host `a.test` of the namespace `shop`, which also has the path of a foreign challenge.
    fn effects(annotations: &str, tls: &str, stored: &[Arc<Certificate>]) -> Vec<&'static str> {
        let ingress: Arc<Ingress> = Arc::new(from_yaml(&format!(
            "metadata: {{name: web, namespace: shop, annotations: {{{annotations}}}}}\n\
             spec: {{tls: [{tls}], rules: [{{host: a.test, http: {{paths: [{{path: /, pathType: Prefix, backend: {{}}}}, \
             {{path: {CHALLENGE_PATH}/a, pathType: Exact, backend: {{}}}}]}}}}]}}"
        )));
        let all = [ingress];
        let hosts = assign("{}", &all);
        let reviews = review_all("{}", &all);
        let served: Vec<_> = stored.iter().filter(|each| each.namespace != NAMESPACE).cloned().collect();

        let admitted = Admitted { hosts: &hosts, reviews: &reviews, served: &served };
        let additions = admitted.additions(&config(), stored, Timestamp::now());
        let desired = additions.desired.as_ref().unwrap();

        let orders = desired.hosts.iter().filter(|host| host.obstacle.is_none() && host.issued.is_none());
        let redirects = additions.redirects(&reviews[0]).into_iter().map(|_| "redirect");
        let objects = additions.certificates.iter().map(|_| "serve").chain(redirects);
        let problems = Ledger::default().problems(&desired.hosts, Timestamp::now());
        let warnings = problems.iter().filter(|problem| problem.message.contains("the Secret rival/"));
        orders.map(|_| "order").chain(objects).chain(warnings.map(|_| "warn")).collect()
    }

    #[test]
    fn host_is_redirected_even_before_it_has_a_certificate() {
        let stored = [certificate(NAMESPACE, "a.test", "ca")];
        assert_eq!(effects("", "", &[]), ["order", "redirect"]);
        assert_eq!(effects("", "", &stored), ["serve", "redirect"]);
        assert_eq!(effects("castrum.internal/https-redirect: 'false'", "", &stored), ["serve"]);
        assert!(effects("castrum.internal/https-certificate: 'false'", "", &stored).is_empty());
    }

    /// Whether port 80 redirects an Ingress of the namespace `shop` that has one path of `host`.
    fn is_redirected(config: &Config, host: &str, annotations: &str, tls: &str) -> bool {
        let all: [Arc<Ingress>; 1] = [Arc::new(from_yaml(&format!(
            "metadata: {{name: web, namespace: shop, annotations: {{{annotations}}}}}\n\
             spec: {{tls: [{tls}], rules: [{{host: '{host}', http: {{paths: [{{path: /, pathType: Prefix, backend: {{}}}}]}}}}]}}"
        )))];
        let hosts = assign("{}", &all);
        let reviews = review_all("{}", &all);
        assert!(reviews[0].is_served(), "{:?}", reviews[0].problems);

        let admitted = Admitted { hosts: &hosts, reviews: &reviews, served: &[] };
        !admitted.additions(config, &[], Timestamp::now()).redirects(&reviews[0]).is_empty()
    }

    #[test]
    fn tls_entry_redirects_without_an_https_section() {
        let without = Config { settings: None, ..config() };
        for (host, tls, expected) in [
            ("a.test", "", false),
            ("a.test", "{secretName: missing}", true),
            ("a.test", "{hosts: [a.test]}", true),
            ("a.test", "{secretName: other, hosts: [b.test]}", false),
            ("", "{secretName: any}", true),
        ] {
            assert_eq!(is_redirected(&without, host, "", tls), expected, "{host} {tls}");
        }
    }

    #[test]
    fn host_that_can_get_no_certificate_redirects_only_its_logins() {
        let through = |name: &str| {
            format!("traefik.ingress.kubernetes.io/router.middlewares: shop-{name}@kubernetescrd")
        };
        for host in ["intranet", "*.a.test", ""] {
            assert!(is_redirected(&config(), host, &through("login"), ""), "{host}");
            assert!(!is_redirected(&config(), host, &through("office"), ""), "{host}");
        }
    }

    #[test]
    fn expired_certificate_keeps_the_redirect() {
        let expired = |namespace: &str| {
            let mut stored = certificate(namespace, "a.test", "ca");
            Arc::get_mut(&mut stored).unwrap().validity.end = Timestamp::UNIX_EPOCH;
            [stored]
        };
        assert_eq!(effects("", "", &expired(NAMESPACE)), ["serve", "redirect"]);
        assert_eq!(effects("", "{secretName: a.test}", &expired("shop")), ["redirect"]);
        assert_eq!(effects("", "", &expired("shop")), ["order", "redirect"]);
    }

    #[test]
    fn certificate_of_a_former_ca_is_served_until_it_is_replaced() {
        assert_eq!(
            effects("", "", &[certificate(NAMESPACE, "a.test", "old")]),
            ["order", "serve", "redirect"]
        );
    }

    #[test]
    fn only_the_owner_s_secrets_prevent_an_order() {
        assert_eq!(effects("", "{secretName: pending}", &[]), ["redirect"]);
        assert_eq!(effects("", "{secretName: other, hosts: [b.test]}", &[]), ["order", "redirect"]);
        assert_eq!(effects("", "", &[certificate("shop", "*.test", "ca")]), ["redirect"]);
        assert_eq!(effects("", "", &[certificate("rival", "*.test", "ca")]), ["order", "redirect"]);
    }

    #[test]
    fn foreign_certificate_with_the_exact_name_is_reported() {
        let stored = |name: &str| [certificate(NAMESPACE, "a.test", "ca"), certificate("rival", name, "ca")];
        assert_eq!(effects("", "", &stored("a.test")), ["serve", "redirect", "warn"]);
        assert_eq!(effects("", "", &stored("*.test")), ["serve", "redirect"]);
    }

    #[test]
    fn challenge_gets_a_route_with_a_backend() {
        let added =
            ChallengeRoutes::new(&from_yaml("{host: a.test, path: /a, answer: b}"), &config()).unwrap();
        assert!(added.service.is_some() && added.endpoints.is_some());
        assert_eq!(added.routes[0].priority(), 1_000_000);
    }
}
