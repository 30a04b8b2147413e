//! Arguments of `castrum volume`.

use clap::Subcommand;

use super::{Approval, DryRun};

#[derive(Debug, Subcommand)]
pub enum Volume {
    /// List the local volumes with their nodes, sizes and moves, and the deleted ones in the trash
    List,
    /// Move a volume, its pods and their other volumes to another node
    Move {
        /// The claim as `[NAMESPACE/]NAME`, or the name of its volume
        claim: String,
        /// The new node (default: the suitable node with the most free space)
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        #[command(flatten)]
        approval: Approval,
    },
    /// End an unfinished move; a volume that has already switched nodes stays on the new one
    Cancel {
        /// The claim as `[NAMESPACE/]NAME`, or the name of its volume
        claim: String,
        #[command(flatten)]
        dry_run: DryRun,
    },
    /// Assign each volume to the node that has its data, as is needed after a restore of etcd
    Repair(Approval),
    /// Take the files of a deleted claim out of the trash, and give them to the next claim with that name
    Undelete {
        /// The claim as `[NAMESPACE/]NAME`, or the name of its volume
        claim: String,
        /// Give the files to a claim with another name, in the same namespace
        #[arg(long = "as", value_name = "NAME")]
        new_name: Option<String>,
        #[command(flatten)]
        dry_run: DryRun,
    },
}
