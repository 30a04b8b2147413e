//! The gateway between Traefik on the ingress nodes and the API.
//!
//! Traefik lists all Secrets that it may read, and trusts every object. So the gateway reviews the tenants' Ingresses,
//! `HTTPRoutes` and Middlewares, and serves Traefik objects of its own making, with only the Secrets that those need.
//! No request of an ingress node reaches the API. See `docs/design/network.md`.

mod admission;
mod args;
mod backends;
mod certificates;
mod closed_paths;
mod collections;
mod custom;
mod gateway_api;
mod https;
mod ingresses;
mod limits;
mod middlewares;
mod outcome;
mod review;
mod route;
mod traefik;
mod traefik_objects;

#[cfg(test)]
#[path = "../../rendered.rs"]
mod rendered;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Result;
use castrum_kube_api::hosts::{
    CERTIFICATES_KEY, DECLARED_NAME, HOSTS_KEY, RECORD_NAME, declared_hosts, recorded_owners,
};
use castrum_kube_api::ingress::{PROBLEMS_NAME, is_built_in};
use castrum_kube_runtime::api::{self, SYSTEM_NAMESPACE};
use castrum_kube_runtime::controller::{Cache, Controller, RESYNC};
use castrum_kube_runtime::events::Warnings;
use castrum_kube_runtime::public_agents::{PublicAgents, Settings};
use castrum_kube_runtime::server;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::jiff::Timestamp;
use kube::{Api, Client, ResourceExt};
use serde::Deserialize;

use admission::{Hosts, Reserved};
pub use args::Args;
use args::read_json;
use backends::{Backend, Backends};
use certificates::{Certificate, Selection};
use collections::{Collections, Item};
use gateway_api::attachment::{Gateways, Namespaces};
use gateway_api::types::{Gateway, GatewayClass, HttpRoute};
use https::config::{self, Challenge};
use https::routes::{Admitted, ChallengeRoutes};
use limits::host_claims;
use middlewares::{Declared, Middlewares, Passwords};
use outcome::Outcome;
use review::{Problem, Reason, References, Review};

const PORT: u16 = 6445;
/// With the value `true`, a namespace may use every host.
const SHARED_HOSTS_LABEL: &str = "castrum.internal/allow-shared-hosts";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Grants {
    reserved_hosts: Reserved,
    auth_addresses: Vec<String>,
}

/// The uses that routes have for a Secret.
#[derive(Clone, PartialEq)]
enum UsableSecret {
    Certificate(Arc<Certificate>),
    Passwords(Passwords),
}

impl UsableSecret {
    fn new(secret: &Secret) -> Option<Self> {
        let certificate = Certificate::from_secret(secret).map(Arc::new).map(Self::Certificate);
        certificate.or_else(|| Passwords::from_secret(secret).map(Self::Passwords))
    }
}

struct Caches {
    challenges: Cache<Challenge>,
    records: Cache<ConfigMap>,
    namespaces: Cache<(String, BTreeMap<String, String>)>,
    secrets: Cache<UsableSecret>,
    services: Cache<Arc<Backend>>,
    endpoints: Cache<Item>,
    ingresses: Cache<Arc<Ingress>>,
    middlewares: Cache<Arc<Declared>>,
    classes: Cache<Arc<GatewayClass>>,
    gateways: Cache<Arc<Gateway>>,
    http_routes: Cache<Arc<HttpRoute>>,
}

impl Caches {
    fn watch(controller: &Controller, client: &Client) -> Self {
        Self {
            challenges: controller.watch(api::config_maps(client), "", Challenge::from_record),
            records: controller.watch(api::config_maps(client), "", |map| {
                [RECORD_NAME, DECLARED_NAME, PROBLEMS_NAME]
                    .contains(&map.name_any().as_str())
                    .then(|| map.clone())
            }),
            namespaces: controller.watch_all(client, |namespace: &Namespace| {
                Some((namespace.name_any(), namespace.labels().clone()))
            }),
            // Helm stores each revision of a release in a large Secret.
            secrets: controller.watch(Api::all(client.clone()), "owner!=helm", UsableSecret::new),
            services: controller.watch_all(client, Backend::from_service),
            endpoints: controller.watch_all(client, backends::endpoints),
            ingresses: controller.watch_all(client, |ingress: &Ingress| {
                is_built_in(ingress).then(|| Arc::new(ingress.clone()))
            }),
            middlewares: controller.watch_all(client, |each| Some(Arc::new(Declared::new(each)))),
            classes: controller.watch_all(client, |each: &GatewayClass| Some(Arc::new(each.clone()))),
            gateways: controller.watch_all(client, |each: &Gateway| Some(Arc::new(each.clone()))),
            http_routes: controller.watch_all(client, |each: &HttpRoute| Some(Arc::new(each.clone()))),
        }
    }

