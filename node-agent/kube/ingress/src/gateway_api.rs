//! Attaches `HTTPRoutes` to Gateways.
//!
//! Every Gateway of the built-in class stands for the same ports of the ingress nodes. So a Gateway grants no host: as for
//! an Ingress, the record of owners decides.

pub mod attachment;
mod filters;
pub mod routes;
pub mod status;
pub mod types;
