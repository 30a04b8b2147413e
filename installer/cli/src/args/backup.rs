//! Arguments of `backup` and `restore`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};

use super::{BlueprintOption, DryRun, PlanApproval};

/// Arguments of `castrum backup`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Backup {
    /// The subcommand. Without one, a backup is created.
    #[command(subcommand)]
    pub command: Option<BackupCommand>,
    #[command(flatten)]
    pub create: BackupCreate,
}

/// Arguments of `castrum backup` without a subcommand.
#[derive(Debug, Args)]
pub struct BackupCreate {
    #[command(flatten)]
    pub blueprint: BlueprintOption,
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
pub enum BackupCommand {
    /// List backups
    List(BackupList),
    /// Decrypt backups and test-restore them without affecting the cluster
    Verify(BackupVerify),
}

/// Arguments of `castrum backup list`.
#[derive(Debug, Args)]
pub struct BackupList {
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// Directory that contains the backups (default: next to the cluster state)
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
}

/// Arguments of `castrum backup verify`.
#[derive(Debug, Args)]
pub struct BackupVerify {
    /// Backups to verify (default: the newest of each component and release)
    pub names: Vec<String>,
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// Directory that contains the backups (default: next to the cluster state)
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
}

/// Arguments of `castrum restore`.
#[derive(Debug, Args)]
pub struct Restore {
    /// Names or file paths of the backups, one per component or release
    #[arg(required = true, value_name = "BACKUP")]
    pub backups: Vec<PathBuf>,
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// Directory that contains the backups (default: next to the cluster state)
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
    /// Also accept backups taken from the cluster with this ID
    #[arg(long, value_name = "ID")]
    pub from_cluster: Option<String>,
    #[command(flatten)]
    pub approval: PlanApproval,
}

impl Backup {
    pub fn file(&self) -> &Path {
        match &self.command {
            None => &self.create.blueprint.file,
            Some(BackupCommand::List(args)) => &args.blueprint.file,
            Some(BackupCommand::Verify(args)) => &args.blueprint.file,
        }
    }
}
