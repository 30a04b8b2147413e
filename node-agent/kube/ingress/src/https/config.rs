//! The settings, the hosts and the challenges that the parts of automatic HTTPS share.

use std::ops::Range;

use castrum_kube_api::https::CONFIG_MAP;
use castrum_kube_api::records::recorded;
use castrum_model::https::Https;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use serde::{Deserialize, Serialize};

/// Has the account and the certificates. A certificate's Secret is named after its host.
pub const NAMESPACE: &str = "castrum-https";
/// On a certificate's Secret: the directory URL of its CA.
pub const SERVER_ANNOTATION: &str = "castrum.internal/acme-server";
pub const CHALLENGE_KEY: &str = "challenge.json";
pub const CHALLENGE_PATH: &str = "/.well-known/acme-challenge";
pub const CHALLENGE_PORT: u16 = 6460;

/// It changes on all masters at once, so that no two of them order from different CAs.
#[derive(Deserialize)]
pub struct Config {
    /// The name of this master.
    pub node: String,
    /// The address at which Traefik reaches this master.
    pub address: String,
    pub settings: Option<Https>,
}

/// An admitted host that has no valid certificate of its own, and does not opt out.
pub struct Host {
    pub name: String,
    pub namespace: String,
    /// Why no certificate is ordered.
    pub obstacle: Option<&'static str>,
    /// The validity of its certificate from the current CA.
    pub issued: Option<Range<Timestamp>>,
    /// A Secret, as `NAMESPACE/NAME`, that Traefik may prefer to the ordered certificate.
    pub shadowed_by: Option<String>,
}

/// The work for the gateway that orders.
pub struct Desired {
    pub settings: Https,
    pub hosts: Vec<Host>,
    /// The Secrets with an expired certificate that no host uses.
    pub obsolete: Vec<String>,
}

/// A pending HTTP-01 challenge. No part of it is secret.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Challenge {
    pub host: String,
    pub path: String,
    pub answer: String,
}

impl Challenge {
    pub fn from_record(record: &ConfigMap) -> Option<Self> {
        if record.name_any() == CONFIG_MAP { recorded(record, CHALLENGE_KEY) } else { None }
    }
}
