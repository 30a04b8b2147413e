//! The gateway between Traefik on the ingress nodes and the API.
//!
//! Traefik lists all Secrets that it may read, and trusts every Ingress. The gateway answers from its own caches, and shows
//! only admitted rules and the certificates that those name. No request of an ingress node reaches the API.

mod admission;
mod backends;
mod certificates;
mod closed_paths;
mod collections;
mod https;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use castrum_kube_api::hosts::{
    CERTIFICATES_KEY, HOSTS_KEY, Owners, RECORD_NAME, SHARED_HOSTS_SELECTOR, recorded_owners,
};
use castrum_kube_api::ingress::{backends, is_built_in, recorded_bytes};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, NodeStatus, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{
    Ingress, IngressClass, IngressLoadBalancerIngress, IngressLoadBalancerStatus, IngressStatus,
};
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client, ResourceExt};

use crate::api::{self, SYSTEM_NAMESPACE, ignore_race};
use crate::controller::{Controller, RESYNC};
use crate::events::{MAX_WARNINGS, Warnings};
use crate::public_agents::{Address, PublicAgents, Settings};
use crate::server;
use crate::status::describe;
use crate::tls::TlsFiles;
use admission::{Hosts, Review};
use backends::Backend;
use certificates::{Certificate, Selection};
use collections::{Collections, Item, Key};
use https::routes::Admitted;

const PORT: u16 = 6445;
/// The API refuses a `ConfigMap` of more than 1 MiB.
const MAX_RECORD_BYTES: usize = 1_000_000;

#[derive(clap::Args)]
pub struct Args {
    /// A YAML file with the addresses of the ingress nodes
    settings: PathBuf,
    /// A JSON file with the blueprint's `https` section
    #[arg(long)]
    https: PathBuf,
    #[command(flatten)]
    tls: TlsFiles,
}

fn own_ingress(ingress: &Ingress) -> Option<Arc<Ingress>> {
    is_built_in(ingress).then(|| Arc::new(ingress.clone()))
}

fn identity(object: &impl ResourceExt) -> ObjectMeta {
    ObjectMeta { name: Some(object.name_any()), namespace: object.namespace(), ..ObjectMeta::default() }
}

fn node_addresses(node: &Node) -> Option<Item> {
    let status = NodeStatus { addresses: node.status.as_ref()?.addresses.clone(), ..NodeStatus::default() };
    Item::new(&Node { metadata: identity(node), spec: None, status: Some(status) })
}

/// The namespace and name of each TLS Secret of an Ingress.
fn named_secrets(ingress: &Ingress) -> impl Iterator<Item = Key> {
    let entries = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
    entries.filter_map(|tls| Some((ingress.namespace(), tls.secret_name.clone()?)))
}

/// Traefik skips such a backend, through which a tenant could publish any address that an ingress node reaches.
fn external_name_refusal(ingress: &Ingress, external: &BTreeSet<&Key>) -> Option<String> {
    let mut names = backends(ingress).filter_map(|backend| Some(backend.service.as_ref()?.name.clone()));
    let name = names.find(|name| external.contains(&(ingress.namespace(), name.clone())))?;
    Some(format!(
        "the backend {name} is an ExternalName Service, which Traefik skips by default: use a Service with an EndpointSlice"
    ))
}

/// Removes the largest namespaces until the record fits, and returns them. If the write failed instead, an older Ingress
/// could take the new hosts of every namespace.
fn fit_record(parts: &mut [Owners; 2]) -> Vec<String> {
    let mut sizes: BTreeMap<String, usize> = BTreeMap::new();
    for (name, namespace) in parts.iter().flatten() {
        *sizes.entry(namespace.clone()).or_default() += recorded_bytes(name, namespace);
    }

    let mut total = 0;
    let mut omitted = Vec::new();
    let smallest_first: BTreeSet<_> = sizes.into_iter().map(|(namespace, size)| (size, namespace)).collect();
    for (size, namespace) in smallest_first {
        total += size;
        if total > MAX_RECORD_BYTES {
            omitted.push(namespace);
        }
    }

    for owners in parts {
        owners.retain(|_, namespace| !omitted.contains(namespace));
    }
    omitted
}

