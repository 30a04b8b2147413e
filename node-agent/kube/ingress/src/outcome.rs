//! Writes the gateway's decisions to the API: the owners of hosts, and each object's status and problems.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use castrum_kube_api::hosts::{CERTIFICATES_KEY, HOSTS_KEY, Owners, RECORD_NAME};
use castrum_kube_api::ingress::{CERTIFICATE_PREFIX, PROBLEMS_NAME, WARNING_KIND, problem_key};
use castrum_kube_runtime::api::{self, ignore_race};
use castrum_kube_runtime::events::{MAX_WARNINGS, Warnings};
use castrum_kube_runtime::public_agents::Address;
use castrum_kube_runtime::status::describe;
use itertools::Itertools as _;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::networking::v1::{
    Ingress, IngressLoadBalancerIngress, IngressLoadBalancerStatus, IngressStatus,
};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::PostParams;
use kube::{Client, Resource};

use crate::collections::Key;
use crate::gateway_api::attachment::Gateways;
use crate::gateway_api::status;
use crate::limits::{OVERSIZED, recorded_bytes};
use crate::review::{Problem, Reason, Review, Source};

/// The API refuses a `ConfigMap` of more than 1 MiB.
const MAX_RECORD_BYTES: usize = 1_000_000;
/// For one namespace.
const MAX_RECORDED_PROBLEMS: usize = 50;
/// Helm creates a route before its Middlewares. An event about that would stay for an hour.
const GRACE_PERIOD: SignedDuration = SignedDuration::from_secs(3);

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

async fn replace_changed(client: &Client, name: &str, record: &ConfigMap, updated: &ConfigMap) -> Result<()> {
    if updated == record {
        return Ok(());
    }
    Ok(ignore_race(api::config_maps(client).replace(name, &PostParams::default(), updated).await)?)
}

async fn report(
    events: &Warnings,
    object: &impl Resource<DynamicType = ()>,
    review: &Review,
    written: Result<()>,
) {
    if let Err(error) = written {
        events.send(object, "UpdateFailed", describe(&error)).await;
    }

    let age =
        object.meta().creation_timestamp.as_ref().map(|created| Timestamp::now().duration_since(created.0));
    if age.is_none_or(|age| age >= GRACE_PERIOD) {
        for Problem { reason, note } in review.problems.iter().take(MAX_WARNINGS) {
            events.send(object, reason.into(), note.clone()).await;
        }
    }
}

/// The key and the note of the problem that keeps a route from being served.
fn fault(review: &Review) -> Option<(String, String)> {
    let Problem { note, .. } = review.problems.iter().find(|problem| match problem.reason {
        Reason::RuleRefused => !matches!(review.source, Source::Ingress(_)),
        Reason::NotAttached | Reason::HostRefused | Reason::MiddlewareRefused | Reason::BackendUnusable => {
            true
        }
        Reason::CertificateUnusable | Reason::SettingIgnored => false,
    })?;
    Some((problem_key(review.source.kind(), review.source.metadata().name.as_deref()?), note.clone()))
}

/// The key and the text of the warning about a refused Ingress. All routes of an oversized namespace share one key.
fn warning(review: &Review) -> Option<(String, String)> {
    let Problem { note, .. } =
        review.problems.iter().find(|problem| problem.reason == Reason::RuleRefused)?;
    if note == OVERSIZED {
        return Some((WARNING_KIND.to_owned(), note.clone()));
    }

    let Source::Ingress(ingress) = &review.source else { return None };
    let name = ingress.metadata.name.as_deref()?;
    Some((problem_key(WARNING_KIND, name), format!("Ingress/{name} is not served, because {note}")))
}

/// The key and the note of a route's unusable TLS Secret.
fn certificate(review: &Review) -> Option<(String, String)> {
    let Problem { note, .. } =
        review.problems.iter().find(|problem| problem.reason == Reason::CertificateUnusable)?;
    let key = problem_key(review.source.kind(), review.source.metadata().name.as_deref()?);
    Some((format!("{CERTIFICATE_PREFIX}{key}"), note.clone()))
}

/// The content of [`PROBLEMS_NAME`]. Warnings never displace a namespace's faults. A full record omits the namespaces with
/// the most problems.
fn problems_by_namespace(reviews: &[Review]) -> BTreeMap<String, String> {
    let mut by_namespace: BTreeMap<&String, BTreeMap<String, String>> = BTreeMap::new();
    for (entry, review) in [fault, warning, certificate].into_iter().cartesian_product(reviews) {
        let Some((key, text)) = entry(review) else { continue };
        let problems = by_namespace.entry(&review.namespace).or_default();
        if problems.len() < MAX_RECORDED_PROBLEMS {
            problems.insert(key, text);
        }
    }

    let entries = by_namespace
        .into_iter()
        .map(|(namespace, problems)| (namespace, serde_json::json!(problems).to_string()));
    let mut data = BTreeMap::new();
    let mut total = 0;
    for (namespace, text) in entries.sorted_by_key(|(_, text)| text.len()) {
        total += namespace.len() + text.len();
        if total <= MAX_RECORD_BYTES {
            data.insert(namespace.clone(), text);
        }
    }
    data
}

