//! Limits the hosts and paths of each namespace.

use std::collections::{BTreeMap, BTreeSet};

use castrum_kube_api::hosts::{ANY_HOST, hosts};
use castrum_kube_api::ingress::{paths, rules};
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

/// For one namespace. Traefik rebuilds the routes of all namespaces after each change.
const MAX_PATHS: usize = 5000;
/// A path counts once more for each such length.
const PATH_BYTES: usize = 256;
/// The room for one namespace's hosts in the record of owners, and again for the names in its certificates. All
/// namespaces share that `ConfigMap` of 1 MiB.
pub const MAX_RECORDED_BYTES: usize = 100_000;
pub const OVERSIZED: &str = "the namespace has too many hosts or paths, so none of its routes is served: \
                             use wildcards, or spread them over several namespaces";

/// The size of one entry in the record of owners, which is JSON.
pub fn recorded_bytes(name: &str, namespace: &str) -> usize {
    name.len() + namespace.len() + r#""":"","#.len()
}

/// An object's use of a host.
pub struct HostClaim<'a> {
    pub namespace: &'a str,
    pub created: Option<&'a Time>,
    pub host: &'a str,
    /// The sum of [`path_weight`].
    paths: usize,
}

impl<'a> HostClaim<'a> {
    pub fn new(object: &'a ObjectMeta, host: &'a str, paths: usize) -> Self {
        let namespace = object.namespace.as_deref().unwrap_or_default();
        Self { namespace, created: object.creation_timestamp.as_ref(), host, paths: paths.max(1) }
    }
}

/// How often a path of this length counts against the limit.
pub fn path_weight(bytes: usize) -> usize {
    1 + bytes / PATH_BYTES
}

pub fn host_claims(ingress: &Ingress) -> impl Iterator<Item = HostClaim<'_>> {
    let weight = |path: &HTTPIngressPath| path_weight(path.path.as_ref().map_or(0, String::len));
    let weights = rules(ingress).map(move |rule| paths(rule).map(weight).sum());
    // The default backend has no rule.
    hosts(ingress).zip(weights.chain([1])).map(|(host, paths)| HostClaim::new(&ingress.metadata, host, paths))
}

/// The namespaces to which [`OVERSIZED`] applies.
pub fn oversized_namespaces(claims: &[HostClaim<'_>]) -> BTreeSet<String> {
    let mut by_namespace: BTreeMap<&str, Vec<&HostClaim<'_>>> = BTreeMap::new();
    for claim in claims {
        by_namespace.entry(claim.namespace).or_default().push(claim);
    }

    by_namespace.retain(|namespace, claims| {
        let hosts: BTreeSet<_> =
            claims.iter().map(|claim| claim.host).filter(|host| *host != ANY_HOST).collect();
        let host_bytes: usize = hosts.iter().map(|host| recorded_bytes(host, namespace)).sum();
        host_bytes > MAX_RECORDED_BYTES || claims.iter().map(|claim| claim.paths).sum::<usize>() > MAX_PATHS
    });
    by_namespace.into_keys().map(str::to_owned).collect()
}
