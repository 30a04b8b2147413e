//! Gives hosts a certificate by ACME (RFC 8555), and redirects them to HTTPS.
//!
//! One gateway runs the [`orders`] that the [`schedule`] allows. Every gateway derives the [`routes`] for Traefik from the
//! stored results, and answers the pending challenge. See `docs/design/network.md`.

mod acme;
pub mod config;
pub mod orders;
pub mod routes;
mod schedule;

use std::collections::VecDeque;
use std::net::Ipv4Addr;

use anyhow::Result;
use axum::Router;
use castrum_kube_runtime::controller::Cache;
use castrum_kube_runtime::server;
use http::{StatusCode, Uri};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;

use config::{CHALLENGE_PORT, Challenge};

const MAX_CONNECTIONS: usize = 256;

pub async fn answer_challenges(pending: Cache<Challenge>) -> Result<()> {
    let answer = |uri: Uri| async move {
        let found = pending.list().unwrap_or_default().into_iter().find(|each| each.path == uri.path());
        found.map(|challenge| challenge.answer).ok_or(StatusCode::NOT_FOUND)
    };
    let service = TowerToHyperService::new(Router::<()>::new().fallback(answer));

    let listener = server::listen(Ipv4Addr::UNSPECIFIED, CHALLENGE_PORT).await?;
    let mut connections = VecDeque::new();
    loop {
        let (socket, _) = server::accept(&listener).await;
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