    fn record(&self, name: &str) -> Result<Option<ConfigMap>> {
        Ok(self.records.list()?.into_iter().find(|record| record.name_any() == name))
    }
}

/// The tenants' objects after their review.
struct Admission {
    /// The record from which the owners were derived.
    record: Option<ConfigMap>,
    hosts: Hosts,
    backends: Backends,
    gateways: Gateways,
    /// The oldest first.
    reviews: Vec<Review>,
    /// Of all namespaces, even if no route names them.
    certificates: Vec<Arc<Certificate>>,
}

impl Admission {
    fn new(caches: &Caches, grants: Grants) -> Result<Self> {
        let namespaces: Namespaces = caches.namespaces.list()?.into_iter().collect();
        let ingresses = caches.ingresses.list()?;
        let gateways = Gateways::new(caches.classes.list_custom()?, caches.gateways.list_custom()?);
        let attach = |route| Arc::new(gateways.attach(route, &namespaces));
        let http_routes: Vec<_> = caches.http_routes.list_custom()?.into_iter().map(attach).collect();

        let mut claims: Vec<_> = ingresses.iter().flat_map(|ingress| host_claims(ingress)).collect();
        claims.extend(http_routes.iter().flat_map(|route| route.host_claims()));
        let sharing = namespaces
            .iter()
            .filter(|(_, labels)| labels.get(SHARED_HOSTS_LABEL).is_some_and(|value| value == "true"));
        let sharing = sharing.map(|(name, _)| name.clone()).collect();
        let record = caches.record(RECORD_NAME)?;
        let recorded = recorded_owners(record.as_ref(), HOSTS_KEY);
        let declared_hosts = declared_hosts(caches.record(DECLARED_NAME)?.as_ref());
        let hosts =
            Hosts::assign(recorded, &claims, sharing, grants.reserved_hosts).with_declared(&declared_hosts);

        let mut certificates = Vec::new();
        let mut passwords = Vec::new();
        for secret in caches.secrets.list()? {
            match secret {
                UsableSecret::Certificate(certificate) => certificates.push(certificate),
                UsableSecret::Passwords(hashes) => passwords.push(hashes),
            }
        }

        let backends = Backends::new(caches.services.list()?);
        let declared = caches.middlewares.list_custom()?;
        let middlewares = Middlewares::new(declared, passwords, &backends, &grants.auth_addresses);
        let service_rules = backends.access_rules();
        let references = References { hosts: &hosts, backends: &backends, service_rules, middlewares };
        let mut reviews: Vec<_> = gateways.reviews().collect();
        reviews.extend(ingresses.iter().map(|ingress| ingresses::review(ingress, &references)));
        reviews.extend(http_routes.iter().map(|route| gateway_api::routes::review(route, &references)));
        reviews.sort_by_key(|review| review.source.metadata().creation_timestamp.clone());
        review::report_duplicates(&mut reviews);

        Ok(Self { record, hosts, backends, gateways, reviews, certificates })
    }

    fn select_certificates(&self) -> Selection {
        let named: BTreeSet<_> = self.reviews.iter().flat_map(|review| &review.secrets).collect();
        let candidates =
            self.certificates.iter().filter(|certificate| named.contains(&certificate.secret.key));
        let recorded = recorded_owners(self.record.as_ref(), CERTIFICATES_KEY);
        Selection::new(recorded, candidates.cloned().collect(), &self.hosts)
    }

