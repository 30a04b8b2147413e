//! Reaches and observes a cluster through its providers, SSH, its node agents and the Kubernetes API.

pub(crate) mod admin_cert;
pub(crate) mod admin_router;
pub(crate) mod backup_store;
pub(crate) mod bastions;
pub(crate) mod boot;
mod context;
pub(crate) mod crash_loops;
pub(crate) mod diagnose;
pub(crate) mod environment;
pub(crate) mod health;
pub(crate) mod image_archive;
pub(crate) mod kube_calls;
pub(crate) mod kubeconfig;
pub(crate) mod kubernetes;
pub(crate) mod master_command;
pub(crate) mod moved_hosts;
pub(crate) mod node;
pub(crate) mod preview;
pub(crate) mod push_port;
pub(crate) mod refusals;
pub(crate) mod site_identity;
pub(crate) mod site_preflight;
pub(crate) mod sites;
pub(crate) mod state_copy;
pub(crate) mod tunnel;
pub(crate) mod upstream;
pub(crate) mod user;
pub(crate) mod user_token;
pub(crate) mod volumes;

use std::time::Duration;

use crate::error::{Error, ErrorClass};

/// Limits a request to a bucket or an API whose outage must not hold up a command.
pub(crate) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let expired = |_| Error::new(ErrorClass::TimedOut, format!("no answer within {} s", limit.as_secs()));
    tokio::time::timeout(limit, work).await.map_err(expired)?
}
