//! Runs a master's image registry, stores pushed images in it, and copies images from the other masters.
//!
//! Every push also creates the immutable tag `_TIME_TAG`. These tags are what masters copy from each other. `TAG` always
//! points to the newest of them, so the order in which pushes and copies arrive does not matter.

mod client;
mod deletion;
mod gateway;
mod history;
mod masters;
mod push;
mod replication;
mod writer;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use castrum_kube_runtime::server::accept_tls;
use castrum_kube_runtime::status::runtime_directory;
use castrum_kube_runtime::tls::TlsFiles;
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::server::TlsStream;

use masters::{Masters, PORT};
use writer::Storage;

#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    storage: Storage,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Run the read-only registry, accept pushes, and copy missing images from the other masters
    Serve {
        /// The registry's configuration file
        #[arg(long)]
        config: PathBuf,
        /// This master's address
        #[arg(long)]
        address: IpAddr,
        /// A file with the address of each other master
        #[arg(long)]
        peers: PathBuf,
        #[command(flatten)]
        tls: TlsFiles,
        #[command(flatten)]
        push: push::Args,
    },
}

/// Terminates TLS for the read-only registry, which would read a certificate only when it starts.
async fn forward_connections(tls: &TlsFiles) -> Result<()> {
    let socket = runtime_directory()?.join("socket");
    while UnixStream::connect(&socket).await.is_err() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let forward = |mut client: TlsStream<TcpStream>| async move {
        let mut registry = UnixStream::connect(socket).await?;
        tokio::io::copy_bidirectional(&mut client, &mut registry).await?;
        Ok(())
    };
    accept_tls(&tls.acceptor()?, PORT, forward).await
}

pub async fn run(args: Args) -> Result<()> {
    let Args { storage, command: Command::Serve { config, address, peers, tls, push } } = args;
    let masters = Arc::new(Masters { address, peers, http: tls.client()? });
    let mut server = storage.serve(&config).spawn().context("failed to start the registry")?;
    tokio::select! {
        status = server.wait() => bail!("the registry ended with {}", status?),
        result = forward_connections(&tls) => result,
        result = replication::run(&storage, &masters) => result,
        result = push::run(push, &storage, Arc::clone(&masters)) => result,
    }
}

#[cfg(test)]
mod tests {
    use crate::history::Push;

    fn push(tag: &str) -> Option<Push> {
        Push::from_immutable_tag("shop", tag)
    }

    #[test]
    fn ordinary_tags_are_not_pushes() {
        assert_eq!(push("_1700000000000_v1_rc").unwrap().tag, "v1_rc");
        assert_eq!(["latest", "_1_latest", "_x_y"].map(push), [None, None, None]);
    }

    #[test]
    fn older_push_does_not_move_its_tag() {
        let stored = ["_1700000000005_v1", "_1700000000009_v2"].into_iter().filter_map(push).collect();
        assert_eq!(push("_1700000000004_v1").unwrap().tags(&stored), ["_1700000000004_v1"]);
        assert_eq!(push("_1700000000006_v1").unwrap().tags(&stored), ["v1", "_1700000000006_v1"]);
    }
}
