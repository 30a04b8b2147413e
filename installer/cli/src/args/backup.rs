//! Arguments of `backup`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{DryRun, PlanApproval};

/// Arguments of `castrum backup create`.
#[derive(Debug, Args)]
pub struct BackupCreate {
    /// Directory to store the backup in (default: next to the cluster state)
    #[arg(long, value_name = "DIR")]
    pub to: Option<PathBuf>,
    /// After a successful backup, keep only the newest N backups of each component and release
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub keep: Option<u32>,
    /// Skip the test restore that verifies the backup
    #[arg(long)]
    pub no_verify: bool,
    #[command(flatten)]
    pub dry_run: DryRun,
}

/// Subcommands of `castrum backup`.
#[derive(Debug, Subcommand)]
pub enum Backup {
    /// Back up etcd and the data of releases
    Create(BackupCreate),
    /// List backups
    List(BackupList),
    /// Decrypt backups and test-restore them without affecting the cluster
    Verify(BackupVerify),
    /// Replace the data of etcd or of releases with backups
    Restore(Restore),
}

/// Arguments of `castrum backup list`.
#[derive(Debug, Args)]
pub struct BackupList {
    /// Directory that contains the backups (default: next to the cluster state)
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
}

/// Arguments of `castrum backup verify`.
#[derive(Debug, Args)]
pub struct BackupVerify {
    /// Backups to verify (default: the newest of each component and release)
    pub names: Vec<String>,
    /// Directory that contains the backups (default: next to the cluster state)
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
}

/// Arguments of `castrum backup restore`.
#[derive(Debug, Args)]
pub struct Restore {
    /// Names or file paths of the backups, one per component or release
    #[arg(required = true, value_name = "BACKUP")]
    pub backups: Vec<PathBuf>,
    /// Directory that contains the backups (default: next to the cluster state)
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
    /// Also accept backups taken from the cluster with this ID
    #[arg(long, value_name = "ID")]
    pub from_cluster: Option<String>,
    #[command(flatten)]
    pub approval: PlanApproval,
}
