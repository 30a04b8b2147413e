//! The roles that export metrics, store logs, serve both through the API server, and deliver alerts.

pub mod aggregated_api;
pub mod alerts;
pub mod logs;
pub mod metrics;

#[cfg(test)]
#[path = "../../rendered.rs"]
mod rendered;
