//! Gives hosts a certificate by ACME (RFC 8555), and then redirects them to HTTPS.
//!
//! One gateway runs the [`orders`] that the [`schedule`] allows. Every gateway derives the [`routes`] for Traefik from the
//! stored results, and answers the pending challenge. See `docs/design/network.md`.

mod acme;
pub mod orders;
pub mod routes;
mod schedule;

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::time::Duration;

use anyhow::Result;
use axum::Router;
use castrum_kube_api::https::CONFIG_MAP;
use http::{StatusCode, Uri};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::controller::Cache;
use crate::server;

/// Has the account and the certificates. A certificate's Secret is named after its host.
const NAMESPACE: &str = "castrum-https";
/// On a certificate's Secret: the directory URL of its CA.
pub const SERVER_ANNOTATION: &str = "castrum.internal/acme-server";
const CHALLENGE_KEY: &str = "challenge.json";
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge";
const CHALLENGE_PORT: u16 = 6460;
const MAX_CONNECTIONS: usize = 256;

/// It changes on all masters at once, so that no two of them order from different CAs.
#[derive(Deserialize)]
pub struct Config {
    /// The name of this master.
    node: String,
    /// The address at which Traefik reaches this master.
    address: String,
    settings: Option<Settings>,
}

/// The blueprint's `https` section.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Settings {
    email: String,
    server: String,
    /// PEM. Trusted in addition to the system's CAs.
    ca_certificates: Vec<String>,
}

/// An admitted host that has no valid certificate of its own, and does not opt out.
struct Host {
    name: String,
    namespace: String,
    /// Why no certificate is ordered.
    obstacle: Option<&'static str>,
    /// The validity of its certificate from the current CA.
    issued: Option<Range<Timestamp>>,
    /// A Secret, as `NAMESPACE/NAME`, that Traefik may prefer to the ordered certificate.
    shadowed_by: Option<String>,
}

/// The work for the gateway that orders.
pub struct Desired {
    settings: Settings,
    hosts: Vec<Host>,
    /// The Secrets with an expired certificate that no host uses.
    obsolete: Vec<String>,
}

/// A pending HTTP-01 challenge. No part of it is secret.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Challenge {
    host: String,
    path: String,
    answer: String,
}

impl Challenge {
    pub fn from_record(record: &ConfigMap) -> Option<Self> {
        if record.name_any() == CONFIG_MAP { recorded(record, CHALLENGE_KEY) } else { None }
    }
}

fn recorded<T: DeserializeOwned>(record: &ConfigMap, key: &str) -> Option<T> {
    serde_json::from_str(record.data.as_ref()?.get(key)?).ok()
}

pub async fn answer_challenges(pending: Cache<Challenge>) -> Result<()> {
    let answer = |uri: Uri| async move {
        let found = pending.list().unwrap_or_default().into_iter().find(|each| each.path == uri.path());
        found.map(|challenge| challenge.answer).ok_or(StatusCode::NOT_FOUND)
    };
    let service = TowerToHyperService::new(Router::<()>::new().fallback(answer));

    let listener = server::listen(Ipv4Addr::UNSPECIFIED, CHALLENGE_PORT).await?;
    let mut connections = VecDeque::new();
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let connection =
            http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(socket), service.clone());
        connections.push_back(tokio::spawn(connection));

        // The idle connections of a pod must not use up the gateway's file descriptors.
        if connections.len() > MAX_CONNECTIONS
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
        }
    }
}
