//! Finds the hosts that need a certificate, and the objects that Traefik gets for certificates, redirects and challenges.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Result;
use castrum_kube_api::faults::SERVICE_LABEL;
use castrum_kube_api::https::{CERTIFICATE_ANNOTATION, REDIRECT_ANNOTATION, unsupported_name};
use castrum_kube_api::ingress::{ENTRY_POINTS_ANNOTATION, MATCHER_ANNOTATION, paths, rules};
use itertools::Itertools as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::Ingress;
use kube::ResourceExt as _;
use serde_json::{from_value, json};

use super::{CHALLENGE_PATH, CHALLENGE_PORT, Challenge, Config, Desired, Host, NAMESPACE};
use crate::ingress::admission::{Hosts, MIDDLEWARES_ANNOTATION, PRIORITIES, PRIORITY_ANNOTATION, Review};
use crate::ingress::certificates::Certificate;
use crate::ingress::collections::Item;

const UNUSABLE_SECRET: &str =
    "the TLS Secret that its Ingress names has no valid one: fill the Secret, or remove it from the Ingress";

/// The results of admission.
pub struct Admitted<'a> {
    pub hosts: &'a Hosts,
    pub reviews: &'a [Review],
    /// The tenants' certificates that Traefik gets.
    pub served: &'a [Arc<Certificate>],
}

/// The objects that Traefik gets in addition to the tenants'.
#[derive(Default)]
pub struct Additions {
    pub ingresses: Vec<Ingress>,
    pub secrets: Vec<Item>,
    pub service: Option<Item>,
    pub endpoints: Option<Item>,
    /// `None` without an `https` section.
    pub desired: Option<Arc<Desired>>,
}

/// One admitted path, and the Ingress that declares it.
struct Route<'a> {
    admitted: &'a Ingress,
    source: &'a Ingress,
}

impl Route<'_> {
    /// `None` also for the route of another ACME client, which needs neither a certificate nor a redirect.
    fn host(&self) -> Option<String> {
        let rule = rules(self.admitted).next()?;
        let is_challenge =
            paths(rule).filter_map(|path| path.path.as_ref()).any(|path| path.starts_with(CHALLENGE_PATH));
        if is_challenge { None } else { rule.host.clone() }
    }

    fn opts_out(&self, annotation: &str) -> bool {
        self.source.annotations().get(annotation).is_some_and(|value| value == "false")
    }

    /// A copy for port 80 that ranks just above the original. The stack defines the middleware.
    fn redirect(&self) -> Option<Ingress> {
        let options = self.admitted.annotations();
        let is_http_only =
            options.get(ENTRY_POINTS_ANNOTATION).is_some_and(|names| !names.contains("websecure"));
        if is_http_only || self.opts_out(REDIRECT_ANNOTATION) {
            return None;
        }

        let priority: i64 = options.get(PRIORITY_ANNOTATION)?.parse().ok()?;
        let mut copy = self.admitted.clone();
        copy.metadata.name = Some(format!("{}_redirect", copy.name_any()));
        copy.annotations_mut().retain(|key, _| key == MATCHER_ANNOTATION);
        copy.annotations_mut().extend([
            (PRIORITY_ANNOTATION.to_owned(), (priority + 1).to_string()),
            (ENTRY_POINTS_ANNOTATION.to_owned(), "web".to_owned()),
            (MIDDLEWARES_ANNOTATION.to_owned(), "to-https@file".to_owned()),
        ]);
        Some(copy)
    }
}

/// The names with which a certificate covers `host`.
fn covering_names(host: &str) -> [String; 2] {
    [host.to_owned(), format!("*.{}", host.split_once('.').unwrap_or_default().1)]
}

