//! The record of the namespace that owns each host of an Ingress or an `HTTPRoute`. The gateway writes it.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::networking::v1::{Ingress, IngressRule};

use crate::ingress::rules;
use crate::records::recorded;

/// The `ConfigMap` that records which namespace owns each host, and each name in a certificate.
pub const RECORD_NAME: &str = "ingress-hosts";
pub const HOSTS_KEY: &str = "owners.json";
pub const CERTIFICATES_KEY: &str = "certificates.json";
/// The `ConfigMap` in which the CLI records the hosts of the blueprint. Each key is the name of a release, and its value
/// is [`Owners`].
pub const DECLARED_NAME: &str = "ingress-declared-hosts";
/// Stands for the host of a rule without one, and of an Ingress that has only a default backend.
pub const ANY_HOST: &str = "*";

/// The namespace that owns each host.
pub type Owners = BTreeMap<String, String>;

pub fn host(rule: &IngressRule) -> &str {
    rule.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(ANY_HOST)
}

pub fn hosts(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let has_default = ingress.spec.as_ref().is_some_and(|spec| spec.default_backend.is_some());
    let is_catch_all = has_default && rules(ingress).next().is_none();
    rules(ingress).map(host).chain(is_catch_all.then_some(ANY_HOST))
}

/// Each host of the blueprint with its namespace. `record` is [`DECLARED_NAME`].
pub fn declared_hosts(record: Option<&ConfigMap>) -> BTreeSet<(String, String)> {
    let releases = record.and_then(|record| record.data.as_ref()).into_iter().flat_map(BTreeMap::keys);
    releases.flat_map(|release| recorded_owners(record, release)).collect()
}

/// Empty if the record or its `key` is missing or malformed.
pub fn recorded_owners(record: Option<&ConfigMap>, key: &str) -> Owners {
    record.and_then(|record| recorded(record, key)).unwrap_or_default()
}
