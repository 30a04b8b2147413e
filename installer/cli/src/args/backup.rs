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
    /// After taking the backups, keep only the newest N backups of each component, release and volume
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
    /// Back up etcd, releases, volumes and images
    Create(BackupCreate),
    /// List backups
    List(BackupList),
    /// Decrypt backups and test-restore them without affecting the cluster
    Verify(BackupVerify),
    /// Restore etcd, releases, volumes or images, or rebuild a lost cluster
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
    /// Backups to verify (default: the newest of each component, release and volume)
    pub names: Vec<String>,
    /// Directory that contains the backups (default: next to the cluster state)
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
}

/// Arguments of `castrum backup restore`.
#[derive(Debug, Args)]
pub struct Restore {
    /// Names or file paths of the backups, one per component, release or claim
    #[arg(required_unless_present_any = ["release", "all"], value_name = "BACKUP")]
    pub backups: Vec<PathBuf>,
    /// Restore the newest backups of this release
    #[arg(long, value_name = "NAME", conflicts_with_all = ["backups", "from_cluster"])]
    pub release: Option<String>,
    /// Restore into another release, or into another claim, which is created if it does not exist
    #[arg(long = "as", value_name = "NAME")]
    pub rename: Option<String>,
    /// Rebuild a lost cluster on new machines, from the newest backups
    #[arg(long, conflicts_with_all = ["backups", "release", "rename", "from_cluster"])]
    pub all: bool,
    /// With `--all`: stop managing the sites and hosts that the blueprint no longer declares, without evidence that they are gone
    #[arg(long, conflicts_with_all = ["backups", "release"])]
    pub confirm_lost: bool,
    /// Directory that contains the backups (default: next to the cluster state)
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
    /// Also accept backups taken from the cluster with this ID
    #[arg(long, value_name = "ID")]
    pub from_cluster: Option<String>,
    #[command(flatten)]
    pub approval: PlanApproval,
}
