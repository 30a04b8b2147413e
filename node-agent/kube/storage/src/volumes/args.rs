//! The arguments of the role that manages a node's volumes.

use std::net::IpAddr;
use std::path::PathBuf;

use castrum_kube_runtime::tls::TlsFiles;
use castrum_model::names::NodeName;

#[derive(clap::Args)]
pub struct Args {
    /// Castrum's name for this node
    #[arg(long)]
    pub(super) node: NodeName,
    /// The address at which other nodes reach this one
    #[arg(long)]
    pub(super) address: IpAddr,
    /// The rsync program
    #[arg(long)]
    pub(super) rsync: PathBuf,
    /// How many days the files of a deleted claim stay in the trash
    #[arg(long)]
    pub(super) trash_days: u32,
    #[command(flatten)]
    pub(super) tls: TlsFiles,
    /// The mount points of the data disks; without any, volumes are on the root disk
    pub(super) disks: Vec<PathBuf>,
}