async fn publish_addresses(client: &Client, ingress: &Ingress, addresses: &[Address]) -> Result<()> {
    let entry = |Address { ip, hostname }: &Address| IngressLoadBalancerIngress {
        ip: ip.clone(),
        hostname: hostname.clone(),
        ports: None,
    };
    let desired: Vec<_> = addresses.iter().map(entry).collect();
    let current =
        ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref());
    if desired == current.unwrap_or_default() {
        return Ok(());
    }

    let status = IngressStatus { load_balancer: Some(IngressLoadBalancerStatus { ingress: Some(desired) }) };
    api::replace_status(client, &Ingress { status: Some(status), ..ingress.clone() }).await
}

/// The decisions of one pass.
struct Outcome {
    record: Option<ConfigMap>,
    /// Of the hosts, and of the names in certificates.
    owners: [Owners; 2],
    reviews: Vec<Review>,
}

impl Outcome {
    /// The write loses against that of another master, whose result the next pass then starts from.
    async fn record_owners(&self, client: &Client, events: &Warnings, record: &ConfigMap) -> Result<()> {
        let mut parts = self.owners.clone();
        for namespace in fit_record(&mut parts) {
            let note = format!(
                "the record is full, so an older Ingress can take the hosts of the namespace {namespace}: use wildcards there"
            );
            events.send(record, "RecordFull", note).await;
        }

        let mut updated = record.clone();
        for (key, owners) in [HOSTS_KEY, CERTIFICATES_KEY].into_iter().zip(&parts) {
            updated.data.get_or_insert_default().insert(key.to_owned(), serde_json::to_string(owners)?);
        }
        if updated == *record {
            return Ok(());
        }
        let api = Api::<ConfigMap>::namespaced(client.clone(), SYSTEM_NAMESPACE);
        Ok(ignore_race(api.replace(RECORD_NAME, &PostParams::default(), &updated).await)?)
    }

