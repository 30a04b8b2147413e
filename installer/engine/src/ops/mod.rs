//! The operations that a user interface offers: plan, apply, destroy, upgrade, backup and so on.
//!
//! A caller loads a [`Context`], builds the runtime with [`runtime_for_blueprint`], and calls one function. The operation locks
//! the cluster, runs its safety checks, asks the [`Frontend`] for approval, updates the lock file and drives the reconcile loop.
//! It returns a typed result or an [`Error`], and never prints.

mod admin_cert;
mod apply;
mod availability;
mod backup;
mod context;
mod destroy;
mod environment;
mod error;
mod files;
mod frontend;
mod inspect;
mod journal;
mod keys;
mod node;
mod operation;
mod preview;
mod provider_check;
mod providers;
mod recover;
mod repair;
mod restore;
mod safeguards;
mod saved_plan;
mod scale;
mod sites;
mod upgrade;
mod validation;

pub use admin_cert::{AdminCert, AdminCertOptions, Router, issue_admin_cert};
pub use apply::{ApplyOptions, ApplyResult, apply, plan};
pub use availability::{AvailabilityOptions, set_availability};
pub use backup::{BackupList, BackupOptions, list_backups, take_backups, verify_backups};
pub use context::Context;
pub use destroy::destroy;
pub use environment::{runtime_for_blueprint, runtime_for_provider};
pub use error::{Error, ErrorClass};
pub use files::{read_blueprint, write_blueprint, write_file};
pub use frontend::{Activity, Confirmation, Frontend, Report};
pub use inspect::{Inspection, Watcher, inspect};
pub use journal::{JournalWatch, find_run, journal_project, read_events};
pub use keys::{KeyList, list_keys, reseal_keyring, rotate_keys};
pub use node::{log_command, node_session};
pub use operation::RunResult;
pub use preview::{PlanReport, Preview, SiteFailure};
pub use provider_check::{
    ProviderCheckOptions, ProviderCheckResult, ProviderInfo, check_provider, list_providers,
};
pub use recover::recover;
pub use repair::{forget, unlock};
pub use restore::{RestoreOptions, RestorePreview, restore};
pub use safeguards::warn_without_keyring;
pub use saved_plan::SavedPlan;
pub use scale::{Resize, cancel_replacement, replace_node, scale};
pub use upgrade::{PinChanges, UpgradeTarget, check_upgrade, rollback, upgrade};
