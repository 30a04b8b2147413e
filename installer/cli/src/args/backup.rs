//! Arguments of `backup` and `etcd`.

use std::path::PathBuf;

use castrum_model::names::{ClusterId, ComponentName, NodeName};
use castrum_model::volumes::ClaimName;
use clap::{ArgGroup, Args, Subcommand};

use super::{Approval, DryRun};

/// Subcommands of `castrum etcd`.
#[derive(Debug, Subcommand)]
pub enum Etcd {
    /// Rebuild etcd from the surviving master with the newest data, after a loss of quorum
    Recover {
        /// Treat these unreachable masters as lost, although their provider does not report them as off or deleted
        #[arg(long, value_name = "NODE", value_delimiter = ',')]
        confirm_lost: Vec<NodeName>,
        #[command(flatten)]
        approval: Approval,
    },
}

/// Subcommands of `castrum backup`.
#[derive(Debug, Subcommand)]
pub enum Backup {
    /// Back up etcd, claims and images now
    Create(BackupCreate),
    /// List backups
    List(BackupSource),
    /// Restore backups as a test, without affecting the cluster's data
    Verify(BackupVerify),
    /// Restore etcd, releases, claims or images, or rebuild a lost cluster
    Restore(Restore),
    /// Delete backups, and free their space
    Delete(BackupDelete),
    /// Cancel backup jobs, and release the claims that a failed restore holds
    Cancel(BackupCancel),
}

/// Arguments of `castrum backup create`.
#[derive(Debug, Args)]
pub struct BackupCreate {
    /// Back up the claims of this release, instead of everything (repeatable)
    #[arg(long = "release", value_name = "NAME")]
    pub releases: Vec<String>,
    /// Back up this claim and those that share pods with it, instead of everything (repeatable)
    #[arg(long = "claim", value_name = "NAMESPACE/NAME", value_parser = parse_claim)]
    pub claims: Vec<ClaimName>,
    /// Back up this component, such as etcd, instead of everything (repeatable)
    #[arg(long = "component", value_name = "NAME")]
    pub components: Vec<ComponentName>,
    /// Directory to store the backups in (default: `backup.to`, or else next to the cluster state)
    #[arg(long, value_name = "DIR")]
    pub to: Option<PathBuf>,
    /// Keep only the newest N backups of the data that this command backs up; not for the bucket in `backup.to`
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub keep: Option<u32>,
    #[command(flatten)]
    pub dry_run: DryRun,
}

/// The flags that select a backup store to read.
#[derive(Debug, Args)]
pub struct BackupSource {
    /// Directory that contains the backups (default: `backup.to`, or else next to the cluster state)
    #[arg(long = "from", value_name = "DIR")]
    pub directory: Option<PathBuf>,
    /// Use the etcd snapshots that this master keeps on its own disk
    #[arg(long, value_name = "MASTER", conflicts_with_all = ["directory", "from_cluster"])]
    pub from_node: Option<NodeName>,
    /// Use the backups of the cluster with this ID, which needs that cluster's key file or passphrase
    #[arg(long, value_name = "ID")]
    pub from_cluster: Option<ClusterId>,
}

/// Arguments of `castrum backup verify`.
#[derive(Debug, Args)]
pub struct BackupVerify {
    /// Backups to verify (default: the newest of each component, of each existing claim, and of the images)
    #[arg(value_name = "BACKUP")]
    pub names: Vec<String>,
    /// Directory that contains the backups (default: `backup.to`, or else next to the cluster state)
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
}

/// Arguments of `castrum backup restore`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("selection").required(true).args(["backups", "release", "claim", "all"]))]
pub struct Restore {
    /// Names of the backups, one per component or claim
    #[arg(value_name = "BACKUP")]
    pub backups: Vec<String>,
    /// Restore the newest backups of the claims of this release
    #[arg(long, value_name = "NAME")]
    pub release: Option<String>,
    /// Restore the newest backup of this claim
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = parse_claim)]
    pub claim: Option<ClaimName>,
    /// Restore into another release, or into another claim, which is created if it does not exist
    #[arg(long = "as", value_name = "NAME")]
    pub rename: Option<String>,
    /// Rebuild a lost cluster on new machines, from the newest backups
    #[arg(long, conflicts_with_all = ["rename", "from_node", "from_cluster"])]
    pub all: bool,
    /// With `--all`: stop managing the sites and hosts that the blueprint no longer declares, without evidence that they are gone
    #[arg(long, conflicts_with_all = ["backups", "release", "claim"])]
    pub confirm_lost: bool,
    /// With `--all`: use this backup of etcd or of another component, instead of the newest (repeatable)
    #[arg(long = "snapshot", value_name = "BACKUP", conflicts_with_all = ["backups", "release", "claim"])]
    pub snapshots: Vec<String>,
    #[command(flatten)]
    pub source: BackupSource,
    #[command(flatten)]
    pub approval: Approval,
    /// Replace the files of claims without backing them up first, and approve the losses that the plan names
    #[arg(long)]
    pub allow_data_loss: bool,
}

/// Arguments of `castrum backup delete`.
#[derive(Debug, Args)]
pub struct BackupDelete {
    /// Backups to delete
    #[arg(required = true, value_name = "BACKUP")]
    pub names: Vec<String>,
    /// Directory that contains the backups (default: `backup.to`, or else next to the cluster state)
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
    #[command(flatten)]
    pub approval: Approval,
    /// Approve the loss of the backups; `--yes` does not
    #[arg(long)]
    pub allow_data_loss: bool,
}

/// Arguments of `castrum backup cancel`.
#[derive(Debug, Args)]
pub struct BackupCancel {
    /// Job to cancel (default: all that are unfinished or hold claims)
    pub job: Option<String>,
    #[command(flatten)]
    pub approval: Approval,
}

fn parse_claim(text: &str) -> Result<ClaimName, &'static str> {
    match text.split_once('/') {
        Some((namespace, name)) if !namespace.is_empty() && !name.is_empty() && !name.contains('/') => {
            Ok(ClaimName { namespace: namespace.to_owned(), name: name.to_owned() })
        }
        _ => Err("expected NAMESPACE/NAME, as in `castrum volume list`"),
    }
}
