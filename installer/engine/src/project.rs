//! Loads and validates a blueprint. The result is a [`context::Context`]. Nothing here contacts a cluster.

pub(crate) mod add_ons;
pub(crate) mod applied_inputs;
pub(crate) mod blueprint_edit;
pub(crate) mod checkout;
pub(crate) mod context;
pub(crate) mod endpoints;
pub(crate) mod host_files;
pub(crate) mod platform;
pub(crate) mod problems;
pub(crate) mod providers;
mod schema_cost;
pub(crate) mod settings_schema;
pub(crate) mod site_networks;
pub(crate) mod software_validation;
pub(crate) mod stack_features;
pub(crate) mod stack_secrets;
pub(crate) mod stack_settings;
pub(crate) mod validation;
pub(crate) mod values_files;
pub(crate) mod variables;
pub(crate) mod version_notes;
