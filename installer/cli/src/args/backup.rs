//! `backup` as it is written.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};

use super::BlueprintOption;

/// `backup`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Backup {
    /// What else to do than to take one.
    #[command(subcommand)]
    pub command: Option<BackupCommand>,
    /// How one is taken.
    #[command(flatten)]
    pub take: BackupTake,
}

/// `backup` without a further word.
#[derive(Debug, Args)]
pub struct BackupTake {
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// The folder to put it into; where the state lies, if left out
    #[arg(long, value_name = "DIR")]
    pub to: Option<PathBuf>,
    /// Remove the oldest there once the new one is whole, so that so many are left of each component
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub keep: Option<u32>,
    /// Do not bring it to life beside the cluster to see that it can be restored
    #[arg(long)]
    pub no_verify: bool,
}

/// `backup` with a further word.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// List backups
    List(BackupList),
    /// Open backups to their end, and bring them to life beside the cluster
    Verify(BackupVerify),
}

/// `backup list`.
#[derive(Debug, Args)]
pub struct BackupList {
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// The folder to look into; where the state lies, if left out
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
}

/// `backup verify`.
#[derive(Debug, Args)]
pub struct BackupVerify {
    /// Which; the newest of each component if left out
    pub names: Vec<String>,
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// The folder to look into; where the state lies, if left out
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
}

/// `restore`.
#[derive(Debug, Args)]
pub struct Restore {
    /// The backups' names, or the paths of their files: one of each component
    #[arg(required = true, value_name = "BACKUP")]
    pub backups: Vec<PathBuf>,
    /// Which blueprint.
    #[command(flatten)]
    pub blueprint: BlueprintOption,
    /// The folder to look for the name in; where the state lies, if left out
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
    /// Take a backup of this other cluster, too
    #[arg(long, value_name = "ID")]
    pub from_cluster: Option<String>,
    /// Do not ask for the cluster's name
    #[arg(short, long, visible_alias = "auto-approve")]
    pub yes: bool,
}

impl Backup {
    /// The blueprint.
    pub fn file(&self) -> &Path {
        match &self.command {
            None => &self.take.blueprint.file,
            Some(BackupCommand::List(args)) => &args.blueprint.file,
            Some(BackupCommand::Verify(args)) => &args.blueprint.file,
        }
    }
}
