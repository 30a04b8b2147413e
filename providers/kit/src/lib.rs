//! The logic that every cloud provider shares.
//!
//! ```text
//!   engine ──▶ provider     locks, waiting for readiness, power, preflight, validation
//!                 │ Cloud       the account: identity, zones, machine types, images, quotas
//!                 │ Resources   observe, ensure and remove whole resources
//!                 ▼
//!              objects      find-or-create, ownership, drift, duplicates, ordered deletion
//!                 │ ObjectApi   list, create, update and delete one object; the layout of each resource
//!                 ▼
//!              the cloud's API
//! ```
//!
//! A provider implements [`Cloud`] and [`objects::ObjectApi`], and its `main` calls [`run`].

pub mod cidr;
pub mod failure;
pub mod health;
pub mod images;
pub mod json;
pub mod labels;
pub mod objects;
pub mod preflight;
pub mod quotas;
pub mod settings;
pub mod sizes;
pub mod status;
pub mod wait;

mod billing;
mod cloud;
mod provider;
mod site;
mod validation;

pub use cloud::{Cloud, KindListing, PowerAction, Resources};
pub use provider::run;
pub use site::{MachineOptions, NODES, Site, user_data};
