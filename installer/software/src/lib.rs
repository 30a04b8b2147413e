//! The software layer: charts and their images, and their installation.
//!
//! ```text
//! blueprint ──sources──▶ Chart ──images, secrets──▶ Deployment ──▶ Helm on Kubernetes
//! ```
//!
//! The engine decides what to do, with the plan of `castrum_planner::software`.

pub mod chart;
mod error;
pub mod helm;
pub mod kubernetes;
pub mod post_render;
pub mod recipe;
pub mod repository;
pub mod simulated;
pub mod sources;

use std::sync::Arc;

use async_trait::async_trait;
use castrum_config::software::Release;
use castrum_planner::data_loss::ObservedVolume;
use castrum_planner::software::{DeletedClaim, DesiredRelease, ObservedRelease, ReleaseChange, Volume};
use serde_json::{Map, Value};

use chart::Chart;

pub use error::{Error, ErrorKind};

/// A release with everything that is needed to install it.
pub struct Deployment {
    pub release: Release,
    pub chart: Arc<Chart>,
    pub desired: DesiredRelease,
    /// The blueprint's values, with secrets and image references.
    pub values: Map<String, Value>,
    /// The secrets in `values`.
    pub secrets: Vec<String>,
}

/// Receives what a long operation is waiting for.
pub type Reporter<'a> = &'a (dyn Fn(String) + Sync);

/// Observes and changes the releases of one cluster.
#[async_trait(?Send)]
pub trait Installer {
    /// All releases, including those of other owners.
    async fn observe(&self) -> Result<Vec<ObservedRelease>, Error>;

    async fn volumes(&self) -> Result<Vec<ObservedVolume>, Error>;

    /// Renders the chart of `deployment`, which is `None` for an uninstall, and returns the claims that Helm or Kubernetes
    /// would delete. Fails with [`ErrorKind::Template`] if the chart does not render.
    async fn review(
        &self,
        change: &ReleaseChange,
        deployment: Option<&Deployment>,
    ) -> Result<Vec<DeletedClaim>, Error>;

    /// Whether the installed release has an admission webhook.
    async fn has_webhook(&self, change: &ReleaseChange) -> Result<bool, Error>;

    /// Makes the named volumes outlive their claims, until [`Self::end_protection`] is called.
    async fn protect(&self, volumes: &[&str]) -> Result<(), Error>;

    /// Returns the protected claims that were deleted. A new claim with the same name gets their data back.
    async fn end_protection(&self) -> Result<Vec<Volume>, Error>;

    /// Installs, upgrades or repairs a release, and waits until it is ready. If it does not become ready, rolls it back
    /// and returns an error whose causes have the events and log lines of its containers.
    async fn deploy(
        &self,
        change: &ReleaseChange,
        deployment: &Deployment,
        report: Reporter<'_>,
    ) -> Result<(), Error>;

    /// Removes a release. Deletes `change.volumes` only if `delete_volumes`.
    async fn uninstall(&self, change: &ReleaseChange, delete_volumes: bool) -> Result<(), Error>;
}
