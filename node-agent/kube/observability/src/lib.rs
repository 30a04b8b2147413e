//! The roles that export metrics, store logs, and serve both through the API server.

pub mod aggregated_api;
pub mod logs;
pub mod metrics;

#[cfg(test)]
#[path = "../../rendered.rs"]
mod rendered;
