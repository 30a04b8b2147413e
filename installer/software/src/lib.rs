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
pub mod sources;

use std::sync::Arc;

use castrum_config::software::Release;
use castrum_planner::software::DesiredRelease;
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
