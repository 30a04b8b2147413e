//! The software layer: charts and their images, and the engines that install them.
//!
//! ```text
//! blueprint ──sources──▶ Chart ──images, secrets──▶ Deployment ──▶ Helm on Kubernetes, or Compose on Swarm
//! ```
//!
//! `ops::software` decides what to do, with the plan of `castrum_planner::software`.

pub mod chart;
pub(crate) mod compose;
pub mod helm;
pub mod images;
pub(crate) mod kubernetes;
pub mod post_render;
pub(crate) mod sources;

use std::sync::Arc;

use async_trait::async_trait;
use castrum_config::software::Release;
use castrum_planner::software::{DesiredRelease, ObservedRelease, ReleaseChange};
use serde_json::{Map, Value};

use crate::ops::Error;
use chart::Chart;

/// A release with everything that is needed to install it.
pub(crate) struct Deployment {
    pub release: Release,
    pub chart: Arc<Chart>,
    pub desired: DesiredRelease,
    /// The blueprint's values, with secrets and image references.
    pub values: Map<String, Value>,
    /// The secrets in `values`.
    pub secrets: Vec<String>,
}

/// Receives what a long operation is waiting for.
pub(crate) type Reporter<'a> = &'a (dyn Fn(String) + Sync);

/// Installs releases on one kind of cluster.
#[async_trait]
pub(crate) trait Installer: Send + Sync {
    /// All releases in the cluster, including those of other owners.
    async fn observe(&self) -> Result<Vec<ObservedRelease>, Error>;

    /// Installs, upgrades or repairs a release, and waits until it is ready. If it does not become ready, rolls it back
    /// and returns an error whose causes have the events and log lines of its containers.
    async fn deploy(
        &self,
        change: &ReleaseChange,
        deployment: &Deployment,
        report: Reporter<'_>,
    ) -> Result<(), Error>;

    /// Removes a release. Deletes `change.volumes` only if `delete_volumes`, which the plan refuses on Swarm.
    async fn uninstall(&self, change: &ReleaseChange, delete_volumes: bool) -> Result<(), Error>;
}
