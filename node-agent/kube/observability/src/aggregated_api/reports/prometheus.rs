//! A client of this master's Prometheus: <https://prometheus.io/docs/prometheus/latest/querying/api/>.
//!
//! Prometheus has the figures of all namespaces, so a query must contain no text that a tenant has chosen.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use castrum_kube_runtime::status::describe;
use castrum_kube_runtime::tls::direct_client;
use reqwest::Url;
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Prometheus runs 20 queries at once. Tenants must leave room for the rules that raise alerts.
const MAX_QUERIES: usize = 2;
const TIMEOUT: Duration = Duration::from_secs(5);

pub struct Prometheus {
    /// `None` if Prometheus is disabled.
    url: Option<String>,
    http: reqwest::Client,
    queries: Semaphore,
}

/// Why there are no figures. The reason is for a tenant, so it quotes nothing from Prometheus.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub enum Unavailable {
    #[error("Prometheus is disabled; an administrator enables it with `stack.settings.prometheus.enabled`")]
    Disabled,
    #[error("Prometheus does not answer; an administrator finds the cause with `castrum status`")]
    Failed,
}

#[derive(Deserialize)]
struct Response {
    data: Data,
}

#[derive(Deserialize)]
struct Data {
    result: Vec<Series>,
}

/// A sample is a time in Unix seconds, and a number as text.
#[derive(Deserialize)]
pub struct Series {
    pub metric: BTreeMap<String, String>,
    /// The result of `query`.
    pub value: Option<(f64, String)>,
    /// The result of `query_range`.
    #[serde(default)]
    pub values: Vec<(i64, String)>,
}

impl Prometheus {
    pub fn new(url: Option<String>) -> Result<Self> {
        Ok(Self { url, http: direct_client().build()?, queries: Semaphore::new(MAX_QUERIES) })
    }

    /// `endpoint` is `query` or `query_range`.
    pub async fn get(
        &self,
        endpoint: &str,
        parameters: &[(&str, String)],
    ) -> Result<Vec<Series>, Unavailable> {
        let base = self.url.as_ref().ok_or(Unavailable::Disabled)?;
        let query = async {
            let _permit = self.queries.acquire().await?;
            let url = Url::parse_with_params(&format!("{base}/api/v1/{endpoint}"), parameters)?;
            let response: Response = self.http.get(url).send().await?.error_for_status()?.json().await?;
            anyhow::Ok(response.data.result)
        };

        timeout(TIMEOUT, query).await.context("no answer in time").flatten().map_err(|error| {
            tracing::warn!("failed to query Prometheus: {}", describe(&error));
            Unavailable::Failed
        })
    }
}
