//! Installs the security updates of each node's distribution, and reboots the nodes in turns.
//!
//! ```text
//! node ──Report, on its own Node──▶ coordinator on one master ──RebootState──▶ node
//! ```
//!
//! A node can only ask for a reboot. The coordinator cordons and drains it, so no agent has rights over another node.

pub mod coordinator;
pub mod node;
pub mod packages;
mod schedule;
mod turns;

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use castrum_kube_api::reboots::{CONFIG_MAP, DATA_KEY, RebootState};
use castrum_kube_api::records::recorded;
use castrum_kube_runtime::api::read_config_map;
use castrum_model::names::Timestamp;
use kube::Client;
use tokio::time::timeout;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time between two passes during a turn.
const TURN_INTERVAL: Duration = Duration::from_secs(2);

fn now() -> Timestamp {
    Timestamp(u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX))
}

/// The state, and the `resourceVersion` of its `ConfigMap` if that exists.
async fn read_state(client: &Client) -> Result<(RebootState, Option<String>)> {
    let stored = timeout(REQUEST_TIMEOUT, read_config_map(client, CONFIG_MAP)).await?;
    let stored = stored.context("failed to read whose turn it is to reboot")?;
    Ok((recorded(&stored, DATA_KEY).unwrap_or_default(), stored.metadata.resource_version))
}

/// Logs a message only if it differs from the previous one.
#[derive(Default)]
struct ChangeLog(Option<String>);

impl ChangeLog {
    fn write(&mut self, message: Option<String>) {
        if let Some(text) = &message
            && message != self.0
        {
            tracing::info!("{text}");
        }
        self.0 = message;
    }
}
