//! Clones, backs up and restores the files of one node for the backup controller. The controller serves the repository, so a
//! worker has access neither to the backup store nor to the API.

mod actions;
mod clone;
mod copy;
mod freeze;
mod images;
pub(crate) mod protocol;
mod restic;
mod scratch;
mod wrappers;

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use castrum_kube_api::pushes::REPOSITORIES_DIRECTORY;
use castrum_kube_runtime::files::unless_missing;
use castrum_kube_runtime::server::accept_tls;
use castrum_kube_runtime::tls::TlsFiles;
use castrum_kube_runtime::wire::{self, ServerStream};
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, BufReader, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::volumes::disks::{self, CopyState, DATA_DIRECTORY, Inventory};
use crate::volumes::location::FileLocation;
use crate::volumes::{pods, trash};
use freeze::Freeze;
use protocol::{BUFFER_BYTES, Failure, NodeVolumes, PORT, Request, ResticAction};
use restic::Restic;

/// The common name in the controller's certificate.
const CONTROLLER: &str = "castrum:backup";
/// The kubelet unmounts a volume shortly after its pod is gone.
const UNMOUNT_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(clap::Subcommand)]
pub enum Command {
    /// Clone, back up and restore the files of this node for the controller
    Worker(Args),
    /// Thaw the pods that a killed worker has left frozen
    Thaw,
    /// Mount a directory where restic expects its files, and run restic
    WithMount(wrappers::MountArgs),
    /// Connect restic to the worker that has started it
    ResticTunnel(wrappers::TunnelArgs),
}

#[derive(clap::Args)]
pub struct Args {
    /// The restic program
    #[arg(long)]
    restic: PathBuf,
    /// The directory with the registry's images
    #[arg(long)]
    registry: PathBuf,
    #[command(flatten)]
    tls: TlsFiles,
    /// The mount points of the data disks
    disks: Vec<PathBuf>,
}

pub async fn run(command: Command) -> Result<()> {
    match command {
        Command::Worker(args) => serve(Arc::new(args)).await,
        Command::Thaw => freeze::thaw_recorded(),
        Command::WithMount(args) => wrappers::with_mount(&args),
        Command::ResticTunnel(args) => wrappers::tunnel(&args),
    }
}

async fn serve(args: Arc<Args>) -> Result<()> {
    let acceptor = args.tls.acceptor()?;
    let scratch_parents = args.scratch_parents();
    tokio::select! {
        result = accept_tls(&acceptor, PORT, |stream| respond(args, BufReader::new(stream))) => result,
        never = scratch::keep_sweeping(&scratch_parents) => match never {},
    }
}

async fn respond(args: Arc<Args>, mut stream: ServerStream) -> Result<()> {
    protocol::limit_retransmissions(stream.get_ref().get_ref().0)?;
    let (caller, request) = wire::read_request(&mut stream).await?;
    ensure!(caller == CONTROLLER, "{caller} is not the backup controller");

    let (mut input, mut output) = tokio::io::split(stream);
    match request {
        Request::Inventory => reply(&mut output, args.volumes()).await,
        Request::Clone { locations, max_pause, has_peers } => {
            let (barrier, arrivals) = mpsc::unbounded_channel();
            let capture = clone::capture(&args, locations, max_pause, has_peers.then_some(barrier));
            let captured = relay_barriers(capture, arrivals, &mut input, &mut output).await?;
            while_connected(&mut input, hold_clones(captured, &mut output)).await
        }
        Request::Freeze { locations, max_pause } => hold_freeze(locations, max_pause, input, output).await,
        Request::Restic { password, action } => relay_restic(&args, password, action, input, output).await,
        Request::Activate { volume, id } => {
            reply(&mut output, while_connected(&mut input, args.activate(&volume, &id)).await).await
        }
        Request::Discard { volume } => reply(&mut output, args.discard(&volume)).await,
    }
}

