//! Arguments of `castrum state`.

use clap::{Args, Subcommand};

use super::{Approval, DryRun};

/// Subcommands of `castrum state`.
#[derive(Debug, Subcommand)]
pub enum State {
    /// Fetch missing or stale state from the masters, and replace a lost keyring
    Recover(Recover),
    /// Break the lease on the remote state that a hung command keeps renewing
    Unlock(Unlock),
    /// Stop tracking a removed site or an existing host that is permanently unreachable
    Forget(Forget),
}

/// Arguments of `castrum state recover`.
#[derive(Debug, Args)]
pub struct Recover {
    /// Trust unverified SSH host keys; compare the printed fingerprints with the machines first
    #[arg(long)]
    pub accept_host_keys: bool,
    #[command(flatten)]
    pub approval: Approval,
}

/// Arguments of `castrum state unlock`.
#[derive(Debug, Args)]
pub struct Unlock {
    /// ID of the lease, as printed by the command that it blocked
    pub id: String,
    #[command(flatten)]
    pub dry_run: DryRun,
}

/// Arguments of `castrum state forget`.
#[derive(Debug, Args)]
pub struct Forget {
    /// Name of the site, or of the node that ran on the host
    pub name: String,
    #[command(flatten)]
    pub approval: Approval,
}