    /// Writes the owners, the status of each Ingress and its events.
    async fn write(&self, client: &Client, events: &Warnings, addresses: &[Address]) {
        if let Some(record) = &self.record
            && let Err(error) = self.record_owners(client, events, record).await
        {
            events.send(record, "UpdateFailed", describe(&error)).await;
        }

        // Without public agents, another controller may serve the Ingresses.
        if addresses.is_empty() {
            return;
        }
        for Review { ingress, admitted, refusals, .. } in &self.reviews {
            // external-dns must not publish a host that is not served.
            let addresses = if admitted.is_empty() { &[] } else { addresses };
            if let Err(error) = publish_addresses(client, ingress, addresses).await {
                events.send(&**ingress, "UpdateFailed", describe(&error)).await;
            }
            for note in refusals.iter().take(MAX_WARNINGS) {
                events.send(&**ingress, "RuleRefused", note.clone()).await;
            }
        }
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

    let records = Api::<ConfigMap>::namespaced(client.clone(), SYSTEM_NAMESPACE);
    let challenges = reader.watch(records.clone(), "", https::Challenge::from_record);
    let record = reader.watch(records, "", |map| (map.name_any() == RECORD_NAME).then(|| map.clone()));
    let ingresses = reader.watch(Api::all(client.clone()), "", own_ingress);
    let sharing = reader.watch(Api::all(client.clone()), SHARED_HOSTS_SELECTOR, |namespace: &Namespace| {
        Some(namespace.name_any())
    });
    // Helm stores each revision of a release in a large Secret.
    let secrets = reader.watch(Api::all(client.clone()), "owner!=helm", |secret| {
        Certificate::from_secret(secret).map(Arc::new)
    });
    let nodes = reader.watch(Api::all(client.clone()), "", node_addresses);
    let services = reader.watch(Api::all(client.clone()), "", Backend::from_service);
    let endpoints = reader.watch(Api::all(client.clone()), "", backends::endpoints);
    let classes = reader.watch(Api::<IngressClass>::all(client.clone()), "", Item::new);
    let public_agents = PublicAgents::watch(&writer, &client);

    let publish = async || {
        let record = record.list()?.pop();
        let ingresses = ingresses.list()?;
        let services = services.list()?;
        let service_rules = services
            .iter()
            .filter_map(|backend| Some((backend.service.key.clone(), backend.access_rule.clone()?)))
            .collect();

        let hosts = Hosts::assign(recorded_owners(record.as_ref(), HOSTS_KEY), &ingresses, sharing.list()?);
        let mut reviews: Vec<_> =
            ingresses.into_iter().map(|ingress| hosts.review(ingress, &service_rules)).collect();

        let admitted = || reviews.iter().flat_map(|review| &review.admitted);
        let named: BTreeSet<_> = admitted().flat_map(named_secrets).collect();
        let mut certificates = secrets.list()?;
        certificates.retain(|certificate| named.contains(&certificate.secret.key));
        let selection =
            Selection::new(recorded_owners(record.as_ref(), CERTIFICATES_KEY), certificates, &hosts);

        let config = https::Config::read(&args.https)?;
        let mut added = Admitted { hosts: &hosts, reviews: &reviews, served: &selection.served }.additions(
            &config,
            &secrets.list()?,
            jiff::Timestamp::now(),
        )?;
        if let Some(challenge) = challenges.list()?.pop() {
            added.route_challenge(&challenge, &config)?;
        }
        added.ingresses.extend(hosts.closed_routes(&reviews));
        send_desired.send_replace(added.desired);

        let served = selection.served.iter().map(|certificate| certificate.secret.clone());
        collections.publish::<Secret>(served.chain(added.secrets));
        collections.publish::<Node>(nodes.list()?);
        collections
            .publish::<Service>(services.iter().map(|backend| backend.service.clone()).chain(added.service));
        collections.publish::<EndpointSlice>(endpoints.list()?.into_iter().chain(added.endpoints));
        collections.publish::<IngressClass>(classes.list()?);
        collections.publish::<Ingress>(admitted().chain(&added.ingresses).filter_map(Item::new));

        let external = services
            .iter()
            .filter(|backend| backend.is_external_name)
            .map(|backend| &backend.service.key)
            .collect();
        for Review { ingress, refusals, .. } in &mut reviews {
            refusals.extend(external_name_refusal(ingress, &external));
            refusals.extend(named_secrets(ingress).filter_map(|key| selection.refusals.get(&key).cloned()));
        }

        let outcome = Outcome { record, owners: [hosts.owners, selection.owners], reviews };
        send_outcome.send_replace(Some(Arc::new(outcome)));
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
        result = Box::pin(https::orders::run(&client, &args, updates)) => result,
        result = Box::pin(https::answer_challenges(challenges.clone())) => result,
        result = server::serve(&client, &args.tls, PORT, collections.router()) => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_record_omits_only_the_largest_namespace() {
        let stored_bytes = |parts: &[Owners; 2]| serde_json::to_string(parts).unwrap().len();
        // Each of six namespaces is just below its limits, and `big-0` has one more host.
        let mut owners: Owners =
            (0..=6 * 460).map(|index| (format!("{index:0200}"), format!("big-{}", index % 6))).collect();
        owners.insert("shop.test".to_owned(), "shop".to_owned());
        let mut parts = [owners.clone(), owners];
        assert!(stored_bytes(&parts) > 1 << 20);

        assert_eq!(fit_record(&mut parts), ["big-0"]);
        assert!(stored_bytes(&parts) < 1 << 20);
        assert!(parts.iter().all(|owners| owners.contains_key("shop.test")));
    }
}
