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

use std::fs::File;
use std::io::Read as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use castrum_kube_runtime::server::accept_tls;
use castrum_kube_runtime::status::runtime_directory;
use castrum_kube_runtime::tls::TlsFiles;
use tokio::net::{TcpStream, UnixStream};
use tokio::process::Command as Process;
use tokio_rustls::server::TlsStream;

use history::{Push, list};
use masters::{Masters, PORT};
use writer::{DISK_FULL, Storage};

#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    storage: Storage,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Run the read-only registry, accept users' pushes, and copy missing images from the other masters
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
    /// Write an archive from standard input to a file, unless the registry has no room for it
    Receive {
        file: PathBuf,
        /// The limit on the size of all images
        #[arg(long)]
        max_size_mib: u64,
    },
    /// Print all pushes as JSON
    List,
    /// Delete a push and the earlier pushes of its tag
    Delete(Push),
    /// Store an image, and print its digest
    Push {
        /// The program crane, which reads both image formats
        #[arg(long)]
        crane: PathBuf,
        /// The output of `docker save`, or a directory with an OCI image layout
        image: PathBuf,
        #[command(flatten)]
        push: Push,
    },
}

fn receive(storage: &Storage, file: &Path, max_size_mib: u64) -> Result<()> {
    let within_limit = (max_size_mib << 20).saturating_sub(storage.used_bytes());
    // The archive and the stored image exist at the same time.
    let on_disk = storage.spare_bytes()? / 2;

    let mut input = std::io::stdin();
    let written =
        std::io::copy(&mut input.by_ref().take(within_limit.min(on_disk)), &mut File::create(file)?)?;
    let size = written + std::io::copy(&mut input, &mut std::io::sink())?;
    ensure!(
        size <= within_limit,
        "the archive has {} MiB, but the registry has {} MiB left: run `castrum image delete`, or raise `stack.settings.registry.maxSizeMiB`",
        size.div_ceil(1 << 20),
        within_limit >> 20
    );
    ensure!(size <= on_disk, DISK_FULL);
    Ok(())
}

async fn store(storage: &Storage, crane: &Path, image: &Path, push: &Push) -> Result<String> {
    let Push { repository, tag, .. } = push;
    let writer = storage.open(&std::env::current_dir()?).await?;
    let registry = &writer.registry;
    let stored = registry.history(push).await?;
    ensure!(
        !push.is_superseded_by(&stored) && !push.is_deleted_by(&stored),
        "{repository}:{tag} has a push with a later time; check your clock"
    );

    std::fs::write(writer.directory.path().join("config.json"), registry.gateway.docker_config()?)?;
    let mut command = Process::new(crane);
    command.arg("push").arg(image).arg(format!("{}/{repository}:{tag}", registry.gateway.address));
    command.env("DOCKER_CONFIG", writer.directory.path()).stdin(Stdio::null());
    let output = command.output().await.context("failed to run crane")?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or("crane failed")
    );

    registry.copy_from(registry, repository, tag, &[push.immutable_tag()]).await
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
    match args.command {
        Command::Serve { config, address, peers, tls, push } => {
            let masters = Arc::new(Masters { address, peers, http: tls.client()? });
            let mut server = args.storage.serve(&config).spawn().context("failed to start the registry")?;
            tokio::select! {
                status = server.wait() => bail!("the registry ended with {}", status?),
                result = forward_connections(&tls) => result,
                result = replication::run(&args.storage, &masters) => result,
                result = push::run(push, &args.storage, Arc::clone(&masters)) => result,
            }
        }
        Command::Receive { file, max_size_mib } => receive(&args.storage, &file, max_size_mib),
        Command::List => {
            let writer = args.storage.open(&std::env::current_dir()?).await?;
            let images = list(&writer.registry, &writer.registry.pushes().await?).await?;
            println!("{}", serde_json::to_string(&images)?);
            Ok(())
        }
        Command::Delete(last) => {
            let writer = args.storage.open(&std::env::current_dir()?).await?;
            deletion::delete(&args.storage, &writer, &last).await
        }
        Command::Push { crane, image, push } => {
            println!("{}", store(&args.storage, &crane, &image, &push).await?);
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
