//! The agent service: loads the node's identity, then runs the API and the main loop concurrently on one
//! thread.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use castrum_model::manifest::SignedManifest;
use castrum_model::wireguard::UNDERLAY_SEGMENT;
use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::actions::{ActionExecutor, facts};
use crate::api::{self, ApiError, Context, Limits};
use crate::converge::{Converger, PeerHandler, first_status};
use crate::error::chain;
use crate::host::files::FileError;
use crate::host::frozen::continue_stopped_processes;
use crate::host::net::bind_any;
use crate::host::sysctls;
use crate::host::systemd::Systemd;
use crate::identity::join::wait_for_certificate;
use crate::identity::{Identity, IdentityError};
use crate::metrics;
use crate::paths::Paths;
use crate::renewal;
use crate::self_update::trial::{self, SelfUpdateState};
use crate::state_file::{StateFile, StateFileError};

/// How many bundles are unpacked at once. These threads end when they are idle.
const MAX_BLOCKING_THREADS: usize = 4;
/// systemd restarts the node agent if its thread makes no progress for this long.
const WATCHDOG_TIMEOUT: Duration = Duration::from_mins(1);
const REPLICATION_INTERVAL: Duration = Duration::from_mins(1);

/// Why the node agent cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    #[error("failed to load the node's identity")]
    Identity(#[from] IdentityError),
    #[error("failed to clean up temporary files")]
    Cleanup(#[from] FileError),
    #[error("failed to load the node state")]
    NodeState(#[from] StateFileError),
    #[error("failed to load the self-update state")]
    SelfUpdate(#[source] FileError),
    #[error("failed to set up the API")]
    Api(#[from] ApiError),
    #[error("failed to listen on port {port}")]
    Listen { port: u16, source: io::Error },
    #[error("failed to start the async runtime")]
    Runtime(#[source] io::Error),
}

/// Runs the node agent until SIGTERM, SIGINT, a self-update or new credentials. Components keep running.
pub fn run(paths: &Paths) -> Result<(), ServiceError> {
    let level = std::env::var("CASTRUM_LOG").ok().and_then(|level| level.parse().ok());
    tracing_subscriber::fmt()
        .with_max_level(level.unwrap_or(tracing::Level::INFO))
        .with_writer(io::stderr)
        .with_ansi(false)
        .without_time()
        .with_target(false)
        .init();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .thread_keep_alive(Duration::from_millis(100))
        .build()
        .map_err(ServiceError::Runtime)?;
    runtime.block_on(serve(paths))
}

async fn serve(paths: &Paths) -> Result<(), ServiceError> {
    let stop = shutdown_signal().map_err(ServiceError::Runtime)?;
    let mut stop = std::pin::pin!(stop);
    let identity = Identity::load(paths.root())?;
    tracing::info!(node = %identity.node, cluster = %identity.cluster, "starting the node agent");

    facts::clean_up(paths)?;
    let self_update = SelfUpdateState::open(paths).map_err(ServiceError::SelfUpdate)?;
    if !self_update.is_on_trial() {
        notify("READY=1");
    }
    tokio::spawn(feed_watchdog());
    tokio::spawn(continue_stopped_processes());
    tokio::spawn(sysctls::enforce(paths.clone()));

    let tls = tokio::select! {
        tls = wait_for_certificate(&identity) => tls?,
        () = &mut stop => return Ok(()),
    };

    let machine = StateFile::open(&paths.state_file(), &identity)?;
    let (status_sender, status) = watch::channel(first_status(&identity, paths, &self_update));
    // Request the newest manifest at every start, even if it is stored, because it determines which agent
    // binary should run.
    let (offer, offered) = watch::channel(None);
    let (accept, accepted) = watch::channel(None);
    let peers = Arc::new(PeerHandler::new(accepted.clone()));
    let context = Context::new(Arc::clone(&identity), tls, peers, status, Limits::default())?;
    let port = identity.api_port;
    let listener = listen(port).await.map_err(|source| ServiceError::Listen { port, source })?;

    let systemd = Systemd::default();
    let executor =
        ActionExecutor { paths: paths.clone(), context: Arc::clone(&context), systemd: systemd.clone() };
    tokio::spawn(renewal::run(Arc::clone(&context), systemd.clone(), accepted));
    tokio::spawn(systemd.run());
    tokio::spawn(metrics::export(paths.metrics(), status_sender.subscribe()));
    tokio::spawn(api::serve(Arc::clone(&context), listener));
    let trial = self_update.is_on_trial().then(|| paths.clone());
    tokio::spawn(pass_trial_and_follow(Arc::clone(&context), trial, offer));
    tokio::spawn(api::follow_revocations(Arc::clone(&context)));
    tokio::spawn(replicate_software(Arc::clone(&context)));
    tokio::spawn(api::report(context));

    Converger::new(Arc::new(executor), machine, self_update, status_sender, accept).run(offered, stop).await;
    tracing::info!("the agent stopped; components keep running");
    Ok(())
}

async fn listen(port: u16) -> io::Result<TcpListener> {
    let listener = bind_any(port, TcpListener::bind).await?;
    SockRef::from(&listener).set_tcp_mss(UNDERLAY_SEGMENT)?;
    Ok(listener)
}

async fn replicate_software(context: Arc<Context>) {
    loop {
        tokio::time::sleep(REPLICATION_INTERVAL).await;
        context.replicate_software().await;
    }
}

/// Polls for this node's manifests. After a self-update, first waits until a master has its status and its
/// API responds, because after a rollback the previous binary might not understand a newer manifest.
async fn pass_trial_and_follow(
    context: Arc<Context>,
    trial: Option<Paths>,
    offer: watch::Sender<Option<SignedManifest>>,
) {
    if let Some(paths) = trial {
        context.wait_until_acknowledged().await;
        api::wait_until_serving(&context).await;
        if let Err(error) = trial::pass(&paths) {
            tracing::error!(error = chain(&error), "failed to complete this agent's trial boot");
            return;
        }
        tracing::info!("the agent update succeeded");
        notify("READY=1");
    }
    api::follow(context, offer).await;
}

fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Also turns the watchdog on. The unit does not, because it stays the same when the binary is updated or rolled back.
async fn feed_watchdog() {
    loop {
        notify(&format!("WATCHDOG_USEC={}\nWATCHDOG=1", WATCHDOG_TIMEOUT.as_micros()));
        tokio::time::sleep(WATCHDOG_TIMEOUT / 6).await;
    }
}

/// Sends a message to the service manager, if there is one. See `sd_notify(3)`.
fn notify(message: &str) {
    let Ok(path) = std::env::var("NOTIFY_SOCKET") else { return };
    let address = match path.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&path),
    };
    let sent =
        address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address));
    if let Err(error) = sent {
        tracing::warn!(%error, "failed to notify systemd");
    }
}