/// The decisions of one pass.
pub struct Outcome {
    pub owners_record: Option<ConfigMap>,
    pub problems_record: Option<ConfigMap>,
    /// Of the hosts, and of the names in certificates.
    pub owners: [Owners; 2],
    pub reviews: Vec<Review>,
    /// By Secret.
    pub certificate_problems: BTreeMap<Key, String>,
    /// `None` without the Gateway API's CRDs.
    pub gateways: Option<Gateways>,
}

impl Outcome {
    /// The write loses against that of another master, whose result the next pass then starts from.
    async fn record_owners(&self, client: &Client, events: &Warnings, record: &ConfigMap) -> Result<()> {
        let mut parts = self.owners.clone();
        for namespace in fit_record(&mut parts) {
            let note = format!(
                "the record is full, so an older route can take the hosts of the namespace {namespace}: use wildcards there"
            );
            events.send(record, "RecordFull", note).await;
        }

        let mut updated = record.clone();
        for (key, owners) in [HOSTS_KEY, CERTIFICATES_KEY].into_iter().zip(&parts) {
            updated.data.get_or_insert_default().insert(key.to_owned(), serde_json::to_string(owners)?);
        }
        replace_changed(client, RECORD_NAME, record, &updated).await
    }

    pub async fn write(&self, client: &Client, events: &Warnings, addresses: &[Address]) {
        if let Some(record) = &self.owners_record
            && let Err(error) = self.record_owners(client, events, record).await
        {
            events.send(record, "UpdateFailed", describe(&error)).await;
        }

        // Without public agents, another controller may serve the Ingresses.
        let reviews = if addresses.is_empty() { &[] } else { self.reviews.as_slice() };
        if let Some(record) = &self.problems_record {
            let data = problems_by_namespace(reviews);
            let updated = ConfigMap { data: (!data.is_empty()).then_some(data), ..record.clone() };
            if let Err(error) = replace_changed(client, PROBLEMS_NAME, record, &updated).await {
                events.send(record, "UpdateFailed", describe(&error)).await;
            }
        }
        if addresses.is_empty() {
            return;
        }

        if let Some(gateways) = &self.gateways
            && let Err(error) = gateways.write_defaults(client).await
        {
            tracing::warn!("failed to write the built-in GatewayClass or Gateway: {}", describe(&error));
        }

        let certificate_problems = &self.certificate_problems;
        let facts = status::Facts { reviews, addresses, certificate_problems };
        for review in reviews {
            match &review.source {
                Source::Ingress(ingress) => {
                    // external-dns must not publish a host that is not served.
                    let addresses = if review.is_served() { addresses } else { &[] };
                    let written = publish_addresses(client, ingress, addresses).await;
                    report(events, &**ingress, review, written).await;
                }
                Source::HttpRoute(attached) => {
                    let written = status::write_route(client, attached, review).await;
                    report(events, &*attached.route, review, written).await;
                }
                Source::Gateway(gateway) => {
                    report(events, &**gateway, review, facts.write_gateway(client, gateway).await).await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use castrum_kube_api::ingress::{recorded_problem, recorded_warnings};

    use super::*;

    #[test]
    fn refused_ingress_is_recorded_as_a_warning_and_not_as_a_fault() {
        let reviews = [
            ("big", "a", Reason::RuleRefused, OVERSIZED),
            ("big", "b", Reason::RuleRefused, OVERSIZED),
            ("shop", "admin", Reason::RuleRefused, "it has a rule"),
            ("shop", "thief", Reason::HostRefused, "the host is taken"),
        ]
        .map(|(namespace, name, reason, note)| {
            let ingress = api::from_yaml(&format!("metadata: {{namespace: {namespace}, name: {name}}}"));
            let mut review = Review::new(Source::Ingress(Arc::new(ingress)));
            review.report(reason, note);
            review
        });
        let record = ConfigMap { data: Some(problems_by_namespace(&reviews)), ..ConfigMap::default() };

        assert_eq!(recorded_problem(&record, "shop", "Ingress/admin"), None);
        assert_eq!(recorded_problem(&record, "shop", "Ingress/thief").unwrap(), "the host is taken");
        let expected = [("big", OVERSIZED), ("shop", "Ingress/admin is not served, because it has a rule")];
        assert_eq!(
            recorded_warnings(record).collect_vec(),
            expected.map(|(namespace, text)| (namespace.to_owned(), text.to_owned()))
        );
    }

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
