//! The operations that a user interface offers: plan, apply, destroy, upgrade, backup and so on.
//!
//! A caller loads a [`Context`], builds the Tokio runtime with [`runtime_for_blueprint`], and calls one
//! function. It locks the cluster, runs safety checks, asks the [`Frontend`] for approval, updates the lock
//! file and drives the reconcile loop. It returns a typed result or an [`Error`], and never prints.

mod admin_cert;
mod apply;
mod availability;
mod backup;
mod bastions;
mod blueprint_edit;
mod boot;
mod bundle;
mod console;
mod context;
mod destroy;
mod diagnose;
mod environment;
mod error;
mod explain;
mod files;
mod frontend;
mod health;
mod host_files;
mod image;
mod inspect;
mod journal;
mod keys;
mod kubeconfig;
mod logs;
mod master_command;
mod monitoring;
mod moved_hosts;
mod node;
mod operation;
mod package;
mod power;
mod preview;
mod provider_check;
mod providers;
mod recover;
mod registry;
mod repair;
mod restore;
mod safeguards;
mod saved_plan;
mod scale;
mod settings_schema;
mod site_networks;
mod site_preflight;
mod sites;
mod software;
mod software_backup;
mod software_validation;
mod stack_secrets;
mod stack_settings;
mod upgrade;
mod validation;
mod variables;
mod watch;

pub use admin_cert::{AdminCert, AdminCertOptions, Router, issue_admin_cert};
pub use apply::{ApplyOptions, ApplyResult, apply, plan};
pub use availability::{AvailabilityOptions, set_availability};
pub use backup::{BackupList, BackupOptions, list_backups, take_backups, verify_backups};
pub use blueprint_edit::BlueprintEdit;
pub use boot::diagnose_boot;
pub use bundle::{BundleContent, BundleIndex, BundleInfo, create_bundle, inspect_bundle};
pub use console::NodeConsole;
pub use context::Context;
pub use destroy::destroy;
pub use diagnose::{Cause, Diagnosis, diagnose_nodes};
pub use environment::{runtime_for_blueprint, runtime_for_context, runtime_for_provider};
pub use error::{Error, ErrorClass};
pub use explain::explain_settings;
pub use files::{read_blueprint, write_blueprint, write_file};
pub use frontend::{Activity, Confirmation, Frontend, Report};
pub use image::{ImageOptions, build_image};
pub use inspect::{Inspection, Watcher, inspect};
pub use journal::{JournalWatch, find_run, journal_project, read_events};
pub use keys::{KeyList, list_keys, reseal_keyring, rotate_keys};
pub use kubeconfig::{Kubeconfig, KubeconfigOptions, issue_kubeconfig, kubectl_program, save_kubeconfig};
pub use logs::{LogLine, LogQuery, search_logs};
pub use monitoring::{Alert, AlertStatus, ClusterUsage, NodeUsage, Usage, cluster_usage, list_alerts};
pub use node::{log_command, node_session};
pub use operation::RunResult;
pub use package::{
    NewRelease, PackageDetails, PackageInfo, PackageValue, describe_package, release_password,
    search_packages,
};
pub use power::{PowerAction, PowerChange, PowerOptions, set_power};
pub use preview::{PlanReport, Preview};
pub use provider_check::{
    ProviderCheckOptions, ProviderCheckResult, ProviderInfo, check_provider, list_providers,
};
pub use recover::recover;
pub(crate) use registry::split_image;
pub use registry::{PushedImage, push_image};
pub use repair::{forget, unlock};
pub use restore::{RestoreOptions, RestorePreview, Restored, restore};
pub use safeguards::warn_without_keyring;
pub use saved_plan::SavedPlan;
pub use scale::{cancel_replacement, replace_node};
pub use site_preflight::SiteFailure;
pub use software::list_releases;
pub use stack_settings::explain_stack_setting;
pub use upgrade::{PinChanges, UpgradeTarget, check_upgrade, rollback, upgrade};
pub use variables::set_variables;
pub use watch::{MaxUnhealthy, Watch, WatchAlert, WatchOptions, WatchPass};