async fn reply(output: &mut (impl AsyncWrite + Unpin), response: Result<impl Serialize>) -> Result<()> {
    if let Err(error) = &response {
        tracing::warn!("{}", castrum_kube_runtime::status::describe(error));
    }
    wire::write_line(output, &response.map_err(Failure::from)).await
}

async fn while_connected(
    input: &mut ReadHalf<ServerStream>,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    tokio::select! {
        biased;
        _ = input.read_u8() => bail!("the controller has closed the connection"),
        result = work => result,
    }
}

/// Runs `work`, and lets it pass each barrier when the controller says that all nodes have reached it.
async fn relay_barriers<T>(
    work: impl Future<Output = T>,
    mut arrivals: mpsc::UnboundedReceiver<oneshot::Sender<()>>,
    input: &mut (impl AsyncRead + Unpin),
    output: &mut (impl AsyncWrite + Unpin),
) -> Result<T> {
    let mut work = pin!(work);
    loop {
        let waiting = tokio::select! {
            biased;
            _ = input.read_u8() => bail!("the controller has closed the connection"),
            result = &mut work => return Ok(result),
            Some(waiting) = arrivals.recv() => waiting,
        };

        reply(&mut *output, Ok(())).await?;
        input.read_u8().await.context("the controller has closed the connection")?;
        let _ = waiting.send(());
    }
}

async fn hold_clones(captured: Result<clone::Captured>, output: &mut WriteHalf<ServerStream>) -> Result<()> {
    match captured {
        Ok(Ok((report, clones))) => {
            reply(output, Ok(Ok::<_, String>(report))).await?;
            // Pods keep writing, and each block that they overwrite is no longer shared with a reflinked clone.
            let error = first_failure(|| clones.iter().try_for_each(|clone| clone.require_room(0))).await;
            wire::write_line(output, &Failure::from(error.context("the clone had to be deleted"))).await
        }
        refusal => reply(output, refusal.map(|declined| declined.map(drop))).await,
    }
}

async fn hold_freeze(
    locations: Vec<FileLocation>,
    max_pause: Duration,
    mut input: ReadHalf<ServerStream>,
    mut output: WriteHalf<ServerStream>,
) -> Result<()> {
    let freeze = match spawn_blocking(move || Freeze::begin(&locations, max_pause)).await? {
        Ok(freeze) => freeze,
        Err(error) => return reply(&mut output, Err::<(), _>(error)).await,
    };
    reply(&mut output, Ok(())).await?;

    let has_held = tokio::select! {
        _ = input.read_u8() => freeze.verify().is_ok(),
        _ = first_failure(|| freeze.verify()) => false,
    };
    drop(freeze);

    let _ = input.read_u8().await;
    reply(&mut output, Ok(has_held)).await
}

async fn relay_restic(
    args: &Args,
    password: String,
    action: ResticAction,
    input: ReadHalf<ServerStream>,
    mut output: WriteHalf<ServerStream>,
) -> Result<()> {
    let (repository, relay_end) = tokio::io::duplex(BUFFER_BYTES);
    let (requests, responses) = tokio::io::split(relay_end);
    let restic = Restic { program: args.restic.clone(), password, repository };

    let work = async {
        let running = actions::run(args, restic, action);
        let (outcome, sent) = tokio::join!(running, protocol::write_frames(requests, &mut output));
        sent?;
        reply(&mut output, outcome).await?;
        // Closing a connection that has unread data would reset it, which can discard the response.
        std::future::pending().await
    };
    tokio::select! {
        result = work => result,
        closed = protocol::forward(input, responses) => Ok(closed?),
    }
}

