//! Changes the members of etcd, and maintains the local member's database. Every command is idempotent.

mod client;
mod maintenance;
mod monitor;
mod startup;

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use castrum_kube_runtime::tls::TlsFiles;

pub(crate) use client::Etcd;
use client::{Member, peer_url};

#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    tls: TlsFiles,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Add the master at this address as a learner, which does not vote
    Add { address: IpAddr },
    /// Make a learner a voting member; etcd refuses until the learner has caught up
    Promote { address: IpAddr },
    /// Remove the member at this address
    Remove { address: IpAddr },
    /// Wait until the local member may start, and replace it if its data is damaged
    Prepare { config: PathBuf },
    /// Promote the local member if `prepare` has replaced it
    FinishStart { config: PathBuf },
    /// Defragment the database when needed, and disarm a NOSPACE alarm once the database fits its quota
    Maintain {
        #[arg(long)]
        quota_bytes: u64,
    },
}

pub async fn run(args: Args) -> Result<()> {
    let etcd = Etcd::local(args.tls.client()?);
    let find = async |address| -> Result<Option<Member>> {
        Ok(etcd.members().await?.into_iter().find(|member| member.peer_urls.contains(&peer_url(address))))
    };

    match args.command {
        Command::Add { address } => {
            if find(address).await?.is_none() {
                etcd.add_learner(address).await?;
            }
        }
        Command::Promote { address } => {
            let member = find(address).await?.with_context(|| format!("{address} is not an etcd member"))?;
            if member.is_learner {
                etcd.promote(&member.id).await?;
            }
        }
        Command::Remove { address } => {
            let Some(member) = find(address).await? else { return Ok(()) };
            let status = etcd.status().await?;
            // Moving the leadership first avoids an election.
            if status.leader == member.id
                && let Err(error) = etcd.at(address).transfer_leadership(&status.header.member_id).await
            {
                tracing::warn!("failed to move the leadership away from {address}: {error:#}");
            }
            etcd.remove(&member.id).await?;
        }
        Command::Prepare { config } => startup::prepare(&args.tls, &config).await?,
        Command::FinishStart { config } => startup::finish(&etcd, &config).await?,
        Command::Maintain { quota_bytes } => tokio::select! {
            result = maintenance::run(&etcd, quota_bytes) => result?,
            fault = monitor::await_fault(&etcd) => {
                tracing::error!("stopping the local member, because {fault}");
                std::process::exit(fault as i32);
            }
        },
    }
    Ok(())
}