/// The hosts of `routes` for which `ingress` names a Secret, even a missing one. An entry without hosts applies to all.
fn hosts_with_secret(ingress: &Ingress, routes: &[Route<'_>]) -> Vec<String> {
    let mut listed: BTreeSet<&String> = BTreeSet::new();
    let mut lists_all = false;
    let entries = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
    for entry in entries.filter(|entry| entry.secret_name.is_some()) {
        lists_all |= entry.hosts.is_none();
        listed.extend(entry.hosts.iter().flatten());
    }

    let hosts = routes.iter().filter_map(Route::host);
    hosts.filter(|host| lists_all || covering_names(host).iter().any(|name| listed.contains(name))).collect()
}

impl Admitted<'_> {
    /// When the last of the host's own certificates expires.
    /// Another tenant's certificate does not count, or a self-signed wildcard would keep a host from getting one.
    fn own_expiry(&self, host: &str, namespace: &str) -> Option<Timestamp> {
        let names = covering_names(host);
        let own = self.served.iter().filter(|certificate| {
            let is_own = certificate.namespace == namespace || self.hosts.is_sharing(&certificate.namespace);
            is_own && names.iter().any(|name| certificate.names.contains(name))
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
    pub fn additions(
        &self,
        config: &Config,
        stored: &[Arc<Certificate>],
        now: Timestamp,
    ) -> Result<Additions> {
        let mut additions = Additions::default();
        let Some(settings) = config.settings.clone() else { return Ok(additions) };
        let ordered = stored.iter().filter(|certificate| certificate.namespace == NAMESPACE);
        let mut unused: BTreeMap<_, _> = ordered.map(|each| (each.secret.key.1.clone(), each)).collect();

        let mut with_secret = BTreeSet::new();
        let mut all_routes = Vec::new();
        for Review { ingress, admitted, .. } in self.reviews {
            let routes: Vec<_> =
                admitted.iter().map(|admitted| Route { admitted, source: ingress }).collect();
            with_secret.extend(hosts_with_secret(ingress, &routes));
            all_routes.extend(routes.into_iter().filter_map(|route| Some((route.host()?, route))));
        }

        let mut hosts = Vec::new();
        for (name, routes) in all_routes.into_iter().into_group_map() {
            let owner = self.hosts.owners.get(&name).cloned();
            let namespace = owner.or_else(|| routes[0].source.namespace()).unwrap_or_default();
            let own_expiry = self.own_expiry(&name, &namespace);
            let needs_certificate = own_expiry.is_none_or(|end| end <= now);
            // An expired one keeps the redirect, or clients would send their passwords in plain text without a warning.
            let mut has_certificate = own_expiry.is_some();

            if needs_certificate && !routes.iter().any(|route| route.opts_out(CERTIFICATE_ANNOTATION)) {
                // It stays in use until another CA or the host's own Secret provides a successor.
                let certificate = unused.remove(&name);
                if let Some(certificate) = certificate {
                    additions.serve(certificate)?;
                    has_certificate = true;
                }

                let current = certificate.filter(|each| each.acme_server.as_ref() == Some(&settings.server));
                let obstacle = if with_secret.contains(&name) {
                    Some(UNUSABLE_SECRET)
                } else {
                    unsupported_name(&name, &settings.server)
                };
                hosts.push(Host {
                    shadowed_by: self.shadowing_secret(&name),
                    name,
                    namespace,
                    obstacle,
                    issued: current.map(|each| each.validity.clone()),
                });
            }
            if has_certificate {
                additions.ingresses.extend(routes.iter().filter_map(Route::redirect));
            }
        }

        hosts.sort_by(|a, b| a.name.cmp(&b.name));
        // Until it expires, a certificate spares a returning host a new order.
        unused.retain(|_, certificate| certificate.validity.end < now);
        additions.desired =
            Some(Arc::new(Desired { settings, hosts, obsolete: unused.into_keys().collect() }));
        Ok(additions)
    }
}

impl Additions {
    fn serve(&mut self, certificate: &Certificate) -> Result<()> {
        let name = &certificate.secret.key.1;
        self.secrets.push(certificate.secret.clone());
        self.ingresses.push(from_value(json!({
            "metadata": { "name": name, "namespace": NAMESPACE },
            "spec": { "tls": [{ "secretName": name }] },
        }))?);
        Ok(())
    }

    /// Routes the challenge to this master. A Traefik that gets the route thus uses a master that runs and has the answer.
    pub fn route_challenge(&mut self, challenge: &Challenge, config: &Config) -> Result<()> {
        let name = "challenge";
        let mut metadata = json!({ "name": name, "namespace": NAMESPACE, "labels": { SERVICE_LABEL: name } });
        let ports = json!([{ "name": "http", "port": CHALLENGE_PORT }]);

        self.service =
            Item::new::<Service>(&from_value(json!({ "metadata": metadata, "spec": { "ports": ports } }))?);
        self.endpoints = Item::new::<EndpointSlice>(&from_value(json!({
            "metadata": metadata,
            "addressType": "IPv4",
            "ports": ports,
            "endpoints": [{ "addresses": [config.address], "conditions": { "ready": true, "serving": true } }],
        }))?);

        let backend = json!({ "service": { "name": name, "port": { "name": "http" } } });
        let path = json!({ "path": challenge.path, "pathType": "Exact", "backend": backend });
        metadata["annotations"] = json!({ PRIORITY_ANNOTATION: PRIORITIES.to_string() });
        self.ingresses.push(from_value(json!({
            "metadata": metadata,
            "spec": { "rules": [{ "host": challenge.host, "http": { "paths": [path] } }] },
        }))?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD as BASE64;
    use castrum_kube_api::access_rules::ServiceRules;
    use castrum_kube_api::hosts::Owners;

    use super::*;
    use crate::api::from_yaml;
    use crate::ingress::https::schedule::Ledger;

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
        let hosts = Hosts::assign(Owners::new(), std::slice::from_ref(&ingress), Vec::new());
        let reviews = [hosts.review(ingress, &ServiceRules::new())];
        let served: Vec<_> = stored.iter().filter(|each| each.namespace != NAMESPACE).cloned().collect();

        let admitted = Admitted { hosts: &hosts, reviews: &reviews, served: &served };
        let additions = admitted.additions(&config(), stored, Timestamp::now()).unwrap();
        let desired = additions.desired.unwrap();

        let orders = desired.hosts.iter().filter(|host| host.obstacle.is_none() && host.issued.is_none());
        let objects = additions
            .ingresses
            .iter()
            .map(|each| if each.name_any() == "a.test" { "serve" } else { "redirect" });
        let problems = Ledger::default().problems(&desired.hosts, Timestamp::now());
        let warnings = problems.iter().filter(|problem| problem.message.contains("the Secret rival/"));
        orders.map(|_| "order").chain(objects).chain(warnings.map(|_| "warn")).collect()
    }

    #[test]
    fn host_is_redirected_once_it_has_a_certificate() {
        let stored = [certificate(NAMESPACE, "a.test", "ca")];
        assert_eq!(effects("", "", &[]), ["order"]);
        assert_eq!(effects("", "", &stored), ["serve", "redirect"]);
        assert_eq!(effects("castrum.internal/https-redirect: 'false'", "", &stored), ["serve"]);
        assert!(effects("castrum.internal/https-certificate: 'false'", "", &stored).is_empty());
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
        assert!(effects("", "{secretName: pending}", &[]).is_empty());
        assert_eq!(effects("", "{secretName: other, hosts: [b.test]}", &[]), ["order"]);
        assert_eq!(effects("", "", &[certificate("shop", "*.test", "ca")]), ["redirect"]);
        assert_eq!(effects("", "", &[certificate("rival", "*.test", "ca")]), ["order"]);
    }

    #[test]
    fn foreign_certificate_with_the_exact_name_is_reported() {
        let stored = |name: &str| [certificate(NAMESPACE, "a.test", "ca"), certificate("rival", name, "ca")];
        assert_eq!(effects("", "", &stored("a.test")), ["serve", "redirect", "warn"]);
        assert_eq!(effects("", "", &stored("*.test")), ["serve", "redirect"]);
    }

    #[test]
    fn redirect_ranks_below_the_closed_route_for_its_path() {
        let hosts = Hosts::assign(Owners::new(), &[], Vec::new());
        let reviews = ["", "nginx.ingress.kubernetes.io/auth-type: basic"].map(|annotation| {
            let ingress = from_yaml(&format!(
                "metadata: {{name: web, namespace: shop, annotations: {{{annotation}}}}}\n\
                 spec: {{rules: [{{host: a.test, http: {{paths: [{{path: /, pathType: Prefix, backend: {{}}}}]}}}}]}}"
            ));
            hosts.review(Arc::new(ingress), &ServiceRules::new())
        });

        let open = Route { admitted: &reviews[0].admitted[0], source: &reviews[0].ingress };
        let priority = |route: &Ingress| route.annotations()[PRIORITY_ANNOTATION].parse::<i64>().unwrap();
        let closed = hosts.closed_routes(&reviews).iter().map(priority).min().unwrap();
        assert!(priority(&open.redirect().unwrap()) < closed);
    }

    #[test]
    fn challenge_gets_a_route_with_a_backend() {
        let mut additions = Additions::default();
        additions.route_challenge(&from_yaml("{host: a.test, path: /a, answer: b}"), &config()).unwrap();
        assert!(additions.service.is_some() && additions.endpoints.is_some());
        assert_eq!(additions.ingresses[0].annotations()[PRIORITY_ANNOTATION], "1000000");
    }
}