/// Repeats `check` until it fails.
async fn first_failure(check: impl Fn() -> Result<()>) -> anyhow::Error {
    loop {
        if let Err(error) = check() {
            return error;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// An open directory. It keeps its mount busy, so the kubelet cannot report a volume as unmounted while the worker uses it.
struct Directory {
    path: PathBuf,
    file: File,
}

impl Directory {
    fn open(path: PathBuf) -> Result<Self> {
        let file = File::open(&path).with_context(|| format!("failed to open {}", path.display()))?;
        Ok(Self { path, file })
    }
}

impl Args {
    fn inventory(&self) -> Result<Inventory> {
        let inventory = Inventory::read(&self.disks)?;
        inventory.ensure_complete()?;
        Ok(inventory)
    }

    fn volumes(&self) -> Result<NodeVolumes> {
        let inventory = self.inventory()?;
        let has_images = has_manifest(&self.images().join(REPOSITORIES_DIRECTORY))?;
        let mut report = NodeVolumes {
            free_bytes: trash::available_bytes(&inventory),
            has_images,
            ..NodeVolumes::default()
        };

        for (name, _) in inventory.in_state(CopyState::Active) {
            report.volumes.insert(name.clone());
            if disks::free_bytes(inventory.pool_for(name)?) == 0 {
                report.full.insert(name.clone());
            }
        }
        // A volume that is being moved is not lost.
        let moving = inventory.in_state(CopyState::Frozen).chain(inventory.in_state(CopyState::Incoming));
        report.volumes.extend(moving.map(|(name, _)| name.clone()));
        Ok(report)
    }

    async fn activate(&self, volume: &str, id: &str) -> Result<()> {
        let deadline = Instant::now() + UNMOUNT_TIMEOUT;
        while !self.inventory()?.has_restored(CopyState::Active, volume, id) && disks::is_in_use(volume)? {
            ensure!(Instant::now() < deadline, "a pod still uses {volume}");
            sleep(POLL_INTERVAL).await;
        }
        self.inventory()?.activate_restored(volume, id)
    }

    fn discard(&self, volume: &str) -> Result<()> {
        self.inventory()?.change(volume, CopyState::Restored, CopyState::Deleted)
    }

    fn open(&self, location: &FileLocation) -> Result<Directory> {
        match location {
            FileLocation::LocalVolume(volume) => {
                let inventory = self.inventory()?;
                let active = inventory.get(CopyState::Active, volume);
                let active = active.with_context(|| format!("this node has no directory for {volume}"))?;
                Directory::open(active.join(DATA_DIRECTORY))
            }
            FileLocation::PodMount { pod_uid, volume } => {
                let directory = Directory::open(pods::mount_point(pod_uid, volume)?)?;
                ensure!(disks::is_mount_point(&directory.path), "{volume} is no longer mounted");
                Ok(directory)
            }
            FileLocation::Images => Directory::open(self.images()),
        }
    }

    fn images(&self) -> PathBuf {
        self.registry.join("docker")
    }

    /// Keeps pushes and deletions out until the file is closed.
    async fn lock_registry(&self) -> Result<File> {
        let directory = File::open(&self.registry).context("this node has no registry")?;
        loop {
            match directory.try_lock() {
                Ok(()) => return Ok(directory),
                Err(TryLockError::WouldBlock) => sleep(POLL_INTERVAL).await,
                Err(TryLockError::Error(error)) => return Err(error.into()),
            }
        }
    }

    fn scratch_parents(&self) -> Vec<PathBuf> {
        let pools = self.disks.iter().map(|disk| disk.join(disks::DISK_POOL));
        pools.chain([disks::ROOT_POOL.into(), self.registry.clone()]).collect()
    }
}

/// Whether an image was pushed to a repository in this directory of the registry.
fn has_manifest(directory: &Path) -> std::io::Result<bool> {
    let Some(entries) = unless_missing(fs::read_dir(directory))? else { return Ok(false) };
    for entry in entries {
        let entry = entry?;
        let is_repository =
            !entry.file_name().as_encoded_bytes().starts_with(b"_") && entry.file_type()?.is_dir();
        if entry.file_name() == "_manifests" || (is_repository && has_manifest(&entry.path())?) {
            return Ok(true);
        }
    }
    Ok(false)
}