    /// Gives Traefik its objects. Returns the work for the gateway that orders certificates.
    fn publish(
        &self,
        caches: &Caches,
        selection: &Selection,
        config: &config::Config,
        collections: &Collections,
    ) -> Result<Option<Arc<config::Desired>>> {
        let endpoints = caches.endpoints.list()?;
        let challenge = match caches.challenges.list()?.pop() {
            Some(challenge) => ChallengeRoutes::new(&challenge, config)?,
            None => ChallengeRoutes::default(),
        };
        let admitted = Admitted { hosts: &self.hosts, reviews: &self.reviews, served: &selection.served };
        let added = admitted.additions(config, &self.certificates, Timestamp::now());

        let mut configuration = traefik::Configuration::default();
        configuration.add_routes(SYSTEM_NAMESPACE, "challenge", &challenge.routes);
        configuration.add_routes(SYSTEM_NAMESPACE, "fallbacks", &self.hosts.fallbacks());
        for review in &self.reviews {
            let routes = [added.redirects(review), review.routes.clone()].concat();
            configuration.add_routes(&review.namespace, &review.router_name(), &routes);
        }
        for certificate in selection.served.iter().chain(&added.certificates) {
            configuration.add_certificate(certificate);
        }

        collections.publish::<Service>(self.backends.services().chain(challenge.service));
        collections.publish::<EndpointSlice>(endpoints.into_iter().chain(challenge.endpoints));
        configuration.publish(collections);
        Ok(added.desired)
    }

    fn into_outcome(mut self, caches: &Caches, selection: Selection) -> Result<Outcome> {
        let mut certificate_problems = BTreeMap::new();
        for Review { secrets, problems, .. } in &mut self.reviews {
            for secret in &*secrets {
                let Some(note) = selection.problem(secret, Timestamp::now()) else { continue };
                problems.insert(Problem::new(Reason::CertificateUnusable, &note));
                certificate_problems.insert(secret.clone(), note);
            }
        }

        let has_gateway_api = caches.classes.list().is_ok() && caches.gateways.list().is_ok();
        Ok(Outcome {
            owners_record: self.record,
            problems_record: caches.record(PROBLEMS_NAME)?,
            owners: [self.hosts.owners, selection.owners],
            reviews: self.reviews,
            certificate_problems,
            gateways: has_gateway_api.then_some(self.gateways),
        })
    }
}

pub async fn run(args: Args) -> Result<()> {
    let client = api::client().await?;
    let collections = Arc::new(Collections::default());
    let (send_outcome, last_outcome) = tokio::sync::watch::channel(None);
    let (send_desired, updates) = tokio::sync::watch::channel(None);

    // Routes must follow the endpoints even while a webhook delays every write, so another controller does the writes.
    let reader = Controller::default();
    let writer = Controller::default();
    let caches = Caches::watch(&reader, &client);
    let public_agents = PublicAgents::watch(&writer, &client);

    let publish = async || {
        let admission = Admission::new(&caches, read_json(&args.grants)?)?;
        let selection = admission.select_certificates();
        let desired = admission.publish(&caches, &selection, &read_json(&args.https)?, &collections)?;
        send_desired.send_replace(desired);

        send_outcome.send_replace(Some(Arc::new(admission.into_outcome(&caches, selection)?)));
        writer.trigger().notify_one();
        Ok(())
    };

    let events = Warnings::new(client.clone(), "castrum.internal/ingress");
    let write = async {
        loop {
            writer.wait_for_change(RESYNC).await;
            let outcome = last_outcome.borrow().clone();
            let addresses = public_agents.addresses(&Settings::read(&args.settings)?);
            if let (Some(outcome), Ok(addresses)) = (outcome, addresses) {
                outcome.write(&client, &events, &addresses).await;
            }
        }
    };

    tokio::select! {
        result = reader.run(publish) => result,
        result = write => result,
        result = https::orders::run(&client, &args, updates) => result,
        result = https::answer_challenges(caches.challenges.clone()) => result,
        result = server::serve(&client, &args.tls, PORT, collections.router()) => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_renders_the_files_of_the_gateway() {
        let file = |name| rendered::live_file("ingress-gateway", name);

        let https: config::Config = serde_json::from_str(&file("https.json")).unwrap();
        assert_eq!((https.node.as_str(), https.address.as_str()), ("masters-1", "192.0.2.1"));
        assert_eq!(https.settings.unwrap().email, "ops@example.org");

        let grants: Grants = serde_json::from_str(&file("grants.json")).unwrap();
        assert!(grants.auth_addresses.is_empty());

        let public_agents: Settings = api::from_yaml(&file("public-agents.yaml"));
        assert_eq!(public_agents.nodes["agents-1"], "192.0.2.2");
    }
}
